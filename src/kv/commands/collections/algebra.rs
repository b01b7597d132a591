//! Unions, intersections and differences of sets and sorted sets.

use std::cell::OnceCell;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use Delivery::{Counted, Returned, Stored};
use Operation::{Difference, Intersection, Union};
use raftkv_base::limits;
use raftkv_commands::Kind;
use raftkv_commands::Kind::{Set, SortedSet};
use raftkv_commands::args::float;
use raftkv_proto::integer::parse_integer;

use super::members::Key;
use super::{members, sorted_ranges, sorted_set};
use crate::dispatch::Job;
use crate::dispatch::prelude::*;
use crate::state::collection::{Collection, Pair, Run};
use crate::state::order::Order;

pub(crate) const HANDLERS: &[Handler] = &[
    Handler::data("sunion", |call, args| combine(call, args, Union, Returned)),
    Handler::data("sunionstore", |call, args| combine(call, args, Union, Stored)),
    Handler::data("sinter", |call, args| combine(call, args, Intersection, Returned)),
    Handler::data("sinterstore", |call, args| combine(call, args, Intersection, Stored)),
    Handler::data("sdiff", |call, args| combine(call, args, Difference, Returned)),
    Handler::data("sdiffstore", |call, args| combine(call, args, Difference, Stored)),
    Handler::data("sintercard", |call, args| combine(call, args, Intersection, Counted)),
    Handler::data("zunion", |call, args| combine(call, args, Union, Returned)),
    Handler::data("zunionstore", |call, args| combine(call, args, Union, Stored)),
    Handler::data("zinter", |call, args| combine(call, args, Intersection, Returned)),
    Handler::data("zinterstore", |call, args| combine(call, args, Intersection, Stored)),
    Handler::data("zdiff", |call, args| combine(call, args, Difference, Returned)),
    Handler::data("zdiffstore", |call, args| combine(call, args, Difference, Stored)),
    Handler::data("zintercard", |call, args| combine(call, args, Intersection, Counted)),
];

