//! Negotiates the command set version for rolling upgrades.
//!
//! Each node announces its newest version in the handshake. The leader raises the version in force
//! to the newest that every member supports, and older nodes are refused from then on.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::Members;
use crate::kv::versions;
use crate::node::replica::Replica;
use crate::proto::entry::EntryKind;
use crate::proto::hello::{Hello, HelloRefused, Refusal};
use crate::raft::membership::Member;
use crate::testing::bugs::{Mutation, is_on};
use crate::types::{CommandSet, Incarnation, Instant, LogIndex, ServerId, Term};

/// The state of the version negotiation.
#[derive(Default, Debug)]
pub struct Versions {
    /// Each peer's data directory and newest supported version, from its last handshake.
    announced: BTreeMap<ServerId, (Incarnation, CommandSet)>,
    /// The term and index of the entry with which this node, as leader, raised the version.
    raised: Option<(Term, LogIndex)>,
}

impl Members {
    /// Records the version in a peer's handshake.
    pub(super) fn note_version(&mut self, hello: &Hello) {
        let known_peers = &self.known_peers;
        self.versions.announced.retain(|peer, _| known_peers.contains_key(peer));
        let announced = (hello.sender_incarnation, hello.command_set);
        self.versions.announced.insert(hello.sender, announced);
    }

    /// The members that have not announced support for this node's newest version.
    pub fn awaited_for_upgrade(&self, replica: &Replica) -> Vec<ServerId> {
        let members = replica.raft().membership().members().iter();
        let own = replica.known_command_set();
        let behind = members.filter(|member| self.supported_by(replica, member) < own);
        behind.map(|member| member.id).collect()
    }

    /// The newest version that a member is known to support.
    fn supported_by(&self, replica: &Replica, member: &Member) -> CommandSet {
        let announced = match member.id == self.identity.server {
            true => Some((self.identity.incarnation, replica.known_command_set())),
            false => self.versions.announced.get(&member.id).copied(),
        };
        let current = announced.filter(|(incarnation, _)| *incarnation == member.incarnation);
        current.map_or(CommandSet(0), |(_, known)| known)
    }

    /// On the leader, raises the version in force to the newest that every member supports. A member
    /// that is added meanwhile without that support is refused like any outdated node.
    pub fn raise_command_set(&mut self, replica: &mut Replica, now: Instant) {
        let known = replica.known_command_set();
        if replica.machine().command_set() >= known {
            return;
        }
        // A new cluster raises it before its first command, also after an early leader change.
        // Otherwise the leader first applies the log, which may already raise it.
        let raft = replica.raft();
        let is_setup = |index| {
            let entry = raft.log().entry(LogIndex(index));
            entry
                .is_some_and(|entry| matches!(entry.kind, EntryKind::Membership | EntryKind::Empty))
        };
        let is_new = || raft.is_leader() && (1..=raft.log().last_index().0).all(is_setup);
        let is_current = raft.is_ready()
            && raft.log().term_at(replica.last_applied()) == Some(raft.current_term());
        if !(is_current || is_new()) {
            return;
        }
        let members = raft.membership().members().iter();
        let common = match is_on(Mutation::RaisesCommandSetAlone) {
            true => known,
            false => members.map(|it| self.supported_by(replica, it)).fold(known, CommandSet::min),
        };
        if self.is_raising_command_set(replica) || common <= replica.machine().command_set() {
            return;
        }
        let payload = Bytes::copy_from_slice(&versions::encode(common));
        if let Some(index) = replica.raft_mut().propose(now, EntryKind::CommandSet, payload) {
            self.versions.raised = Some((replica.raft().current_term(), index));
        }
    }

    /// See [`Node::is_raising_command_set`](crate::node::Node::is_raising_command_set).
    pub fn is_raising_command_set(&self, replica: &Replica) -> bool {
        self.versions.raised.is_some_and(|(term, index)| {
            term == replica.raft().current_term() && replica.machine().last_applied() < index
        })
    }
}

/// Refuses a peer that does not support the version in force.
pub(super) fn check_version(replica: &Replica, hello: &Hello) -> Result<(), HelloRefused> {
    let in_force = replica.machine().command_set();
    if hello.command_set >= in_force {
        return Ok(());
    }
    let text = format!(
        "server {} supports the command set up to version {}, and {in_force} is active: start a \
         newer build of raftkvd there",
        hello.sender, hello.command_set
    );
    Err(HelloRefused { code: Refusal::CommandSet, text })
}
