//! Helpers with which handlers parse their arguments. They accept what Redis accepts, and fail with
//! its error messages.

use raftkv_base::limits;
use raftkv_proto::args::{Args, push_arg};
use raftkv_proto::integer::parse_integer;

use super::{Access, Outcome, SYNTAX, Stop, Target, Visitor};
use crate::error::CommandError;

/// Arguments that can be indexed.
pub type ArgSlice<'a> = &'a [&'a [u8]];

/// Whether an argument is this keyword, in any case.
pub fn is(arg: &[u8], keyword: &str) -> bool {
    arg.eq_ignore_ascii_case(keyword.as_bytes())
}

/// Fails with `error` unless the condition holds.
pub fn ensure(holds: bool, error: impl Into<Stop>) -> Outcome<()> {
    if holds { Ok(()) } else { Err(error.into()) }
}

/// Parses a 64-bit integer, or fails with Redis's usual error.
pub fn integer(arg: &[u8]) -> Outcome<i64> {
    Ok(parse_integer(arg).ok_or(CommandError::NotAnInteger)?)
}

/// Parses an integer of at least `least`, or fails with `error`.
pub fn at_least(arg: &[u8], least: i64, error: &'static str) -> Outcome<usize> {
    Ok(parse_integer(arg).filter(|number| *number >= least).ok_or(error)? as usize)
}

/// Parses a float as Redis does: an infinity must be spelled out, and NaN is invalid.
pub fn float(arg: &[u8]) -> Option<f64> {
    // Most scores are integers. The cast rounds to the nearest float, as parsing does.
    if let Some(integer) = parse_integer(arg) {
        return Some(integer as f64);
    }
    let value: f64 = str::from_utf8(arg).ok()?.parse().ok()?;
    (value.is_finite() || value.is_infinite() && !arg.iter().any(u8::is_ascii_digit))
        .then_some(value)
}

/// Takes an option's operand from the front of `rest`.
pub fn operand<'a>(rest: &mut ArgSlice<'a>) -> Outcome<&'a [u8]> {
    rest.split_off_first().copied().ok_or(SYNTAX)
}

/// The three encoded arguments that `MONITOR` shows for a command of more than
/// [`limits::COMMAND_BYTES`], which would take too long to format.
pub fn abbreviate(args: Args<'_>) -> Vec<u8> {
    let more = format!("... ({} more arguments)", args.len().saturating_sub(2));
    let [name, first] = [0, 1].map(|position| args.get(position).unwrap_or_default());
    let mut encoded = Vec::new();
    for arg in [name, first, more.as_bytes()] {
        push_arg(&mut encoded, &arg[..arg.len().min(limits::KEY_BYTES)]);
    }
    encoded
}

/// Visits the keys of a command such as `ZUNION numkeys key ...`, whose `numkeys` argument is at
/// position `AT`.
pub(crate) fn counted_keys<'a, const AT: usize, const WRITES: bool>(
    args: Args<'a>,
    visit: &mut Visitor<'a, '_>,
) {
    let count = args.get(AT).and_then(parse_integer).unwrap_or(0).max(0) as usize;
    for key in args.iter().skip(AT + 1).take(count) {
        visit(Target::Key(key), if WRITES { Access::ReadWrite } else { Access::Read });
    }
}
