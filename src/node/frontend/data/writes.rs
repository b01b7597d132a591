//! Sends this node's batches to the leader, and answers their clients as they are applied.
//!
//! Every node applies every batch, so no reply travels between nodes.

use std::borrow::Cow;
use std::time::Duration;

use bytes::Bytes;
use raftkv_base::limits;
use raftkv_base::testing::bugs::{Mutation, is_on};
use raftkv_base::testing::{Mark, reached};
use raftkv_base::types::{ClientId, ClusterTime, Identity, Instant, ServerId};
use raftkv_commands::logged::Logged;
use raftkv_commands::{CommandArgs, Group, Scope, Spec, TABLE, Trait, logged};
use raftkv_config::Settings;
use raftkv_kv::acl::ANONYMOUS;
use raftkv_kv::dispatch::audience::count_receivers;
use raftkv_kv::dispatch::{Audience, Task, during};
use raftkv_kv::engine::work::Until;
use raftkv_kv::rng::Rng;
use raftkv_kv::script::restore_reply;
use raftkv_kv::state::dedup::Verdict;
use raftkv_kv::state::uploads::Uploaded;
use raftkv_kv::trial::{Growth, has_script};
use raftkv_proto::batch::{ACL_CODE, Batch, BatchCommand, BatchStatus};
use raftkv_proto::message::{GatewayId, GrowthRefusal, Message};
use raftkv_proto::snapshot::SnapshotHeader;
use raftkv_replica::{BatchObserver, Executed, Replica, refusal};

use super::DataPath;
use super::gateway::Pending;
use super::pending_reads::{HeldReads, Responder};
use super::uploads::Uploader;
use crate::assembly::backend::Backend;
use crate::clients::{Clients, Login, Origin};
use crate::effect::Effect;
use crate::replies::not_executed;
use crate::subscriptions::Reachable;
use crate::telemetry::latencies::{Latencies, Took};
use crate::telemetry::slowlog::{Slowlog, shortened};

/// A batch from this node's clients that is being applied.
#[derive(Debug)]
pub(crate) struct OwnBatch {
    pending: Pending,
    /// The next of its interleaved reads to answer.
    next_read: usize,
    /// The command that it runs, if that was uploaded.
    uploaded: Option<Uploaded>,
    /// The reply of its script, if the log omits it.
    unlogged_reply: Option<Bytes>,
    /// The time and the work count at which its current command began.
    began: (Instant, Until),
    /// The positions of the commands that have themselves taken long, with their times.
    costly: Vec<(usize, Duration)>,
}

impl OwnBatch {
    pub(crate) fn upload(&self) -> Option<u64> {
        self.pending.upload
    }

    pub(crate) fn commands(&self) -> (&[Origin], &HeldReads) {
        (&self.pending.origins, &self.pending.reads)
    }
}

/// Answers the commands of an [`OwnBatch`], and the reads between them, as the batch runs.
struct Answering<'a> {
    own: &'a mut OwnBatch,
    responder: Responder<'a>,
    latencies: &'a mut Latencies,
    rng: &'a Rng,
    now: Instant,
    took: Took,
    until: Until,
    /// Whether any node has subscribers, which the reply to `PUBLISH` counts.
    has_subscribers: bool,
}

