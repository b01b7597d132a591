//! RENAME, RENAMENX and COPY, with Redis semantics.
//!
//! The destination inherits the source's time to live and lease.

use raftkv_base::limits;
use raftkv_base::types::LeaseId;
use raftkv_commands::Scope;
use raftkv_commands::data::rename::{parse_copy, two_keys};

use crate::dispatch::prelude::*;
use crate::state::collection::{Collection, GENERIC_EVENT, kind_of};
use crate::state::store::Store;

pub(crate) const HANDLERS: &[Handler] = &[
    Handler::data("rename", rename),
    Handler::data("renamenx", renamenx),
    Handler::data("copy", copy),
    Handler::data("move", move_key),
];

/// Copies the value and deadline of `from` to `to`. Returns `false` if `from` does not exist.
fn duplicate(store: &mut Store, from: &[u8], to: &[u8]) -> bool {
    let Some(item) = store.get(from) else {
        return false;
    };
    let (value, deadline) = (item.value.to_vec(), item.deadline);
    store.set_owned(to, value, deadline);
    true
}

/// Moves the value, deadline and lease of `from` to `to`.
fn carry_over(store: &mut Store, from: &[u8], to: &[u8]) -> Outcome<()> {
    let lease = store.may_take_over(from, to)?;
    if store.root(from).is_some() {
        relocate(store, from, (store.scope(), to), "rename_to");
    } else {
        let (value, deadline) = store.take_string(from).expect("the key exists");
        store.set_owned(to, value, deadline);
        store.delete(from);
    }
    if let Some(lease) = lease {
        store.attach(to, lease);
    }
    Ok(())
}

fn rename(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let store = call.store_mut();
    let (from, to) = two_keys(args, "rename")?;
    if !store.contains(from) {
        return Err(CommandError::NoSuchKey.into());
    }
    if from != to {
        carry_over(store, from, to)?;
    }
    Ok(Reply::OK)
}

fn renamenx(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let store = call.store_mut();
    let (from, to) = two_keys(args, "renamenx")?;
    if !store.contains(from) {
        return Err(CommandError::NoSuchKey.into());
    }
    if store.contains(to) {
        return Ok(Reply::Integer(0));
    }
    carry_over(store, from, to)?;
    Ok(Reply::Integer(1))
}

fn copy(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    if call.store().command_set().copies_any_key() {
        return copy_any(call, args);
    }
    let store = call.store_mut();
    let (from, to, replaces) = parse_copy(args)?;
    if from == to {
        return Err(CommandError::SameKey.into());
    }
    if !replaces && store.contains(to) {
        return Ok(Reply::Integer(0));
    }
    let lease = store.leases().of_key(from).filter(|_| store.contains(from));
    if let Some(lease) = lease {
        store.may_attach(to, lease)?;
    }
    let is_copied = duplicate(store, from, to);
    if let Some(lease) = lease {
        store.attach(to, lease);
    }
    Ok(Reply::Integer(i64::from(is_copied)))
}

/// Moves an existing value of any type, without its lease. A collection keeps its pages.
fn relocate(store: &mut Store, from: &[u8], (scope, to): (Scope, &[u8]), event: &str) {
    let root = store.root(from).map(Vec::from);
    let (value, deadline) = store.take_string(from).expect("the key exists");
    store.delete(from);
    let outer = store.enter(scope);
    if let Some(root) = root {
        store.keep_pages(&root);
        store.set_root(to, &root, Some(deadline));
        store.log_event(to, GENERIC_EVENT, event);
    } else {
        store.set_owned(to, value, deadline);
    }
    store.enter(outer);
}

fn in_database(store: &Store, number: &[u8]) -> Outcome<Scope> {
    let database =
        u8::try_from(integer(number)?).ok().filter(|database| *database < limits::DATABASES);
    Ok(Scope { database: database.ok_or(CommandError::DatabaseRange)?, ..store.scope() })
}

fn attach_in(store: &mut Store, scope: Scope, key: &[u8], lease: Option<LeaseId>) {
    let outer = store.enter(scope);
    lease.inspect(|lease| store.attach(key, *lease));
    store.enter(outer);
}

fn move_key(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    let scope = in_database(call.store(), args[1])?;
    call.require_store()?;
    let (store, key) = (call.store_mut(), args[0]);
    ensure(scope != store.scope(), CommandError::SameKey)?;
    if !store.contains(key) || store.within(scope, || store.contains(key)) {
        return Ok(Reply::Integer(0));
    }
    let lease = store.may_take_over(key, &store.within(scope, || store.locate(key)))?;
    relocate(store, key, (scope, key), "move_to");
    attach_in(store, scope, key, lease);
    Ok(Reply::Integer(1))
}

/// Copies a collection page by page. Before command set 5 it is built entry by entry instead,
/// because the layout of pages is replicated state.
fn copy_collection(call: &mut Call<'_>, source: &Collection) -> Outcome<Open<'static>> {
    let mut copy = call.create(b"", source.kind);
    if !call.store().command_set().edits_in_bulk() {
        call.steps(&mut copy, 0..source.count(), |call, copy, rank| {
            let (key, value) = source.at(call.store(), rank);
            let (key, value) = (key.to_vec(), value.to_vec());
            copy.insert_at(call.store_mut(), rank, (&key, &value));
            Ok(())
        })?;
        copy.expiring = source.expiring;
        return Ok(copy);
    }
    if !call.job.is_resumed {
        *copy = source.clone();
    }
    call.steps(&mut copy, 0..usize::MAX, |call, copy, _| {
        let is_done = source.copy_pages(call.executor.store_mut(), copy, call.job.state());
        call.stop_if(is_done);
        Ok(())
    })?;
    Ok(copy)
}

/// `COPY` from command set 3 on, with databases and collections.
fn copy_any(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    let (store, from, to, options) = (call.store(), args[0], args[1], &args[2..]);
    let scope = options
        .windows(2)
        .rfind(|pair| is(pair[0], "db"))
        .map_or(Ok(store.scope()), |pair| in_database(store, pair[1]))?;
    ensure(scope != store.scope() || from != to, CommandError::SameKey)?;
    let is_free = options.iter().any(|word| is(word, "replace"))
        || !store.within(scope, || store.contains(to));
    let Some((value, deadline)) =
        store.get(from).filter(|_| is_free).map(|item| (item.value.to_vec(), item.deadline))
    else {
        return Ok(Reply::Integer(0));
    };
    let lease = store.leases().of_key(&store.locate(from));
    lease.map_or(Ok(()), |lease| store.within(scope, || store.may_attach(to, lease)))?;
    let mut root = None;
    if let Some(kind) = store.root(from).map(kind_of) {
        let source = call.open(from, kind)?;
        root = Some(copy_collection(call, &source)?.encode(call.store()));
    }
    let store = call.store_mut();
    let outer = store.enter(scope);
    if let Some(root) = root {
        store.set_root(to, &root, Some(deadline));
        store.log_event(to, GENERIC_EVENT, "copy_to");
    } else {
        store.set_owned(to, value, deadline);
    }
    store.enter(outer);
    attach_in(store, scope, to, lease);
    Ok(Reply::Integer(1))
}
