//! One node's copy of the replicated state: its Raft instance and the state machine that the log
//! drives. This crate does no I/O and knows no clients.
//!
//! Writes enter the log through [`Replica::append_batch`] on the leader, and change the store
//! through [`Replica::run_batch`] on every node. For example, a client sends `SET lock a PX 5000`
//! to a follower:
//!
//! 1. The follower's gateway forwards a batch with that command. The leader appends it as entry 40,
//!    stamped with the cluster time 1000.
//! 2. Once entry 40 is committed, each node sets its store's clock to 1000 and runs the command
//!    (`apply.rs`). The key's deadline is 6000 on every node, however late that node applies it.
//! 3. If no other write has arrived by time 6000, the leader appends an empty entry with that time.
//!    Applying this entry expires the key (`expiry.rs`).
//!
//! Replicas stay identical because applying an entry depends only on the log. Whenever a result
//! depends on something else, the leader decides it once and writes the decision into the log:
//!
//! | decision | how it is logged | file |
//! |---|---|---|
//! | the current time | the timestamp of each entry | `expiry.rs` |
//! | its relation to Unix time | an offset, in an otherwise empty entry | `wall_clock.rs` |
//! | what a Lua script does | the script's writes and reply | `sequencer.rs` |
//! | which commands exist | a command set entry | `versions.rs` |
//! | the memory limit | the limit, in an otherwise empty entry | `memory_limit.rs` |
//! | which keys to evict | those keys, in an otherwise empty entry | `eviction.rs` |
//! | a refusal for lack of space | the batch, without its commands | this file |
//!
//! `divergence.rs` checks the result by comparing digests between nodes.
//!
//! The cost is that each decision needs a leader and a commit: a key does not expire while there is
//! no leader, and writes that arrive after a script wait until the leader has run it.
//!
//! # Using a replica
//!
//! [`Replica::new`] takes a [`Raft`], which the caller keeps driving through [`Replica::raft_mut`].
//! In each turn, the caller applies as much as a budget allows: [`Replica::open_budget`], then
//! [`Replica::begin_entry`] and [`Replica::run_batch`] while [`Replica::can_apply`] holds, and then
//! [`Replica::close_budget`]. On a leader, [`Replica::advance_scripts`] runs the batches that wait
//! for a *trial*: a run before they are logged, which is rolled back.
//!
//! During a trial or a half-applied command, the store has changes that no client may see. It is
//! then *hidden*, and a caller chooses among three views:
//!
//! | method | returns |
//! |---|---|
//! | [`Replica::store`] | The store, or `None` while it is hidden. Replies come from this one. |
//! | [`Replica::outline`] | The few facts that may be read at any time. |
//! | [`Replica::uncommitted_store`] | The store as it is, for estimates and a script's own calls. |
//!
//! [`flow`] sizes the windows that limit how much work enters the log. [`restore`] rewrites a
//! snapshot as the initial state of a new cluster.
#![warn(unreachable_pub)]

mod apply;
mod divergence;
mod eviction;
mod expiry;
pub mod flow;
mod halt;
mod leading;
mod memory_limit;
mod notices;
mod omissions;
mod panics;
mod pause;
mod queues;
mod refusal;
mod reservations;
pub mod restore;
mod sequencer;
mod versions;
mod wall_clock;

