//! Counters: INCR, DECR, INCRBY, DECRBY, INCRBYFLOAT.
//!
//! As in Redis, a missing key starts at 0 and an existing key keeps its time to live.

use super::decimal::Decimal;
use crate::config::NotifyFlags;
use crate::kv::commands::{Command, Flags, Group, Handler, Keys, ROW, Spec, WriteContext};
use crate::kv::error::CommandError;
use crate::proto::args::Args;
use crate::proto::integer::{parse_integer, push_integer};
use crate::proto::reply::Reply;

const COUNTER: Command = Command {
    flags: Flags::WRITE.and(Flags::DENYOOM).and(Flags::FAST),
    keys: Keys::one(&["RW", "access", "update"]),
    group: Group::String,
    ..ROW
};

pub(in crate::kv) const COMMANDS: &[Spec] = &[
    Command {
        name: "incr",
        code: 9,
        arity: 2,
        summary: "Increment the integer value of a key by one",
        usage: "key",
        handler: Handler::Write { check: |_| Ok(()), apply: |context, args| add(context, args, 1) },
        ..COUNTER
    }
    .replies("The new value.")
    .errors(
        "`ERR value is not an integer or out of range`, `ERR increment or decrement would \
         overflow`",
    )
    .differs("A retry during failover is applied only once.")
    .notifies("incrby", NotifyFlags::STRING),
    Command {
        name: "decr",
        code: 10,
        arity: 2,
        summary: "Decrement the integer value of a key by one",
        usage: "key",
        handler: Handler::Write {
            check: |_| Ok(()),
            apply: |context, args| add(context, args, -1),
        },
        ..COUNTER
    }
    .replies("The new value.")
    .errors(
        "`ERR value is not an integer or out of range`, `ERR increment or decrement would \
         overflow`",
    )
    .notifies("incrby", NotifyFlags::STRING),
    Command {
        name: "incrby",
        code: 11,
        arity: 3,
        summary: "Increment the integer value of a key by the given amount",
        usage: "key increment",
        handler: Handler::Write {
            check: |args| increment(args).map(drop),
            apply: |context, args| add(context, args, increment(args)?),
        },
        ..COUNTER
    }
    .replies("The new value.")
    .errors(
        "`ERR value is not an integer or out of range`, `ERR increment or decrement would \
         overflow`",
    )
    .notifies("incrby", NotifyFlags::STRING),
    Command {
        name: "decrby",
        code: 12,
        arity: 3,
        summary: "Decrement the integer value of a key by the given number",
        usage: "key decrement",
        handler: Handler::Write {
            check: |args| decrement(args).map(drop),
            apply: |context, args| add(context, args, decrement(args)?),
        },
        ..COUNTER
    }
    .replies("The new value.")
    .errors("`ERR value is not an integer or out of range`, `ERR decrement would overflow`")
    .notifies("incrby", NotifyFlags::STRING),
    Command {
        name: "incrbyfloat",
        code: 58,
        arity: 3,
        since: "2.6.0",
        summary: "Increment the float value of a key by the given amount",
        usage: "key increment",
        handler: Handler::Write { check: |args| addend(args).map(drop), apply: incrbyfloat },
        ..COUNTER
    }
    .replies("The new value as a string.")
    .errors("`ERR value is not a valid float`, `ERR increment would produce NaN or Infinity`")
    .differs(
        "Uses decimal arithmetic, so every node gets the same result; Redis uses the platform's \
         long double. Hexadecimal floats are rejected.",
    )
    .notifies("incrbyfloat", NotifyFlags::STRING),
];

fn increment(args: Args<'_>) -> Result<i64, CommandError> {
    args.get(2).and_then(parse_integer).ok_or(CommandError::NotAnInteger)
}

fn decrement(args: Args<'_>) -> Result<i64, CommandError> {
    increment(args)?.checked_neg().ok_or(CommandError::DecrementOverflow)
}

fn add(
    context: &mut WriteContext<'_>,
    args: Args<'_>,
    increment: i64,
) -> Result<Reply, CommandError> {
    let key = args.get(1).unwrap_or_default();
    let (current, deadline) = match context.store.get(key) {
        Some(item) => (parse_integer(item.value).ok_or(CommandError::NotAnInteger)?, item.deadline),
        None => (0, None),
    };
    let sum = current.checked_add(increment).ok_or(CommandError::IncrementOverflow)?;
    let mut text = Vec::with_capacity(20);
    push_integer(&mut text, sum);
    context.store.set(key, &text, deadline);
    Ok(Reply::Integer(sum))
}

fn addend(args: Args<'_>) -> Result<Decimal, CommandError> {
    args.get(2).and_then(Decimal::parse).ok_or(CommandError::NotAFloat)
}

/// Added in decimal: what Redis's 80-bit numbers round to the same 17 places, but for sums of more
/// than 19 digits, where it is Redis that is inexact.
fn incrbyfloat(context: &mut WriteContext<'_>, args: Args<'_>) -> Result<Reply, CommandError> {
    let key = args.get(1).unwrap_or_default();
    let addend = addend(args)?;
    let (current, deadline) = match context.store.get(key) {
        Some(item) => (Decimal::parse(item.value).ok_or(CommandError::NotAFloat)?, item.deadline),
        None => (Decimal::zero(), None),
    };
    let sum = current.plus(addend).ok_or(CommandError::NotFinite)?;
    context.store.set(key, sum.as_bytes(), deadline);
    Ok(Reply::bulk(sum.as_bytes()))
}
