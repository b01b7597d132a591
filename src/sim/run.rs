//! Executes one run: fault injection, healing, then the *convergence* checks.
//!
//! Any failed assertion, in a checker or in a node, ends the run with a [`Failure`].
//!
//! *convergence*: a healed majority commits within a time bound, keeps its leader and removes expired
//! keys.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::panic::{self, AssertUnwindSafe};
use std::sync::Once;
use std::time::Duration;

use raftkv_base::limits;
use raftkv_base::types::{Instant, LogIndex, ServerId};
use raftkv_proto::reply_decoder::Value;

use super::checkers::{clocks, pushes};
use super::faults::{damaged_disks, partial_healing, priorities, scrubbing};
use super::script::{Kind, Script};
use super::story::Story;
use super::workload::clients::{Client, CommandArgs, shared_keys};
use super::workload::transactions::transaction_keys;
use super::workload::watchers::Watcher;
use super::world::{BEGIN, World};
use super::{aftermath, swarm};

/// The factor by which a slow snapshot transfer may extend the *convergence* timeout.
const LONGEST_CONVERGENCE: u32 = 8;

/// The names of counted events other than scripted faults: random faults, and effects of faults.
pub const STRIKES: &[&str] = &[
    "asked-again-in-session",
    "block-zeroed",
    "blocked-turn",
    "clean-stop",
    "client-cut-off",
    "client-gives-up",
    "client-moves",
    "clock-skew",
    "connection-given-up",
    "copied-frame",
    "crash-in-disk-operation",
    "crash-in-start",
    "deaf-client",
    "dripping-client",
    "etcd-message",
    "fail-stop",
    "failed-start",
    "file-repaired",
    "frame-hours-late",
    "half-frame",
    "half-open-client",
    "hello-late",
    "hello-lost",
    "hello-twice",
    "inline-client",
    "killed-after-parts",
    "killed-before-write",
    "killed-behind-applying",
    "last-write-damaged",
    "leader-deaf",
    "log-damaged",
    "longer-tail-kept",
    "lost-frame",
    "lost-segment",
    "mail-for-another",
    "majority-damaged",
    "meta-damaged",
    "minority-apart",
    "minority-deaf",
    "minority-deaf-to-leader",
    "minority-down",
    "minority-flapping",
    "minority-hung",
    "minority-mute",
    "minority-pausing",
    "minority-restarting",
    "misrouted-dial",
    "moved-back",
    "name-without-space",
    "nonsense-from-client",
    "nonsense-from-peer",
    "old-copy-starts-over",
    "only-copy-refused",
    "only-copy-repaired",
    "outdated-stop",
    "peer-overflow",
    "peer-read-in-parts",
    "proxy-cut",
    "proxy-dead-link",
    "proxy-reset",
    "proxy-restart",
    "refused-start",
    "repeated-command",
    "request-done",
    "request-given-up",
    "request-refused",
    "request-repeated",
    "resp3-client",
    "said-again-though-answered",
    "salvage-in-doubt",
    "salvage-whole",
    "sector-unreadable",
    "set-aside",
    "short-read",
    "short-write",
    "slowed-segment",
    "snapshot-damaged",
    "snapshot-done-without",
    "snapshot-received",
    "snapshot-taken",
    "snapshot-without-space",
    "snapshot-written",
    "stands-still-in-turn",
    "sync-record-damaged",
    "tail-zeroed",
    "too-long-refused",
    "torn-write",
    "transaction-discarded",
    "transaction-executed",
    "unsynced-name-lost",
    "unsynced-sector-lost",
    "unused-space-damaged",
    "visitor",
    "watch-compacted",
    "watch-resumed",
    "write-in-part",
    "zeros-failed",
];

/// One seed in this many is run twice, to check *reproducible*.
const REPRODUCED: u64 = 50;

/// Statistics of a passing run.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    /// A digest of the run. The same script produces the same hash on any machine.
    pub trace_hash: u64,
    /// How often each fault or event occurred.
    pub strikes: BTreeMap<&'static str, u64>,
    /// Simulated time, excluding periods in which all nodes were suspended.
    pub simulated: Duration,
    /// Commands that were answered.
    pub answered: u64,
    /// Commands that were rejected without effect.
    pub refused: u64,
    /// Commands whose outcome is unknown.
    pub in_doubt: u64,
    /// Entries that were committed.
    pub committed: u64,
    /// The longest time to *convergence* after healing, and its timeout.
    pub convergence: (Duration, Duration),
}

