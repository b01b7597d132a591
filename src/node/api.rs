//! Queries and handshake calls for drivers. Each delegates to the component that owns the state.

use std::time::Duration;

use super::Node;
use super::backend::{Backend, notes};
use super::effect::Effect;
use super::frontend::blockers::observe_script;
use super::frontend::{access, finish_reload, share_report};
use super::membership::Verdict;
use super::panics::Panics;
use super::queues::Queue;
use super::replica::Omitted;
use super::status::{Peer, PeersStamp, Status};
use super::telemetry::Telemetry;
use super::telemetry::metrics::IntegrityMetrics;
use crate::config::Settings;
use crate::config::settings::Changes;
use crate::diagnosis::limits::Limit;
use crate::kv::acl;
use crate::kv::machine::StateMachine;
use crate::kv::script::Timer;
use crate::kv::table::TABLE;
use crate::kv::versions::Build;
use crate::proto::entry::Entry;
use crate::proto::hello::{Hello, HelloRefused};
use crate::proto::scrub::{ScrubOrder, ScrubStatus};
use crate::raft::Raft;
use crate::types::{
    ClientId, DispensableLog, Instant, Lineage, LogIndex, ServerId, Term, WallClock,
};

impl Node {
    /// Whether a login or a subscription would be decided on the local state now, without a read
    /// barrier.
    pub(crate) fn skips_barriers(&self) -> bool {
        self.frontend.skips_barriers(&self.backend) || self.stopping.has_begun()
    }

    /// Returns the log lines produced since the last call.
    pub fn take_notices(&mut self) -> Vec<String> {
        self.backend.notices.take()
    }

    /// Passes on what earlier processes have recorded. It must precede the first turn.
    pub(crate) fn recall_panics(&mut self, panics: Panics) {
        self.backend.replica.recall_panics(panics, &mut self.backend.notices);
    }

    /// The records that the driver must save, if they have changed since the last call.
    pub(crate) fn take_unsaved_panics(&mut self) -> Option<&Panics> {
        self.backend.replica.take_unsaved_panics()
    }

    /// The index of the received snapshot of which this node's state is an unconfirmed copy, or 0.
    /// The driver must save it before it executes the turn's effects.
    #[inline]
    pub(crate) fn copied_at(&self) -> LogIndex {
        self.backend.comparison.hashes.copied_at(self.backend.replica.id())
    }

    /// Passes on what [`Node::copied_at`] was in the previous process.
    pub(crate) fn recall_copy(&mut self, index: LogIndex) {
        if index > LogIndex::ZERO {
            self.backend.mark_copied(index);
        }
    }

    /// Takes a reading of the wall clock: at start-up, then about once a second.
    pub(crate) fn observe_wall(
        &mut self,
        now: Instant,
        wall: WallClock,
        effects: &mut Vec<Effect>,
    ) {
        let Backend { replica, members, notices, .. } = &mut self.backend;
        if let Some((leader, report)) = replica.observe_wall(notices, now, wall) {
            members.send(replica, leader, report, effects);
        }
    }

    /// Makes this node behave like another build, to simulate an upgrade.
    #[must_use]
    pub fn of_build(mut self, build: Build) -> Node {
        self.backend.replica.set_build(build);
        self
    }

    /// The client limit and the idle timeout (zero means none) that the driver must enforce.
    /// `CONFIG SET` can change both.
    pub fn client_bounds(&self) -> (usize, Duration) {
        (self.backend.config.limits.max_clients, self.backend.config.client.idle_timeout)
    }

    pub(crate) fn client_buffer_budget(&self) -> usize {
        self.backend.config.max_client_buffers
    }

    /// The largest value and command that this node's decoders accept.
    pub(crate) fn sizes(&self) -> crate::limits::Sizes {
        self.backend.config.sizes()
    }

    pub(crate) fn large_command_memory(&self) -> usize {
        self.backend.config.large_command_memory as usize
    }

    /// The free part of the memory limit that large replies may use, at most four times that setting.
    pub(crate) fn spare_reply_bytes(&self) -> usize {
        let free_bytes = match self.backend.memory_limit() as usize {
            0 => usize::MAX,
            limit => limit.saturating_sub(self.backend.replica.store().committed_bytes()),
        };
        free_bytes.min(4 * self.large_command_memory())
    }

