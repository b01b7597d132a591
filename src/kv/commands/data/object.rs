//! Value introspection: TYPE, OBJECT, MEMORY USAGE.
//!
//! Access time and frequency are not tracked; querying them is an error.

use crate::kv::commands::collections;
use crate::kv::commands::server::general;
use crate::kv::dispatch::prelude::*;
use crate::proto::integer::parse_integer;

pub(in crate::kv) const COMMANDS: &[Spec] = &[
    Spec::new("type", 2, Read(43, SET_1, type_of)).with(&[Flags::FAST]).keys(Keys::INSPECTS).doc(
        "key",
        "Determine the type stored at key",
        "`string`, `hash`, `list`, `set`, `zset`, `stream` or `none`.",
    ),
    Spec::new("object", -2, Container)
        .subcommands(OBJECT_SUBCOMMANDS)
        .doc("", "A container for object introspection commands", "")
        .since("2.2.3"),
    Spec::new("memory", -2, Container)
        .subcommands(MEMORY_SUBCOMMANDS)
        .doc("", "A container for memory diagnostics commands", "")
        .since("4.0.0"),
];

const OBJECT_SUBCOMMANDS: &[Spec] = &[
    Spec::new("object|encoding", 3, Read(44, SET_1, encoding))
        .keys(Keys::of_subcommand(&["RO"]))
        .doc(
            "key",
            "Inspect the internal encoding of a Redis object",
            "Redis's name for the encoding, such as `embstr` or `listpack`, or nil.",
        )
        .since("2.2.3")
        .tips(&["nondeterministic_output"])
        .differs("Approximates the encoding that Redis would use."),
    Spec::new("object|refcount", 3, Read(45, SET_1, refcount))
        .keys(Keys::of_subcommand(&["RO"]))
        .doc("key", "Get the number of references to the value of the key", "1 or nil.")
        .since("2.2.3")
        .tips(&["nondeterministic_output"])
        .differs("Values are never shared."),
    Spec::new(
        "object|idletime",
        3,
        Read(59, SET_1, |call, args| nil_or(call, args, CommandError::IdleTime)),
    )
    .keys(Keys::of_subcommand(&["RO"]))
    .doc("key", "Unsupported: access times are not tracked", "Nil if the key does not exist.")
    .since("2.2.3")
    .tips(&["nondeterministic_output"])
    .errors("`ERR access times of keys are not tracked`")
    .differs("Returns an error for any existing key."),
    Spec::new(
        "object|freq",
        3,
        Read(60, SET_1, |call, args| nil_or(call, args, CommandError::Frequency)),
    )
    .keys(Keys::of_subcommand(&["RO"]))
    .doc("key", "Unsupported: access frequency is not tracked", "Nil if the key does not exist.")
    .tips(&["nondeterministic_output"])
    .errors("The error Redis returns when no LFU policy is selected.")
    .differs("Returns an error for any existing key.")
    .since("4.0.0"),
];

const MEMORY_SUBCOMMANDS: &[Spec] = &[USAGE, general::MEMORY_DOCTOR, general::MEMORY_STATS];

const USAGE: Spec = Spec::new("memory|usage", -3, Read(46, SET_1, usage))
    .check(check_usage)
    .group(Group::Server)
    .keys(Keys::of_subcommand(&["RO"]))
    .doc("key [SAMPLES count]", "Estimate the memory usage of a key", "Bytes, or nil.")
    .since("4.0.0")
    .errors("`ERR syntax error`")
    .differs("SAMPLES is ignored.");

fn type_of(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let is_there = call.store().contains(args.get(1).unwrap_or_default());
    Ok(Reply::Simple(if is_there {
        collections::type_name(call.store(), args.get(1).unwrap_or_default())
    } else {
        "none"
    }))
}

/// The longest string that Redis stores in one allocation with its header.
const EMBSTR_BYTES: usize = 44;

/// Replies with the name of the encoding that Redis would use for the value.
fn encoding(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    if let Some(name) = collections::encoding(call.store(), args.get(2).unwrap_or_default()) {
        return Ok(Reply::Word(name));
    }
    let item = call.store().get(args.get(2).unwrap_or_default());
    Ok(item.map_or(Reply::Nil, |item| {
        Reply::Word(match item.value {
            value if parse_integer(value).is_some() => "int",
            value if value.len() <= EMBSTR_BYTES => "embstr",
            _ => "raw",
        })
    }))
}

fn refcount(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let is_there = call.store().contains(args.get(2).unwrap_or_default());
    Ok(if is_there { Reply::Integer(1) } else { Reply::Nil })
}

/// Replies nil for a missing key, as Redis does. Otherwise fails: the statistic is not tracked.
fn nil_or(call: &mut Call<'_>, args: Args<'_>, refusal: CommandError) -> Outcome {
    let is_there = call.store().contains(args.get(2).unwrap_or_default());
    if is_there { Err(refusal.into()) } else { Ok(Reply::Nil) }
}

fn check_usage(args: Args<'_>) -> Result<(), CommandError> {
    let mut words = args.iter().skip(3);
    while let Some(word) = words.next() {
        let count = words.next().filter(|_| word.eq_ignore_ascii_case(b"samples"));
        let count = parse_integer(count.ok_or(CommandError::Syntax)?);
        if count.ok_or(CommandError::NotAnInteger)? < 0 {
            return Err(CommandError::Syntax);
        }
    }
    Ok(())
}

fn usage(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let bytes = call.store().bytes_of(args.get(2).unwrap_or_default());
    Ok(bytes
        .map(|bytes| {
            bytes + collections::estimated_bytes(call.store(), args.get(2).unwrap_or_default())
        })
        .map_or(Reply::Nil, Reply::count))
}
