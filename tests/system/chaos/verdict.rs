//! Checks, after healing, that the combined history is linearizable and no acknowledged write is
//! lost.
//!
//! Registers go through the library's checker. Counters, where each INCR must count exactly once,
//! use tests/system/common/history.rs. Write-once keys are checked by their final values.

use std::collections::{BTreeMap, BTreeSet};

use super::registers::{self, Checked};
use super::workload::{self, COUNTERS, ClientHistory, JOINED, Outcome, Request, SINGLES};
use crate::common::history::{self, Action};
use crate::common::{Client, Reply};

/// How many keys one MGET asks for.
const CHUNK: usize = 500;

/// Panics if any client saw an impossible reply. `last` holds a connection to each node.
pub fn check_histories(histories: &[ClientHistory], last: &mut [Client]) -> Checked {
    for client_history in histories {
        client_history.connections.iter().for_each(|connection| assert_own_order(connection));
    }
    assert_counters(histories, last);
    for client in &mut *last {
        assert_kept(histories, client);
    }
    let read_back = read_back(histories, last);
    let checked = registers::check_histories(histories.iter().chain([&read_back]));
    checked.unwrap_or_else(|failure| panic!("{failure}"))
}

/// A connection's commands take effect in order, so the counter values it sees never decrease.
fn assert_own_order(connection: &[workload::Operation]) {
    let mut least = [i64::MIN; COUNTERS];
    for operation in connection {
        let (counter, grows) = match operation.request {
            Request::Counted(Action::Increment(counter)) => (counter, 1),
            Request::Counted(Action::Read(counter)) => (counter, 0),
            _ => continue,
        };
        let Some(number) = counted(operation).and_then(|one| one.number()) else { continue };
        let least = &mut least[counter];
        assert!(number >= least.saturating_add(grows), "{least} was seen earlier: {operation:?}");
        *least = number;
    }
}

/// Checks on every node that each increment counted once, or at most once if it is in doubt.
fn assert_counters(histories: &[ClientHistory], last: &mut [Client]) {
    let connections =
        histories.iter().flat_map(|client_history| client_history.connections.iter().flatten());
    let all: Vec<history::Operation> = connections.filter_map(counted).collect();
    for client in last {
        let mut counters = BTreeMap::new();
        for counter in 0..COUNTERS {
            let value = client.must(&["GET", &format!("counter:{counter}")]);
            counters.insert(counter, value.number().unwrap());
        }
        history::assert_counters_linearizable(&all, &counters);
    }
}

/// Converts an operation on a counter or write-once key, unless it was definitely not executed.
fn counted(operation: &workload::Operation) -> Option<history::Operation> {
    let Request::Counted(action) = operation.request else { return None };
    let done = match &operation.outcome {
        Outcome::Answered(at, reply) => Some((*at, reply.clone())),
        Outcome::InDoubt => None,
        Outcome::NotDone(_) => return None,
    };
    let (address, sent) = (operation.address.clone(), operation.sent);
    Some(history::Operation { address, action, sent, done })
}

/// A write-once key must be present if acknowledged and absent if definitely not executed.
fn assert_kept(histories: &[ClientHistory], client: &mut Client) {
    let mut puts: Vec<(Action, Option<bool>)> = Vec::new();
    for operation in
        histories.iter().flat_map(|client_history| client_history.connections.iter().flatten())
    {
        if let Request::Counted(action @ Action::Put(..)) = operation.request {
            let done = match operation.outcome {
                Outcome::Answered(..) => Some(true),
                Outcome::NotDone(_) => Some(false),
                Outcome::InDoubt => None,
            };
            puts.push((action, done));
        }
    }
    for chunk in puts.chunks(CHUNK) {
        let keys: Vec<String> =
            chunk.iter().map(|(action, _)| action.args().swap_remove(1)).collect();
        let args: Vec<&str> =
            std::iter::once("MGET").chain(keys.iter().map(String::as_str)).collect();
        let Reply::Array(values) = client.must(&args) else { panic!("MGET: no array") };
        assert_eq!(values.len(), chunk.len());
        for ((action, done), value) in chunk.iter().zip(values) {
            let there = value == Reply::Bulk(action.args().swap_remove(2).into_bytes());
            assert!(there || value == Reply::Nil, "{action:?} left {value:?}");
            assert!(
                done.is_none_or(|done| done == there),
                "{action:?}: the reply implied {done:?}"
            );
        }
    }
}

/// Reads every register from every node at the end. This exposes a lost write even if no client had
/// read it.
fn read_back(histories: &[ClientHistory], last: &mut [Client]) -> ClientHistory {
    let operations =
        histories.iter().flat_map(|client_history| client_history.connections.iter().flatten());
    let generations: BTreeSet<u64> = operations
        .filter_map(|operation| match &operation.request {
            Request::Searched { generation, .. } => Some(*generation),
            Request::Counted(_) => None,
        })
        .collect();
    let mut client_history = ClientHistory::default();
    for client in last {
        let mut connection = Vec::new();
        for &generation in &generations {
            let keys: Vec<String> =
                (0..JOINED).map(|number| workload::joined(generation, number)).collect();
            let mut lines = vec![format!("MGET {}", keys.join(" "))];
            lines.extend(
                (0..SINGLES).map(|one| format!("GET {}", workload::single(generation, one))),
            );
            let request: Vec<Request> =
                lines.iter().map(|line| Request::line(generation, line)).collect();
            let operations = workload::exchange(client, "read back", &request);
            for operation in &operations {
                let answered = matches!(operation.outcome, Outcome::Answered(..));
                assert!(answered, "no reply after healing: {operation:?}");
            }
            connection.extend(operations);
        }
        client_history.connections.push(connection);
    }
    client_history
}
