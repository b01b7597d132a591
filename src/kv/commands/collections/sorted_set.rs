//! Sorted sets. The first half of the entries maps members to scores. The second half is keyed by
//! `0xff`, the score and the member, so it is in the set's order.

use super::syntax::{self, BLIND, POPS, UPDATES, counted_keys, first_non_empty, float, timeout_ms};
use super::{length, members};
use crate::kv::commands::call::{
    Call, Open, Outcome, SYNTAX, Words, ensure, grow, is, read, write,
};
use crate::kv::commands::{Flags, Keys, Spec};
use crate::kv::error::CommandError;
use crate::kv::state::collection::Collection;
use crate::kv::state::collection::Kind::SortedSet;
use crate::kv::state::store::Store;
use crate::proto::reply::Reply;

pub(in crate::kv) const COMMANDS: &[Spec] = &[
    grow("zadd", 168, -4, add).of(SortedSet).with(Flags::FAST).doc(
        "key [NX|XX] [GT|LT] [CH] [INCR] score member [score member ...]",
        "Add members or change their scores",
        "The number added, or the score with INCR.",
    ),
    grow("zincrby", 169, 4, |call, args| add(call, &[args[0], b"incr", args[1], args[2]]))
        .of(SortedSet)
        .with(Flags::FAST)
        .keys(UPDATES)
        .doc("key increment member", "Add to a score", "The new score."),
    write("zrem", 170, -3, |call, args| members::remove(call, args, SortedSet))
        .of(SortedSet)
        .with(Flags::FAST)
        .keys(BLIND)
        .doc("key member [member ...]", "Remove members", "The number removed."),
    read("zcard", 171, 2, |call, args| length(call, args, SortedSet))
        .of(SortedSet)
        .keys(super::COUNTED)
        .with(Flags::FAST)
        .doc("key", "Count the members", "The count."),
    read("zscore", 172, 3, |call, args| members::get(call, args, SortedSet))
        .of(SortedSet)
        .with(Flags::FAST)
        .doc("key member", "Get a score", "The score, or nil."),
    read("zmscore", 173, -3, |call, args| members::get_many(call, args, SortedSet))
        .of(SortedSet)
        .with(Flags::FAST)
        .doc("key member [member ...]", "Get scores", "A score or nil per member."),
    read("zrank", 174, -3, rank).of(SortedSet).with(Flags::FAST).doc(
        "key member [WITHSCORE]",
        "Get a rank, counted from the lowest score",
        "The rank, or nil.",
    ),
    read("zrevrank", 175, -3, rank).of(SortedSet).with(Flags::FAST).doc(
        "key member [WITHSCORE]",
        "Get a rank, counted from the highest score",
        "The rank, or nil.",
    ),
    write("zpopmin", 176, -2, pop).of(SortedSet).with(Flags::FAST).doc(
        "key [count]",
        "Remove the lowest members",
        "Members with scores.",
    ),
    write("zpopmax", 177, -2, pop).of(SortedSet).with(Flags::FAST).doc(
        "key [count]",
        "Remove the highest members",
        "Members with scores.",
    ),
    write("bzpopmin", 178, -3, blocking_pop)
        .of(SortedSet)
        .with(Flags::FAST)
        .with(Flags::BLOCKING)
        .keys(POPS)
        .doc(
            "key [key ...] timeout",
            "Blocking variant of ZPOPMIN",
            "The key, member and score, or nil.",
        ),
    write("bzpopmax", 179, -3, blocking_pop)
        .of(SortedSet)
        .with(Flags::FAST)
        .with(Flags::BLOCKING)
        .keys(POPS)
        .doc(
            "key [key ...] timeout",
            "Blocking variant of ZPOPMAX",
            "The key, member and score, or nil.",
        ),
    write("zmpop", 180, -4, multi_pop)
        .of(SortedSet)
        .keys(Keys::NONE)
        .targets(counted_keys::<1, true>)
        .doc(
            "numkeys key [key ...] MIN|MAX [COUNT count]",
            "Pop from the first non-empty sorted set",
            "The key and members with scores, or nil.",
        ),
    write("bzmpop", 181, -5, |call, args| {
        timeout_ms(args[0]).and_then(|_| multi_pop(call, &args[1..]))
    })
    .of(SortedSet)
    .with(Flags::BLOCKING)
    .keys(Keys::NONE)
    .targets(counted_keys::<2, true>)
    .doc(
        "timeout numkeys key [key ...] MIN|MAX [COUNT count]",
        "Blocking variant of ZMPOP",
        "The key and members with scores, or nil.",
    ),
    read("zrandmember", 182, -2, |call, args| members::random(call, args, SortedSet))
        .of(SortedSet)
        .doc("key [count [WITHSCORES]]", "Get random members", "A member or nil, or an array."),
    read("zscan", 183, -3, |call, args| members::scan(call, args, SortedSet)).of(SortedSet).doc(
        "key cursor [MATCH pattern] [COUNT count]",
        "Iterate over the members",
        "The next cursor, and members with scores.",
    ),
];