    /// The clients for whose popped elements memory is reserved, with its size.
    pub(crate) fn reserved_pops(&self) -> impl Iterator<Item = (ClientId, usize)> {
        self.backend.clients.reserved_pops()
    }

    /// Whether a client's unread output takes memory that others need.
    pub(crate) fn holds_up_others(&self, client: ClientId) -> bool {
        self.backend.clients.holds_up_others(client)
    }

    /// How much of `limits.large_command_memory` the commands take that have been decoded.
    pub(crate) fn large_command_bytes(&self) -> usize {
        let clients = &self.backend.clients;
        self.frontend.data.uploader.bytes() + clients.block_bytes() + clients.parked_bytes().large
    }

    #[cfg(feature = "testing")]
    pub(crate) fn set_large_command_memory(&mut self, bytes: u64) {
        self.backend.config.large_command_memory = bytes;
        self.backend.clients.configure(&self.backend.config);
    }

    /// The largest value that a turn may soon have to copy.
    pub(crate) fn largest_copy_bytes(&self) -> usize {
        self.backend.large_data.copy_bytes().min(self.sizes().value_bytes)
    }

    /// Reports whether the memory for that copy is ready for the next turn.
    pub(crate) fn set_copy_memory(&self, is_ready: bool) {
        self.backend.replica.store().work().copy_memory.begin_turn(is_ready);
    }

    /// Reports that a command of this size is arriving.
    pub(crate) fn expect_large_command(&mut self, bytes: usize) {
        self.backend.expect_copy(bytes);
    }

    /// Makes writes of more than `bytes` go into the log in parts, for the simulator and the fuzzer.
    #[doc(hidden)]
    pub fn set_unsplit_bytes(&mut self, bytes: usize) {
        self.frontend.data.uploader.unsplit_bytes = bytes;
    }

    pub(crate) fn lineage(&self) -> Lineage {
        self.backend.members.lineage()
    }

    pub(crate) fn settings(&self) -> &Settings {
        &self.backend.config
    }

    pub(crate) fn telemetry(&mut self) -> &mut Telemetry {
        &mut self.backend.telemetry
    }

    pub(crate) fn share_progress(&self, effects: &mut Vec<Effect>) {
        notes::share_progress(&self.backend, effects);
    }

    pub(crate) fn share_report(&self, now: Instant, effects: &mut Vec<Effect>) {
        share_report(&self.frontend.data, &self.frontend.waits, &self.backend, now, effects);
    }

    /// Updates the recent figures. The driver calls it once a second.
    pub(crate) fn sample(&mut self, now: Instant, effects: &mut Vec<Effect>) {
        self.backend.sample(now, effects);
        observe_script(&self.frontend.data, &self.frontend.waits, &mut self.backend, now);
    }

    /// Reports that a client has reached a limit which the driver enforces.
    pub(crate) fn note_shortage(&mut self, now: Instant, limit: &Limit, client: ClientId) {
        self.backend.clients.note_shortage(limit, client);
        self.review_shortages(now);
    }

    #[inline]
    pub(super) fn review_shortages(&mut self, now: Instant) {
        if !self.backend.clients.hits.new.is_empty() {
            self.backend.review_shortages(now, |id| self.frontend.data.uploader.bytes_of(id));
        }
    }

    /// Looks for what takes the memory, if that is short. The driver calls it once a second, and at
    /// the time that it returns.
    pub(crate) fn search_largest_keys(&mut self, now: Instant) -> Instant {
        self.backend.search_largest_keys(now)
    }

    pub(crate) fn take_audit_lines(&mut self) -> Vec<String> {
        std::mem::take(&mut self.backend.clients.audit.lines)
    }

    /// Reports a connection's buffers and totals, for `CLIENT LIST`.
    pub(crate) fn set_traffic(&mut self, id: ClientId, traffic: super::clients::Traffic) {
        if let Some(client) = self.backend.clients.find(id) {
            client.profile.traffic = traffic;
        }
    }

    /// The driver promises to call [`Node::reload`] whenever [`Node::wants_reload`] is true.
    pub(crate) fn enable_reload(&mut self) {
        self.frontend.process.reloads = Some(Vec::new());
    }

    pub(crate) fn set_script_timer(&mut self, timer: Timer) {
        self.backend.replica.set_script_timer(timer);
    }

