//! What hashes, sets and sorted sets share. A member's entry is keyed by a 31-bit hash of its name
//! and the name, so the hash is a scan cursor that stays valid on every node.

use std::collections::BTreeMap;

use byteorder::ByteOrder as _;
use raftkv_base::limits;
use raftkv_commands::{Kind, glob};
use raftkv_proto::integer::parse_integer;
use smallvec::SmallVec;

use super::sorted_set;
use crate::dispatch::Output;
use crate::dispatch::prelude::*;
use crate::state::collection::{Collection, Pair};
use crate::state::order;
pub(crate) use crate::state::order::name;
use crate::state::order::{ELEMENT_BYTES, Order};
use crate::state::store::Store;

/// A collection up to this size that has no [`Order`] is listed sorted by name.
const SMALL: usize = order::MEMBERS;

/// The top bit stays clear, so that a sorted set's ordered keys come after all member keys.
const HASH_BITS: u32 = 31;

/// The key of an entry. One with a usual name, such as a UUID, needs no allocation.
pub(crate) type Key = SmallVec<u8, 48>;

/// A member's entry key: the hash of its name, big-endian, and the name.
pub(crate) fn key(name: &[u8]) -> Key {
    let hash = xxhash_rust::xxh3::xxh3_64(name) as u32 >> (u32::BITS - HASH_BITS);
    let mut key = Key::inline(hash.to_be_bytes());
    key.extend_from_slice_copy(name);
    key
}

/// The number of members, including a hash's expired fields. A sorted set has two entries for each.
pub(crate) fn count(tree: &Collection) -> usize {
    if tree.kind == Kind::SortedSet { tree.count() / 2 } else { tree.stored_fields() }
}

/// What a lookup returns for an entry's value.
fn value(out: &Output, kind: Kind, found: Option<&[u8]>) -> Reply {
    match (kind, found) {
        (Kind::Set, _) => Reply::Integer(found.is_some().into()),
        (_, None) => Reply::Nil,
        (Kind::SortedSet, Some(score)) => out.double(sorted_set::decode(score)),
        (_, Some(value)) => Reply::bulk(value),
    }
}

/// `HGET`, `SISMEMBER` and `ZSCORE`.
pub(crate) fn get(call: &mut Call<'_>, args: Args<'_>, kind: Kind) -> Outcome {
    let args = &call.operands(args)?[..];
    let reply =
        value(&call.job.out, kind, call.open(args[0], kind)?.get_live(call.store(), &key(args[1])));
    call.store().work().add(reply.held_bytes());
    Ok(reply)
}

/// `HMGET`, `SMISMEMBER` and `ZMSCORE`.
pub(crate) fn get_many(call: &mut Call<'_>, args: Args<'_>, kind: Kind) -> Outcome {
    let args = &call.operands(args)?[..];
    call.steps(&mut call.open(args[0], kind)?, 1..args.len(), |call, tree, at| {
        let (store, out) = call.io();
        match tree.get_live(store, &key(args[at])) {
            Some(found) if kind == Kind::Hash => {
                store.work().add(found.len());
                out.bulk(found);
            }
            found => out.push(&value(out, kind, found)),
        }
        out.check_size(store)
    })?;
    Ok(call.job.out.array())
}

/// `HDEL`, `SREM` and `ZREM`.
pub(crate) fn remove(call: &mut Call<'_>, args: Args<'_>, kind: Kind) -> Outcome {
    let args = &call.operands(args)?[..];
    let mut tree = call.open(args[0], kind)?;
    let removed = call.change_each(&mut tree, &args[1..], |store, tree, name| match kind {
        Kind::SortedSet => sorted_set::remove(store, tree, name),
        _ => tree.remove_field(store, &key(name)),
    })?;
    call.save(&mut tree, call.spec.name);
    Ok(Reply::count(removed))
}