/// The names of the invariants, which prefix their assertion messages.
pub(crate) const INVARIANTS: &[&str] = &[
    "election-safety",
    "log-matching",
    "leader-completeness",
    "state-machine-safety",
    "durable-before-ack",
    "linearizable",
    "exactly-once",
    "hard-state",
    "monotone",
    "bounded",
    "recount",
    "fail-stop",
    "convergence",
    "reproducible",
    "one-change",
    "known-commands",
    "watch-lossless",
    "watch-atomic",
    "etcd-model",
    "reply-matches",
    "script-state",
    "watch-aborts",
    "ttl-not-early",
    "ttl-not-late",
    "evicts-only-cache",
    "lease-credit",
    "pubsub-lossless",
    "tracking-lossless",
    "users-current",
    "proxy-hides",
    "cluster-view",
    "contents-equal",
    "scrub-repairs",
    "leader-priority",
    "full-service",
    "restore-equal",
    "damage-tolerated",
    "salvage-complete",
];

/// The reason that a run failed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Failure {
    /// One of `INVARIANTS`, or `undecided` if the linearizability search had no verdict, or the
    /// source location of any other assertion, including a node's own.
    pub invariant: String,
    /// The assertion message, starting with its invariant's name.
    pub what: String,
    /// The assertion's source location.
    pub at: String,
}

impl Failure {
    /// Classifies a panic with message `what` at source location `at`.
    pub(super) fn new(what: &str, at: String) -> Failure {
        let said = what
            .strip_prefix("assertion `left == right` failed: ")
            .or_else(|| what.strip_prefix("assertion `left != right` failed: "))
            .unwrap_or(what);
        let (name, rest) = said.split_once(": ").unwrap_or((said, ""));
        let invariant = match name {
            "linearizable" if rest.starts_with("undecided") => "undecided",
            name if INVARIANTS.contains(&name) => name,
            _ => at.as_str(),
        };
        Failure { invariant: invariant.to_owned(), what: what.to_owned(), at }
    }
}

thread_local! {
    /// The location of this thread's last panic. It is `Some` only while a script runs.
    static PANICKED_AT: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Runs the script generated from a seed.
///
/// # Errors
/// An invariant does not hold.
pub fn run_seed(seed: u64) -> Result<Outcome, Failure> {
    let script = swarm::script(seed);
    let outcome = run(&script)?;
    if seed.is_multiple_of(REPRODUCED) {
        let again = run(&script)?;
        check_reproduced(seed, outcome.trace_hash, again.trace_hash)?;
    }
    Ok(outcome)
}

/// Checks *reproducible*: the same seed produces the same trace.
pub(super) fn check_reproduced(seed: u64, first: u64, second: u64) -> Result<(), Failure> {
    if first == second {
        return Ok(());
    }
    let what = format!("reproducible: trace {first:016x}, then {second:016x}");
    Err(Failure::new(&what, format!("seed {seed}")))
}

/// Runs a script.
///
/// # Errors
/// An invariant does not hold.
pub fn run(script: &Script) -> Result<Outcome, Failure> {
    attempt(script, false).0
}

/// Runs a script and also returns its human-readable trace.
pub fn tell(script: &Script) -> (Result<Outcome, Failure>, Story) {
    attempt(script, true)
}

fn attempt(script: &Script, is_tracing: bool) -> (Result<Outcome, Failure>, Story) {
    install_panic_hook();
    PANICKED_AT.set(Some(String::new()));
    let mut world = None;
    let result = panic::catch_unwind(AssertUnwindSafe(|| {
        let world = world.insert(World::new(script, is_tracing));
        run_phases(world);
    }));
    let at = PANICKED_AT.take().unwrap_or_default();
    let story = world.as_mut().map(|world| std::mem::take(&mut world.story)).unwrap_or_default();
    let outcome = match (result, &world) {
        (Ok(()), Some(world)) => Ok(outcome(world)),
        (Ok(()), None) => unreachable!("a completed run has a world"),
        (Err(payload), _) => {
            let text = payload.downcast_ref::<String>().map(String::as_str);
            let text = text.or_else(|| payload.downcast_ref::<&str>().copied());
            Err(Failure::new(text.unwrap_or("a panic without a message"), at))
        }
    };
    // After a panic the world may be inconsistent, so do not run its destructors.
    if let Some(mut world) = world.filter(|_| outcome.is_err()) {
        world.small_sizes = None;
        std::mem::forget(world);
    }
    (outcome, story)
}

/// Installs a panic hook that records the location of a run's panic instead of printing it.
fn install_panic_hook() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        // Two threads must not replace the hook at the same time.
        raftkv_backup::panics::install_hook();
        let usual = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            let is_ours = PANICKED_AT.with_borrow_mut(|at| match at {
                Some(at) => {
                    *at = info.location().map(ToString::to_string).unwrap_or_default();
                    true
                }
                None => false,
            });
            if !is_ours {
                usual(info);
            }
        }));
    });
}

