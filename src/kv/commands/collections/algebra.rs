//! Unions, intersections and differences of sets and sorted sets.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use super::syntax::{counted_keys, float};
use super::{members, sorted_ranges, sorted_set};
use crate::kv::commands::call::{
    Call, Open, Outcome, SYNTAX, Words, at_least, grow, integer, operand, read,
};
use crate::kv::commands::{Access, Keys, Spec, Target, Visitor};
use crate::kv::state::collection::Kind;
use crate::kv::state::collection::Kind::{Set, SortedSet};
use crate::limits;
use crate::proto::args::Args;
use crate::proto::reply::Reply;
use crate::types::CommandSet;

const SOURCES: Keys = Keys::all(1, &["RO", "access"]);

pub(in crate::kv) const COMMANDS: &[Spec] = &[
    read("sunion", 196, -2, combine).of(Set).keys(SOURCES).doc(
        "key [key ...]",
        "Get the union of sets",
        "A set.",
    ),
    grow("sunionstore", 197, -3, combine).of(Set).keys(SOURCES).targets(stored_sets).doc(
        "destination key [key ...]",
        "Store the union of sets",
        "The number stored.",
    ),
    read("sinter", 198, -2, combine).of(Set).keys(SOURCES).doc(
        "key [key ...]",
        "Get the intersection of sets",
        "A set.",
    ),
    grow("sinterstore", 199, -3, combine).of(Set).keys(SOURCES).targets(stored_sets).doc(
        "destination key [key ...]",
        "Store the intersection of sets",
        "The number stored.",
    ),
    read("sdiff", 200, -2, combine).of(Set).keys(SOURCES).doc(
        "key [key ...]",
        "Get the difference of sets",
        "A set.",
    ),
    grow("sdiffstore", 201, -3, combine).of(Set).keys(SOURCES).targets(stored_sets).doc(
        "destination key [key ...]",
        "Store the difference of sets",
        "The number stored.",
    ),
    read("sintercard", 202, -3, combine)
        .of(Set)
        .keys(Keys::NONE)
        .targets(counted_keys::<1, false>)
        .doc("numkeys key [key ...] [LIMIT limit]", "Count the intersection of sets", "The count."),
    read("zunion", 203, -3, combine)
        .of(SortedSet)
        .keys(Keys::NONE)
        .targets(counted_keys::<1, false>)
        .doc(
            "numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE SUM|MIN|MAX] \
             [WITHSCORES]",
            "Get the union of sorted sets",
            "An array.",
        ),
    grow("zunionstore", 204, -4, combine).of(SortedSet).targets(stored_sorted_sets).doc(
        "destination numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE \
             SUM|MIN|MAX]",
        "Store the union of sorted sets",
        "The number stored.",
    ),
    read("zinter", 205, -3, combine)
        .of(SortedSet)
        .keys(Keys::NONE)
        .targets(counted_keys::<1, false>)
        .doc(
            "numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE SUM|MIN|MAX] \
             [WITHSCORES]",
            "Get the intersection of sorted sets",
            "An array.",
        ),
    grow("zinterstore", 206, -4, combine).of(SortedSet).targets(stored_sorted_sets).doc(
        "destination numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE \
             SUM|MIN|MAX]",
        "Store the intersection of sorted sets",
        "The number stored.",
    ),
    read("zdiff", 207, -3, combine)
        .of(SortedSet)
        .keys(Keys::NONE)
        .targets(counted_keys::<1, false>)
        .doc(
            "numkeys key [key ...] [WITHSCORES]",
            "Get the difference of sorted sets",
            "An array.",
        ),
    grow("zdiffstore", 208, -4, combine).of(SortedSet).targets(stored_sorted_sets).doc(
        "destination numkeys key [key ...]",
        "Store the difference of sorted sets",
        "The number stored.",
    ),
    read("zintercard", 209, -3, combine)
        .of(SortedSet)
        .keys(Keys::NONE)
        .targets(counted_keys::<1, false>)
        .doc(
            "numkeys key [key ...] [LIMIT limit]",
            "Count the intersection of sorted sets",
            "The count.",
        ),
];

fn stored_sets<'a>(args: Args<'a>, visit: &mut Visitor<'a, '_>) {
    for (at, key) in args.iter().enumerate().skip(1) {
        visit(Target::Key(key), if at == 1 { Access::Write } else { Access::Read });
    }
}

fn stored_sorted_sets<'a>(args: Args<'a>, visit: &mut Visitor<'a, '_>) {
    visit(Target::Key(args.get(1).unwrap_or_default()), Access::Write);
    counted_keys::<2, false>(args, visit);
}

