//! Negotiates the command set version for rolling upgrades.
//!
//! Each node announces its newest version in the handshake. The leader raises the version in force
//! to the newest that every member supports, and older nodes are refused from then on.
//!
//! That step cannot be taken back, so any one member can hold it. The handshake has no field for
//! this, so a member reports its hold in its `alive` notes. After each handshake the leader
//! therefore waits for such a note. A hold is remembered while its member is down. A new cluster
//! ignores holds, because it has no earlier release to return to.
//!
//! No node of this release serves under a set before the previous release's, so that step waits for
//! no member and no hold: a leader takes it once a majority runs this release, and an older leader
//! is asked to hand over. In a minority, a node would stay unable to serve, so it stops, before it
//! has written anything that the older ones cannot read.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use raftkv_base::command_sets::PREVIOUS_RELEASE;
use raftkv_base::testing::bugs::{Mutation, is_on};
use raftkv_base::types::{Boot, CommandSet, Incarnation, Instant, LogIndex, ServerId, SnapshotId};
use raftkv_commands::versions;
use raftkv_config::Settings;
use raftkv_proto::entry::EntryKind;
use raftkv_proto::hello::{Hello, PeerRefusal, Refusal};
use raftkv_raft::membership::Member;
use raftkv_replica::{Notices, Replica};

use super::Members;
use crate::effect::Effect;

/// How long a node waits among older ones before it stops. Their leader may be about to raise the
/// version, or more nodes of this release may be starting.
const PATIENCE: Duration = Duration::from_secs(3);

/// The state of the version negotiation.
#[derive(Default, Debug)]
pub(crate) struct Versions {
    announced: BTreeMap<ServerId, Announced>,
    /// The last member that was refused for its release, and when.
    refused: Option<(ServerId, Instant)>,
    /// Since when [`Members::older_obstacle`] has had a result.
    obstructed_since: Option<Instant>,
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
    pub(crate) fn note_hold(&mut self, peer: ServerId, boot: Boot, holds_upgrade: bool) {
        if let Some(announced) = self.versions.announced.get_mut(&peer).filter(|it| it.boot == boot)
        {
            announced.holds_upgrade = Some(holds_upgrade);
        }
    }

    /// The members that are known to keep the cluster from this node's newest version on purpose.
    pub(crate) fn holding_upgrade(&self, config: &Settings, replica: &Replica) -> Vec<ServerId> {
        let members = replica.raft().membership().members().iter().map(|member| member.id);
        let holds = |id: &ServerId| self.holds_upgrade(config, *id) == Some(true);
        members.filter(|id| !replica.has_newest_command_set() && holds(id)).collect()
    }

    /// Whether a member holds the upgrade, or `None` if it has not reported that yet.
    fn holds_upgrade(&self, config: &Settings, id: ServerId) -> Option<bool> {
        if id == self.identity.server {
            return Some(config.holds_upgrade);
        }
        self.versions.announced.get(&id)?.holds_upgrade
    }

