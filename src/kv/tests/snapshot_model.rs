//! Tests snapshots against a replay of the log. Whatever happens while a snapshot is taken, it must
//! equal the state at its index, record by record.

use bytes::Bytes;
use proptest::prelude::*;
use raftkv_base::limits;
use raftkv_base::types::{
    BatchSeq, Boot, ClusterId, ClusterTime, Incarnation, LogIndex, ServerId, SnapshotId, Term,
};
use raftkv_commands::TABLE;
use raftkv_commands::data::session;
use raftkv_commands::logged::Logged;
use raftkv_proto::args::{Args, push_arg};
use raftkv_proto::batch::BatchCommand;
use raftkv_proto::entry::{Entry, EntryKind};
use raftkv_proto::message::{BatchId, GatewayId};
use raftkv_proto::snapshot::{SnapshotFault, SnapshotHeader};

use crate::loader::Loader;
use crate::machine::{SnapshotContext, StateMachine};
use crate::state::dedup::Verdict;

type Argv = Vec<Vec<u8>>;

/// A log entry and its decoded batch.
#[derive(Clone, Debug)]
struct Applied {
    entry: Entry,
    batch: Option<(BatchId, Vec<Argv>)>,
}

fn argv(text: &[&str]) -> Argv {
    text.iter().map(|arg| arg.as_bytes().to_vec()).collect()
}

fn gateway(server: u64) -> GatewayId {
    GatewayId {
        server: ServerId(server),
        incarnation: Incarnation(server * 11),
        admitted: LogIndex(1),
    }
}

/// A growing log, the state machine that applies it, and the snapshot in progress.
#[derive(Default)]
struct Fixture {
    log: Vec<Applied>,
    machine: StateMachine,
    clock_ms: u64,
    next_seq: u64,
    taken: Option<(SnapshotId, Vec<u8>)>,
    finished: usize,
}

impl Fixture {
    fn bootstrapped() -> Fixture {
        let mut fixture = Fixture::default();
        fixture.append(EntryKind::Membership, None);
        fixture
    }

    fn append(&mut self, kind: EntryKind, commands: Option<Vec<Argv>>) {
        let batch = commands.map(|commands| {
            self.next_seq += 1;
            let seq = BatchSeq(self.next_seq);
            (BatchId { gateway: gateway(1), epoch: Boot(1), seq }, commands)
        });
        let index = self.log.len() as u64 + 1;
        let entry = Entry {
            index: LogIndex(index),
            term: Term(1 + index / 7),
            time: ClusterTime(self.clock_ms),
            kind,
            payload: Bytes::from(
                batch.as_ref().map_or(Vec::new(), |(_, all)| all.concat().concat()),
            ),
        };
        let applied = Applied { entry, batch };
        apply(&mut self.machine, &applied);
        self.log.push(applied);
    }

    fn batch(&mut self, commands: Vec<Argv>) {
        self.append(EntryKind::Batch, Some(commands));
    }

    fn begin(&mut self) {
        let mut file = Vec::new();
        let id = self.machine.begin_snapshot(context(), &mut file);
        let last = &self.log.last().expect("the log is not empty").entry;
        assert_eq!(id, SnapshotId { index: last.index, term: last.term });
        self.taken = Some((id, file));
    }

    /// Takes one slice. After the last one, compares the file with a replay.
    fn slice(&mut self, max_bytes: usize) -> bool {
        let (id, file) = self.taken.as_mut().expect("a snapshot was started");
        let before = self.machine.snapshot_progress().expect("a snapshot is in progress");
        assert_eq!((before.id, before.bytes), (*id, file.len() as u64));
        let Some(end) = self.machine.snapshot_slice(max_bytes, file) else {
            let after =
                self.machine.snapshot_progress().expect("the snapshot is still in progress");
            assert_eq!(after.total_records, before.total_records);
            assert!(after.records <= after.total_records && after.bytes == file.len() as u64);
            return false;
        };
        assert_eq!((end.records, end.bytes), (before.total_records, file.len() as u64));
        assert_eq!(self.machine.snapshot_progress(), None);
        self.check();
        true
    }

