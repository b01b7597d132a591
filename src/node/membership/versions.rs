//! Negotiates the command set version for rolling upgrades.
//!
//! Each node announces its newest version in the handshake. The leader raises the version in force
//! to the newest that every member supports, and older nodes are refused from then on.
//!
//! That step cannot be taken back, so any one member can hold it. The handshake has no field for
//! this, so a member reports its hold in its `alive` notes. After each handshake the leader
//! therefore waits for such a note. A hold is remembered while its member is down. A new cluster
//! ignores holds, because it has no earlier release to return to.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::Members;
use crate::config::Settings;
use crate::kv::versions;
use crate::node::replica::Replica;
use crate::proto::entry::EntryKind;
use crate::proto::hello::{Hello, HelloRefused, Refusal};
use crate::raft::membership::Member;
use crate::testing::bugs::{Mutation, is_on};
use crate::types::{Boot, CommandSet, Incarnation, Instant, LogIndex, ServerId, Term};

/// The state of the version negotiation.
#[derive(Default, Debug)]
pub struct Versions {
    announced: BTreeMap<ServerId, Announced>,
    /// The term and index of the entry with which this node, as leader, raised the version.
    raised: Option<(Term, LogIndex)>,
}

/// What a peer has reported in its last handshake, and since then.
#[derive(Clone, Copy, Debug)]
struct Announced {
    incarnation: Incarnation,
    boot: Boot,
    newest: CommandSet,
    /// `None` until its first `alive` note.
    holds_upgrade: Option<bool>,
}

impl Members {
    /// Records the version in a peer's handshake.
    pub(super) fn note_version(&mut self, hello: &Hello) {
        let known_peers = &self.known_peers;
        self.versions.announced.retain(|peer, _| known_peers.contains_key(peer));
        let (incarnation, newest) = (hello.sender_incarnation, hello.command_set);
        let announced = Announced { incarnation, boot: hello.boot, newest, holds_upgrade: None };
        self.versions.announced.insert(hello.sender, announced);
    }

    /// Records whether a peer holds the upgrade. A note from its previous process can arrive after
    /// the new one's handshake, and is ignored.
    pub fn note_hold(&mut self, peer: ServerId, boot: Boot, holds_upgrade: bool) {
        if let Some(announced) = self.versions.announced.get_mut(&peer).filter(|it| it.boot == boot)
        {
            announced.holds_upgrade = Some(holds_upgrade);
        }
    }

    /// The members that are known to keep the cluster from this node's newest version on purpose.
    pub fn holding_upgrade(&self, config: &Settings, replica: &Replica) -> Vec<ServerId> {
        let members = replica.raft().membership().members().iter().map(|member| member.id);
        let holds = |id: &ServerId| self.holds_upgrade(config, replica, *id) == Some(true);
        members.filter(|id| !replica.has_newest_command_set() && holds(id)).collect()
    }

    /// Whether a member holds the upgrade, or `None` if it has not reported that yet.
    fn holds_upgrade(&self, config: &Settings, replica: &Replica, id: ServerId) -> Option<bool> {
        if id == self.identity.server {
            return Some(config.holds_upgrade);
        }
        let announced = self.versions.announced.get(&id)?;
        // Releases before command set 5 have no hold, and the oldest ones send no notes.
        let is_older = announced.newest < replica.known_command_set().min(CommandSet::FIFTH);
        announced.holds_upgrade.or(is_older.then_some(false))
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
        if member.id == self.identity.server {
            let is_admitted = self.identity.incarnation == member.incarnation;
            return if is_admitted { replica.known_command_set() } else { CommandSet(0) };
        }
        let announced = self.versions.announced.get(&member.id);
        let current = announced.filter(|announced| announced.incarnation == member.incarnation);
        current.map_or(CommandSet(0), |announced| announced.newest)
    }

    /// On the leader, raises the version in force to the newest that every member supports. A
    /// member that is added meanwhile without that support is refused like any outdated node.
    pub fn raise_command_set(&mut self, config: &Settings, replica: &mut Replica, now: Instant) {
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
        let agrees = |member: &Member| match self.holds_upgrade(config, replica, member.id) {
            Some(holds) => !holds,
            None => is_on(Mutation::RaisesBeforeHoldIsKnown),
        };
        let is_agreed = members.clone().all(agrees) || is_on(Mutation::RaisesCommandSetAlone);
        if !is_agreed && !is_new() {
            return;
        }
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
