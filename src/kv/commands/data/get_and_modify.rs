//! GETSET, GETDEL and GETEX: atomically return a value and modify its key, as in Redis.

use super::expiry::{Lifetime, Unit};
use crate::kv::dispatch::prelude::*;
use crate::kv::state::store::Item;

pub(in crate::kv) const COMMANDS: &[Spec] = &[
    Spec::new("getset", 3, Write(26, SET_1, getset))
        .group(Group::String)
        .with(&[Flags::DENYOOM, Flags::FAST])
        .needs(|store, args| Need::to_set(store, args.get(1), args.get(2)))
        .keys(Keys::UPDATES)
        .doc(
            "key value",
            "Set the string value of a key and return its old value",
            "The old value or nil.",
        ),
    Spec::new("getdel", 2, Write(27, SET_1, getdel))
        .group(Group::String)
        .with(&[Flags::FAST])
        .keys(Keys::TAKES)
        .doc("key", "Get the value of a key and delete the key", help::VALUE)
        .since("6.2.0"),
    Spec::new("getex", -2, Write(28, SET_1, getex))
        .check(|args| parse_getex(args).map(drop))
        .group(Group::String)
        .with(&[Flags::FAST])
        .keys(Keys::UPDATES)
        .doc(
            "key [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT \
             unix-time-milliseconds | PERSIST]",
            "Get the value of a key and optionally set its expiration",
            help::VALUE,
        )
        .since("6.2.0")
        .errors(help::INVALID_EXPIRE)
        .differs("Arguments are validated first, even if the key does not exist."),
];

fn value_of(item: Option<Item<'_>>) -> Reply {
    item.map_or(Reply::Nil, |item| Reply::bulk(item.value))
}

fn getset(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let store = call.store_mut();
    let mut words = args.iter().skip(1);
    let (Some(key), Some(value)) = (words.next(), words.next()) else {
        return Err(CommandError::WrongArity("getset").into());
    };
    let before = value_of(store.get(key));
    store.set(key, value, None);
    Ok(before)
}

fn getdel(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let store = call.store_mut();
    let key = args.get(1).unwrap_or_default();
    let before = value_of(store.get(key));
    store.delete(key);
    Ok(before)
}

/// How GETEX changes the time to live.
enum NewExpiry {
    Keep,
    Persist,
    Set(Lifetime),
}

/// Accepts at most one kind of option. As in Redis, it may be repeated and the last one wins.
fn parse_getex(args: Args<'_>) -> Result<NewExpiry, CommandError> {
    let mut words = args.iter().skip(2);
    let mut chosen: Option<(Vec<u8>, &[u8])> = None;
    while let Some(word) = words.next() {
        let option = word.to_ascii_lowercase();
        let takes_time = matches!(option.as_slice(), b"ex" | b"px" | b"exat" | b"pxat");
        let operand = match takes_time {
            true => words.next().ok_or(CommandError::Syntax)?,
            false => b"",
        };
        let is_another = chosen.as_ref().is_some_and(|(before, _)| *before != option);
        if is_another || !takes_time && option != b"persist" {
            return Err(CommandError::Syntax);
        }
        chosen = Some((option, operand));
    }
    let Some((option, operand)) = chosen else {
        return Ok(NewExpiry::Keep);
    };
    let lifetime = match option.as_slice() {
        b"ex" => Lifetime::relative(operand, Unit::Seconds, "getex"),
        b"px" => Lifetime::relative(operand, Unit::Milliseconds, "getex"),
        b"exat" => Lifetime::absolute(operand, Unit::Seconds, "getex"),
        b"pxat" => Lifetime::absolute(operand, Unit::Milliseconds, "getex"),
        _ => return Ok(NewExpiry::Persist),
    };
    lifetime.map(NewExpiry::Set)
}

fn getex(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let store = call.store_mut();
    let expiry = parse_getex(args)?;
    let key = args.get(1).unwrap_or_default();

    let Some(item) = store.get(key) else {
        return Ok(Reply::Nil);
    };
    let reply = Reply::bulk(item.value);
    match expiry {
        NewExpiry::Keep => {}
        NewExpiry::Persist if item.deadline.is_none() => {}
        NewExpiry::Persist => drop(store.set_deadline(key, None)),
        NewExpiry::Set(lifetime) => {
            let deadline = lifetime.deadline(store, "getex")?;
            store.set_deadline(key, Some(deadline));
        }
    }
    Ok(reply)
}
