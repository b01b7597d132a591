//! Lists. In the log, a blocking command is one attempt that does not wait.

use super::length;
use super::syntax::{self, BLIND, MOVES, POPS, choice, counted_keys, first_non_empty, timeout_ms};
use crate::kv::commands::call::{
    Call, Outcome, SYNTAX, Words, at_least, ensure, grow, integer, operand, read, write,
};
use crate::kv::commands::{Flags, Keys, Spec};
use crate::kv::error::CommandError;
use crate::kv::state::collection::Collection;
use crate::kv::state::collection::Kind::List;
use crate::kv::state::store::Store;
use crate::proto::reply::Reply;

pub(in crate::kv) const COMMANDS: &[Spec] = &[
    grow("lpush", 146, -3, push).of(List).with(Flags::FAST).doc(
        "key element [element ...]",
        "Prepend elements",
        "The new length.",
    ),
    grow("rpush", 147, -3, push).of(List).with(Flags::FAST).doc(
        "key element [element ...]",
        "Append elements",
        "The new length.",
    ),
    grow("lpushx", 148, -3, push).of(List).with(Flags::FAST).doc(
        "key element [element ...]",
        "Prepend to an existing list",
        "The new length.",
    ),
    grow("rpushx", 149, -3, push).of(List).with(Flags::FAST).doc(
        "key element [element ...]",
        "Append to an existing list",
        "The new length.",
    ),
    write("lpop", 150, -2, pop).of(List).with(Flags::FAST).doc(
        "key [count]",
        "Remove the first elements",
        "An element or an array, or nil.",
    ),
    write("rpop", 151, -2, pop).of(List).with(Flags::FAST).doc(
        "key [count]",
        "Remove the last elements",
        "An element or an array, or nil.",
    ),
    write("blpop", 152, -3, blocking_pop).of(List).with(Flags::BLOCKING).keys(POPS).doc(
        "key [key ...] timeout",
        "Wait for and remove a first element",
        "The key and the element, or nil.",
    ),
    write("brpop", 153, -3, blocking_pop).of(List).with(Flags::BLOCKING).keys(POPS).doc(
        "key [key ...] timeout",
        "Wait for and remove a last element",
        "The key and the element, or nil.",
    ),
    write("lmpop", 154, -4, multi_pop)
        .of(List)
        .keys(Keys::NONE)
        .targets(counted_keys::<1, true>)
        .doc(
            "numkeys key [key ...] LEFT|RIGHT [COUNT count]",
            "Pop from the first non-empty list",
            "The key and the elements, or nil.",
        ),
    write("blmpop", 155, -5, |call, args| {
        timeout_ms(args[0]).and_then(|_| multi_pop(call, &args[1..]))
    })
    .of(List)
    .with(Flags::BLOCKING)
    .keys(Keys::NONE)
    .targets(counted_keys::<2, true>)
    .doc(
        "timeout numkeys key [key ...] LEFT|RIGHT [COUNT count]",
        "Blocking variant of LMPOP",
        "The key and the elements, or nil.",
    ),
    write("lmove", 156, 5, transfer).of(List).keys(MOVES).doc(
        "source destination LEFT|RIGHT LEFT|RIGHT",
        "Move an element to a list",
        "The element, or nil.",
    ),
    write("blmove", 157, 6, transfer).of(List).with(Flags::BLOCKING).keys(MOVES).doc(
        "source destination LEFT|RIGHT LEFT|RIGHT timeout",
        "Blocking variant of LMOVE",
        "The element, or nil.",
    ),
    write("rpoplpush", 158, 3, transfer).of(List).keys(MOVES).doc(
        "source destination",
        "Move the last element to the front of a list",
        "The element, or nil.",
    ),
    write("brpoplpush", 159, 4, transfer).of(List).with(Flags::BLOCKING).keys(MOVES).doc(
        "source destination timeout",
        "Blocking variant of RPOPLPUSH",
        "The element, or nil.",
    ),
    read("llen", 160, 2, |call, args| length(call, args, List))
        .of(List)
        .keys(super::COUNTED)
        .with(Flags::FAST)
        .doc("key", "Count the elements", "The length."),
    read("lindex", 161, 3, get).of(List).doc("key index", "Get an element", "The element, or nil."),
    grow("lset", 162, 4, set).of(List).doc("key index element", "Replace an element", "`OK`"),
    read("lrange", 163, 4, range).of(List).doc(
        "key start stop",
        "Get a range of elements",
        "An array.",
    ),
    write("ltrim", 164, 4, trim).of(List).keys(BLIND).doc(
        "key start stop",
        "Keep only a range of elements",
        "`OK`",
    ),
    write("lrem", 165, 4, remove).of(List).keys(BLIND).doc(
        "key count element",
        "Remove occurrences of an element",
        "The number removed.",
    ),
    grow("linsert", 166, 5, insert).of(List).doc(
        "key BEFORE|AFTER pivot element",
        "Insert next to an element",
        "The new length, or -1 without the pivot.",
    ),
    read("lpos", 167, -3, position).of(List).doc(
        "key element [RANK rank] [COUNT count] [MAXLEN length]",
        "Find an element",
        "An index or nil, or an array.",
    ),
];

