//! The path of data commands: writes through the log, and reads through a read index.
//!
//! A command that gets here has passed all checks. It takes one of four ways:
//!
//! - A write joins the open batch of the [`gateway`], and is answered when this node applies that
//!   batch ([`writes`]). A long one is first sent in parts ([`uploads`]).
//! - A read joins this turn's group, and is answered when this node has applied the group's read
//!   index ([`reads`]).
//! - A read that is stale, is under the leader's lease or has passed a read barrier is answered from
//!   the local state.
//! - A read after an unapplied write of its connection waits beside the batch. In `SET a 1`,
//!   `GET a`, `SET a 2`, the read is evaluated between the two writes while the batch is applied.
//!   It needs no read index, and is not logged.
//!
//! Batches and groups fail after `client.request_timeout`, unless [`busy`] has seen that the
//! cluster is only slow. A read that needs more than one turn continues as a [`long_read`] or, if
//! it is `KEYS`, in [`listings`].

mod busy;
mod gateway;
mod listings;
mod long_read;
mod pending_reads;
mod reads;
mod uploads;
mod writes;

use std::time::Duration;

use busy::Busy;
use gateway::Gateway;
pub(crate) use pending_reads::{MAY_SUCCEED, probe};
use pending_reads::{Responder, SlowReads};
use raftkv_base::limits;
use raftkv_base::limits::scaled;
use raftkv_base::testing::{Mark, reached, recount};
use raftkv_base::types::{Boot, ClientId, Instant, LogIndex};
use raftkv_commands::abandoned::is_repeatable;
use raftkv_commands::logged::{Logged, Owned, is_exec};
use raftkv_commands::server::connection::ReadMode;
use raftkv_commands::{CommandArgs, Flags, Spec, TABLE, Trait};
use raftkv_config::Settings;
use raftkv_kv::HANDLERS;
use raftkv_kv::dispatch::Executor;
use raftkv_kv::engine::work::Until;
use raftkv_kv::rng::Rng;
use raftkv_kv::state::store::Outline;
use raftkv_kv::trial::has_script;
use raftkv_proto::frame::SessionMark;
use raftkv_proto::message::GrowthRefusal;
use raftkv_replica::Replica;
use reads::Reads;
use uploads::Uploader;
use writes::OwnBatch;

use crate::assembly::backend::Backend;
use crate::clients::{Clients, Origin};
use crate::effect::Effect;
use crate::replies::{loading, not_done, not_executed};

/// What orders a command among others, apart from its arguments.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Routing {
    /// Its session and its number there.
    pub(crate) mark: Option<SessionMark>,
    /// Whether a read must take its place in the open batch, after or between its connection's writes.
    pub(crate) in_batch: bool,
    /// The read index of the barrier that it has passed. A read then needs no other.
    pub(crate) barrier: Option<LogIndex>,
}

impl Routing {
    /// Whether a command goes through the log. A read does if a proxy has numbered it.
    #[inline]
    fn is_logged(&self, command: &Spec) -> bool {
        command.is_write() || self.mark.is_some_and(|mark| mark.session.is_pooled())
    }
}

/// All data commands between their routing and their reply.
#[derive(Debug)]
pub(crate) struct DataPath {
    pub(crate) gateway: Gateway,
    pub(crate) uploader: Uploader,
    pub(crate) reads: Reads,
    pub(crate) busy: Busy,
    /// This node's own batch, while it is being applied.
    own_batch: Option<OwnBatch>,
    slow_reads: SlowReads,
    /// This turn's work budget for commands that are answered immediately.
    immediate_until: Until,
    /// The larger budget for those that are answered while the store is hidden.
    hidden_store_until: Until,
    /// See [`raftkv_kv::trial::Growth::is_unpredictable`].
    has_moved_keys: bool,
    pub(crate) rng: Rng,
}

impl DataPath {
    pub(crate) fn new(config: &Settings, boot: Boot, seed: u64) -> DataPath {
        DataPath {
            gateway: Gateway::new(boot),
            uploader: Uploader::new(),
            reads: Reads::new(boot, config.limits.turn_work),
            busy: Busy::default(),
            own_batch: None,
            slow_reads: SlowReads::default(),
            immediate_until: Until::default(),
            hidden_store_until: Until::default(),
            has_moved_keys: false,
            rng: Rng::new(seed),
        }
    }

    /// Whether no data command waits for a reply.
    pub(crate) fn is_idle(&self) -> bool {
        self.gateway.is_idle()
            && self.uploader.is_empty()
            && self.reads.is_idle()
            && self.slow_reads.listings.is_empty()
            && !self.has_long_read()
    }

