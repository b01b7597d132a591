//! Ranges of a sorted set, by rank, score or member.

use std::ops::Range;

use raftkv_commands::Kind::SortedSet;

use super::sorted_set::{ordered_key, ordinal, split};
use super::{members, sorted_set, syntax};
use crate::dispatch::Output;
use crate::dispatch::prelude::*;
use crate::state::collection::Collection;
use crate::state::store::Store;

pub(crate) const HANDLERS: &[Handler] = &[
    Handler::data("zrange", |call, args| range(call, args, Form::General)),
    Handler::data("zrevrange", |call, args| range(call, args, Form::Descending(By::Rank))),
    Handler::data("zrangebyscore", |call, args| range(call, args, Form::Ascending(By::Score))),
    Handler::data("zrevrangebyscore", |call, args| range(call, args, Form::Descending(By::Score))),
    Handler::data("zrangebylex", |call, args| range(call, args, Form::Ascending(By::Name))),
    Handler::data("zrevrangebylex", |call, args| range(call, args, Form::Descending(By::Name))),
    Handler::data("zrangestore", store_range),
    Handler::data("zcount", |call, args| count(call, args, By::Score)),
    Handler::data("zlexcount", |call, args| count(call, args, By::Name)),
    Handler::data("zremrangebyrank", |call, args| remove(call, args, By::Rank)),
    Handler::data("zremrangebyscore", |call, args| remove(call, args, By::Score)),
    Handler::data("zremrangebylex", |call, args| remove(call, args, By::Name)),
];

#[derive(Clone, Copy, PartialEq)]
enum By {
    Rank,
    Score,
    Name,
}

/// The older commands have their options in their names.
#[derive(Clone, Copy, PartialEq)]
enum Form {
    /// `ZRANGE`
    General,
    /// `ZRANGESTORE`
    Stored,
    Ascending(By),
    Descending(By),
}

struct Query {
    by: By,
    is_reverse: bool,
    with_scores: bool,
    limit: [i64; 2],
}

impl Query {
    fn parse(form: Form, mut rest: ArgSlice<'_>) -> Outcome<Query> {
        const LIMIT_BY_RANK: &str = "ERR syntax error, LIMIT is only supported in combination \
                                     with either BYSCORE or BYLEX";
        let (by, is_reverse, is_general) = match form {
            Form::General | Form::Stored => (By::Rank, false, true),
            Form::Ascending(by) => (by, false, false),
            Form::Descending(by) => (by, true, false),
        };
        let mut query = Query { by, is_reverse, with_scores: false, limit: [0, -1] };
        while let Some(option) = rest.split_off_first() {
            match &option.to_ascii_lowercase()[..] {
                b"withscores" if form != Form::Stored => query.with_scores = true,
                b"limit" if rest.len() >= 2 => {
                    query.limit = [integer(operand(&mut rest)?)?, integer(operand(&mut rest)?)?]
                }
                b"rev" if is_general && !query.is_reverse => query.is_reverse = true,
                b"byscore" if is_general && query.by == By::Rank => query.by = By::Score,
                b"bylex" if is_general && query.by == By::Rank => query.by = By::Name,
                _ => return Err(SYNTAX),
            }
        }
        ensure(query.by != By::Rank || query.limit[1] == -1, LIMIT_BY_RANK)?;
        ensure(
            query.by != By::Name || !query.with_scores,
            "ERR syntax error, WITHSCORES not supported in combination with BYLEX",
        )?;
        Ok(query)
    }

    /// The entry at which a bound cuts the set.
    fn cut(&self, store: &Store, set: &Collection, bound: &[u8], is_upper: bool) -> Outcome<usize> {
        let is_after = bound.starts_with(b"(") != is_upper;
        let key = match (self.by, bound) {
            (By::Score, [b'(', score @ ..] | score) => {
                let score = if score.is_empty() {
                    Some(0.0)
                } else {
                    String::from_utf8_lossy(score)
                        .parse()
                        .ok()
                        .filter(|score: &f64| !score.is_nan())
                };
                ordered_key(
                    ordinal(score.ok_or("ERR min or max is not a float")?) + u64::from(is_after),
                    b"",
                )
            }
            (_, b"-") => return Ok(members::count(set)),
            (_, b"+") => return Ok(set.count()),
            (_, [b'(' | b'[', name @ ..]) => return Ok(cut_by_name(store, set, name, is_after)),
            _ => return Err("ERR min or max not valid string range item".into()),
        };
        Ok(set.seek(store, &key).0)
    }