const ENDS: [&str; 2] = ["left", "right"];

fn put(store: &mut Store, list: &mut Collection, is_right: bool, element: &[u8]) {
    list.insert_at(store, if is_right { list.count() } else { 0 }, (b"", element));
}

fn take(store: &mut Store, list: &mut Collection, is_right: bool) -> Vec<u8> {
    let rank = if is_right { list.count() - 1 } else { 0 };
    let element = list.at(store, rank).1.to_vec();
    list.remove_at(store, rank, 1);
    element
}

fn push(call: &mut Call<'_, '_>, args: Words<'_>) -> Outcome {
    let (mut list, is_right) = (call.open(args[0], List)?, call.name.starts_with('r'));
    if list.count() > 0 || !call.name.ends_with('x') {
        call.change_each(&mut list, &args[1..], |store, list, element| {
            put(store, list, is_right, element);
            true
        })?;
    }
    call.save(&list, call.name.trim_end_matches('x'));
    Ok(Reply::count(list.count()))
}

/// Pops from the first non-empty list into the output, and returns its key.
fn pop_first(
    call: &mut Call<'_, '_>,
    keys: Words<'_>,
    is_right: bool,
    count: usize,
) -> Outcome<Option<Reply>> {
    let Some(mut list) = first_non_empty(call, keys, List)? else { return Ok(None) };
    let steps = 0..count.min(list.count());
    call.steps(&mut list, steps, |call, list, _| {
        let element = take(call.store_mut(), list, is_right);
        call.job.out.bulk(&element);
        call.stop_if(call.job.out.is_full());
        Ok(())
    })?;
    call.save(&list, if is_right { "rpop" } else { "lpop" });
    Ok(Some(Reply::bulk(list.key)))
}

fn pop(call: &mut Call<'_, '_>, args: Words<'_>) -> Outcome {
    if args.len() > 2 {
        return Err(call.wrong_arity());
    }
    let count = syntax::pop_count(&args[1..])?;
    Ok(match (pop_first(call, &args[..1], call.name == "rpop", count.unwrap_or(1))?, count) {
        (_, None) => call.job.out.single(),
        (None, _) => Reply::NilArray,
        _ => call.job.out.array(),
    })
}

fn blocking_pop(call: &mut Call<'_, '_>, args: Words<'_>) -> Outcome {
    timeout_ms(args[args.len() - 1])?;
    let key = pop_first(call, &args[..args.len() - 1], call.name == "brpop", 1)?;
    Ok(key.map_or(Reply::NilArray, |key| Reply::Array(vec![key, call.job.out.single()])))
}

fn multi_pop(call: &mut Call<'_, '_>, args: Words<'_>) -> Outcome {
    let (keys, is_right, count) = syntax::multi_pop(args, ENDS)?;
    Ok(pop_first(call, keys, is_right, count)?
        .map_or(Reply::NilArray, |key| Reply::Array(vec![key, call.job.out.array()])))
}

fn transfer(call: &mut Call<'_, '_>, args: Words<'_>) -> Outcome {
    let (from_right, to_right) = if let [_, _, from, to, ..] = args {
        (choice(from, ENDS)?, choice(to, ENDS)?)
    } else {
        (true, false)
    };
    if call.name.starts_with('b') {
        timeout_ms(args[args.len() - 1])?;
    }
    let Some(mut source) = first_non_empty(call, &args[..1], List)? else { return Ok(Reply::Nil) };
    let mut other = call.open(args[1], List)?;
    let element = take(call.store_mut(), &mut source, from_right);
    let destination = if args[0] == args[1] { &mut source } else { &mut other };
    put(call.store_mut(), destination, to_right, &element);
    call.save(destination, if to_right { "rpush" } else { "lpush" });
    call.save(&source, if from_right { "rpop" } else { "lpop" });
    Ok(Reply::Bulk(element.into()))
}

fn rank_of(list: &Collection, index: &[u8]) -> Outcome<Option<usize>> {
    Ok(syntax::ranks([integer(index)?; 2], list.count()).next())
}

fn get(call: &mut Call<'_, '_>, args: Words<'_>) -> Outcome {
    let Some(list) = first_non_empty(call, &args[..1], List)? else { return Ok(Reply::Nil) };
    Ok(rank_of(&list, args[1])?
        .map_or(Reply::Nil, |rank| Reply::bulk(list.at(call.store(), rank).1)))
}