pub use apply::{Applying, BatchObserver, Executed};
use bytes::Bytes;
use divergence::Checkpoints;
pub use notices::{CLUSTER_MISMATCH, Notices};
use omissions::Omissions;
pub use omissions::Omitted;
pub use panics::Panics;
pub use queues::{Queue, TURN_AT_MOST, queue};
use raftkv_base::limits;
use raftkv_base::limits::scaled;
use raftkv_base::testing::bugs::{Mutation, is_on};
use raftkv_base::testing::{Mark, reached};
use raftkv_base::types::{
    ClusterTime, CommandSet, DiskSpace, Instant, LogIndex, LogSpace, Revision, ServerId, Term,
};
use raftkv_commands::TABLE;
use raftkv_commands::server::connection::ReadMode;
use raftkv_config::Settings;
use raftkv_kv::dispatch::ReadContext;
use raftkv_kv::machine::StateMachine;
use raftkv_kv::rng::Rng;
use raftkv_kv::script::{Limits, Timer};
use raftkv_kv::state::scripts::ScriptSettings;
use raftkv_kv::state::store::{Outline, Store};
use raftkv_proto::batch::{Batch, BatchStatus};
use raftkv_proto::entry::EntryKind;
use raftkv_proto::message::{GatewayId, GrowthRefusal};
use raftkv_raft::Raft;
use raftkv_raft::membership::{Member, Membership};
pub use refusal::refusal;
pub use versions::recovered_command_set;
use wall_clock::SkewReports;
pub use wall_clock::recovered_wall_offset;
/// The Raft state at the last call of [`Replica::check_monotone`]. The term and the indexes must
/// never decrease, and a vote must not change within its term.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
struct Monotone {
    term: Term,
    voted_for: Option<ServerId>,
    commit_index: LogIndex,
    last_applied: LogIndex,
}

/// The Raft log and the state machine built from it.
#[derive(Debug)]
pub struct Replica {
    /// Whether a pause has kept this leader from appending a batch.
    has_dropped_batch: bool,
    /// That of this node's cluster, which the node keeps current.
    pub lineage: raftkv_base::types::Lineage,
    id: ServerId,
    raft: Raft,
    machine: StateMachine,
    /// The index and term of an entry that activates a command set, and that set. The entry is in
    /// the log or in a snapshot, but may not be applied yet.
    unapplied_set: ((LogIndex, Term), CommandSet),
    /// The entry that an earlier turn applied only in part.
    interrupted: Option<Applying>,
    /// Whether the last turn far exceeded its work budget.
    has_overrun: bool,
    /// The store's smallest size since expired hash fields began to await their removal.
    least_bytes_in_expiry: Option<usize>,
    /// The store's revision before the command that is running.
    revision_before: Revision,
    checkpoints: Checkpoints,
    skew: SkewReports,
    /// The newest command set that this build supports.
    known_command_set: CommandSet,
    /// The active command set, if it is newer than this build supports.
    beyond: Option<CommandSet>,
    /// How far the log can still grow on disk.
    log_space: LogSpace,
    malformed_batches: u64,
    monotone: Monotone,
    sequencer: sequencer::Sequencer,
    omissions: Omissions,
    script_settings: ScriptSettings,
    /// The memory limit that this node would enforce as leader, in bytes; 0 means none.
    memory_limit: u64,
    limits: memory_limit::Limits,
    eviction: eviction::Eviction,
    leading: leading::PerTerm,
    panics: Panics,
}

impl Replica {
    pub fn new(raft: Raft, known_command_set: CommandSet) -> Replica {
        Replica {
            lineage: Default::default(),
            has_dropped_batch: false,
            id: raft.id(),
            unapplied_set: Default::default(),
            raft,
            machine: StateMachine::default(),
            interrupted: None,
            has_overrun: false,
            least_bytes_in_expiry: None,
            revision_before: Revision::ZERO,
            checkpoints: Checkpoints::default(),
            skew: SkewReports::default(),
            known_command_set,
            sequencer: Default::default(),
            omissions: Omissions::default(),
            script_settings: ScriptSettings::default(),
            memory_limit: 0,
            limits: Default::default(),
            eviction: Default::default(),
            leading: Default::default(),
            panics: Panics::default(),
            beyond: None,
            log_space: DiskSpace::Ample.into(),
            malformed_batches: 0,
            monotone: Monotone::default(),
        }
    }

    pub fn id(&self) -> ServerId {
        self.id
    }

    pub fn raft(&self) -> &Raft {
        &self.raft
    }

    pub fn raft_mut(&mut self) -> &mut Raft {
        &mut self.raft
    }

    pub fn machine(&self) -> &StateMachine {
        &self.machine
    }