impl BatchObserver for Answering<'_> {
    fn before(&mut self, replica: &Replica, position: usize) -> bool {
        let OwnBatch { pending: Pending { reads, .. }, next_read, began, .. } = self.own;
        if reads.is_due(*next_read, position) {
            let context = replica
                .read_context(self.now, self.rng)
                .expect("reads are due only before a command begins");
            let responder = &mut self.responder;
            *next_read = reads.release(*next_read, position, self.until, &context, responder, None);
            if reads.is_due(*next_read, position) || self.responder.slow_reads.current.is_some() {
                return false;
            }
        }
        if !replica.machine().is_mid_command() {
            *began = (self.now, replica.outline().work().until(0));
        }
        true
    }

    fn after(&mut self, replica: &Replica, executed: Executed<'_>) {
        let Executed { position, command, before, mut reply } = executed;
        let Responder { clients, subscriptions, contacts, effects, .. } = &mut self.responder;
        let sent = logged::sent(command);
        if let Some(time) = replica.outline().work().costly_time(self.own.began.1) {
            self.own.costly.push((position, time.max(self.now.since(self.own.began.0))));
        }
        if !replica.outline().scripts().admin_calls.borrow().is_empty() {
            audit_calls(replica, clients, self.own.pending.client_at(position), sent);
        }
        // A batch that timed out has no origins left: its clients already received INDOUBT.
        let Some(&origin) = self.own.pending.origins.get(position) else { return };
        restore_reply(&mut reply, self.own.unlogged_reply.as_ref());
        if self.has_subscribers {
            let mut receivers = |is_sharded, channel: &[u8]| {
                let mut steps = 0;
                let count = Reachable { subscriptions, contacts }
                    .receivers(is_sharded, channel, &mut steps);
                replica.outline().work().add(steps);
                count
            };
            during(Task::Serve(sent.args), || {
                count_receivers(&TABLE, sent, &mut reply, &mut receivers)
            });
        }
        let trackers = &mut subscriptions.trackers;
        if !trackers.is_empty() {
            let (store, client) = (replica.outline(), origin.client);
            trackers.note_author(before, store.committed_revision(), client);
            trackers.note_script_reads(client, store.scripts().reads.take());
            if let Some(spec) = TABLE.by_code(sent.code).filter(|_| trackers.tracks(origin)) {
                let revisions = [before, store.committed_revision()];
                during(Task::Serve(sent.args), || {
                    trackers.note_read(client, (spec, sent.args), revisions)
                });
            }
        }
        self.latencies.count(sent.code, self.took);
        clients.answer(origin, reply, effects);
    }
}

impl DataPath {
    /// Adds a write to the open batch. It is wrapped with its database, protocol and user, unless
    /// its result depends only on a user that the batch states. `sent` is the client's own command,
    /// which `command` may wrap already.
    #[inline]
    pub(crate) fn push_scoped(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        origin: Origin,
        (command, args): CommandArgs<'_>,
        sent: &Spec,
    ) {
        let inner = command.logged(args);
        let (scope, user) = context_of(backend, origin, inner, sent);
        let (user, is_script) = (user.as_bytes(), has_script(inner));
        let may_state = !is_script && backend.replica.machine().command_set().states_batch_users();
        let stated = if may_state { user } else { &[] };
        let wrapped;
        let (command, args) =
            if scope.is_none() && stated.len() == user.len() && self.gateway.can_state(user) {
                (command, args)
            } else {
                wrapped = scoped(scope.unwrap_or(origin.scope), user, inner).encode(&TABLE);
                (wrapped.spec, wrapped.args())
            };
        self.gateway.push_write(now, origin, (command, args), stated, is_script);
        // Keys are evicted only between batches.
        let store = backend.replica.uncommitted_store();
        if Growth::is_unpredictable(command.logged(args), store, &mut self.has_moved_keys) {
            self.gateway.end_batch();
            self.has_moved_keys = false;
        }
        if is_script && let Some(client) = backend.clients.find(origin.client) {
            client.scripts.sent(now);
        }
    }

    /// Runs an admitted batch and answers this node's clients. Returns whether it finished.
    pub(crate) fn apply_batch(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        batch: Batch<'_>,
        position: &mut usize,
        until: Until,
        effects: &mut Vec<Effect>,
    ) -> bool {
        let Some(own) = &mut self.own_batch else {
            return backend.replica.run_batch(batch, position, until, &mut ());
        };
        let has_subscribers =
            !backend.subscriptions.is_empty() || !backend.subscriptions.peers.is_empty();
        let (mut responder, replica, slowlog) =
            Responder::of(backend, &mut self.slow_reads, effects);
        if until == Until::UNLIMITED {
            responder.slice_work = u64::MAX;
        }
        let mut answering = Answering {
            took: Took::of(now.since(own.pending.since)),
            has_subscribers,
            own,
            responder,
            latencies: &mut slowlog.latencies,
            rng: &self.rng,
            now,
            until,
        };
        let is_finished = replica.run_batch(batch, position, until, &mut answering);
        if let Some(own) = self.own_batch.take_if(|_| is_finished) {
            end_own(backend, now, batch, own);
        }
        is_finished
    }

