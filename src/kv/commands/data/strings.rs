//! Redis string commands: GET, MGET, MSET, MSETNX, SETNX, SETEX, PSETEX, APPEND, STRLEN.
//!
//! SET is declared here and implemented in [`super::set`].

use bytes::Bytes;

use super::expiry::{Lifetime, Unit};
use super::{chunked, keys, set};
use crate::config::NotifyFlags;
use crate::kv::commands::dispatch::{Executor, Progress, Resume, SliceResult};
use crate::kv::commands::{
    Command, Flags, Group, Handler, Keys, ROW, ReadContext, Spec, WriteContext, manual,
    spec_by_code,
};
use crate::kv::error::CommandError;
use crate::limits;
use crate::proto::args::Args;
use crate::proto::reply::Reply;

const STRING: Command = Command { group: Group::String, ..ROW };

/// MSET's code in the log.
const MSET: u16 = 6;

pub(in crate::kv) const COMMANDS: &[Spec] = &[
    Command {
        name: "set",
        code: 1,
        arity: -3,
        flags: Flags::WRITE.and(Flags::DENYOOM),
        keys: Keys::one(&["RW", "access", "update", "variable_flags"]),
        summary: "Set the string value of a key",
        usage: "key value [NX | XX | IFEQ old | IFREV revision] [GET | REV] \
                [LEASE lease] [EX seconds | \
                PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | KEEPTTL]",
        handler: Handler::Write { check: |args| set::parse(args).map(drop), apply: set::apply },
        ..STRING
    }
    .replies("`OK`, or nil if a condition fails; with GET, the old value or nil.")
    .errors("`ERR syntax error`, `ERR invalid expire time in 'set' command`")
    .differs(
        "`IFEQ value` comes from Valkey. `IFREV revision` sets the key only if it has that \
         revision; 0 means \"must not exist\". Otherwise both return nil for a missing key. `REV` \
         returns the new revision, a fencing token, instead of `OK`. `LEASE lease` attaches the \
         key to a lease, so it is deleted when the lease ends (at most 10,000 keys per lease; \
         `NOLEASE no such lease` if it does not exist). Writing another value without LEASE \
         detaches the key, even if the write keeps the time to live (APPEND, INCR, KEEPTTL).",
    )
    .notifies_expire(),
    Command {
        name: "get",
        code: 2,
        arity: 2,
        flags: Flags::READONLY.and(Flags::FAST),
        keys: Keys::one(&["RO", "access"]),
        summary: "Get the value of a key",
        usage: "key",
        handler: Handler::Read { check: |_| Ok(()), run: get },
        ..STRING
    }
    .replies(manual::VALUE),
    Command {
        name: "mget",
        code: 5,
        arity: -2,
        flags: Flags::READONLY.and(Flags::FAST),
        keys: Keys::all(1, &["RO", "access"]),
        complexity: "O(N) where N is the number of keys to retrieve.",
        summary: "Get the values of all the given keys",
        usage: "key [key ...]",
        tips: &["request_policy:multi_shard"],
        handler: Handler::Read { check: |_| Ok(()), run: mget },
        ..STRING
    }
    .replies("An array of values, with nil for each missing key.")
    .sliced(chunked::run)
    .errors("`ERR the values exceed 16 MiB together: ask for fewer keys`")
    .differs("All keys are read atomically. The reply is limited to 16 MiB."),
    Command {
        name: "mset",
        code: MSET,
        arity: -3,
        flags: Flags::WRITE.and(Flags::DENYOOM),
        keys: Keys::all(2, &["OW", "update"]),
        since: "1.0.1",
        complexity: "O(N) where N is the number of keys to set.",
        summary: "Set multiple keys to multiple values",
        usage: "key value [key value ...]",
        tips: &["request_policy:multi_shard", "response_policy:all_succeeded"],
        handler: Handler::Write { check: |args| check_pairs(args, "mset"), apply: mset },
        ..STRING
    }
    .replies(manual::OK)
    .sliced(chunked::run)
    .differs("At most 12 MiB in one command."),
    Command {
        name: "setnx",
        code: 7,
        arity: 3,
        flags: Flags::WRITE.and(Flags::DENYOOM).and(Flags::FAST),
        keys: Keys::one(&["OW", "insert"]),
        summary: "Set the value of a key, only if the key does not exist",
        usage: "key value",
        handler: Handler::Write { check: |_| Ok(()), apply: setnx },
        ..STRING
    }
    .replies("1 if set, 0 if the key already exists."),
    Command {
        name: "setex",
        code: 55,
        arity: 4,
        flags: Flags::WRITE.and(Flags::DENYOOM),
        keys: Keys::one(&["OW", "update"]),
        since: "2.0.0",
        summary: "Set the value and expiration in seconds of a key",
        usage: "key seconds value",
        handler: Handler::Write {
            check: |args| lifetime(args, Unit::Seconds, "setex").map(drop),
            apply: |context, args| setex(context, args, Unit::Seconds, "setex"),
        },
        ..STRING
    }
    .replies(manual::OK)
    .errors(manual::INVALID_EXPIRE)
    .notifies_expire(),
    Command {
        name: "psetex",
        code: 56,
        arity: 4,
        flags: Flags::WRITE.and(Flags::DENYOOM),
        keys: Keys::one(&["OW", "update"]),
        since: "2.6.0",
        summary: "Set the value and expiration in milliseconds of a key",
        usage: "key milliseconds value",
        handler: Handler::Write {
            check: |args| lifetime(args, Unit::Milliseconds, "psetex").map(drop),
            apply: |context, args| setex(context, args, Unit::Milliseconds, "psetex"),
        },
        ..STRING
    }
    .replies(manual::OK)
    .errors(manual::INVALID_EXPIRE)
    .notifies_expire(),
    Command {
        name: "msetnx",
        code: 57,
        arity: -3,
        flags: Flags::WRITE.and(Flags::DENYOOM),
        keys: Keys::all(2, &["OW", "insert"]),
        since: "1.0.1",
        complexity: "O(N) where N is the number of keys to set.",
        summary: "Set multiple keys to multiple values, only if none of the keys exist",
        usage: "key value [key value ...]",
        tips: &["request_policy:multi_shard", "response_policy:agg_min"],
        handler: Handler::Write { check: |args| check_pairs(args, "msetnx"), apply: msetnx },
        ..STRING
    }
    .replies("1 if all keys were set; 0 if any already exists, in which case none is set.")
    .sliced(msetnx_sliced),
    Command {
        name: "append",
        code: 8,
        arity: 3,
        flags: Flags::WRITE.and(Flags::DENYOOM).and(Flags::FAST),
        keys: Keys::one(&["RW", "insert"]),
        since: "2.0.0",
        complexity: "O(1) amortized over the bytes appended.",
        summary: "Append a value to a key",
        usage: "key value",
        handler: Handler::Write { check: |_| Ok(()), apply: append },
        ..STRING
    }
    .replies("The new length.")
    .errors(manual::TOO_LONG)
    .notifies("append", NotifyFlags::STRING),
    Command {
        name: "strlen",
        code: 16,
        arity: 2,
        flags: Flags::READONLY.and(Flags::FAST),
        keys: Keys::one(&["RO"]),
        since: "2.2.0",
        summary: "Get the length of the value stored in a key",
        usage: "key",
        handler: Handler::Read { check: |_| Ok(()), run: strlen },
        ..STRING
    }
    .replies("The length, or 0 if the key does not exist."),
];