    /// Measures the time of scripts with this monotonic clock.
    #[doc(hidden)]
    pub fn set_script_clock(&mut self, clock: fn() -> std::time::Duration) {
        self.set_script_timer(Timer::Clock(clock));
    }

    /// Makes script outcomes of more than `bytes` go into the log in parts of at most that size.
    /// `None` restores the default.
    pub(crate) fn set_part_bytes(&mut self, bytes: Option<usize>) {
        self.backend.replica.set_part_bytes(bytes);
    }

    /// Makes the node record what it leaves out of its entries, for [`Node::take_omissions`].
    pub(crate) fn record_omissions(&mut self) {
        self.backend.replica.record_omissions();
    }

    /// The entries that trials have appended since the last call, and what each one may lack.
    pub(crate) fn take_omissions(&mut self) -> Vec<((LogIndex, Term), Omitted)> {
        self.backend.replica.take_omissions()
    }

    /// Identifies the machine whose RAM this node shares with others; 0 if it has its own.
    pub(crate) fn set_machine(&mut self, machine: u64) {
        self.backend.contacts.machine = machine;
    }

    /// Like `CONFIG SET maxmemory`.
    pub(crate) fn set_max_memory(&mut self, bytes: u64) {
        self.backend.config.limits.max_memory = bytes;
        self.backend.config.has_explicit_max_memory = true;
        self.backend.update_memory_limit();
    }

    /// Like a reload that sets `limits.cache_keys`.
    pub(crate) fn set_cache_keys(&mut self, keys: crate::config::CacheKeys) {
        self.backend.config.cache_keys = keys;
    }

    /// Like a reload that sets `cluster.leader_priority`.
    pub(crate) fn set_leader_priority(&mut self, priority: u64) {
        self.backend.config.leader_priority = priority;
    }

    /// Like a reload that gives `storage.compare_interval_ms` its default.
    #[cfg(feature = "testing")]
    pub(crate) fn enable_comparisons(&mut self) {
        self.backend.config.compare_interval = crate::limits::INTEGRITY_INTERVAL;
    }

    /// Like a reload that sets `client.cluster_view`.
    pub(crate) fn enable_cluster_view(&mut self) {
        self.backend.config.cluster_view = true;
    }

    pub(crate) fn is_reachable(&self, member: ServerId) -> bool {
        self.backend.replica.member(member).is_some() && self.backend.is_reachable(member)
    }

    /// The IDs of this node's own clients, each with whether it subscribes to `channel`.
    pub(crate) fn own_clients(&self, channel: &[u8]) -> Vec<(u64, bool)> {
        let Backend { clients, subscriptions, .. } = &self.backend;
        let subscribes = |id| {
            subscriptions
                .subscribers()
                .names(super::subscriptions::Kind::Channel, id)
                .any(|it| it == channel)
        };
        let open = clients.iter_with_ids().filter(|(_, client)| !client.is_cut_off());
        open.map(|(id, client)| (client.info.id, subscribes(id))).collect()
    }

    /// Like `CONFIG SET upgrade-hold`.
    pub(crate) fn set_upgrade_hold(&mut self, holds: bool) {
        self.backend.config.holds_upgrade = holds;
    }

    /// Whether commands wait for a long script, on this node or on the leader.
    pub(crate) fn is_blocked_by_script(&self) -> bool {
        self.frontend.data.busy.holds_writes() && !self.stopping.has_begun()
    }

    /// Whether a script on this node has started and not ended.
    pub(crate) fn runs_script(&self) -> bool {
        self.frontend.data.runs_script(&self.backend)
    }

    /// Whether an upload or a batch that needs a trial has not reached the log yet.
    pub(crate) fn has_unrun_scripts(&self) -> bool {
        !self.frontend.data.uploader.is_empty() || self.backend.replica.holds_batches()
    }

    /// The client has closed its side, so nothing may be popped for it any more.
    pub(crate) fn client_half_closed(&mut self, id: ClientId, effects: &mut Vec<Effect>) {
        self.frontend.client_half_closed(&mut self.backend, id, effects);
    }

    /// Fails the health check from now on, so that load balancers send new clients elsewhere.
    #[doc(hidden)]
    pub fn begin_draining(&mut self) {
        self.backend.health.is_draining = true;
    }