    /// When to resend the pending batches. A leader's own batches are already in its log, unless a
    /// gap shows otherwise.
    pub(super) fn resend_deadline(&self, config: &Settings, replica: &Replica) -> Instant {
        if replica.raft().is_leader() && !self.gateway.has_seen_gap() {
            return Instant::NEVER;
        }
        self.gateway.resend_deadline(config.resend_after(), config.raft.heartbeat)
    }

    /// Whether the open batch stays open for later turns.
    ///
    /// While the leader's last entry is being synced, another entry would queue after it on every
    /// disk and cost each node a turn, so the commands that arrive meanwhile share one entry. The
    /// wait ends when that entry is durable or committed, so neither a slow leader disk nor later
    /// forwarded entries extend it.
    pub(super) fn keeps_batch_open(&mut self, replica: &Replica) -> bool {
        let arrived = replica.raft().durable_index().max(replica.raft().commit_index());
        let open_until = self.gateway.keep_open_until(replica.raft().log().last_index());
        let is_leader = replica.raft().is_leader();
        open_until.is_some_and(|last| is_leader && arrived < last || self.busy.holds_writes())
    }

    pub(crate) fn send_batches(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        effects: &mut Vec<Effect>,
    ) {
        if let Some(cause) = backend.refusal_of_unsent() {
            let (reply, clients) = (|| not_executed(&cause), &mut backend.clients);
            self.gateway.refuse_unsent(now, Duration::ZERO, reply, clients, effects);
        }
        if !self.gateway.has_output() {
            return;
        }
        let Some(leader) = backend.replica.leader_in_reach() else {
            return;
        };
        for payload in self.gateway.take_resend(now) {
            // The previous batch may have filled this node's log.
            if backend.replica.leader_in_reach().is_none() {
                return self.gateway.resend();
            }
            dispatch(backend, now, leader, payload, effects);
        }
        while backend.replica.leader_in_reach().is_some()
            && !self.busy.holds_writes()
            && backend.holds_writes().is_none()
            && !backend.is_replaying()
            && let Some(payload) = self.gateway.number_next(now)
        {
            backend.telemetry.tracer.enter("commit", now, self.gateway.newest_origins());
            dispatch(backend, now, leader, payload, effects);
        }
    }

    /// Deduplicates a committed batch. Returns whether its commands must run.
    pub(crate) fn admit_batch(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        batch: Batch<'_>,
        effects: &mut Vec<Effect>,
    ) -> bool {
        let is_own = self.gateway.is_own(batch.id);
        self.uploader.note_batch(now, batch.id.gateway.server);
        match backend.replica.machine_mut().admit(batch.id) {
            Verdict::Apply if is_own => {
                let pending =
                    self.gateway.applied(now, batch.id.seq, backend.config.client.request_timeout);
                backend.telemetry.tracer.enter("apply", now, &pending.origins);
                begin_own(&mut backend.clients, &mut self.uploader, batch, &pending, effects);
                let uploaded = pending
                    .upload
                    .and_then(|_| backend.replica.machine().uploaded(batch.commands().next()?));
                let unlogged_reply = backend.replica.unlogged_reply();
                self.own_batch = Some(OwnBatch {
                    pending,
                    next_read: 0,
                    began: Default::default(),
                    costly: Vec::new(),
                    uploaded,
                    unlogged_reply,
                });
                true
            }
            Verdict::Apply => {
                // The light clients of other nodes wait for the same log.
                if self.gateway.has_load() && is_light(batch) {
                    self.gateway.note_light_client(now);
                }
                !(is_on(Mutation::LosesForeignWrite) && backend.replica.id().0 == 1)
            }
            Verdict::Gap if is_own => {
                self.gateway.note_gap(now);
                false
            }
            Verdict::Gap | Verdict::Duplicate | Verdict::Stranger => false,
        }
    }