    fn check(&mut self) {
        let (id, file) = self.taken.take().expect("a snapshot was just taken");
        let mut replayed = StateMachine::default();
        let applied = id.index.0 as usize;
        self.log[..applied].iter().for_each(|applied| apply(&mut replayed, applied));

        // 1. The loaded state equals a replay up to the snapshot's index.
        let (header, mut loaded) = load(&file, 1 + applied * 7919 % 5000);
        assert_eq!((header.id, header.digest), (id, replayed.digest()));
        assert_same(&loaded, &replayed);
        // 2. Snapshots of both are byte-identical, including expired records.
        let second = whole_snapshot(&mut loaded);
        assert_eq!(second, whole_snapshot(&mut replayed));
        assert_same(&load(&second, second.len()).1, &replayed);
        // 3. Applying the rest of the log gives the same state as the original machine.
        for applied in &self.log[applied..] {
            apply(&mut loaded, applied);
        }
        assert_same(&loaded, &self.machine);
        self.finished += 1;
    }
}

pub(super) fn context() -> SnapshotContext {
    SnapshotContext {
        cluster: ClusterId(7),
        membership_index: LogIndex(1),
        membership: Bytes::from_static(b"a membership"),
    }
}

fn apply(machine: &mut StateMachine, applied: &Applied) {
    machine.begin(&applied.entry);
    if applied.entry.kind == EntryKind::Membership {
        // Use a new gateway each time, so that its row differs from those of older memberships.
        machine.set_members([gateway(1), gateway(1 + applied.entry.index.0)].into_iter());
    }
    let Some((id, commands)) = &applied.batch else {
        return;
    };
    assert_eq!(machine.admit(*id), Verdict::Apply);
    for argv in commands {
        let mut encoded = Vec::new();
        argv.iter().for_each(|arg| push_arg(&mut encoded, arg));
        let args = Args::checked(argv.len() as u32, &encoded).expect("just encoded");
        if let Some((mark, args)) = session::parse_do(args) {
            let spec = TABLE.resolve(args).expect("the command exists");
            let marked = Logged::InSession { mark, inner: BatchCommand { code: spec.code, args } }
                .encode(&TABLE);
            machine.execute(marked.logged());
            continue;
        }
        let spec = TABLE.resolve(args).expect("the command exists");
        machine.execute(BatchCommand { code: spec.code, args });
    }
}

pub(super) fn load(file: &[u8], chunk_bytes: usize) -> (SnapshotHeader, StateMachine) {
    let mut loader = Loader::new();
    file.chunks(chunk_bytes).for_each(|chunk| loader.feed(chunk).expect("just written"));
    loader.finish().expect("the file is complete")
}

pub(super) fn whole_snapshot(machine: &mut StateMachine) -> Vec<u8> {
    let mut file = Vec::new();
    machine.begin_snapshot(context(), &mut file);
    while machine.snapshot_slice(usize::MAX, &mut file).is_none() {}
    file
}

fn assert_same(one: &StateMachine, other: &StateMachine) {
    assert_eq!((one.last_applied(), one.digest()), (other.last_applied(), other.digest()));
    let figures = |machine: &StateMachine| {
        let store = machine.store();
        let times = (store.clock(), store.next_deadline());
        (times, store.revision(), store.stored(), store.expiring(), store.used_bytes())
    };
    assert_eq!(figures(one), figures(other));
    assert!(one.store().iter_from(b"").eq(other.store().iter_from(b"")));
    assert_eq!(one.store().sessions(), other.store().sessions());
    assert_eq!(one.store().leases(), other.store().leases());
}

#[derive(Clone, Debug)]
enum Step {
    Batch(Vec<Argv>),
    AdvanceClock(u64),
    Membership,
    Begin,
    Slice(usize),
    Abandon,
}