    pub fn machine_mut(&mut self) -> &mut StateMachine {
        &mut self.machine
    }

    /// The store, unless it is hidden: it then has the changes of a trial or of a half-applied command,
    /// which no client may see.
    #[inline]
    pub fn store(&self) -> Option<&Store> {
        let is_exposed = is_on(Mutation::TrialIsVisible) && self.is_in_trial();
        (!self.machine.is_mid_command() || is_exposed).then(|| self.machine.store())
    }

    /// What may be read of the store at any time.
    #[inline]
    pub fn outline(&self) -> Outline<'_> {
        Outline::of(self.machine.store())
    }

    /// The store, even while it is hidden. This is for the commands that a running script calls, and for
    /// estimates and checks whose result no client can take for data.
    #[inline]
    pub fn uncommitted_store(&self) -> &Store {
        self.machine.store()
    }

    pub fn log_space(&self) -> LogSpace {
        self.log_space
    }

    pub fn set_disk_space(&mut self, log_space: LogSpace) {
        self.log_space = log_space;
    }

    pub fn configure_scripts(&mut self, config: &Settings) {
        self.script_settings.limits = Limits {
            time: config.script_time,
            memory_bytes: config.script_memory_bytes as usize,
            effects_bytes: config.script_effects_bytes as usize,
        };
    }

    pub fn set_script_timer(&mut self, timer: Timer) {
        self.script_settings.timer = timer;
    }

    pub fn set_monitored(&mut self, is_monitored: bool) {
        self.script_settings.is_monitored = is_monitored;
    }

    pub fn script_settings(&self) -> &ScriptSettings {
        &self.script_settings
    }

    /// Replaces the state machine with one that was loaded from a snapshot.
    pub fn replace_machine(&mut self, machine: StateMachine) {
        self.machine = machine;
        if is_on(Mutation::SnapshotResetsSettings) {
            self.script_settings = ScriptSettings::default();
        }
    }

    pub fn malformed_batches(&self) -> u64 {
        self.malformed_batches
    }

    pub fn diverging_peers(&self) -> usize {
        self.checkpoints.differing()
    }

    /// The context in which this node evaluates reads at `now`, unless the store is hidden.
    #[inline]
    pub fn read_context<'a>(&'a self, now: Instant, rng: &'a Rng) -> Option<ReadContext<'a>> {
        Some(ReadContext { store: self.store()?, now: self.estimate(now), rng, is_logged: false })
    }

    pub fn queues(&self) -> [Queue; 14] {
        let (withheld, in_flight, in_flight_bytes) = self.raft.held();
        let store = self.machine.store();
        let received_most =
            limits::SNAPSHOT_LONG_WINDOW_BYTES as usize + limits::SNAPSHOT_CHUNK_BYTES;
        // A single change that is larger than the whole history is kept alone.
        let history_most = scaled(limits::HISTORY_BYTES) + limits::FRAME_BYTES;
        let in_flight_most = scaled(limits::PEER_WINDOW_BYTES) + limits::FRAME_BYTES;
        let (pooled, pooled_bytes) = store.sessions().pooled_totals();
        [
            queue("WITHHELD_MESSAGES", withheld, limits::WITHHELD_MESSAGES),
            queue("PEER_WINDOW_MESSAGES", in_flight, limits::PEER_WINDOW_MESSAGES),
            queue("PEER_WINDOW_BYTES", in_flight_bytes, in_flight_most),
            queue("SNAPSHOT_WINDOW_BYTES", self.raft.receiving_held(), received_most),
            queue("HISTORY_BYTES", store.history().bytes(), history_most),
            queue(
                "HISTORY_BYTES (remnants)",
                store.history().remnant_bytes(),
                scaled(limits::HISTORY_BYTES),
            ),
            queue(
                "HISTORY_BYTES (large)",
                store.history().large_bytes(),
                2 * scaled(limits::LARGE_COMMAND_BYTES),
            ),
            queue("SESSIONS", store.sessions().len() - pooled, limits::SESSIONS),
            queue(
                "SESSIONS_BYTES",
                store.sessions().bytes() - pooled_bytes - store.sessions().large_bytes(),
                scaled(limits::SESSIONS_BYTES),
            ),
            queue("POOLED_SESSIONS", pooled, limits::POOLED_SESSIONS),
            queue("POOLED_SESSIONS_BYTES", pooled_bytes, scaled(limits::POOLED_SESSIONS_BYTES)),
            queue(
                "UNLOGGED_REPLY_BYTES",
                self.omissions.reply_bytes(),
                scaled(limits::UNLOGGED_REPLY_BYTES),
            ),
            queue("LEASES", store.leases().count(), limits::LEASES),
            queue("LEASES_BYTES", store.leases().bytes(), limits::LEASES_BYTES),
        ]
    }

    /// Whether the newest membership in the log excludes this node.
    pub fn was_removed(&self) -> bool {
        let membership = self.raft.membership();
        !membership.is_empty() && membership.member(self.id).is_none()
    }

    /// Whether this node is a non-voting member.
    pub fn is_learner(&self) -> bool {
        let member = self.raft.membership().member(self.id);
        member.is_some_and(Member::is_learner)
    }

    /// Whether this node has neither a log nor a snapshot.
    pub fn is_blank(&self) -> bool {
        let log = self.raft.log();
        log.last_index() == log.base().last.index
            && self.raft.membership().is_empty()
            && self.raft.repair_target().is_none()
    }

    pub fn member(&self, id: ServerId) -> Option<&Member> {
        self.raft.membership().member(id)
    }

    pub fn leader_member(&self) -> Option<&Member> {
        self.member(self.raft.leader()?)
    }

    /// Whether this node must refuse a command because its log is full, so that it cannot accept
    /// committed entries from the leader. Only stale reads still work then.
    pub fn is_out_of_reach(&self, read_mode: ReadMode, is_write: bool) -> bool {
        self.raft.is_left_behind() && (is_write || read_mode != ReadMode::Stale)
    }

    /// This node's estimate of the cluster clock, never earlier than the state machine's clock.
    pub fn estimate(&self, now: Instant) -> ClusterTime {
        let clock = self.machine.store().clock();
        self.raft.cluster_time(now).map_or(clock, |estimate| estimate.max(clock))
    }

    /// The current time as clients see it: the cluster clock corrected by the wall clock offset.
    pub fn unix_time(&self, now: Instant) -> ClusterTime {
        ClusterTime(self.machine.store().unix_time(self.estimate(now)))
    }

    /// Whether this node leads and may append an entry. Under a command set that it does not serve,
    /// it appends nothing that the rules of that set might apply differently.
    #[inline]
    pub(crate) fn may_append(&self) -> bool {
        self.raft.accepts_proposals() && self.is_log_served()
    }

    /// Appends a batch that the gateway of node `from` has forwarded. If this node is not the
    /// leader, the batch is dropped, and that gateway resends it.
    pub fn receive_forward(&mut self, now: Instant, from: ServerId, payload: Bytes) {
        // A larger entry would fit no AppendEntries: once appended, it would wedge replication.
        let fits = payload.len() <= limits::BATCH_BYTES;
        match Batch::decode(&payload) {
            Some(batch) if fits && batch.id.gateway.server == from => {
                self.raft.note_forwarded(now);
                self.append_batch(now, payload);
            }
            _ => self.malformed_batches += 1,
        }
    }

    /// Appends a batch if this node leads, or queues it if it must wait for a trial (see
    /// `sequencer.rs`).
    ///
    /// If disk space or memory is short and the batch could add data, it is appended without its
    /// commands. The empty batch uses up its sequence number and tells its gateway why it was
    /// refused.
    pub fn append_batch(&mut self, now: Instant, payload: Bytes) {
        self.log_lineage(now);
        if !self.may_append() || self.is_paused(now) {
            return;
        }
        self.log_memory_limit(now);
        self.log_grown_lag(now);
        let payload = self.without_early_part(&payload).unwrap_or(payload);
        if let Some(payload) = self.hold(payload) {
            let payload = without_growth(&payload, self.batch_refusal()).unwrap_or(payload);
            self.propose_batch(now, payload);
        }
    }

    #[inline]
    fn propose_batch(&mut self, now: Instant, payload: Bytes) {
        let growth = if self.is_evicting() { self.most_growth_of(&payload) } else { 0 };
        self.raft.propose(now, EntryKind::Batch, payload);
        self.note_growth(growth);
    }

    /// The reason, if any, for which this leader now refuses every batch that could add data.
    ///
    /// Memory is such a reason only while the log does not have the current limit. Once it does,
    /// the state machine refuses single commands as it applies them, which takes into account the
    /// memory that earlier commands have freed.
    #[inline]
    fn batch_refusal(&self) -> Option<GrowthRefusal> {
        let is_logged = || self.logged_memory_limit() == self.memory_limit;
        self.raft.growth_refusal().filter(|refusal| *refusal == GrowthRefusal::Disk || !is_logged())
    }

    /// Appends an entry without commands, unless this node cannot do that now or the entry would
    /// delay a script or use the last free space.
    pub fn append_empty(&mut self, now: Instant, payload: Bytes) -> Option<LogIndex> {
        let is_free = !self.is_log_reserved() && !self.saves_log_space();
        (is_free && self.may_append()).then(|| self.raft.propose(now, EntryKind::Empty, payload))?
    }

    /// The leader, if a batch can be passed to it now: either this node leads and accepts
    /// proposals, or it has a connection to the leader.
    #[inline(always)]
    pub fn leader_in_reach(&self) -> Option<ServerId> {
        let leader = self.raft.leader()?;
        let is_in_reach = if leader == self.id {
            self.raft.accepts_proposals()
        } else {
            self.raft.has_link(leader)
        };
        (is_in_reach && self.is_log_served()).then_some(leader)
    }

    /// Asserts the `hard-state` and `monotone` invariants, also in release builds.
    pub fn check_monotone(&mut self) {
        let before = self.monotone;
        let after = Monotone {
            term: self.raft.current_term(),
            voted_for: self.raft.voted_for(),
            commit_index: self.raft.commit_index(),
            last_applied: self.last_applied(),
        };
        assert!(after.term >= before.term, "hard-state: a term never falls");
        assert!(
            after.term > before.term
                || before.voted_for.is_none()
                || after.voted_for == before.voted_for,
            "hard-state: one vote in a term"
        );
        assert!(after.commit_index >= before.commit_index, "monotone: commit never regresses");
        assert!(after.last_applied >= before.last_applied, "monotone: applied never regresses");
        assert!(after.last_applied <= after.commit_index, "monotone: applied <= commit");
        self.monotone = after;
    }

    pub fn recount(&self) {
        self.raft.recount();
        self.machine.store().recount();
        self.sequencer.recount();
        self.omissions.recount();
        self.leading.get(&self.raft).eviction.recount();
    }
}

/// Returns the batch without its commands if `refused` is set and one of the commands could add
/// data. Returns `None` if the batch can be appended unchanged.
#[inline]
fn without_growth(payload: &[u8], refused: Option<GrowthRefusal>) -> Option<Bytes> {
    let status = match refused? {
        GrowthRefusal::Disk => BatchStatus::RefusedDisk,
        GrowthRefusal::Memory => BatchStatus::RefusedMemory,
    };
    let batch = Batch::decode(payload)?;
    let grows = batch.commands().any(|command| {
        TABLE.by_code(command.code).is_none_or(|spec| TABLE.grows(spec, command.args))
    });
    grows.then(|| {
        reached(Mark::GrowthEmptied);
        batch.emptied(status)
    })
}

/// The gateways of a membership's members.
pub fn gateways(membership: &Membership) -> impl Iterator<Item = GatewayId> + Clone {
    let met = membership.members().iter().filter(|member| member.has_incarnation());
    met.map(|member| GatewayId {
        server: member.id,
        incarnation: member.incarnation,
        admitted: member.admitted,
    })
}
