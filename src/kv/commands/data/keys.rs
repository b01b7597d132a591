//! Generic Redis key commands: DEL, UNLINK, EXISTS, TOUCH, DBSIZE, FLUSHALL, FLUSHDB.

use super::chunked;
use super::strings::MANY_KEYS;
use crate::kv::commands::dispatch::{Executor, Resume, SliceResult};
use crate::kv::commands::{
    Command, Flags, Group, Handler, Keys, ROW, ReadContext, Spec, WriteContext, manual,
};
use crate::kv::error::CommandError;
use crate::kv::state::store::Store;
use crate::limits;
use crate::proto::args::Args;
use crate::proto::reply::Reply;

const DELETE: Command = Command {
    arity: -2,
    flags: Flags::WRITE,
    keys: Keys::all(1, &["RM", "delete"]),
    complexity: "O(N) where N is the number of keys that will be removed.",
    summary: "Delete a key",
    usage: "key [key ...]",
    tips: &["request_policy:multi_shard", "response_policy:agg_sum"],
    handler: Handler::Write { check: |_| Ok(()), apply: del },
    ..ROW
};

const EXISTS: Command = Command {
    arity: -2,
    flags: Flags::READONLY.and(Flags::FAST),
    keys: Keys::all(1, &["RO"]),
    complexity: "O(N) where N is the number of keys to check.",
    summary: "Determine if a key exists",
    usage: "key [key ...]",
    tips: &["request_policy:multi_shard", "response_policy:agg_sum"],
    handler: Handler::Read { check: |_| Ok(()), run: exists },
    ..ROW
};

const FLUSH: Command = Command {
    arity: -1,
    flags: Flags::WRITE.and(Flags::CATEGORY_DANGEROUS).and(Flags::CATEGORY_KEYSPACE),
    group: Group::Server,
    complexity: "O(1); memory is freed incrementally.",
    summary: "Remove all keys",
    usage: "[ASYNC | SYNC]",
    tips: &["request_policy:all_shards", "response_policy:all_succeeded"],
    handler: Handler::Write { check: check_flushall, apply: flushall },
    ..ROW
};

pub(in crate::kv) const COMMANDS: &[Spec] = &[
    Command { name: "del", code: 3, ..DELETE }
        .replies("The number of keys deleted.")
        .sliced(chunked::run),
    Command {
        name: "unlink",
        code: 47,
        since: "4.0.0",
        flags: DELETE.flags.and(Flags::FAST),
        ..DELETE
    }
    .replies("The number of keys deleted.")
    .sliced(chunked::run)
    .differs("DEL frees memory as lazily as UNLINK."),
    Command { name: "exists", code: 4, ..EXISTS }
        .replies("The number of keys that exist; a key given twice counts twice.")
        .sliced(chunked::run),
    Command {
        name: "touch",
        code: 48,
        since: "3.2.1",
        summary: "Count the keys that exist; access times are not tracked",
        ..EXISTS
    }
    .replies("The number of keys that exist.")
    .sliced(chunked::run)
    .differs("Access times are not tracked."),
    Command {
        name: "dbsize",
        code: 23,
        arity: 1,
        flags: Flags::READONLY.and(Flags::FAST).and(Flags::CATEGORY_KEYSPACE),
        group: Group::Server,
        summary: "Return the number of keys in the selected database",
        tips: &["request_policy:all_shards", "response_policy:agg_sum"],
        handler: Handler::Read { check: |_| Ok(()), run: dbsize },
        ..ROW
    }
    .replies("The number of keys.")
    .differs("After a mass expiry, the count includes expired keys not yet removed, as in Redis."),
    Command { name: "flushall", code: 25, ..FLUSH }
        .replies(manual::OK)
        .errors("`ERR syntax error`")
        .differs("Memory is freed incrementally with both ASYNC and SYNC."),
    Command { name: "flushdb", code: 49, ..FLUSH }
        .replies(manual::OK)
        .errors("`ERR syntax error`")
        .sliced(flushdb),
];

fn del(context: &mut WriteContext<'_>, args: Args<'_>) -> Result<Reply, CommandError> {
    let mut keys = args.iter().skip(1);
    let mut near: Vec<&[u8]> = Vec::new();
    let mut deleted = 0;
    loop {
        near.clear();
        near.extend(keys.by_ref().take(limits::WARMED_KEYS));
        if near.is_empty() {
            return Ok(Reply::count(deleted));
        }
        if args.len() > MANY_KEYS {
            context.store.warm_to_delete(&near);
        }
        deleted += near.iter().filter(|key| context.store.delete(key)).count();
    }
}