fn command() -> impl Strategy<Value = Argv> {
    let key = || (0_u8..14).prop_map(|key| format!("key:{key}"));
    let value = prop_oneof![
        20 => (0_usize..40).prop_map(|length| "v".repeat(length)),
        4 => Just("w".repeat(2000)),
        1 => Just("V".repeat(limits::SNAPSHOT_BLOCK_BYTES + 1)),
    ];
    let ms = || prop::sample::select(vec!["1", "30", "60", "100"]);
    prop_oneof![
        6 => (key(), value).prop_map(|(key, value)| argv(&["set", &key, &value])),
        4 => (key(), ms()).prop_map(|(key, ms)| argv(&["set", &key, "mortal", "px", ms])),
        4 => (key(), "[a-z]{0,9}").prop_map(|(key, tail)| argv(&["append", &key, &tail])),
        3 => (key(), prop::sample::select(vec!["0", "5", "2500"])).prop_map(|(key, offset)| {
            argv(&["setrange", &key, offset, "patch"])
        }),
        4 => (key(), ms()).prop_map(|(key, ms)| argv(&["pexpire", &key, ms])),
        1 => key().prop_map(|key| argv(&["pexpire", &key, "-1"])),
        2 => key().prop_map(|key| argv(&["persist", &key])),
        4 => key().prop_map(|key| argv(&["del", &key])),
        2 => key().prop_map(|key| argv(&["incr", &key])),
        1 => Just(argv(&["flushall"])),
        1 => Just(argv(&["session", "open"])),
        // A session's ID is a revision, so some of these IDs exist.
        4 => (1_u8..12, 1_u8..5, 1_u8..5, key()).prop_map(|(session, number, awaited, key)| {
            let [session, number, awaited] = [session, number, awaited].map(|n| n.to_string());
            argv(&["session", "do", &session, &number, &awaited, "append", &key, "s"])
        }),
        1 => (1_u8..12).prop_map(|session| argv(&["session", "close", &session.to_string()])),
        2 => (1_u8..4, ms()).prop_map(|(lease, ms)| {
            argv(&["lease", "grant", ms, &lease.to_string()])
        }),
        4 => (key(), 1_u8..4).prop_map(|(key, lease)| {
            argv(&["set", &key, "leased", "lease", &lease.to_string()])
        }),
        1 => (1_u8..4).prop_map(|lease| argv(&["lease", "keepalive", &lease.to_string()])),
        1 => (1_u8..4).prop_map(|lease| argv(&["lease", "revoke", &lease.to_string()])),
    ]
}

/// More keys with one deadline than one entry removes, so that expired keys stay stored.
fn expiring_keys() -> Vec<Argv> {
    let key = |n| argv(&["set", &format!("crowd:{n}"), "", "px", "40"]);
    (0..limits::EXPIRE_KEYS + 20).map(key).collect()
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        12 => prop::collection::vec(command(), 0..5).prop_map(Step::Batch),
        1 => Just(Step::Batch(expiring_keys())),
        3 => (0_u64..50).prop_map(Step::AdvanceClock),
        1 => Just(Step::Membership),
        4 => Just(Step::Begin),
        9 => prop::sample::select(vec![1, 60, 200, 30_000]).prop_map(Step::Slice),
        1 => Just(Step::Abandon),
    ]
}

fn run(steps: Vec<Step>) -> Fixture {
    let mut fixture = Fixture::bootstrapped();
    for step in steps {
        match step {
            Step::Batch(commands) => fixture.batch(commands),
            Step::Membership => fixture.append(EntryKind::Membership, None),
            Step::AdvanceClock(ms) => {
                fixture.clock_ms += ms;
                fixture.append(EntryKind::Empty, None);
            }
            Step::Begin if fixture.taken.is_none() => fixture.begin(),
            Step::Slice(max_bytes) if fixture.taken.is_some() => {
                fixture.slice(max_bytes);
            }
            Step::Abandon => {
                fixture.machine.abandon_snapshot();
                fixture.taken = None;
            }
            Step::Begin | Step::Slice(_) => {}
        }
    }
    while fixture.taken.is_some() {
        fixture.slice(100);
    }
    fixture
}

proptest! {
    #[test]
    fn snapshot_is_the_state_at_its_index(
        before in prop::collection::vec(step(), 0..30),
        during in prop::collection::vec(step(), 0..60),
    ) {
        let steps = [before, vec![Step::Begin], during].concat();
        run(steps);
    }
}

/// A state machine with `count` keys, whose key order is their numeric order.
fn filled(count: usize) -> Fixture {
    let mut fixture = Fixture::bootstrapped();
    let key = |n| argv(&["set", &format!("key:{n:04}"), &format!("value {n}"), "px", "1000"]);
    fixture.batch((0..count).map(key).collect());
    fixture
}

fn finish(fixture: &mut Fixture) -> usize {
    (1..).find(|_| fixture.slice(64)).expect("the snapshot finishes")
}

