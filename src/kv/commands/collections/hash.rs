//! Hashes. A field is an entry of the collection, under the entry key that `members::key` gives it.
//!
//! A declaration starts with the name and the arity, which is a minimum if negative. Its handler
//! has the command's code in the log and the version of the command set that introduced it.

use super::{length, members};
use crate::kv::commands::data::decimal::Decimal;
use crate::kv::dispatch::args::float;
use crate::kv::dispatch::prelude::*;
use crate::kv::state::collection::Kind::Hash;
use crate::proto::integer::parse_integer;

pub(in crate::kv) const COMMANDS: &[Spec] = &[
    Spec::new("hset", -4, Write(120, SET_3, set))
        .of(Hash)
        .with(&[Flags::DENYOOM, Flags::FAST])
        .keys(Keys::CHANGES)
        .doc("key field value [field value ...]", "Set fields", "The number of new fields.")
        .since("2.0.0"),
    Spec::new("hmset", -4, Write(121, SET_3, |call, args| set(call, args).and(Ok(Reply::OK))))
        .of(Hash)
        .with(&[Flags::DENYOOM, Flags::FAST])
        .keys(Keys::CHANGES)
        .doc("key field value [field value ...]", "Set fields", "`OK`")
        .since("2.0.0"),
    Spec::new("hsetnx", 4, Write(122, SET_3, set_new))
        .of(Hash)
        .with(&[Flags::DENYOOM, Flags::FAST])
        .keys(Keys::INSERTS)
        .doc("key field value", "Set a field if it is missing", "1 if it was set, otherwise 0.")
        .since("2.0.0"),
    Spec::new("hget", 3, Read(123, SET_3, |call, args| members::get(call, args, Hash)))
        .of(Hash)
        .with(&[Flags::FAST])
        .keys(Keys::READS)
        .doc("key field", "Get a field", "The value, or nil.")
        .since("2.0.0"),
    Spec::new("hmget", -3, Read(124, SET_3, |call, args| members::get_many(call, args, Hash)))
        .of(Hash)
        .with(&[Flags::FAST])
        .keys(Keys::READS)
        .doc("key field [field ...]", "Get fields", "A value or nil per field.")
        .since("2.0.0"),
    Spec::new("hdel", -3, Write(125, SET_3, |call, args| members::remove(call, args, Hash)))
        .of(Hash)
        .with(&[Flags::FAST])
        .keys(Keys::REMOVES)
        .doc("key field [field ...]", "Delete fields", "The number deleted.")
        .since("2.0.0"),
    Spec::new("hlen", 2, Read(126, SET_3, |call, args| length(call, args, Hash)))
        .of(Hash)
        .with(&[Flags::FAST])
        .keys(Keys::INSPECTS)
        .doc("key", "Count the fields", "The count.")
        .since("2.0.0"),
    Spec::new("hexists", 3, Read(127, SET_3, |call, args| measure(call, args, |_| 1)))
        .of(Hash)
        .with(&[Flags::FAST])
        .keys(Keys::INSPECTS)
        .doc("key field", "Test whether a field exists", "1 or 0.")
        .since("2.0.0"),
    Spec::new("hstrlen", 3, Read(128, SET_3, |call, args| measure(call, args, <[u8]>::len)))
        .of(Hash)
        .with(&[Flags::FAST])
        .keys(Keys::INSPECTS)
        .doc("key field", "Get the length of a field's value", "The length, or 0.")
        .since("3.2.0"),
    Spec::new("hgetall", 2, Read(129, SET_3, |call, args| all(call, args, Part::Both)))
        .of(Hash)
        .keys(Keys::READS)
        .doc("key", "Get all fields and values", "A map.")
        .since("2.0.0"),
    Spec::new("hkeys", 2, Read(130, SET_3, |call, args| all(call, args, Part::Fields)))
        .of(Hash)
        .keys(Keys::READS)
        .doc("key", "Get all fields", "An array.")
        .since("2.0.0"),
    Spec::new("hvals", 2, Read(131, SET_3, |call, args| all(call, args, Part::Values)))
        .of(Hash)
        .keys(Keys::READS)
        .doc("key", "Get all values", "An array.")
        .since("2.0.0"),
    Spec::new("hincrby", 4, Write(132, SET_3, increment))
        .of(Hash)
        .with(&[Flags::DENYOOM, Flags::FAST])
        .keys(Keys::UPDATES)
        .doc("key field increment", "Add an integer to a field", "The new value.")
        .since("2.0.0"),
    Spec::new("hincrbyfloat", 4, Write(133, SET_3, increment_float))
        .of(Hash)
        .with(&[Flags::DENYOOM, Flags::FAST])
        .keys(Keys::UPDATES)
        .doc("key field increment", "Add a number to a field", "The new value.")
        .since("2.6.0"),
    Spec::new("hrandfield", -2, Read(134, SET_3, |call, args| members::random(call, args, Hash)))
        .of(Hash)
        .keys(Keys::READS)
        .doc("key [count [WITHVALUES]]", "Get random fields", "A field or nil, or an array.")
        .since("6.2.0"),
    Spec::new("hscan", -3, Read(135, SET_3, |call, args| members::scan(call, args, Hash)))
        .of(Hash)
        .keys(Keys::READS)
        .doc(
            "key cursor [MATCH pattern] [COUNT count] [NOVALUES]",
            "Iterate over the fields",
            "The next cursor, and fields with values.",
        )
        .since("2.8.0"),
];

fn set(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    let (pairs, []) = args[1..].as_chunks() else { return Err(call.wrong_arity()) };
    let mut hash = call.open(args[0], Hash)?;
    let added = call.change_each(&mut hash, pairs, |store, hash, [field, value]| {
        hash.put_field(store, &members::key(field), value)
    })?;
    call.save(&hash, "hset");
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
    call.save(&hash, call.spec.name);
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
