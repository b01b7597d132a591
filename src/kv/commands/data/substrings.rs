//! GETRANGE, its alias SUBSTR, and SETRANGE.
//!
//! As in Redis, offsets start at 0 and negative offsets count from the end.

use crate::config::NotifyFlags;
use crate::kv::dispatch::prelude::*;
use crate::limits::{LARGE_VALUE_BYTES, VALUE_BYTES, scaled};
use crate::proto::integer::parse_integer;

pub(in crate::kv) const COMMANDS: &[Spec] = &[
    Spec::new("getrange", 4, Read(29, SET_1, getrange))
        .check(|args| parse_range(args).map(drop))
        .group(Group::String)
        .keys(Keys::READS)
        .doc(
            "key start end",
            "Get a substring of the string stored at a key",
            "The substring, or an empty string if there is none.",
        )
        .complexity("O(N) where N is the length of the returned string.")
        .since("2.4.0")
        .errors(help::NOT_AN_INTEGER),
    Spec::new("substr", 4, Read(30, SET_1, getrange))
        .check(|args| parse_range(args).map(drop))
        .group(Group::String)
        .keys(Keys::READS)
        .doc("key start end", "Get a substring of the string stored at a key", "As GETRANGE.")
        .complexity("O(N) where N is the length of the returned string.")
        .errors(help::NOT_AN_INTEGER),
    Spec::new("setrange", 4, Write(31, SET_1, setrange))
        .check(|args| parse_patch(args, scaled(LARGE_VALUE_BYTES)).map(drop))
        .basic_size_check(|args| parse_patch(args, scaled(VALUE_BYTES)).map(drop))
        .group(Group::String)
        .with(&[Flags::DENYOOM])
        .keys(Keys::one(&["RW", "update"]))
        .notifies("setrange", NotifyFlags::STRING)
        .expansion(|args| {
            Expansion::Padding(
                parse_patch(args, scaled(LARGE_VALUE_BYTES)).map_or(0, |(at, _)| at as u64),
            )
        })
        .doc(
            "key offset value",
            "Overwrite part of a string at key starting at the specified offset",
            "The new length.",
        )
        .complexity("O(N) where N is the length of the value.")
        .since("2.2.0")
        .errors(
            "`ERR offset is out of range`, `ERR string exceeds maximum allowed size \
             (proto-max-bulk-len)`",
        ),
];

/// Resolves `start..=end` against `length` as Redis does: negative positions count from the end,
/// and the range is clamped. Returns `None` if the range is empty.
pub(in crate::kv) fn clamp(
    start: i64,
    end: i64,
    length: usize,
) -> Option<std::ops::RangeInclusive<usize>> {
    let length = i64::try_from(length).ok()?;
    if start < 0 && end < 0 && start > end {
        return None;
    }
    let from_start = |position: i64| match position < 0 {
        true => position.saturating_add(length).max(0),
        false => position,
    };
    let (start, end) = (from_start(start), from_start(end).min(length - 1));
    if start > end {
        return None;
    }
    Some(usize::try_from(start).ok()?..=usize::try_from(end).ok()?)
}

fn parse_range(args: Args<'_>) -> Result<(i64, i64), CommandError> {
    let mut numbers = args.iter().skip(2).map(parse_integer);
    let mut next = || numbers.next().flatten().ok_or(CommandError::NotAnInteger);
    Ok((next()?, next()?))
}

fn getrange(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let (start, end) = parse_range(args)?;
    let store = call.store();
    let value = store.get_part(args.get(1).unwrap_or_default()).map_or(&b""[..], |it| it.value);
    let part = clamp(start, end, value.len()).map_or(&b""[..], |range| &value[range]);
    if store.command_set().has_unbounded_transactions() {
        store.work().add(part.len());
    }
    Ok(Reply::bulk(part))
}

/// Parses the offset and data of SETRANGE. Rejects a write that would end past `max_bytes`,
/// regardless of the key's current value.
fn parse_patch(args: Args<'_>, max_bytes: usize) -> Result<(usize, &[u8]), CommandError> {
    let mut words = args.iter().skip(2);
    let offset = words.next().and_then(parse_integer).ok_or(CommandError::NotAnInteger)?;
    let patch = words.next().ok_or(CommandError::WrongArity("setrange"))?;
    let offset = usize::try_from(offset).map_err(|_| CommandError::OffsetRange)?;
    let fits = offset.checked_add(patch.len()).is_some_and(|end| end <= max_bytes);
    if patch.is_empty() || fits { Ok((offset, patch)) } else { Err(CommandError::ValueTooLong) }
}

fn setrange(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let store = call.store_mut();
    let (offset, patch) = parse_patch(args, scaled(LARGE_VALUE_BYTES))?;
    if !patch.is_empty() {
        sizes::check_string(store, offset + patch.len())?;
    }
    let key = args.get(1).unwrap_or_default();
    let length = store.get_part(key).map_or(0, |item| item.value.len());
    if patch.is_empty() {
        return Ok(Reply::count(length));
    }
    Ok(Reply::count(store.patch(key, offset, patch)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clamp_matches_redis() {
        for (start, end, length, expected) in [
            (0, 3, 11, Some(0..=3)),
            (0, -1, 11, Some(0..=10)),
            (-4, -1, 11, Some(7..=10)),
            (5, 3, 11, None),
            (5, 5000, 11, Some(5..=10)),
            (-5000, 10000, 11, Some(0..=10)),
            (-1, -5, 11, None),
            (0, 0, 0, None),
            (-1, -1, 0, None),
            (i64::MIN, i64::MAX, 3, Some(0..=2)),
            (-1, -100, 0, None),
            (0, -4, 3, Some(0..=0)),
        ] {
            assert_eq!(clamp(start, end, length), expected, "{start} {end} of {length}");
        }
    }
}