#[test]
fn snapshot_slice_writes_old_values_once_whatever_happens_to_a_key() {
    let changes: [&[&[&str]]; 11] = [
        &[&["set", "key:0050", "new"]],
        &[&["append", "key:0050", " tail"]],
        &[&["setrange", "key:0050", "3", "patch"], &["setbit", "key:0050", "9", "1"]],
        &[&["append", "key:0050", "x"], &["setrange", "key:0050", "1", "p"]],
        &[&["pexpire", "key:0050", "5"]],
        &[&["pexpire", "key:0050", "-5"]],
        &[&["persist", "key:0050"], &["append", "key:0050", "x"], &["del", "key:0050"]],
        &[&["append", "key:0050", "x"], &["set", "key:0050", "new"], &["del", "key:0050"]],
        &[&["del", "key:0050"], &["set", "key:0050", "again"], &["append", "key:0050", "x"]],
        &[&["append", "key:0050", "x"], &["flushall"], &["set", "key:0050", "anew"]],
        &[&["flushall"], &["set", "key:0050", "anew"], &["append", "key:0050", "x"], &["flushall"]],
    ];
    let large = "x".repeat(3000);
    for change in changes {
        // Put the cursor before and after the key. Use a small value, which is copied on an
        // in-place change, and a large one, which is not.
        for (slices, value) in [(3, "small"), (70, "small"), (3, &large), (70, &large)] {
            let mut fixture = filled(100);
            fixture.batch(vec![argv(&["set", "key:0050", value, "px", "1000"])]);
            fixture.begin();
            (0..slices).for_each(|_| assert!(!fixture.slice(1)));
            change.iter().for_each(|command| fixture.batch(vec![argv(command)]));
            finish(&mut fixture);
            assert_eq!(fixture.finished, 1, "{change:?} after {slices} slices");
        }
    }
}

#[test]
fn snapshot_includes_keys_that_expire_while_it_is_taken() {
    let mut fixture = filled(100);
    fixture.begin();
    (0..10).for_each(|_| assert!(!fixture.slice(1)));
    fixture.clock_ms += 5000;
    fixture.append(EntryKind::Empty, None);
    assert_eq!(fixture.machine.store().stored(), 0, "all were removed");
    let backlog =
        fixture.machine.snapshot_progress().expect("a snapshot is in progress").backlog_bytes;
    assert!(backlog > 90 * 10, "unwritten records are queued: {backlog}");
    finish(&mut fixture);
    assert_eq!(fixture.finished, 1);
}

#[test]
fn snapshot_slice_keeps_no_copy_of_a_large_value_that_grows_or_gets_a_deadline() {
    let mut fixture = Fixture::bootstrapped();
    let large = "x".repeat(1024 * 1024);
    let key = |n| argv(&["set", &format!("key:{n}"), &large]);
    fixture.batch((0..8).map(key).collect());
    fixture.begin();
    for n in 0..8 {
        fixture.batch(vec![argv(&["append", &format!("key:{n}"), "tail"])]);
        fixture.batch(vec![argv(&["pexpire", &format!("key:{n}"), "10"])]);
    }
    let backlog =
        fixture.machine.snapshot_progress().expect("a snapshot is in progress").backlog_bytes;
    assert_eq!(backlog, 0);
    // Removed values are queued, but take no more memory than before.
    fixture.batch(vec![argv(&["set", "key:7", "small"])]);
    fixture.batch(vec![argv(&["del", "key:6"])]);
    let backlog =
        fixture.machine.snapshot_progress().expect("a snapshot is in progress").backlog_bytes;
    assert!((2 << 20..(2 << 20) + 2000).contains(&backlog), "{backlog}");
    fixture.slice(1);
    fixture.slice(1);
    let backlog =
        fixture.machine.snapshot_progress().expect("a snapshot is in progress").backlog_bytes;
    assert_eq!(backlog, 0, "the next slices wrote it first");
    finish(&mut fixture);
    assert_eq!(fixture.finished, 1);
}

#[test]
fn snapshot_slice_is_bounded_by_bytes_and_by_keys() {
    let mut fixture = filled(3 * limits::SNAPSHOT_SLICE_KEYS);
    fixture.begin();
    let records =
        |fixture: &Fixture| fixture.machine.snapshot_progress().map(|progress| progress.records);
    assert!(!fixture.slice(usize::MAX));
    assert_eq!(records(&fixture), Some(limits::SNAPSHOT_SLICE_KEYS as u64));
    // The cursor skips changed keys, but they count towards the limit, as do queued records.
    let key = |n| argv(&["set", &format!("key:{n:04}"), "new"]);
    fixture.batch((0..3 * limits::SNAPSHOT_SLICE_KEYS).map(key).collect());
    assert!(!fixture.slice(100 * limits::SNAPSHOT_SLICE_KEYS));
    assert_eq!(records(&fixture), Some(2 * limits::SNAPSHOT_SLICE_KEYS as u64));
    fixture.batch(vec![argv(&["flushall"])]);
    assert!(!fixture.slice(usize::MAX));
    assert_eq!(records(&fixture), Some(3 * limits::SNAPSHOT_SLICE_KEYS as u64));
    assert_eq!(finish(&mut fixture), 4, "the cleared store is freed in slices");
}

