//! `MIRROR`: the state of a live import, during which the cluster is a copy of another server.
//!
//! The position is text that only `rkv-cli import --follow` interprets. That tool changes it in the
//! same `TXN` as each group of writes, under `IF MIRROR`, so a group is applied exactly once. While
//! a position is set, keys and fields expire only when the source deletes them.

use crate::kv::dispatch::clauses::{self, Clause};
use crate::kv::dispatch::logged;
use crate::kv::dispatch::prelude::*;
use crate::kv::state::scope::MIRROR;

const POSITION_BYTES: usize = 1024;
const SET: u16 = 270;
const END: u16 = 271;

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
        .permissions(|_, _, visit| visit(Target::EVERYTHING, Access::Write))
        .doc(
            "position",
            "Record an import's position; this suspends expiry and other writes",
            help::OK,
        )
        .errors("`ERR a mirror can only start while no key or field has a TTL`")
        .own()
        .since("0.3.0"),
    Spec::new("mirror|end", 2, Write(END, SET_4, end))
        .group(Group::Server)
        .with(&[Flags::ADMIN, Flags::NOSCRIPT])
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
];

fn set(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let (position, store) = (call.operands(args)?[1], call.store_mut());
    ensure((1..=POSITION_BYTES).contains(&position.len()), "ERR a position has 1 to 1024 bytes")?;
    // Otherwise expired keys that await removal would come back, and locks would never expire.
    ensure(
        store.is_mirror() || store.expiring() == 0 && !store.has_field_deadlines(),
        "ERR a mirror can only start while no key or field has a TTL",
    )?;
    store.set_internal(MIRROR, b"", Some(position));
    Ok(Reply::OK)
}

fn end(call: &mut Call<'_>, _: Args<'_>) -> Outcome {
    call.store_mut().set_internal(MIRROR, b"", None);
    Ok(Reply::OK)
}

fn get(call: &mut Call<'_>, _: Args<'_>) -> Outcome {
    Ok(call.store().internal(MIRROR, b"").map_or(Reply::Nil, Reply::bulk))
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
