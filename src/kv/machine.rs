//! The state machine: the store, the deduplication table and the applied log position.
//!
//! The same entries produce the same state on every node. Nothing depends on a local clock.

use bytes::Bytes;
use raftkv_base::limits;
use raftkv_base::limits::scaled;
use raftkv_base::testing::bugs::{Mutation, is_on};
use raftkv_base::types::{
    Ancestry, ClusterId, ClusterTime, CommandSet, Lineage, LogIndex, Revision, SnapshotId, Term,
    WallClock,
};
use raftkv_commands::error::OUT_OF_MEMORY;
use raftkv_commands::logged::Logged;
use raftkv_commands::{TABLE, logged};
use raftkv_proto::batch::BatchCommand;
use raftkv_proto::empty_payload::{EmptyPayload, Part};
use raftkv_proto::entry::{Entry, EntryKind};
use raftkv_proto::kept_reply::stable_size;
use raftkv_proto::message::{BatchId, GatewayId};
use raftkv_proto::reply::Reply;
use raftkv_proto::snapshot::{
    ClusterRecord, Section, SnapshotEnd, SnapshotFault, SnapshotHeader, SnapshotRecord,
};
use raftkv_proto::upload::UploadStep;

use super::commands::server::fence;
use super::dispatch::{
    Audience, Executor, Maintenance, Nobody, Resume, Task, during, prefetch_keys,
};
use super::engine::work::Until;
use super::state::capture::SnapshotProgress;
use super::state::creations::Creations;
use super::state::dedup::{Gateways, Verdict};
use super::state::digest::Digest;
use super::state::history::History;
use super::state::staged::Staged;
use super::state::store::{Need, Store};
use super::state::uploads::{Uploaded, Uploads};
use super::{acl, reserve};
use crate::HANDLERS;

const UPLOAD_LOST: &str = "CLUSTERDOWN the leader has lost contact with this node during a large \
                           command; the command was not executed";

/// The state that results from applying the log.
#[derive(Default, Debug)]
pub struct StateMachine {
    pub(super) store: Store,
    pub(super) gateways: Gateways,
    /// The last entry applied.
    last: SnapshotId,
    digest: Digest,
    /// Derived when command set 2 comes into force.
    identity: Lineage,
    /// Starts with the identity, and grows by each lineage that the log or a snapshot records.
    ancestry: Ancestry,
    /// The command that an earlier call to `execute_slice` left unfinished.
    pub(super) unfinished: Resume,
    staged: Option<Staged>,
}

/// The fields of a snapshot header that the state machine does not know.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SnapshotContext {
    /// The cluster's ID.
    pub cluster: ClusterId,
    /// The index of the last applied membership entry, or 0 if there is none.
    pub membership_index: LogIndex,
    /// That membership, encoded as in its entry.
    pub membership: Bytes,
}

/// What a flush has emptied.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Flushed {
    All,
    Database(u8),
}

impl StateMachine {
    /// Read access to the store.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// `lastApplied`: entries up to here are in the store.
    pub fn last_applied(&self) -> LogIndex {
        self.last.index
    }

    /// The running digest. Nodes that have applied the same entries have the same digest. It is
    /// only valid between entries.
    pub fn digest(&self) -> u64 {
        self.digest.value(&self.store)
    }

    /// The Unix time in milliseconds at which the cluster clock shows `time`.
    pub fn unix_ms(&self, time: ClusterTime) -> u64 {
        self.store.unix_time(time)
    }

    /// What the last flush emptied, if it has a later revision than `revision`.
    pub fn flush_after(&self, revision: Revision) -> Option<Flushed> {
        let (_, database) = self.store.last_flush.filter(|(at, _)| *at > revision)?;
        Some(database.map_or(Flushed::All, Flushed::Database))
    }

    /// The active command set version.
    pub fn command_set(&self) -> CommandSet {
        self.store.command_set()
    }

    /// The random identity of this history, or zero before command set 2.
    pub fn identity(&self) -> Lineage {
        self.identity
    }

    /// The lineages that this history has had. A restore or a clone may be ahead of it.
    pub fn ancestry(&self) -> &Ancestry {
        &self.ancestry
    }

    /// Whether a bootstrapped cluster has ever taken a write. After a snapshot is loaded, it may have.
    pub fn is_used(&self) -> bool {
        self.store.committed_revision() != self.store.first_revision()
    }

