//! The state machine: the store, the deduplication table and the applied log position.
//!
//! The same entries produce the same state on every node. Nothing depends on a local clock.

use bytes::Bytes;

use super::commands::data::{scoped, session};
use super::commands::dispatch::{Executor, Resume, prefetch_keys};
use super::engine::work::Until;
use super::error::OUT_OF_MEMORY;
use super::state::capture::SnapshotProgress;
use super::state::dedup::{Gateways, Verdict};
use super::state::digest::Digest;
use super::state::staged::Staged;
use super::state::store::Store;
use super::{commands, script};
use crate::proto::batch::BatchCommand;
use crate::proto::entry::{Entry, EntryKind};
use crate::proto::message::{BatchId, GatewayId};
use crate::proto::part::Part;
use crate::proto::reply::Reply;
use crate::proto::snapshot::{ClusterRecord, Section, SnapshotEnd, SnapshotHeader, SnapshotRecord};
use crate::testing::{Defect, Mutation, has_defect, is_on};
use crate::types::{ClusterId, CommandSet, Lineage, LogIndex, SnapshotId, Term};

/// What the log has made of nothing.
#[derive(Default, Debug)]
pub struct StateMachine {
    pub(super) store: Store,
    pub(super) gateways: Gateways,
    /// The last entry applied.
    last: SnapshotId,
    digest: Digest,
    /// Derived when command set 2 comes into force.
    identity: Lineage,
    /// The command that an earlier call to `execute_slice` left unfinished.
    pub(super) unfinished: Resume,
    staged: Option<Staged>,
}

/// What a snapshot's header holds and the state machine does not know.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SnapshotContext {
    /// The cluster.
    pub cluster: ClusterId,
    /// The index of the newest membership entry that was applied; 0 where there was none.
    pub membership_index: LogIndex,
    /// That membership, as its entry has it.
    pub membership: Bytes,
}

impl StateMachine {
    /// The store, to read.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// `lastApplied`: entries up to here are in the store.
    pub fn last_applied(&self) -> LogIndex {
        self.last.index
    }

    /// The running digest of everything applied: nodes that have applied the same entries have the
    /// same. To be asked for between two entries.
    pub fn digest(&self) -> u64 {
        self.digest.value(&self.store)
    }

    /// The version of the command set that is in force.
    pub fn command_set(&self) -> CommandSet {
        self.store.command_set()
    }

    /// The random identity of this history, or zero before command set 2.
    pub(crate) fn identity(&self) -> Lineage {
        self.identity
    }

    /// An entry says that this version of the command set is in force from here on. It never falls.
    pub fn raise(&mut self, set: CommandSet) {
        if self.command_set() == CommandSet::FIRST && set > CommandSet::FIRST {
            // The digest covers the random incarnations of the first membership.
            self.identity = Lineage::bootstrapped(self.digest());
        }
        self.store.raise(set.max(self.command_set()));
    }

    /// Begins with an entry: moves the clock, and removes some of the keys that are dead by it.
    pub fn begin(&mut self, entry: &Entry) {
        assert_eq!(entry.index, self.last.index.next(), "monotone: entries are applied in order");
        let staged = self.staged.take();
        match Part::of(entry).filter(|_| self.command_set() >= CommandSet::FOURTH) {
            Some(part) => {
                self.staged = Staged::add(staged, part, (self.last, self.digest()));
                self.digest.begin(entry, &self.store);
            }
            None => {
                self.digest.begin(entry, &self.store);
                self.store.begin_entry(entry, entry.term > self.last.term);
                let staged = staged.filter(|_| entry.kind == EntryKind::Batch);
                self.store.scripts.outcomes = staged.and_then(Staged::finish).unwrap_or_default();
            }
        }
        self.last = SnapshotId { index: entry.index, term: entry.term };
    }

    pub(super) fn last_term(&self) -> Term {
        self.last.term
    }

    /// The entry that a snapshot taken now ends with, and the digest after it.
    pub(crate) fn snapshot_point(&self) -> (SnapshotId, u64) {
        let staged = self.staged.as_ref().filter(|_| !has_defect(Defect::SnapshotDropsParts));
        staged.map_or_else(|| (self.last, self.digest()), |staged| staged.before)
    }

    /// Whether somebody is told of changes: if not, fewer are kept.
    pub fn bound_history(&mut self, is_heard: bool) {
        self.store.bound_history(is_heard);
    }

    pub(crate) fn configure_scripts(&mut self, limits: script::Limits, timer: script::Timer) {
        (self.store.scripts.limits, self.store.scripts.timer) = (limits, timer);
    }

    /// The members' gateways are these from now on.
    pub fn set_members(&mut self, members: impl Iterator<Item = GatewayId>) {
        self.gateways.set_members(members);
    }

    /// Decides whether a batch takes effect.
    pub fn admit(&mut self, id: BatchId) -> Verdict {
        self.gateways.admit(id)
    }

