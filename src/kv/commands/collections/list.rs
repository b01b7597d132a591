//! Lists. In the log, a blocking command is one attempt that does not wait.

use End::{Left, Right};
use raftkv_commands::Kind::List;
use raftkv_commands::collections::list::{ENDS, End, move_ends};
use raftkv_commands::collections::syntax::{choice, timeout_ms};

use super::syntax::first_non_empty;
use super::{length, syntax};
use crate::dispatch::prelude::*;
use crate::state::collection::{Collection, Run};
use crate::state::store::Store;

pub(crate) const HANDLERS: &[Handler] = &[
    Handler::data("lpush", |call, args| push(call, args, Left)),
    Handler::data("rpush", |call, args| push(call, args, Right)),
    Handler::data("lpushx", |call, args| push_existing(call, args, Left)),
    Handler::data("rpushx", |call, args| push_existing(call, args, Right)),
    Handler::data("lpop", |call, args| pop(call, args, Left)),
    Handler::data("rpop", |call, args| pop(call, args, Right)),
    Handler::data("blpop", |call, args| blocking_pop(call, args, Left)),
    Handler::data("brpop", |call, args| blocking_pop(call, args, Right)),
    Handler::data("lmpop", multi_pop),
    Handler::data("blmpop", multi_pop),
    Handler::data("lmove", transfer),
    Handler::data("blmove", transfer),
    Handler::data("rpoplpush", transfer),
    Handler::data("brpoplpush", transfer),
    Handler::data("llen", |call, args| length(call, args, List)),
    Handler::data("lindex", get),
    Handler::data("lset", set),
    Handler::data("lrange", range),
    Handler::data("ltrim", trim),
    Handler::data("lrem", remove),
    Handler::data("linsert", insert),
    Handler::data("lpos", position),
];

fn put(store: &mut Store, list: &mut Collection, end: End, element: &[u8]) {
    list.insert_at(store, if end == Right { list.count() } else { 0 }, (b"", element));
}

fn take<T>(store: &mut Store, list: &mut Collection, end: End, read: impl FnOnce(&[u8]) -> T) -> T {
    let rank = if end == Right { list.count() - 1 } else { 0 };
    list.take_at(store, rank, |(_, element)| read(element))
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
        if let [last] = elements[at..] {
            put(call.store_mut(), list, end, last);
            return Ok(());
        }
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
        if most == 1 {
            take(call.executor.store_mut(), list, end, |element| call.job.out.bulk(element));
            call.stop_if(call.job.out.is_full());
            return Ok(());
        }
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
    call.save(&mut list, end.pop_event());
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
    let (keys, end, count) =
        raftkv_commands::collections::syntax::multi_pop(syntax::after_timeout(call, args)?, ENDS)?;
    Ok(pop_first(call, keys, end, count)?
        .map_or(Reply::NilArray, |key| Reply::Array(vec![key, call.job.out.array()])))
}

fn transfer(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    let (from, to) = move_ends(args)?;
    if call.spec.flags.contains(Flags::BLOCKING) {
        timeout_ms(args[args.len() - 1])?;
    }
    let Some(mut source) = first_non_empty(call, &args[..1], List)? else { return Ok(Reply::Nil) };
    let mut other = call.open(args[1], List)?;
    let element = take(call.store_mut(), &mut source, from, <[u8]>::to_vec);
    let destination = if args[0] == args[1] { &mut source } else { &mut other };
    put(call.store_mut(), destination, to, &element);
    call.save(destination, to.push_event());
    call.save(&mut source, from.pop_event());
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
    call.save(&mut list, "lset");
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
    call.save(&mut list, "ltrim");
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
    call.save(&mut list, "lrem");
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
    call.save(&mut list, "linsert");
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
