//! Tests that the harness's own checks reject impossible histories.
//!
//! No process is started here.

use std::collections::BTreeMap;
use std::panic;
use std::time::{Duration, Instant};

use crate::common::Reply;
use crate::common::history::{self, Action, Operation};

/// An action, its send time, and its reply time and value. Times are in milliseconds.
type Line = (Action, u64, Option<(u64, i64)>);

fn history(operations: &[Line]) -> Vec<Operation> {
    let origin = Instant::now();
    let at = |millis: u64| origin + Duration::from_millis(millis);
    let reply = |action: Action, number: i64| match action {
        Action::Read(_) => Reply::bulk(&number.to_string()),
        _ => Reply::Integer(number),
    };
    let operations = operations.iter().map(|&(action, sent, done)| Operation {
        address: String::new(),
        action,
        sent: at(sent),
        done: done.map(|(when, number)| (at(when), reply(action, number))),
    });
    operations.collect()
}

fn is_refused(operations: &[Line], last: i64) -> bool {
    let history = history(operations);
    let last = BTreeMap::from([(0, last)]);
    panic::catch_unwind(|| history::assert_counters_linearizable(&history, &last)).is_err()
}

#[test]
fn checker_rejects_lost_duplicated_or_reordered_increments() {
    use Action::{Increment, Read};
    let (inc, get) = (Increment(0), Read(0));
    // Concurrent increments may come in either order, and a concurrent read may see either value.
    assert!(!is_refused(&[(inc, 0, Some((9, 2))), (inc, 1, Some((8, 1)))], 2));
    assert!(!is_refused(&[(inc, 0, Some((9, 1))), (get, 1, Some((8, 0)))], 1));
    assert!(!is_refused(&[(inc, 0, Some((9, 1))), (get, 1, Some((8, 1)))], 1));
    // An unanswered increment may or may not take effect.
    assert!(!is_refused(&[(inc, 0, None), (inc, 1, Some((2, 1)))], 1));
    assert!(!is_refused(&[(inc, 0, None), (inc, 1, Some((2, 2)))], 2));

    // A lost increment, a duplicated one, and two that return the same value.
    assert!(is_refused(&[(inc, 0, Some((1, 1))), (inc, 2, Some((3, 2)))], 1));
    assert!(is_refused(&[(inc, 0, Some((1, 1))), (inc, 2, Some((3, 2)))], 3));
    assert!(is_refused(&[(inc, 0, Some((1, 1))), (inc, 0, Some((1, 1)))], 2));
    assert!(is_refused(&[(inc, 0, None), (inc, 1, Some((2, 3)))], 3));
    // A later one got the smaller number.
    assert!(is_refused(&[(inc, 0, Some((1, 2))), (inc, 2, Some((3, 1)))], 2));
    // A stale read, a read from the future, and two reads that go backwards.
    assert!(is_refused(&[(inc, 0, Some((1, 1))), (get, 2, Some((3, 0)))], 1));
    assert!(is_refused(&[(get, 0, Some((1, 1))), (inc, 2, Some((3, 1)))], 1));
    assert!(is_refused(
        &[(inc, 0, Some((9, 1))), (get, 1, Some((2, 1))), (get, 3, Some((4, 0)))],
        1
    ));
}

#[test]
fn checker_detects_unanswered_and_failed_operations() {
    let inc = Action::Increment(0);
    let complete = history(&[(inc, 0, Some((1, 1)))]);
    history::assert_all_answered(&complete);
    let open = history(&[(inc, 0, None)]);
    assert!(panic::catch_unwind(|| history::assert_all_answered(&open)).is_err());
    let mut refused = complete.clone();
    refused[0].done = Some((Instant::now(), Reply::Error("ERR no".to_owned())));
    assert!(panic::catch_unwind(|| history::assert_all_answered(&refused)).is_err());
}

#[test]
fn writes_in_flight_counts_writes_spanning_the_instant() {
    let (inc, get) = (Action::Increment(0), Action::Read(0));
    let history = history(&[
        (inc, 0, Some((1, 1))),
        (inc, 0, Some((9, 2))),
        (inc, 0, None),
        (get, 0, Some((9, 2))),
        (inc, 8, Some((9, 3))),
    ]);
    let at = history[0].sent + Duration::from_millis(5);
    assert_eq!(history::writes_in_flight(&history, at, at), 2);
    assert_eq!(history::longest_wait(&history), Duration::from_millis(9));
}
