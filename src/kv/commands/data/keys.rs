//! Generic Redis key commands: DEL, UNLINK, EXISTS, TOUCH, DBSIZE, FLUSHALL, FLUSHDB.

use raftkv_base::limits;

use super::chunked::in_chunks;
use super::strings::MANY_KEYS;
use crate::dispatch::prelude::*;
use crate::state::store::Store;

pub(crate) const HANDLERS: &[Handler] = &[
    Handler::data("del", |call, args| in_chunks(call, args, del)),
    Handler::data("unlink", |call, args| in_chunks(call, args, del)),
    Handler::data("exists", |call, args| in_chunks(call, args, exists)),
    Handler::data("touch", |call, args| in_chunks(call, args, exists)),
    Handler::data("dbsize", dbsize),
    Handler::data("flushall", flushall),
    Handler::data("flushdb", flushdb),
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
pub(crate) fn looked_up<'a>(store: &'a Store, args: Args<'a>) -> impl Iterator<Item = &'a [u8]> {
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

fn flushall(call: &mut Call<'_>, _: Args<'_>) -> Outcome {
    while !call.store_mut().flush_all_slice() {
        ensure(!call.is_spent(), Stop::Pause)?;
    }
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
    use crate::handlers::run_for_test;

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
