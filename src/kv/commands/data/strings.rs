//! Redis string commands: GET, MGET, MSET, MSETNX, SETNX, SETEX, PSETEX, APPEND, STRLEN.
//!
//! SET is declared here and implemented in [`super::set`].

use bytes::Bytes;

use super::chunked::{self, in_chunks};
use super::expiry::{Lifetime, Unit};
use super::{keys, set};
use crate::config::NotifyFlags;
use crate::kv::dispatch::prelude::*;
use crate::kv::state::store::Store;
use crate::limits::{self, scaled};

/// MSET's code in the log.
const MSET: u16 = 6;

pub(in crate::kv) const COMMANDS: &[Spec] = &[
    Spec::new("set", -3, Write(1, SET_1, set::apply))
        .check(|args| set::parse(args).map(drop))
        .group(Group::String)
        .with(&[Flags::DENYOOM])
        .needs(set::need)
        .keys(Keys::one(&["RW", "access", "update", "variable_flags"]))
        .notifies_expire()
        .accepts_any_type(|args| !set::reads_value(args))
        .permissions(set::permissions)
        .databases(set::databases)
        .doc(
            "key value [NX | XX | IFEQ old | IFNE old | IFDEQ digest | IFDNE digest | IFREV revision] \
             [GET | REV] [LEASE lease] [EX seconds | PX milliseconds | EXAT unix-time-seconds \
             | PXAT unix-time-milliseconds | KEEPTTL]",
            "Set the string value of a key",
            "`OK`, or nil if a condition fails; with GET, the old value or nil.",
        )
        .errors("`ERR syntax error`, `ERR invalid expire time in 'set' command`")
        .differs(
            "`IFEQ value` comes from Valkey. `IFREV revision` sets the key only if it has that \
             revision; 0 means \"must not exist\". Otherwise both return nil for a missing key. \
             `REV` returns the new revision, a fencing token, instead of `OK`. `LEASE lease` \
             attaches the key to a lease, so it is deleted when the lease ends (at most 10,000 \
             keys per lease; `NOLEASE no such lease` if it does not exist). A write that keeps the \
             time to live (KEEPTTL, APPEND, INCR) keeps the lease, and any other detaches the key.",
        ),
    Spec::new("get", 2, Read(2, SET_1, get))
        .group(Group::String)
        .with(&[Flags::FAST])
        .keys(Keys::READS)
        .doc("key", "Get the value of a key", help::VALUE),
    Spec::new("mget", -2, Read(5, SET_1, mget))
        .group(Group::String)
        .with(&[Flags::FAST])
        .keys(Keys::READS_ALL)
        .accepts_any_type(|_| true)
        .doc(
            "key [key ...]",
            "Get the values of all the given keys",
            "An array of values, with nil for each missing key.",
        )
        .complexity("O(N) where N is the number of keys to retrieve.")
        .tips(&["request_policy:multi_shard"])
        .errors("`ERR the values exceed 160 MiB together: ask for fewer keys`")
        .differs("All keys are read atomically. The reply is limited to 160 MiB."),
    Spec::new("mset", -3, Write(MSET, SET_1, |call, args| in_chunks(call, args, mset)))
        .check(|args| check_pairs(args, "mset"))
        .group(Group::String)
        .with(&[Flags::DENYOOM])
        .keys(Keys::all(2, &["OW", "update"]))
        .accepts_any_type(|_| true)
        .doc("key value [key value ...]", "Set multiple keys to multiple values", help::OK)
        .complexity("O(N) where N is the number of keys to set.")
        .since("1.0.1")
        .tips(&["request_policy:multi_shard", "response_policy:all_succeeded"])
        .differs("At most 160 MiB in one command."),
    Spec::new("setnx", 3, Write(7, SET_1, setnx))
        .group(Group::String)
        .with(&[Flags::DENYOOM, Flags::FAST])
        .needs(|store, args| match store.contains(args.get(1).unwrap_or_default()) {
            true => Need::Nothing,
            false => Need::Memory,
        })
        .keys(Keys::one(&["OW", "insert"]))
        .accepts_any_type(|_| true)
        .doc(
            "key value",
            "Set the value of a key, only if the key does not exist",
            "1 if set, 0 if the key already exists.",
        ),
    Spec::new("setex", 4, Write(55, SET_1, |call, args| setex(call, args, Unit::Seconds, "setex")))
        .check(|args| lifetime(args, Unit::Seconds, "setex").map(drop))
        .group(Group::String)
        .with(&[Flags::DENYOOM])
        .needs(|store, args| Need::to_set(store, args.get(1), args.get(3)))
        .keys(Keys::one(&["OW", "update"]))
        .notifies_expire()
        .accepts_any_type(|_| true)
        .doc("key seconds value", "Set the value and expiration in seconds of a key", help::OK)
        .since("2.0.0")
        .errors(help::INVALID_EXPIRE),
    Spec::new(
        "psetex",
        4,
        Write(56, SET_1, |call, args| setex(call, args, Unit::Milliseconds, "psetex")),
    )
    .check(|args| lifetime(args, Unit::Milliseconds, "psetex").map(drop))
    .group(Group::String)
    .with(&[Flags::DENYOOM])
    .needs(|store, args| Need::to_set(store, args.get(1), args.get(3)))
    .keys(Keys::one(&["OW", "update"]))
    .notifies_expire()
    .accepts_any_type(|_| true)
    .doc(
        "key milliseconds value",
        "Set the value and expiration in milliseconds of a key",
        help::OK,
    )
    .since("2.6.0")
    .errors(help::INVALID_EXPIRE),
    Spec::new("msetnx", -3, Write(57, SET_1, msetnx))
        .check(|args| check_pairs(args, "msetnx"))
        .group(Group::String)
        .with(&[Flags::DENYOOM])
        .keys(Keys::all(2, &["OW", "insert"]))
        .accepts_any_type(|_| true)
        .doc(
            "key value [key value ...]",
            "Set multiple keys to multiple values, only if none of the keys exist",
            "1 if all keys were set; 0 if any already exists, in which case none is set.",
        )
        .complexity("O(N) where N is the number of keys to set.")
        .since("1.0.1")
        .tips(&["request_policy:multi_shard", "response_policy:agg_min"]),
    Spec::new("append", 3, Write(8, SET_1, append))
        .group(Group::String)
        .with(&[Flags::DENYOOM, Flags::FAST])
        .keys(Keys::INSERTS)
        .notifies("append", NotifyFlags::STRING)
        .doc("key value", "Append a value to a key", "The new length.")
        .complexity("O(1) amortized over the bytes appended.")
        .since("2.0.0")
        .errors(help::TOO_LONG),
    Spec::new("strlen", 2, Read(16, SET_1, strlen))
        .group(Group::String)
        .with(&[Flags::FAST])
        .keys(Keys::INSPECTS)
        .doc(
            "key",
            "Get the length of the value stored in a key",
            "The length, or 0 if the key does not exist.",
        )
        .since("2.2.0"),
];

