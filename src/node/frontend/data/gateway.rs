//! Batches writes, numbers the batches, and keeps them until they are applied or time out.
//!
//! A batch is *open* while writes join it, *waiting* once it is sealed, and *pending* once it has a
//! number and has been sent to the leader. Suppose that the leader fails after batches 7 and 8 were
//! sent. The gateway sends both to the new leader under the same numbers. The state machine admits
//! only a gateway's next number, so each batch takes effect once and in order, however many copies
//! reach the log.
//!
//! The number also decides the reply after a timeout. A batch without one has certainly not run. A
//! batch with one is in doubt.
//!
//! A read that must follow a write waits beside the batch and never enters the log.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use raftkv_base::limits;
use raftkv_base::limits::scaled;
use raftkv_base::testing::bugs::{Mutation, is_on};
use raftkv_base::testing::{Mark, reached, recount};
use raftkv_base::types::{BatchSeq, Boot, ClientId, Instant, LogIndex};
use raftkv_commands::CommandArgs;
use raftkv_proto::args::Args;
use raftkv_proto::batch::{Batch, BatchBuilder, BatchStatus};
use raftkv_proto::message::{BatchId, GatewayId};
use raftkv_proto::reply::Reply;
use raftkv_proto::upload;
use raftkv_proto::upload::UploadStep;
use raftkv_replica::flow::{BulkLimit, WriteWindow};

use super::pending_reads::HeldReads;
use crate::clients::{Clients, Origin};
use crate::effect::Effect;
use crate::replies::{not_done, not_executed, within};

/// A batch that has no number yet.
#[derive(Default, Debug)]
struct UnsentBatch {
    builder: BatchBuilder,
    origins: Vec<Origin>,
    reads: HeldReads,
    since: Instant,
    /// The last log index when this batch was first considered for sealing.
    open_until: Option<LogIndex>,
    /// It has one command, which contains a script.
    is_script: bool,
    /// It has one step of the upload with this number.
    upload: Option<u64>,
}

/// A numbered batch that this node has not applied yet.
#[derive(Debug)]
pub(crate) struct Pending {
    pub(crate) seq: BatchSeq,
    /// The encoded batch.
    pub(crate) payload: Bytes,
    /// The origins of its commands, in order; empty once they are answered.
    pub(crate) origins: Vec<Origin>,
    /// The reads that are interleaved with its commands.
    pub(crate) reads: HeldReads,
    /// When its first command arrived.
    pub(crate) since: Instant,
    /// Whether it timed out, and its clients were told that the outcome is unknown.
    pub(crate) is_given_up: bool,
    pub(crate) is_script: bool,
    /// How long that script has run on the leader, if that was long.
    pub(crate) script_time: Duration,
    /// The origins that have been answered early. The batch may still run.
    answered: Vec<Origin>,
    pub(crate) upload: Option<u64>,
    /// The bytes in flight once it was sent, its own included.
    in_flight_bytes: usize,
}

/// All batches of this node's clients.
#[derive(Default, Debug)]
pub(crate) struct Gateway {
    boot: Boot,
    id: Option<GatewayId>,
    open: Option<UnsentBatch>,
    waiting: VecDeque<UnsentBatch>,
    waiting_bytes: usize,
    pending: VecDeque<Pending>,
    pending_bytes: usize,
    next_seq: BatchSeq,
    /// Whether everything pending has to be sent again.
    must_resend: bool,
    /// When a batch was first skipped as a gap. Reset when a batch is applied or all are resent.
    gap_since: Option<Instant>,
    /// When a pending batch was last sent.
    sent: Instant,
    /// The resends since a batch was last applied.
    resends: u32,
    /// The last batch's latency, from its first command until it was applied.
    took: Duration,
    /// When a batch was last applied.
    applied_at: Instant,
    window: WriteWindow,
    /// The uploads of which a step has timed out, each with the error for its client.
    pub(crate) failed_uploads: Vec<(u64, Reply)>,
}

