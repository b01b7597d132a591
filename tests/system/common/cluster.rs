//! A cluster of real nodes in a temporary directory, which tests query, kill, pause and restart.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::process::Signal;
use tempfile::TempDir;

use super::client::Client;
use super::eventually;
use super::node::Node;
use super::ports::{self, Ports};

/// Timeout for steps that normally take milliseconds. It is generous because the machine may be
/// busy.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// What the nodes use unless a test's configuration names the key. With this election timeout a
/// busy machine does not replace the leader, and with a fixed memory limit the leader logs no lower
/// default at an unpredictable moment.
const TEST_DEFAULTS: [(&str, &str, &str); 2] = [
    ("election_timeout_ms", "RAFTKV_RAFT_ELECTION_TIMEOUT_MS", "1500,1800"),
    ("max_memory", "RAFTKV_LIMITS_MAX_MEMORY", "4gb"),
];

/// Cluster startup options.
#[derive(Clone, Default)]
pub struct Options {
    /// How many nodes; 0 means three.
    pub nodes: usize,
    /// Extra configuration, appended to node.toml after the node list.
    pub toml: String,
    /// Data directories that override the defaults, by position.
    pub data: Vec<PathBuf>,
    /// Wrapper commands that run the nodes, by position. Also applies to nodes added later.
    pub wrappers: Vec<Vec<String>>,
    /// Node addresses by position, if not loopback. Also applies to nodes added later.
    pub addresses: Vec<String>,
    /// Whether the nodes use the product's defaults instead of [`TEST_DEFAULTS`]. The test must
    /// then tolerate a new leader at any moment.
    pub product_defaults: bool,
}

impl Options {
    /// For tests in which no command may time out, however busy the machine is.
    pub fn with_long_requests() -> Options {
        let toml = "[client]\nrequest_timeout_ms = 12000\n".to_owned();
        Options { toml, ..Options::default() }
    }

    /// The environment variables that apply [`TEST_DEFAULTS`]. `RAFTKV_PRODUCT_DEFAULTS=1` turns
    /// them off for all tests.
    fn environment(&self) -> Vec<(&'static str, &'static str)> {
        let is_off = std::env::var("RAFTKV_PRODUCT_DEFAULTS");
        if self.product_defaults || is_off.is_ok_and(|value| !matches!(value.as_str(), "" | "0")) {
            return Vec::new();
        }
        let unnamed = TEST_DEFAULTS.into_iter().filter(|(key, ..)| !self.toml.contains(key));
        unnamed.map(|(_, variable, value)| (variable, value)).collect()
    }
}

const LOOPBACK: &str = "127.0.0.1";

/// A cluster. Nodes are addressed by zero-based position (position 0 has ID 1).
pub struct Cluster {
    pub nodes: Vec<Node>,
    /// Where peers reach the nodes, by position.
    pub peers: Vec<String>,
    wrappers: Vec<Vec<String>>,
    /// The host of each node, by position. Nodes past the end use loopback.
    addresses: Vec<String>,
    toml: String,
    environment: Vec<(&'static str, &'static str)>,
    // Dropped after the nodes, which still use them.
    ports: Vec<Ports>,
    directory: TempDir,
}

impl Cluster {
    /// Starts three nodes and waits for a leader.
    pub fn start() -> Cluster {
        Cluster::start_with(Options::default())
    }

    /// Starts all nodes and waits for a leader.
    pub fn start_with(options: Options) -> Cluster {
        let mut cluster = Cluster::prepare(options);
        for position in 0..cluster.nodes.len() {
            cluster.restart(position);
        }
        cluster.wait_for_leader();
        cluster
    }

