//! Hashes. A field is an entry of the collection, under the entry key that `members::key` gives it.

use raftkv_commands::Kind::Hash;
use raftkv_commands::args::float;
use raftkv_commands::data::decimal::Decimal;
use raftkv_proto::integer::parse_integer;

use super::{length, members};
use crate::dispatch::prelude::*;

pub(crate) const HANDLERS: &[Handler] = &[
    Handler::data("hset", set),
    Handler::data("hmset", |call, args| set(call, args).and(Ok(Reply::OK))),
    Handler::data("hsetnx", set_new),
    Handler::data("hget", |call, args| members::get(call, args, Hash)),
    Handler::data("hmget", |call, args| members::get_many(call, args, Hash)),
    Handler::data("hdel", |call, args| members::remove(call, args, Hash)),
    Handler::data("hlen", |call, args| length(call, args, Hash)),
    Handler::data("hexists", |call, args| measure(call, args, |_| 1)),
    Handler::data("hstrlen", |call, args| measure(call, args, <[u8]>::len)),
    Handler::data("hgetall", |call, args| all(call, args, Part::Both)),
    Handler::data("hkeys", |call, args| all(call, args, Part::Fields)),
    Handler::data("hvals", |call, args| all(call, args, Part::Values)),
    Handler::data("hincrby", increment),
    Handler::data("hincrbyfloat", increment_float),
    Handler::data("hrandfield", |call, args| members::random(call, args, Hash)),
    Handler::data("hscan", |call, args| members::scan(call, args, Hash)),
];

fn set(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    let (pairs, []) = args[1..].as_chunks() else { return Err(call.wrong_arity()) };
    let mut hash = call.open(args[0], Hash)?;
    let added = call.change_each(&mut hash, pairs, |store, hash, [field, value]| {
        hash.put_field(store, &members::key(field), value)
    })?;
    call.save(&mut hash, "hset");
    Ok(Reply::count(added))
}

fn set_new(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    if measure(call, args, |_| 1)? == Reply::Integer(0) {
        set(call, args)
    } else {
        Ok(Reply::Integer(0))
    }
}

/// Replies with `size` of a field's value, or 0 if the field is missing.
fn measure(call: &mut Call<'_>, args: Args<'_>, size: fn(&[u8]) -> usize) -> Outcome {
    let args = &call.operands(args)?[..];
    Ok(Reply::count(
        call.open(args[0], Hash)?.get_live(call.store(), &members::key(args[1])).map_or(0, size),
    ))
}

#[derive(PartialEq)]
enum Part {
    Fields,
    Values,
    Both,
}

fn all(call: &mut Call<'_>, args: Args<'_>, part: Part) -> Outcome {
    let args = &call.operands(args)?[..];
    let hash = call.open(args[0], Hash)?;
    members::list(call, &hash, |out, (field, value)| {
        if part != Part::Values {
            out.bulk(field);
        }
        if part != Part::Fields {
            out.bulk(value);
        }
    })?;
    Ok(if part == Part::Both { call.job.out.map() } else { call.job.out.array() })
}

fn update<T: ToString>(
    call: &mut Call<'_>,
    args: ArgSlice<'_>,
    change: impl FnOnce(&[u8]) -> Outcome<T>,
) -> Outcome<T> {
    let (mut hash, field) = (call.open(args[0], Hash)?, members::key(args[1]));
    let (mut cursor, old) = hash.locate(call.store(), &field);
    let is_expired = hash.is_expired(call.store(), &field);
    let new = change(old.filter(|_| !is_expired).unwrap_or(b"0"))?;
    if is_expired {
        hash.set_field_deadline(call.store_mut(), &field, None);
        (cursor, _) = hash.locate(call.store(), &field);
    }
    hash.put_at(call.store_mut(), &cursor, (&field, new.to_string().as_bytes()));
    call.save(&mut hash, call.spec.name);
    Ok(new)
}

fn increment(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    let addend = integer(args[2])?;
    update(call, args, |old| {
        let old = parse_integer(old).ok_or("ERR hash value is not an integer")?;
        Ok(old.checked_add(addend).ok_or("ERR increment or decrement would overflow")?)
    })
    .map(Reply::Integer)
}

fn increment_float(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    let addend = Decimal::parse(args[2]).ok_or(CommandError::NotAFloat)?;
    ensure(float(args[2]).is_none_or(f64::is_finite), "ERR value is NaN or Infinity")?;
    update(call, args, |old| {
        let old = Decimal::parse(old).ok_or("ERR hash value is not a float")?;
        Ok(old.plus(addend).ok_or(CommandError::NotFinite)?)
    })
    .map(|sum| Reply::Bulk(sum.into()))
}