    /// Activates a command set, as a log entry directs. The version never decreases.
    pub fn raise(&mut self, set: CommandSet) {
        if !self.command_set().has_cluster_identity() && set.has_cluster_identity() {
            // The digest covers the random incarnations of the first membership.
            self.identity = Lineage::bootstrapped(self.digest());
            self.ancestry = Ancestry::new([self.identity]);
            if set.starts_at_random_revision() && self.store.revision() == Revision::ZERO {
                self.store.start_after(match set.starts_revisions_by_clock() {
                    true => self.identity.first_revision(self.wall_clock()),
                    false => self.identity.random_revision(),
                });
            }
        }
        self.store.raise(set.max(self.command_set()));
    }

    fn wall_clock(&self) -> WallClock {
        WallClock(self.unix_ms(self.store.clock()))
    }

    /// Records a lineage. A restore has recorded its own already, so a new copy of a known cluster is a
    /// clone. Its origin may have continued, so the clone skips the revisions that it has used.
    fn continue_as(&mut self, lineage: Lineage) {
        if lineage.is_copy() && ![Lineage::ZERO, lineage].contains(&self.ancestry.own()) {
            let skipped = self.store.revision().after_copy(self.wall_clock());
            skipped.into_iter().for_each(|revision| self.store.start_after(revision));
        }
        self.ancestry = self.ancestry.of_descendant(lineage);
        self.store.note_lineage(lineage);
    }

    /// Starts applying an entry: advances the clock and removes some expired keys.
    pub fn begin(&mut self, entry: &Entry) {
        assert_eq!(entry.index, self.last.index.next(), "monotone: entries are applied in order");
        let (staged, before) = (self.staged.take(), self.digest());
        self.digest = Digest::begin(before, entry);
        match Part::of(entry).filter(|_| self.command_set().has_script_parts()) {
            Some(part) => {
                self.store.work().add(part.bytes.len());
                self.staged = Staged::add(staged, part, (self.last, before));
            }
            None => {
                self.store.begin_entry(entry, entry.term > self.last.term);
                if let Some(EmptyPayload::Lineage(lineage)) = EmptyPayload::of(entry) {
                    self.continue_as(lineage);
                }
                let staged = staged.filter(|_| entry.kind == EntryKind::Batch);
                let (base, outcomes) =
                    staged.and_then(Staged::finish).unwrap_or((before, Bytes::new()));
                self.store.scripts.begin_entry(base, outcomes);
            }
        }
        self.last = SnapshotId { index: entry.index, term: entry.term };
    }

