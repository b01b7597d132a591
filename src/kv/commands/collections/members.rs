//! What hashes, sets and sorted sets share. A member's entry is keyed by a 31-bit hash of its name
//! and the name, so the hash is a scan cursor that stays valid on every node.

use std::collections::BTreeMap;

use byteorder::ByteOrder as _;

use super::sorted_set;
use crate::kv::dispatch::Output;
use crate::kv::dispatch::prelude::*;
use crate::kv::glob;
use crate::kv::state::collection::{Collection, Kind, Pair};
use crate::limits;
use crate::proto::integer::parse_integer;

/// Collections up to this size are scanned in one call and listed in sorted order.
const SMALL: usize = 128;

/// The top bit stays clear, so that a sorted set's ordered keys come after all member keys.
const HASH_BITS: u32 = 31;

/// A member's entry key: the hash of its name, big-endian, and the name.
pub fn key(name: &[u8]) -> Vec<u8> {
    let hash = xxhash_rust::xxh3::xxh3_64(name) as u32 >> (u32::BITS - HASH_BITS);
    [&hash.to_be_bytes(), name].concat()
}

/// The name in an entry key.
pub fn name(key: &[u8]) -> &[u8] {
    &key[size_of::<u32>()..]
}

/// The number of members, including a hash's expired fields. A sorted set has two entries for each.
pub fn count(tree: &Collection) -> usize {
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
pub fn get(call: &mut Call<'_>, args: Args<'_>, kind: Kind) -> Outcome {
    let args = &call.operands(args)?[..];
    let reply =
        value(&call.job.out, kind, call.open(args[0], kind)?.get_live(call.store(), &key(args[1])));
    call.store().work().add(reply.held_bytes());
    Ok(reply)
}

/// `HMGET`, `SMISMEMBER` and `ZMSCORE`.
pub fn get_many(call: &mut Call<'_>, args: Args<'_>, kind: Kind) -> Outcome {
    let args = &call.operands(args)?[..];
    call.steps(&mut call.open(args[0], kind)?, 1..args.len(), |call, tree, at| {
        let (store, out) = call.io();
        out.push(&value(out, kind, tree.get_live(store, &key(args[at]))));
        Ok(out.check_size()?)
    })?;
    Ok(call.job.out.array())
}

/// `HDEL`, `SREM` and `ZREM`.
pub fn remove(call: &mut Call<'_>, args: Args<'_>, kind: Kind) -> Outcome {
    let args = &call.operands(args)?[..];
    let mut tree = call.open(args[0], kind)?;
    let removed = call.change_each(&mut tree, &args[1..], |store, tree, name| match kind {
        Kind::SortedSet => sorted_set::remove(store, tree, name),
        _ => tree.remove_field(store, &key(name)),
    })?;
    call.save(&tree, call.spec.name);
    Ok(Reply::count(removed))
}

/// Outputs all names and values.
pub fn list(
    call: &mut Call<'_>,
    tree: &Collection,
    visit: impl Fn(&mut Output, Pair<'_>),
) -> Outcome<()> {
    if count(tree) > SMALL && tree.has_expired_fields(call.store()) {
        let each = call.each(0..count(tree), |call, rank| {
            let (store, out) = call.io();
            let (key, value) = tree.at(store, rank);
            if !tree.is_expired(store, key) {
                visit(out, (name(key), value));
            }
            Ok(out.check_size()?)
        });
        return each.map(drop);
    }
    if count(tree) > SMALL {
        return call.emit(tree, 0..count(tree), false, |job, _, (key, value)| {
            visit(&mut job.out, (name(key), value))
        });
    }
    let (store, out) = call.io();
    let mut entries: Vec<_> = tree
        .iter(store, 0..count(tree), false)
        .filter(|(key, _)| !tree.is_expired(store, key))
        .map(|(key, value)| (parse_integer(name(key)), name(key), value))
        .collect();
    entries.sort_unstable();
    for (_, name, value) in entries {
        visit(out, (name, value));
        out.check_size()?;
    }
    Ok(())
}

/// `HSCAN`, `SSCAN` and `ZSCAN`. A page never ends between two members with the same hash.
pub fn scan(call: &mut Call<'_>, args: Args<'_>, kind: Kind) -> Outcome {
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
            _ => return Err(SYNTAX),
        }
        ensure(limit > 0, SYNTAX)?;
    }
    glob::check([pattern].into_iter())?;
    let limit = if count(&tree) <= SMALL { SMALL } else { limits::SCAN_KEYS.min(limit as usize) };
    let (store, out) = call.io();
    let start = tree.seek(store, &(cursor.min(1 << HASH_BITS) as u32).to_be_bytes()).0;
    let (mut next, mut previous, mut steps) = (0, 0, 0);
    for (seen, (key, found)) in tree.iter(store, start..count(&tree), false).enumerate() {
        let hash = byteorder::BigEndian::read_u32(key);
        if std::mem::replace(&mut previous, hash) != hash
            && (seen >= limit || out.is_full() || steps > limits::MATCH_STEPS)
        {
            next = hash;
            break;
        }
        if glob::matches_counted(pattern, name(key), &mut steps) && !tree.is_expired(store, key) {
            out.bulk(name(key));
            if with_values {
                out.push(&value(&Output::default(), kind, Some(found)));
            }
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

/// `key [count [WITH...]]`. A negative count allows repetitions.
pub fn random(call: &mut Call<'_>, args: Args<'_>, kind: Kind) -> Outcome {
    let args = &call.operands(args)?[..];
    ensure(kind != Kind::Set || args.len() <= 2, SYNTAX)?;
    let wanted = args.get(1).map_or(Ok(1), |count| integer(count))?;
    ensure(
        args.len() <= 2
            || args.len() == 3
                && is(args[2], if kind == Kind::Hash { "withvalues" } else { "withscores" }),
        SYNTAX,
    )?;
    ensure(wanted > -i64::MAX / 2, "ERR value is out of range")?;
    let mut tree = call.open(args[0], kind)?;
    let expired = tree.expired_fields(call.store());
    let (size, listed) = (count(&tree) - expired, if expired > 0 { count(&tree) } else { 0 });
    let picks = if wanted < 0 && size > 0 { -wanted as usize } else { size.min(wanted as usize) };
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
        let (key, found) = tree.at(store, rank);
        if args.len() == 3 {
            out.pair(name(key), &value(out, kind, Some(found)), out.is_resp3)
        } else {
            out.bulk(name(key))
        }
        Ok(out.check_size()?)
    })?;
    Ok(if args.len() == 1 { call.job.out.single() } else { call.job.out.array() })
}