fn get(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let Some(item) = call.store().get(args.get(1).unwrap_or_default()) else {
        return Ok(Reply::Nil);
    };
    // A session may cache a logged reply for a long time, so keep it out of the shared arena.
    Ok(match call.is_logged() {
        true => Reply::bulk(item.value),
        false => Reply::Bulk(call.store().reply_arena.copy(item.value)),
    })
}

/// Most replies fit [`limits::RANGE_REPLY_BYTES`]. For a larger one, the command starts over and
/// copies one value at a time, so that it can pause after each.
fn mget(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    const LIMIT: sizes::ReplyLimit = sizes::ReplyLimit {
        basic_bytes: limits::RANGE_REPLY_BYTES,
        error: ["ERR the values exceed", " together: ask for fewer keys"],
    };
    let is_large = call.job.is_resumed && *call.job.state::<bool>();
    if !is_large {
        let outcome = in_chunks(call, args, mget_chunk);
        if !matches!(outcome, Err(Stop::Invalid(CommandError::ValuesReply)))
            || !call.store().command_set().has_large_values()
        {
            return outcome;
        }
        *call.job.state::<bool>() = true;
        call.job.total = 0;
        call.job.parts().clear();
    }
    let mut rest = call.resume_args(args.skip(1));
    while let Some(key) = rest.get(0) {
        let store = call.executor.store();
        let value = string_or_none(store, key);
        call.job.total += value.map_or(0, <[u8]>::len) + Reply::Nil.size_hint();
        LIMIT.check(store, call.job.total, args.len() == 2)?;
        call.job.parts().push(value.map_or(Reply::Nil, Reply::bulk));
        rest = rest.skip(1);
        if call.is_spent() && !rest.is_empty() {
            return call.pause_before(rest);
        }
    }
    Ok(Reply::Array(std::mem::take(call.job.parts())))
}

