//! Client operation histories and the checks on them.
//!
//! Counters make a history cheap to check. An INCR's reply is its position in the order, so a lost
//! or duplicated increment leaves a gap, and sorting decides whether reads are linearizable.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::Reply;

/// What an operation does.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Action {
    /// `INCR counter:N`
    Increment(usize),
    /// `GET counter:N`
    Read(usize),
    /// `SET own:N:M M`: a key that is written once.
    Put(usize, usize),
}

impl Action {
    pub fn args(self) -> Vec<String> {
        let text = match self {
            Action::Increment(counter) => format!("INCR counter:{counter}"),
            Action::Read(counter) => format!("GET counter:{counter}"),
            Action::Put(connection, number) => format!("SET own:{connection}:{number} {number}"),
        };
        text.split(' ').map(str::to_owned).collect()
    }

    pub fn writes(self) -> bool {
        !matches!(self, Action::Read(_))
    }
}

/// One operation of one client.
#[derive(Clone, Debug)]
pub struct Operation {
    /// The address that the client was connected to.
    #[allow(dead_code, reason = "printed when a history fails a check")]
    pub address: String,
    pub action: Action,
    pub sent: Instant,
    /// The reply and its arrival time, or `None` if the connection broke first.
    pub done: Option<(Instant, Reply)>,
}

impl Operation {
    pub fn number(&self) -> Option<i64> {
        match self.done.as_ref()?.1 {
            // A counter that was never incremented does not exist yet.
            Reply::Nil => Some(0),
            ref reply => reply.number(),
        }
    }
}

/// Writes that were sent before `before` and not answered by `after`.
pub fn writes_in_flight(history: &[Operation], before: Instant, after: Instant) -> usize {
    let in_flight = |operation: &&Operation| {
        let open = operation.done.as_ref().is_none_or(|(done, _)| *done > after);
        operation.action.writes() && operation.sent < before && open
    };
    history.iter().filter(in_flight).count()
}

/// The longest that any answered operation took.
pub fn longest_wait(history: &[Operation]) -> Duration {
    let waits = history.iter().filter_map(|operation| {
        operation.done.as_ref().map(|(done, _)| done.duration_since(operation.sent))
    });
    waits.max().unwrap_or_default()
}

/// Panics unless every operation was answered, and none with an error.
pub fn assert_all_answered(history: &[Operation]) {
    for operation in history {
        match &operation.done {
            Some((_, reply)) => assert!(!reply.is_error(), "an error reply: {operation:?}"),
            None => panic!("no reply: {operation:?}"),
        }
    }
}

/// Panics unless the counter replies fit an order consistent with real time that ends at the final
/// values given in `last`.
///
/// An unanswered increment takes effect at most once; every other increment exactly once.
pub fn assert_counters_linearizable(history: &[Operation], last: &BTreeMap<usize, i64>) {
    for (&counter, &last) in last {
        let of = |action: Action| -> Vec<&Operation> {
            history.iter().filter(|operation| operation.action == action).collect()
        };
        let increments = of(Action::Increment(counter));
        let mut values: Vec<i64> = increments.iter().filter_map(|one| one.number()).collect();
        let (sent, answered) = (increments.len() as i64, values.len() as i64);
        values.sort_unstable();
        let twice = values.windows(2).find(|pair| pair[0] == pair[1]);
        assert_eq!(twice, None, "counter {counter}: two increments returned the same value");
        let highest = values.last().copied().unwrap_or(0);
        assert!(
            highest <= last,
            "counter {counter}: {highest} was acknowledged, but ends at {last}"
        );
        assert!(
            (answered..=sent).contains(&last),
            "counter {counter} is {last}; {answered} increments were acknowledged of {sent} sent"
        );
        assert_in_order(counter, &increments, &of(Action::Read(counter)));
    }
}

/// Checks that, in order of value, no operation ended before an earlier one began. Reads of the
/// same value are mutually unordered and follow the increment that produced it.
fn assert_in_order(counter: usize, increments: &[&Operation], reads: &[&Operation]) {
    let mut places: BTreeMap<(i64, bool), Vec<&Operation>> = BTreeMap::new();
    for (operations, read) in [(increments, false), (reads, true)] {
        for operation in operations {
            if let Some(number) = operation.number() {
                places.entry((number, read)).or_default().push(operation);
            }
        }
    }
    let mut latest: Option<&Operation> = None;
    for group in places.values() {
        for operation in group {
            let (done, _) = operation.done.as_ref().expect("the operation was answered");
            if let Some(earlier) = latest.filter(|earlier| *done < earlier.sent) {
                panic!("counter {counter}: {operation:?} ended before {earlier:?} began");
            }
        }
        let newest = group.iter().copied().chain(latest).max_by_key(|operation| operation.sent);
        latest = newest;
    }
}