    #[inline]
    pub(crate) fn has_long_read(&self) -> bool {
        self.slow_reads.current.is_some()
    }

    pub(crate) fn long_reader(&self) -> Option<ClientId> {
        self.slow_reads.current.as_ref().map(|read| read.origin.client)
    }

    /// Whether a long read or a half-applied command keeps other commands away from the store.
    #[inline]
    pub(crate) fn is_store_busy(&self, replica: &Replica) -> bool {
        self.has_long_read() || replica.store().is_none()
    }

    /// Whether a script on this node has started and not ended.
    pub(crate) fn runs_script(&self, replica: &Replica) -> bool {
        replica.is_running_script()
            || self.has_long_read() && replica.outline().scripts().has_script()
    }

    /// Grants a turn's worth of work to the commands that are answered immediately.
    #[inline]
    pub(crate) fn renew_budget(&mut self, backend: &Backend) {
        self.immediate_until =
            backend.replica.outline().work().until(backend.config.limits.turn_work);
    }

    /// Whether immediate commands have used up their budget, or the store is busy.
    #[inline]
    pub(crate) fn is_budget_spent(&self, replica: &Replica) -> bool {
        replica.outline().work().is_over(self.immediate_until) || self.is_store_busy(replica)
    }

    #[inline]
    pub(crate) fn renew_hidden_store_budget(&mut self, store: Outline<'_>) {
        self.hidden_store_until = store.work().until(limits::TURN_WORK * 4);
    }

    /// Whether a local command must wait for a later turn.
    pub(crate) fn lacks_budget(&self, replica: &Replica, ignores_store: bool) -> bool {
        match ignores_store && self.is_store_busy(replica) {
            // A long read has usually spent the ordinary budget, and a parked command would not be
            // routed before the store is free again.
            true => replica.outline().work().is_over(self.hidden_store_until),
            false => self.is_budget_spent(replica),
        }
    }

    /// Routes a data command that has been admitted.
    #[inline]
    pub(crate) fn route(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        origin: Origin,
        call @ (command, _): CommandArgs<'_>,
        routing: &Routing,
        effects: &mut Vec<Effect>,
    ) {
        if routing.is_logged(command) {
            self.route_logged(backend, now, origin, call, routing, effects);
        } else {
            backend.telemetry.tracer.begin(now, origin, command);
            if routing.in_batch {
                backend.clients.join_batch(origin, false);
                self.gateway.push_read(now, origin, call);
            } else {
                self.route_read(backend, now, origin, call, routing.barrier.is_some(), effects);
            }
        }
        if command.has(Trait::ListsKeys) {
            backend.clients.note_listing(origin);
        }
    }

    fn route_logged(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        origin: Origin,
        call @ (command, args): CommandArgs<'_>,
        routing: &Routing,
        effects: &mut Vec<Effect>,
    ) {
        // A transaction has been checked already, by the commands that its client has sent.
        let may_repeat =
            routing.mark.is_none() && !is_repeatable(command) && !is_exec(command.code);
        if may_repeat && backend.clients.refuses_resend(now, origin, [args], effects) {
            return;
        }
        if self.needs_upload(backend, call, routing) {
            return self.upload(backend, now, origin, Owned::copy_of(command, args), routing);
        }
        self.begin_logged(backend, now, origin, call, routing);
        match routing.mark {
            None => self.push_scoped(backend, now, origin, call, command),
            Some(mark) => {
                let marked = Logged::InSession { mark, inner: command.logged(args) }.encode(&TABLE);
                self.push_scoped(backend, now, origin, (marked.spec, marked.args()), command);
            }
        }
    }

    #[inline(always)]
    fn begin_logged(
        &self,
        backend: &mut Backend,
        now: Instant,
        origin: Origin,
        call: CommandArgs<'_>,
        routing: &Routing,
    ) {
        backend.telemetry.tracer.begin(now, origin, call.0);
        backend.clients.join_batch(origin, routing.mark.is_none());
        if !call.0.is_write() {
            self.try_read(&backend.replica, now, origin, call);
        }
    }

    /// Whether a command goes into the log in parts. The attempts of a blocking command never do.
    /// With full disks, a script stays whole if it can, so that a refused one takes no space.
    #[inline]
    pub(crate) fn needs_upload(
        &self,
        backend: &Backend,
        (command, args): CommandArgs<'_>,
        routing: &Routing,
    ) -> bool {
        args.encoded().len() > self.uploader.unsplit_bytes
            && !command.flags.contains(Flags::BLOCKING)
            && routing.is_logged(command)
            && (args.encoded().len() > scaled(limits::COMMAND_BYTES)
                || backend.growth_refusal() != Some(GrowthRefusal::Disk)
                || !has_script(command.logged(args)))
    }

