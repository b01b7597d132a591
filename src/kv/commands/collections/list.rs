//! Lists. In the log, a blocking command is one attempt that does not wait.

use End::{Left, Right};

use super::syntax::{self, choice, first_non_empty, timeout_ms};
use super::{blocking, length};
use crate::kv::dispatch::Wait;
use crate::kv::dispatch::prelude::*;
use crate::kv::state::collection::Kind::List;
use crate::kv::state::collection::{Collection, Run};
use crate::kv::state::store::Store;

pub(in crate::kv) const COMMANDS: &[Spec] = &[
    Spec::new("lpush", -3, Write(146, SET_3, |call, args| push(call, args, Left)))
        .of(List)
        .with(&[Flags::DENYOOM, Flags::FAST])
        .keys(Keys::INSERTS)
        .marked(Trait::Pushes)
        .doc("key element [element ...]", "Prepend elements", "The new length."),
    Spec::new("rpush", -3, Write(147, SET_3, |call, args| push(call, args, Right)))
        .of(List)
        .with(&[Flags::DENYOOM, Flags::FAST])
        .keys(Keys::INSERTS)
        .marked(Trait::Pushes)
        .doc("key element [element ...]", "Append elements", "The new length."),
    Spec::new("lpushx", -3, Write(148, SET_3, |call, args| push_existing(call, args, Left)))
        .of(List)
        .with(&[Flags::DENYOOM, Flags::FAST])
        .keys(Keys::INSERTS)
        .doc("key element [element ...]", "Prepend to an existing list", "The new length.")
        .since("2.2.0"),
    Spec::new("rpushx", -3, Write(149, SET_3, |call, args| push_existing(call, args, Right)))
        .of(List)
        .with(&[Flags::DENYOOM, Flags::FAST])
        .keys(Keys::INSERTS)
        .doc("key element [element ...]", "Append to an existing list", "The new length.")
        .since("2.2.0"),
    Spec::new("lpop", -2, Write(150, SET_3, |call, args| pop(call, args, Left)))
        .of(List)
        .with(&[Flags::FAST])
        .keys(Keys::TAKES)
        .marked(Trait::Pops)
        .doc("key [count]", "Remove the first elements", "An element or an array, or nil."),
    Spec::new("rpop", -2, Write(151, SET_3, |call, args| pop(call, args, Right)))
        .of(List)
        .with(&[Flags::FAST])
        .keys(Keys::TAKES)
        .marked(Trait::Pops)
        .doc("key [count]", "Remove the last elements", "An element or an array, or nil."),
    Spec::new("blpop", -3, Write(152, SET_3, |call, args| blocking_pop(call, args, Left)))
        .of(List)
        .keys(Keys::TAKES_ANY)
        .blocks(blocking::any_key)
        .marked(Trait::Pops)
        .doc(
            "key [key ...] timeout",
            "Wait for and remove a first element",
            "The key and the element, or nil.",
        )
        .since("2.0.0"),
    Spec::new("brpop", -3, Write(153, SET_3, |call, args| blocking_pop(call, args, Right)))
        .of(List)
        .keys(Keys::TAKES_ANY)
        .blocks(blocking::any_key)
        .marked(Trait::Pops)
        .doc(
            "key [key ...] timeout",
            "Wait for and remove a last element",
            "The key and the element, or nil.",
        )
        .since("2.0.0"),
    Spec::new("lmpop", -4, Write(154, SET_3, multi_pop))
        .of(List)
        .targets(counted_keys::<1, true>)
        .marked(Trait::Pops)
        .marked(Trait::MovableKeys)
        .doc(
            "numkeys key [key ...] LEFT|RIGHT [COUNT count]",
            "Pop from the first non-empty list",
            "The key and the elements, or nil.",
        )
        .since("7.0.0"),
    Spec::new("blmpop", -5, Write(155, SET_3, multi_pop))
        .of(List)
        .targets(counted_keys::<2, true>)
        .blocks(|args| blocking::any_counted_key(args, ENDS))
        .marked(Trait::Pops)
        .marked(Trait::MovableKeys)
        .doc(
            "timeout numkeys key [key ...] LEFT|RIGHT [COUNT count]",
            "Blocking variant of LMPOP",
            "The key and the elements, or nil.",
        )
        .since("7.0.0"),
    Spec::new("lmove", 5, Write(156, SET_3, transfer))
        .of(List)
        .keys(Keys::MOVES)
        .doc(
            "source destination LEFT|RIGHT LEFT|RIGHT",
            "Move an element to a list",
            "The element, or nil.",
        )
        .since("6.2.0"),
    Spec::new("blmove", 6, Write(157, SET_3, transfer))
        .of(List)
        .keys(Keys::MOVES)
        .blocks(wait_for_source)
        .doc(
            "source destination LEFT|RIGHT LEFT|RIGHT timeout",
            "Blocking variant of LMOVE",
            "The element, or nil.",
        )
        .since("6.2.0"),
    Spec::new("rpoplpush", 3, Write(158, SET_3, transfer))
        .of(List)
        .keys(Keys::MOVES)
        .doc(
            "source destination",
            "Move the last element to the front of a list",
            "The element, or nil.",
        )
        .since("1.2.0"),
    Spec::new("brpoplpush", 4, Write(159, SET_3, transfer))
        .of(List)
        .keys(Keys::MOVES)
        .blocks(wait_for_source)
        .doc("source destination timeout", "Blocking variant of RPOPLPUSH", "The element, or nil.")
        .since("2.2.0"),
    Spec::new("llen", 2, Read(160, SET_3, |call, args| length(call, args, List)))
        .of(List)
        .with(&[Flags::FAST])
        .keys(Keys::INSPECTS)
        .doc("key", "Count the elements", "The length."),
    Spec::new("lindex", 3, Read(161, SET_3, get)).of(List).keys(Keys::READS).doc(
        "key index",
        "Get an element",
        "The element, or nil.",
    ),
    Spec::new("lset", 4, Write(162, SET_3, set))
        .of(List)
        .with(&[Flags::DENYOOM])
        .keys(Keys::CHANGES)
        .doc("key index element", "Replace an element", "`OK`"),
    Spec::new("lrange", 4, Read(163, SET_3, range)).of(List).keys(Keys::READS).doc(
        "key start stop",
        "Get a range of elements",
        "An array.",
    ),
    Spec::new("ltrim", 4, Write(164, SET_3, trim)).of(List).keys(Keys::REMOVES).doc(
        "key start stop",
        "Keep only a range of elements",
        "`OK`",
    ),
    Spec::new("lrem", 4, Write(165, SET_3, remove)).of(List).keys(Keys::REMOVES).doc(
        "key count element",
        "Remove occurrences of an element",
        "The number removed.",
    ),
    Spec::new("linsert", 5, Write(166, SET_3, insert))
        .of(List)
        .with(&[Flags::DENYOOM])
        .keys(Keys::INSERTS)
        .doc(
            "key BEFORE|AFTER pivot element",
            "Insert next to an element",
            "The new length, or -1 without the pivot.",
        )
        .since("2.2.0"),
    Spec::new("lpos", -3, Read(167, SET_3, position))
        .of(List)
        .keys(Keys::READS)
        .doc(
            "key element [RANK rank] [COUNT count] [MAXLEN length]",
            "Find an element",
            "An index or nil, or an array.",
        )
        .since("6.0.6"),
];

