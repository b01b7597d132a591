//! Bit operations: SETBIT, GETBIT, BITCOUNT.
//!
//! As in Redis, bit 0 is the most significant bit of the first byte.

use super::substrings::clamp;
use crate::config::NotifyFlags;
use crate::kv::dispatch::prelude::*;
use crate::limits;
use crate::proto::integer::parse_integer;

pub(in crate::kv) const COMMANDS: &[Spec] = &[
    Spec::new("setbit", 4, Write(32, SET_1, setbit))
        .check(|args| parse_setbit(args).map(drop))
        .group(Group::Bitmap)
        .with(&[Flags::DENYOOM])
        .keys(Keys::UPDATES)
        .notifies("setbit", NotifyFlags::STRING)
        .expansion(|args| Expansion::Padding(bit_offset(args).map_or(0, |at| at as u64 / 8)))
        .doc(
            "key offset value",
            "Sets or clears the bit at offset in the string value stored at key",
            "The previous bit.",
        )
        .complexity("O(N) where N is the length of the value.")
        .since("2.2.0")
        .errors(
            "`ERR bit offset is not an integer or out of range`, `ERR bit is not an integer or out \
             of range`",
        ),
    Spec::new("getbit", 3, Read(33, SET_1, getbit))
        .check(|args| bit_offset(args).map(drop))
        .group(Group::Bitmap)
        .with(&[Flags::FAST])
        .keys(Keys::READS)
        .doc(
            "key offset",
            "Returns the bit value at offset in the string value stored at key",
            "The bit, or 0 past the end of the value.",
        )
        .since("2.2.0")
        .errors("`ERR bit offset is not an integer or out of range`"),
    Spec::new("bitcount", -2, Read(34, SET_1, bitcount))
        .check(|args| parse_span(args).map(drop))
        .group(Group::Bitmap)
        .keys(Keys::READS)
        .doc(
            "key [start end [BYTE | BIT]]",
            "Count set bits in a string",
            "The number of set bits.",
        )
        .complexity("O(N)")
        .since("2.6.0")
        .errors(help::NOT_AN_INTEGER)
        .differs("Arguments are validated first, even if the key does not exist."),
];

/// Parses a bit offset, which must lie within the maximum value size.
fn bit_offset(args: Args<'_>) -> Result<usize, CommandError> {
    args.get(2)
        .and_then(parse_integer)
        .and_then(|offset| usize::try_from(offset).ok())
        .filter(|offset| *offset < limits::VALUE_BYTES * 8)
        .ok_or(CommandError::BitOffset)
}

/// The byte that holds a bit, and the bit's mask in it.
fn place(offset: usize) -> (usize, u8) {
    (offset / 8, 0x80 >> (offset % 8))
}

fn parse_setbit(args: Args<'_>) -> Result<(usize, bool), CommandError> {
    let offset = bit_offset(args)?;
    match args.get(3).and_then(parse_integer) {
        Some(0) => Ok((offset, false)),
        Some(1) => Ok((offset, true)),
        _ => Err(CommandError::BitValue),
    }
}

fn setbit(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let store = call.store_mut();
    let (offset, is_set) = parse_setbit(args)?;
    let key = args.get(1).unwrap_or_default();
    let (byte, mask) = place(offset);
    let value = store.get(key).map_or(&b""[..], |item| item.value);
    let before = value.get(byte).copied().unwrap_or(0);
    let after = if is_set { before | mask } else { before & !mask };
    store.patch(key, byte, &[after]);
    Ok(Reply::Integer(i64::from(before & mask != 0)))
}

fn getbit(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let (byte, mask) = place(bit_offset(args)?);
    let item = call.store().get(args.get(1).unwrap_or_default());
    let is_set = item.and_then(|item| item.value.get(byte)).is_some_and(|byte| byte & mask != 0);
    Ok(Reply::Integer(i64::from(is_set)))
}

/// The range argument of BITCOUNT.
struct Span {
    start: i64,
    end: i64,
    in_bits: bool,
}

fn parse_span(args: Args<'_>) -> Result<Option<Span>, CommandError> {
    let mut words = args.iter().skip(2);
    let Some(start) = words.next() else {
        return Ok(None);
    };
    let end = words.next().ok_or(CommandError::Syntax)?;
    let in_bits = match words.next() {
        None => false,
        Some(unit) if unit.eq_ignore_ascii_case(b"byte") => false,
        Some(unit) if unit.eq_ignore_ascii_case(b"bit") => true,
        Some(_) => return Err(CommandError::Syntax),
    };
    if words.next().is_some() {
        return Err(CommandError::Syntax);
    }
    let number = |text| parse_integer(text).ok_or(CommandError::NotAnInteger);
    Ok(Some(Span { start: number(start)?, end: number(end)?, in_bits }))
}

fn bitcount(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let span = parse_span(args)?;
    let Some(item) = call.store().get(args.get(1).unwrap_or_default()) else {
        return Ok(Reply::Integer(0));
    };
    let Some(span) = span else {
        return Ok(Reply::count(ones(item.value)));
    };
    let length = if span.in_bits { item.value.len() * 8 } else { item.value.len() };
    let Some(range) = clamp(span.start, span.end, length) else {
        return Ok(Reply::Integer(0));
    };
    if !span.in_bits {
        return Ok(Reply::count(ones(&item.value[range])));
    }
    // Count whole bytes, then subtract the bits before the first and after the last.
    let (first, last) = (*range.start(), *range.end());
    let bytes = &item.value[first / 8..=last / 8];
    let before = bytes[0] & !(0xff_u8 >> (first % 8));
    let behind = bytes[bytes.len() - 1] & (0x7f_u8 >> (last % 8));
    let outside = before.count_ones() + behind.count_ones();
    Ok(Reply::count(ones(bytes) - outside as usize))
}

fn ones(bytes: &[u8]) -> usize {
    // Count eight bytes at a time, because a value can be 8 MiB.
    let (words, rest) = bytes.as_chunks();
    let in_words: u64 =
        words.iter().map(|word| u64::from(u64::from_ne_bytes(*word).count_ones())).sum();
    let in_rest: u32 = rest.iter().map(|byte| byte.count_ones()).sum();
    in_words as usize + in_rest as usize
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::kv::state::store::Store;
    use crate::kv::table::run_for_test;

    proptest! {
        #[test]
        fn bitcount_agrees_with_getbit(
            value in prop::collection::vec(any::<u8>(), 0..5),
            start in -45_i64..45,
            end in -45_i64..45,
        ) {
            let mut store = Store::new();
            store.set(b"k", &value, None);
            let bit = |offset: usize| {
                i64::from(run_for_test(&mut store, &format!("GETBIT k {offset}")) == Reply::Integer(1))
            };
            let expected: i64 =
                clamp(start, end, value.len() * 8).into_iter().flatten().map(bit).sum();
            let counted = run_for_test(&mut store, &format!("BITCOUNT k {start} {end} BIT"));
            prop_assert_eq!(counted, Reply::Integer(expected));
        }
    }
}
