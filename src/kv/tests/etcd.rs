//! etcd's key space at sizes and over times that the simulator does not reach.

use bytes::Bytes;
use raftkv_base::limits;
use raftkv_base::types::{ClusterId, CommandSet, Lineage, LogIndex, Term};
use raftkv_commands::logged::Owned;
use raftkv_commands::{HELP, TABLE};
use raftkv_etcd::messages::*;
use raftkv_etcd::{Message, Status};
use raftkv_proto::entry::{Entry, EntryKind};
use raftkv_proto::reply::Reply;

use super::bulk::run_line;
use crate::engine::work::Until;
use crate::loader::Loader;
use crate::machine::{SnapshotContext, StateMachine};
use crate::state::etcd::{Head, Position};

struct Scene {
    machine: StateMachine,
    /// The slices that the last command took.
    slices: usize,
}

fn put(key: impl Into<Bytes>, value_bytes: usize, lease: i64) -> RequestOp {
    PutRequest {
        key: key.into(),
        value: vec![b'v'; value_bytes].into(),
        lease,
        ..Default::default()
    }
    .into()
}

fn everything() -> RangeRequest {
    RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() }
}

fn delete_all(prev_kv: bool) -> TxnRequest {
    TxnRequest::of(DeleteRangeRequest { key: "\0".into(), range_end: "\0".into(), prev_kv })
}

impl Scene {
    fn new() -> Scene {
        let mut scene = Scene { machine: StateMachine::default(), slices: 0 };
        scene.machine.raise(CommandSet::NEWEST);
        scene.pass(1);
        scene
    }

    /// Applies an empty entry after some milliseconds.
    fn pass(&mut self, ms: u64) {
        let (index, time) =
            (self.machine.last_applied().next(), self.machine.store().clock().plus_ms(ms));
        self.machine.begin(&Entry {
            index,
            term: Term(1),
            time,
            kind: EntryKind::Empty,
            payload: Bytes::new(),
        });
    }

    fn settle(&mut self) {
        while self
            .machine
            .store()
            .next_deadline()
            .is_some_and(|at| at <= self.machine.store().clock())
        {
            self.pass(0);
        }
    }

    fn head(&self) -> Head {
        self.machine.store().etcd_head()
    }

    /// Runs a write in the shortest slices.
    fn write<T: Message + Default>(
        &mut self,
        name: &str,
        request: &impl Message,
    ) -> Result<T, String> {
        let words = Owned::new(&HELP, [b"ETCD", name.as_bytes(), &request.encode_to_vec()]);
        let command = TABLE.resolve(words.args()).unwrap().logged(words.args());
        let slices =
            std::iter::repeat_with(|| self.machine.execute_slice(command, Until::default()));
        let (pauses, reply) =
            slices.enumerate().find_map(|(at, reply)| Some((at, reply?))).unwrap();
        self.slices = pauses + 1;
        match reply {
            Reply::Bulk(message) => Ok(T::decode(message).unwrap()),
            Reply::Error(error) => Err(error.into_owned()),
            other => panic!("{other:?}"),
        }
    }

    fn txn(&mut self, txn: TxnRequest) -> TxnResponse {
        self.write("TXN", &txn).unwrap()
    }

    fn fill(&mut self, keys: usize, value_bytes: usize, lease: i64) {
        for first in (0..keys).step_by(100) {
            let success = (first..keys.min(first + 100))
                .map(|at| put(format!("k{at:06}"), value_bytes, lease));
            self.txn(TxnRequest { success: success.collect(), ..Default::default() });
        }
    }

    fn read(&mut self, request: RangeRequest) -> RangeResponse {
        *self.txn(TxnRequest::of(request)).responses.remove(0).response_range.unwrap()
    }

    fn compact(&mut self) {
        self.write::<()>("COMPACT", &CompactionRequest { revision: self.head().revision }).unwrap();
        self.settle();
    }

    fn changes_of(&self, revision: i64) -> usize {
        let changes = self.machine.store().etcd_changes(Position::start_of(revision));
        changes.take_while(|(at, _)| at.revision == revision).count()
    }