    fn entries(
        &self,
        store: &Store,
        set: &Collection,
        [from, to]: [&[u8]; 2],
    ) -> Outcome<Range<usize>> {
        let (all, taken) = if self.by == By::Rank {
            (
                members::count(set)..set.count(),
                syntax::ranks([integer(from)?, integer(to)?], members::count(set)),
            )
        } else {
            let (min, max) = if self.is_reverse { (to, from) } else { (from, to) };
            let start = self.cut(store, set, min, false)?;
            let all = start..self.cut(store, set, max, true)?.max(start);
            let [offset, count] = self
                .limit
                .map(|number| usize::try_from(number).unwrap_or(usize::MAX).min(all.len()));
            (all.clone(), offset..all.len().min(offset + count))
        };
        Ok(if self.is_reverse {
            all.end - taken.end..all.end - taken.start
        } else {
            all.start + taken.start..all.start + taken.end
        })
    }
}

/// A binary search that ignores scores, so it works whenever the members are in the order of names.
fn cut_by_name(store: &Store, set: &Collection, name: &[u8], is_after: bool) -> usize {
    let (mut low, mut high) = (members::count(set), set.count());
    let ordinal = |rank| sorted_set::ordinal(split(set.at(store, rank).0).1);
    // If all scores are equal, as they should be, the tree is in the order of names too.
    if high - low > 16
        && let first = ordinal(low)
        && first == ordinal(high - 1)
    {
        let (rank, found) = set.seek(store, &sorted_set::ordered_key(first, name));
        return rank + usize::from(is_after && found.is_some());
    }
    while low < high {
        let middle = low.midpoint(high);
        let (member, _) = split(set.at(store, middle).0);
        if member < name || is_after && member == name {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    low
}

fn select<'a>(
    call: &Call<'_>,
    args: ArgSlice<'a>,
    form: Form,
) -> Outcome<(Open<'a>, Range<usize>, Query)> {
    let (query, set) = (Query::parse(form, &args[3..])?, call.open(args[0], SortedSet));
    // An invalid bound is reported before a wrong type.
    let entries = query.entries(
        call.store(),
        set.as_deref().unwrap_or(&Collection::new(SortedSet)),
        [args[1], args[2]],
    )?;
    Ok((set?, entries, query))
}

/// Writes a member, and its score if wanted. RESP3 nests each pair.
pub(super) fn output(out: &mut Output, (member, score): (&[u8], f64), with_score: bool) {
    if with_score { out.pair(member, &out.double(score), out.is_resp3) } else { out.bulk(member) }
}

fn range(call: &mut Call<'_>, args: Args<'_>, form: Form) -> Outcome {
    let args = &call.operands(args)?[..];
    let (set, entries, query) = select(call, args, form)?;
    call.emit(&set, entries, query.is_reverse, |job, _, (key, _)| {
        output(&mut job.out, split(key), query.with_scores)
    })?;
    Ok(call.job.out.array())
}

fn count(call: &mut Call<'_>, args: Args<'_>, by: By) -> Outcome {
    let args = &call.operands(args)?[..];
    Ok(Reply::count(select(call, args, Form::Ascending(by))?.1.len()))
}

fn store_range(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    let (source, entries, _) = select(call, &args[1..], Form::Stored)?;
    let mut target = call.create(args[0], SortedSet);
    call.steps(&mut target, entries, |call, target, rank| {
        let key = members::Key::from(source.at(call.store(), rank).0);
        sorted_set::insert(call.executor.store_mut(), target, &mut call.job.batch, split(&key));
        Ok(())
    })?;
    call.save(&mut target, "zrangestore");
    Ok(Reply::count(members::count(&target)))
}

fn remove(call: &mut Call<'_>, args: Args<'_>, by: By) -> Outcome {
    let args = &call.operands(args)?[..];
    // A paused set still has members that are in the batch for removal, so it cannot be searched.
    let (mut set, entries) = match call.job.is_resumed {
        true => (call.open(args[0], SortedSet)?, 0..0),
        false => select(call, args, Form::Ascending(by)).map(|(set, entries, _)| (set, entries))?,
    };
    // They shift the ranks too, so the steps start at the number of entries after the range.
    let after = set.count() - entries.end;
    let removed = call.steps(&mut set, after..after + entries.len(), |call, set, _| {
        let end = set.count() - call.job.first;
        let ranks = end - (call.job.left.len() + 1)..end;
        let (store, batch) = (call.executor.store_mut(), &mut call.job.batch);
        let removed = sorted_set::remove_some(store, set, batch, ranks);
        call.job.total += removed;
        call.job.left.start += removed - 1;
        Ok(())
    })?;
    call.save(&mut set, call.spec.name);
    Ok(Reply::count(removed))
}
