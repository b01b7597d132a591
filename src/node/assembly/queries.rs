//! What a driver may ask a node. Everything that changes the node is an [`Input`](super::Input),
//! except for [`Node::judge_hello`], whose answer the driver needs at once.

use std::collections::BTreeSet;

use raftkv_base::types::{ClientId, Instant, Lineage, ServerId};
use raftkv_commands::TABLE;
use raftkv_config::Settings;
use raftkv_kv::machine::StateMachine;
use raftkv_proto::hello::{Hello, PeerRefusal};
use raftkv_raft::Raft;

use super::backend::Backend;
use crate::Node;
use crate::frontend::access;
use crate::membership::Verdict;
use crate::status::{Peer, PeersStamp, Status};

/// The node's part in the accounting of large commands and replies, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct LargeMemory {
    /// How much of `limits.large_command_memory` the commands that have been decoded leave free.
    pub free_bytes: usize,
    /// Whether one of those commands is being uploaded for a client that has left.
    pub has_orphans: bool,
    /// The free part of the memory limit that large replies may use, at most four times that setting.
    pub spare_reply_bytes: usize,
    /// The largest value that a turn may soon have to copy.
    pub copy_bytes: usize,
}

/// The node's state.
impl Node {
    /// The settings in force. `CONFIG SET` and a reload change them.
    pub fn settings(&self) -> &Settings {
        &self.backend.config
    }

    /// A summary of this node's state.
    pub fn status(&self) -> Status {
        self.backend.status()
    }

    /// The Raft state.
    pub fn raft(&self) -> &Raft {
        self.backend.replica.raft()
    }

    /// The state machine.
    pub fn machine(&self) -> &StateMachine {
        self.backend.replica.machine()
    }

    pub fn lineage(&self) -> Lineage {
        self.backend.members.lineage()
    }

    /// Why this node is inactive, if it is.
    pub fn recovering_reason(&self) -> Option<&str> {
        self.backend.members.recovering_reason()
    }

    /// Whether a stopping node has transferred leadership and answered every client.
    pub fn may_exit(&self) -> bool {
        let backend = &self.backend;
        let has_successor =
            backend.replica.raft().membership().voters().any(|id| id != backend.replica.id());
        let has_left_nothing = !backend.replica.is_mid_entry() && !backend.clients.has_scheduled();
        let is_done = has_left_nothing
            && !self.stopping.has_pipelines()
            && self.frontend.is_idle()
            && !backend.subscriptions.owes_replies()
            && backend.members.is_idle()
            && !backend.snapshots.is_exporting();
        let has_handed_over = !(backend.replica.raft().is_leader() && has_successor);
        self.stopping.is_abandoned() || (self.stopping.has_begun() && is_done && has_handed_over)
    }
}

/// The flow control and the lifetime of client connections.
impl Node {
    /// Whether the driver should read client sockets. False while the gateway's window is full or
    /// the node is stopping, unless it still finishes interrupted pipelines.
    pub fn accepts_requests(&self) -> bool {
        self.frontend.has_capacity(&self.backend.clients)
            && (!self.stopping.has_begun() || self.stopping.has_pipelines())
    }

    /// Whether commands wait for a long script, on this node or on the leader.
    pub fn is_blocked_by_script(&self) -> bool {
        self.frontend.data.busy.holds_writes() && !self.stopping.has_begun()
    }

    /// How many bytes the driver may read from a client now. The client has sent `partial_bytes` of
    /// its next command, and the commands that this turn has read have `taken_bytes`.
    #[inline]
    pub fn read_allowance(
        &self,
        client: ClientId,
        partial_bytes: usize,
        taken_bytes: usize,
    ) -> usize {
        if self.stopping.has_begun() && !self.stopping.finishes_pipeline(client) {
            return 0;
        }
        if self.stopping.is_refusing() {
            return usize::MAX;
        }
        self.frontend.data.read_allowance(&self.backend, client, partial_bytes, taken_bytes)
    }

    /// The clients whose interrupted pipelines this stopping node still reads.
    pub fn pipelines(&self) -> &BTreeSet<ClientId> {
        self.stopping.pipelines()
    }

    #[inline]
    pub fn large_memory(&self) -> LargeMemory {
        let Backend { config, clients, replica, large_data, .. } = &self.backend;
        let budget_bytes = config.large_command_memory as usize;
        let used_bytes = self.frontend.data.uploader.bytes()
            + clients.block_bytes()
            + clients.parked_bytes().large;
        let unused_bytes = match self.backend.memory_limit() as usize {
            0 => usize::MAX,
            limit => limit.saturating_sub(replica.outline().committed_bytes()),
        };
        LargeMemory {
            free_bytes: budget_bytes.saturating_sub(used_bytes),
            has_orphans: self.frontend.data.uploader.has_orphans(clients),
            spare_reply_bytes: unused_bytes.min(4 * budget_bytes),
            copy_bytes: large_data.copy_bytes().min(config.sizes().value_bytes),
        }
    }