/// Whether the sets are so small that their union can have an order.
fn is_small(sets: &[Open<'_>]) -> bool {
    sets.iter().all(|set| set.count() == 0 || set.order.is_kept()) && sets.len() <= ORDERED_INPUTS
}

fn number(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

/// From this many inputs on, merging them can beat looking each member up in all the others.
const MERGED_INPUTS: usize = 4;
/// Up to this many small sets are not merged, because a merge loses their order.
const ORDERED_INPUTS: usize = 16;

#[derive(Clone, Copy, PartialEq)]
enum Operation {
    Union,
    Intersection,
    Difference,
}

/// What becomes of the result.
#[derive(Clone, Copy, PartialEq)]
enum Delivery {
    Returned,
    Stored,
    Counted,
}

#[derive(Default)]
struct Progress {
    /// In a merge: the next member of each set, with the set's number and the member's rank.
    cursors: BTreeSet<(Vec<u8>, usize, usize)>,
    /// The ordered keys of a sorted result that is to be returned.
    sorted: BTreeSet<members::Key>,
    /// The last members of a stored set, which are not in it yet.
    tail: Run,
}

/// Outputs the next member of a small set. Integers wait in `sorted` until another member comes.
fn output_ordered(job: &mut Job, member: &[u8]) {
    let has_begun = job.out.count > 0;
    let Progress { sorted, .. } = job.state();
    if let Some(value) = parse_integer(member).filter(|_| !has_begun) {
        sorted.insert(sorted_set::ordered_key(value.abs_diff(i64::MIN), member));
        return;
    }
    std::mem::take(sorted).iter().for_each(|key| job.out.bulk(sorted_set::split(key).0));
    job.out.bulk(member);
}

/// Appends [`Progress::tail`] to the result.
fn flush_tail(call: &mut Call<'_>, target: &mut Collection) {
    let tail = std::mem::take(&mut call.job.state::<Progress>().tail);
    if tail.count() > 0 {
        target.insert_run(call.store_mut(), target.count(), tail);
    }
}

/// Adds a member to a stored set. If it `is_last` in the order of keys, it can join a run.
fn store_member(call: &mut Call<'_>, target: &mut Collection, key: &[u8], is_last: bool) {
    let store = call.executor.store();
    if is_last && target.order == Order::Outgrown {
        if call.job.state::<Progress>().tail.push(store, (key, b"")) {
            flush_tail(call, target);
        }
    } else {
        flush_tail(call, target);
        call.job.batch.put(call.executor.store_mut(), target, (key, b""));
    }
}

/// One key of the command. A key can be given several times.
struct Source {
    /// An index into [`Plan::sets`].
    set: usize,
    weight: f64,
    /// With `AGGREGATE COUNT`, every member has the score 1, as in a plain set.
    ignores_scores: bool,
}

impl Source {
    fn weigh(&self, value: &[u8]) -> f64 {
        self.weight
            * if value.is_empty() || self.ignores_scores { 1.0 } else { sorted_set::decode(value) }
    }
}

struct Plan<'a> {
    operation: Operation,
    /// Each key is opened once.
    sets: Vec<Open<'a>>,
    /// For each of the sets that has an order, its ranks in that order. They are read in it, so
    /// that the result has Redis's order.
    listings: Vec<OnceCell<Option<Vec<u16>>>>,
    /// In the order in which their scores are aggregated.
    sources: Vec<Source>,
    aggregate: fn(f64, f64) -> f64,
    with_scores: bool,
    limit: usize,
}

impl<'a> Plan<'a> {
    /// Splits the arguments into the source keys and the options.
    fn keys(
        call: &Call<'_>,
        args: ArgSlice<'a>,
        delivery: Delivery,
    ) -> Outcome<(ArgSlice<'a>, ArgSlice<'a>)> {
        let name = call.spec.name;
        match (call.spec.kind, delivery) {
            (Some(Set), Counted) => {
                let count = at_least(args[0], 1, "ERR numkeys should be greater than 0")?;
                let split = args[1..].split_at_checked(count);
                Ok(split.ok_or("ERR Number of keys can't be greater than number of args")?)
            }
            (Some(Set), _) => Ok((args, &[])),
            _ => match integer(args[0])? {
                ..1 => Err(format!("ERR at least 1 input key is needed for '{name}' command"))?,
                count => args[1..].split_at_checked(count as usize).ok_or(SYNTAX),
            },
        }
    }

    fn parse(
        call: &Call<'_>,
        args: ArgSlice<'a>,
        kind: Kind,
        operation: Operation,
        delivery: Delivery,
    ) -> Outcome<Plan<'a>> {
        const SUM: fn(f64, f64) -> f64 = |left, right| number(left + right);
        let (keys, mut rest) = Plan::keys(call, args, delivery)?;
        let (mut sets, mut opened, mut sources) = (Vec::new(), BTreeMap::new(), Vec::new());
        for key in keys {
            let set = match opened.entry(*key) {
                Entry::Occupied(set) => *set.get(),
                Entry::Vacant(place) => {
                    sets.push(call.open(key, kind).or_else(|_| call.open(key, Set))?);
                    *place.insert(sets.len() - 1)
                }
            };
            sources.push(Source { set, weight: 1.0, ignores_scores: false });
        }
        let listings = vec![OnceCell::new(); sets.len()];
        let mut plan = Plan {
            operation,
            sets,
            listings,
            sources,
            aggregate: SUM,
            with_scores: false,
            limit: 0,
        };
        let is_difference = operation == Difference;
        let is_weighted = delivery != Counted && !is_difference;
        while let Some(option) = rest.split_off_first() {
            match &option.to_ascii_lowercase()[..] {
                b"weights" if is_weighted && rest.len() >= keys.len() => {
                    for source in &mut plan.sources {
                        source.weight =
                            float(operand(&mut rest)?).ok_or("ERR weight value is not a float")?;
                    }
                }
                b"aggregate" if is_weighted => {
                    let name = operand(&mut rest)?.to_ascii_lowercase();
                    plan.sources.iter_mut().for_each(|it| it.ignores_scores = name == b"count");
                    plan.aggregate = match &name[..] {
                        b"sum" => SUM,
                        b"count" if call.store().command_set().has_redis_8_options() => SUM,
                        b"min" => f64::min,
                        b"max" => f64::max,
                        _ => return Err(SYNTAX),
                    }
                }
                b"withscores" if delivery == Returned => plan.with_scores = true,
                b"limit" if delivery == Counted => {
                    plan.limit = at_least(operand(&mut rest)?, 0, "ERR LIMIT can't be negative")?
                }
                _ => return Err(SYNTAX),
            }
        }
        let Plan { sets, sources, .. } = &mut plan;
        // Redis unites plain sets in the order of the arguments, which a small result shows.
        let keeps_order = kind == Set && operation == Union && is_small(sets);
        if !is_difference && !keeps_order {
            sources.sort_by_key(|source| members::count(&sets[source.set]));
        }
        // Leave out the sources that cannot change the result.
        let (mut is_seen, mut is_first) = (vec![false; sets.len()], true);
        sources.retain(|source| {
            if std::mem::take(&mut is_first) && is_difference {
                return true;
            }
            let is_repeated = std::mem::replace(&mut is_seen[source.set], true);
            let is_needed = !is_repeated || is_weighted && kind == SortedSet;
            is_needed && (sets[source.set].count() > 0 || operation == Intersection)
        });
        Ok(plan)
    }

    fn count(&self, source: &Source) -> usize {
        members::count(&self.sets[source.set])
    }

    /// For each set, the positions of its sources, if a merge is the cheaper way.
    fn merged(&self, call: &Call<'_>) -> Option<Vec<Vec<usize>>> {
        let total: usize = self.sources.iter().map(|source| self.count(source)).sum();
        let is_cheaper = self.sources.len() >= MERGED_INPUTS
            && (total == 0 || !is_small(&self.sets))
            && match self.operation {
                Intersection => false,
                Difference => 4 * total < self.count(&self.sources[0]) * self.sources.len(),
                // A merge finds the members in another order, which gives other pages.
                Union => call.store().command_set().merges_unions(),
            };
        is_cheaper.then(|| {
            let mut positions = vec![Vec::new(); self.sets.len()];
            self.sources.iter().enumerate().for_each(|(at, source)| positions[source.set].push(at));
            positions
        })
    }

    fn advance_cursor(&self, call: &mut Call<'_>, set: usize, rank: usize) {
        if rank < members::count(&self.sets[set]) {
            let key = self.sets[set].at(call.store(), rank).0.to_vec();
            call.job.state::<Progress>().cursors.insert((key, set, rank));
        }
    }

    /// Takes the lowest member of all sets, and returns it with its score if it is in the result.
    /// All sets keep their members in the same order.
    fn merge_next(&self, call: &mut Call<'_>, positions: &[Vec<usize>]) -> Option<(Key, f64)> {
        let (key, ..) = call.job.state::<Progress>().cursors.first()?.clone();
        let mut scores = Vec::new();
        while call.job.state::<Progress>().cursors.first().is_some_and(|(next, ..)| *next == key) {
            let (_, set, rank) = call.job.state::<Progress>().cursors.pop_first()?;
            let (_, value) = self.sets[set].at(call.store(), rank);
            scores.extend(
                positions[set].iter().map(|at| (*at, number(self.sources[*at].weigh(value)))),
            );
            self.advance_cursor(call, set, rank + 1);
        }
        call.store().work().add(scores.len() * limits::PASSED_WORK);
        scores.sort_unstable_by_key(|(at, _)| *at);
        let score = match scores[..] {
            [(0, own)] => own,
            _ if self.operation == Difference => return None,
            _ => scores.iter().map(|(_, score)| *score).reduce(self.aggregate)?,
        };
        Some((Key::from_vec(key), score))
    }

    fn listing(&self, call: &Call<'_>, source: usize) -> Option<&[u16]> {
        let set = self.sources[source].set;
        self.listings[set].get_or_init(|| self.sets[set].ordered_ranks(call.store())).as_deref()
    }

    /// The member at `position` of a source with its final score, unless it is not in the result or
    /// an earlier source of a union has contributed it.
    fn evaluate(&self, call: &Call<'_>, source: usize, position: usize) -> Option<(Key, f64)> {
        let rank = self.listing(call, source).map_or(position, |ranks| ranks[position].into());
        let (key, value) = self.sets[self.sources[source].set].at(call.store(), rank);
        let own = number(self.sources[source].weigh(value));
        let score_in = |other: &Source| {
            self.sets[other.set].get_onward(call.store(), key).map(|value| other.weigh(value))
        };
        let mut later = self.sources[source + 1..].iter().map(score_in);
        let score = match self.operation {
            Intersection => {
                later.try_fold(own, |sum, score| Some((self.aggregate)(sum, score?)))?
            }
            Difference => later.all(|score| score.is_none()).then_some(own)?,
            Union if self.sources[..source].iter().any(|earlier| score_in(earlier).is_some()) => {
                return None;
            }
            Union => later.flatten().map(number).fold(own, self.aggregate),
        };
        Some((Key::from(key), score))
    }
}