fn number(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

/// From this many inputs on, merging them can beat looking each member up in all the others.
const MERGED_INPUTS: usize = 4;

/// One key of the command. A key can be given several times.
struct Source {
    /// An index into [`Plan::sets`].
    set: usize,
    weight: f64,
}

impl Source {
    fn weigh(&self, value: &[u8]) -> f64 {
        self.weight * if value.is_empty() { 1.0 } else { sorted_set::decode(value) }
    }
}

struct Plan<'a> {
    /// Each key is opened once, because that copies its root.
    sets: Vec<Open<'a>>,
    /// In the order in which their scores are aggregated.
    sources: Vec<Source>,
    aggregate: fn(f64, f64) -> f64,
    with_scores: bool,
    limit: usize,
}

impl<'a> Plan<'a> {
    fn keys(name: &str, args: Words<'a>) -> Outcome<(Words<'a>, Words<'a>)> {
        if name == "sintercard" {
            let count = at_least(args[0], 1, "ERR numkeys should be greater than 0")?;
            return Ok(args[1..]
                .split_at_checked(count)
                .ok_or("ERR Number of keys can't be greater than number of args")?);
        }
        if name.starts_with('s') {
            return Ok((args, &[]));
        }
        match integer(args[0])? {
            ..1 => Err(format!("ERR at least 1 input key is needed for '{name}' command").into()),
            count => args[1..].split_at_checked(count as usize).ok_or(SYNTAX),
        }
    }

    fn parse(call: &Call<'_, '_>, args: Words<'a>, kind: Kind) -> Outcome<Plan<'a>> {
        const SUM: fn(f64, f64) -> f64 = |left, right| number(left + right);
        let (keys, mut rest) = Plan::keys(call.name, args)?;
        let (mut sets, mut opened, mut sources) = (Vec::new(), BTreeMap::new(), Vec::new());
        for key in keys {
            let set = match opened.entry(*key) {
                Entry::Occupied(set) => *set.get(),
                Entry::Vacant(place) => {
                    sets.push(call.open(key, kind).or_else(|_| call.open(key, Set))?);
                    *place.insert(sets.len() - 1)
                }
            };
            sources.push(Source { set, weight: 1.0 });
        }
        let mut plan = Plan { sets, sources, aggregate: SUM, with_scores: false, limit: 0 };
        let counts = call.name.ends_with("card");
        let is_weighted = !counts && !call.name.contains("diff");
        while let Some(option) = rest.split_off_first() {
            match &option.to_ascii_lowercase()[..] {
                b"weights" if is_weighted && rest.len() >= keys.len() => {
                    for source in &mut plan.sources {
                        source.weight =
                            float(operand(&mut rest)?).ok_or("ERR weight value is not a float")?;
                    }
                }
                b"aggregate" if is_weighted => {
                    plan.aggregate = match &operand(&mut rest)?.to_ascii_lowercase()[..] {
                        b"sum" => SUM,
                        b"min" => f64::min,
                        b"max" => f64::max,
                        _ => return Err(SYNTAX),
                    }
                }
                b"withscores" if !counts && !call.name.ends_with("store") => {
                    plan.with_scores = true
                }
                b"limit" if counts => {
                    plan.limit = at_least(operand(&mut rest)?, 0, "ERR LIMIT can't be negative")?
                }
                _ => return Err(SYNTAX),
            }
        }
        let Plan { sets, sources, .. } = &mut plan;
        let is_difference = call.name.contains("diff");
        if !is_difference {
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
            is_needed && (sets[source.set].count() > 0 || call.name.contains("inter"))
        });
        Ok(plan)
    }

    fn count(&self, source: &Source) -> usize {
        members::count(&self.sets[source.set])
    }

    /// For each set, the positions of its sources, if a merge is the cheaper way.
    fn merged(&self, call: &Call<'_, '_>) -> Option<Vec<Vec<usize>>> {
        let total: usize = self.sources.iter().map(|source| self.count(source)).sum();
        let is_cheaper = self.sources.len() >= MERGED_INPUTS
            && match &call.name[1..5] {
                "inte" => false,
                "diff" => 4 * total < self.count(&self.sources[0]) * self.sources.len(),
                // A merge finds the members in another order, which gives other pages.
                _ => call.store().command_set() >= CommandSet::FOURTH,
            };
        is_cheaper.then(|| {
            let mut positions = vec![Vec::new(); self.sets.len()];
            self.sources.iter().enumerate().for_each(|(at, source)| positions[source.set].push(at));
            positions
        })
    }