    /// Adopts this node's gateway id from a membership; see
    /// [`Gateway::rename`](super::gateway::Gateway::rename).
    pub(crate) fn rename_gateway(
        &mut self,
        backend: &mut Backend,
        mut gateways: impl Iterator<Item = GatewayId>,
        has_applied_all: bool,
        effects: &mut Vec<Effect>,
    ) {
        let Identity { server, incarnation, .. } = backend.identity();
        let own = gateways.find(|id| (id.server, id.incarnation) == (server, incarnation));
        self.gateway.rename(own, has_applied_all, &mut backend.clients, effects);
    }

    /// Answers the pending batches that an installed snapshot already includes.
    pub(crate) fn overtaken_by(
        &mut self,
        clients: &mut Clients,
        header: &SnapshotHeader,
        effects: &mut Vec<Effect>,
    ) {
        let own = self.gateway.id();
        if let Some((_, epoch, seq)) = header.gateways.iter().find(|(id, ..)| Some(*id) == own) {
            self.gateway.overtaken(*epoch, *seq, clients, effects);
        }
    }
}

/// Whether a batch has a single small command.
fn is_light(batch: Batch<'_>) -> bool {
    let mut sizes = batch.commands().map(|command| command.args.encoded().len());
    sizes.next().is_some_and(|bytes| bytes <= limits::LIGHT_REQUEST_BYTES) && sizes.next().is_none()
}

/// Logs the administrative commands that have run inside `sent`.
#[cold]
fn audit_calls(
    replica: &Replica,
    clients: &mut Clients,
    client: Option<ClientId>,
    sent: BatchCommand<'_>,
) {
    let calls = replica.outline().scripts().admin_calls.take();
    // A command that only a wrapper encloses is logged with its reply.
    let outer = TABLE.by_code(sent.code).filter(|outer| !outer.has(Trait::Audited));
    let Some((outer, client)) = outer.zip(client) else { return };
    let via = if outer.has(Trait::RunsScript) { "script" } else { "transaction" };
    for call in calls {
        let spec = TABLE.by_code(call.code).expect("it has run");
        clients.audit_nested((client, call.database), via, (spec, call.args()), &call.reply);
        clients.audit.count_omitted(spec.name, call.omitted);
    }
}

/// The scope of a write, if its result depends on that, and its user. An anonymous client has none.
#[inline(always)]
pub(super) fn context_of<'a>(
    backend: &'a Backend,
    origin: Origin,
    command: BatchCommand<'_>,
    sent: &Spec,
) -> (Option<Scope>, Cow<'a, str>) {
    let needs_protocol = origin.scope.is_resp3
        && (sent.group != Group::String || sent.has(Trait::RepliesWithFloats));
    let tracks_reads = backend.subscriptions.trackers.tracks(origin) && has_script(command);
    // Users may be created before this write is applied, so it names a logged-in client's user even if
    // none exist yet.
    let client = backend.clients.get(origin.client).filter(|it| it.login != Login::Anonymous);
    let user: Cow<'_, str> = client.map_or("".into(), |client| match client.unconfirmed_proof() {
        Some(proof) => proof.after_name(client.user()).into(),
        None => client.user().into(),
    });
    // The permissions of an HTTP request differ.
    let is_checked = || !user.is_empty() || !backend.replica.outline().users().is_empty();
    let is_needed = origin.scope.database != 0
        || origin.scope.is_chained
        || origin.scope.is_http && is_checked()
        || needs_protocol
        || tracks_reads;
    (is_needed.then_some(Scope { tracks_reads, ..origin.scope }), user)
}

/// The wrapper for the result of [`context_of`].
pub(super) fn scoped<'a>(scope: Scope, user: &'a [u8], inner: BatchCommand<'a>) -> Logged<'a> {
    let user = if user.is_empty() { ANONYMOUS.as_bytes() } else { user };
    Logged::Scoped { scope, user, inner }
}