fn outcome(world: &World) -> Outcome {
    let mut strikes = world.fault_counts.clone();
    let mut count = |name, times| *strikes.entry(name).or_default() += times;
    count("lost-segment", world.network.lost_segments);
    count("half-frame", world.network.half_frames);
    count("slowed-segment", world.network.slowed);
    count("transaction-executed", world.recorder.executed);
    count("transaction-discarded", world.recorder.discarded);
    for server in world.servers.values() {
        server.disk.with(|state| {
            count("disk-full", u64::from(state.injected_full));
            count("disk-error", u64::from(state.injected_errors));
            count("read-error", u64::from(state.injected_read_errors));
            count("short-read", u64::from(state.injected_short_reads));
            count("zeros-failed", u64::from(state.injected_zero_fill_errors));
            count("name-without-space", u64::from(state.injected_rename_errors));
            count("write-in-part", u64::from(state.media.partial_writes));
            count("longer-tail-kept", u64::from(state.media.longer_tails));
            count("blocked-turn", u64::from(state.injected_blocking));
        });
    }
    Outcome {
        trace_hash: world.trace_hash(),
        strikes,
        simulated: world.now.since(BEGIN).saturating_sub(world.slept),
        answered: world.recorder.answered,
        refused: world.recorder.refused,
        in_doubt: world.recorder.in_doubt,
        committed: world.checkers.committed(),
        convergence: world.convergence,
    }
}

fn run_phases(world: &mut World) {
    let settings = world.script.settings.clone();
    let suspended: u64 = world
        .script
        .faults
        .iter()
        .filter(|fault| fault.kind == Kind::Suspend)
        .map(|fault| fault.b * 60_000)
        .sum();
    // 1. Inject faults.
    world.run_for(Duration::from_millis(settings.chaos_ms + suspended));
    let mut timeout_ms = 30 * settings.election_max_ms + 2 * settings.request_timeout_ms + 10_000;
    // Convergence takes a few hundred disk operations.
    timeout_ms += 300 * (settings.disk_min_us / 1000);
    // 2. Heal everything, in some seeds a majority first. The remaining nodes must converge, and
    // every client must get its replies.
    if settings.half_healed > 0 {
        partial_healing::heal_a_majority(world, Duration::from_millis(timeout_ms));
    }
    world.heal();
    if world.changes_members || settings.repair > 0 {
        // A change takes an entry or two, operators retry, and changes wait for each other.
        timeout_ms += 10_000;
        if world.correct_addresses() {
            // A request made before the machines moved back may still be applied. A node awaiting
            // readmission is unreachable until its address is corrected.
            world.is_relocating = true;
            world.run_for(Duration::from_millis(settings.request_timeout_ms));
            converge(world, Duration::from_millis(timeout_ms));
            world.is_relocating = false;
            world.correct_addresses();
        }
    }
    converge(world, Duration::from_millis(timeout_ms));
    if settings.half_healed > 0 {
        partial_healing::check_one_way_partitions(world, Duration::from_millis(timeout_ms));
        converge(world, Duration::from_millis(timeout_ms));
    }
    if settings.repair > 0 {
        world.repair();
        converge(world, Duration::from_millis(timeout_ms));
    }
    // 3. Every healthy node must accept a write and return everything that was written.
    for id in world.healthy() {
        read_back(world, id, Duration::from_millis(timeout_ms));
    }
    if world.script.faults.iter().any(|fault| fault.kind == Kind::Full) {
        // A node checks for free space once a second, and reports it a second later.
        world.run_for(2 * limits::OBSERVE_INTERVAL);
    }
    await_abandoned_writes(world, Duration::from_millis(timeout_ms));
    // The faults have no more effects by now. The membership may have changed, because a node that
    // was not awaited can still replace a member.
    for id in world.healthy() {
        check_accepts_writes(world, id, Duration::from_millis(timeout_ms));
    }
    check_uploads_freed(world, Duration::from_millis(timeout_ms));
    check_expiry(world, Duration::from_millis(timeout_ms));
    converge(world, Duration::from_millis(timeout_ms));
    await_watchers(world, Duration::from_millis(timeout_ms));
    world.await_etcd_watches(Duration::from_millis(timeout_ms));
    world.check_applications(Duration::from_millis(timeout_ms));
    world.check_library(Duration::from_millis(timeout_ms));
    // 4. Every reply must be one that a single fault-free node could have given.
    world.recorder.check_linearizable(&world.checkers.replaced);
    check_cluster_view(world, Duration::from_millis(timeout_ms));
    priorities::check(world, Duration::from_millis(timeout_ms));
    scrubbing::check_comparison(world, Duration::from_millis(timeout_ms));
    scrubbing::check_repair(world, Duration::from_millis(timeout_ms));
    aftermath::check(world, Duration::from_millis(timeout_ms));
    damaged_disks::check(world, Duration::from_millis(timeout_ms));
}

