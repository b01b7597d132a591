//! The known nodes: which of them are usable, and which one a connection gets.
//!
//! A new link goes to the nearest usable node, and to the leader on a tie. It stays there until the
//! node fails, or until the nearest node leads and serves lease reads. During an election every node
//! is unavailable for a moment, and moving would gain nothing, so links leave such a node only once
//! another has been ready for a while. A draining node is usable only while no other is.
//!
//! The proxy serves one cluster at a time, identified by its lineage. Session IDs and cursors mean
//! nothing in another, or in the same one after its disks were reverted to copies. `following.rs` says
//! which cluster that is.

use std::time::Duration;

use log::Level;
use raftkv_base::limits;
use raftkv_base::types::{Instant, Lineage};
use raftkv_client::failover::is_endpoint;
use raftkv_proto::proxy::Landmark;
use raftkv_proto::unready::{DRAINING, denied};

use super::Settings;
use super::following::Followed;
use super::io::{Io, SocketId};
use super::node::{Condition, Member, Needs, Node, NodeReport, Status};

const MOVE_ADVICE: &str = "to move to that cluster, restart the proxy with only its addresses";
const OUTDATED: &str = "it runs an older release than this proxy; upgrade the nodes before their proxies, and \
                        roll the proxies back first";

/// What connections must react to.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub(super) enum Change {
    #[default]
    None,
    Nodes,
    /// The nodes now belong to another cluster, or have lost a part of their history.
    Lineage,
}

/// What a node is good for, from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Usability {
    Usable,
    /// It cannot serve writes, but neither can any other node.
    Reachable,
    /// Its links should move to another node.
    Replaced,
    /// It does not answer, and neither does any other node.
    Silent,
}

#[derive(Debug)]
pub(super) struct Cluster {
    nodes: Vec<Node>,
    /// Each node's key and usability, as connections last saw them.
    usability: Vec<(u64, Usability)>,
    lineage: Option<Lineage>,
    /// Whether a node of that lineage has ever been usable. Until then, any ready node overrules it.
    is_confirmed: bool,
    followed: Followed,
    /// The newest entry that the cluster is known to have committed.
    newest_entry: Landmark,
    /// When a node was last usable.
    usable_at: Instant,
    /// The nearest usable node, if it leads and answers reads without a round trip.
    pub(crate) lease_leader: Option<u64>,
    change: Change,
    has_explained_discovery: bool,
    /// Whether a client has subscriptions or watches.
    pub(crate) needs_history: bool,
    /// Whether clients must log in, as the last usable node has reported.
    pub(crate) needs_login: Option<bool>,
    /// See [`Proxy::expect_remote_clients`](super::Proxy::expect_remote_clients).
    pub(crate) has_remote_clients: bool,
}

impl Cluster {
    pub(crate) fn new(seeds: &[String], io: &mut Io) -> Cluster {
        Cluster {
            nodes: seeds.iter().map(|address| Node::new(io, address, true)).collect(),
            usability: Vec::new(),
            lineage: None,
            is_confirmed: false,
            followed: Followed::default(),
            newest_entry: Landmark::default(),
            usable_at: Instant::ZERO,
            lease_leader: None,
            change: Change::None,
            has_explained_discovery: false,
            needs_history: false,
            needs_login: None,
            has_remote_clients: false,
        }
    }

    /// Whether any node has been usable yet.
    pub(crate) fn was_reached(&self) -> bool {
        self.usable_at > Instant::ZERO
    }

    pub(crate) fn lineage(&self) -> Option<Lineage> {
        self.lineage
    }

    pub(crate) fn take_change(&mut self) -> Change {
        std::mem::take(&mut self.change)
    }

    /// Lets every connection proceed, because something that they may wait for has ended.
    pub(crate) fn wake_connections(&mut self) {
        self.change = self.change.max(Change::Nodes);
    }

    pub(crate) fn node(&self, key: u64) -> Option<&Node> {
        self.nodes.iter().find(|node| node.key() == key)
    }

    pub(crate) fn node_mut(&mut self, key: u64) -> Option<&mut Node> {
        self.nodes.iter_mut().find(|node| node.key() == key)
    }

    /// The keys of all known nodes.
    pub(crate) fn keys(&self) -> impl Iterator<Item = u64> {
        self.nodes.iter().map(Node::key)
    }

    /// Replaces the control connections, because the login or the certificates have changed.
    pub(crate) fn renew(&mut self) {
        self.has_explained_discovery = false;
        self.nodes.iter_mut().for_each(Node::renew);
    }

    /// Whether a new client could be served.
    pub(crate) fn is_ready(&self) -> bool {
        // A client can be sent to any usable node, so each of them must ask it for a login.
        !self.refuses_remote_clients() && self.nodes.iter().any(|node| self.problem(node).is_none())
    }

