//! SWAPDB.
//!
//! Keys are moved one by one, in slices, so each gets a new revision and `WATCH`, `KWATCH`, client
//! tracking and blocked clients see ordinary changes. The store is hidden until the last slice.

use crate::kv::dispatch::prelude::*;
use crate::kv::state::collection::GENERIC_EVENT;
use crate::kv::state::scope::Scope;
use crate::kv::state::store::Store;
use crate::limits;
use crate::proto::integer::parse_integer;
use crate::types::{ClusterTime, LeaseId};

pub(crate) const CODE: u16 = 119;

pub(in crate::kv) const COMMANDS: &[Spec] = &[Spec::new("swapdb", 3, Write(CODE, SET_3, swap))
    .marked(Trait::Audited)
    .check(|args| parse(args).map(drop))
    .group(Group::Server)
    .since("4.0.0")
    .databases(|_, args| parse(args).map_or(Vec::new(), Vec::from))
    .marked(Trait::MovesKeys)
    .with(&[Flags::FAST, Flags::CATEGORY_DANGEROUS, Flags::CATEGORY_KEYSPACE])
    .permissions(|_, _, visit| visit(Target::EVERYTHING, Access::ReadWrite))
    .doc("index1 index2", "Swap the contents of two databases", help::OK)
    .complexity("O(N) where N is the size of both databases.")
    .errors("`ERR invalid first DB index`, `ERR DB index is out of range`")
    .differs(
        "The swap is atomic but moves every key, and other commands wait for it. Keys keep \
             their TTLs and leases and get new revisions.",
    )];

fn parse(args: Args<'_>) -> Result<[u8; 2], CommandError> {
    let index = |at, which| {
        let index = args.get(at).and_then(parse_integer);
        index.and_then(|index| i32::try_from(index).ok()).ok_or(CommandError::SwapIndex(which))
    };
    let database = |index| {
        let database = u8::try_from(index).ok().filter(|database| *database < limits::DATABASES);
        database.ok_or(CommandError::DatabaseRange)
    };
    let (first, second) = (index(1, "first")?, index(2, "second")?);
    Ok([database(first)?, database(second)?])
}

/// The lowest key that has not been swapped yet.
#[derive(Default)]
struct NextKey(Vec<u8>);

fn swap(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let scopes = parse(args)?.map(|database| Scope { database, ..call.store().scope() });
    if scopes[0] == scopes[1] {
        return Ok(Reply::OK);
    }
    loop {
        let (store, NextKey(next)) = (call.executor.store_mut(), call.job.state());
        let first = |scope| store.within(scope, || Some(store.walk_from(next).next()?.0));
        let Some(key) = scopes.into_iter().filter_map(first).min().map(Vec::from) else { break };
        swap_key(store, scopes, &key);
        *next = key;
        next.push(0);
        ensure(!call.is_spent(), Stop::Pause)?;
    }
    Ok(Reply::OK)
}

/// A string or a collection's root, with the metadata that moves with it.
struct Stored {
    value: Vec<u8>,
    is_root: bool,
    deadline: Option<ClusterTime>,
    lease: Option<LeaseId>,
}

fn read(store: &Store, key: &[u8]) -> Option<Stored> {
    let (item, root) = (store.get(key)?, store.root(key));
    Some(Stored {
        value: root.unwrap_or(item.value).to_vec(),
        is_root: root.is_some(),
        deadline: item.deadline,
        lease: store.leases().of_key(&store.locate(key)),
    })
}

fn write(store: &mut Store, key: &[u8], stored: Option<&Stored>) {
    let Some(Stored { value, is_root, deadline, lease }) = stored else {
        store.delete(key);
        return;
    };
    if *is_root {
        store.set_root(key, value, Some(*deadline));
        store.log_event(key, GENERIC_EVENT, "");
    } else {
        store.set(key, value, *deadline);
    }
    lease.inspect(|lease| store.attach(key, *lease));
}

fn swap_key(store: &mut Store, scopes: [Scope; 2], key: &[u8]) {
    let values = scopes.map(|scope| store.within(scope, || read(store, key)));
    for (scope, value) in scopes.into_iter().zip(values.iter().rev()) {
        let outer = store.enter(scope);
        write(store, key, value.as_ref());
        store.enter(outer);
    }
    // Replacing a root discarded its pages, which now belong to the other key.
    for stored in values.iter().flatten().filter(|stored| stored.is_root) {
        store.keep_pages(&stored.value);
    }
}