    /// Like [`DataPath::route`], for a command that needs an upload.
    #[cold]
    pub(crate) fn upload(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        origin: Origin,
        mut command: Owned,
        routing: &Routing,
    ) {
        let sent = command.spec;
        self.begin_logged(backend, now, origin, (sent, command.args()), routing);
        if let Some(mark) = routing.mark {
            command.wrap(Logged::InSession { mark, inner: command.logged() }.header(&TABLE));
        }
        let (scope, user) = writes::context_of(backend, origin, command.logged(), sent);
        if scope.is_some() || !user.is_empty() {
            command.wrap(
                writes::scoped(scope.unwrap_or(origin.scope), user.as_bytes(), command.logged())
                    .header(&TABLE),
            );
        }
        let own = backend.identity();
        self.uploader.start(&mut backend.clients, own, origin, command);
    }

    /// Continues the uploads, and frees those that were abandoned.
    #[inline]
    pub(crate) fn advance_uploads(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        is_paused: bool,
        effects: &mut Vec<Effect>,
    ) {
        if self.uploader.is_empty()
            && backend.replica.outline().uploads().is_empty()
            && !backend.has_unlogged_limit()
        {
            return;
        }
        let (leads, is_busy) = (backend.replica.raft().is_leader(), self.busy.is_busy(now));
        self.uploader.excuse_silence(|id| !leads || is_busy && backend.is_reachable(id));
        let applying = self.own_batch.as_ref().and_then(OwnBatch::upload);
        self.uploader.advance(&mut self.gateway, backend, now, applying, is_paused, effects);
    }

    /// Runs the start of a read that a proxy has numbered, and discards the result. Such a read is
    /// about to be logged, where a panic would halt every node. A panic here only restarts this
    /// one.
    fn try_read(
        &self,
        replica: &Replica,
        now: Instant,
        origin: Origin,
        (spec, args): CommandArgs<'_>,
    ) {
        // The leader tries a script anyway.
        if self.is_budget_spent(replica) || has_script(spec.logged(args)) {
            return;
        }
        let rng = Rng::new(0);
        let Some(context) = replica.read_context(now, &rng) else { return };
        let executor = Executor::for_read(&HANDLERS, &context, self.immediate_until);
        context.store.within(origin.scope, || executor.run(spec, args, &mut None));
    }

    /// Routes a read that follows no unapplied write on its connection.
    #[inline]
    fn route_read(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        mut origin: Origin,
        (command, args): CommandArgs<'_>,
        has_passed_barrier: bool,
        effects: &mut Vec<Effect>,
    ) {
        // An earlier pending read will see a later state, so this one must not overtake it.
        let Some(client) = backend.clients.find(origin.client) else { return };
        let (follows_read, read_mode) = (client.reading > 0, client.settings.read_mode);
        let replica = &mut backend.replica;
        let leased = leased_index(replica, now, read_mode);
        let is_current = has_passed_barrier || leased.is_some() && !replica.has_unapplied();
        origin.scope.is_stale = read_mode == ReadMode::Stale;
        if !origin.scope.is_stale && (!is_current || follows_read) {
            client.reading += 1;
            return self.reads.push(now, leased, origin, (command, args));
        }
        if leased.is_some() {
            reached(Mark::LeaseRead);
        }
        // The connection's deferred reads go first.
        if follows_read
            || self.is_budget_spent(&backend.replica)
            || backend
                .replica
                .store()
                .is_none_or(|it| pending_reads::awaits_memory(it, origin, command, args))
        {
            backend.clients.find(origin.client).into_iter().for_each(|it| it.reading += 1);
            return self.reads.defer(now, origin, (command, args));
        }
        let (mut responder, replica, _) = Responder::of(backend, &mut self.slow_reads, effects);
        let context = replica.read_context(now, &self.rng).expect("the store was just visible");
        responder.answer(origin, command, &context, args);
    }

    /// Whether reads are ready, and only wait for a turn in which the store is free.
    #[inline]
    pub(crate) fn has_ready_reads(&self, backend: &Backend) -> bool {
        self.reads.is_cut_short() && !backend.is_loading() || !self.slow_reads.listings.is_empty()
    }

    /// Whether any batch or read group exists. On a follower without clients, none does.
    #[inline]
    fn has_timeouts(&self) -> bool {
        !self.gateway.is_empty() || self.reads.has_pending()
    }

