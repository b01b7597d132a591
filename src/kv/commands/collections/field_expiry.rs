//! TTLs of hash fields. `state/fields.rs` stores them.

use Since::{Epoch, Now};
use raftkv_base::types::ClusterTime;
use raftkv_commands::Kind::Hash;
use raftkv_commands::data::expiry::Unit;
use raftkv_commands::data::expiry::Unit::{Milliseconds, Seconds};
use raftkv_proto::integer::parse_integer;

use super::members;
use crate::dispatch::prelude::*;

pub(crate) const HANDLERS: &[Handler] = &[
    Handler::data("hexpire", |call, args| expire(call, args, Seconds, Now)),
    Handler::data("hpexpire", |call, args| expire(call, args, Milliseconds, Now)),
    Handler::data("hexpireat", |call, args| expire(call, args, Seconds, Epoch)),
    Handler::data("hpexpireat", |call, args| expire(call, args, Milliseconds, Epoch)),
    Handler::data("hpersist", persist),
    Handler::data("httl", |call, args| get(call, args, Seconds, Now)),
    Handler::data("hpttl", |call, args| get(call, args, Milliseconds, Now)),
    Handler::data("hexpiretime", |call, args| get(call, args, Seconds, Epoch)),
    Handler::data("hpexpiretime", |call, args| get(call, args, Milliseconds, Epoch)),
];

/// The latest Unix time in milliseconds that Redis accepts for a field.
const LATEST_MS: i64 = (1 << 46) - 1;
const CONDITIONS: [&str; 4] = ["nx", "xx", "gt", "lt"];
pub(super) const BAD_COUNT: &str = "ERR Number of fields must be a positive integer";

const NO_FIELD: i64 = -2;
const NO_TTL: i64 = -1;
const NOT_CHANGED: i64 = 0;
const CHANGED: i64 = 1;
const DELETED: i64 = 2;

/// What a time counts from.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Since {
    Now,
    Epoch,
}

/// Parses `FIELDS numfields field...`.
pub(super) fn fields<'a>(args: ArgSlice<'a>, bad_count: &'static str) -> Outcome<ArgSlice<'a>> {
    ensure(
        is(args[0], "fields"),
        "ERR Mandatory argument FIELDS is missing or not at the right position",
    )?;
    ensure(
        at_least(args[1], 1, bad_count)? == args.len() - 2,
        "ERR The `numfields` parameter must match the number of arguments",
    )?;
    Ok(&args[2..])
}

/// Whether the condition of `HEXPIRE` follows the fields, which Redis 8 accepts.
fn ends_with_condition(args: Args<'_>) -> bool {
    let count = args.get(4).and_then(parse_integer);
    args.get(3).is_some_and(|word| is(word, "fields"))
        && count == Some(args.len() as i64 - 6)
        && args.iter().last().is_some_and(|last| CONDITIONS.iter().any(|name| is(last, name)))
}

/// Parses the time at which fields expire.
pub(super) fn deadline(
    call: &Call<'_>,
    time: &[u8],
    unit: Unit,
    since: Since,
) -> Outcome<ClusterTime> {
    let time = integer(time)?;
    ensure(time >= 0, "ERR invalid expire time, must be >= 0")?;
    let start = if since == Now { call.unix_ms() as i64 } else { 0 };
    let unix_ms = time.saturating_mul(if unit == Seconds { 1000 } else { 1 }).saturating_add(start);
    ensure(unix_ms <= LATEST_MS, CommandError::InvalidExpire(call.spec.name))?;
    Ok(ClusterTime(call.store().cluster_time(unix_ms).max(0) as u64))
}

/// Outputs what `visit` returns for the key and the deadline of each field that exists.
fn each_field(
    call: &mut Call<'_>,
    hash: &mut Open<'_>,
    names: ArgSlice<'_>,
    visit: impl Fn(&mut Call<'_>, &mut Open<'_>, &[u8], Option<ClusterTime>) -> i64,
) -> Outcome {
    call.steps(hash, 0..names.len(), |call, hash, at| {
        let key = members::key(names[at]);
        let result = match hash.get_live(call.store(), &key) {
            Some(_) => visit(call, hash, &key, hash.field_deadline(call.store(), &key)),
            None => NO_FIELD,
        };
        call.job.out.push(&Reply::Integer(result));
        Ok(())
    })?;
    Ok(call.job.out.array())
}

fn expire(call: &mut Call<'_>, args: Args<'_>, unit: Unit, since: Since) -> Outcome {
    let is_reordered =
        call.store().command_set().has_redis_8_options() && ends_with_condition(args);
    let mut args = call.operands(args)?;
    if is_reordered {
        args[2..].rotate_right(1);
    }
    // As in Redis, a wrong type is reported before invalid arguments.
    let mut hash = call.open(args[0], Hash)?;
    let new = deadline(call, args[1], unit, since)?;
    let condition = CONDITIONS.into_iter().find(|name| is(args[2], name));
    let names = fields(
        &args[2 + usize::from(condition.is_some())..],
        "ERR Parameter `numFields` should be greater than 0",
    )?;
    let is_past = new <= call.store().expiry_clock();
    let reply = each_field(call, &mut hash, names, |call, hash, key, old| {
        // A field without a TTL counts as expiring last.
        let holds = match condition {
            Some("nx") => old.is_none(),
            Some("xx") => old.is_some(),
            Some("gt") => old.is_some_and(|old| new > old),
            Some(_) => old.is_none_or(|old| new < old),
            None => true,
        };
        if !holds {
            NOT_CHANGED
        } else if is_past {
            hash.remove_field(call.store_mut(), key);
            DELETED
        } else {
            hash.set_field_deadline(call.store_mut(), key, Some(new));
            hash.is_changed = true;
            CHANGED
        }
    })?;
    call.save(&mut hash, if is_past { "hdel" } else { "hexpire" });
    Ok(reply)
}

fn persist(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    let (mut hash, names) = (call.open(args[0], Hash)?, fields(&args[1..], BAD_COUNT)?);
    let reply = each_field(call, &mut hash, names, |call, hash, key, _| {
        hash.set_field_deadline(call.store_mut(), key, None).map_or(NO_TTL, |_| CHANGED)
    })?;
    call.save(&mut hash, "hpersist");
    Ok(reply)
}

fn get(call: &mut Call<'_>, args: Args<'_>, unit: Unit, since: Since) -> Outcome {
    let args = &call.operands(args)?[..];
    let (mut hash, names) = (call.open(args[0], Hash)?, fields(&args[1..], BAD_COUNT)?);
    each_field(call, &mut hash, names, |call, _, _, deadline| {
        let Some(deadline) = deadline else { return NO_TTL };
        let ms = match since {
            Now => deadline.0.saturating_sub(call.now().0),
            Epoch => call.store().unix_time(deadline),
        };
        (if unit == Seconds { ms.div_ceil(1000) } else { ms }) as i64
    })
}
