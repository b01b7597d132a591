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
fn the_surplus_is_bounded_by_entries_by_bytes_and_by_the_length() {
    for (limit, value_bytes, expected) in [
        ("MAXLEN ~ 1500", 10, 1500..=1599),
        ("MAXLEN ~ 1500", 1021, 1500..=1503),
        ("MAXLEN ~ 100", 5000, 100..=100),
        ("MAXLEN ~ 200", 10, 200..=220),
        ("MAXLEN ~ 9", 10, 9..=9),
        ("MAXLEN ~ 0", 10, 0..=0),
        ("MAXLEN ~ 1500 LIMIT 1", 10, 1599..=1599),
        ("MAXLEN 1500", 10, 1500..=1500),
        ("MAXLEN = 1500", 10, 1500..=1500),
    ] {
        let newest = &mut machine(CommandSet::NEWEST);
        assert_eq!(lengths(newest, |_| limit.to_owned(), value_bytes), expected, "{limit}");
    }
}

#[test]
fn minid_has_the_same_bounds() {
    let limit = |id: usize| format!("MINID ~ {}", id.saturating_sub(1499));
    assert_eq!(lengths(&mut machine(CommandSet::NEWEST), limit, 10), 1500..=1599);
}

#[test]
fn xtrim_has_the_same_bounds() {
    for (value_bytes, limit, removed) in [
        (10, "MAXLEN ~ 2301", 0),
        (10, "MAXLEN ~ 2300", 100),
        (10, "MINID ~ 100", 0),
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