    fn reload(&mut self) {
        let (mut file, mut loader) = (Vec::new(), Loader::new());
        let context = SnapshotContext {
            cluster: ClusterId(1),
            membership_index: LogIndex(0),
            membership: Bytes::new(),
        };
        self.machine.begin_snapshot(context, &mut file);
        while self.machine.snapshot_slice(1 << 20, &mut file).is_none() {}
        loader.feed(&file).unwrap();
        self.machine = loader.finish().unwrap().1;
    }
}

#[test]
fn a_large_lease_ends_over_many_entries_but_in_one_revision() {
    for is_overtaken in [false, true] {
        let scene = &mut Scene::new();
        scene.write::<()>("GRANT", &LeaseGrantRequest { ttl: 2, id: -7 }).unwrap();
        scene.fill(5000, 1, -7);
        let before = scene.head().revision;
        (0..40).for_each(|_| scene.pass(50));
        scene.pass(0);
        assert_eq!(
            (scene.head().revision, scene.changes_of(before + 1)),
            (before, 2 * limits::EXPIRE_KEYS)
        );
        scene.reload();
        if is_overtaken {
            let response = scene.txn(TxnRequest::of(put("k000000", 1, 0)));
            assert_eq!(response.header, ResponseHeader::at(before + 2));
        }
        scene.settle();
        assert_eq!(scene.changes_of(before + 1), 5000);
        assert_eq!(scene.read(everything()).count, i64::from(is_overtaken));
        assert_eq!(scene.machine.store().next_deadline(), None);
    }
}

#[test]
fn long_comparisons_deletions_and_revocations_pause() {
    let scene = &mut Scene::new();
    scene.write::<()>("GRANT", &LeaseGrantRequest { ttl: 60, id: 1 }).unwrap();
    scene.fill(30_000, 1, 0);
    for (lease, succeeded) in [(1, false), (0, true)] {
        let compare = Compare {
            key: "k".into(),
            range_end: "l".into(),
            target: compare_target::LEASE,
            lease,
            ..Default::default()
        };
        assert_eq!(
            scene.txn(TxnRequest { compare: vec![compare], ..Default::default() }).succeeded,
            succeeded
        );
    }
    assert!(scene.slices > 2);
    let deleted = scene.txn(delete_all(true)).responses.remove(0).response_delete_range.unwrap();
    assert_eq!((deleted.deleted, deleted.prev_kvs.len()), (30_000, 30_000));
    assert!(scene.slices > 20 && scene.changes_of(scene.head().revision) == 30_000);
    scene.fill(3000, 1, 1);
    scene.write::<()>("REVOKE", &LeaseRequest { id: 1, keys: false }).unwrap();
    assert!(scene.slices > 20 && scene.changes_of(scene.head().revision) == 3000);
}

#[test]
fn compaction_frees_all_that_it_may() {
    let scene = &mut Scene::new();
    (0..3).for_each(|_| scene.fill(1000, 1000, 0));
    let full = scene.head();
    scene.txn(delete_all(false));
    scene.compact();
    // Watches can still start with the deletions, which are in the compacted revision.
    assert_eq!(scene.changes_of(scene.head().revision), 1000);
    assert!(scene.head().bytes < full.live_bytes / 5);
    scene.txn(TxnRequest::of(put("a", 1, 0)));
    scene.compact();
    let (head, store) = (scene.head(), scene.machine.store());
    assert!(head.keys == 1 && head.bytes < 200 && store.used_bytes() < 500, "{head:?}");
}

#[test]
fn history_is_kept_for_ten_minutes_while_memory_allows() {
    let scene = &mut Scene::new();
    scene.machine.store.memory_limit = 16 << 20;
    // One revision a second: ten minutes take about a sixth of the limit.
    for _ in 0..3600 {
        scene.pass(1000);
        scene.txn(TxnRequest::of(put("a", 4000, 0)));
        let Head { revision, compacted, .. } = scene.head();
        assert!(
            compacted < 0 || (600..=700).contains(&(revision - compacted)),
            "{revision} {compacted}"
        );
    }
    assert!(scene.head().compacted > 2900);
    for _ in 0..3000 {
        scene.pass(0);
        scene.txn(TxnRequest::of(put("a", 40_000, 0)));
        assert!(scene.machine.store().used_bytes() < 5 << 20);
    }
    assert!(scene.head().revision - scene.head().compacted > 50);
}