    pub(crate) fn usability(&self, key: u64) -> Usability {
        let found = self.usability.iter().find(|(known, _)| *known == key);
        found.map_or(Usability::Replaced, |(_, usability)| *usability)
    }

    /// Records that a node has sent something to a client.
    pub(crate) fn heard_from(&mut self, key: u64, now: Instant) {
        self.nodes.iter_mut().filter(|node| node.key() == key).for_each(|node| node.heard_at = now);
    }

    /// Lets every node be silent for `time` longer, because all of them apply a large command.
    pub(crate) fn expect_copies(&mut self, time: Duration, now: Instant) {
        self.nodes.iter_mut().for_each(|node| node.expect_copies(time, now));
    }

    pub(crate) fn usable_count(&self) -> usize {
        self.usability.iter().filter(|(_, it)| *it == Usability::Usable).count()
    }

    /// The best node that is not among `tried`. One that cannot serve writes is chosen
    /// only if no node can, and `may_be_unavailable`.
    pub(crate) fn choose(&self, tried: &[u64], may_be_unavailable: bool) -> Option<&Node> {
        let accepts_any = may_be_unavailable && self.usable_count() == 0;
        let wanted = if accepts_any { Usability::Reachable } else { Usability::Usable };
        let candidates = self
            .nodes
            .iter()
            .filter(|it| self.usability(it.key()) == wanted && !tried.contains(&it.key()));
        let nearest = candidates.clone().filter_map(|node| node.round_trip).min()?;
        let near = candidates
            .filter(|it| it.round_trip <= Some(nearest + nearest / 4 + limits::PROXY_NEAR));
        near.min_by_key(|node| !node.is_leader)
    }

    fn needs(&self) -> Needs {
        Needs { history: self.needs_history, haste: !self.has_ready_node() }
    }

    pub(crate) fn deadline(&self, settings: &Settings) -> Instant {
        if self.change != Change::None {
            return Instant::ZERO;
        }
        let needs = self.needs();
        self.nodes.iter().map(|node| node.deadline(settings, needs)).min().unwrap_or(Instant::NEVER)
    }

    pub(crate) fn tick(
        &mut self,
        settings: &Settings,
        io: &mut Io,
        (read_at, now): (Instant, Instant),
    ) {
        if read_at >= self.deadline(settings) {
            let needs = self.needs();
            self.nodes.iter_mut().for_each(|node| node.tick(settings, io, (read_at, now), needs));
            self.review(io, now);
        }
    }

    pub(crate) fn lost(&mut self, io: &mut Io, now: Instant, socket: SocketId, cause: &str) {
        if let Some(node) = self.nodes.iter_mut().find(|node| node.has_socket(socket)) {
            node.lose(io, now, socket, cause);
            self.review(io, now);
        }
    }

    /// Handles input on a control connection. Returns the status that it completes, if any.
    pub(crate) fn receive(
        &mut self,
        settings: &Settings,
        io: &mut Io,
        now: Instant,
        socket: SocketId,
        bytes: &[u8],
    ) -> Option<Status> {
        let place = self.nodes.iter().position(|node| node.has_socket(socket))?;
        let was_refusing = self.refuses_remote_clients();
        let status = self.nodes[place].receive(settings, io, now, socket, bytes);
        self.choose_lineage(settings, io, now);
        match &status {
            Some(status) if self.is_usable(&self.nodes[place]) => {
                (self.usable_at, self.needs_login) = (now, Some(self.nodes[place].needs_login));
                self.follow_history(io, self.nodes[place].landmarks);
                self.discover(settings, io, place, status);
                self.note_voters(status);
            }
            Some(status) => {
                // The last known member may have been removed, and know its successors.
                let is_own = Some(self.nodes[place].lineage) == self.lineage;
                if is_own && self.usable_count() == 0 && !status.members.is_empty() {
                    self.discover(settings, io, place, status);
                }
                let is_well_ahead = |node: &Node| {
                    self.is_usable(node)
                        && node.since.after(limits::PROXY_PROBE_INTERVAL) <= status.asked_at
                };
                self.nodes[place].is_left_behind = self.nodes.iter().any(is_well_ahead);
            }
            None => {}
        }
        if self.refuses_remote_clients() && !was_refusing {
            io.log(Level::Error, format!("this proxy is not ready: {}", denied()));
        }
        self.review(io, now);
        status
    }

    fn refuses_remote_clients(&self) -> bool {
        self.has_remote_clients && self.nodes.iter().any(|it| self.is_usable(it) && !it.needs_login)
    }