    /// The task of applying the next entry.
    pub fn next_task(&self) -> Task<'static> {
        let after = self.staged.as_ref().map_or(self.last, |staged| staged.before.0);
        Task::Apply { index: self.last.index.next(), after }
    }

    pub fn last_term(&self) -> Term {
        self.last.term
    }

    /// Whether the last applied entry is a part of the next batch's outcomes.
    pub(super) fn has_staged_parts(&self) -> bool {
        self.staged.is_some()
    }

    /// The entry that a snapshot taken now ends with, and the digest after it.
    pub fn snapshot_point(&self) -> (SnapshotId, u64) {
        let staged = self.staged.as_ref().filter(|_| !is_on(Mutation::SnapshotDropsParts));
        staged.map_or_else(|| (self.last, self.digest()), |staged| staged.before)
    }

    /// Sets the history's size limit, which is lower if no client subscribes to changes.
    pub fn bound_history(&mut self, has_subscribers: bool) {
        self.store.bound_history(has_subscribers);
    }

    /// The history is not replicated state, so each node decides how much of it to keep.
    pub fn history_mut(&mut self) -> &mut History {
        self.store.history_mut()
    }

    /// Replaces the set of member gateways.
    pub fn set_members(&mut self, members: impl Iterator<Item = GatewayId>) {
        self.gateways.set_members(members);
    }

    /// Decides whether a batch takes effect.
    pub fn admit(&mut self, id: BatchId) -> Verdict {
        self.gateways.admit(id)
    }

    /// Prefetches up to [`limits::WARMED_KEYS`] keys that these commands will look up.
    /// Changes no state.
    pub fn warm(&self, commands: &[BatchCommand<'_>]) {
        let in_database_0 = commands.iter().filter(|command| logged::database(**command) == 0);
        prefetch_keys(
            &self.store,
            in_database_0.filter_map(|command| {
                let command = logged::sent(*command);
                Some((TABLE.by_code(command.code)?, command.args))
            }),
        );
    }

    /// Executes one command of an admitted batch.
    pub fn execute(&mut self, command: BatchCommand<'_>) -> Reply {
        self.execute_slice(command, Until::UNLIMITED).expect("the work budget is unlimited")
    }

    /// Whether a command has run only in part. The store must not be shown to any client then.
    pub fn is_mid_command(&self) -> bool {
        self.unfinished.is_some() || self.store.has_savepoint()
    }

    /// Runs a command until it ends or the work budget is spent. After `None`, the next call must
    /// pass the same command.
    #[inline]
    pub fn execute_slice(&mut self, command: BatchCommand<'_>, until: Until) -> Option<Reply> {
        self.try_slice(command, until, &Nobody)
    }

    /// [`StateMachine::execute_slice`] for a trial, whose scripts can ask about subscribers.
    #[inline]
    pub(super) fn try_slice(
        &mut self,
        command: BatchCommand<'_>,
        until: Until,
        audience: &dyn Audience,
    ) -> Option<Reply> {
        if self.unfinished.is_none() {
            self.store.commit();
        }
        let reply =
            match logged::upload_step(command).filter(|_| self.command_set().has_large_values()) {
                Some(step) => self.upload_slice(step, command, until, audience),
                None => self.command_slice(command, self.store.refuses_growth(), until, audience),
            };
        if let Some(reply) = &reply {
            self.store.continues_chain =
                reply.has_element() && stable_size(reply) <= scaled(limits::CHAINED_REPLY_BYTES);
        }
        reply
    }

    /// The uploaded command that `command` runs, if it does. It must be the next to be executed.
    #[inline]
    pub fn uploaded(&self, command: BatchCommand<'_>) -> Option<Uploaded> {
        let UploadStep::Run { id, .. } = logged::upload_step(command)? else { return None };
        self.store.uploads.complete(id)
    }

    /// Applies one step of an upload. A trial only runs the command, and leaves the uploads as they are.
    #[inline(never)]
    fn upload_slice(
        &mut self,
        step: UploadStep<'_>,
        command: BatchCommand<'_>,
        until: Until,
        audience: &dyn Audience,
    ) -> Option<Reply> {
        let reply = match self.uploaded(command) {
            Some(uploaded) => {
                if let Logged::Resolved { outcomes, .. } = Logged::decode(command)
                    && self.unfinished.is_none()
                {
                    self.store.scripts.outcomes = Bytes::copy_from_slice(outcomes);
                }
                let command = uploaded.command();
                let is_too_large = command.args.encoded().len() as u64 > self.store.allowance();
                self.command_slice(
                    command,
                    self.store.refuses_growth() || is_too_large,
                    until,
                    audience,
                )?
            }
            None if matches!(step, UploadStep::Run { .. }) => Reply::Error(UPLOAD_LOST.into()),
            None => Reply::OK,
        };
        if !self.store.has_savepoint() {
            self.store.uploads.apply(step);
        }
        Some(reply)
    }

    #[inline(always)]
    fn command_slice(
        &mut self,
        command: BatchCommand<'_>,
        lacks_memory: bool,
        until: Until,
        audience: &dyn Audience,
    ) -> Option<Reply> {
        let Some(spec) = TABLE.by_code(command.code) else {
            // Gateways send only commands of the active set, and a node that lacks that set exits
            // (`replica/versions.rs`). If an unknown command appears anyway, every node skips
            // it.
            return Some(Reply::Error("ERR this version does not know the command".into()));
        };
        if !spec.is_write() {
            return Some(Reply::Error("ERR a batch carries only writes".into()));
        }
        if let Some(successor) = self.store.fenced_for
            && self.would_start(command)
            && TABLE.by_code(logged::sent(command).code).is_some_and(fence::is_refused)
        {
            return Some(fence::refusal(successor));
        }
        // A transaction or a script is one command here, so it is admitted or refused whole.
        if lacks_memory
            && TABLE.grows(spec, command.args)
            && self.would_start(command)
            && !self.admits_when_full(command)
        {
            return Some(Reply::Error(OUT_OF_MEMORY.into()));
        }
        let mut user = None;
        if !self.store.users().is_empty() || !self.store.batch_user.name().is_empty() {
            let is_resumed = self.unfinished.is_some();
            match acl::check_unnamed(&TABLE, &mut self.store, (spec, command.args), is_resumed) {
                Ok(checked) => user = checked,
                Err(denied) => return Some(denied),
            }
        }
        Executor::for_log(&HANDLERS, &mut self.store, until)
            .with_user(user)
            .with_audience(audience)
            .run(spec, command.args, &mut self.unfinished)
    }

    /// Whether a command can still be refused: it has not begun, and no copy of it has run.
    fn would_start(&self, command: BatchCommand<'_>) -> bool {
        self.unfinished.is_none()
            && logged::mark(command)
                .is_none_or(|mark| self.store.sessions.is_new(mark, self.store.clock()))
    }

    fn admits_when_full(&self, command: BatchCommand<'_>) -> bool {
        let (store, sent, database) =
            (&self.store, logged::sent(command), logged::database(command));
        (TABLE.by_code(sent.code)).is_some_and(|spec| {
            reserve::admits(store, store.memory_limit, database, spec, sent.args)
        })
    }

    /// Starts a snapshot of the current state and appends the file's first bytes to `out`. Must be
    /// called between entries. Entries applied later are not included. Returns the snapshot's ID,
    /// which is that of the last applied entry.
    ///
    /// # Panics
    /// If a snapshot is already in progress.
    pub fn begin_snapshot(&mut self, context: SnapshotContext, out: &mut Vec<u8>) -> SnapshotId {
        debug_assert!(
            self.unfinished.is_none(),
            "a paused command may have edited a root in place"
        );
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
            wall_offset: self.store.wall_offset,
            has_users: !self.store.users().is_empty(),
            memory_limit: match is_on(Mutation::SnapshotDropsMemoryLimit) {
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
            ancestry: match self.ancestry.own().is_restored() {
                true => self.ancestry.clone(),
                false => Ancestry::default(),
            },
        };
        during(Task::Maintain(Maintenance::Snapshot), || self.store.begin_capture(&header, out));
        id
    }

    /// Appends the next slice of the snapshot file to `out`. A slice exceeds `max_bytes` by at most
    /// one record. It may be shorter, even empty, if [`limits::SNAPSHOT_SLICE_KEYS`] is
    /// reached first. Returns the file's totals once the snapshot is complete.
    ///
    /// # Panics
    /// If no snapshot is in progress.
    pub fn snapshot_slice(&mut self, max_bytes: usize, out: &mut Vec<u8>) -> Option<SnapshotEnd> {
        during(Task::Maintain(Maintenance::Snapshot), || self.store.capture_slice(max_bytes, out))
    }

    /// Abandons the snapshot in progress, if any.
    pub fn abandon_snapshot(&mut self) {
        self.store.abandon_capture();
    }

    /// The progress of the current snapshot, if any.
    pub fn snapshot_progress(&self) -> Option<SnapshotProgress> {
        self.store.capture_progress()
    }

    /// Starts hashing the present contents; see `state/contents.rs`. Must be called between entries.
    pub fn begin_hash(&mut self) {
        during(Task::Maintain(Maintenance::Comparison), || self.store.begin_hash());
    }

    /// Continues the hash for about `work`, and returns it once it is complete. Must be called in
    /// every turn while the store is hashing, if only with no work.
    pub fn hash_slice(&mut self, work: usize) -> Option<u64> {
        during(Task::Maintain(Maintenance::Comparison), || self.store.hash_slice(work))
    }

    pub fn abandon_hash(&mut self) {
        self.store.abandon_hash();
    }

    /// Flips a bit of a stored key's value and keeps its revision, as faulty memory would.
    #[cfg(feature = "testing")]
    pub fn flip_bit(&mut self, stored: &[u8]) {
        self.store.flip_bit(stored);
    }

    /// Drops all records without logging a change. The remaining state is invalid and must be
    /// replaced. [`free_slice`](StateMachine::free_slice) frees the memory.
    pub fn discard(&mut self) {
        self.staged = None;
        self.store.discard();
    }

    /// Queues the memory of a state machine that was never used for lazy freeing.
    pub fn free_lazily(&mut self, other: StateMachine) {
        self.store.free_lazily(other.store);
    }

    /// Whether the lazy-free queue holds any memory.
    pub fn has_pending_frees(&self) -> bool {
        !self.store.lazy_free().is_empty()
    }

    /// Whether the lazy-free queue is so long that applying must pause until it shrinks.
    pub fn is_lazy_free_full(&self) -> bool {
        self.store.lazy_free().is_full()
    }

    /// Frees at most [`raftkv_base::limits::DISCARD_KEYS`] queued records, and at most
    /// [`raftkv_base::limits::DISCARD_BYTES`] plus one value.
    pub fn free_slice(&mut self) {
        self.store.free_slice();
    }

    /// Whether to call [`compact`](StateMachine::compact). A command in progress defers it.
    #[inline]
    pub fn compaction_need(&mut self, tolerated_bytes: usize) -> Need {
        if self.is_mid_command() { Need::None } else { self.store.compaction_need(tolerated_bytes) }
    }

    /// Moves data to free memory, until about `work` is done. Changes no replicated state.
    pub fn compact(&mut self, tolerated_bytes: usize, work: u64) {
        during(Task::Maintain(Maintenance::Compaction), || {
            self.store.compact(tolerated_bytes, work)
        });
    }

    /// Creates a state machine from a snapshot header. Its records are restored afterwards.
    pub(super) fn of_snapshot(header: &SnapshotHeader) -> StateMachine {
        StateMachine {
            store: Store::of_snapshot(header),
            gateways: Gateways::of_rows(header.member_gateways()),
            last: header.id,
            identity: header.cluster_record().identity,
            ancestry: header.known_ancestry(),
            unfinished: None,
            staged: None,
            digest: match is_on(Mutation::SnapshotWithoutDigest) {
                true => Digest::default(),
                false => Digest::of_snapshot(header.digest),
            },
        }
    }

    /// Restores a snapshot section. Returns `None` if it is malformed.
    pub(super) fn restore_section(&mut self, section: Section, bytes: &[u8]) -> Option<()> {
        match section {
            Section::Sessions if Creations::is_block(bytes) => {
                Creations::decode(bytes).map(|creations| self.store.creations = creations)
            }
            Section::Sessions if Uploads::is_block(bytes) => self.store.uploads.restore(bytes),
            Section::Sessions if bytes.starts_with(&Store::DEFAULT_LIMIT_MARKER) => {
                let limit = bytes[Store::DEFAULT_LIMIT_MARKER.len()..].try_into().ok();
                limit.map(|limit| self.store.default_limit = u64::from_le_bytes(limit))
            }
            Section::Sessions if bytes.starts_with(&Store::UNFENCE_MARKER) => {
                let other = bytes[Store::UNFENCE_MARKER.len()..].try_into().ok();
                other.map(|it| self.store.unfenced_from = Some(Lineage(u64::from_le_bytes(it))))
            }
            Section::Sessions if bytes.starts_with(&Store::FENCE_MARKER) => {
                let successor = bytes[Store::FENCE_MARKER.len()..].try_into().ok();
                successor.map(|it| self.store.fenced_for = Some(Lineage(u64::from_le_bytes(it))))
            }
            Section::Sessions if bytes.starts_with(&Store::PAUSE_MARKER) => {
                let until = bytes[Store::PAUSE_MARKER.len()..].try_into().ok();
                until.map(|it| self.store.paused_until = ClusterTime(u64::from_le_bytes(it)))
            }
            Section::Sessions => self.store.sessions.restore(bytes),
            Section::Leases => self.store.leases.restore(bytes),
        }
    }

    /// Restores a snapshot record, unless it is malformed or its key already exists.
    pub(super) fn restore(&mut self, record: SnapshotRecord<'_>) -> Result<(), SnapshotFault> {
        if !self.store.can_restore(&record) {
            return Err(SnapshotFault::BadRecord);
        }
        self.store.restore(record).then_some(()).ok_or(SnapshotFault::DuplicateKey)
    }

    /// Must be called after the last record is restored.
    pub(super) fn finish_restore(&mut self) {
        self.store.finish_restore();
        super::script::cache::finish_restore(&mut self.store);
    }
}