/// *cluster-view*: after any faults, a client of one node soon gets answers about all nodes.
/// `PUBLISH` counts every subscriber, and `CLIENT LIST` has every client once, under its own ID.
fn check_cluster_view(world: &mut World, timeout: Duration) {
    let healthy = world.healthy();
    let asked = healthy[world.script.seed as usize % healthy.len()];
    let Some(node) = world.node_mut(asked) else { return };
    // In a run with users, the client would have to log in.
    if node.requires_auth() {
        return;
    }
    let deadline = world.now.after(timeout + 3 * limits::OBSERVE_INTERVAL);
    for channel in [pushes::CHANNEL, "notifications:user:48213"] {
        let commands = [vec!["PUBLISH", channel, "last"], vec!["CLIENT", "LIST"]]
            .map(|words| words.into_iter().map(Vec::from).collect());
        loop {
            let replies = ask(world, asked, &commands, timeout, &mut |_| {});
            let nodes = world.ids().into_iter().filter_map(|id| world.node(id));
            let node = world.node(asked).expect("it has just answered");
            let reachable = nodes.filter(|it| node.is_reachable(it.status().server));
            let mut clients: Vec<_> =
                reachable.flat_map(|it| it.own_clients(channel.as_bytes())).collect();
            clients.sort();
            let subscribers = clients.iter().filter(|(_, subscribes)| *subscribes).count();
            let expected: Vec<_> = clients.iter().map(|(id, _)| format!("id={id}")).collect();
            if let [Value::Integer(count), Value::Bulk(lines)] = &replies[..]
                && *count as usize == subscribers
                && String::from_utf8_lossy(lines)
                    .lines()
                    .filter_map(|line| line.split(' ').next())
                    .eq(&expected)
                && expected.windows(2).all(|pair| pair[0] != pair[1])
            {
                break;
            }
            assert!(
                world.now < deadline,
                "cluster-view: n{asked} answers {replies:?} for {clients:?}"
            );
            world.run_for(Duration::from_millis(100));
        }
    }
}

/// Waits up to `timeout` for all nodes to converge. Progress in a snapshot transfer restarts the
/// timeout, up to [`LONGEST_CONVERGENCE`] times its length in total.
pub(super) fn converge(world: &mut World, timeout: Duration) {
    let began = world.now;
    let mut deadline = world.now.after(timeout);
    let end = world.now.after(timeout * LONGEST_CONVERGENCE);
    let mut received = BTreeMap::new();
    let late = world.now.after(timeout / 2);
    let mut has_looked = !world.changes_members;
    while !has_converged(world) {
        if world.now >= late && !has_looked {
            has_looked = true;
            world.wipe_stranded_members();
        }
        let states: Vec<_> =
            world.ids().iter().map(|id| world.node(*id).map(|node| node.status())).collect();
        let waiting = world.clients.iter().filter(|client| client.is_waiting());
        let waiting: Vec<_> = waiting.map(|client| client.server.0).collect();
        let why = world.is_unsettled().filter(|_| world.changes_members).unwrap_or_default();
        assert!(
            world.now < deadline,
            "convergence: not within {timeout:?}, clients wait for {waiting:?}, {why}: {states:#?}"
        );
        for (server, snapshot, bytes) in states.iter().flatten().filter_map(|one| {
            one.receiving.map(|(snapshot, bytes, _)| (one.server, snapshot, bytes))
        }) {
            let before = received.insert((server, snapshot), bytes);
            if before < Some(bytes) {
                deadline = world.now.after(timeout).min(end).max(deadline);
            }
        }
        world.run_for(Duration::from_millis(5));
    }
    world.convergence = world.convergence.max((world.now.since(began), timeout));
}

