//! KRANGE and KDEL: raftkv's atomic range read and range delete.
//!
//! A range includes `start` and excludes `end`; an empty `end` means no upper bound. The prefix
//! `user:` is the range from `user:` to `user;` (last byte incremented).

use crate::kv::dispatch::Output;
use crate::kv::dispatch::prelude::*;
use crate::kv::state::store::Item;
use crate::limits::{self, scaled};
use crate::proto::integer::parse_integer;

pub(in crate::kv) const COMMANDS: &[Spec] = &[
    Spec::new("krange", -3, Read(38, SET_1, krange))
        .check(|args| parse_krange(args).map(drop))
        .targets(|args, visit| visit(target(args), Access::Read))
        .doc(
            "start end [LIMIT count] [REV] [VALUES]",
            "Get a range of keys in order, with the store revision",
            "An array of the store revision and the sorted keys from `start` (inclusive) to `end` \
             (exclusive; empty means no upper bound). With VALUES, each item is key, value, \
             revision.",
        )
        .complexity("O(log N + M) with M being the number of keys returned.")
        .errors(
            "`ERR the range has more than 65536 keys: use LIMIT for paging`, `ERR the range's \
             reply exceeds ... MiB: use LIMIT`, `ERR the range has more than 65536 expired keys: \
             repeat in a moment`, `ERR syntax error`",
        )
        .own(),
    Spec::new("kdel", -3, Write(39, SET_1, kdel))
        .marked(Trait::Audited)
        .check(|args| parse_kdel(args).map(drop))
        .targets(|args, visit| visit(target(args), Access::Write))
        .implied(implied_flush)
        .doc(
            "start end [LIMIT count]",
            "Atomically delete a range of keys, or its first LIMIT keys",
            "The number of keys deleted.",
        )
        .complexity("O(log N + M) with M being the number of keys deleted.")
        .errors(
            "`ERR one KDEL deletes at most ... keys: use LIMIT, and repeat`, `ERR the range has \
             more than 65536 expired keys: repeat in a moment`",
        )
        .own(),
];

/// The overhead charged for each reply element, in addition to its payload.
const ITEM_BYTES: usize = 16;

/// The half-open key range `start..end`.
#[derive(Clone, Copy)]
struct Range<'a> {
    start: &'a [u8],
    /// Exclusive. Empty means no upper bound.
    end: &'a [u8],
}

impl Range<'_> {
    fn ends_before(self, key: &[u8]) -> bool {
        !self.end.is_empty() && key >= self.end
    }
}

fn target(args: Args<'_>) -> Target<'_> {
    Target::Range(args.get(1).unwrap_or_default(), args.get(2).unwrap_or_default())
}

/// A range that is not within one prefix can empty the database.
fn implied_flush(args: Args<'_>) -> Option<&'static str> {
    match (args.get(1).unwrap_or_default(), args.get(2).unwrap_or_default()) {
        ([first, ..], end @ [_, ..]) if *first == u8::MAX || *end <= [first + 1][..] => None,
        _ => Some("flushdb"),
    }
}

/// Skips expired keys, and yields an error after more than [`limits::RANGE_DEAD_KEYS`] of them.
fn living<'a>(
    keys: impl Iterator<Item = (&'a [u8], Option<Item<'a>>)>,
) -> impl Iterator<Item = Result<(&'a [u8], Item<'a>), CommandError>> {
    let mut dead = 0;
    keys.filter_map(move |(key, item)| {
        dead += usize::from(item.is_none());
        let is_passed = item.is_none() && dead <= limits::RANGE_DEAD_KEYS;
        (!is_passed).then(|| item.map(|item| (key, item)).ok_or(CommandError::RangeDead))
    })
}

struct KRange<'a> {
    range: Range<'a>,
    limit: Option<usize>,
    backwards: bool,
    values: bool,
}

