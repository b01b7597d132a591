//! `SORT`.

use std::borrow::Cow;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};

use raftkv_commands::Kind;
use raftkv_commands::args::float;
use raftkv_commands::collections::sort::{Options, parse};

use super::{elements, members, peek, sorted_set};
use crate::dispatch::prelude::*;
use crate::state::collection::{Pair, Run};
use crate::state::store::Store;

pub(crate) const HANDLERS: &[Handler] =
    &[Handler::data("sort", sort), Handler::data("sort_ro", sort)];

/// `#`, `prefix*suffix` or `prefix*suffix->field`.
fn look_up<'a>(store: &'a Store, pattern: &[u8], element: &'a [u8]) -> Option<Cow<'a, [u8]>> {
    if pattern == b"#" {
        return Some(element.into());
    }
    let (prefix, rest) = pattern.split_at(pattern.iter().position(|byte| *byte == b'*')?);
    let arrow = rest.windows(3).position(|window| window.starts_with(b"->"));
    let key = [prefix, element, &rest[1..arrow.unwrap_or(rest.len())]].concat();
    match (arrow, peek(store, &key)) {
        (None, None) => store.get(&key).map(|item| item.value.into()),
        (Some(at), Some(hash)) if hash.kind == Kind::Hash => {
            let value = hash.get_live(store, &members::key(&rest[at + 2..]))?;
            store.work().add(value.len());
            Some(value.to_vec().into())
        }
        _ => None,
    }
}

/// Bytes that sort as the element must. Equal ones keep the order of their elements.
fn sort_key(store: &Store, options: &Options<'_>, element: &[u8]) -> Outcome<Box<[u8]>> {
    let weight = look_up(store, options.by.unwrap_or(b"#"), element).unwrap_or_default();
    Ok(match options.by {
        Some(pattern) if !pattern.contains(&b'*') => Box::default(),
        _ if options.is_alpha => weight.into(),
        _ => {
            let score = if weight.is_empty() { Some(0.0) } else { float(&weight) };
            let score = score.ok_or("ERR One or more scores can't be converted into double")?;
            sorted_set::ordered_key(sorted_set::ordinal(score), element).into()
        }
    })
}

/// The ranks of the elements by weight. Many can share one large weight, which is stored once.
type ByWeight = BTreeMap<Box<[u8]>, VecDeque<usize>>;

fn insert(call: &mut Call<'_>, weight: Box<[u8]>, rank: usize) -> Outcome<()> {
    let bytes = weight.len();
    match call.job.state::<ByWeight>().entry(weight) {
        Entry::Occupied(ranks) => ranks.into_mut().push_back(rank),
        Entry::Vacant(place) => {
            place.insert([rank].into());
            call.reserve(bytes)?;
        }
    }
    Ok(())
}

/// Removes the next element in sorted order, and returns its rank.
fn take_next(call: &mut Call<'_>, is_descending: bool) -> Option<usize> {
    let all = call.job.state::<ByWeight>();
    let mut ranks = if is_descending { all.last_entry() } else { all.first_entry() }?;
    let rank = if is_descending { ranks.get_mut().pop_back() } else { ranks.get_mut().pop_front() };
    if ranks.get().is_empty() {
        let (weight, _) = ranks.remove_entry();
        call.release(weight.len());
    }
    rank
}

fn sort(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    let mut options = parse(args[1..].iter().copied())?;
    ensure(options.destination.is_none() || call.spec.is_write(), SYNTAX)?;
    let source = call
        .open(args[0], Kind::List)
        .or_else(|_| call.open(args[0], Kind::Set))
        .or_else(|_| call.open(args[0], Kind::SortedSet))?;
    // As in Redis, a set keeps its own order only in a reply to a client.
    let mut listing = None;
    if source.kind == Kind::Set && options.by.is_some_and(|pattern| !pattern.contains(&b'*')) {
        if options.destination.is_none() && !call.is_in_script {
            listing = source.ordered_ranks(call.store());
        }
        match listing {
            Some(_) => options.is_descending = false,
            None => (options.by, options.is_alpha) = (None, true),
        }
    }
    let element = |(key, value): Pair<'_>| {
        match source.kind {
            Kind::List => value,
            Kind::Set => members::name(key),
            _ => sorted_set::split(key).0,
        }
        .to_vec()
    };
    let (mut ranks, [offset, count]) =
        (elements(call.store(), &source), options.limit.unwrap_or([0, -1]));
    let mut wanted =
        offset.max(0) as usize..(offset.max(0) as usize).saturating_add(count as usize);
    let is_unsorted = options.by.is_some_and(|pattern| !pattern.contains(&b'*'));
    if is_unsorted && call.store().command_set().skips_unsorted_elements() {
        let [start, end] = [wanted.start, wanted.end].map(|it| it.min(ranks.len()));
        ranks = match options.is_descending {
            true => ranks.end - end..ranks.end - start,
            false => ranks.start + start..ranks.start + end,
        };
        wanted = 0..ranks.len();
    }
    let mut target = call.create(options.destination.unwrap_or_default(), Kind::List);
    if options.gets.is_empty() {
        options.gets.push(b"#");
    }
    // Only the elements up to the end of the LIMIT are kept. Under an older command set all are,
    // because every node must reach the memory limit at the same point.
    let is_bounded = call.store().command_set().bounds_sort_by_limit();
    let kept = if is_bounded { wanted.end.min(ranks.len()) } else { ranks.len() };
    // One step per element sorts it. Then one step per kept element and pattern outputs a value.
    let (gets, last) = (options.gets.len(), ranks.end + kept * options.gets.len());
    call.steps(&mut target, ranks.start..last, |call, target, step| {
        if step < ranks.end {
            let rank = listing.as_ref().map_or(step, |ranks| ranks[step].into());
            let element = element(source.at(call.store(), rank));
            insert(call, sort_key(call.store(), &options, &element)?, rank)?;
            if step - ranks.start >= kept {
                take_next(call, !options.is_descending);
            }
            return Ok(());
        }
        let (position, get) = ((step - ranks.end) / gets, (step - ranks.end) % gets);
        if get == 0 {
            call.job.total = take_next(call, options.is_descending).expect("one per rank");
        }
        if !wanted.contains(&position) {
            call.job.left.start += gets - 1;
            return Ok(());
        }
        if is_bounded && options.destination.is_some() && options.gets == [b"#"] {
            // The steps of the elements that fit the same run are taken now.
            let (mut run, mut rank) = (Run::default(), call.job.total);
            while !run.push(call.store(), (b"", &element(source.at(call.store(), rank))))
                && call.job.left.next().is_some()
            {
                rank = take_next(call, options.is_descending).expect("one per rank");
            }
            let end = target.count();
            target.insert_run(call.store_mut(), end, run);
            return Ok(());
        }
        let element = element(source.at(call.store(), call.job.total));
        let value = look_up(call.store(), options.gets[get], &element).map(Cow::into_owned);
        match options.destination {
            Some(_) => {
                let end = target.count();
                target.insert_at(call.store_mut(), end, (b"", &value.unwrap_or_default()))
            }
            None => call.job.out.push(&value.map_or(Reply::Nil, |value| Reply::Bulk(value.into()))),
        }
        call.job.out.check_size(call.store())
    })?;
    if options.destination.is_none() {
        return Ok(call.job.out.array());
    }
    call.save(&mut target, "sortstore");
    Ok(Reply::count(target.count()))
}
