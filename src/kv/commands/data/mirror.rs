//! `MIRROR`: the state of a live import, during which the cluster is a copy of another server.
//!
//! The position is text that only `rkv-cli import --follow` interprets. That tool changes it in the
//! same `TXN` as each group of writes, under `IF MIRROR`, so a group is applied exactly once. While
//! a position is set, keys and fields expire only when the source deletes them.
//!
//! From command set 5, two records outlast an import. Its last position lets a follower that was
//! not running at the end distinguish a cut-over from an abort. The protection keeps another import
//! from starting. It is part of `IF MIRROR`, because an import's first `TXN` also deletes all keys.

use crate::kv::dispatch::clauses::{self, Clause};
use crate::kv::dispatch::logged;
use crate::kv::dispatch::prelude::*;
use crate::kv::state::scope::{MIRROR, MIRROR_RESULT};
use crate::kv::state::store::Store;

const POSITION_BYTES: usize = 1024;
const SET: u16 = 270;
const END: u16 = 271;
/// The keys in [`MIRROR_RESULT`].
const LAST_POSITION: &[u8] = b"last";
const PROTECTED: &[u8] = b"protected";

pub(crate) const REFUSAL: &str = "READONLY the cluster mirrors another server until the cut-over \
                                  (rkv-cli import URL --finish)";

pub(in crate::kv) const COMMANDS: &[Spec] = &[Spec::new("mirror", -2, Container)
    .group(Group::Server)
    .subcommands(SUBCOMMANDS)
    .doc("", "A container for the commands of a live import", "")
    .own()
    .since("0.3.0")];

const SUBCOMMANDS: &[Spec] = &[
    Spec::new("mirror|set", 3, Write(SET, SET_4, set))
        .group(Group::Server)
        .with(&[Flags::ADMIN, Flags::NOSCRIPT])
        .marked(Trait::AllDatabases)
        .permissions(|_, _, visit| visit(Target::EVERYTHING, Access::Write))
        .doc(
            "position",
            "Record an import's position; this suspends expiry and other writes",
            help::OK,
        )
        .errors(
            "`ERR a mirror can only start while no key or field has a TTL`, `ERR the cluster is \
             protected from live imports`",
        )
        .own()
        .since("0.3.0"),
    Spec::new("mirror|end", 2, Write(END, SET_4, end))
        .marked(Trait::Audited)
        .group(Group::Server)
        .with(&[Flags::ADMIN, Flags::NOSCRIPT])
        .marked(Trait::AllDatabases)
        .permissions(|_, _, visit| visit(Target::EVERYTHING, Access::Write))
        .doc("", "End a live import, and resume expiry and writes", help::OK)
        .own()
        .since("0.3.0"),
    Spec::new("mirror|get", 2, Read(272, SET_4, get))
        .group(Group::Server)
        .with(&[Flags::ADMIN, Flags::NOSCRIPT])
        .doc("", "Get the position of the live import", "The position, or nil.")
        .own()
        .since("0.3.0"),
    Spec::new("mirror|protect", 3, Write(275, SET_5, protect))
        .marked(Trait::Audited)
        .group(Group::Server)
        .with(&[Flags::ADMIN, Flags::NOSCRIPT])
        .marked(Trait::AllDatabases)
        .permissions(|_, _, visit| visit(Target::EVERYTHING, Access::Write))
        .doc("ON | OFF", "Refuse or allow the start of another live import", help::OK)
        .own()
        .since("0.4.0"),
    Spec::new("mirror|result", 2, Read(276, SET_5, result))
        .group(Group::Server)
        .with(&[Flags::ADMIN, Flags::NOSCRIPT])
        .doc(
            "",
            "Get the state that the last live import has left",
            "`[position, protected]`: the position at which it ended or nil, and 1 or 0.",
        )
        .own()
        .since("0.4.0"),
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

/// Whether these are the arguments of a `TXN` that starts with `IF MIRROR`.
pub(super) fn is_guarded(args: Args<'_>) -> bool {
    matches!(clauses::all(args).next(), Some(Clause::IfMirror(_)))
}

/// Whether a node refuses this command while the cluster is a mirror. A full resynchronization
/// would silently discard its effect.
pub(crate) fn is_refused(spec: &Spec, args: Args<'_>) -> bool {
    let is_allowed = spec.flags.contains(Flags::ADMIN)
        || spec.has(Trait::ManagesSessions)
        || spec.group == Group::PubSub
        || spec.code == logged::TXN && is_guarded(args);
    spec.is_write() && !is_allowed
}
