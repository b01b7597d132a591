//! Controls for tests: careless clients, swapped disks and binaries, moved servers and forged
//! handshakes.

use std::time::Duration;

use raftkv_base::types::{Lineage, ServerId};
use raftkv_driver as driver;
use raftkv_node::{Input, Verdict};
use raftkv_proto::hello::{Hello, PeerRefusal};

use super::{Cluster, Connection};
use crate::faults::corruption::Damage;
use crate::script::Settings;
use crate::world::World;
use crate::world::media::Media;
use crate::world::process::{PendingInput, Process};
use crate::world::proxy::ANY_NODE;

/// A disk that was taken out of its server.
pub struct RemovedDisk(Media);

impl Cluster {
    /// Like [`Cluster::with`], for a cluster that began with another's data. Its store is empty.
    pub fn of_lineage(seed: u64, settings: Settings, lineage: Lineage) -> Cluster {
        let mut cluster = Cluster::with(seed, settings);
        for id in cluster.ids() {
            let Process { node, storage, .. } = cluster.process(id);
            storage.adopt_lineage(lineage).expect("the disk works");
            node.assume_lineage(lineage);
        }
        cluster
    }

    /// Starts a proxy. Clients reach it under the returned ID.
    pub fn start_proxy(&mut self) -> ServerId {
        self.world.start_plain_proxy(false);
        ANY_NODE
    }

    /// Limits the bytes per second in each direction of the proxy's connections to the nodes.
    pub fn slow_down_proxy(&mut self, bytes_per_second: u64) {
        self.world.network.proxy_rate = Some(bytes_per_second);
    }

    /// Makes a client that is connected to the proxy stop reading for good.
    pub fn stop_reading_from_proxy(&mut self, connection: Connection) {
        let stream = self.world.clients[connection.0].stream.expect("it is connected");
        let host = self.world.proxy_host();
        host.stuck_clients.insert(host.sockets[&stream]);
    }

    /// Gives the proxy no CPU time until [`Cluster::resume_proxy`].
    pub fn pause_proxy(&mut self) {
        self.world.proxy_host().unread = Some(Vec::new());
    }

    pub fn resume_proxy(&mut self) {
        self.world.resume_proxy();
        self.world.schedule_network();
    }

    /// Sends only the first `bytes` of a command.
    pub fn send_start(&mut self, connection: Connection, line: &str, bytes: usize) {
        let start = self.world.clients[connection.0].lines(&[line]).slice(..bytes);
        assert!(self.world.client_sends_bytes(connection.0, start), "the node must be running");
    }

    /// Makes a client that is connected to a node stop or resume reading.
    pub fn set_reading(&mut self, connection: Connection, is_reading: bool) {
        let client = &self.world.clients[connection.0];
        let input = if is_reading { PendingInput::Unstuck } else { PendingInput::Stuck };
        if let Some(stream) = client.stream.filter(|_| client.server != ANY_NODE) {
            self.world.deliver(client.server, input(stream));
        }
    }

    /// Closes a client's connection. Its next send opens a new one.
    pub fn disconnect(&mut self, connection: Connection) {
        self.world.drop_client(connection.0);
        self.world.schedule_network();
    }

    /// Closes the client's sending side, which a node notices at once.
    pub fn end_input(&mut self, connection: Connection) {
        if let Some(stream) = self.world.clients[connection.0].stream {
            self.world.network.end_sending(self.world.now, stream, 0);
            self.world.schedule_network();
        }
    }

    /// Whether a client has a connection that neither side has closed.
    pub fn is_connected(&self, connection: Connection) -> bool {
        self.world.clients[connection.0].stream.is_some()
    }

    /// Runs the checks that end a seeded run: full service, restores, and that nothing is held for
    /// clients. No client works afterwards.
    pub fn check_aftermath(&mut self, timeout: Duration) {
        crate::aftermath::check(&mut self.world, timeout);
    }

    /// Sets a running node's `limits.cache_keys` until it restarts.
    pub fn set_cache_keys(&mut self, id: ServerId, keys: &[&str]) {
        self.world.set_cache_keys(id, keys);
    }

    /// Replaces the disk of a stopped server with an empty one, and returns the old one.
    pub fn exchange_disk(&mut self, id: ServerId) -> RemovedDisk {
        let media = self.world.servers[&id].disk.with(|state| state.media.clone());
        self.wipe(id);
        RemovedDisk(media)
    }

    /// Puts a removed disk back into a stopped server.
    pub fn put_back(&mut self, id: ServerId, disk: RemovedDisk) {
        self.wipe(id);
        self.world.servers[&id].disk.with(|state| state.media = disk.0);
    }

    /// Gives a server's disk a size, and lets its process see how much of that is free.
    pub fn set_disk_size(&mut self, id: ServerId, bytes: u64) {
        self.world.servers[&id].disk.with(|state| state.capacity = Some(bytes));
        self.report_free_space(id);
    }

    /// Lets a server's process see how much of its disk is free.
    pub fn report_free_space(&mut self, id: ServerId) {
        self.world.servers[&id].disk.with(|state| state.reports_free_space = true);
    }

    /// Restarts a server on another binary, with or without the bug that `testing::panics` injects.
    pub fn replace_binary(&mut self, id: ServerId, has_panicking_commands: bool) {
        self.kill(id);
        let server = self.world.servers.get_mut(&id).expect("a known server");
        server.has_panicking_commands = has_panicking_commands;
        server.panics = Default::default();
        self.start(id);
    }

    /// Makes a server reachable at exactly these peer addresses. Each host must end in its id.
    pub fn relocate(&mut self, id: ServerId, addresses: &[String]) {
        self.world.servers.get_mut(&id).expect("a known server").relocated =
            Some(addresses.to_vec());
    }