/// The live members of a small collection, in the order in which they are listed.
fn small_listing<'a>(store: &'a Store, tree: &'a Collection) -> Option<Vec<Pair<'a>>> {
    let mut entries = tree.ordered_members(store).or_else(|| {
        let is_sorted = count(tree) <= SMALL && tree.order == Order::None;
        let members = is_sorted.then(|| tree.iter(store, 0..count(tree), false))?;
        let mut entries: Vec<_> = members.collect();
        match tree.kind {
            Kind::SortedSet => entries.sort_unstable_by_key(|(key, score)| (*score, name(key))),
            _ => entries.sort_by_cached_key(|(key, _)| (parse_integer(name(key)), name(key))),
        }
        Some(entries)
    })?;
    entries.retain(|(key, _)| !tree.is_expired(store, key));
    Some(entries)
}

/// The listing of a collection that Redis would store as one array, and so scan in one call.
pub(crate) fn compact_listing<'a>(store: &'a Store, tree: &'a Collection) -> Option<Vec<Pair<'a>>> {
    let is_short = |(key, value): &Pair<'_>| name(key).len().max(value.len()) <= ELEMENT_BYTES;
    small_listing(store, tree).filter(|entries| entries.iter().all(is_short))
}

/// Outputs all names and values.
pub(crate) fn list(
    call: &mut Call<'_>,
    tree: &Collection,
    visit: impl Fn(&mut Output, Pair<'_>),
) -> Outcome<()> {
    let (store, job) = (call.executor.store(), &mut call.job);
    if let Some(entries) = small_listing(store, tree) {
        for (key, value) in entries.into_iter().skip(job.total) {
            visit(&mut job.out, (name(key), value));
            job.total += 1;
            job.out.check_size(store)?;
            // Each slice sorts the members again, so only a large reply is worth a pause.
            if job.out.is_full() && call.executor.is_spent() {
                return Err(Stop::Pause);
            }
        }
        return Ok(());
    }
    if tree.has_expired_fields(store) {
        let each = call.each(0..count(tree), |call, rank| {
            let (store, out) = call.io();
            let (key, value) = tree.at(store, rank);
            if !tree.is_expired(store, key) {
                visit(out, (name(key), value));
            }
            out.check_size(store)
        });
        return each.map(drop);
    }
    call.emit(tree, 0..count(tree), false, |job, _, (key, value)| {
        visit(&mut job.out, (name(key), value))
    })
}

/// `HSCAN`, `SSCAN` and `ZSCAN`. A page never ends between two members with the same hash.
pub(crate) fn scan(call: &mut Call<'_>, args: Args<'_>, kind: Kind) -> Outcome {
    let args = &call.operands(args)?[..];
    let cursor: u64 =
        String::from_utf8_lossy(args[1]).parse().or(Err(CommandError::InvalidCursor))?;
    let tree = call.open(args[0], kind)?;
    let (mut pattern, mut limit, mut with_values, mut rest) =
        (&b"*"[..], 10, kind != Kind::Set, &args[2..]);
    while let Some(option) = rest.split_off_first().filter(|_| count(&tree) > 0) {
        match &option.to_ascii_lowercase()[..] {
            b"match" => pattern = operand(&mut rest)?,
            b"count" => limit = integer(operand(&mut rest)?)?,
            b"novalues" if kind == Kind::Hash => with_values = false,
            b"noscores"
                if kind == Kind::SortedSet && call.store().command_set().has_redis_8_options() =>
            {
                with_values = false
            }
            _ => return Err(SYNTAX),
        }
        ensure(limit > 0, SYNTAX)?;
    }
    glob::check([pattern].into_iter())?;
    let (store, out) = call.io();
    // A session keeps the reply of a logged scan, so it may change only with the command set.
    let is_like_redis = store.command_set().keeps_compact_order();
    let is_one_page = !is_like_redis && count(&tree) <= SMALL;
    let limit = if is_one_page { SMALL } else { limits::SCAN_KEYS.min(limit as usize) };
    let (mut next, mut previous, mut steps) = (0, 0, 0);
    let visit = |out: &mut Output, steps: &mut usize, (key, found): Pair<'_>| {
        if glob::matches_counted(pattern, name(key), steps) && !tree.is_expired(store, key) {
            out.bulk(name(key));
            if with_values {
                out.push(&value(&Output::default(), kind, Some(found)));
            }
        }
    };
    if let Some(entries) = is_like_redis.then(|| compact_listing(store, &tree)).flatten() {
        entries.into_iter().for_each(|entry| visit(out, &mut steps, entry));
    } else {
        let start = tree.seek(store, &(cursor.min(1 << HASH_BITS) as u32).to_be_bytes()).0;
        for (seen, entry) in tree.iter(store, start..count(&tree), false).enumerate() {
            let hash = byteorder::BigEndian::read_u32(entry.0);
            if std::mem::replace(&mut previous, hash) != hash
                && (seen >= limit || out.is_full() || steps > limits::MATCH_STEPS)
            {
                next = hash;
                break;
            }
            visit(out, &mut steps, entry);
        }
    }
    store.work().add(steps);
    Ok(Reply::Array(vec![Reply::Bulk(next.to_string().into()), out.array()]))
}