#[derive(Clone, Copy, PartialEq)]
enum End {
    Left,
    Right,
}

const ENDS: [(&str, End); 2] = [("left", Left), ("right", Right)];

impl End {
    fn push_event(self) -> &'static str {
        if self == Right { "rpush" } else { "lpush" }
    }

    fn pop_event(self) -> &'static str {
        if self == Right { "rpop" } else { "lpop" }
    }
}

fn put(store: &mut Store, list: &mut Collection, end: End, element: &[u8]) {
    list.insert_at(store, if end == Right { list.count() } else { 0 }, (b"", element));
}

fn take(store: &mut Store, list: &mut Collection, end: End) -> Vec<u8> {
    let rank = if end == Right { list.count() - 1 } else { 0 };
    list.take_at(store, rank, |(_, element)| element)
}

fn push(call: &mut Call<'_>, args: Args<'_>, end: End) -> Outcome {
    let args = &call.operands(args)?[..];
    let mut list = call.open(args[0], List)?;
    push_all(call, &mut list, &args[1..], end)
}

fn push_existing(call: &mut Call<'_>, args: Args<'_>, end: End) -> Outcome {
    let args = &call.operands(args)?[..];
    match first_non_empty(call, &args[..1], List)? {
        Some(mut list) => push_all(call, &mut list, &args[1..], end),
        None => Ok(Reply::Integer(0)),
    }
}

fn push_all(call: &mut Call<'_>, list: &mut Open<'_>, elements: ArgSlice<'_>, end: End) -> Outcome {
    call.steps(list, 0..elements.len(), |call, list, at| {
        let entries = elements[at..].iter().map(|element| (&b""[..], *element));
        let run = Run::of(call.store(), entries, end == Left);
        call.job.left.start += run.count() - 1;
        let rank = if end == Right { list.count() } else { 0 };
        list.insert_run(call.store_mut(), rank, run);
        Ok(())
    })?;
    call.save(list, end.push_event());
    Ok(Reply::count(list.count()))
}

/// Pops from the first non-empty list into the output, and returns its key.
fn pop_first(
    call: &mut Call<'_>,
    keys: ArgSlice<'_>,
    end: End,
    count: usize,
) -> Outcome<Option<Reply>> {
    let Some(mut list) = first_non_empty(call, keys, List)? else { return Ok(None) };
    let steps = 0..count.min(list.count());
    call.steps(&mut list, steps, |call, list, _| {
        // The order of edits decides the layout of pages, which is replicated state.
        let window = if call.store().command_set().edits_in_bulk() { 64 } else { 1 };
        let most = window.min(call.job.left.len() + 1);
        let (mut taken, (store, out)) = (0, call.io());
        while taken < most && (taken == 0 || !out.is_full()) {
            let rank = if end == Right { list.count() - 1 - taken } else { taken };
            out.bulk(list.at(store, rank).1);
            taken += 1;
        }
        let first = if end == Right { list.count() - taken } else { 0 };
        list.remove_all_at(call.store_mut(), first, taken);
        call.job.left.start += taken - 1;
        call.stop_if(call.job.out.is_full());
        Ok(())
    })?;
    call.save(&list, end.pop_event());
    Ok(Some(Reply::bulk(list.key)))
}