    /// When the oldest batch or group times out, or something must be sent again.
    #[inline]
    pub(crate) fn deadline(&self, backend: &Backend) -> Instant {
        if !self.has_timeouts() {
            return Instant::NEVER;
        }
        let timeout = backend.decision_timeout();
        let grace = self.busy.grace_until(&backend.config, timeout);
        let failure = self.gateway.deadline(timeout).min(self.reads.deadline(timeout)).max(grace);
        let read_resend = self.reads.resend_deadline(backend.config.resend_after());
        failure.min(self.resend_deadline(&backend.config, &backend.replica)).min(read_resend)
    }

    /// Fails the commands that have been undecided for too long, or all of them if `is_exiting`,
    /// and schedules the resends that are due. Returns `false` if no command could time out.
    #[inline]
    pub(crate) fn time_out(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        is_exiting: bool,
        effects: &mut Vec<Effect>,
    ) -> bool {
        if is_exiting {
            let reply = not_done(Duration::ZERO);
            self.uploader.refuse(|_| true, &reply, &mut backend.clients, effects);
        }
        if !self.has_timeouts() {
            return false;
        }
        let timeout = if is_exiting { Duration::ZERO } else { backend.decision_timeout() };
        let may_fail = is_exiting || now >= self.busy.grace_until(&backend.config, timeout);
        if may_fail {
            let cause = backend.holds_writes().filter(|_| !is_exiting);
            // When the cause is a lost majority, the default error is just as precise.
            if let Some(cause) = cause.filter(|cause| cause.is_local()) {
                let reply = || not_executed(cause);
                self.gateway.refuse_unsent(now, timeout, reply, &mut backend.clients, effects);
            }
            self.gateway.time_out(now, timeout, &mut backend.clients, effects);
            self.uploader.time_out(&mut self.gateway, &mut backend.clients, effects);
            self.reads.time_out(now, timeout, &mut backend.clients, effects);
        }
        self.reads.ask_overdue_again(now, backend.config.resend_after());
        if now >= self.resend_deadline(&backend.config, &backend.replica) {
            self.gateway.resend_unanswered();
        }
        may_fail
    }

    /// Refuses the reads and unsent writes that have waited for a replay which turns out to be long.
    pub(crate) fn refuse_while_replaying(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        effects: &mut Vec<Effect>,
    ) {
        let Some(percent) = backend.replay_percent().filter(|_| backend.is_replay_long()) else {
            return;
        };
        let (reply, clients) = (|| loading(percent), &mut backend.clients);
        self.gateway.refuse_unsent(now, Duration::ZERO, reply, clients, effects);
        self.reads.refuse_unready(backend.replica.last_applied(), reply, clients, effects);
    }

    /// Schedules everything pending to be sent to the leader again.
    pub(crate) fn resend_all(&mut self, replica: &Replica) {
        self.gateway.resend();
        self.reads.start_over(replica.raft().commit_index());
    }

    /// Closes this turn's write batch and read group.
    #[inline]
    pub(crate) fn seal_turn(&mut self, replica: &Replica, now: Instant) {
        if !self.keeps_batch_open(replica) {
            self.gateway.end_batch();
        }
        self.gateway.update_window(now);
        self.reads.end_turn(replica.last_applied());
    }

    /// How many bytes may be read from a connection now; see `replica/flow`. The connection has
    /// sent `partial_bytes` of its next command, and this turn has read `taken_bytes` in all.
    #[inline]
    pub(crate) fn read_allowance(
        &self,
        backend: &Backend,
        id: ClientId,
        partial_bytes: usize,
        taken_bytes: usize,
    ) -> usize {
        let Some(client) = backend.clients.get(id) else { return usize::MAX };
        let (window, parked_bytes) = (self.gateway.window(), client.bytes_parked_by_node());
        let queued_bytes = || client.block.transaction.as_ref().map_or(0, |it| it.arena.len());
        // The next long command stays in its socket, where it takes no memory.
        if !self.uploader.is_empty()
            && partial_bytes + parked_bytes + queued_bytes() + scaled(limits::READ_BUDGET_BYTES)
                >= scaled(limits::UNSPLIT_COMMAND_BYTES)
            && (client.is_uploading && !self.busy.holds_writes()
                || self.uploader.bytes() >= backend.config.sizes().command_bytes)
        {
            return 0;
        }
        // What is parked now may stay parked through several uploads, and would keep all clients waiting.
        let awaits_uploads = parked_bytes >= scaled(limits::UNSPLIT_COMMAND_BYTES)
            && !backend.replica.outline().uploads().is_empty();
        if window.is_open(taken_bytes) && parked_bytes < window.bytes() && !awaits_uploads {
            return window.share_bytes();
        }
        // In an outage, commands must not time out one window after another. During a long script,
        // a closed connection must be noticed.
        if backend.is_out_of_service()
            || self.gateway.is_stalled(backend.decision_timeout())
            || self.busy.holds_writes()
        {
            return usize::MAX;
        }

        let is_light = client.writing == 0
            && partial_bytes + parked_bytes + queued_bytes() < scaled(limits::SMALL_REQUEST_BYTES);
        if is_light { scaled(limits::SMALL_REQUEST_BYTES) } else { 0 }
    }