/// Starts applying one of this node's batches. If the leader emptied it, its writes are refused
/// now. Otherwise commands and interleaved reads are answered as the batch runs.
fn begin_own(
    clients: &mut Clients,
    uploader: &mut Uploader,
    batch: Batch<'_>,
    pending: &Pending,
    effects: &mut Vec<Effect>,
) {
    if pending.is_given_up {
        let is_whole = batch.standing == BatchStatus::Whole;
        reached(if is_whole { Mark::GivenUpTookEffect } else { Mark::EmptiedTookEffect });
    }
    let reply = match batch.standing {
        BatchStatus::Whole | BatchStatus::GivenUp => return,
        BatchStatus::RefusedDisk => refusal(GrowthRefusal::Disk),
        BatchStatus::RefusedMemory => refusal(GrowthRefusal::Memory),
    };
    uploader.refuse(|it| Some(it.head.id.number) == pending.upload, &reply, clients, effects);
    for origin in &pending.origins {
        clients.answer(*origin, reply.clone(), effects);
    }
}

/// Records the latency of a fully answered batch, and updates its clients.
fn end_own(backend: &mut Backend, now: Instant, batch: Batch<'_>, own: OwnBatch) {
    let index = backend.replica.machine().last_applied();
    let Pending { payload, origins, reads, since, is_script, script_time, .. } = own.pending;
    let mut costly = own.costly;
    if !script_time.is_zero() {
        costly = vec![(0, script_time + costly.first().map_or(Duration::ZERO, |(_, time)| *time))];
    }
    if is_script
        && let Some(client) = origins.first().and_then(|origin| backend.clients.find(origin.client))
    {
        client.scripts.answered(now);
    }
    let (took, estimate) = (now.since(since), backend.replica.unix_time(now));
    // The entry lacks a script's arguments. A batch that the leader has emptied has not run.
    let sent = (is_script && !batch.is_empty()).then(|| Batch::decode_again(&payload)).flatten();
    let batch = sent.unwrap_or(batch);
    let commands = batch.commands().map(|it| own.uploaded.as_ref().map_or(it, Uploaded::command));
    let slowlog = backend.telemetry.slowlog();
    note_slow_batch(slowlog, &backend.clients, took, estimate, commands, &origins, costly);
    reads.note_time(took, estimate, &mut backend.clients, slowlog);
    for origin in origins.iter().copied().chain(reads.origins()) {
        backend.clients.leave_batch(origin.client, Some(index));
    }
}

/// Adds a slow batch to the slow log: the commands that caused the delay, or else all of them.
fn note_slow_batch<'a>(
    slowlog: &mut Slowlog,
    clients: &Clients,
    took: Duration,
    at: ClusterTime,
    commands: impl Iterator<Item = BatchCommand<'a>>,
    origins: &[Origin],
    mut costly: Vec<(usize, Duration)>,
) {
    costly.retain(|(_, time)| slowlog.is_cause(*time));
    if !slowlog.is_slow(took) && costly.is_empty() {
        return;
    }
    let passed =
        costly.first().map_or_else(|| slowlog.note_all(at, took, origins.len()), |it| it.0);
    for (position, (command, origin)) in commands.zip(origins).enumerate().skip(passed) {
        let sent = logged::sent(command);
        let Some(command) = TABLE.by_code(sent.code).filter(|_| sent.code != ACL_CODE) else {
            continue;
        };
        if costly.is_empty() {
            slowlog.note(at, took, *origin, (command, sent.args), clients);
        } else if let Some((_, time)) = costly.iter().find(|(at, _)| *at == position) {
            slowlog.note_cause(
                at,
                took.max(*time),
                *origin,
                shortened(command, sent.args),
                clients,
            );
        }
    }
}

fn dispatch(
    backend: &mut Backend,
    now: Instant,
    leader: ServerId,
    payload: Bytes,
    effects: &mut Vec<Effect>,
) {
    if leader == backend.replica.id() {
        backend.replica.append_batch(now, payload);
    } else {
        backend.send(leader, Message::Forward { batch: payload }, effects);
    }
}