    /// Writes the configurations and starts nothing.
    pub fn prepare(options: Options) -> Cluster {
        let count = if options.nodes == 0 { 3 } else { options.nodes };
        let environment = options.environment();
        let directory = tempfile::tempdir().unwrap();
        let ports = ports::reserve(2 * count);
        let mut addresses = options.addresses;
        addresses.resize(addresses.len().max(count), LOOPBACK.to_owned());
        let mut list = String::new();
        for (position, address) in addresses[..count].iter().enumerate() {
            let (client, peer) = (ports.numbers[2 * position], ports.numbers[2 * position + 1]);
            write!(
                list,
                "\n[[cluster.node]]\nid = {}\npeer = \"{address}:{peer}\"\n\
                 client = \"{address}:{client}\"\n",
                position + 1
            )
            .unwrap();
        }
        let mut nodes = Vec::new();
        let mut peers = Vec::new();
        for (position, address) in addresses[..count].iter().enumerate() {
            let id = position as u64 + 1;
            let in_directory = |name: String| directory.path().join(name);
            let data = options.data.get(position).cloned();
            let data = data.unwrap_or_else(|| in_directory(format!("data{id}")));
            let file = in_directory(format!("node{id}.toml"));
            let head = format!("id = {id}\ndata_dir = {:?}\n", data.display().to_string());
            std::fs::write(&file, head + &list + &options.toml).unwrap();
            let client = format!("{address}:{}", ports.numbers[2 * position]);
            let log = in_directory(format!("node{id}.log"));
            peers.push(format!("{address}:{}", ports.numbers[2 * position + 1]));
            nodes.push(Node::new(id, client, file, data, log));
        }
        let mut wrappers = options.wrappers;
        wrappers.resize(wrappers.len().max(count), Vec::new());
        let (toml, ports) = (options.toml, vec![ports]);
        Cluster { nodes, peers, wrappers, addresses, toml, environment, ports, directory }
    }

    /// Writes the configuration of a joining node and returns its position. The node is neither
    /// started nor added to the membership.
    pub fn prepare_another(&mut self) -> usize {
        let position = self.nodes.len();
        let id = position as u64 + 1;
        let host = self.addresses.get(position).map_or(LOOPBACK, String::as_str).to_owned();
        let (peer, client) = self.reserve_addresses_at(&host);
        let file = self.directory.path().join(format!("node{id}.toml"));
        let data = self.directory.path().join(format!("data{id}"));
        let log = self.directory.path().join(format!("node{id}.log"));
        self.nodes.push(Node::new(id, client, file, data, log));
        self.peers.push(peer);
        self.wrappers.resize(self.wrappers.len().max(position + 1), Vec::new());
        self.write_solo_config(position);
        if position == 1 {
            // A single node needs `join` before its cluster can grow.
            self.write_solo_config(0);
            assert!(!self.client(0).must(&["CONFIG", "RELOAD"]).is_error());
        }
        position
    }

    /// Reserves an unused peer address and client address.
    pub fn reserve_addresses(&mut self) -> (String, String) {
        self.reserve_addresses_at(LOOPBACK)
    }

    fn reserve_addresses_at(&mut self, host: &str) -> (String, String) {
        let ports = ports::reserve(2);
        let [client, peer] = ports.numbers[..] else { panic!("two ports were reserved") };
        self.ports.push(ports);
        (format!("{host}:{peer}"), format!("{host}:{client}"))
    }

    /// Writes a configuration that lists only this node, at its current addresses, and joins the others.
    pub fn write_solo_config(&self, position: usize) {
        let node = &self.nodes[position];
        let (id, data) = (node.id, node.data.display().to_string());
        let join = Vec::from_iter(self.peers.iter().filter(|it| **it != self.peers[position]));
        let text = format!(
            "id = {id}\ndata_dir = {data:?}\njoin = {join:?}\n\n[[cluster.node]]\nid = {id}\n\
             peer = {:?}\nclient = {:?}\n{}",
            self.peers[position], node.client, self.toml
        );
        std::fs::write(&node.file, text).unwrap();
    }