    /// Notices from a usable node's entries that the cluster has lost some that it had committed.
    fn follow_history(&mut self, io: &mut Io, landmarks @ [_, last]: [Landmark; 2]) {
        if landmarks.iter().any(|it| it.contradicts(self.newest_entry)) {
            let text = "the cluster has lost committed writes, as if its disks were reverted to \
                        copies; closing the connections that have state from before";
            io.log(Level::Error, text.to_owned());
            (self.newest_entry, self.change) = (last, Change::Lineage);
        }
        self.newest_entry = self.newest_entry.max(last);
    }

    fn is_own(&self, node: &Node) -> bool {
        Some(node.lineage) == self.lineage && !self.followed.is_replaced(&self.nodes, node)
    }

    fn has_ready_node(&self) -> bool {
        self.nodes.iter().any(|it| it.condition == Condition::Ready && self.is_own(it))
    }

    fn is_usable(&self, node: &Node) -> bool {
        self.is_own(node)
            && (node.condition == Condition::Ready || node.is_draining() && !self.has_ready_node())
    }

    /// Only the addresses at which a voter has answered count. The one that it advertises may not be
    /// reachable from here.
    fn note_voters(&mut self, status: &Status) {
        let addresses = |voter: &Member| {
            let is_voter = |it: &&Node| it.server == Some(voter.id) && self.is_own(it);
            Vec::from_iter(self.nodes.iter().filter(is_voter).map(|it| it.address.clone()))
        };
        let voters = status.members.iter().filter(|it| !it.is_learner).map(addresses);
        self.followed.voters = voters.filter(|names| !names.is_empty()).collect();
    }

    /// Adopts the lineage of most ready nodes at the start, and later one that has replaced it.
    fn choose_lineage(&mut self, settings: &Settings, io: &mut Io, now: Instant) {
        if let Some(node) = self.nodes.iter().find(|node| self.is_usable(node)) {
            self.followed.ancestry.clone_from(&node.introduction.ancestry);
            self.is_confirmed = true;
            return;
        }
        let (nodes, followed) = (&self.nodes, &self.followed);
        let ready = nodes.iter().filter(|it| it.is_serving() && !followed.is_replaced(nodes, it));
        if ready.clone().next().is_none() {
            return self.guess_lineage();
        }
        let has_waited = now.since(self.usable_at) >= settings.timeout;
        let next = match self.is_confirmed {
            false => followed.first_choice(nodes),
            true => ready.clone().find(|it| {
                followed.is_succeeded_by(it) || has_waited && followed.may_move_to(nodes, it)
            }),
        };
        let Some(next) = next else { return };
        let (lineage, ancestry) = (next.lineage, next.introduction.ancestry.clone());
        if !self.is_confirmed
            && let Some(other) = ready.clone().find(|node| node.lineage != lineage)
        {
            let text = format!(
                "node {} is not used: it belongs to another cluster, with lineage {} instead of {}; \
                 {MOVE_ADVICE}",
                other.address,
                other.lineage.hex(),
                lineage.hex()
            );
            io.log(Level::Warn, text);
        }
        (self.is_confirmed, self.followed) = (true, Followed { ancestry, voters: Vec::new() });
        if let Some(previous) = self.lineage.replace(lineage) {
            let text = format!(
                "the nodes now belong to another cluster, with lineage {} instead of {}; closing \
                 the connections that have state from the previous one",
                lineage.hex(),
                previous.hex()
            );
            io.log(Level::Warn, text);
            (self.newest_entry, self.change) = (Landmark::default(), Change::Lineage);
        }
    }

    /// Lets a proxy that starts during an outage serve stale reads, if the nodes in reach agree.
    fn guess_lineage(&mut self) {
        if self.lineage.is_none() && self.nodes.iter().all(|it| it.condition != Condition::Unknown)
        {
            let mut known = self
                .nodes
                .iter()
                .filter(|it| it.answers() && it.lineage != Lineage::ZERO && !it.has_wrong_data());
            let first = known.next().filter(|first| {
                known.all(|other| other.lineage == first.lineage)
                    && self.followed.may_move_to(&self.nodes, first)
            });
            self.lineage = first.map(|it| it.lineage);
        }
    }

