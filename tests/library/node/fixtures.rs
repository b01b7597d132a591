//! The members, configuration and recovered state from which the tests start a node.

use raftkv_base::types::{
    Boot, ClusterId, ClusterTime, Identity, Incarnation, Instant, Lineage, LogIndex, Nonce,
    ServerId, Term,
};
use raftkv_node::{Effect, Input, Node};
use raftkv_proto::entry::{Entry, EntryKind, HardState, Recovered};
use raftkv_proto::hello::PeerRefusal;
use raftkv_raft::membership::{Member, Membership};

pub fn incarnation(id: u64) -> Incarnation {
    Incarnation(id * 11)
}

/// A founding voter.
pub fn member(id: u64) -> Member {
    Member {
        id: ServerId(id),
        incarnation: incarnation(id),
        admitted: LogIndex(1),
        voter: true,
        outgoing_voter: false,
        promote: false,
        replaces: None,
        peer: format!("10.0.0.{id}:7201"),
        client: format!("10.0.0.{id}:7101"),
        http: String::new(),
    }
}

/// The first entry of a log.
pub fn membership_entry(members: impl IntoIterator<Item = Member>, time_ms: u64) -> Entry {
    Entry {
        index: LogIndex(1),
        term: Term(1),
        time: ClusterTime(time_ms),
        kind: EntryKind::Membership,
        payload: Membership::new(members.into_iter().collect()).encode(),
    }
}

/// The text of a configuration file that lists only node `id`.
pub fn config_text(id: u64) -> String {
    let Member { peer, client, .. } = member(id);
    format!("id = {id}\n[[cluster.node]]\nid = {id}\npeer = \"{peer}\"\nclient = \"{client}\"\n")
}

/// The state of node `id` in its first boot and in term 1, without a snapshot.
pub fn recovered(cluster: ClusterId, id: u64, entries: Vec<Entry>) -> Recovered {
    let (server, incarnation) = (ServerId(id), incarnation(id));
    Recovered {
        identity: Identity { cluster, server, incarnation, boot: Boot(1), nonce: Nonce(id) },
        lineage: Lineage::ZERO,
        hard_state: HardState { current_term: Term(1), voted_for: None },
        snapshot: None,
        entries,
        known_peers: Vec::new(),
        recovering: None,
        committed: Default::default(),
        damage: Default::default(),
    }
}

/// Ends a turn, and returns the warnings and errors that the node logs.
pub fn warnings(node: &mut Node, now: Instant) -> Vec<String> {
    let mut effects = Vec::new();
    node.handle(now, Input::EndOfTurn, &mut effects);
    let warning = |effect| match effect {
        Effect::Log { level, line } if level <= log::Level::Warn => Some(line),
        _ => None,
    };
    effects.into_iter().filter_map(warning).collect()
}

/// Tells the node that `peer` has refused its handshake.
pub fn refuse(node: &mut Node, now: Instant, peer: ServerId, refused: &PeerRefusal) {
    let input = Input::HelloRefused { peer: Some(peer), refused: refused.clone() };
    node.handle(now, input, &mut Vec::new());
}