fn get(context: &ReadContext<'_>, args: Args<'_>) -> Result<Reply, CommandError> {
    let Some(item) = context.store.get(args.get(1).unwrap_or_default()) else {
        return Ok(Reply::Nil);
    };
    // A session can keep a logged reply for long.
    Ok(match context.is_logged {
        true => Reply::bulk(item.value),
        false => Reply::Bulk(context.store.reply_arena.copy(item.value)),
    })
}

fn mget(context: &ReadContext<'_>, args: Args<'_>) -> Result<Reply, CommandError> {
    // Where each value ends: all are in one piece of memory.
    let (mut values, mut ends) = (Vec::new(), Vec::with_capacity(args.len() - 1));
    for key in keys::looked_up(context.store, args) {
        let value = context
            .store
            .get(key)
            .filter(|_| context.store.root(key).is_none())
            .map(|item| item.value);
        values.extend_from_slice(value.unwrap_or_default());
        ends.push(value.map(|_| values.len()));
        // A key may be named many thousand times.
        if values.len() + ends.len() * Reply::Nil.size_hint() > limits::RANGE_REPLY_BYTES {
            return Err(CommandError::ValuesReply);
        }
    }
    let (values, mut start) = (Bytes::from(values), 0);
    let value = |end: Option<usize>| match end {
        Some(end) => Reply::Bulk(values.slice(std::mem::replace(&mut start, end)..end)),
        None => Reply::Nil,
    };
    Ok(Reply::Array(ends.into_iter().map(value).collect()))
}