    /// Whether the client could send its next command on another connection. A library does not
    /// look for a closed connection during its set-up or a transaction. `is_urgent` ignores the
    /// set-up.
    pub(crate) fn can_reconnect(&self, id: ClientId, is_urgent: bool) -> bool {
        self.backend.clients.get(id).is_some_and(|client| {
            let last = TABLE.find(client.profile.last_command.as_bytes());
            let is_set_up = client.profile.last_command == "exec"
                || last.is_some_and(|command| command.is_data());
            let is_in_transaction =
                client.block.queued().is_some() || !client.block.watched.is_empty();
            !is_in_transaction && (is_set_up || is_urgent) && !client.is_http
        })
    }

    /// Fails if reloaded settings cannot be meant for this node.
    pub(crate) fn check_reload(&self, loaded: &Settings) -> Result<(), String> {
        let members = self.backend.replica.raft().membership().members();
        let peers: Vec<_> = members.iter().map(|member| &*member.peer).collect();
        self.backend.config.check_reload(loaded, &peers)
    }

    /// Sets the source of `ACL GENPASS`.
    pub(crate) fn set_entropy(&mut self, fill: fn(&mut [u8]) -> bool) {
        self.backend.auth.entropy = Some(fill);
    }

    pub(crate) fn requires_auth(&self) -> bool {
        !access::is_unprotected(&self.backend)
            && !self.backend.auth.is_open(&self.backend.config, self.machine().store().users())
    }

    pub(crate) fn is_authenticated(&self, id: ClientId) -> bool {
        self.backend
            .clients
            .get(id)
            .is_some_and(|client| access::is_authenticated(&self.backend, client))
    }

    pub(crate) fn wants_reload(&self) -> bool {
        self.frontend.process.reloads.as_ref().is_some_and(|waiting| !waiting.is_empty())
    }

    /// Applies the settings that can change at run time, and answers `CONFIG RELOAD`.
    pub(crate) fn reload(
        &mut self,
        loaded: Result<Settings, String>,
        effects: &mut Vec<Effect>,
    ) -> Result<Changes, String> {
        let default_user = self.machine().store().users().get(acl::DEFAULT.as_bytes());
        if let Ok(Settings { auth, .. }) = &loaded
            && auth.password.is_some()
            && default_user.is_some_and(|user| !user.uses_file)
        {
            // Taking the file over here keeps it out of the list of applied settings.
            self.backend.config.auth.password = auth.password;
            self.backend.config.auth.password_file.clone_from(&auth.password_file);
            self.backend.notices.push(
                "auth.password_file has no effect: CONFIG SET requirepass or ACL SETUSER has \
                 replaced the default user's password; change it with one of these commands"
                    .to_owned(),
            );
        }
        let changes = finish_reload(&mut self.frontend.process, &mut self.backend, loaded, effects);
        self.backend.replica.configure_scripts(&self.backend.config);
        changes
    }

    /// Takes the result of the last log read, if it has completed, and returns where the next
    /// starts.
    pub(crate) fn exchange_log_read(&mut self, read: Option<Vec<Entry>>) -> Option<LogIndex> {
        let consumed = self.backend.snapshots.consumed_index(&self.backend.replica);
        let raft = self.backend.replica.raft_mut();
        if let Some(entries) = read {
            raft.fetched(consumed, entries);
        }
        raft.next_fetch(consumed)
    }

    /// The step of a scrub that storage must take now, if any.
    #[inline]
    pub(crate) fn next_scrub_order(&mut self, now: Instant) -> Option<ScrubOrder> {
        self.backend.scrubber.next_order(now, self.backend.config.scrub_interval)
    }

    /// Takes the result of that step.
    pub(crate) fn observe_scrub(&mut self, now: Instant, status: ScrubStatus) {
        self.backend.observe_scrub(now, status);
    }

    /// Like `RAFT SCRUB`.
    pub(crate) fn request_scrub(&mut self) {
        self.backend.scrubber.request();
    }

    /// Like `RAFT COMPARE`.
    pub(crate) fn request_comparison(&mut self) {
        self.backend.comparison.request(&self.backend.replica);
    }