fn set(call: &mut Call<'_, '_>, args: Words<'_>) -> Outcome {
    let mut list = first_non_empty(call, &args[..1], List)?.ok_or(CommandError::NoSuchKey)?;
    let rank = rank_of(&list, args[1])?.ok_or("ERR index out of range")?;
    list.remove_at(call.store_mut(), rank, 1);
    list.insert_at(call.store_mut(), rank, (b"", args[2]));
    call.save(&list, "lset");
    Ok(Reply::OK)
}

fn range(call: &mut Call<'_, '_>, args: Words<'_>) -> Outcome {
    let (indexes, list) = ([integer(args[1])?, integer(args[2])?], call.open(args[0], List)?);
    call.emit(&list, syntax::ranks(indexes, list.count()), false, |job, _, (_, element)| {
        job.out.bulk(element)
    })?;
    Ok(call.job.out.array())
}

fn trim(call: &mut Call<'_, '_>, args: Words<'_>) -> Outcome {
    let (indexes, mut list) = ([integer(args[1])?, integer(args[2])?], call.open(args[0], List)?);
    let length = list.count() + call.job.total;
    let kept = syntax::ranks(indexes, length);
    call.remove_runs(&mut list, 0..length - kept.len(), |job| {
        if job.total < kept.start { (0, kept.start - job.total) } else { (kept.len(), usize::MAX) }
    })?;
    call.save(&list, "ltrim");
    Ok(Reply::OK)
}

fn remove(call: &mut Call<'_, '_>, args: Words<'_>) -> Outcome {
    const WINDOW: usize = 256;
    let (limit, mut list) = (integer(args[1])?, call.open(args[0], List)?);
    let (steps, is_reverse) = (0..list.count(), limit < 0);
    let removed = call.steps(&mut list, steps, |call, list, seen| {
        let kept = seen - call.job.total;
        let unseen = if is_reverse { 0..list.count() - kept } else { kept..list.count() };
        let found = list
            .iter(call.store(), unseen.clone(), is_reverse)
            .take(WINDOW)
            .position(|(_, element)| element == args[2]);
        call.job.left.start += found.unwrap_or(WINDOW - 1);
        if let Some(offset) = found {
            call.job.total += list.remove_at(
                call.store_mut(),
                if is_reverse { unseen.end - 1 - offset } else { unseen.start + offset },
                1,
            );
            call.stop_if(call.job.total as u64 == limit.unsigned_abs());
        }
        Ok(())
    })?;
    call.save(&list, "lrem");
    Ok(Reply::count(removed))
}

fn insert(call: &mut Call<'_, '_>, args: Words<'_>) -> Outcome {
    let (is_after, mut list, mut pivot) =
        (choice(args[1], ["before", "after"])?, call.open(args[0], List)?, None);
    call.emit(&list, 0..list.count(), false, |job, rank, (_, element)| {
        if element == args[2] {
            (pivot, job.left) = (Some(rank), 0..0);
        }
    })?;
    let Some(rank) = pivot else { return Ok(Reply::Integer(-i64::from(list.count() > 0))) };
    list.insert_at(call.store_mut(), rank + usize::from(is_after), (b"", args[3]));
    call.save(&list, "linsert");
    Ok(Reply::count(list.count()))
}

fn position(call: &mut Call<'_, '_>, args: Words<'_>) -> Outcome {
    const ZERO_RANK: &str = "ERR RANK can't be zero: use 1 to start from the first match, 2 from \
        the second ... or use negative to start from the end of the list";
    let (mut nth, mut count, mut most, mut rest) = (1, None, 0, &args[2..]);
    while let Some(option) = rest.split_off_first() {
        let value = operand(&mut rest)?;
        match &option.to_ascii_lowercase()[..] {
            b"rank" => nth = integer(value)?,
            b"count" => count = Some(at_least(value, 0, "ERR COUNT can't be negative")?),
            b"maxlen" => most = at_least(value, 0, "ERR MAXLEN can't be negative")?,
            _ => return Err(SYNTAX),
        }
        ensure(nth != 0, ZERO_RANK)?;
        ensure(nth != i64::MIN, "ERR value is out of range")?;
    }
    let list = call.open(args[0], List)?;
    let most = if most == 0 { list.count() } else { most.min(list.count()) };
    let ranks = if nth < 0 { list.count() - most..list.count() } else { 0..most };
    call.emit(&list, ranks, nth < 0, |job, rank, (_, element)| {
        job.total += usize::from(element == args[1]);
        if element == args[1] && job.total as u64 >= nth.unsigned_abs() {
            job.out.push(&Reply::count(rank));
            if job.out.count == count.unwrap_or(1) {
                job.left = 0..0;
            }
        }
    })?;
    Ok(if count.is_some() { call.job.out.array() } else { call.job.out.single() })
}
