//! Demanding and careless clients for the mixes in `bystanders.rs`.
//!
//! Their sizes are meant for a run with small size limits, in which 4 KiB stand for 1 MiB.

use std::time::Duration;

use raftkv_base::types::{Instant, ServerId};
use raftkv_proto::reply_decoder::Value;
use raftkv_sim::{Cluster, Connection};

/// Stands for a value of 37 MiB.
pub const LARGE_BYTES: usize = 150_000;
/// Stands for a value of 5 MiB, which the limits on ordinary output apply to.
const MEDIUM_BYTES: usize = 20_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Habit {
    /// It writes a large value and reads it back.
    WritesLarge,
    /// It disconnects at any stage of such a write or read.
    Deserts,
    /// It asks for many values and does not read them.
    IgnoresReplies,
    /// It subscribes, or watches, and does not read.
    IgnoresPushes,
    /// It publishes messages of all sizes.
    Publishes,
    /// It pipelines a large read between two writes, so that a proxy's session caches the reply.
    ReadsBetweenWrites,
    /// It pushes and pops large elements.
    Queues,
    /// It runs a script whose outcome takes several entries, or pipelines many short ones.
    RunsScripts,
    /// It pauses the writes of its node for a moment.
    Pauses,
}

impl Habit {
    pub const ALL: [Habit; 9] = [
        Habit::WritesLarge,
        Habit::Deserts,
        Habit::IgnoresReplies,
        Habit::IgnoresPushes,
        Habit::Publishes,
        Habit::ReadsBetweenWrites,
        Habit::Queues,
        Habit::RunsScripts,
        Habit::Pauses,
    ];

    /// How many such clients a mix has. Those that do not read exceed the buffer budget together.
    pub fn clients(self) -> usize {
        if self.reads() { 1 } else { 8 }
    }

    pub fn reads(self) -> bool {
        !matches!(self, Habit::IgnoresReplies | Habit::IgnoresPushes)
    }

    fn pipeline(self, cluster: &mut Cluster) -> Vec<String> {
        let (large, medium) = (|| "L".repeat(LARGE_BYTES), || "M".repeat(MEDIUM_BYTES));
        match self {
            Habit::WritesLarge | Habit::Deserts => {
                // The same value again would be refused as the resend of a write that was given up.
                let value = format!("{:020}{}", cluster.now().0, &large()[20..]);
                vec![format!("SET cache:large {value}"), "GET cache:large".to_owned()]
            }
            Habit::IgnoresReplies => {
                // A read between writes is in the log before the client can be paused.
                let read = ["INCR cache:count", "GET cache:medium", "GET cache:large"];
                let reads = read.into_iter().cycle().take(30).map(str::to_owned);
                [format!("SET cache:medium {}", medium())].into_iter().chain(reads).collect()
            }
            Habit::IgnoresPushes => {
                let commands = ["SUBSCRIBE news", "KWATCH cache:"];
                vec![commands[cluster.draw(2) as usize].to_owned()]
            }
            Habit::Publishes => {
                let message = if cluster.draw(3) == 0 { large() } else { medium() };
                vec![format!("PUBLISH news {message}")]
            }
            Habit::ReadsBetweenWrites => vec![
                format!("SET cache:item {}", "i".repeat(4096)),
                format!("MGET{}", " cache:item".repeat(20)),
                "INCR cache:count".to_owned(),
            ],
            Habit::Queues => {
                vec![format!("RPUSH cache:jobs {}", large()), "LPOP cache:jobs".to_owned()]
            }
            Habit::RunsScripts if cluster.draw(2) == 0 => {
                let script = "EVAL redis.call('SET','cache:scripted',string.rep('s',1000)) 0";
                vec![script.to_owned(); 400]
            }
            // The outcome of each of these exceeds a part.
            Habit::RunsScripts if cluster.draw(2) == 0 => {
                let script = "EVAL redis.call('SET','cache:scripted',string.rep('s',2000)) 0";
                vec![script.to_owned(); 200]
            }
            Habit::RunsScripts => {
                let body = "redis.call('SET','cache:scripted:'..i,string.rep('s',900))";
                vec![format!("EVAL for\ti=1,20\tdo\t{body}\tend 0")]
            }
            Habit::Pauses => vec!["CLIENT PAUSE 100 WRITE".to_owned()],
        }
    }
}

pub struct Neighbour {
    pub habit: Habit,
    connection: Connection,
    database: u64,
    awaited: usize,
    /// When it sends its next pipeline, if it has all replies or does not wait for them.
    due_at: Instant,
}

impl Neighbour {
    pub fn new(cluster: &mut Cluster, habit: Habit, route: ServerId, database: u64) -> Neighbour {
        let connection = cluster.connect(route);
        Neighbour { habit, connection, database, awaited: 0, due_at: Instant::ZERO }
    }

    /// Whether the cluster owes it a reply.
    pub fn is_waiting(&self) -> bool {
        self.awaited > 0 && self.habit.reads() && self.habit != Habit::Deserts
    }

    /// Collects replies, which may be errors only with the `expected` texts.
    pub fn receive(&mut self, cluster: &mut Cluster, expected: &[&str]) {
        for reply in cluster.replies(self.connection) {
            self.awaited = self.awaited.saturating_sub(1);
            if let Value::Error(text) = reply
                && self.habit.reads()
            {
                let is_expected = expected.iter().any(|it| text.contains(it));
                assert!(is_expected, "bystander: a client that {:?} gets {text}", self.habit);
            }
        }
        let is_cut_off = self.is_waiting() && !cluster.is_connected(self.connection);
        assert!(!is_cut_off, "bystander: a client that {:?} is disconnected", self.habit);
    }

    pub fn act(&mut self, cluster: &mut Cluster) {
        if cluster.now() < self.due_at || self.is_waiting() {
            return;
        }
        if self.habit == Habit::Deserts || !self.habit.reads() {
            self.leave(cluster);
        }
        let mut lines = vec![format!("SELECT {}", self.database)];
        lines.extend(self.habit.pipeline(cluster));
        if self.habit == Habit::Deserts && cluster.draw(3) == 0 {
            let bytes = 1 + cluster.draw(LARGE_BYTES as u64) as usize;
            cluster.send_start(self.connection, &lines[1], bytes);
        } else {
            cluster.send(self.connection, &lines.iter().map(String::as_str).collect::<Vec<_>>());
        }
        if !self.habit.reads() {
            cluster.set_reading(self.connection, false);
        }
        let pause_ms = match self.habit {
            // Short and long times are equally likely, to reach every stage of the transfer.
            Habit::Deserts => 1 << cluster.draw(10),
            _ if self.habit.reads() => 500 + cluster.draw(1000),
            _ => 2000 + cluster.draw(2000),
        };
        self.awaited = lines.len();
        self.due_at = cluster.now().after(Duration::from_millis(pause_ms));
    }

    pub fn leave(&mut self, cluster: &mut Cluster) {
        cluster.set_reading(self.connection, true);
        cluster.disconnect(self.connection);
    }
}