#[test]
fn a_transaction_that_would_return_too_much_changes_nothing() {
    let scene = &mut Scene::new();
    for key in ["old", "new"] {
        let mut success = vec![RangeRequest { key: key.into(), ..Default::default() }.into(); 100];
        success.insert(0, put("new", 1 << 20, 0));
        scene.txn(TxnRequest::of(put("old", 1 << 20, 0)));
        let before = scene.head();
        let outcome = scene.write::<()>("TXN", &TxnRequest { success, ..Default::default() });
        assert_eq!((outcome, scene.head()), (Err(Status::RESPONSE_TOO_LARGE.reply()), before));
    }
}

#[test]
fn the_deepest_transaction_has_a_response_that_decodes() {
    let nested =
        |depth| (1..depth).fold(TxnRequest::of(put("a", 1, 0)), |inner, _| TxnRequest::of(inner));
    let scene = &mut Scene::new();
    assert!(scene.txn(nested(limits::ETCD_DEPTH)).succeeded);
    for depth in [limits::ETCD_DEPTH + 1, 49] {
        assert_eq!(
            scene.write::<()>("TXN", &nested(depth)),
            Err(Status::TOO_MANY_OPERATIONS.reply())
        );
    }
}

#[test]
fn a_sorted_range_keeps_only_what_its_limit_needs() {
    let scene = &mut Scene::new();
    scene.fill(8000, 10_000, 0);
    let (sort_order, sort_target) = (sort_order::DESCEND, sort_target::CREATE);
    let response = scene.read(RangeRequest { sort_order, sort_target, limit: 2, ..everything() });
    assert!(response.kvs.iter().map(|kv| &kv.key).eq(["k007900", "k007901"]) && response.more);
}

#[test]
fn keys_keep_their_order_and_bytes_through_a_flush_and_a_snapshot() {
    let scene = &mut Scene::new();
    let keys = [
        vec![0],
        vec![0, 0],
        vec![0; limits::KEY_BYTES],
        vec![0, 1],
        vec![0, 255],
        vec![1],
        vec![255; 9],
    ];
    for key in keys.iter().rev() {
        scene.txn(TxnRequest::of(put(key.clone(), 1, 0)));
    }
    for flush in ["FLUSHALL", "FLUSHDB"] {
        (0..1000).for_each(|at| {
            _ = run_line(&mut scene.machine, &format!("RPUSH list{} {at}", at % 600))
        });
        run_line(&mut scene.machine, flush);
        assert_eq!(run_line(&mut scene.machine, "DBSIZE"), Reply::Integer(0));
        scene.reload();
        assert!(
            scene
                .read(everything())
                .kvs
                .iter()
                .map(|kv| &kv.key[..])
                .eq(keys.iter().map(Vec::as_slice))
        );
    }
}

#[test]
fn each_copy_of_a_cluster_skips_its_origins_revisions() {
    const YEAR_2030_MS: u64 = 1_893_456_000_000;
    let revisions = [(0, true), (1000, true), (2000, false)].map(|(later_ms, is_used)| {
        let scene = &mut Scene::new();
        if is_used {
            scene.fill(1, 1, 0);
        }
        scene.machine.store.note_lineage(Lineage(u64::MAX));
        scene.pass(YEAR_2030_MS + later_ms);
        assert_eq!(scene.head().compacted > 2, is_used);
        assert_eq!(scene.read(everything()).count, i64::from(is_used));
        assert_eq!(scene.head().compacted, scene.head().revision);
        scene.head().revision
    });
    assert!(revisions.is_sorted_by(|a, b| a < b) && revisions[2] < 10i64.pow(14), "{revisions:?}");
}
