//! Arguments that several collection types share.

use std::ops::Range;

use crate::kv::commands::call::{
    Call, Open, Outcome, SYNTAX, Words, at_least, ensure, is, operand,
};
use crate::kv::commands::{Access, Keys, Target, Visitor};
use crate::kv::state::collection::Kind;
use crate::proto::args::Args;
use crate::proto::integer::parse_integer;

pub const UPDATES: Keys = Keys::one(&["RW", "access", "update"]);
pub const BLIND: Keys = Keys::one(&["RW", "delete"]);
pub const MOVES: Keys = Keys::two(&["RW", "access", "delete"], &["RW", "insert"]);
pub const POPS: Keys = Keys { last: -2, ..Keys::all(1, &["RW", "access", "delete"]) };

/// Visits the keys that follow a `numkeys` argument at `AT`.
pub fn counted_keys<'a, const AT: usize, const WRITES: bool>(
    args: Args<'a>,
    visit: &mut Visitor<'a, '_>,
) {
    let count = args.get(AT).and_then(parse_integer).unwrap_or(0).max(0) as usize;
    for key in args.iter().skip(AT + 1).take(count) {
        visit(Target::Key(key), if WRITES { Access::ReadWrite } else { Access::Read });
    }
}

pub fn float(word: &[u8]) -> Option<f64> {
    let value: f64 = str::from_utf8(word).ok()?.parse().ok()?;
    (value.is_finite() || value.is_infinite() && !word.iter().any(u8::is_ascii_digit))
        .then_some(value)
}

/// Inclusive indexes that may count from the end.
pub fn ranks([start, stop]: [i64; 2], length: usize) -> Range<usize> {
    let length = length as i64;
    let [start, stop] = [start, stop].map(|index| if index < 0 { index + length } else { index });
    let start = start.clamp(0, length);
    start as usize..stop.saturating_add(1).clamp(start, length) as usize
}

/// The optional count of a pop.
pub fn pop_count(rest: Words<'_>) -> Outcome<Option<usize>> {
    ensure(rest.len() <= 1, SYNTAX)?;
    rest.first()
        .map(|count| at_least(count, 0, "ERR value is out of range, must be positive"))
        .transpose()
}

/// Whether `word` is the second of two choices.
pub fn choice(word: &[u8], names: [&str; 2]) -> Outcome<bool> {
    names.iter().position(|name| is(word, name)).map(|at| at == 1).ok_or(SYNTAX)
}

/// `numkeys key... END [COUNT count]`: the keys, whether it is the second end, and the count.
pub fn multi_pop<'a>(args: Words<'a>, ends: [&str; 2]) -> Outcome<(Words<'a>, bool, usize)> {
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

pub fn first_non_empty<'a>(
    call: &Call<'_, '_>,
    keys: Words<'a>,
    kind: Kind,
) -> Outcome<Option<Open<'a>>> {
    keys.iter()
        .map(|key| call.open(key, kind))
        .find(|open| !matches!(open, Ok(open) if open.count() == 0))
        .transpose()
}