    /// The clients for whose popped elements memory is reserved, with its size.
    pub fn reserved_pops(&self) -> impl Iterator<Item = (ClientId, usize)> {
        self.backend.clients.reserved_pops()
    }

    /// Whether a client's unread output takes memory that others need.
    pub fn holds_up_others(&self, client: ClientId) -> bool {
        self.backend.clients.holds_up_others(client)
    }

    /// Whether the client waits for pushes, and is therefore expected to be idle.
    pub fn listens(&self, client: ClientId) -> bool {
        self.backend.subscriptions.has(client)
    }

    /// Whether a client has sent a write that is about to be routed. A client that sends and closes at
    /// once is reset by its first reply, and must not be removed before then.
    pub fn has_unrouted_write(&self, id: ClientId) -> bool {
        self.backend.clients.get(id).is_some_and(|it| it.has_unrouted_write())
    }

    /// Whether the client could send its next command on another connection. A library does not
    /// look for a closed connection during its set-up or a transaction. `is_urgent` ignores the
    /// set-up.
    pub fn can_reconnect(&self, id: ClientId, is_urgent: bool) -> bool {
        self.backend.clients.get(id).is_some_and(|client| {
            let last = TABLE.find(client.profile.last_command.as_bytes());
            let is_set_up = client.profile.last_command == "exec"
                || last.is_some_and(|command| command.is_data());
            let is_in_transaction =
                client.block.queued().is_some() || !client.block.watched.is_empty();
            !is_in_transaction && (is_set_up || is_urgent) && !client.is_http
        })
    }

    pub fn requires_auth(&self) -> bool {
        !self.backend.auth.is_open(&self.backend.config, self.backend.replica.outline().users())
    }

    /// Fails if a reload must not apply `loaded`.
    pub fn check_reload(&self, loaded: &Settings) -> Result<(), String> {
        let members = self.raft().membership().members();
        let peers: Vec<_> = members.iter().map(|member| &*member.peer).collect();
        self.backend.config.check_reload(loaded, &peers)?;
        crate::membership::placement::check_join(loaded, self.raft().membership())?;
        self.backend.check_reloaded_password(loaded)
    }

    pub fn is_authenticated(&self, id: ClientId) -> bool {
        self.backend
            .clients
            .get(id)
            .is_some_and(|client| access::is_authenticated(&self.backend, client))
    }
}

/// Connections to peers.
impl Node {
    /// The peers that this node wants connections to.
    pub fn peers(&self) -> Vec<Peer> {
        let backend = &self.backend;
        backend.members.peers(&backend.config, &backend.replica)
    }

    /// Changes whenever [`peers`](Node::peers) or [`knows`](Node::knows) may have.
    pub fn peers_stamp(&self) -> PeersStamp {
        self.backend.members.peers_stamp(&self.backend.replica)
    }

    /// The addresses that the driver dials without knowing which node answers.
    pub fn addresses_to_probe(&self) -> Vec<String> {
        self.backend.members.addresses_to_probe(&self.backend.config, &self.backend.replica)
    }

    /// Whether a connection to `peer` may stay open. Either the peer is a member on its admitted
    /// data directory, or this node cannot tell because it is joining or has lost its disk, and is
    /// inactive until it is admitted.
    pub fn knows(&self, peer: ServerId) -> bool {
        let backend = &self.backend;
        backend.members.knows(&backend.config, &backend.replica, peer)
    }

    /// The handshake message to send to `peer`.
    pub fn hello_to(&self, peer: ServerId) -> Hello {
        let backend = &self.backend;
        backend.members.hello_to(&backend.config, &backend.replica, peer)
    }

    /// The ID and peer address of each member that the configuration omits, or `None` if this node
    /// knows no membership. The driver notes them where they outlive the data directory.
    pub fn unlisted_members(&self) -> Option<Vec<(ServerId, String)>> {
        crate::membership::former::unlisted_members(&self.backend.config, &self.backend.replica)
    }

    /// Why this empty node does not bootstrap a cluster yet.
    pub fn bootstrap_problem(&self) -> Option<String> {
        self.backend.members.bootstrap_problem(&self.backend.replica)
    }

    /// Must precede [`Node::judge_hello`] for a handshake on a connection that this node has dialled.
    pub fn note_answer(&mut self, now: Instant, hello: &Hello) {
        self.backend.members.note_answer(&self.backend.replica, now, hello);
    }

    /// Accepts or refuses a peer's handshake.
    pub fn judge_hello(&mut self, now: Instant, hello: &Hello) -> Result<Verdict, PeerRefusal> {
        let backend = &mut self.backend;
        backend.health.check_soon();
        backend.members.judge_hello(
            &backend.config,
            &mut backend.replica,
            &mut backend.notices,
            now,
            hello,
        )
    }
}