    /// Notes whether this turn leaves work unfinished. It must run before batches are sent.
    #[inline]
    pub(crate) fn observe_work(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        effects: &mut Vec<Effect>,
    ) {
        // The other half is for the replies and notes that are on their way when commits stop.
        let commit_time = || busy::uncertainty(&backend.config, backend.decision_timeout()) / 2;
        let is_working = self.is_store_busy(&backend.replica)
            || backend.replica.is_sequencing(now, commit_time)
            || backend.can_apply();
        self.drop_abandoned_writes(&mut backend.clients, effects);
        if is_working || self.busy.is_tracking() {
            self.busy.track(backend, now, is_working, self.runs_script(&backend.replica), effects);
        }
    }

    /// Runs the next slice of the long read, if there is one.
    #[inline]
    pub(crate) fn advance_long_read(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        effects: &mut Vec<Effect>,
    ) {
        if self.has_long_read() {
            let read = self.slow_reads.current.take();
            self.slow_reads.current =
                read.and_then(|read| read.advance(backend, now, &self.rng, effects));
        }
    }

    /// Runs the next slice of one `KEYS` command, if there is one.
    #[inline]
    pub(crate) fn advance_listings(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        effects: &mut Vec<Effect>,
    ) {
        if self.slow_reads.listings.is_empty() || self.is_store_busy(&backend.replica) {
            return;
        }
        let loaded = backend.loading_percent();
        let (listings, clients) = (&mut self.slow_reads.listings, &mut backend.clients);
        if let Some(percent) = loaded {
            // The state machine is incomplete while a snapshot is loading.
            listings.abandon().for_each(|origin| clients.answer(origin, loading(percent), effects));
        }
        if let Some(store) = backend.replica.store() {
            listings.advance(store, now, clients, effects);
        }
    }

    /// Refuses every read that takes several turns, because the node is stopping.
    pub(crate) fn refuse_long_reads(&mut self, clients: &mut Clients, effects: &mut Vec<Effect>) {
        let read = self.slow_reads.current.take().map(|read| read.origin);
        for origin in self.slow_reads.listings.abandon().chain(read) {
            clients.answer(origin, not_done(Duration::ZERO), effects);
        }
    }

    /// Refuses the long read, because a snapshot is about to replace the state.
    pub(crate) fn abort_long_read(&mut self, clients: &mut Clients, effects: &mut Vec<Effect>) {
        if let Some(read) = self.slow_reads.current.take() {
            clients.answer(read.origin, loading(0), effects);
        }
    }

    pub(crate) fn recount(&self, clients: &Clients) {
        self.gateway.recount();
        self.uploader.recount(clients);
        self.reads.recount(clients);
        let is_connected = |origin: &Origin| clients.get(origin.client).is_some();
        let batches = self.gateway.batches().chain(self.own_batch.as_ref().map(OwnBatch::commands));
        let batched =
            batches.flat_map(|(writes, reads)| writes.iter().copied().chain(reads.origins()));
        let writing = batched.chain(self.uploader.origins()).filter(is_connected).count();
        recount::same("the commands in batches", clients.sum(|it| it.writing), writing);
        let reading = self.reads.origins().filter(is_connected).count();
        // A client that is cut off has lost the slots of its listings.
        if clients.sum(|it| it.is_cut_off().into()) == 0 {
            let kept = clients.sum(|it| it.reading - it.listings());
            recount::same("the pending reads", kept, reading);
        }
    }
}

/// The commit index, if the leader's lease covers a read in this mode now.
#[inline]
pub(crate) fn leased_index(
    replica: &mut Replica,
    now: Instant,
    mode: ReadMode,
) -> Option<LogIndex> {
    if mode != ReadMode::Lease {
        return None;
    }
    replica.raft_mut().note_lease_read(now);
    let has_lease = replica.raft().has_lease(now) && replica.overdue(now).is_none();
    has_lease.then(|| replica.raft().commit_index())
}