    /// A node's ID and addresses, as arguments for RAFT ADD and similar commands.
    pub fn member_args(&self, position: usize) -> [String; 3] {
        let node = &self.nodes[position];
        [node.id.to_string(), self.peers[position].clone(), node.client.clone()]
    }

    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    pub fn set_wrapper(&mut self, position: usize, wrapper: Vec<String>) {
        self.wrappers[position] = wrapper;
    }

    /// Starts a stopped node.
    pub fn restart(&mut self, position: usize) {
        let wrapper = &self.wrappers[position];
        self.nodes[position].start(wrapper, &self.environment);
    }

    /// `kill -9`
    pub fn kill(&mut self, position: usize) {
        self.nodes[position].kill();
    }

    /// Sends SIGKILL to all nodes before waiting for any of them.
    pub fn kill_all(&mut self) {
        for node in self.nodes.iter().filter(|node| node.is_running()) {
            node.signal(Signal::KILL);
        }
        for node in self.nodes.iter_mut().filter(|node| node.is_running()) {
            node.wait(WAIT_TIMEOUT);
        }
    }

    pub fn pause(&self, position: usize) {
        self.nodes[position].signal(Signal::STOP);
    }

    pub fn resume(&self, position: usize) {
        self.nodes[position].signal(Signal::CONT);
    }

    /// Connects to a node, retrying until it accepts.
    pub fn client(&self, position: usize) -> Client {
        let address = &self.nodes[position].client;
        eventually(&format!("node {} accepts", self.nodes[position].id), WAIT_TIMEOUT, || {
            Client::connect(address).ok()
        })
    }

    /// The fields of a node's `INFO raft`, or `None` if it does not answer.
    pub fn info(&self, position: usize) -> Option<BTreeMap<String, String>> {
        let mut client = Client::connect(&self.nodes[position].client).ok()?;
        client.set_timeout(Duration::from_secs(2));
        let text = client.call(&["INFO", "raft"]).ok()?.text();
        let pairs = text.lines().filter_map(|line| line.split_once(':'));
        Some(pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
    }

    /// A numeric field of a node's `INFO raft`, or 0 if it does not answer.
    pub fn info_number(&self, position: usize, name: &str) -> u64 {
        let info = self.info(position).unwrap_or_default();
        info.get(name).and_then(|value| value.parse().ok()).unwrap_or(0)
    }

    /// The position of a node that reports being leader and can serve a write, if any.
    pub fn leader(&self) -> Option<usize> {
        self.running().into_iter().find(|&position| {
            let leads = self
                .info(position)
                .is_some_and(|info| info.get("raft_role").is_some_and(|role| role == "leader"));
            leads && self.is_healthy(position)
        })
    }

    /// Whether a node reports that it can serve a linearizable write now.
    pub fn is_healthy(&self, position: usize) -> bool {
        let client = Client::connect(&self.nodes[position].client);
        let reply = client.and_then(|mut client| {
            client.set_timeout(Duration::from_secs(2));
            client.call(&["RAFT", "HEALTH"])
        });
        reply.is_ok_and(|reply| !reply.is_error())
    }

    pub fn wait_for_leader(&self) -> usize {
        eventually("a leader is elected", WAIT_TIMEOUT, || self.leader())
    }

    /// Waits until all running nodes can serve and have applied what the leader had committed.
    pub fn wait_until_caught_up(&self) {
        let leader = self.wait_for_leader();
        let goal = self.info_number(leader, "raft_commit_index");
        for position in self.running() {
            let what = format!("node {} has applied {goal}", self.nodes[position].id);
            eventually(&what, WAIT_TIMEOUT, || {
                let applied = self.info_number(position, "raft_applied_index");
                (applied >= goal && self.is_healthy(position)).then_some(())
            });
        }
    }

    /// The positions of the running nodes.
    pub fn running(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|&position| self.nodes[position].is_running()).collect()
    }

    /// The positions of the other running nodes.
    pub fn others(&self, position: usize) -> Vec<usize> {
        self.running().into_iter().filter(|&other| other != position).collect()
    }
}