impl Gateway {
    /// Creates the gateway of this boot. It has no ID until the node is admitted.
    pub(crate) fn new(boot: Boot) -> Gateway {
        Gateway { boot, next_seq: BatchSeq(1), ..Gateway::default() }
    }

    /// Its ID, once this node has applied the entry that admitted it.
    pub(crate) fn id(&self) -> Option<GatewayId> {
        self.id
    }

    /// The oldest unapplied batch that may have a script. Only the last step of an upload has a client.
    pub(crate) fn oldest_script(&self) -> Option<&Pending> {
        self.pending
            .iter()
            .find(|it| it.is_script || it.upload.is_some() && it.client_at(0).is_some())
    }

    pub(crate) fn set_script_time(&mut self, seq: BatchSeq, time: Duration) {
        if let Some(pending) = self.pending.iter_mut().find(|pending| pending.seq == seq) {
            pending.script_time = time;
        }
    }

    /// Adopts the ID, if any, that an applied membership or a snapshot gives this gateway.
    ///
    /// IDs are never reused, so batches sent under the old one can no longer take effect. They were
    /// definitely not executed if `has_applied_all`, and are in doubt after a snapshot.
    pub(crate) fn rename(
        &mut self,
        id: Option<GatewayId>,
        has_applied_all: bool,
        clients: &mut Clients,
        effects: &mut Vec<Effect>,
    ) {
        if self.id == id {
            return;
        }
        let write = if has_applied_all { left_cluster() } else { overtaken_write() };
        self.id = id;
        self.next_seq = BatchSeq(1);
        self.must_resend = false;
        self.gap_since = None;
        self.pending_bytes = 0;
        for mut pending in std::mem::take(&mut self.pending) {
            pending.answer_all(&left_cluster(), &write, clients, effects);
        }
    }

    /// Whether this process sent the batch.
    pub(crate) fn is_own(&self, id: BatchId) -> bool {
        self.id == Some(id.gateway) && id.epoch == self.boot
    }

    /// Whether more commands may be accepted. `limits.rs` describes what happens otherwise.
    pub(crate) fn has_capacity(&self) -> bool {
        self.waiting_bytes < scaled(limits::GATEWAY_WAITING_BYTES)
            && self.waiting.len() < limits::GATEWAY_WINDOW_BATCHES
    }

    #[inline]
    pub(crate) fn window(&self) -> &WriteWindow {
        &self.window
    }

    /// Whether its writes could delay a light client.
    #[inline]
    pub(crate) fn has_load(&self) -> bool {
        BulkLimit::is_load(self.pending_bytes + self.waiting_bytes)
    }

    pub(crate) fn note_light_client(&mut self, now: Instant) {
        self.window.bulk_limit.note_light_client(now);
    }

    /// Must run in every turn, after its last write.
    #[inline]
    pub(crate) fn update_window(&mut self, now: Instant) {
        let open_bytes = self.open.as_ref().map_or(0, UnsentBatch::bytes);
        let held_bytes = self.pending_bytes + self.waiting_bytes + open_bytes;
        self.window.end_turn(now, held_bytes, self.oldest_sealed());
    }

    /// When the first command of the oldest sealed batch arrived.
    fn oldest_sealed(&self) -> Option<Instant> {
        let oldest = self.pending.front().map(|pending| pending.since);
        oldest.or(self.waiting.front().map(|unsent| unsent.since))
    }

    /// Whether the oldest batch has timed out, and nothing was applied for as long before the last
    /// one was sent. A cluster that is only slow still applies batches.
    pub(crate) fn is_stalled(&self, timeout: Duration) -> bool {
        self.pending.front().is_some_and(|oldest| oldest.is_given_up)
            && self.sent.since(self.applied_at) >= timeout
    }

