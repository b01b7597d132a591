//! Random mixes of demanding neighbours beside one modest client, while a majority is healthy.
//!
//! *bystander*: its small writes succeed in bounded time, and the lock that it renews is kept. When
//! the load has ended, every node serves without an operator. `SIM_SEEDS=from..to` selects other
//! seeds.

use std::time::Duration;

use raftkv::proto::reply_decoder::Value;
use raftkv::sim::script::{Kind, Settings};
use raftkv::sim::{Cluster, Connection};
use raftkv::types::{Instant, ServerId};

const TICK: Duration = Duration::from_millis(2);
const LOAD_TICKS: u64 = 4000;
const LONGEST_WRITE: Duration = Duration::from_millis(500);
const PIPELINE_BYTES: u64 = 16_000;

/// What a seed selects.
#[derive(Debug, Clone, Copy)]
struct Mix {
    nodes: u64,
    data_bytes: u64,
    value_bytes: u64,
    segment_kib: u64,
    database: u64,
    /// The load writes new keys to a full cache, instead of overwriting its keys.
    is_cache: bool,
    has_uploads: bool,
    /// Each disk has the size that the manual asks for.
    has_small_disks: bool,
    has_slow_backup: bool,
    /// A follower is away for a while, and then catches up over a link that is slower than the load.
    has_slow_follower: bool,
}

impl Mix {
    fn new(seed: u64) -> Mix {
        let mut random = Cluster::new(1, seed);
        let mut pick = |from: &[u64]| from[random.draw(from.len() as u64) as usize];
        let nodes = pick(&[1, 3, 3]);
        Mix {
            nodes,
            data_bytes: pick(&[300_000, 600_000]),
            value_bytes: pick(&[500, 4000, 16_000]),
            segment_kib: pick(&[64, 128]),
            database: pick(&[0, 3]),
            is_cache: pick(&[0, 0, 1]) > 0,
            has_uploads: pick(&[0, 0, 1]) > 0,
            has_small_disks: pick(&[0, 1, 1]) > 0,
            has_slow_backup: pick(&[0, 1, 1]) > 0,
            has_slow_follower: pick(&[0, 1]) > 0 && nodes > 1,
        }
    }
}

/// A client that sends its next pipeline some time after it has all replies to the last one.
struct Caller {
    connection: Connection,
    pause: Duration,
    sent_at: Instant,
    awaited: usize,
    replies: Vec<Value>,
}

impl Caller {
    fn new(cluster: &mut Cluster, id: ServerId, pause_ms: u64, first: &[String]) -> Caller {
        let (connection, pause) = (cluster.connect(id), Duration::from_millis(pause_ms));
        let mut caller =
            Caller { connection, pause, sent_at: Instant::ZERO, awaited: 0, replies: Vec::new() };
        caller.send(cluster, first);
        caller
    }

    fn send(&mut self, cluster: &mut Cluster, lines: &[String]) {
        cluster.send(self.connection, &lines.iter().map(String::as_str).collect::<Vec<_>>());
        (self.sent_at, self.awaited) = (cluster.now(), lines.len());
    }

    /// The replies to its last pipeline, once it is time for the next.
    fn poll(&mut self, cluster: &mut Cluster) -> Option<Vec<Value>> {
        self.replies.extend(cluster.replies(self.connection));
        let is_due = !self.is_waiting() && cluster.now().since(self.sent_at) >= self.pause;
        is_due.then(|| std::mem::take(&mut self.replies))
    }

    fn is_waiting(&self) -> bool {
        self.replies.len() < self.awaited
    }
}

struct Run {
    mix: Mix,
    cluster: Cluster,
    /// The nodes that have clients. A slow follower has none.
    healthy: Vec<ServerId>,
    written_keys: u64,
    /// How often the backup has found its snapshot gone.
    ended_backups: u64,
}

fn ok() -> Value {
    Value::Simple("OK".to_owned())
}

impl Run {
    fn new(seed: u64, mix: Mix) -> Run {
        let settings = Settings {
            nodes: mix.nodes,
            segment_kib: mix.segment_kib,
            snapshot_kib: 512,
            value_bytes: 8 + u64::from(mix.has_uploads),
            ..Cluster::calm()
        };
        let mut cluster = Cluster::with(seed, settings);
        cluster.converge(Duration::from_secs(10));
        // An unused single node stops serving when the simulated foreign cluster dials it.
        while cluster.call(ServerId(1), "SET configuration 1") != ok() {
            cluster.run_for(Duration::from_secs(1));
        }
        let (mut healthy, leader) = (cluster.ids(), cluster.leader());
        healthy.sort_by_key(|id| Some(*id) != leader);
        healthy.truncate(healthy.len() - usize::from(mix.has_slow_follower));
        for id in cluster.ids() {
            if mix.is_cache {
                cluster.set_cache(id, mix.data_bytes, &["cache:"]);
            }
            if mix.has_small_disks {
                cluster.set_disk_size(id, 3 * mix.data_bytes + 4 * mix.segment_kib * 1024);
            }
        }
        cluster.run_for(Duration::from_secs(3));
        Run { mix, cluster, healthy, written_keys: 0, ended_backups: 0 }
    }