/// Waits for the writes of clients that have left. They still run, and a long script among them can
/// hold up other writes for more than the request timeout.
fn await_abandoned_writes(world: &mut World, timeout: Duration) {
    let deadline = world.now.after(timeout);
    let is_busy = |world: &World, id| world.node(id).is_some_and(|node| node.has_unrun_scripts());
    while let Some(id) = world.healthy().into_iter().find(|id| is_busy(world, *id)) {
        assert!(world.now < deadline, "convergence: n{id} does not finish its writes");
        world.run_for(Duration::from_millis(5));
    }
}

/// *bounded*: the parts of every command are freed, whatever has happened to its gateway.
fn check_uploads_freed(world: &mut World, timeout: Duration) {
    let held = |world: &World| -> Vec<_> {
        let nodes = world.healthy().into_iter().filter_map(|id| world.node(id));
        nodes
            .flat_map(|node| node.machine().store().uploads().iter().map(|it| it.head.id))
            .collect()
    };
    let (old, deadline) = (held(world), world.now.after(timeout));
    while let Some(id) = held(world).iter().find(|id| old.contains(id)) {
        assert!(world.now < deadline, "bounded: {id:?} is never freed");
        world.run_for(Duration::from_millis(100));
    }
}

/// Waits up to `timeout` for every watcher to receive all changes.
fn await_watchers(world: &mut World, timeout: Duration) {
    let deadline = world.now.after(timeout);
    loop {
        let mut revision_seen = world.watchers.iter().map(Watcher::revision_seen);
        let lacks = revision_seen
            .find(|(prefix, revision_seen)| !world.checkers.is_caught_up(prefix, *revision_seen));
        let Some((prefix, revision_seen)) = lacks else {
            return;
        };
        assert!(
            world.now < deadline,
            "convergence: a watcher of '{}' only reached {revision_seen:?}",
            prefix.escape_ascii()
        );
        world.run_for(Duration::from_millis(5));
    }
}

fn has_converged(world: &World) -> bool {
    let Some(leader) = world.leader().and_then(|id| world.node(id)) else {
        return false;
    };
    let last = leader.status().last_log_index;
    let has_all = |id: &ServerId| {
        world.node(*id).is_some_and(|node| {
            let status = node.status();
            status.last_applied == last && status.last_log_index == last && last > LogIndex::ZERO
        })
    };
    world.healthy().iter().all(has_all)
        && world.clients.iter().all(|client| !client.is_waiting())
        && (!world.changes_members || world.is_unsettled().is_none())
}

/// Writes through one node and reads all keys back from it, using a new client.
fn read_back(world: &mut World, id: ServerId, timeout: Duration) {
    let settings = world.script.settings.clone();
    let mut commands: Vec<CommandArgs> = vec![vec![b"INCR".to_vec(), b"probe".to_vec()]];
    commands.push(vec![b"GET".to_vec(), b"journal".to_vec()]);
    commands.push(vec![b"GET".to_vec(), b"blob".to_vec()]);
    let keys = shared_keys(&settings).into_iter().chain(transaction_keys(&settings));
    let keys = keys.chain(world.recorder.promised_keys());
    commands.extend(keys.map(|key| vec![b"GET".to_vec(), key]));
    let replies = ask(world, id, &commands, timeout, &mut |_| {});
    match &replies[..] {
        [Value::Integer(_), Value::Bulk(journal), ..] => world.recorder.check_journal(journal),
        [Value::Integer(_), Value::Nil, ..] => world.recorder.check_journal(b""),
        other => panic!("convergence: n{id} answers {other:?}"),
    }
}

