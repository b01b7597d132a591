//! Counters: INCR, DECR, INCRBY, DECRBY, INCRBYFLOAT.
//!
//! As in Redis, a missing key starts at 0 and an existing key keeps its time to live.

use super::decimal::Decimal;
use crate::config::NotifyFlags;
use crate::kv::dispatch::prelude::*;
use crate::proto::integer::{parse_integer, push_integer};

/// The code of INCRBYFLOAT in the log.
pub(super) const INCRBYFLOAT: u16 = 58;

pub(in crate::kv) const COMMANDS: &[Spec] = &[
    Spec::new("incr", 2, Write(9, SET_1, |call, args| add(call, args, 1)))
        .group(Group::String)
        .with(&[Flags::DENYOOM, Flags::FAST])
        .keys(Keys::UPDATES)
        .notifies("incrby", NotifyFlags::STRING)
        .doc("key", "Increment the integer value of a key by one", "The new value.")
        .errors(
            "`ERR value is not an integer or out of range`, `ERR increment or decrement would \
             overflow`",
        )
        .differs("A retry during failover is applied only once."),
    Spec::new("decr", 2, Write(10, SET_1, |call, args| add(call, args, -1)))
        .group(Group::String)
        .with(&[Flags::DENYOOM, Flags::FAST])
        .keys(Keys::UPDATES)
        .notifies("incrby", NotifyFlags::STRING)
        .doc("key", "Decrement the integer value of a key by one", "The new value.")
        .errors(
            "`ERR value is not an integer or out of range`, `ERR increment or decrement would \
             overflow`",
        ),
    Spec::new("incrby", 3, Write(11, SET_1, |call, args| add(call, args, increment(args)?)))
        .check(|args| increment(args).map(drop))
        .group(Group::String)
        .with(&[Flags::DENYOOM, Flags::FAST])
        .keys(Keys::UPDATES)
        .notifies("incrby", NotifyFlags::STRING)
        .doc(
            "key increment",
            "Increment the integer value of a key by the given amount",
            "The new value.",
        )
        .errors(
            "`ERR value is not an integer or out of range`, `ERR increment or decrement would \
             overflow`",
        ),
    Spec::new("decrby", 3, Write(12, SET_1, |call, args| add(call, args, decrement(args)?)))
        .check(|args| decrement(args).map(drop))
        .group(Group::String)
        .with(&[Flags::DENYOOM, Flags::FAST])
        .keys(Keys::UPDATES)
        .notifies("incrby", NotifyFlags::STRING)
        .doc(
            "key decrement",
            "Decrement the integer value of a key by the given number",
            "The new value.",
        )
        .errors("`ERR value is not an integer or out of range`, `ERR decrement would overflow`"),
    Spec::new("incrbyfloat", 3, Write(INCRBYFLOAT, SET_1, incrbyfloat))
        .check(|args| addend(args).map(drop))
        .group(Group::String)
        .with(&[Flags::DENYOOM, Flags::FAST])
        .keys(Keys::UPDATES)
        .notifies("incrbyfloat", NotifyFlags::STRING)
        .doc(
            "key increment",
            "Increment the float value of a key by the given amount",
            "The new value as a string.",
        )
        .since("2.6.0")
        .errors("`ERR value is not a valid float`, `ERR increment would produce NaN or Infinity`")
        .differs(
            "Uses decimal arithmetic, so every node gets the same result; Redis uses the \
             platform's long double. Hexadecimal floats are rejected.",
        ),
];

fn increment(args: Args<'_>) -> Result<i64, CommandError> {
    args.get(2).and_then(parse_integer).ok_or(CommandError::NotAnInteger)
}

fn decrement(args: Args<'_>) -> Result<i64, CommandError> {
    increment(args)?.checked_neg().ok_or(CommandError::DecrementOverflow)
}

fn add(call: &mut Call<'_>, args: Args<'_>, increment: i64) -> Outcome {
    let store = call.store_mut();
    let key = args.get(1).unwrap_or_default();
    let (current, deadline) = match store.get(key) {
        Some(item) => (parse_integer(item.value).ok_or(CommandError::NotAnInteger)?, item.deadline),
        None => (0, None),
    };
    let sum = current.checked_add(increment).ok_or(CommandError::IncrementOverflow)?;
    let mut text = Vec::with_capacity(20);
    push_integer(&mut text, sum);
    store.edit(key, &text, deadline);
    Ok(Reply::Integer(sum))
}

fn addend(args: Args<'_>) -> Result<Decimal, CommandError> {
    args.get(2).and_then(Decimal::parse).ok_or(CommandError::NotAFloat)
}

/// Adds in decimal. The result matches Redis's 80-bit floats rounded to 17 places, except for sums
/// of more than 19 digits, where Redis is inexact.
fn incrbyfloat(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let store = call.store_mut();
    let key = args.get(1).unwrap_or_default();
    let addend = addend(args)?;
    let (current, deadline) = match store.get(key) {
        Some(item) => (Decimal::parse(item.value).ok_or(CommandError::NotAFloat)?, item.deadline),
        None => (Decimal::zero(), None),
    };
    let sum = current.plus(addend).ok_or(CommandError::NotFinite)?;
    store.edit(key, sum.as_bytes(), deadline);
    Ok(Reply::bulk(sum.as_bytes()))
}
