//! RENAME, RENAMENX and COPY, with Redis semantics.
//!
//! The destination inherits the source's time to live and lease.

use crate::config::NotifyFlags;
use crate::kv::dispatch::prelude::*;
use crate::kv::state::collection::{Collection, GENERIC_EVENT, Kind};
use crate::kv::state::scope::{Scope, parse_database};
use crate::kv::state::store::Store;
use crate::limits;
use crate::proto::integer::parse_integer;
use crate::types::LeaseId;

pub(in crate::kv) const COMMANDS: &[Spec] = &[
    Spec::new("rename", 3, Write(40, SET_1, rename))
        .marked(Trait::MovesKeys)
        .keys(Keys::two(&["RW", "access", "delete"], &["OW", "update"]))
        .notifies("rename_to", NotifyFlags::GENERIC)
        .notifies_on_delete("rename_from")
        .doc("key newkey", "Rename a key", help::OK)
        .errors("`ERR no such key`")
        .differs(
            "The `rename_to` notification precedes `rename_from`. The lease moves with the value.",
        ),
    Spec::new("renamenx", 3, Write(41, SET_1, renamenx))
        .marked(Trait::MovesKeys)
        .with(&[Flags::FAST])
        .keys(Keys::two(&["RW", "access", "delete"], &["OW", "insert"]))
        .notifies("rename_to", NotifyFlags::GENERIC)
        .notifies_on_delete("rename_from")
        .doc(
            "key newkey",
            "Rename a key, only if the new key does not exist",
            "1 if renamed, 0 if the new key already exists.",
        )
        .errors("`ERR no such key`")
        .differs("The lease moves with the value."),
    Spec::new("copy", -3, Write(42, SET_1, copy))
        .check(|args| parse_copy(args).map(drop))
        .with(&[Flags::DENYOOM])
        .keys(Keys::two(&["RO", "access"], &["OW", "update"]))
        .notifies("copy_to", NotifyFlags::GENERIC)
        .expansion(|_| Expansion::Copy)
        .databases(|_, args| named_databases(args).filter_map(parse_database).collect())
        .doc(
            "source destination [DB destination-db] [REPLACE]",
            "Copy a key",
            "1 if copied, otherwise 0.",
        )
        .complexity("O(N) where N is the length of the value.")
        .since("6.2.0")
        .errors("`ERR source and destination objects are the same`, `ERR DB index is out of range`")
        .differs("The copy inherits the source's lease."),
    Spec::new("move", 3, Write(106, SET_3, move_key))
        .databases(|_, args| Vec::from_iter(args.get(2).and_then(parse_database)))
        .marked(Trait::MovesKeys)
        .with(&[Flags::FAST])
        .keys(Keys::UPDATES)
        .notifies("move_to", NotifyFlags::GENERIC)
        .notifies_on_delete("move_from")
        .marked(Trait::ParsesFirst)
        .doc("key db", "Move a key to another database", "1 if moved, otherwise 0.")
        .complexity(help::PER_ELEMENT),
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

fn two_keys<'a>(
    args: Args<'a>,
    command: &'static str,
) -> Result<(&'a [u8], &'a [u8]), CommandError> {
    let mut words = args.iter().skip(1);
    words.next().zip(words.next()).ok_or(CommandError::WrongArity(command))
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

fn parse_copy(args: Args<'_>) -> Result<(&[u8], &[u8], bool), CommandError> {
    let (from, to) = two_keys(args, "copy")?;
    let (mut replaces, mut has_database) = (false, false);
    let mut words = args.iter().skip(3);
    while let Some(word) = words.next() {
        if word.eq_ignore_ascii_case(b"replace") {
            replaces = true;
        } else if word.eq_ignore_ascii_case(b"db") {
            let index = parse_integer(words.next().ok_or(CommandError::Syntax)?);
            let index = index.ok_or(CommandError::NotAnInteger)?;
            if i32::try_from(index).is_err() {
                return Err(CommandError::NotAnInteger32);
            }
            has_database = true;
            if !(0..limits::DATABASES.into()).contains(&index) {
                return Err(CommandError::DatabaseRange);
            }
        } else {
            return Err(CommandError::Syntax);
        }
    }
    if from == to && !has_database { Err(CommandError::SameKey) } else { Ok((from, to, replaces)) }
}

/// The values of all `DB` options of `COPY`.
fn named_databases(args: Args<'_>) -> impl Iterator<Item = &[u8]> {
    let options = args.iter().zip(args.iter().skip(1)).skip(3);
    options.filter_map(|(name, value)| is(name, "db").then_some(value))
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
    if let Some(kind) = store.root(from).map(Kind::of_root) {
        let source = call.open(from, kind)?;
        root = Some(copy_collection(call, &source)?.encode());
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