fn parse_krange(args: Args<'_>) -> Result<KRange<'_>, CommandError> {
    let mut words = args.iter().skip(1);
    let (Some(start), Some(end)) = (words.next(), words.next()) else {
        return Err(CommandError::WrongArity("krange"));
    };
    let range = Range { start, end };
    let mut krange = KRange { range, limit: None, backwards: false, values: false };
    while let Some(word) = words.next() {
        match word.to_ascii_lowercase().as_slice() {
            b"rev" => krange.backwards = true,
            b"values" => krange.values = true,
            b"limit" => krange.limit = Some(limit(words.next())?),
            _ => return Err(CommandError::Syntax),
        }
    }
    Ok(krange)
}

fn limit(word: Option<&[u8]>) -> Result<usize, CommandError> {
    let count = parse_integer(word.ok_or(CommandError::Syntax)?);
    let count = count.and_then(|count| usize::try_from(count).ok());
    count.ok_or(CommandError::NotAnInteger)
}

/// `[revision, [key, ...]]`, or with VALUES `[revision, [[key, value, revision], ...]]`.
fn krange(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let KRange { range, limit, backwards, values } = parse_krange(args)?;
    let forwards = (!backwards).then(|| call.store().walk_from(range.start));
    let downwards = backwards.then(|| call.store().walk_down_from(range.end));
    let items = forwards.into_iter().flatten().chain(downwards.into_iter().flatten());
    let within = items.take_while(|(key, _)| *key >= range.start && !range.ends_before(key));
    let (mut out, mut bytes) = (Output::default(), 0);
    // The first large value does not count, so that a client can page past it.
    let mut admits_large = values && call.store().command_set().has_large_values();
    for next in living(within).take(limit.unwrap_or(usize::MAX)) {
        let (key, item) = next?;
        let cost = if values { 4 * ITEM_BYTES + item.value.len() } else { ITEM_BYTES } + key.len();
        call.store().work().add(cost);
        let is_exempt =
            item.value.len() > scaled(limits::VALUE_BYTES) && std::mem::take(&mut admits_large);
        bytes += if is_exempt { 0 } else { cost };
        if out.count == limits::RANGE_REPLY_KEYS {
            return Err(CommandError::RangeKeys.into());
        }
        if bytes > scaled(limits::RANGE_REPLY_BYTES) {
            return Err(CommandError::RangeReply.into());
        }
        if values {
            out.nested(3, |out| {
                out.bulk(key);
                out.bulk(item.value);
                out.push(&Reply::Integer(item.revision.signed()));
            });
        } else {
            out.bulk(key);
        }
    }
    Ok(Reply::Array(vec![Reply::Integer(call.store().revision().signed()), out.array()]))
}

fn parse_kdel(args: Args<'_>) -> Result<(Range<'_>, Option<usize>), CommandError> {
    let mut words = args.iter().skip(1);
    let (Some(start), Some(end)) = (words.next(), words.next()) else {
        return Err(CommandError::WrongArity("kdel"));
    };
    let limit = match words.next() {
        None => None,
        Some(word) if word.eq_ignore_ascii_case(b"limit") => Some(limit(words.next())?),
        Some(_) => return Err(CommandError::Syntax),
    };
    match (words.next(), limit) {
        (Some(_), _) => Err(CommandError::Syntax),
        (None, Some(limit)) if limit > limits::RANGE_DELETE_KEYS => Err(CommandError::RangeDelete),
        (None, limit) => Ok((Range { start, end }, limit)),
    }
}

fn kdel(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let store = call.store_mut();
    let (range, limit) = parse_kdel(args)?;
    let stored = store.walk_from(range.start);
    let within = stored.take_while(|(key, _)| !range.ends_before(key));
    // Take one key more than the maximum, to detect a range that is too large.
    let found = living(within).take(limit.unwrap_or(limits::RANGE_DELETE_KEYS + 1));
    let (mut names, mut ends) = (Vec::new(), Vec::new());
    for next in found {
        names.extend_from_slice(next?.0);
        ends.push(names.len());
    }
    if ends.len() > limits::RANGE_DELETE_KEYS {
        return Err(CommandError::RangeDelete.into());
    }
    let mut start = 0;
    let keys = ends.iter().map(|end| &names[std::mem::replace(&mut start, *end)..*end]);
    let keys: Vec<&[u8]> = keys.collect();
    for near in keys.chunks(limits::WARMED_KEYS) {
        store.warm(near);
        for key in near {
            store.delete(key);
        }
    }
    Ok(Reply::count(keys.len()))
}
