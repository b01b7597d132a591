//! Commands that change much of a large collection, with the bulk edits of the newest command set
//! and with the single edits of the previous one.

use raftkv_base::types::{ClusterTime, CommandSet, Term};
use raftkv_commands::TABLE;
use raftkv_proto::args::{Args, push_arg};
use raftkv_proto::batch::BatchCommand;
use raftkv_proto::entry::{Entry, EntryKind};
use raftkv_proto::rdb;
use raftkv_proto::reply::{Protocol, Reply};

use crate::HANDLERS;
use crate::dispatch::{Executor, ReadContext};
use crate::engine::work::Until;
use crate::machine::StateMachine;
use crate::rng::Rng;

/// A store under each of the two command sets.
struct Pair([StateMachine; 2]);

fn run(machine: &mut StateMachine, words: &[&[u8]]) -> Reply {
    let mut encoded = Vec::new();
    words.iter().for_each(|word| push_arg(&mut encoded, word));
    let args = Args::new(words.len() as u32, &encoded);
    let (command, store) = (TABLE.resolve(args).unwrap(), machine.store());
    if command.is_write() {
        return machine.execute(BatchCommand { code: command.code, args });
    }
    let context = ReadContext { store, now: store.clock(), rng: &Rng::new(1), is_logged: false };
    Executor::for_read(&HANDLERS, &context, Until::UNLIMITED).run(command, args, &mut None).unwrap()
}

pub(super) fn run_line(machine: &mut StateMachine, line: &str) -> Reply {
    let reply = run(machine, &Vec::from_iter(line.split(' ').map(str::as_bytes)));
    assert!(!matches!(reply, Reply::Error(_)), "{line:.60}: {reply:?}");
    reply
}

/// Applies empty entries until no deleted collection has pages, and returns their number.
fn sweep(machine: &mut StateMachine) -> usize {
    let mut entries = 0;
    while machine.store().next_deadline().is_some() {
        let (index, payload) = (machine.last_applied().next(), Default::default());
        let (term, time, kind) = (Term(1), ClusterTime(1), EntryKind::Empty);
        machine.begin(&Entry { index, term, time, kind, payload });
        entries += 1;
    }
    entries
}

fn joined(count: usize, item: impl FnMut(usize) -> String) -> String {
    (0..count).map(item).collect::<Vec<_>>().join(" ")
}

impl Pair {
    fn new() -> Pair {
        Pair([CommandSet(8), CommandSet::NEWEST].map(|set| {
            let mut machine = StateMachine::default();
            machine.raise(set);
            machine
        }))
    }

    /// Runs a command on both stores, and returns the encoded reply, which must be the same.
    fn run_words(&mut self, words: &[&[u8]]) -> Vec<u8> {
        let [old, new] = self.0.each_mut().map(|machine| {
            let mut bytes = Vec::new();
            run(machine, words).encode(Protocol::Resp2, &mut bytes);
            bytes
        });
        assert!(old == new, "{:.200}", words.join(&b' ').escape_ascii().to_string());
        new
    }