/// The progress of [`random`].
#[derive(Default)]
struct Picking {
    /// The ranks of the live fields, if the hash has expired ones.
    live: Vec<usize>,
    /// A Fisher-Yates shuffle that stores only the positions it has changed.
    swaps: BTreeMap<usize, usize>,
}

fn push_pick(out: &mut Output, kind: Kind, (key, found): Pair<'_>, with_value: bool) {
    match with_value {
        true => out.pair(name(key), &value(out, kind, Some(found)), out.is_resp3),
        false => out.bulk(name(key)),
    }
}

/// `key [count [WITH...]]`. A negative count allows repetitions.
pub(crate) fn random(call: &mut Call<'_>, args: Args<'_>, kind: Kind) -> Outcome {
    let args = &call.operands(args)?[..];
    ensure(kind != Kind::Set || args.len() <= 2, SYNTAX)?;
    let wanted = args.get(1).map_or(Ok(1), |count| integer(count))?;
    ensure(
        args.len() <= 2
            || args.len() == 3
                && is(args[2], if kind == Kind::Hash { "withvalues" } else { "withscores" }),
        SYNTAX,
    )?;
    if call.store().command_set().checks_arguments_like_redis() {
        const RANGE: &str = "ERR value is out of range, value must between -9223372036854775807 and 9223372036854775807";
        ensure(wanted > i64::MIN, RANGE)?;
        ensure(args.len() < 3 || wanted <= i64::MAX / 2, "ERR value is out of range")?;
    }
    ensure(wanted > -i64::MAX / 2, "ERR value is out of range")?;
    let mut tree = call.open(args[0], kind)?;
    let expired = tree.expired_fields(call.store());
    let (size, listed) = (count(&tree) - expired, if expired > 0 { count(&tree) } else { 0 });
    let picks = if wanted < 0 && size > 0 { -wanted as usize } else { size.min(wanted as usize) };
    let (store, out) = call.io();
    if store.command_set().keeps_compact_order()
        && args.len() > 1
        && wanted >= size as i64
        && let Some(mut entries) = compact_listing(store, &tree)
    {
        // Redis returns a whole sorted set from the highest score.
        if kind == Kind::SortedSet {
            entries.reverse();
        }
        entries.into_iter().for_each(|entry| push_pick(out, kind, entry, args.len() == 3));
        return Ok(out.array());
    }
    call.steps(&mut tree, 0..listed + picks, |call, tree, step| {
        let Some(step) = step.checked_sub(listed) else {
            if !tree.is_expired(call.store(), tree.at(call.store(), step).0) {
                call.job.state::<Picking>().live.push(step);
            }
            return Ok(());
        };
        let position = if wanted < 0 {
            call.random_below(size)
        } else if picks == size {
            step
        } else {
            let other = step + call.random_below(size - step);
            let Picking { swaps, .. } = call.job.state();
            let displaced = swaps.get(&step).copied().unwrap_or(step);
            swaps.insert(other, displaced).unwrap_or(other)
        };
        let rank = if expired > 0 { call.job.state::<Picking>().live[position] } else { position };
        let (store, out) = call.io();
        push_pick(out, kind, tree.at(store, rank), args.len() == 3);
        out.check_size(store)
    })?;
    Ok(if args.len() == 1 { call.job.out.single() } else { call.job.out.array() })
}