/// For MGET, a collection counts as missing.
#[inline]
fn string_or_none<'a>(store: &'a Store, key: &[u8]) -> Option<&'a [u8]> {
    store.get(key).filter(|_| store.root(key).is_none()).map(|item| item.value)
}

fn mget_chunk(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let (mut values, mut bytes) = (Vec::with_capacity(args.len() - 1), 0);
    for key in keys::looked_up(call.store(), args) {
        let value = string_or_none(call.store(), key);
        bytes += value.map_or(0, <[u8]>::len);
        values.push(value);
        // Bound the reply as it grows, because the same key may be named thousands of times.
        if bytes + values.len() * Reply::Nil.size_hint() > scaled(limits::RANGE_REPLY_BYTES) {
            return Err(CommandError::ValuesReply.into());
        }
    }
    // All values share one buffer.
    let mut buffer = Vec::<u8>::with_capacity(bytes);
    values.iter().flatten().for_each(|value| buffer.extend_from_slice(value));
    let mut buffer = Bytes::from(buffer);
    let reply = |value: Option<&[u8]>| match value {
        Some(value) => Reply::Bulk(buffer.split_to(value.len())),
        None => Reply::Nil,
    };
    Ok(Reply::Array(values.into_iter().map(reply).collect()))
}

fn check_pairs(args: Args<'_>, command: &'static str) -> Result<(), CommandError> {
    if args.len() % 2 == 1 { Ok(()) } else { Err(CommandError::WrongCount(command)) }
}

/// Checks all keys, then continues as MSET.
fn msetnx(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    check_pairs(args, "msetnx")?;
    let mut rest = call.resume_args(args.skip(1));
    while let Some(key) = rest.get(0) {
        if call.store().contains(key) {
            return Ok(Reply::Integer(0));
        }
        rest = rest.skip(2);
        if call.is_spent() && !chunked::is_small(call, args) {
            return call.pause_before(rest);
        }
    }
    call.continue_as(call.table.known(MSET), args).or_else(|_| call.pause_before(rest))?;
    Ok(Reply::Integer(1))
}

fn lifetime(args: Args<'_>, unit: Unit, command: &'static str) -> Result<Lifetime, CommandError> {
    Lifetime::relative(args.get(2).unwrap_or_default(), unit, command)
}

fn setex(call: &mut Call<'_>, args: Args<'_>, unit: Unit, command: &'static str) -> Outcome {
    let store = call.store_mut();
    let deadline = lifetime(args, unit, command)?.deadline(store, command)?;
    let value = args.get(3).ok_or(CommandError::WrongArity(command))?;
    store.set(args.get(1).unwrap_or_default(), value, Some(deadline));
    Ok(Reply::OK)
}

/// A command with more keys than this prefetches them itself, because the prefetch for its batch
/// covers only the first ones.
pub(in crate::kv) const MANY_KEYS: usize = 16;

fn mset(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let store = call.store_mut();
    check_pairs(args, "mset")?;
    let mut words = args.iter().skip(1);
    let mut keys = words.clone().step_by(2);
    let mut near = Vec::new();
    for number in 0_usize.. {
        if number.is_multiple_of(limits::WARMED_KEYS) && args.len() > 2 * MANY_KEYS {
            near.clear();
            near.extend(keys.by_ref().take(limits::WARMED_KEYS));
            store.warm(&near);
        }
        let (Some(key), Some(value)) = (words.next(), words.next()) else { break };
        store.set(key, value, None);
    }
    Ok(Reply::OK)
}

fn setnx(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let store = call.store_mut();
    let mut words = args.iter().skip(1);
    let (Some(key), Some(value)) = (words.next(), words.next()) else {
        return Err(CommandError::WrongArity("setnx").into());
    };
    let missing = !store.contains(key);
    if missing {
        store.set(key, value, None);
    }
    Ok(Reply::Integer(i64::from(missing)))
}

fn append(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let store = call.store_mut();
    let mut words = args.iter().skip(1);
    let (Some(key), Some(tail)) = (words.next(), words.next()) else {
        return Err(CommandError::WrongArity("append").into());
    };
    let before = store.length_of(key);
    sizes::check_string(store, before + tail.len())?;
    let length = store.append(key, tail);
    Ok(Reply::count(length))
}

fn strlen(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let key = args.get(1).unwrap_or_default();
    Ok(Reply::count(call.store().length_of(key)))
}
