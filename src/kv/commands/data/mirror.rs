//! `MIRROR`: the state of a live import, during which the cluster is a copy of another server.
//!
//! The position is text that only `rkv-cli import --follow` interprets. That tool changes it in the
//! same `TXN` as each group of writes, under `IF MIRROR`, so a group is applied exactly once. While
//! a position is set, keys and fields expire only when the source deletes them.
//!
//! From command set 5, two records outlast an import. Its last position lets a follower that was
//! not running at the end distinguish a cut-over from an abort. The protection keeps another import
//! from starting. It is part of `IF MIRROR`, because an import's first `TXN` also deletes all keys.

use raftkv_commands::data::mirror::is_guarded;
use raftkv_commands::logged;

use crate::dispatch::prelude::*;
use crate::state::scope::{MIRROR, MIRROR_RESULT};
use crate::state::store::Store;

const POSITION_BYTES: usize = 1024;

/// The keys in [`MIRROR_RESULT`].
const LAST_POSITION: &[u8] = b"last";
const PROTECTED: &[u8] = b"protected";

pub const REFUSAL: &str = "READONLY the cluster mirrors another server until the cut-over \
                                  (rkv-cli import URL --finish)";

pub(crate) const HANDLERS: &[Handler] = &[
    Handler::data("mirror|set", set),
    Handler::data("mirror|end", end),
    Handler::data("mirror|get", get),
    Handler::data("mirror|protect", protect),
    Handler::data("mirror|result", result),
];

fn set(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let (position, store) = (call.operands(args)?[1], call.store_mut());
    ensure((1..=POSITION_BYTES).contains(&position.len()), "ERR a position has 1 to 1024 bytes")?;
    ensure(
        store.is_mirror() || !is_protected(store),
        "ERR the cluster is protected from live imports",
    )?;
    // Otherwise expired keys that await removal would come back, and locks would never expire.
    ensure(
        store.is_mirror() || store.expiring() == 0 && !store.has_field_deadlines(),
        "ERR a mirror can only start while no key or field has a TTL",
    )?;
    store.set_internal(MIRROR, b"", Some(position));
    Ok(Reply::OK)
}

fn end(call: &mut Call<'_>, _: Args<'_>) -> Outcome {
    let store = call.store_mut();
    if store.command_set().records_migration_result()
        && let Some(position) = store.internal(MIRROR, b"").map(<[u8]>::to_vec)
    {
        store.set_internal(MIRROR_RESULT, LAST_POSITION, Some(&position));
    }
    store.set_internal(MIRROR, b"", None);
    Ok(Reply::OK)
}

fn get(call: &mut Call<'_>, _: Args<'_>) -> Outcome {
    Ok(call.store().internal(MIRROR, b"").map_or(Reply::Nil, Reply::bulk))
}

fn protect(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let switch = call.operands(args)?[1];
    let is_on = is(switch, "on");
    if !is_on && !is(switch, "off") {
        return Err(CommandError::Syntax.into());
    }
    call.store_mut().set_internal(MIRROR_RESULT, PROTECTED, is_on.then_some(b""));
    Ok(Reply::OK)
}

fn result(call: &mut Call<'_>, _: Args<'_>) -> Outcome {
    let store = call.store();
    let position = store.internal(MIRROR_RESULT, LAST_POSITION).map_or(Reply::Nil, Reply::bulk);
    Ok(Reply::Array(vec![position, Reply::Integer(is_protected(store).into())]))
}

fn is_protected(store: &Store) -> bool {
    store.command_set().records_migration_result()
        && store.internal(MIRROR_RESULT, PROTECTED).is_some()
}

/// Whether `IF MIRROR position` holds. An empty position means that an import may start.
pub(super) fn is_at(store: &Store, position: &[u8]) -> bool {
    match store.internal(MIRROR, b"") {
        Some(current) => current == position,
        None => position.is_empty() && !is_protected(store),
    }
}

/// Whether a node refuses this command while the cluster is a mirror. A full resynchronization
/// would silently discard its effect.
pub fn is_refused(spec: &Spec, args: Args<'_>) -> bool {
    let is_allowed = spec.flags.contains(Flags::ADMIN)
        || spec.has(Trait::ManagesSessions)
        || spec.has(Trait::Etcd)
        || spec.group == Group::PubSub
        || spec.code == logged::TXN && is_guarded(args);
    spec.is_write() && !is_allowed
}