/// The arguments, all of them keys that are about to be looked up: where they are many, they are
/// brought near some at a time.
pub(in crate::kv) fn looked_up<'a>(
    store: &'a Store,
    args: Args<'a>,
) -> impl Iterator<Item = &'a [u8]> {
    let mut ahead = args.iter().skip(1);
    let mut near = Vec::new();
    args.iter().skip(1).enumerate().map(move |(number, key)| {
        if number.is_multiple_of(limits::WARMED_KEYS) && args.len() > MANY_KEYS {
            near.clear();
            near.extend(ahead.by_ref().take(limits::WARMED_KEYS));
            store.warm(&near);
        }
        key
    })
}

/// A key that is named twice counts twice, as in Redis.
fn exists(context: &ReadContext<'_>, args: Args<'_>) -> Result<Reply, CommandError> {
    let keys = looked_up(context.store, args);
    let living = keys.filter(|key| context.store.contains(key)).count();
    Ok(Reply::count(living))
}

fn dbsize(context: &ReadContext<'_>, _: Args<'_>) -> Result<Reply, CommandError> {
    Ok(Reply::count(context.store.len()))
}

fn check_flushall(args: Args<'_>) -> Result<(), CommandError> {
    match (args.len(), args.get(1)) {
        (1, _) => Ok(()),
        (2, Some(mode)) if mode.eq_ignore_ascii_case(b"async") => Ok(()),
        (2, Some(mode)) if mode.eq_ignore_ascii_case(b"sync") => Ok(()),
        _ => Err(CommandError::Syntax),
    }
}

fn flushall(context: &mut WriteContext<'_>, _: Args<'_>) -> Result<Reply, CommandError> {
    context.store.clear();
    Ok(Reply::OK)
}

fn flushdb(
    executor: &mut Executor<'_>,
    _: &'static Spec,
    _: Args<'_>,
    resume: &mut Resume,
) -> SliceResult {
    *resume = None;
    while !executor.store_mut()?.flush_slice() {
        if executor.is_spent() {
            *resume = Some(Box::default());
            return Ok(None);
        }
    }
    Ok(Some(Reply::OK))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::commands;
    use crate::kv::commands::Handler;
    use crate::kv::rng::Luck;
    use crate::proto::args::push_arg;

    fn run(store: &mut Store, name: &str, keys: &[String]) -> Reply {
        let mut bytes = Vec::new();
        push_arg(&mut bytes, name.as_bytes());
        keys.iter().for_each(|key| push_arg(&mut bytes, key.as_bytes()));
        let args = Args::new(keys.len() as u32 + 1, &bytes);
        let luck = Luck::new(1);
        match commands::resolve(args).unwrap().handler {
            Handler::Write { apply, .. } => apply(&mut WriteContext { store }, args).unwrap(),
            Handler::Read { run, .. } => {
                run(&ReadContext { store, now: store.clock(), luck: &luck, is_logged: false }, args)
                    .unwrap()
            }
            _ => unreachable!("a command of the store"),
        }
    }

    #[test]
    fn commands_of_many_keys_come_to_each_of_them_and_bring_it_near() {
        let mut store = Store::new();
        // Every third one is there, and each is named twice.
        let keys: Vec<String> =
            (0..2 * 3 * limits::WARMED_KEYS + 6).map(|n| format!("key:{}", n / 2)).collect();
        let there = limits::WARMED_KEYS + 1;
        (0..there).for_each(|n| {
            store.set(format!("key:{}", 3 * n).as_bytes(), b"v", None);
        });
        let warmed = |store: &mut Store, name| {
            let before = store.warmed();
            let reply = run(store, name, &keys);
            assert_eq!(store.warmed() - before, keys.len(), "{name}");
            reply
        };
        assert_eq!(warmed(&mut store, "EXISTS"), Reply::count(2 * there));
        let Reply::Array(values) = warmed(&mut store, "MGET") else { panic!("it is an array") };
        let expected = (0..keys.len()).map(|n| match (n / 2).is_multiple_of(3) {
            true => Reply::bulk(b"v"),
            false => Reply::Nil,
        });
        assert!(values.into_iter().eq(expected));
        assert_eq!(warmed(&mut store, "DEL"), Reply::count(there));
        assert_eq!(store.len(), 0);
    }
}