fn pop(call: &mut Call<'_>, args: Args<'_>, end: End) -> Outcome {
    let args = &call.operands(args)?[..];
    if args.len() > 2 {
        return Err(call.wrong_arity());
    }
    let count = syntax::pop_count(&args[1..])?;
    Ok(match (pop_first(call, &args[..1], end, count.unwrap_or(1))?, count) {
        (_, None) => call.job.out.single(),
        (None, _) => Reply::NilArray,
        _ => call.job.out.array(),
    })
}

fn blocking_pop(call: &mut Call<'_>, args: Args<'_>, end: End) -> Outcome {
    let args = &call.operands(args)?[..];
    timeout_ms(args[args.len() - 1])?;
    let key = pop_first(call, &args[..args.len() - 1], end, 1)?;
    Ok(key.map_or(Reply::NilArray, |key| Reply::Array(vec![key, call.job.out.single()])))
}

fn multi_pop(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    let (keys, end, count) = syntax::multi_pop(syntax::after_timeout(call, args)?, ENDS)?;
    Ok(pop_first(call, keys, end, count)?
        .map_or(Reply::NilArray, |key| Reply::Array(vec![key, call.job.out.array()])))
}

/// The ends that a move takes from and adds to. `RPOPLPUSH` does not name them.
fn move_ends(args: ArgSlice<'_>) -> Outcome<(End, End)> {
    let [_, _, from, to, ..] = args else { return Ok((Right, Left)) };
    Ok((choice(from, ENDS)?, choice(to, ENDS)?))
}

fn wait_for_source(args: ArgSlice<'_>) -> Option<Wait<'_>> {
    let timeout_ms = timeout_ms(args.last()?).ok()?;
    Some(Wait { keys: &args[..1], timeout_ms, only_misses: move_ends(args).is_ok() })
}

fn transfer(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    let (from, to) = move_ends(args)?;
    if call.spec.flags.contains(Flags::BLOCKING) {
        timeout_ms(args[args.len() - 1])?;
    }
    let Some(mut source) = first_non_empty(call, &args[..1], List)? else { return Ok(Reply::Nil) };
    let mut other = call.open(args[1], List)?;
    let element = take(call.store_mut(), &mut source, from);
    let destination = if args[0] == args[1] { &mut source } else { &mut other };
    put(call.store_mut(), destination, to, &element);
    call.save(destination, to.push_event());
    call.save(&source, from.pop_event());
    Ok(Reply::Bulk(element.into()))
}

fn rank_of(list: &Collection, index: &[u8]) -> Outcome<Option<usize>> {
    Ok(syntax::ranks([integer(index)?; 2], list.count()).next())
}

fn get(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    let Some(list) = first_non_empty(call, &args[..1], List)? else { return Ok(Reply::Nil) };
    Ok(rank_of(&list, args[1])?
        .map_or(Reply::Nil, |rank| Reply::bulk(list.at(call.store(), rank).1)))
}

fn set(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    let mut list = first_non_empty(call, &args[..1], List)?.ok_or(CommandError::NoSuchKey)?;
    let rank = rank_of(&list, args[1])?.ok_or("ERR index out of range")?;
    list.remove_at(call.store_mut(), rank, 1);
    list.insert_at(call.store_mut(), rank, (b"", args[2]));
    call.save(&list, "lset");
    Ok(Reply::OK)
}

fn range(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    let (indexes, list) = ([integer(args[1])?, integer(args[2])?], call.open(args[0], List)?);
    call.emit(&list, syntax::ranks(indexes, list.count()), false, |job, _, (_, element)| {
        job.out.bulk(element)
    })?;
    Ok(call.job.out.array())
}

fn trim(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    let (indexes, mut list) = ([integer(args[1])?, integer(args[2])?], call.open(args[0], List)?);
    let length = list.count() + call.job.total;
    let kept = syntax::ranks(indexes, length);
    call.remove_runs(&mut list, 0..length - kept.len(), |job| {
        if job.total < kept.start { (0, kept.start - job.total) } else { (kept.len(), usize::MAX) }
    })?;
    // As in Redis, it counts as a change even if it removes nothing.
    list.is_changed |= length > 0 && call.store().command_set().counts_changes_like_redis();
    call.save(&list, "ltrim");
    Ok(Reply::OK)
}

fn remove(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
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

fn insert(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    let (is_after, mut list, mut pivot) =
        (choice(args[1], [("before", false), ("after", true)])?, call.open(args[0], List)?, None);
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

fn position(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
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