    /// Brings near what these commands are about to look up, as far as that is no more than
    /// [`crate::limits::WARMED_KEYS`]. Changes nothing.
    pub fn warm(&self, commands: &[BatchCommand<'_>]) {
        let in_database_0 = commands.iter().filter(|command| scoped::database(**command) == 0);
        prefetch_keys(
            &self.store,
            in_database_0.filter_map(|command| {
                let command = session::sent(*command);
                Some((commands::by_code(command.code)?, command.args))
            }),
        );
    }

    /// Carries out one command of a batch that takes effect.
    pub fn execute(&mut self, command: BatchCommand<'_>) -> Reply {
        self.execute_slice(command, Until::UNLIMITED).expect("nothing interrupts it")
    }

    /// Whether a command has run only in part. The store must not be shown to any client then.
    pub(crate) fn is_mid_command(&self) -> bool {
        self.unfinished.is_some() || self.store.has_savepoint()
    }

    /// Runs a command until it ends or the work budget is spent. After `None`, the next call must
    /// pass the same command.
    #[inline]
    pub(crate) fn execute_slice(
        &mut self,
        command: BatchCommand<'_>,
        until: Until,
    ) -> Option<Reply> {
        let Some(spec) = commands::spec_by_code(command.code) else {
            // No gateway sends what is not in force, and a node that doesn't know what is has ended
            // (`node/replica/versions.rs`). If one appears anyway, every node skips it.
            return Some(Reply::Error("ERR this version does not know the command".into()));
        };
        if !spec.command.is_write() {
            return Some(Reply::Error("ERR a batch carries only writes".into()));
        }
        // A transaction or a script is one command here, so it is admitted or refused whole.
        if self.store.is_full()
            && self.unfinished.is_none()
            && spec.command.grows(command.args)
            && session::mark(command)
                .is_none_or(|mark| self.store.sessions.is_new(mark, self.store.clock()))
        {
            return Some(Reply::Error(OUT_OF_MEMORY.into()));
        }
        Executor::for_log(&mut self.store, until).run(spec, command.args, &mut self.unfinished)
    }

    /// Begins a snapshot of the state as it is, between two entries; appends the file's first
    /// bytes to `out`. Entries can be applied meanwhile: they are not part of it. Returns which
    /// snapshot it is: that of the last entry applied.
    ///
    /// # Panics
    /// One is being taken already.
    pub fn begin_snapshot(&mut self, context: SnapshotContext, out: &mut Vec<u8>) -> SnapshotId {
        let SnapshotContext { cluster, membership_index, membership } = context;
        let (mut id, digest) = self.snapshot_point();
        if is_on(Mutation::SnapshotAheadOfApplied) {
            id.index = id.index.next();
        }
        let gateways = match is_on(Mutation::SnapshotForgetsGateways) {
            true => Vec::new(),
            false => self.gateways.rows(),
        };
        let record = ClusterRecord {
            identity: self.identity,
            wall_offset_ms: self.store.wall_offset_ms,
            has_users: !self.store.users().is_empty(),
            memory_limit: match has_defect(Defect::SnapshotDropsMemoryLimit) {
                true => 0,
                false => self.store.memory_limit,
            },
        };
        let header = SnapshotHeader {
            cluster,
            id,
            membership_index,
            membership,
            clock: self.store.clock(),
            revision: self.store.revision(),
            digest,
            used_bytes: self.store.used_bytes() as u64,
            command_set: self.command_set(),
            gateways: record.row().into_iter().chain(gateways).collect(),
        };
        self.store.begin_capture(&header, out);
        id
    }

    /// Appends the next bytes of the snapshot file to `out`, behind those of the calls before: some
    /// `max_bytes` (a record of the largest size more at most), or fewer where
    /// [`crate::limits::SNAPSHOT_SLICE_KEYS`] ends it first; perhaps none. Returns the file's counts once
    /// it is whole: then the snapshot is no longer being taken.
    ///
    /// # Panics
    /// None is being taken.
    pub fn snapshot_slice(&mut self, max_bytes: usize, out: &mut Vec<u8>) -> Option<SnapshotEnd> {
        self.store.capture_slice(max_bytes, out)
    }

    /// Gives up the snapshot that is being taken, if there is one.
    pub fn abandon_snapshot(&mut self) {
        self.store.abandon_capture();
    }

    /// How far the snapshot that is being taken has come.
    pub fn snapshot_progress(&self) -> Option<SnapshotProgress> {
        self.store.capture_progress()
    }

    /// Drops all records without a trace: what remains is no state any more, and another is about
    /// to take its place. Their memory is given back by [`free_slice`](StateMachine::free_slice).
    pub fn discard(&mut self) {
        self.staged = None;
        self.store.discard();
    }

    /// Takes a state machine that nobody has seen, to give its memory back.
    pub fn bury(&mut self, other: StateMachine) {
        self.store.bury(other.store);
    }

    /// Whether records have left the store, all at once, whose memory is not yet given back.
    pub fn has_graveyard(&self) -> bool {
        !self.store.graveyard().is_empty()
    }

    /// Whether so many have that nothing more is to be applied before some are gone.
    pub fn is_crowded(&self) -> bool {
        self.store.graveyard().is_crowded()
    }

    /// Gives back the memory of some of them: at most [`crate::limits::DISCARD_KEYS`] and, but for one
    /// value, [`crate::limits::DISCARD_BYTES`].
    pub fn free_slice(&mut self) {
        self.store.free_slice();
    }

    /// What a snapshot's header says: a state machine that lacks nothing but its records.
    pub(super) fn of_snapshot(header: &SnapshotHeader) -> StateMachine {
        StateMachine {
            store: Store::of_snapshot(header),
            gateways: Gateways::of_rows(header.member_gateways()),
            last: header.id,
            identity: header.cluster_record().identity,
            unfinished: None,
            staged: None,
            digest: match is_on(Mutation::SnapshotWithoutDigest) {
                true => Digest::default(),
                false => Digest::of_snapshot(header.digest),
            },
        }
    }

    /// Takes over a snapshot's section; `None` where it is none.
    pub(super) fn restore_section(&mut self, section: Section, bytes: &[u8]) -> Option<()> {
        match section {
            Section::Sessions => self.store.sessions.restore(bytes),
            Section::Leases => self.store.leases.restore(bytes),
        }
    }

    /// Puts a snapshot's record in. `false` if its key was there already.
    pub(super) fn restore(&mut self, record: SnapshotRecord<'_>) -> bool {
        self.store.restore(record)
    }

    /// That was the last one.
    pub(super) fn restored(&mut self) {
        self.store.restored();
    }
}
