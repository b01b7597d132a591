//! Benchmarks of single commands on collections, without the node around them.
//!
//! Every node applies a write, and a leader also runs a script's writes in its trial, so these
//! counts are most of the cost of a job queue.

use std::hint::black_box;

use raftkv_base::types::CommandSet;
use raftkv_commands::logged::Owned;
use raftkv_commands::{HELP, TABLE};
use raftkv_kv::HANDLERS;
use raftkv_kv::dispatch::{Executor, ReadContext};
use raftkv_kv::engine::work::Until;
use raftkv_kv::machine::StateMachine;
use raftkv_kv::rng::Rng;
use raftkv_proto::reply::Reply;

/// The number of commands that are counted.
const COMMANDS: usize = 1000;
const VALUE: &str = "0123456789abcdef";

/// One command, and the collection that it runs on.
pub struct Row {
    command: &'static str,
    elements: usize,
    /// The command that adds the element with this number.
    fill: fn(usize) -> String,
    /// The counted command, for the number of some element and for the number of the call.
    line: fn(usize, usize) -> String,
}

fn set_field(element: usize) -> String {
    format!("HSET key field:{element} {VALUE}")
}

fn push(element: usize) -> String {
    format!("LPUSH key job:{element}")
}

fn add_member(element: usize) -> String {
    format!("ZADD key {element} job:{element}")
}

fn add_event(element: usize) -> String {
    format!("XADD key MAXLEN ~ 10000 * event waiting jobId {element}")
}

pub const ROWS: [Row; 10] = {
    const fn row(
        command: &'static str,
        elements: usize,
        fill: fn(usize) -> String,
        line: fn(usize, usize) -> String,
    ) -> Row {
        Row { command, elements, fill, line }
    }
    [
        row("hset", 8, set_field, |element, call| format!("HSET key field:{element} {call:016}")),
        row("hset", 10_000, set_field, |at, call| format!("HSET key field:{at} {call:016}")),
        row("hget", 8, set_field, |element, _| format!("HGET key field:{element}")),
        row("hget", 10_000, set_field, |element, _| format!("HGET key field:{element}")),
        row("lpush", 10_000, push, |_, call| push(call)),
        row("rpop", 10_000, push, |_, _| "RPOP key".to_owned()),
        row("rpoplpush", 10_000, push, |_, _| "RPOPLPUSH key active".to_owned()),
        row("zadd", 10_000, add_member, |_, call| add_member(10_000 + call)),
        row("zincrby", 10_000, add_member, |at, call| format!("ZINCRBY key {call} job:{at}")),
        row("xadd", 10_000, add_event, |_, call| add_event(call)),
    ]
};

impl Row {
    /// The benchmark's name, without spaces.
    pub fn name(&self) -> String {
        format!("handler/{}/{}", self.command, self.elements)
    }

    /// Runs the benchmark and returns the number of commands counted.
    pub fn run(&self) -> usize {
        let (mut machine, rng) = (StateMachine::default(), Rng::new(1));
        machine.raise(CommandSet::NEWEST);
        for element in 0..self.elements {
            check(&execute(&mut machine, &rng, &parse(&(self.fill)(element))));
        }
        for call in 0..COMMANDS {
            let command = parse(&(self.line)(rng.draw() as usize % self.elements, call));
            check(&counted_leader_turn(&mut machine, &rng, &command));
        }
        COMMANDS
    }
}

fn parse(line: &str) -> Owned {
    let unresolved = Owned::new(&HELP, line.split(' '));
    Owned::new(TABLE.resolve(unresolved.args()).expect("the command is valid"), line.split(' '))
}

fn check(reply: &Reply) {
    assert!(!matches!(reply, Reply::Error(_) | Reply::Nil), "{reply:?}");
}

fn execute(machine: &mut StateMachine, rng: &Rng, command: &Owned) -> Reply {
    if command.spec.is_write() {
        return machine.execute(command.logged());
    }
    let store = machine.store();
    let context = ReadContext { store, now: store.clock(), rng, is_logged: false };
    Executor::for_read(&HANDLERS, &context, Until::UNLIMITED)
        .run(command.spec, command.args(), &mut None)
        .expect("the budget is unlimited")
}

/// The profiler counts instructions only inside functions of this name.
#[inline(never)]
fn counted_leader_turn(machine: &mut StateMachine, rng: &Rng, command: &Owned) -> Reply {
    black_box(execute(machine, rng, command))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `run` checks every reply itself.
    #[test]
    fn every_row_runs_its_commands() {
        for row in ROWS {
            assert_eq!(row.run(), COMMANDS, "{}", row.name());
        }
    }
}
