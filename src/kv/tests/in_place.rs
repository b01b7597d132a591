//! Collections are edited in their records. A snapshot, a comparison and a rollback must still see
//! the bytes from before the edit, and the result must not depend on whether one of them did.

use raftkv_base::types::{ClusterTime, CommandSet, Term};
use raftkv_commands::logged::Owned;
use raftkv_commands::{HELP, TABLE};
use raftkv_proto::entry::{Entry, EntryKind};

use super::bulk::run_line;
use super::snapshot_model::{context, load, whole_snapshot};
use crate::engine::work::Until;
use crate::machine::StateMachine;

/// Roots that are leaves, roots above leaves with one and with two bytes per position, and tall trees.
const SIZES: [usize; 5] = [3, 127, 256, 257, 1500];

/// Most of them keep the length of a root, of a leaf or of both.
const EDITS: [&str; 26] = [
    "HSET hash f1 VALUE",
    "HSET hash f1 Value f2 Value new field f0 Value",
    "HINCRBY hash f0x 1",
    "HINCRBY hash f0x 1",
    "HEXPIRE hash 100 FIELDS 1 f2",
    "HEXPIRE hash 100 FIELDS 1 f2",
    "HSETEX hash EX 50 FIELDS 1 f1 value",
    "HPERSIST hash FIELDS 2 f1 f2",
    "HDEL hash f1 new",
    "LPUSH list first",
    "RPOP list",
    "LMOVE list list LEFT RIGHT",
    "LMOVE list other LEFT RIGHT",
    "LSET list 1 e9",
    "COPY list copy",
    "SMOVE set others m1",
    "SADD set m1 m2 new",
    "SINTERSTORE set set set",
    "ZADD sorted 7 m1 8 m2",
    "ZPOPMIN sorted",
    "ZRANGESTORE sorted sorted 0 -1",
    "XADD stream MAXLEN 2 * f v",
    "XREADGROUP GROUP g c COUNT 2 STREAMS stream stream > >",
    "XREADGROUP GROUP g c STREAMS stream 0",
    "XGROUP SETID stream g 0",
    "XSETID stream 99999999999999-0",
];

fn filled(size: usize) -> StateMachine {
    let mut machine = StateMachine::default();
    machine.raise(CommandSet::NEWEST);
    let (index, payload) = (machine.last_applied().next(), Default::default());
    let (term, time, kind) = (Term(1), ClusterTime(1), EntryKind::Empty);
    machine.begin(&Entry { index, term, time, kind, payload });
    for at in 0..size {
        for line in [
            format!("HSET hash f{at} value"),
            format!("RPUSH list e{at}"),
            format!("SADD set m{at}"),
            format!("ZADD sorted {at} m{at}"),
            format!("XADD stream * f {at}"),
        ] {
            run_line(&mut machine, &line);
        }
    }
    run_line(&mut machine, "XGROUP CREATE stream g 0");
    machine
}

fn whole_hash(machine: &mut StateMachine) -> u64 {
    std::iter::repeat_with(|| machine.hash_slice(usize::MAX / 2)).flatten().next().unwrap()
}

fn hash_of(machine: &mut StateMachine) -> u64 {
    machine.begin_hash();
    whole_hash(machine)
}

#[test]
fn snapshots_comparisons_and_rollbacks_see_the_old_bytes() {
    for size in SIZES {
        let [mut plain, mut saved, mut compared, mut tried] = [size; 4].map(filled);
        for line in EDITS {
            let (file_before, hash_before) = (whole_snapshot(&mut plain), hash_of(&mut plain));
            let reply = run_line(&mut plain, line);

            let mut file = Vec::new();
            saved.begin_snapshot(context(), &mut file);
            assert_eq!(run_line(&mut saved, line), reply);
            while saved.snapshot_slice(usize::MAX, &mut file).is_none() {}
            let mut loaded = load(&file, file.len()).1;
            assert!(whole_snapshot(&mut loaded) == file_before, "{line} on {size}");

            compared.begin_hash();
            assert_eq!(run_line(&mut compared, line), reply);
            assert_eq!(whole_hash(&mut compared), hash_before, "{line} on {size}");

            tried.store.open_savepoint();
            assert_eq!(run_line(&mut tried, line), reply);
            run_line(&mut tried, line);
            assert!(tried.store.roll_back(Until::UNLIMITED));
            assert_eq!(hash_of(&mut tried), hash_before, "{line} on {size}");
            assert_eq!(run_line(&mut tried, line), reply);

            let hash_after = hash_of(&mut plain);
            let others = [&mut saved, &mut compared, &mut tried].map(hash_of);
            assert_eq!(others, [hash_after; 3], "{line} on {size}");
        }
    }
}

/// A snapshot may take a slice between any two slices of the command.
#[test]
fn a_command_that_pauses_after_each_step_has_the_same_result() {
    for size in SIZES {
        let [mut plain, mut paused] = [size; 2].map(filled);
        for line in EDITS {
            let (before, reply) = (whole_snapshot(&mut plain), run_line(&mut plain, line));
            let words = Owned::new(&HELP, line.split(' '));
            let command = TABLE.resolve(words.args()).unwrap().logged(words.args());
            let (mut file, mut is_saved) = (Vec::new(), false);
            paused.begin_snapshot(context(), &mut file);
            let last = loop {
                is_saved = is_saved || paused.snapshot_slice(size * 8, &mut file).is_some();
                if let Some(last) = paused.execute_slice(command, paused.store().work().until(0)) {
                    break last;
                }
            };
            while !is_saved && paused.snapshot_slice(usize::MAX, &mut file).is_none() {}
            assert_eq!(
                (last, hash_of(&mut paused)),
                (reply, hash_of(&mut plain)),
                "{line} on {size}"
            );
            assert!(whole_snapshot(&mut load(&file, file.len()).1) == before, "{line} on {size}");
        }
    }
}
