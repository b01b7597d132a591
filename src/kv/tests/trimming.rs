//! How far a stream may exceed an approximate limit.

use std::ops::RangeInclusive;

use raftkv_base::types::CommandSet;
use raftkv_commands::logged::Owned;
use raftkv_commands::{HELP, TABLE};
use raftkv_proto::reply::Reply;

use super::bulk::run_line;
use crate::engine::work::Until;
use crate::machine::StateMachine;

fn machine(set: CommandSet) -> StateMachine {
    let mut machine = StateMachine::default();
    machine.raise(set);
    machine
}

/// Adds 2,400 entries, and returns the range of the stream's lengths during the last 400.
fn lengths(
    machine: &mut StateMachine,
    limit: impl Fn(usize) -> String,
    value_bytes: usize,
) -> RangeInclusive<i64> {
    let value = "v".repeat(value_bytes);
    let add = |id| {
        run_line(machine, &format!("XADD s {} {id} f {value}", limit(id)));
        let Reply::Integer(length) = run_line(machine, "XLEN s") else { panic!("not a length") };
        length
    };
    let last = Vec::from_iter((1..=2400).map(add)).split_off(2000);
    *last.iter().min().unwrap()..=*last.iter().max().unwrap()
}

#[test]
fn the_surplus_is_bounded_by_bytes_and_by_the_length() {
    for (limit, value_bytes, least, most) in [
        ("MAXLEN ~ 1500", 10, 1500, 1510..=1500 + 4096 / 10),
        ("MAXLEN ~ 1500", 1021, 1500, 1500..=1504),
        ("MAXLEN ~ 100", 5000, 100, 100..=100),
        ("MAXLEN ~ 50", 10, 50, 51..=55),
        ("MAXLEN ~ 9", 10, 9, 9..=9),
        ("MAXLEN ~ 0", 10, 0, 0..=0),
        ("MAXLEN 1500", 10, 1500, 1500..=1500),
        ("MAXLEN = 1500", 10, 1500, 1500..=1500),
    ] {
        let found = lengths(&mut machine(CommandSet::NEWEST), |_| limit.to_owned(), value_bytes);
        assert!(*found.start() == least && most.contains(found.end()), "{limit}: {found:?}");
    }
}

#[test]
fn minid_has_the_same_bounds() {
    let limits: [fn(usize) -> String; 2] =
        [|id| format!("MINID ~ {}", id.saturating_sub(1499)), |_| "MAXLEN ~ 1500".to_owned()];
    let [by_id, by_length] = limits.map(|it| lengths(&mut machine(CommandSet::NEWEST), it, 10));
    assert_eq!(by_id, by_length);
}

#[test]
fn xtrim_has_the_same_bounds() {
    for (value_bytes, limit, removed) in [
        (10, "MAXLEN ~ 2399", 0),
        (10, "MAXLEN ~ 2300", 100),
        (10, "MAXLEN ~ 2300 LIMIT 7", 7),
        (10, "MINID ~ 2", 0),
        (10, "MINID ~ 101", 100),
        (10, "MAXLEN 2399", 1),
        (5000, "MAXLEN ~ 2399", 1),
    ] {
        let newest = &mut machine(CommandSet::NEWEST);
        lengths(newest, |_| "MAXLEN 9999".to_owned(), value_bytes);
        assert_eq!(
            run_line(newest, &format!("XTRIM s {limit}")),
            Reply::Integer(removed),
            "{limit}"
        );
    }
}

#[test]
fn large_entries_do_not_stay_among_small_ones() {
    for line in ["XTRIM s MAXLEN ~ 1000", "XTRIM s MINID ~ 52", "XADD s MAXLEN ~ 1000 * f v"] {
        let newest = &mut machine(CommandSet::NEWEST);
        for id in 1..=1051 {
            let value = "v".repeat(if (2..=51).contains(&id) { 50_000 } else { 1 });
            run_line(newest, &format!("XADD s {id} f {value}"));
        }
        run_line(newest, line);
        assert_eq!(run_line(newest, "XLEN s"), Reply::Integer(1000), "{line}");
    }
}

/// What is left of the surplus after a pause may be small enough to wait.
#[test]
fn a_trim_that_pauses_removes_the_whole_surplus() {
    for line in
        ["XTRIM s MAXLEN ~ 2000", "XADD s MAXLEN ~ 2000 * f v", "XTRIM s MAXLEN ~ 2000 ACKED"]
    {
        let [mut plain, mut paused] = [CommandSet::NEWEST; 2].map(machine);
        for machine in [&mut plain, &mut paused] {
            lengths(machine, |_| "MAXLEN 9999".to_owned(), 10);
        }
        let words = Owned::new(&HELP, line.split(' '));
        let command = TABLE.resolve(words.args()).unwrap().logged(words.args());
        let slices = std::iter::repeat_with(|| paused.execute_slice(command, Until::default()));
        assert_eq!({ slices }.flatten().next(), Some(run_line(&mut plain, line)), "{line}");
        assert_eq!(run_line(&mut paused, "XLEN s"), Reply::Integer(2000), "{line}");
    }
}

#[test]
fn the_previous_command_set_and_a_live_import_trim_exactly() {
    let mut mirror = machine(CommandSet::NEWEST);
    run_line(&mut mirror, "MIRROR SET position");
    for mut exact in [machine(CommandSet::PREVIOUS), mirror] {
        assert_eq!(lengths(&mut exact, |_| "MAXLEN ~ 1500".to_owned(), 10), 1500..=1500);
    }
}
