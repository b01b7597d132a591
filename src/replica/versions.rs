//! Tracks the active command set, which makes rolling upgrades safe.
//!
//! A command set is a version number for the commands that may enter the log and for the way they
//! are applied. The leader activates a new one with a log entry, once every member supports it.
//! Until then, an upgraded node refuses the new commands, because an older node could not apply
//! them.
//!
//! A node serves no data command under a set that is older than the previous release's. It meets
//! such a set while it replays its log, and after a full stop until the leader has raised it.
//!
//! A node that finds an unsupported command set in its log or in a snapshot, as after a downgrade,
//! stops applying and exits instead of diverging.

use raftkv_base::testing::{Mark, reached};
use raftkv_base::types::{CommandSet, Instant, Lineage, SnapshotId};
use raftkv_commands::error::CommandError;
use raftkv_commands::{Spec, versions};
use raftkv_proto::args::Args;
use raftkv_proto::empty_payload::EmptyPayload;
use raftkv_proto::entry::{Entry, EntryKind, Recovered};

use super::Replica;
use crate::Notices;

impl Replica {
    /// The newest version that this build supports.
    pub fn known_command_set(&self) -> CommandSet {
        self.known_command_set
    }

    /// Whether the active command set is the newest that this build supports.
    #[inline]
    pub fn has_newest_command_set(&self) -> bool {
        self.machine.command_set() >= self.known_command_set
    }

    /// The version at the end of the log, as far as this node knows. After a restart it is ahead of
    /// the state machine's until the snapshot is loaded and the log is applied.
    pub fn logged_command_set(&self) -> CommandSet {
        let ((index, term), set) = self.unapplied_set;
        let log = self.raft.log();
        let is_in_log = self.last_applied() < index
            && (index <= log.base().last.index || log.term_at(index) == Some(term));
        self.machine.command_set().max(if is_in_log { set } else { CommandSet::FIRST })
    }

    /// On the leader, logs that the default user needs a password, once the command set allows that.
    pub fn log_required_password(&mut self, now: Instant) {
        if !self.leading.get(&self.raft).has_required_password
            && self.is_log_served()
            && self.may_append()
            && !self.is_log_reserved()
        {
            let payload = EmptyPayload::PasswordRequired.encode();
            let is_appended = self.raft.propose(now, EntryKind::Empty, payload).is_some();
            self.leading.get_mut(&self.raft).has_required_password = is_appended;
        }
    }

    /// On the leader, logs its cluster's lineage unless the state has it. This must precede the term's
    /// first write, which could otherwise repeat a revision of the cluster that this one has cloned.
    #[inline]
    pub fn log_lineage(&mut self, now: Instant) {
        let own = self.lineage;
        if own.is_restored()
            && self.machine.ancestry().own() != own
            && !self.leading.get(&self.raft).has_logged_lineage
            && self.logged_command_set().records_ancestry()
            && self.may_append()
            && !self.is_log_reserved()
        {
            let index =
                self.raft.propose(now, EntryKind::Empty, EmptyPayload::Lineage(own).encode());
            self.leading.get_mut(&self.raft).has_logged_lineage = index.is_some();
        }
    }

    /// On the leader, logs a fence in favour of `other`, once the command set allows that.
    pub fn log_fence(&mut self, now: Instant, other: Lineage) {
        if self.leading.get(&self.raft).fenced_for != Some(other)
            && self.is_log_served()
            && self.may_append()
            && !self.is_log_reserved()
        {
            let index =
                self.raft.propose(now, EntryKind::Empty, EmptyPayload::Fence(other).encode());
            self.leading.get_mut(&self.raft).fenced_for = index.map(|_| other);
        }
    }

    /// Whether this leader has appended a command set that is not applied yet.
    #[cfg(feature = "testing")]
    pub fn is_raising_command_set(&self) -> bool {
        let ((index, term), _) = self.unapplied_set;
        self.raft.is_leader() && term == self.raft.current_term() && self.last_applied() < index
    }

    /// Records that the entry or snapshot `last`, which is not applied yet, activates `set`.
    pub fn expect_command_set(&mut self, (last, set): (SnapshotId, CommandSet)) {
        self.unapplied_set = ((last.index, last.term), set);
    }

    /// Applies an entry that activates a command set.
    pub fn apply_command_set(&mut self, notices: &mut Notices, entry: &Entry) {
        let Some(set) = versions::decode(&entry.payload) else {
            // No leader of this version appends an undecodable entry. It has no effect on any node.
            return;
        };
        let is_upgrade = set > self.machine.command_set();
        self.machine.raise(set);
        self.note_in_force(set);
        if is_upgrade && set <= self.known_command_set {
            reached(Mark::CommandSetRaised);
            // A new cluster sets it in its second entry, which is no upgrade to report.
            if entry.index.0 > 2 {
                notices.push(format!("version {set} of the command set is active"));
            }
        }
    }

    /// Checks a command set that the log or a snapshot has activated. If this build does not
    /// support it, applying stops.
    pub fn note_in_force(&mut self, set: CommandSet) {
        if set > self.known_command_set {
            self.beyond = Some(set);
        }
    }

    /// Whether the log may hold commands that this build does not support. If so, nothing more is
    /// applied and the process exits.
    pub(super) fn is_outdated(&self) -> bool {
        self.beyond.is_some()
    }

    /// The active command set, if this build is too old for it. The process must then exit.
    pub fn unsupported_command_set(&self) -> Option<CommandSet> {
        self.beyond
    }

    /// Whether the version at the end of the log is one that this build serves.
    #[inline]
    pub fn is_log_served(&self) -> bool {
        self.machine.command_set().is_served() || self.logged_command_set().is_served()
    }

    /// Whether [`Replica::not_yet`] refuses nothing.
    #[inline]
    pub fn accepts_every_command(&self) -> bool {
        self.machine.command_set() >= versions::NEEDED_BY_ALL
    }

    /// Returns an error if the command, with these arguments, needs a command set that is not
    /// active yet.
    #[inline]
    pub fn not_yet(&self, command: &Spec, args: Args<'_>) -> Option<CommandError> {
        if self.accepts_every_command() || !command.is_data() {
            return None;
        }
        let (needed, in_force) =
            (versions::needed_by(command.logged(args)), self.machine.command_set());
        (in_force < needed).then_some(CommandError::NotYet { name: command.name, needed, in_force })
    }
}

/// Finds the newest command set that the log or the snapshot on disk activates. Returns the ID of
/// that entry or snapshot, and the set.
pub fn recovered_command_set(recovered: &Recovered, markers: &[Entry]) -> (SnapshotId, CommandSet) {
    let logged = markers.iter().chain(&recovered.entries).filter_map(|entry| {
        let set =
            versions::decode(&entry.payload).filter(|_| entry.kind == EntryKind::CommandSet)?;
        Some((SnapshotId { index: entry.index, term: entry.term }, set))
    });
    let saved = recovered.snapshot.as_ref().map(|(header, _)| (header.id, header.command_set));
    // A leader can repeat the step to the oldest served set after a later one.
    logged.chain(saved).max_by_key(|(_, set)| *set).unwrap_or_default()
}
