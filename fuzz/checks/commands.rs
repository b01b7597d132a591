//! Runs realistic commands on a node. Every node applies a committed command, so one that panics
//! stops the whole cluster.
//!
//! The input selects commands from `commands/grammar.txt`. The node must not panic, must answer
//! each command in valid RESP, and must reach the same contents as a replay of its log, both from
//! the start and from a snapshot.
//!
//! With `RAFTKV_TRACE=1`, each command is printed before it runs, and its reply as a comment. That
//! output is a valid case for `commands/cases.txt`.
//!
//! `cargo test --test library fuzz::commands` fails if the grammar never generates a command or a
//! documented option, or if one never succeeds without a stated reason.

#[path = "commands/choices.rs"]
mod choices;
#[path = "commands/clients.rs"]
pub mod clients;
#[path = "commands/generator.rs"]
mod generator;
#[path = "commands/grammar.rs"]
pub mod grammar;
#[path = "commands/replay.rs"]
pub mod replay;
#[path = "commands/server.rs"]
mod server;

use clients::{Clients, Observer};
use generator::Generator;
use grammar::Rules;

/// Separates the steps of an input, so that a mutation of one step leaves the others unchanged.
pub const SEPARATOR: u8 = 0xff;

/// An input starts from the deep trees and large values of `commands/large.txt` if it has this
/// prefix, followed by the [`checksum`] of the rest.
pub const LARGE_PREFIX: &[u8] = b"large";

/// Bounds the time that one input takes.
const STEPS: usize = 500;

/// A run on large data is slow. Only one in 64 mutations of its input keeps this checksum valid, so
/// such runs leave the fuzzer time for the others.
pub fn checksum(data: &[u8]) -> u8 {
    (crc32fast::hash(data) % 64) as u8
}

/// The first part of `data` selects the node's settings and the names in use. Each later part
/// selects one step.
pub fn check(data: &[u8], observer: Observer<'_>) {
    run("<setup>", data, observer);
}

/// Like [`check`], but starts with `template`, which is in the syntax of the grammar.
pub fn run(template: &str, data: &[u8], observer: Observer<'_>) {
    let (rules, data) = match data.strip_prefix(LARGE_PREFIX) {
        Some([sum, rest @ ..]) if *sum == checksum(rest) => (&grammar::LARGE, rest),
        _ => (&grammar::BASE, data),
    };
    replay::check(&generate(rules, template, data, observer).finish());
}

/// Sends `template` and the steps that `data` selects to a new node.
pub fn generate<'o>(
    rules: &Rules,
    template: &str,
    data: &[u8],
    observer: Observer<'o>,
) -> Clients<'o> {
    let mut parts = data.split(|byte| *byte == SEPARATOR);
    let first = parts.next().unwrap_or_default();
    let mut clients = Clients::new(observer);
    let mut generator = Generator::new(rules, first, &mut clients);
    generator.run(&grammar::parse(template), first);
    let step = grammar::parse(".on main ; <step>");
    parts.filter(|part| !part.is_empty()).take(STEPS).for_each(|part| generator.run(&step, part));
    clients
}