    fn any_node(&mut self) -> ServerId {
        self.healthy[self.cluster.draw(self.healthy.len() as u64) as usize]
    }

    fn load(&mut self) -> Vec<String> {
        let Mix { data_bytes, value_bytes, is_cache, .. } = self.mix;
        // A key takes more memory than its value.
        let keys = if is_cache { u64::MAX } else { data_bytes * 7 / 8 / (value_bytes + 100) };
        let value = "v".repeat(value_bytes as usize);
        let write = |_| {
            self.written_keys += 1;
            format!("SET cache:{} {value}", self.written_keys % keys)
        };
        (0..PIPELINE_BYTES / value_bytes).map(write).collect()
    }

    fn run(&mut self) {
        let [bystander_node, load_node, backup_node] = [(); 3].map(|()| self.any_node());
        let lock = [format!("SELECT {}", self.mix.database), "SET lock me NX PX 1500".to_owned()];
        let mut bystander = Caller::new(&mut self.cluster, bystander_node, 250, &lock);
        let mut expected = vec![ok(), ok()];
        let mut load = Caller::new(&mut self.cluster, load_node, 20, &["SET cache:0 v".to_owned()]);
        let mut backup = Caller::new(&mut self.cluster, backup_node, 200, &["PING".to_owned()]);
        let (mut snapshot, mut count) = (None, 0);
        for tick in 0..LOAD_TICKS {
            self.cluster.run_for(TICK);
            self.move_slow_follower(tick);
            if let Some(replies) = bystander.poll(&mut self.cluster) {
                assert_eq!(replies, expected, "bystander: it has lost its lock or its write");
                count += 1;
                expected = vec![Value::Integer(1), Value::Integer(count)];
                let renewal = ["PEXPIRE lock 1500", "INCR visits"].map(str::to_owned);
                bystander.send(&mut self.cluster, &renewal);
            }
            let is_late = self.cluster.now().since(bystander.sent_at) > LONGEST_WRITE;
            assert!(!(is_late && bystander.is_waiting()), "bystander: its write takes too long");
            if let Some(replies) = load.poll(&mut self.cluster) {
                assert_eq!(replies.iter().find(|it| **it != ok()), None, "the load fits");
                let lines = self.load();
                load.send(&mut self.cluster, &lines);
            }
            let has_data = tick > LOAD_TICKS / 8 && self.mix.has_slow_backup;
            if has_data && let Some(replies) = backup.poll(&mut self.cluster) {
                self.ended_backups += u64::from(replies == [Value::Nil]);
                let newest = self.cluster.node(backup_node).unwrap().raft().snapshot();
                snapshot = snapshot.filter(|_| replies != [Value::Nil]).or(newest);
                let line = snapshot.map_or("RAFT SNAPSHOT".to_owned(), |(id, _)| {
                    format!("RAFT EXPORT {} {} 0 100", id.index.0, id.term.0)
                });
                backup.send(&mut self.cluster, &[line]);
            }
        }
        self.cluster.heal();
        // What is in flight on a slow link would stay slow.
        if let Some(id) = self.slow_follower() {
            self.cluster.strike(Kind::Reset, self.healthy[0].0, id.0, 0);
        }
        self.cluster.converge(Duration::from_secs(30));
        for id in self.cluster.ids() {
            assert_eq!(self.cluster.call(id, "SET afterwards 1"), ok(), "n{id}");
        }
    }

    fn slow_follower(&self) -> Option<ServerId> {
        self.cluster.ids().into_iter().find(|id| !self.healthy.contains(id))
    }

    fn move_slow_follower(&mut self, tick: u64) {
        let Some(id) = self.slow_follower() else { return };
        if tick == LOAD_TICKS / 8 {
            self.cluster.kill(id);
        } else if tick == LOAD_TICKS / 2 {
            self.cluster.strike(Kind::Slow, self.healthy[0].0, id.0, 30);
            self.cluster.start(id);
            if self.mix.is_cache {
                self.cluster.set_cache(id, self.mix.data_bytes, &["cache:"]);
            }
        }
    }
}

#[test]
fn bystander_keeps_its_lock_and_its_latency() {
    for seed in super::seeds(0..8) {
        let mix = Mix::new(seed);
        println!("seed {seed}: {mix:?}");
        Run::new(seed, mix).run();
    }
}

/// The load writes about 6 MB, which is less than the postponed threshold of two snapshots.
#[test]
fn slow_backup_is_ended_only_if_the_disk_needs_its_space() {
    for has_small_disks in [false, true] {
        let mix = Mix {
            nodes: 1,
            data_bytes: 600_000,
            is_cache: false,
            has_small_disks,
            has_slow_backup: true,
            has_slow_follower: false,
            ..Mix::new(0)
        };
        let mut run = Run::new(0, mix);
        run.run();
        assert_eq!(run.ended_backups > 0, has_small_disks);
    }
}