    /// The count and bytes of the numbered batches.
    pub(crate) fn pending_held(&self) -> (usize, usize) {
        (self.pending.len(), self.pending_bytes)
    }

    /// The count and bytes of the batches that wait for a number.
    pub(crate) fn waiting_held(&self) -> (usize, usize) {
        (self.waiting.len(), self.waiting_bytes)
    }

    /// Whether a write can join the open batch, and no earlier one has waited longer than `usual`.
    pub(crate) fn is_prompt(&self, now: Instant, usual: Duration) -> bool {
        self.open.as_ref().is_some_and(|unsent| !unsent.is_script)
            && self.oldest_sealed().is_none_or(|since| now.since(since) <= usual)
    }

    /// Whether it has no batch at all.
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.open.is_none() && self.waiting.is_empty() && self.pending.is_empty()
    }

    /// Whether no client awaits an answer.
    pub(crate) fn is_idle(&self) -> bool {
        let is_decided = self.pending.iter().all(|pending| pending.is_given_up);
        self.open.is_none() && self.waiting.is_empty() && is_decided
    }

    /// Whether the next write's batch can state this user, so that the write need not name it.
    #[inline]
    pub(crate) fn can_state(&self, user: &[u8]) -> bool {
        self.open.as_ref().is_none_or(|it| it.origins.is_empty() || it.builder.user() == user)
    }

    /// Adds a write to the open batch. One that contains a script has
    /// a batch to itself, so that no other shares its limits, its timestamp or its delay. A new batch
    /// states `user`, which is that of the write unless that names its own.
    pub(crate) fn push_write(
        &mut self,
        now: Instant,
        origin: Origin,
        (command, args): CommandArgs<'_>,
        user: &[u8],
        is_script: bool,
    ) {
        let is_full =
            |it: &UnsentBatch| it.bytes() >= self.window.chunk_bytes() || !it.builder.fits(&args);
        if self.open.as_ref().is_some_and(|it| is_script || it.is_script || is_full(it)) {
            self.end_batch();
        }
        let unsent = self.open_batch(now);
        if unsent.origins.is_empty() && !user.is_empty() {
            unsent.builder = BatchBuilder::of_user(user);
        }
        unsent.builder.push(command.code, &args);
        unsent.origins.push(origin);
        unsent.is_script = is_script;
    }

    /// Whether the next write would directly follow this command of a client, in the same batch.
    pub(crate) fn can_follow(&self, client: ClientId, number: Option<u64>) -> bool {
        let open = self.open.as_ref().filter(|it| it.bytes() < self.window.chunk_bytes());
        let last = open.and_then(|unsent| unsent.origins.last());
        last.is_some_and(|last| last.client == client && Some(last.number()) == number)
    }

    /// Adds a step of upload `number` in a batch of its own. Only the step that runs it has an origin.
    pub(crate) fn push_step(
        &mut self,
        now: Instant,
        number: u64,
        step: UploadStep<'_>,
        grows: bool,
        origin: Option<Origin>,
    ) {
        let mut encoded = Vec::new();
        step.encode(&mut encoded);
        self.end_batch();
        let unsent = self.open_batch(now);
        let code = if grows { upload::GROWS_CODE } else { upload::CODE };
        unsent.builder.push(code, &Args::new(UploadStep::ARGS, &encoded));
        unsent.origins.extend(origin);
        unsent.upload = Some(number);
        self.end_batch();
    }

    /// The upload of each step that has not been applied yet.
    pub(crate) fn unapplied_steps(&self) -> impl Iterator<Item = u64> {
        self.pending
            .iter()
            .filter_map(|it| it.upload)
            .chain(self.waiting.iter().filter_map(|it| it.upload))
    }

    /// Whether a part of this size fits the write window. A share stays free for other clients,
    /// unless commits are so slow that only a full window grows.
    pub(crate) fn has_space_for_part(&self, bytes: usize, timeout: Duration) -> bool {
        let is_slow = self.took > timeout / limits::WRITE_WINDOW_TIMEOUT_SHARE * 3 / 2;
        let reserved_bytes = if is_slow { 0 } else { bytes + self.window.chunk_bytes() * 3 / 4 };
        self.pending_bytes + self.waiting_bytes + reserved_bytes < self.window.most_bytes()
    }

    /// Removes the writes of some clients from the batches that have not been sent.
    pub(crate) fn withdraw(
        &mut self,
        is_withdrawn: impl Fn(ClientId) -> bool,
        clients: &mut Clients,
        effects: &mut Vec<Effect>,
    ) {
        self.end_batch();
        for unsent in &mut self.waiting {
            if !unsent.origins.iter().any(|origin| is_withdrawn(origin.client)) {
                continue;
            }
            self.waiting_bytes -= unsent.bytes();
            let new = BatchBuilder::of_user(unsent.builder.user());
            let old = std::mem::replace(&mut unsent.builder, new);
            let commands = old.commands().zip(std::mem::take(&mut unsent.origins));
            let mut removed = Vec::new();
            for (position, (command, origin)) in commands.enumerate() {
                if is_withdrawn(origin.client) {
                    removed.push(position);
                    clients.fail_batched(origin, withdrawn(), effects);
                } else {
                    unsent.builder.push(command.code, &command.args);
                    unsent.origins.push(origin);
                }
            }
            unsent.reads.close_gaps(&removed);
            self.waiting_bytes += unsent.bytes();
        }
    }

    /// Places a read after the writes now in the open batch. That batch is unsent, so it will be
    /// appended after every write that was acknowledged before the read arrived.
    pub(crate) fn push_read(&mut self, now: Instant, origin: Origin, call: CommandArgs<'_>) {
        let unsent = self.open_batch(now);
        let position = unsent.builder.len();
        unsent.reads.push(origin, call, position);
    }

    fn open_batch(&mut self, now: Instant) -> &mut UnsentBatch {
        self.open.get_or_insert_with(|| UnsentBatch { since: now, ..UnsentBatch::default() })
    }

    /// The entry whose durability the open batch may wait for: the `last` of the first call.
    /// Returns `None` if no batch is open or it may not grow.
    pub(crate) fn keep_open_until(&mut self, last: LogIndex) -> Option<LogIndex> {
        let unsent = self.open.as_mut()?;
        let may_grow = unsent.bytes() < scaled(limits::PENDING_BATCH_BYTES) && !unsent.is_script;
        may_grow.then(|| *unsent.open_until.get_or_insert(last))
    }

    /// Seals the open batch, which then waits for a number.
    pub(crate) fn end_batch(&mut self) {
        if let Some(unsent) = self.open.take() {
            self.waiting_bytes += unsent.bytes();
            self.waiting.push_back(unsent);
        }
    }

    /// Whether a batch waits to be sent, for the first time or again.
    pub(crate) fn has_output(&self) -> bool {
        self.must_resend || !self.waiting.is_empty()
    }

    /// Numbers the oldest waiting batch and returns its payload for sending. Returns `None` if the
    /// window is full or this node is not admitted yet.
    pub(crate) fn number_next(&mut self, now: Instant) -> Option<Bytes> {
        let gateway = self.id?;
        let next_bytes = self.waiting.front()?.bytes();
        let has_capacity = self.pending_bytes + next_bytes <= scaled(limits::GATEWAY_WINDOW_BYTES)
            && self.pending.len() < limits::GATEWAY_WINDOW_BATCHES;
        if !has_capacity && !self.pending.is_empty() {
            return None;
        }
        let UnsentBatch { builder, origins, reads, since, is_script, upload, .. } =
            self.waiting.pop_front()?;
        self.waiting_bytes -= next_bytes;
        let seq = self.next_seq;
        self.next_seq = seq.next();
        let payload = builder.finish(BatchId { gateway, epoch: self.boot, seq });
        let pending = Pending {
            seq,
            payload: payload.clone(),
            origins,
            reads,
            since,
            is_given_up: false,
            script_time: Duration::ZERO,
            answered: Vec::new(),
            in_flight_bytes: self.pending_bytes + next_bytes,
            is_script,
            upload,
        };
        self.pending_bytes += pending.bytes();
        self.pending.push_back(pending);
        self.sent = now;
        Some(payload)
    }

    /// The writes of the batch that was numbered last.
    pub(crate) fn newest_origins(&self) -> &[Origin] {
        self.pending.back().map_or(&[], |pending| &pending.origins)
    }

    /// Schedules a resend of all pending batches, after a leader change or a reconnection.
    pub(crate) fn resend(&mut self) {
        self.must_resend = true;
        self.resends = 0;
    }

    /// Schedules a resend after a timeout. The batches may still be in flight on a slow link, so
    /// the timeout backs off; otherwise copies would fill the link faster than it drains.
    pub(crate) fn resend_unanswered(&mut self) {
        self.must_resend = true;
        self.resends += 1;
    }

    /// Records that a batch was skipped because an earlier one was lost. All pending batches must
    /// be resent, but not once per skipped batch. The last copies may still be in flight, so the
    /// resend waits until [`resend_deadline`](Gateway::resend_deadline).
    pub(crate) fn note_gap(&mut self, now: Instant) {
        reached(Mark::GapSeen);
        self.gap_since.get_or_insert(now);
    }

    /// Whether a gap was seen since the last resend.
    pub(crate) fn has_seen_gap(&self) -> bool {
        self.gap_since.is_some()
    }

    /// Returns the batches to resend now, in order.
    pub(crate) fn take_resend(&mut self, now: Instant) -> Vec<Bytes> {
        if !std::mem::take(&mut self.must_resend) {
            return Vec::new();
        }
        self.sent = now;
        if self.gap_since.take().is_some() && !self.pending.is_empty() {
            reached(Mark::GapSentAgain);
        }
        if is_on(Mutation::NeverSendsAgain) {
            return Vec::new();
        }
        if is_on(Mutation::RetryRenumbers) {
            self.renumber();
        }
        self.pending.iter().map(|pending| pending.payload.clone()).collect()
    }

    /// A deliberate bug for mutation testing: gives all pending batches new numbers.
    fn renumber(&mut self) {
        for pending in &mut self.pending {
            let batch = Batch::decode(&pending.payload).expect("the gateway built it");
            let mut builder = BatchBuilder::of_user(batch.user);
            batch.commands().for_each(|command| builder.push(command.code, &command.args));
            pending.seq = self.next_seq;
            self.next_seq = pending.seq.next();
            pending.payload = builder.finish(BatchId { seq: pending.seq, ..batch.id });
        }
    }

    /// Removes the oldest pending batch, which is being applied.
    pub(crate) fn applied(&mut self, now: Instant, seq: BatchSeq, timeout: Duration) -> Pending {
        let pending = self.pending.pop_front().expect("exactly-once: what is applied was pending");
        assert_eq!(pending.seq, seq, "exactly-once: batches take effect in order");
        self.pending_bytes -= pending.bytes();
        self.gap_since = None;
        self.resends = 0;
        (self.took, self.applied_at) = (now.since(pending.since), now);
        self.window.note_latency(now, pending.in_flight_bytes + self.pending_bytes, self.took);
        self.window.measure(now, pending.in_flight_bytes, self.took, timeout);
        if self.window.bulk_limit.bytes(now).is_some() {
            let command_bytes = pending.payload.len() / pending.origins.len().max(1);
            self.window.bulk_limit.measure(now, pending.in_flight_bytes, command_bytes, self.took);
        }
        pending
    }

    /// Answers the pending batches that an installed snapshot covers. They took effect, but the
    /// snapshot lacks their replies.
    pub(crate) fn overtaken(
        &mut self,
        epoch: Boot,
        last_seq: BatchSeq,
        clients: &mut Clients,
        effects: &mut Vec<Effect>,
    ) {
        while epoch == self.boot
            && let Some(mut pending) = self.pending.pop_front_if(|it| it.seq <= last_seq)
        {
            self.pending_bytes -= pending.bytes();
            pending.answer_all(&overtaken_read(), &overtaken_write(), clients, effects);
        }
    }

    /// When [`time_out`](Gateway::time_out) is due.
    pub(crate) fn deadline(&self, timeout: Duration) -> Instant {
        let undecided = self.pending.iter().find(|pending| !pending.is_given_up);
        let oldest_pending = undecided.map(|pending| pending.since);
        let waiting = self.waiting.front().or(self.open.as_ref());
        let oldest_waiting = waiting.map(|unsent| unsent.since);
        let oldest = [oldest_pending, oldest_waiting].into_iter().flatten().min();
        oldest.map_or(Instant::NEVER, |since| since.after(timeout))
    }

    /// When to resend the pending batches: after at least `resend_after`, or `gap_timeout` after a
    /// gap was seen.
    pub(crate) fn resend_deadline(&self, resend_after: Duration, gap_timeout: Duration) -> Instant {
        if self.pending.is_empty() || self.must_resend {
            return Instant::NEVER;
        }
        match self.gap_since {
            // Batches sent since then also follow the gap.
            Some(since) => since.after(gap_timeout),
            // High latency suggests a slow link, which copies would saturate.
            None => {
                let transfer = limits::RESEND_BYTE_TIME * self.pending[0].bytes() as u32;
                let usual = (2 * self.took).max(transfer).min(limits::RESEND_SHARE * resend_after);
                self.sent.after(usual.max(resend_after * (1 << self.resends.min(2))))
            }
        }
    }

    /// Drops the batches that have waited for a number for `timeout`. They have certainly not run.
    pub(crate) fn refuse_unsent(
        &mut self,
        now: Instant,
        timeout: Duration,
        reply: impl Fn() -> Reply,
        clients: &mut Clients,
        effects: &mut Vec<Effect>,
    ) {
        let is_over = |unsent: &UnsentBatch| now >= unsent.since.after(timeout);
        if self.open.as_ref().is_some_and(is_over) {
            self.end_batch();
        }
        while let Some(unsent) = self.waiting.pop_front_if(|it| is_over(it)) {
            reached(Mark::UnnumberedTimedOut);
            self.waiting_bytes -= unsent.bytes();
            let reply = reply();
            self.failed_uploads.extend(unsent.upload.map(|number| (number, reply.clone())));
            for origin in unsent.origins.iter().copied().chain(unsent.reads.origins()) {
                clients.fail_batched(origin, reply.clone(), effects);
            }
        }
    }

    /// Answers the batches that are undecided after `timeout`. An unnumbered batch was definitely
    /// not executed and is dropped. A numbered one is in doubt. It is emptied but keeps its number,
    /// so its commands are not resent and later batches see no gap.
    pub(crate) fn time_out(
        &mut self,
        now: Instant,
        timeout: Duration,
        clients: &mut Clients,
        effects: &mut Vec<Effect>,
    ) {
        self.refuse_unsent(now, timeout, || not_done(timeout), clients, effects);
        for pending in &mut self.pending {
            if pending.is_given_up || now < pending.since.after(timeout) {
                continue;
            }
            self.pending_bytes -= pending.bytes();
            pending.give_up(timeout, clients, effects);
            self.failed_uploads.extend(pending.upload.map(|number| (number, not_done(timeout))));
            self.pending_bytes += pending.bytes();
        }
        if is_on(Mutation::GivenUpLeavesGap) {
            self.pending.retain(|pending| !pending.is_given_up);
            self.pending_bytes = self.pending.iter().map(Pending::bytes).sum();
        }
    }

    pub(crate) fn recount(&self) {
        let pending_bytes = self.pending.iter().map(Pending::bytes).sum();
        recount::same("the size of the pending batches", self.pending_bytes, pending_bytes);
        let waiting_bytes = self.waiting.iter().map(UnsentBatch::bytes).sum();
        recount::same("the size of the waiting batches", self.waiting_bytes, waiting_bytes);
        let numbers = self.next_seq.0 - self.pending.len() as u64..self.next_seq.0;
        let has_no_gap = self.pending.iter().map(|pending| pending.seq.0).eq(numbers);
        recount::holds("the pending batches have the last numbers, in order", has_no_gap);
        let mut last_of = BTreeMap::new();
        for origin in self.batches().flat_map(|(writes, _)| writes) {
            let before = last_of.insert(origin.client, origin.number());
            recount::holds("a client's writes keep their order", before < Some(origin.number()));
        }
    }

    /// The unanswered writes and reads of each batch, oldest first.
    pub(crate) fn batches(&self) -> impl Iterator<Item = (&[Origin], &HeldReads)> {
        let unsent = self.waiting.iter().chain(&self.open).map(|it| (&it.origins[..], &it.reads));
        self.pending.iter().map(|it| (&it.origins[..], &it.reads)).chain(unsent)
    }
}

