//! Sorted sets. The first half of the entries maps members to scores. The second half is keyed by
//! [`ORDERED`], the score's [`ordinal`] and the member, so it is in the set's order.

use std::ops::Range;

use End::{Max, Min};
use raftkv_commands::Kind::SortedSet;
use raftkv_commands::args::float;
use raftkv_commands::collections::sorted_set::{ENDS, End};
use raftkv_commands::collections::syntax::timeout_ms;

use super::syntax::first_non_empty;
use super::{length, members, syntax};
use crate::dispatch::prelude::*;
use crate::state::collection::{Batch, Collection};
use crate::state::store::Store;

pub(crate) const HANDLERS: &[Handler] = &[
    Handler::data("zadd", add),
    Handler::data("zincrby", increment),
    Handler::data("zrem", |call, args| members::remove(call, args, SortedSet)),
    Handler::data("zcard", |call, args| length(call, args, SortedSet)),
    Handler::data("zscore", |call, args| members::get(call, args, SortedSet)),
    Handler::data("zmscore", |call, args| members::get_many(call, args, SortedSet)),
    Handler::data("zrank", |call, args| rank(call, args, Min)),
    Handler::data("zrevrank", |call, args| rank(call, args, Max)),
    Handler::data("zpopmin", |call, args| pop(call, args, Min)),
    Handler::data("zpopmax", |call, args| pop(call, args, Max)),
    Handler::data("bzpopmin", |call, args| blocking_pop(call, args, Min)),
    Handler::data("bzpopmax", |call, args| blocking_pop(call, args, Max)),
    Handler::data("zmpop", multi_pop),
    Handler::data("bzmpop", multi_pop),
    Handler::data("zrandmember", |call, args| members::random(call, args, SortedSet)),
    Handler::data("zscan", |call, args| members::scan(call, args, SortedSet)),
];

/// The first byte of an ordered key. It is above that of every member key.
const ORDERED: u8 = 0xff;
const SIGN_BIT: u64 = 1 << 63;

/// An integer with the same order as the score. Adding zero turns -0 into 0.
pub(super) fn ordinal(score: f64) -> u64 {
    let bits = (score + 0.0).to_bits();
    if score < 0.0 { !bits } else { bits | SIGN_BIT }
}

/// The score whose big-endian [`ordinal`] starts `bytes`.
pub(super) fn decode(bytes: &[u8]) -> f64 {
    let ordinal = u64::from_be_bytes(*bytes.first_chunk().expect("a score has eight bytes"));
    f64::from_bits(if ordinal & SIGN_BIT != 0 { ordinal ^ SIGN_BIT } else { !ordinal })
}

/// The key of a member's entry in the second half.
#[inline]
pub(super) fn ordered_key(ordinal: u64, member: &[u8]) -> members::Key {
    let mut start = [ORDERED; 1 + size_of::<u64>()];
    start[1..].copy_from_slice(&ordinal.to_be_bytes());
    let mut key = members::Key::inline(start);
    key.extend_from_slice_copy(member);
    key
}

/// The member and the score in an ordered key.
pub(super) fn split(ordered_key: &[u8]) -> (&[u8], f64) {
    (&ordered_key[1 + size_of::<u64>()..], decode(&ordered_key[1..]))
}

/// The score of a member, if it is in the set.
pub(super) fn score_of(store: &Store, set: &Collection, member: &[u8]) -> Option<f64> {
    set.get(store, &members::key(member)).map(decode)
}

/// Adds a member that is not in the set. Both of its entries go through the batch.
pub(super) fn insert(
    store: &mut Store,
    set: &mut Collection,
    batch: &mut Batch,
    (member, score): (&[u8], f64),
) {
    batch.put(store, set, (&members::key(member), &ordinal(score).to_be_bytes()));
    batch.put(store, set, (&ordered_key(ordinal(score), member), b""));
}