/// Checks that a node in a healed cluster rejects no write and leaves none in doubt.
fn check_accepts_writes(world: &mut World, id: ServerId, timeout: Duration) {
    let commands: Vec<CommandArgs> = vec![vec![b"INCR".to_vec(), b"probe".to_vec()]; 9];
    let number = new_client(world);
    let deadline = world.now.after(timeout);
    let replies = ask_once(world, number, id, &commands, deadline, &mut |_| {});
    let are_done = replies.iter().all(|reply| matches!(reply, Value::Integer(_)));
    assert!(are_done && replies.len() == 9, "convergence: n{id} answers {replies:?}");
}

/// Checks that an expired key is removed from every store without any further reads or writes.
fn check_expiry(world: &mut World, timeout: Duration) {
    let Some(id) = world.leader() else { return };
    let key = b"x-unheeded";
    let words: [&[u8]; 5] = [b"SET", key, b"1", b"PX", b"100"];
    let command = words.iter().map(|word| word.to_vec()).collect();
    ask(world, id, &[command], timeout, &mut |_| {});
    let deadline = world.now.after(timeout + clocks::expiry_slack(&world.script));
    loop {
        let mut nodes = world.healthy().into_iter().filter_map(|id| Some((id, world.node(id)?)));
        let Some((id, _)) = nodes.find(|(_, node)| node.machine().store().contains(key)) else {
            return;
        };
        assert!(world.now < deadline, "convergence: n{id} still holds an expired key");
        world.run_for(Duration::from_millis(5));
    }
}

/// Checks that a write from a new client succeeds through one node. Calls `meanwhile` repeatedly
/// while waiting.
pub(super) fn write_through(
    world: &mut World,
    id: ServerId,
    timeout: Duration,
    meanwhile: &mut impl FnMut(&mut World),
) {
    let command: CommandArgs = vec![b"INCR".to_vec(), b"probe".to_vec()];
    let replies = ask(world, id, &[command], timeout, meanwhile);
    assert!(matches!(replies[..], [Value::Integer(_)]), "convergence: n{id} answers {replies:?}");
}

/// Sends commands to one node from a new client, retries transient errors, and returns the replies.
fn ask(
    world: &mut World,
    id: ServerId,
    commands: &[CommandArgs],
    timeout: Duration,
    meanwhile: &mut impl FnMut(&mut World),
) -> Vec<Value> {
    let number = new_client(world);
    let deadline = world.now.after(timeout);
    let mut replies = Vec::new();
    // Transient failures remain possible: an earlier stop request may take effect now, free space
    // is checked only once a second, and detecting a dead link may take longer than the request
    // timeout. A slow node may never finish a whole pipeline within that timeout, so the commands
    // before the first failure are not sent again.
    while replies.len() < commands.len() {
        let more = ask_once(world, number, id, &commands[replies.len()..], deadline, meanwhile);
        replies.extend(more.into_iter().take_while(|reply| !is_retryable(reply)));
        world.run_for(Duration::from_millis(1));
    }
    replies
}

pub(super) fn new_client(world: &mut World) -> usize {
    let settings = world.script.settings.clone();
    let random = world.random.clone();
    let number = world.clients.len();
    world.clients.push(Client::new(number, random, &settings));
    number
}

/// Sends commands to one node once. Returns fewer replies than commands if the connection closes.
fn ask_once(
    world: &mut World,
    client: usize,
    id: ServerId,
    commands: &[CommandArgs],
    deadline: Instant,
    meanwhile: &mut impl FnMut(&mut World),
) -> Vec<Value> {
    world.recorder.keep_replies();
    world.client_sends_commands(client, id, commands);
    while world.clients[client].is_waiting() {
        let states = || world.ids().into_iter().filter_map(|id| Some(world.node(id)?.status()));
        assert!(
            world.now < deadline,
            "convergence: n{id} does not answer: {:#?}",
            states().collect::<Vec<_>>()
        );
        meanwhile(world);
        world.run_for(Duration::from_millis(1));
    }
    assert!(world.now < deadline, "convergence: n{id} accepts no connection");
    world.recorder.take_replies(world.clients[client].connection)
}

fn is_retryable(reply: &Value) -> bool {
    let Value::Error(text) = reply else {
        return false;
    };
    ["MISCONF", "OOM", "CLUSTERDOWN", "INDOUBT", "LOADING"]
        .iter()
        .any(|code| text.starts_with(code))
}
