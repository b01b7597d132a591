//! Deleting entries that consumer groups may still refer to: `XDEL`, `XDELEX` and `XACKDEL`.

use raftkv_commands::Kind::Stream;
use raftkv_commands::collections::stream::ids::{Id, parse_id};

use super::entries::check_ids;
use super::layout::{Group, Meta, entry_key};
use crate::dispatch::prelude::*;
use crate::state::collection::Collection;
use crate::state::store::Store;

const MISSING: i64 = -1;
const DELETED: i64 = 1;
const REFERENCED: i64 = 2;

/// How a deletion treats the groups that have not acknowledged the entry.
#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) enum References {
    /// `KEEPREF`: the entry stays pending in them.
    #[default]
    Keep,
    /// `DELREF`: it is removed from their pending entries.
    Delete,
    /// `ACKED`: the entry is not deleted.
    Respect,
}

impl References {
    pub(crate) fn parse(word: &[u8]) -> Option<References> {
        let modes = [("keepref", Self::Keep), ("delref", Self::Delete), ("acked", Self::Respect)];
        modes.into_iter().find(|(name, _)| is(word, name)).map(|(_, mode)| mode)
    }

    /// Deals with the references to an entry, and returns whether it may be deleted.
    pub(crate) fn resolve(self, store: &mut Store, stream: &mut Collection, id: Id) -> bool {
        if self == References::Keep {
            return true;
        }
        // The groups precede their pending entries, so removing those changes no group's rank.
        Group::all(store, stream).all(|rank| {
            let group = Group::decode(stream.at(store, rank));
            if self == References::Delete {
                group.set_delivery(store, stream, id, None);
                return true;
            }
            id <= group.last && group.delivery(store, stream, id).is_none()
        })
    }
}

/// Returns whether the entry existed.
fn remove_entry(store: &mut Store, stream: &mut Collection, id: Id) -> bool {
    let meta = Meta::of(store, stream);
    let existed = stream.remove(store, &entry_key(id));
    if existed {
        Meta { max_deleted: meta.max_deleted.max(id), ..meta }.put(store, stream);
    }
    existed
}

/// `XDEL`
pub(crate) fn delete(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    let mut stream = call.open(args[0], Stream)?;
    if stream.count() > 0 {
        check_ids(call, &args[1..])?;
    }
    let deleted = call.change_each(&mut stream, &args[1..], |store, stream, word| {
        remove_entry(store, stream, parse_id(word, 0).unwrap_or(0))
    })?;
    call.save(&mut stream, "xdel");
    Ok(Reply::count(deleted))
}

/// Parses `[mode] IDS count id ...`, in either order.
fn parse<'a>(mut rest: ArgSlice<'a>) -> Outcome<(References, ArgSlice<'a>)> {
    const TOO_FEW: &str = "ERR The `numids` parameter must match the number of arguments";
    let (mut mode, mut ids) = (None, None);
    while let Some(word) = rest.split_off_first() {
        if is(word, "ids") {
            let count =
                at_least(operand(&mut rest)?, 1, "ERR Number of IDs must be a positive integer")?;
            ids = Some(rest.split_off(..count).ok_or(TOO_FEW)?);
        } else {
            mode = Some(References::parse(word).filter(|_| mode.is_none()).ok_or(SYNTAX)?);
        }
    }
    Ok((mode.unwrap_or_default(), ids.ok_or("ERR IDS option is required")?))
}

/// `XDELEX`, or `XACKDEL` if it `acknowledges`.
pub(crate) fn delete_each(call: &mut Call<'_>, args: Args<'_>, acknowledges: bool) -> Outcome {
    let args = &call.operands(args)?[..];
    let mut stream = call.open(args[0], Stream)?;
    let (references, ids) = parse(&args[1 + usize::from(acknowledges)..])?;
    let group = Group::find(call.store(), &stream, args[1]).filter(|_| acknowledges);
    if stream.count() == 0 || acknowledges && group.is_none() {
        return Ok(Reply::Array(vec![Reply::Integer(MISSING); ids.len()]));
    }
    check_ids(call, ids)?;
    let deleted = call.steps(&mut stream, 0..ids.len(), |call, stream, at| {
        let (store, id) = (call.executor.store_mut(), parse_id(ids[at], 0)?);
        let result = if group.as_ref().is_some_and(|it| !it.set_delivery(store, stream, id, None)) {
            MISSING
        } else if !references.resolve(store, stream, id) {
            REFERENCED
        } else {
            let existed = remove_entry(store, stream, id);
            call.job.total += usize::from(existed);
            if existed || acknowledges { DELETED } else { MISSING }
        };
        call.job.out.push(&Reply::Integer(result));
        Ok(())
    })?;
    match deleted {
        0 => call.save_unwatched(&mut stream, ""),
        _ => call.save(&mut stream, "xdel"),
    }
    Ok(call.job.out.array())
}