    /// The members that have not announced support for this node's newest version.
    pub(crate) fn awaited_for_upgrade(&self, replica: &Replica) -> Vec<ServerId> {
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
    pub(crate) fn raise_command_set(
        &mut self,
        config: &Settings,
        replica: &mut Replica,
        now: Instant,
    ) {
        let known = replica.known_command_set();
        if replica.machine().command_set() >= known || !replica.raft().is_leader() {
            return;
        }
        let agreed = self.agreed_command_set(config, replica).filter(|set| set.is_served());
        let needed = (!replica.is_log_served() && self.has_upgraded_majority(replica))
            .then_some(CommandSet::PREVIOUS);
        let Some(set) = agreed.or(needed).filter(|set| *set > replica.logged_command_set()) else {
            return;
        };
        let payload = Bytes::copy_from_slice(&versions::encode(set));
        if let Some(index) = replica.raft_mut().propose(now, EntryKind::CommandSet, payload) {
            let term = replica.raft().current_term();
            replica.expect_command_set((SnapshotId { index, term }, set));
        }
    }

    /// The newest version that every member supports, unless it is too early to activate that.
    fn agreed_command_set(&self, config: &Settings, replica: &Replica) -> Option<CommandSet> {
        let known = replica.known_command_set();
        // A new cluster raises it before its first command, also after an early leader change.
        // Otherwise the leader first applies the log, which may already raise it.
        let raft = replica.raft();
        let is_setup = |index| {
            let entry = raft.log().entry(LogIndex(index));
            entry
                .is_some_and(|entry| matches!(entry.kind, EntryKind::Membership | EntryKind::Empty))
        };
        let is_new = || (1..=raft.log().last_index().0).all(is_setup);
        let is_current = raft.is_ready()
            && raft.log().term_at(replica.last_applied()) == Some(raft.current_term());
        if !(is_current || is_new()) {
            return None;
        }
        let members = raft.membership().members().iter();
        let agrees = |member: &Member| match self.holds_upgrade(config, member.id) {
            Some(holds) => !holds,
            None => is_on(Mutation::RaisesBeforeHoldIsKnown),
        };
        let is_agreed = members.clone().all(agrees) || is_on(Mutation::RaisesCommandSetAlone);
        let common = match is_on(Mutation::RaisesCommandSetAlone) {
            true => known,
            false => members.map(|it| self.supported_by(replica, it)).fold(known, CommandSet::min),
        };
        (is_agreed || is_new()).then_some(common)
    }

    /// Whether a majority of the voters is known to run this node's release.
    fn has_upgraded_majority(&self, replica: &Replica) -> bool {
        let is_upgraded =
            |it: &Member| self.supported_by(replica, it) >= replica.known_command_set();
        replica.raft().membership().is_quorum(|id| replica.member(id).is_some_and(is_upgraded))
    }

    /// A member of an older release because of which the command set stays one that is not served.
    /// A node that is catching up cannot tell, and the leader decides for the nodes of its release.
    fn older_obstacle(&self, replica: &Replica, now: Instant) -> Option<ServerId> {
        let raft = replica.raft();
        if replica.is_log_served() || raft.is_leader() && self.has_upgraded_majority(replica) {
            return None;
        }
        let is_older = |id: &ServerId| {
            let announced = self.versions.announced.get(id).filter(|_| raft.has_link(*id));
            announced.is_some_and(|it| it.newest < replica.known_command_set())
        };
        let applied = replica.last_applied();
        let is_current = raft.log().term_at(applied) == Some(raft.current_term())
            && (raft.is_leader() || applied >= raft.leader_commit());
        match raft.leader() {
            Some(_) if !is_current => None,
            Some(_) if raft.is_leader() => raft.membership().voters().find(is_older),
            Some(leader) => Some(leader).filter(is_older),
            None if self.has_upgraded_majority(replica) => None,
            None => {
                self.versions.refused.filter(|(_, at)| now.since(*at) < PATIENCE).map(|it| it.0)
            }
        }
    }

    /// Ends a wait among older nodes. A majority of this release takes the leadership from them.
    /// Any other node was started for a rolling upgrade that is not possible, and exits.
    pub(crate) fn resolve_older_obstacle(
        &mut self,
        replica: &Replica,
        now: Instant,
        effects: &mut Vec<Effect>,
    ) {
        let obstacle = self.older_obstacle(replica, now);
        let since = self.versions.obstructed_since.unwrap_or(now);
        self.versions.obstructed_since = obstacle.map(|_| since);
        let Some(peer) = obstacle.filter(|_| now.since(since) >= PATIENCE) else { return };
        if self.has_upgraded_majority(replica) {
            self.versions.obstructed_since = None;
            self.ask_for_leadership(replica, peer, effects);
        } else {
            effects.push(Effect::AmongOlder { peer });
        }
    }

    /// Refuses a peer that is older than the previous release, or than the version in force.
    pub(super) fn check_version(
        &mut self,
        replica: &Replica,
        notices: &mut Notices,
        now: Instant,
        Hello { sender, command_set: newest, .. }: &Hello,
    ) -> Result<(), PeerRefusal> {
        let in_force = replica.machine().command_set();
        let this = env!("CARGO_PKG_VERSION");
        let text = if !newest.is_served() {
            let path = match replica.is_log_served() {
                true => format!("start {this} there"),
                false => format!(
                    "upgrade the cluster to {PREVIOUS_RELEASE} first, or stop all nodes and start \
                     them all with {this}"
                ),
            };
            let text = format!(
                "server {sender} runs a release before {PREVIOUS_RELEASE}, with command set \
                 {newest}: {path}"
            );
            if self.versions.refused.replace((*sender, now)).is_none() {
                notices.push(format!("refused a peer: {text}"));
            }
            text
        } else if *newest < in_force {
            format!(
                "server {sender} supports the command set up to version {newest}, and {in_force} is \
                 active: start a newer build of raftkvd there"
            )
        } else {
            return Ok(());
        };
        Err(PeerRefusal::new(Refusal::CommandSet, text))
    }
}