fn check_pairs(args: Args<'_>, command: &'static str) -> Result<(), CommandError> {
    if args.len() % 2 == 1 { Ok(()) } else { Err(CommandError::WrongCount(command)) }
}

fn msetnx(context: &mut WriteContext<'_>, args: Args<'_>) -> Result<Reply, CommandError> {
    check_pairs(args, "msetnx")?;
    if args.iter().skip(1).step_by(2).any(|key| context.store.contains(key)) {
        return Ok(Reply::Integer(0));
    }
    mset(context, args)?;
    Ok(Reply::Integer(1))
}

/// Checks all keys, then continues as MSET.
fn msetnx_sliced(
    executor: &mut Executor<'_>,
    spec: &'static Spec,
    args: Args<'_>,
    resume: &mut Resume,
) -> SliceResult {
    if chunked::is_small(executor, args) {
        return executor.call(spec, args).map(Some);
    }
    let mut progress = Progress::take(resume);
    let mut rest = progress.rest_of(args.behind(1));
    while let Some(key) = rest.get(0) {
        if executor.store().contains(key) {
            return Ok(Some(Reply::Integer(0)));
        }
        rest = rest.behind(2);
        if executor.is_spent() {
            return progress.pause(rest, resume);
        }
    }
    let mset = spec_by_code(MSET).expect("it is declared above");
    match chunked::run(executor, mset, args, &mut progress.inner)? {
        Some(_) => Ok(Some(Reply::Integer(1))),
        None => progress.pause(rest, resume),
    }
}

fn lifetime(args: Args<'_>, unit: Unit, command: &'static str) -> Result<Lifetime, CommandError> {
    Lifetime::relative(args.get(2).unwrap_or_default(), unit, command)
}

fn setex(
    context: &mut WriteContext<'_>,
    args: Args<'_>,
    unit: Unit,
    command: &'static str,
) -> Result<Reply, CommandError> {
    let deadline = lifetime(args, unit, command)?.deadline(context.store, command)?;
    let value = args.get(3).ok_or(CommandError::WrongArity(command))?;
    context.store.set(args.get(1).unwrap_or_default(), value, Some(deadline));
    Ok(Reply::OK)
}

/// A command with more keys brings them near itself: of those of its batch only the first ones were.
pub(in crate::kv) const MANY_KEYS: usize = 16;

fn mset(context: &mut WriteContext<'_>, args: Args<'_>) -> Result<Reply, CommandError> {
    check_pairs(args, "mset")?;
    let mut words = args.iter().skip(1);
    let mut keys = words.clone().step_by(2);
    let mut near = Vec::new();
    for number in 0_usize.. {
        if number.is_multiple_of(limits::WARMED_KEYS) && args.len() > 2 * MANY_KEYS {
            near.clear();
            near.extend(keys.by_ref().take(limits::WARMED_KEYS));
            context.store.warm(&near);
        }
        let (Some(key), Some(value)) = (words.next(), words.next()) else { break };
        context.store.set(key, value, None);
    }
    Ok(Reply::OK)
}

fn setnx(context: &mut WriteContext<'_>, args: Args<'_>) -> Result<Reply, CommandError> {
    let mut words = args.iter().skip(1);
    let (Some(key), Some(value)) = (words.next(), words.next()) else {
        return Err(CommandError::WrongArity("setnx"));
    };
    let missing = !context.store.contains(key);
    if missing {
        context.store.set(key, value, None);
    }
    Ok(Reply::Integer(i64::from(missing)))
}

fn append(context: &mut WriteContext<'_>, args: Args<'_>) -> Result<Reply, CommandError> {
    let mut words = args.iter().skip(1);
    let (Some(key), Some(tail)) = (words.next(), words.next()) else {
        return Err(CommandError::WrongArity("append"));
    };
    let before = context.store.length_of(key);
    if before + tail.len() > limits::VALUE_BYTES {
        return Err(CommandError::ValueTooLong);
    }
    let length = context.store.append(key, tail);
    Ok(Reply::count(length))
}

fn strlen(context: &ReadContext<'_>, args: Args<'_>) -> Result<Reply, CommandError> {
    let key = args.get(1).unwrap_or_default();
    Ok(Reply::count(context.store.length_of(key)))
}