/// An integer with the same order as the score. Adding zero turns -0 into 0.
pub(super) fn ordinal(score: f64) -> u64 {
    let bits = (score + 0.0).to_bits();
    if score < 0.0 { !bits } else { bits | 1 << 63 }
}

pub(super) fn decode(bytes: &[u8]) -> f64 {
    let ordinal = u64::from_be_bytes(*bytes.first_chunk().expect("a score has eight bytes"));
    f64::from_bits(if ordinal >> 63 == 1 { ordinal ^ 1 << 63 } else { !ordinal })
}

pub(super) fn ordered_key(ordinal: u64, member: &[u8]) -> Vec<u8> {
    [&[0xff][..], &ordinal.to_be_bytes(), member].concat()
}

pub(super) fn split(ordered_key: &[u8]) -> (&[u8], f64) {
    (&ordered_key[9..], decode(&ordered_key[1..]))
}

pub(super) fn score_of(store: &Store, set: &Collection, member: &[u8]) -> Option<f64> {
    set.get(store, &members::key(member)).map(decode)
}

pub(super) fn put(
    store: &mut Store,
    set: &mut Collection,
    member: &[u8],
    old: Option<f64>,
    score: f64,
) {
    if let Some(old) = old {
        set.remove(store, &ordered_key(ordinal(old), member));
    }
    set.put(store, &members::key(member), &ordinal(score).to_be_bytes());
    set.put(store, &ordered_key(ordinal(score), member), b"");
}

pub(super) fn remove(store: &mut Store, set: &mut Collection, member: &[u8]) -> bool {
    score_of(store, set, member).is_some_and(|score| {
        set.remove(store, &ordered_key(ordinal(score), member))
            && set.remove(store, &members::key(member))
    })
}

/// Removes the member at `rank` and returns its ordered key.
pub(super) fn take(store: &mut Store, set: &mut Collection, rank: usize) -> Vec<u8> {
    let rank = members::count(set) + rank;
    let key = set.at(store, rank).0.to_vec();
    set.remove_at(store, rank, 1);
    set.remove(store, &members::key(split(&key).0));
    key
}

fn add(call: &mut Call<'_, '_>, args: Words<'_>) -> Outcome {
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
        let old = score_of(call.store(), set, member);
        let score =
            float(score).expect("checked above") + old.filter(|_| increments).unwrap_or(0.0);
        if old.map_or(xx, |old| nx || gt && score <= old || lt && score >= old) {
            return Ok(());
        }
        ensure(!score.is_nan(), "ERR resulting score is not a number (NaN)")?;
        result = Some(score);
        if old != result {
            put(call.store_mut(), set, member, old, score);
            call.job.total += usize::from(counts_changes || old.is_none());
        }
        Ok(())
    })?;
    call.save(&set, if increments { "zincr" } else { "zadd" });
    Ok(if increments {
        result.map_or(Reply::Nil, |score| call.job.out.double(score))
    } else {
        Reply::count(count)
    })
}

fn rank(call: &mut Call<'_, '_>, args: Words<'_>) -> Outcome {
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
    let rank = Reply::count(if call.name == "zrank" {
        entry - members::count(&set)
    } else {
        set.count() - 1 - entry
    });
    Ok(if with_score { Reply::Array(vec![rank, call.job.out.double(score)]) } else { rank })
}

fn pop_from(
    call: &mut Call<'_, '_>,
    set: &mut Open<'_>,
    is_max: bool,
    count: usize,
    is_nested: bool,
) -> Outcome {
    let steps = 0..count.min(members::count(set));
    call.steps(set, steps, |call, set, _| {
        let rank = if is_max { members::count(set) - 1 } else { 0 };
        let key = take(call.store_mut(), set, rank);
        let (member, score) = split(&key);
        call.job.out.pair(member, &call.job.out.double(score), is_nested);
        call.stop_if(call.job.out.is_full());
        Ok(())
    })?;
    call.save(set, if is_max { "zpopmax" } else { "zpopmin" });
    Ok(call.job.out.array())
}

fn pop(call: &mut Call<'_, '_>, args: Words<'_>) -> Outcome {
    let (count, mut set) = (syntax::pop_count(&args[1..])?, call.open(args[0], SortedSet)?);
    pop_from(
        call,
        &mut set,
        call.name == "zpopmax",
        count.unwrap_or(1),
        count.is_some() && call.job.out.is_resp3,
    )
}

fn blocking_pop(call: &mut Call<'_, '_>, args: Words<'_>) -> Outcome {
    timeout_ms(args[args.len() - 1])?;
    let Some(mut set) = first_non_empty(call, &args[..args.len() - 1], SortedSet)? else {
        return Ok(Reply::NilArray);
    };
    call.job.out.bulk(set.key);
    pop_from(call, &mut set, call.name == "bzpopmax", 1, false)
}

fn multi_pop(call: &mut Call<'_, '_>, args: Words<'_>) -> Outcome {
    let (keys, is_max, count) = syntax::multi_pop(args, ["min", "max"])?;
    let Some(mut set) = first_non_empty(call, keys, SortedSet)? else { return Ok(Reply::NilArray) };
    Ok(Reply::Array(vec![Reply::bulk(set.key), pop_from(call, &mut set, is_max, count, true)?]))
}