impl UnsentBatch {
    fn bytes(&self) -> usize {
        self.builder.bytes() + self.reads.bytes()
    }
}

impl Pending {
    fn bytes(&self) -> usize {
        self.payload.len() + self.reads.bytes()
    }

    /// The client that has sent one of its commands.
    pub(crate) fn client_at(&self, position: usize) -> Option<ClientId> {
        Some(self.origins.get(position).or(self.answered.get(position))?.client)
    }

    fn give_up(&mut self, timeout: Duration, clients: &mut Clients, effects: &mut Vec<Effect>) {
        reached(Mark::BatchEmptied);
        self.is_given_up = true;
        let batch = Batch::decode(&self.payload).expect("the gateway built it");
        self.payload = batch.emptied(BatchStatus::GivenUp);
        let is_failure = is_on(Mutation::MaybeReportedAsFailure);
        let write = if is_failure { not_done(timeout) } else { in_doubt(timeout) };
        // A read has no effect, so it is never in doubt.
        self.answer_all(&not_done(timeout), &write, clients, effects);
    }

    /// Answers all reads and writes of this batch.
    fn answer_all(
        &mut self,
        read: &Reply,
        write: &Reply,
        clients: &mut Clients,
        effects: &mut Vec<Effect>,
    ) {
        let reads = std::mem::take(&mut self.reads);
        for origin in reads.origins() {
            clients.fail_batched(origin, read.clone(), effects);
        }
        for origin in std::mem::take(&mut self.origins) {
            clients.remember_sender(origin.client);
            self.answered.push(origin);
            clients.fail_batched(origin, write.clone(), effects);
        }
    }
}

/// The error for a command that was not executed because this node left or rejoined the cluster.
fn left_cluster() -> Reply {
    not_executed("this node left or rejoined the cluster")
}

pub(super) fn withdrawn() -> Reply {
    not_executed("the connection was closed while the command was waiting")
}

/// The error for a write whose batch an installed snapshot covers.
fn overtaken_write() -> Reply {
    let text = "INDOUBT this node was brought up to date by a snapshot; the command may or may not \
                have been executed";
    Reply::Error(text.into())
}

/// The error for a read in such a batch.
fn overtaken_read() -> Reply {
    not_executed("this node was brought up to date by a snapshot")
}

/// The error for a write that may have been executed, or may still be.
fn in_doubt(timeout: Duration) -> Reply {
    let why = within(timeout, "no majority confirmed the command");
    Reply::Error(format!("INDOUBT {why}; it may or may not have been executed").into())
}
