//! Arguments that several collection types share.

use std::ops::Range;

use crate::kv::dispatch::args::float;
use crate::kv::dispatch::prelude::*;
use crate::kv::state::collection::Kind;

/// Inclusive indexes that may count from the end.
pub fn ranks([start, stop]: [i64; 2], length: usize) -> Range<usize> {
    let length = length as i64;
    let [start, stop] = [start, stop].map(|index| if index < 0 { index + length } else { index });
    let start = start.clamp(0, length);
    start as usize..stop.saturating_add(1).clamp(start, length) as usize
}

/// The optional count of a pop.
pub fn pop_count(rest: ArgSlice<'_>) -> Outcome<Option<usize>> {
    ensure(rest.len() <= 1, SYNTAX)?;
    rest.first()
        .map(|count| at_least(count, 0, "ERR value is out of range, must be positive"))
        .transpose()
}

/// The value of the keyword that `arg` is.
pub fn choice<T: Copy>(arg: &[u8], choices: [(&str, T); 2]) -> Outcome<T> {
    choices.iter().find(|(keyword, _)| is(arg, keyword)).map(|(_, value)| *value).ok_or(SYNTAX)
}

/// Checks and skips the leading timeout, if the command is the blocking variant.
pub fn after_timeout<'a>(call: &Call<'_>, args: ArgSlice<'a>) -> Outcome<ArgSlice<'a>> {
    match call.spec.flags.contains(Flags::BLOCKING) {
        true => timeout_ms(args[0]).map(|_| &args[1..]),
        false => Ok(args),
    }
}

/// `numkeys key... END [COUNT count]`: the keys, the end and the count.
pub fn multi_pop<'a, T: Copy>(
    args: ArgSlice<'a>,
    ends: [(&str, T); 2],
) -> Outcome<(ArgSlice<'a>, T, usize)> {
    let count = at_least(args[0], 1, "ERR numkeys should be greater than 0")?;
    let (keys, mut rest) = args[1..].split_at_checked(count).ok_or(SYNTAX)?;
    let end = choice(operand(&mut rest)?, ends)?;
    match rest {
        [] => Ok((keys, end, 1)),
        [option, count] if is(option, "count") => {
            Ok((keys, end, at_least(count, 1, "ERR count should be greater than 0")?))
        }
        _ => Err(SYNTAX),
    }
}

/// A timeout in seconds, as milliseconds.
pub fn timeout_ms(word: &[u8]) -> Outcome<u64> {
    let ms = float(word).ok_or("ERR timeout is not a float or out of range")? * 1000.0;
    ensure(ms >= 0.0, "ERR timeout is negative")?;
    ensure(ms < i64::MAX as f64, "ERR timeout is out of range")?;
    Ok(ms.ceil() as u64)
}

/// Opens the first of `keys` that exists. Fails at a key of another type before it.
pub fn first_non_empty<'a>(
    call: &Call<'_>,
    keys: ArgSlice<'a>,
    kind: Kind,
) -> Outcome<Option<Open<'a>>> {
    keys.iter()
        .map(|key| call.open(key, kind))
        .find(|open| !matches!(open, Ok(open) if open.count() == 0))
        .transpose()
}