fn combine(
    call: &mut Call<'_>,
    args: Args<'_>,
    operation: Operation,
    delivery: Delivery,
) -> Outcome {
    let args = &call.operands(args)?[..];
    let kind = call.spec.kind.expect("it is declared with a type");
    let (stores, counts) = (delivery == Stored, delivery == Counted);
    let plan = Plan::parse(call, &args[usize::from(stores)..], kind, operation, delivery)?;
    let merged = plan.merged(call);
    let is_every_source_read = merged.is_some() || operation == Union;
    let mut starts = vec![0];
    for source in plan.sources.iter().take(if is_every_source_read { usize::MAX } else { 1 }) {
        starts.push(starts[starts.len() - 1] + plan.count(source));
    }
    if let Some(positions) = merged.as_ref().filter(|_| !call.job.is_resumed) {
        let used = (0..positions.len()).filter(|set| !positions[*set].is_empty());
        used.for_each(|set| plan.advance_cursor(call, set, 0));
    }
    let (mut target, inputs) = (call.create(args[0], kind), starts[starts.len() - 1]);
    // Redis builds a union or a difference as a new set, which sorts its leading integers. A stored
    // intersection has the order of the smallest set, unless only integers remain.
    let sorts_integers = operation != Intersection && is_small(&plan.sets);
    let first_order = plan.sources.first().map(|source| plan.sets[source.set].order);
    let copies_order = (kind, operation, stores) == (Set, Intersection, true)
        && first_order == Some(Order::Positions);
    if copies_order && !call.job.is_resumed {
        target.order = Order::Positions;
    }
    // The steps after the inputs output a sorted result.
    let count = call.steps(&mut target, 0..usize::MAX, |call, target, step| {
        if step >= inputs {
            flush_tail(call, target);
            let next = call.job.state::<Progress>().sorted.pop_first();
            call.stop_if(next.is_none());
            next.inspect(|key| {
                sorted_ranges::output(&mut call.job.out, sorted_set::split(key), plan.with_scores)
            });
            return call.job.out.check_size(call.store());
        }
        let (next, is_last) = match &merged {
            Some(positions) => (plan.merge_next(call, positions), true),
            None => {
                let source = starts.partition_point(|start| *start <= step) - 1;
                let is_last = source == 0 && plan.listing(call, source).is_none();
                (plan.evaluate(call, source, step - starts[source]), is_last)
            }
        };
        if merged.is_some() && call.job.state::<Progress>().cursors.is_empty() {
            call.job.left.start = inputs;
        }
        let Some((key, score)) = next else {
            return Ok(());
        };
        let member = members::name(&key);
        call.job.total += 1;
        match (kind, stores) {
            _ if counts => call.stop_if(call.job.total == plan.limit),
            (Set, true) => store_member(call, target, &key, is_last),
            (Set, false) if sorts_integers => output_ordered(&mut call.job, member),
            (Set, false) => call.job.out.bulk(member),
            (_, true) => {
                let (store, batch) = (call.executor.store_mut(), &mut call.job.batch);
                sorted_set::insert(store, target, batch, (member, score))
            }
            (_, false) => {
                call.reserve(member.len())?;
                call.job
                    .state::<Progress>()
                    .sorted
                    .insert(sorted_set::ordered_key(sorted_set::ordinal(score), member));
            }
        }
        call.job.out.check_size(call.store())
    })?;
    let is_integer = |(key, _): Pair<'_>| parse_integer(members::name(key)).is_some();
    if copies_order && target.iter(call.store(), 0..count, false).all(is_integer) {
        target.order = Order::Numeric;
    }
    if stores {
        call.save(&mut target, call.spec.name);
    }
    Ok(if stores || counts {
        Reply::count(count)
    } else if kind == Set {
        call.job.out.set()
    } else {
        call.job.out.array()
    })
}