#[test]
fn snapshot_has_sessions_and_leases_as_they_were_when_it_began() {
    let mut fixture = filled(100);
    fixture.batch(vec![argv(&["session", "open"])]);
    let id = fixture.machine.store().revision().0.to_string();
    let session = |number: &str| argv(&["session", "do", &id, number, "1", "incr", "counter"]);
    fixture.batch(vec![session("1"), argv(&["lease", "grant", "500", "9"])]);
    fixture.batch(vec![argv(&["set", "key:0050", "leased", "lease", "9"])]);
    fixture.begin();
    fixture.batch(vec![session("2"), session("1"), argv(&["session", "close", &id])]);
    fixture.batch(vec![argv(&["set", "key:0050", "free"]), argv(&["lease", "revoke", "9"])]);
    fixture.clock_ms += 400;
    fixture.append(EntryKind::Empty, None);
    assert!(fixture.machine.store().sessions().is_empty());
    finish(&mut fixture);
    assert_eq!(fixture.finished, 1);
}

#[test]
fn snapshot_of_an_empty_store_is_valid() {
    let mut machine = StateMachine::default();
    let file = whole_snapshot(&mut machine);
    assert_same(&load(&file, 1).1, &StateMachine::default());
}

#[test]
fn loader_rejects_duplicate_keys_and_truncated_files() {
    use raftkv_base::types::Revision;
    use raftkv_proto::snapshot::{BLOCK_HEADER_BYTES, SnapshotRecord};
    use raftkv_proto::snapshot_encoder::SnapshotEncoder;

    let mut fixture = filled(3);
    let file = whole_snapshot(&mut fixture.machine);
    let (header, _) = load(&file, file.len());
    let mut twice = Vec::new();
    let mut encoder = SnapshotEncoder::new(&header, &mut twice);
    let start = encoder.bytes();
    let (key, revision, deadline, is_early) = (b"a", Revision(1), None, false);
    let mut first_bytes = 0;
    for value in [b"1", b"2"] {
        let record = SnapshotRecord { key, value, revision, deadline, is_early };
        encoder.record(record, &mut twice);
        first_bytes = record.encoded_len();
    }
    encoder.finish(&mut twice);
    let error = Loader::new().feed(&twice).expect_err("duplicate key");
    let second = start + (BLOCK_HEADER_BYTES + first_bytes) as u64;
    assert_eq!((error.offset, error.fault), (second, SnapshotFault::DuplicateKey));

    // The decoder does not track early keys, so the loader must detect this duplicate.
    let mut twice = Vec::new();
    let mut encoder = SnapshotEncoder::new(&header, &mut twice);
    let record = SnapshotRecord { key, value: b"1", revision, deadline, is_early };
    encoder.record(SnapshotRecord { key: b"b", is_early: true, ..record }, &mut twice);
    encoder.record(record, &mut twice);
    encoder.record(SnapshotRecord { key: b"b", ..record }, &mut twice);
    encoder.finish(&mut twice);
    let error = Loader::new().feed(&twice).expect_err("duplicate key");
    let third = start + (BLOCK_HEADER_BYTES + 2 * first_bytes) as u64;
    assert_eq!((error.offset, error.fault), (third, SnapshotFault::DuplicateKey));

    let mut loader = Loader::new();
    loader.feed(&file[..file.len() - 1]).expect("a prefix is valid");
    assert_eq!(loader.finish().expect_err("truncated file").fault, SnapshotFault::Cut);
}

#[test]
fn digest_distinguishes_entries_results_and_order() {
    let digest = |commands: &[&[&str]]| {
        let mut fixture = Fixture::bootstrapped();
        commands.iter().for_each(|command| fixture.batch(vec![argv(command)]));
        fixture.machine.digest()
    };
    let digests = [
        digest(&[]),
        digest(&[&["set", "a", "1"]]),
        digest(&[&["set", "a", "12"]]),
        digest(&[&["set", "a", "1"], &["del", "a"]]),
        digest(&[&["del", "a"], &["set", "a", "1"]]),
        digest(&[&["set", "a", "1"], &["flushall"]]),
    ];
    for (at, digest) in digests.iter().enumerate() {
        assert!(!digests[..at].contains(digest), "{digests:x?}");
    }
}