    /// Follows the membership that the node at `place` has reported.
    fn discover(&mut self, settings: &Settings, io: &mut Io, place: usize, status: &Status) {
        let node = &self.nodes[place];
        if status.members.is_empty() {
            if (node.login().is_some() || settings.login.is_none())
                && !std::mem::replace(&mut self.has_explained_discovery, true)
            {
                let cause = match node.login() {
                    Some(Err(error)) => error,
                    _ => "the proxy may not run RAFT NODES",
                };
                let text = format!(
                    "cannot discover members, so only the nodes in --nodes are used; name a user \
                     who may run RAFT NODES with --user and --password-file: {cause}"
                );
                io.log(Level::Warn, text);
            }
            return;
        }
        // Only the leader is sure to have the newest membership.
        if node.is_leader && self.is_usable(node) {
            let seeds = self.nodes.iter().filter(|node| node.is_seed && self.is_usable(node));
            let seeds: Vec<_> = seeds.filter_map(|node| node.server).collect();
            self.nodes.retain_mut(|node| {
                let member = status.members.iter().find(|member| member.address == node.address);
                let is_duplicate = |id| !node.answers() && seeds.contains(id);
                let is_kept = node.is_seed || member.is_some_and(|it| !is_duplicate(&it.id));
                if !is_kept {
                    io.log(
                        Level::Info,
                        format!("the address {} is no longer needed", node.address),
                    );
                    node.disconnect(io);
                }
                is_kept
            });
        } else if self.nodes.iter().any(|node| node.is_leader && self.is_usable(node)) {
            return;
        }
        for Member { id, address, .. } in
            status.members.iter().filter(|it| is_endpoint(&it.address))
        {
            // A node that answers under another name may not be reachable at the one it advertises.
            let is_known = |node: &Node| {
                node.address == *address
                    || node.server == Some(*id)
                        && node.answers()
                        && Some(node.lineage) == self.lineage
            };
            if !self.nodes.iter().any(is_known) {
                self.nodes.push(Node::new(io, address, false));
            }
        }
    }

    fn judge(&self, node: &Node) -> Usability {
        let is_reachable = |node: &Node| node.answers() && self.is_own(node);
        match node.condition {
            _ if self.is_usable(node) => Usability::Usable,
            _ if node.has_wrong_data() => Usability::Replaced,
            Condition::Unavailable(..) if is_reachable(node) && !node.is_left_behind => {
                Usability::Reachable
            }
            _ if node.answers() || self.nodes.iter().any(is_reachable) => Usability::Replaced,
            _ => Usability::Silent,
        }
    }

    /// Updates each node's usability, and logs the changes.
    fn review(&mut self, io: &mut Io, now: Instant) {
        let usability: Vec<_> =
            self.nodes.iter().map(|node| (node.key(), self.judge(node))).collect();
        for (node, judged) in self.nodes.iter().zip(&usability) {
            let was_logged = self.usability.contains(judged) && node.since != now;
            let is_undecided = node.condition == Condition::Unknown
                || node.condition == Condition::Ready && self.lineage.is_none();
            if was_logged || is_undecided || judged.1 == Usability::Reachable {
                continue;
            }
            match self.problem(node) {
                None if node.is_draining() => io.log(
                    Level::Warn,
                    format!(
                        "node {} is draining, but is used because no other is ready",
                        node.address
                    ),
                ),
                None => io.log(Level::Info, format!("node {} is ready", node.address)),
                Some(problem) => {
                    io.log(Level::Warn, format!("node {} is not used: {problem}", node.address))
                }
            }
        }
        if usability != self.usability {
            (self.usability, self.change) = (usability, self.change.max(Change::Nodes));
        }
        let best = self.choose(&[], false);
        self.lease_leader = best.filter(|it| it.is_leader && it.reads_by_lease).map(Node::key);
    }

    fn problem(&self, node: &Node) -> Option<String> {
        Some(match &node.condition {
            _ if self.is_usable(node) && self.has_remote_clients && !node.needs_login => denied(),
            _ if self.is_usable(node) => return node.refusal.clone(),
            Condition::Unknown => "it has not answered yet".to_owned(),
            Condition::Down(reason) | Condition::Unavailable(_, reason) => reason.clone(),
            Condition::Outdated => OUTDATED.to_owned(),
            Condition::Ready if self.followed.is_replaced(&self.nodes, node) => {
                "another cluster has taken over from its own; to return to it, fence and unfence \
                 it, as docs/REGIONS.md explains"
                    .to_owned()
            }
            Condition::Ready if self.lineage.is_none() => {
                "other nodes have not answered yet, as many belong to another cluster, or its cluster \
                 is a copy that has few of these addresses; list only one cluster in --nodes"
                    .to_owned()
            }
            Condition::Ready => {
                format!("it belongs to another cluster than the proxy has served; {MOVE_ADVICE}")
            }
        })
    }

    pub(crate) fn report(&self) -> Vec<NodeReport> {
        let report = |node: &Node| NodeReport {
            address: node.address.clone(),
            problem: self.problem(node).or_else(|| node.is_draining().then(|| DRAINING.to_owned())),
            round_trip: node.round_trip.unwrap_or_default(),
        };
        self.nodes.iter().map(report).collect()
    }
}