/// A step of [`Call::steps`] that gives a member the score that `decide` returns for its present
/// one, if any. Returns the old score if the member has changed. Only the ordered entries go
/// through the batch, so a later step finds the new score.
pub(super) fn update(
    call: &mut Call<'_>,
    set: &mut Collection,
    member: &[u8],
    decide: impl FnOnce(Option<f64>) -> Outcome<Option<f64>>,
) -> Outcome<Option<Option<f64>>> {
    let (store, batch, key) =
        (call.executor.store_mut(), &mut call.job.batch, members::key(member));
    let (mut cursor, old) = set.locate(store, &key);
    let old = old.map(decode);
    let Some(score) = decide(old)?.filter(|score| Some(*score) != old) else { return Ok(None) };
    let mut stale = old.map(|old| ordered_key(ordinal(old), member));
    // The order of edits decides the layout of pages, which is replicated state.
    if let Some(stale) = stale.take_if(|_| !store.command_set().sorts_bulk_edits()) {
        set.remove(store, &stale);
        (cursor, _) = set.locate(store, &key);
    }
    set.put_at(store, &cursor, (&key, &ordinal(score).to_be_bytes()));
    if let Some(stale) = stale {
        batch.remove(store, set, &stale);
    }
    batch.put(store, set, (&ordered_key(ordinal(score), member), b""));
    Ok(Some(old))
}

/// Removes both entries of a member, and returns whether it was in the set.
pub(super) fn remove(store: &mut Store, set: &mut Collection, member: &[u8]) -> bool {
    score_of(store, set, member).is_some_and(|score| {
        set.remove(store, &ordered_key(ordinal(score), member))
            && set.remove(store, &members::key(member))
    })
}

/// Removes the member whose ordered entry has this rank in the tree, and returns that entry's key.
fn take(store: &mut Store, set: &mut Collection, rank: usize) -> members::Key {
    let key = set.take_at(store, rank, |(key, _)| members::Key::from(key));
    set.remove(store, &members::key(split(&key).0));
    key
}

/// Removes the first few of the members whose ordered entries have these ranks in the tree, and
/// returns their number. Their other entries are removed through the batch.
pub(super) fn remove_some(
    store: &mut Store,
    set: &mut Collection,
    batch: &mut Batch,
    ranks: Range<usize>,
) -> usize {
    // The order of edits decides the layout of pages, which is replicated state.
    if !store.command_set().edits_in_bulk() || ranks.len() == 1 {
        take(store, set, ranks.start);
        return 1;
    }
    let (mut keys, mut bytes) = (Vec::new(), 0);
    for (key, _) in set.iter(store, ranks.clone(), false) {
        keys.push(members::key(split(key).0));
        bytes += 16 + keys[keys.len() - 1].len();
        if bytes >= 4096 {
            break;
        }
    }
    set.remove_all_at(store, ranks.start, keys.len());
    keys.iter().for_each(|key| batch.remove(store, set, key));
    keys.len()
}

fn add(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    add_members(call, args)
}

fn increment(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    add_members(call, &[args[0], b"incr", args[1], args[2]])
}

