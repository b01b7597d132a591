//! Generic Redis key commands: DEL, UNLINK, EXISTS, TOUCH, DBSIZE, FLUSHALL, FLUSHDB.

use super::chunked::in_chunks;
use super::strings::MANY_KEYS;
use crate::kv::dispatch::prelude::*;
use crate::kv::state::store::Store;
use crate::limits;

pub(in crate::kv) const COMMANDS: &[Spec] = &[
    Spec::new("del", -2, Write(3, SET_1, |call, args| in_chunks(call, args, del)))
        .keys(Keys::all(1, &["RM", "delete"]))
        .doc("key [key ...]", "Delete a key", "The number of keys deleted.")
        .complexity("O(N) where N is the number of keys that will be removed.")
        .tips(&["request_policy:multi_shard", "response_policy:agg_sum"]),
    Spec::new("unlink", -2, Write(47, SET_1, |call, args| in_chunks(call, args, del)))
        .with(&[Flags::FAST])
        .keys(Keys::all(1, &["RM", "delete"]))
        .doc("key [key ...]", "Delete a key", "The number of keys deleted.")
        .complexity("O(N) where N is the number of keys that will be removed.")
        .since("4.0.0")
        .tips(&["request_policy:multi_shard", "response_policy:agg_sum"])
        .differs("DEL frees memory as lazily as UNLINK."),
    Spec::new("exists", -2, Read(4, SET_1, |call, args| in_chunks(call, args, exists)))
        .with(&[Flags::FAST])
        .keys(Keys::all(1, &["RO"]))
        .doc(
            "key [key ...]",
            "Determine if a key exists",
            "The number of keys that exist; a key given twice counts twice.",
        )
        .complexity("O(N) where N is the number of keys to check.")
        .tips(&["request_policy:multi_shard", "response_policy:agg_sum"]),
    Spec::new("touch", -2, Read(48, SET_1, |call, args| in_chunks(call, args, exists)))
        .with(&[Flags::FAST])
        .keys(Keys::all(1, &["RO"]))
        .doc(
            "key [key ...]",
            "Count the keys that exist, which counts as a read of them",
            "The number of keys that exist.",
        )
        .complexity("O(N) where N is the number of keys to check.")
        .since("3.2.1")
        .tips(&["request_policy:multi_shard", "response_policy:agg_sum"])
        .differs("Reads are recorded only for the keys in `limits.cache_keys`."),
    Spec::new("dbsize", 1, Read(23, SET_1, dbsize))
        .group(Group::Server)
        .with(&[Flags::FAST, Flags::CATEGORY_KEYSPACE])
        .doc("", "Return the number of keys in the selected database", "The number of keys.")
        .tips(&["request_policy:all_shards", "response_policy:agg_sum"])
        .differs(
            "After a mass expiry, the count includes expired keys not yet removed, as in Redis.",
        ),
    Spec::new("flushall", -1, Write(25, SET_1, flushall))
        .marked(Trait::AllDatabases)
        .marked(Trait::Audited)
        .check(check_flushall)
        .group(Group::Server)
        .with(&[Flags::CATEGORY_DANGEROUS, Flags::CATEGORY_KEYSPACE])
        .permissions(|_, _, visit| visit(Target::EVERYTHING, Access::Write))
        .doc("[ASYNC | SYNC]", "Remove all keys", help::OK)
        .complexity("O(1); memory is freed incrementally.")
        .tips(&["request_policy:all_shards", "response_policy:all_succeeded"])
        .errors("`ERR syntax error`")
        .differs("Memory is freed incrementally with both ASYNC and SYNC."),
    Spec::new("flushdb", -1, Write(49, SET_1, flushdb))
        .marked(Trait::Audited)
        .check(check_flushall)
        .group(Group::Server)
        .with(&[Flags::CATEGORY_DANGEROUS, Flags::CATEGORY_KEYSPACE])
        .permissions(|_, _, visit| visit(Target::EVERYTHING, Access::Write))
        .doc("[ASYNC | SYNC]", "Remove all keys", help::OK)
        .complexity("O(N) where N is the number of keys in the selected database")
        .tips(&["request_policy:all_shards", "response_policy:all_succeeded"])
        .errors("`ERR syntax error`")
        .differs(
            "If another database has keys, other commands wait until the keys are removed, also \
             with ASYNC. Use KDEL with LIMIT to empty a large database in steps.",
        ),
];

fn del(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let store = call.store_mut();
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
            store.warm_to_delete(&near);
        }
        deleted += near.iter().filter(|key| store.delete(key)).count();
    }
}

/// Iterates over a command's arguments, all of which are keys about to be looked up. If there are
/// many, prefetches them in groups.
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
fn exists(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let keys = looked_up(call.store(), args);
    let living = keys.filter(|key| call.store().contains(key)).count();
    Ok(Reply::count(living))
}

fn dbsize(call: &mut Call<'_>, _: Args<'_>) -> Outcome {
    Ok(Reply::count(call.store().len()))
}

fn check_flushall(args: Args<'_>) -> Result<(), CommandError> {
    match (args.len(), args.get(1)) {
        (1, _) => Ok(()),
        (2, Some(mode)) if mode.eq_ignore_ascii_case(b"async") => Ok(()),
        (2, Some(mode)) if mode.eq_ignore_ascii_case(b"sync") => Ok(()),
        _ => Err(CommandError::Syntax),
    }
}

fn flushall(call: &mut Call<'_>, _: Args<'_>) -> Outcome {
    call.store_mut().clear();
    Ok(Reply::OK)
}

fn flushdb(call: &mut Call<'_>, _: Args<'_>) -> Outcome {
    while !call.store_mut().flush_slice() {
        ensure(!call.is_spent(), Stop::Pause)?;
    }
    Ok(Reply::OK)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::table::run_for_test;

    fn run(store: &mut Store, name: &str, keys: &[String]) -> Reply {
        run_for_test(store, &format!("{name} {}", keys.join(" ")))
    }

    #[test]
    fn multi_key_commands_visit_and_prefetch_every_key() {
        let mut store = Store::new();
        // Every third key exists, and each key is named twice.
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
        let Reply::Array(values) = warmed(&mut store, "MGET") else { panic!("expected an array") };
        let expected = (0..keys.len()).map(|n| match (n / 2).is_multiple_of(3) {
            true => Reply::bulk(b"v"),
            false => Reply::Nil,
        });
        assert!(values.into_iter().eq(expected));
        assert_eq!(warmed(&mut store, "DEL"), Reply::count(there));
        assert_eq!(store.len(), 0);
    }
}