    fn run(&mut self, line: &str) -> Vec<u8> {
        let reply = self.run_words(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
        assert!(reply[0] != b'-', "{line:.200}: {}", reply.escape_ascii());
        reply
    }

    /// Compares all entries of a collection. A sorted set has one for each of the two commands.
    fn check(&mut self, key: &str) {
        if self.run(&format!("TYPE {key}")) == b"+zset\r\n" {
            self.run(&format!("ZRANGE {key} 0 -1 WITHSCORES"));
            self.run(&format!("ZRANDMEMBER {key} 1000000 WITHSCORES"));
        } else {
            self.run(&format!("DUMP {key}"));
        }
    }

    /// Deletes the keys, and checks that no page is left.
    fn finish(mut self, keys: &str) {
        self.run(&format!("DEL {keys}"));
        for machine in &mut self.0 {
            sweep(machine);
            assert_eq!((machine.store().stored(), machine.store().used_bytes()), (0, 0));
        }
    }
}

#[test]
fn members_are_the_same_after_sorted_edits() {
    let (mut pair, rng) = (Pair::new(), Rng::new(1));
    let below = |bound: usize| rng.draw() as usize % bound;
    // Some members are too large for a batch, and the first round fills several batches.
    let name = |number: usize| {
        format!(
            "{number:0width$}",
            width = [90, 1, 1, 900, 9000]
                [if number.is_multiple_of(100) { number / 100 % 5 } else { 0 }]
        )
    };
    for size in [16_000, 3, 40, 700, 2000] {
        for key in ["a", "b"] {
            // Members repeat within a command, and many share a score.
            let members = joined(size, |_| format!("{} {}", below(50), name(below(2 * size))));
            pair.run(&format!("ZADD {key} {} {members}", ["CH", "GT"][below(2)]));
            pair.run(&format!("SADD set-{key} {}", joined(size, |_| name(below(2 * size)))));
            pair.run(&format!("HSET hash {}", joined(size, |at| format!("{} {at}", name(at)))));
        }
        for (command, result) in [
            ("ZUNIONSTORE c 2 a b", "c"),
            ("ZINTERSTORE c 2 a b", "c"),
            ("ZDIFFSTORE c 2 a b", "c"),
            ("ZRANGESTORE c a 1 -2", "c"),
            ("SUNIONSTORE c set-a set-b", "c"),
            ("ZREMRANGEBYSCORE a 1 47", "a"),
            ("ZREMRANGEBYRANK b 0 -3", "b"),
        ] {
            pair.run(command);
            pair.check(result);
        }
        for key in ["a", "set-a", "hash"] {
            let dump = pair.run(&format!("DUMP {key}"));
            let start = dump.iter().position(|byte| *byte == b'\n').unwrap() + 1;
            let payload = &dump[start..dump.len() - 2];
            assert_eq!(pair.run_words(&[b"RESTORE", b"c", b"0", payload, b"REPLACE"]), b"+OK\r\n");
            pair.check("c");
        }
        pair.run("DEL hash set-a set-b");
    }
    pair.finish("a b c");
}

#[test]
fn a_payload_with_a_repeated_member_is_refused() {
    let (set, hash, sorted_set) = (2, 4, 5);
    let mut pair = Pair::new();
    for tag in [set, hash, sorted_set] {
        for (last, is_valid) in [(0, false), (998, false), (999, true)] {
            // The length 1000 takes two bytes.
            let mut body = vec![tag, 0x43, 0xe8];
            for (position, number) in (0..999).chain([last]).enumerate() {
                body.extend(format!("\x05m{number:04}").bytes());
                if tag == hash {
                    body.extend(b"\x01v");
                } else if tag == sorted_set {
                    body.extend((position as f64).to_le_bytes());
                }
            }
            let payload = rdb::payload(body, 9);
            let reply = pair.run_words(&[b"RESTORE", b"k", b"0", &payload, b"REPLACE"]);
            assert_eq!(reply, if is_valid { &b"+OK\r\n"[..] } else { b"-ERR Bad data format\r\n" });
        }
    }
    pair.finish("k");
}

#[test]
fn lists_and_streams_are_the_same_after_cuts_of_any_length() {
    let (mut pair, rng) = (Pair::new(), Rng::new(1));
    let below = |bound: usize| rng.draw() as usize % bound;
    let element = || "x".repeat(if below(200) == 0 { below(20_000) } else { below(100) });
    for round in 0..30 {
        let most = [3, 300, 3000][round % 3];
        for push in ["LPUSH", "RPUSH"] {
            pair.run(&format!("{push} list {}", joined(most, |at| format!("{at}{}", element()))));
        }
        for _ in 0..most {
            pair.run(&format!("XADD stream 1-* field -{}", element()));
        }
        pair.run(&format!("LTRIM list {} -{}", below(most), 1 + below(most)));
        pair.run(&format!("XTRIM stream MAXLEN {}", below(2 * most)));
        pair.run("COPY list copy REPLACE");
        ["list", "stream", "copy"].into_iter().for_each(|key| pair.check(key));
    }
    pair.finish("list stream copy");
}

#[test]
fn a_queue_fills_its_pages_and_is_freed_by_few_entries() {
    for push in ["LPUSH", "RPUSH"] {
        let mut pair = Pair::new();
        for job in 0..40_000 {
            pair.run(&format!("{push} queue {job:098}"));
        }
        // A full leaf has seven of these.
        let [old, new] = pair.0.each_ref().map(|machine| machine.store().stored());
        assert!(new < 40_000 / 7 * 103 / 100 && old > 40_000 / 5, "{old} and {new} pages");
        pair.run("DEL queue");
        let [old, new] = pair.0.each_mut().map(sweep);
        assert!(old > 30 && (2..=3).contains(&new), "{old} and {new} entries");
    }
}