/// Takes the operands of `ZADD`.
fn add_members(call: &mut Call<'_>, args: ArgSlice<'_>) -> Outcome {
    const OPTIONS: [&str; 6] = ["nx", "xx", "gt", "lt", "ch", "incr"];
    let (options, rest) = args[1..].split_at(
        args[1..].iter().take_while(|word| OPTIONS.iter().any(|name| is(word, name))).count(),
    );
    let [nx, xx, gt, lt, counts_changes, increments] =
        OPTIONS.map(|name| options.iter().any(|word| is(word, name)));
    let (pairs @ [_, ..], []) = rest.as_chunks() else { return Err(SYNTAX) };
    ensure(!(nx && xx), "ERR XX and NX options at the same time are not compatible")?;
    ensure(
        u8::from(nx) + u8::from(gt) + u8::from(lt) <= 1,
        "ERR GT, LT, and/or NX options at the same time are not compatible",
    )?;
    ensure(
        !increments || pairs.len() == 1,
        "ERR INCR option supports a single increment-element pair",
    )?;
    ensure(
        call.job.is_resumed || pairs.iter().all(|[score, _]| float(score).is_some()),
        CommandError::NotAFloat,
    )?;
    let (mut set, mut result) = (call.open(args[0], SortedSet)?, None);
    let count = call.steps(&mut set, 0..pairs.len(), |call, set, at| {
        let [score, member] = pairs[at];
        let score = float(score).expect("checked above");
        let changed = update(call, set, member, |old| {
            let score = score + old.filter(|_| increments).unwrap_or(0.0);
            if old.map_or(xx, |old| nx || gt && score <= old || lt && score >= old) {
                return Ok(None);
            }
            ensure(!score.is_nan(), "ERR resulting score is not a number (NaN)")?;
            result = Some(score);
            Ok(result)
        })?;
        call.job.total += usize::from(changed.is_some_and(|old| counts_changes || old.is_none()));
        Ok(())
    })?;
    call.save(&mut set, if increments { "zincr" } else { "zadd" });
    Ok(if increments {
        result.map_or(Reply::Nil, |score| call.job.out.double(score))
    } else {
        Reply::count(count)
    })
}

fn rank(call: &mut Call<'_>, args: Args<'_>, end: End) -> Outcome {
    let args = &call.operands(args)?[..];
    if args.len() > 3 {
        return Err(call.wrong_arity());
    }
    let with_score = args.len() == 3;
    ensure(!with_score || is(args[2], "withscore"), SYNTAX)?;
    let set = call.open(args[0], SortedSet)?;
    let Some(score) = score_of(call.store(), &set, args[1]) else {
        return Ok(if with_score { Reply::NilArray } else { Reply::Nil });
    };
    let (entry, _) = set.seek(call.store(), &ordered_key(ordinal(score), args[1]));
    let rank = Reply::count(if end == Min {
        entry - members::count(&set)
    } else {
        set.count() - 1 - entry
    });
    Ok(if with_score { Reply::Array(vec![rank, call.job.out.double(score)]) } else { rank })
}

fn pop_from(
    call: &mut Call<'_>,
    set: &mut Open<'_>,
    end: End,
    count: usize,
    is_nested: bool,
) -> Outcome {
    let steps = 0..count.min(members::count(set));
    call.steps(set, steps, |call, set, _| {
        let rank = if end == Max { set.count() - 1 } else { members::count(set) };
        let key = take(call.store_mut(), set, rank);
        let (member, score) = split(&key);
        call.job.out.pair(member, &call.job.out.double(score), is_nested);
        call.stop_if(call.job.out.is_full());
        Ok(())
    })?;
    call.save(set, if end == Max { "zpopmax" } else { "zpopmin" });
    Ok(call.job.out.array())
}

fn pop(call: &mut Call<'_>, args: Args<'_>, end: End) -> Outcome {
    let args = &call.operands(args)?[..];
    let (count, mut set) = (syntax::pop_count(&args[1..])?, call.open(args[0], SortedSet)?);
    pop_from(call, &mut set, end, count.unwrap_or(1), count.is_some() && call.job.out.is_resp3)
}

fn blocking_pop(call: &mut Call<'_>, args: Args<'_>, end: End) -> Outcome {
    let args = &call.operands(args)?[..];
    timeout_ms(args[args.len() - 1])?;
    let Some(mut set) = first_non_empty(call, &args[..args.len() - 1], SortedSet)? else {
        return Ok(Reply::NilArray);
    };
    call.job.out.bulk(set.key);
    pop_from(call, &mut set, end, 1, false)
}

fn multi_pop(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    let (keys, end, count) =
        raftkv_commands::collections::syntax::multi_pop(syntax::after_timeout(call, args)?, ENDS)?;
    let Some(mut set) = first_non_empty(call, keys, SortedSet)? else { return Ok(Reply::NilArray) };
    Ok(Reply::Array(vec![Reply::bulk(set.key), pop_from(call, &mut set, end, count, true)?]))
}