    fn advance_cursor(&self, call: &mut Call<'_, '_>, set: usize, rank: usize) {
        if rank < members::count(&self.sets[set]) {
            let key = self.sets[set].at(call.store(), rank).0.to_vec();
            call.job.cursors.insert((key, set, rank));
        }
    }

    /// Takes the lowest member of all sets, and returns it with its score if it is in the result. All
    /// sets keep their members in the same order.
    fn merge_next(
        &self,
        call: &mut Call<'_, '_>,
        positions: &[Vec<usize>],
    ) -> Option<(Vec<u8>, f64)> {
        let (key, ..) = call.job.cursors.first()?.clone();
        let mut scores = Vec::new();
        while call.job.cursors.first().is_some_and(|(next, ..)| *next == key) {
            let (_, set, rank) = call.job.cursors.pop_first()?;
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
            _ if call.name.contains("diff") => return None,
            _ => scores.iter().map(|(_, score)| *score).reduce(self.aggregate)?,
        };
        Some((key, score))
    }

    /// The member at `rank` of a source with its final score, unless it is not in the result or an
    /// earlier source of a union has contributed it.
    fn evaluate(&self, call: &Call<'_, '_>, source: usize, rank: usize) -> Option<(Vec<u8>, f64)> {
        let (key, value) = self.sets[self.sources[source].set].at(call.store(), rank);
        let own = number(self.sources[source].weigh(value));
        let score_in = |other: &Source| {
            self.sets[other.set].get(call.store(), key).map(|value| other.weigh(value))
        };
        let mut later = self.sources[source + 1..].iter().map(score_in);
        let score = match &call.name[1..5] {
            "inte" => later.try_fold(own, |sum, score| Some((self.aggregate)(sum, score?)))?,
            "diff" => later.all(|score| score.is_none()).then_some(own)?,
            _ if self.sources[..source].iter().any(|earlier| score_in(earlier).is_some()) => {
                return None;
            }
            _ => later.flatten().map(number).fold(own, self.aggregate),
        };
        Some((key.to_vec(), score))
    }
}

fn combine(call: &mut Call<'_, '_>, args: Words<'_>) -> Outcome {
    let kind = if call.name.starts_with('z') { SortedSet } else { Set };
    let (stores, counts) = (call.name.ends_with("store"), call.name.ends_with("card"));
    let plan = Plan::parse(call, &args[usize::from(stores)..], kind)?;
    let merged = plan.merged(call);
    let is_every_source_read = merged.is_some() || call.name.contains("union");
    let mut starts = vec![0];
    for source in plan.sources.iter().take(if is_every_source_read { usize::MAX } else { 1 }) {
        starts.push(starts[starts.len() - 1] + plan.count(source));
    }
    if let Some(positions) = merged.as_ref().filter(|_| !call.job.is_resumed) {
        let used = (0..positions.len()).filter(|set| !positions[*set].is_empty());
        used.for_each(|set| plan.advance_cursor(call, set, 0));
    }
    let (mut target, inputs) = (call.create(args[0], kind), starts[starts.len() - 1]);
    // The steps after the inputs output a sorted result.
    let count = call.steps(&mut target, 0..usize::MAX, |call, target, step| {
        if step >= inputs {
            let next = call.job.sorted.pop_first();
            call.stop_if(next.is_none());
            next.inspect(|key| {
                sorted_ranges::output(&mut call.job.out, sorted_set::split(key), plan.with_scores)
            });
            return Ok(call.job.out.check_size()?);
        }
        let next = match &merged {
            Some(positions) => plan.merge_next(call, positions),
            None => {
                let source = starts.partition_point(|start| *start <= step) - 1;
                plan.evaluate(call, source, step - starts[source])
            }
        };
        if merged.is_some() && call.job.cursors.is_empty() {
            call.job.left.start = inputs;
        }
        let Some((key, score)) = next else {
            return Ok(());
        };
        let member = members::name(&key);
        call.job.total += 1;
        match (kind, stores) {
            _ if counts => call.stop_if(call.job.total == plan.limit),
            (Set, true) => _ = target.put(call.store_mut(), &key, b""),
            (Set, false) => call.job.out.bulk(member),
            (_, true) => sorted_set::put(call.store_mut(), target, member, None, score),
            (_, false) => {
                call.reserve(member.len())?;
                call.job.sorted.insert(sorted_set::ordered_key(sorted_set::ordinal(score), member));
            }
        }
        Ok(call.job.out.check_size()?)
    })?;
    if stores {
        call.save(&target, call.name);
    }
    Ok(if stores || counts {
        Reply::count(count)
    } else if kind == Set {
        call.job.out.set()
    } else {
        call.job.out.array()
    })
}