    /// The peer addresses at which a server is reachable.
    pub fn addresses(&self, id: ServerId) -> Vec<String> {
        self.world.servers[&id].addresses(id)
    }

    /// Presents a hello to a running server, as if from a connection that then stays silent.
    pub fn greet(&mut self, id: ServerId, hello: &Hello) -> Result<Verdict, PeerRefusal> {
        let server = self.world.servers.get_mut(&id).expect("a known server");
        let now = server.clock.local(self.world.now);
        let Process { node, storage, .. } = server.process.as_mut().expect("a running server");
        let verdict = node.judge_hello(now, hello)?;
        driver::persist_handshake(&verdict, node, storage, now)
            .expect("the disk works")
            .map_or(Ok(()), Err)?;
        let Verdict { peer, incarnation, .. } = verdict;
        node.handle(now, Input::PeerUp { peer, incarnation }, &mut Vec::new());
        Ok(verdict)
    }

    /// The number of kinds of damage that [`Cluster::damage_file`] knows.
    pub const DAMAGES: usize = Damage::WHILE_RUNNING.len() + 1;

    /// Damages a file of a running node. Returns a description, unless there is no file for this kind.
    pub fn damage_file(&mut self, id: ServerId, kind: usize) -> Option<String> {
        self.world.damage_running(id, Damage::WHILE_RUNNING.get(kind).copied())
    }

    /// Damages the newest durable snapshot of a running node.
    pub fn damage_newest_snapshot(&mut self, id: ServerId) {
        let World { servers, random, checkers, .. } = &mut self.world;
        assert_eq!(servers[&id].disk.with(|state| state.media.corrupt_snapshots(1, random)), 1);
        checkers.may_find_damage.insert(id);
    }

    /// The files on a server's disk, without those whose names are not durable yet.
    pub fn file_names(&self, id: ServerId) -> Vec<String> {
        let disk = &self.world.servers[&id].disk;
        disk.with(|state| {
            state
                .media
                .names
                .keys()
                .filter(|it| state.media.stable_names.contains_key(*it))
                .map(|it| it.display().to_string())
                .collect()
        })
    }

    /// Flips a bit of a value in a node's memory, and stops checking that node's state.
    pub fn flip_bit(&mut self, id: ServerId, key: &str) {
        self.distrust(id);
        self.world.node_mut(id).expect("a running server").flip_bit(key.as_bytes());
    }

    /// Restarts a node with other values of `raft.lease` and the minimum election timeout.
    pub fn restart_with_lease(&mut self, id: ServerId, lease: bool, election_min: Duration) {
        let usual = self.world.config.clone();
        let raft = &mut self.world.config.raft;
        (raft.lease, raft.election_timeout.0) = (lease, election_min);
        self.kill(id);
        self.start(id);
        self.world.config = usual;
    }

    /// Restarts a node with `auth.password_file`. Its next restart loses that setting.
    pub fn restart_with_password(&mut self, id: ServerId, password: &str) {
        let usual = self.world.config.clone();
        self.world.config.auth.password_file = Some("password".to_owned());
        self.world.config.auth.password =
            Some(raftkv_config::PasswordHash::of(password.as_bytes()));
        self.kill(id);
        self.start(id);
        self.world.config = usual;
    }

    /// Restarts a node on a machine from whose RAM it derives this memory limit; 0 means none.
    pub fn restart_with_default_limit(&mut self, id: ServerId, bytes: u64) {
        self.kill(id);
        self.world.servers.get_mut(&id).expect("a known server").default_memory_limit = bytes;
        self.start(id);
    }

    /// Puts a server on a machine whose RAM it shares with others, from its next start on.
    pub fn set_machine(&mut self, id: ServerId, machine: u64) {
        self.world.servers.get_mut(&id).expect("a known server").machine = machine;
    }

    /// Sets a running node's `cluster.leader_priority` until it restarts.
    pub fn set_leader_priority(&mut self, id: ServerId, priority: u64) {
        self.world
            .node_mut(id)
            .expect("a running server")
            .reconfigure(|it| it.leader_priority = priority);
    }

    /// Sets a running node's `limits.large_command_memory` until it restarts.
    pub fn set_large_command_memory(&mut self, id: ServerId, bytes: u64) {
        self.world
            .node_mut(id)
            .expect("a running server")
            .reconfigure(|it| it.large_command_memory = bytes);
    }

    /// Tells a running node whether the memory for a large copy is ready.
    pub fn set_copy_memory(&mut self, id: ServerId, is_ready: bool) {
        self.process(id).handle(Input::CopyMemory { is_ready });
    }

    /// Sets a running node's `limits.max_memory` and `limits.cache_keys` until it restarts.
    pub fn set_cache(&mut self, id: ServerId, max_memory: u64, keys: &[&str]) {
        self.world.node_mut(id).expect("a running server").set_max_memory(max_memory);
        self.world.set_cache_keys(id, keys);
    }

    /// Turns on a running node's daily comparison until it restarts.
    pub fn enable_comparisons(&mut self, id: ServerId) {
        self.world
            .node_mut(id)
            .expect("a running server")
            .reconfigure(|it| it.compare_interval = raftkv_base::limits::INTEGRITY_INTERVAL);
    }

    /// Makes a running node fail its health check, as at the start of `client.drain_ms`.
    pub fn drain(&mut self, id: ServerId) {
        self.process(id).handle(Input::Drain);
    }

    /// Whether a running node has asked its driver to stop.
    pub fn is_asked_to_stop(&mut self, id: ServerId) -> bool {
        self.process(id).is_asked_to_stop
    }

    fn process(&mut self, id: ServerId) -> &mut Process {
        let server = self.world.servers.get_mut(&id).expect("a known server");
        server.process.as_mut().expect("a running server")
    }
}