    pub(crate) fn integrity(&self) -> IntegrityMetrics<'_> {
        self.backend.integrity_metrics()
    }

    pub(crate) fn scrub_status(&self) -> &ScrubStatus {
        self.backend.scrubber.status()
    }

    /// This node's last hash of its contents, and the index that it belongs to.
    pub(crate) fn contents_hash(&self) -> Option<(LogIndex, u64)> {
        self.backend.comparison.hashes.of(self.backend.replica.id()).next_back()
    }

    #[cfg(feature = "testing")]
    pub(crate) fn flip_bit(&mut self, stored: &[u8]) {
        self.backend.replica.machine_mut().flip_bit(stored);
    }

    pub(crate) fn set_spare_disk(&mut self, bytes: u64) {
        self.backend.snapshots.set_spare_disk(bytes);
    }

    /// Calls `remove` if the log may go to make space for a snapshot. It returns whether it did.
    pub(crate) fn offer_log(&mut self, now: Instant, remove: impl FnOnce(DispensableLog) -> bool) {
        self.backend.snapshots.offer_log(now, remove);
    }

    pub(crate) fn note_dropped_log_lines(&mut self, count: u64) {
        self.backend.telemetry.set_dropped_log_lines(count);
    }

    /// Whether a client has sent `SHUTDOWN`. The driver must then pass
    /// [`Input::Stop`](super::Input::Stop), as it does for a signal.
    pub fn is_asked_to_stop(&self) -> bool {
        self.frontend.process.is_asked_to_stop
    }

    /// Whether one disk write has taken longer than an election timeout. A stalled leader transfers
    /// leadership, and a leader does not wait for a stalled follower.
    pub fn is_disk_stalled(&self, now: Instant) -> bool {
        self.backend.replica.raft().is_disk_stalled(now)
    }

    /// All bounded queues, for tests and checkers.
    pub fn queues(&self) -> impl Iterator<Item = Queue> {
        let backend = &self.backend;
        self.frontend
            .queues(backend)
            .into_iter()
            .chain(backend.replica.queues())
            .chain(backend.members.queues())
            .chain(backend.snapshots.queues())
            .chain(backend.subscriptions.queues())
    }

    /// Whether a stopping node has transferred leadership and answered every client.
    pub fn may_exit(&self) -> bool {
        let backend = &self.backend;
        let has_successor =
            backend.replica.raft().membership().voters().any(|id| id != backend.replica.id());
        let has_left_nothing = !backend.replica.is_mid_entry() && !backend.clients.has_scheduled();
        let is_done = has_left_nothing
            && !self.stopping.has_pipelines()
            && self.frontend.is_idle()
            && !backend.subscriptions.owes_replies()
            && backend.members.is_idle()
            && !backend.snapshots.is_exporting();
        let has_handed_over = !(backend.replica.raft().is_leader() && has_successor);
        self.stopping.is_abandoned() || (self.stopping.has_begun() && is_done && has_handed_over)
    }

    /// Whether the client waits for pushes, and is therefore expected to be idle.
    pub fn listens(&self, client: ClientId) -> bool {
        self.backend.subscriptions.has(client)
    }

    /// Whether the driver should read client sockets. False while the gateway's window is full or
    /// the node is stopping, unless it still finishes interrupted pipelines.
    pub fn accepts_requests(&self) -> bool {
        self.frontend.has_capacity(&self.backend.clients)
            && (!self.stopping.has_begun() || self.stopping.has_pipelines())
    }

    /// How many bytes the driver may read from a client now. The client has sent `partial_bytes` of
    /// its next command, and the commands that this turn has read have `taken_bytes`.
    #[inline]
    pub(crate) fn read_allowance(
        &self,
        client: ClientId,
        partial_bytes: usize,
        taken_bytes: usize,
    ) -> usize {
        if self.stopping.has_begun() && !self.stopping.finishes_pipeline(client) {
            return 0;
        }
        if self.stopping.is_refusing() {
            return usize::MAX;
        }
        self.frontend.data.read_allowance(&self.backend, client, partial_bytes, taken_bytes)
    }

    /// Whether this stopping node still reads the client's pipeline.
    pub(crate) fn finishes_pipeline(&self, client: ClientId) -> bool {
        self.stopping.finishes_pipeline(client)
    }

    /// The driver reports which of those pipelines may continue.
    pub(crate) fn retain_pipelines(&mut self, continues: impl Fn(ClientId) -> bool) {
        self.stopping.retain_pipelines(continues);
    }

    /// The driver has left a client's input unread, because its allowance was zero.
    pub(crate) fn client_throttled(&mut self, now: Instant, client: ClientId) {
        if !self.stopping.has_begun() || self.stopping.finishes_pipeline(client) {
            self.backend.clients.note_throttled(now, client);
        }
    }

    /// The Raft state, for tests and checkers.
    pub fn raft(&self) -> &Raft {
        self.backend.replica.raft()
    }

    /// The state machine, for tests and checkers.
    pub fn machine(&self) -> &StateMachine {
        self.backend.replica.machine()
    }

    /// Whether this node holds a membership request, from its own clients or as the leader. Such a
    /// request may still take effect even if no client waits for the reply.
    pub fn has_admin_requests(&self) -> bool {
        self.backend.members.has_admin_requests()
    }

    /// The peers that this node wants connections to.
    pub fn peers(&self) -> Vec<Peer> {
        let backend = &self.backend;
        backend.members.peers(&backend.config, &backend.replica)
    }

    /// Changes whenever [`peers`](Node::peers) or [`knows`](Node::knows) may have.
    pub fn peers_stamp(&self) -> PeersStamp {
        self.backend.members.peers_stamp(&self.backend.replica)
    }

    /// The addresses at which this node asks to join a cluster; empty if it is not joining.
    pub fn asks_to_join(&self) -> &[String] {
        let backend = &self.backend;
        backend.members.asks_to_join(&backend.config, &backend.replica)
    }

    /// The addresses that the driver dials without knowing which node answers.
    pub(crate) fn addresses_to_probe(&self) -> Vec<String> {
        self.backend.members.addresses_to_probe(&self.backend.config, &self.backend.replica)
    }

    /// The handshake message to send to `peer`.
    pub fn hello_to(&self, peer: ServerId) -> Hello {
        let backend = &self.backend;
        backend.members.hello_to(&backend.config, &backend.replica, peer)
    }

    /// Accepts or refuses a peer's handshake.
    pub fn judge_hello(&mut self, now: Instant, hello: &Hello) -> Result<Verdict, HelloRefused> {
        let backend = &mut self.backend;
        backend.health.check_soon();
        backend.members.judge_hello(
            &backend.config,
            &mut backend.replica,
            &mut backend.notices,
            now,
            hello,
        )
    }

    /// Revokes an accepted handshake that could not be recorded because the disk is full. The peer
    /// will retry.
    pub fn take_back(&mut self, verdict: &Verdict) -> HelloRefused {
        self.backend.members.take_back(verdict)
    }

    /// Whether a connection to `peer` may stay open. Either the peer is a member on its admitted
    /// data directory, or this node cannot tell because it is joining or has lost its disk, and is
    /// inactive until it is admitted.
    pub fn knows(&self, peer: ServerId) -> bool {
        let backend = &self.backend;
        backend.members.knows(&backend.config, &backend.replica, peer)
    }

    /// Handles a refusal of this node's handshake. `peer` is `None` if the address was dialled
    /// without knowing the node's ID.
    pub fn hello_refused(&mut self, now: Instant, peer: Option<ServerId>, refused: &HelloRefused) {
        let backend = &mut self.backend;
        backend.members.hello_refused(
            &backend.config,
            &mut backend.replica,
            &mut backend.notices,
            now,
            peer,
            refused,
        );
        backend.health.check_soon();
    }

    /// Why this node is inactive, if it is.
    pub fn recovering_reason(&self) -> Option<&str> {
        self.backend.members.recovering_reason()
    }

    /// Whether this leader has appended a command set upgrade that is not applied yet.
    pub fn is_raising_command_set(&self) -> bool {
        self.backend.members.is_raising_command_set(&self.backend.replica)
    }

    /// Whether this leader has space for an entry and could append it now, and none is on its way.
    pub(crate) fn is_idle_leader(&self) -> bool {
        let replica = &self.backend.replica;
        replica.is_timekeeper()
            && !replica.holds_batches()
            && !replica.is_in_trial()
            && !replica.saves_log_space()
    }

    /// `lastApplied` (figure 3.1): the last entry that has been applied completely.
    pub fn last_applied(&self) -> LogIndex {
        self.backend.replica.last_applied()
    }

    /// Whether this node has not yet caught up with the leader since it started or was away.
    pub(crate) fn is_behind(&self) -> bool {
        self.backend.replay.is_behind()
    }

    /// A summary of this node's state.
    pub fn status(&self) -> Status {
        self.backend.status()
    }
}
