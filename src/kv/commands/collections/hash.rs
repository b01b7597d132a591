//! Hashes.

use super::syntax::{BLIND, UPDATES};
use super::{length, members};
use crate::kv::commands::call::{Call, Outcome, Words, ensure, grow, integer, read, write};
use crate::kv::commands::data::decimal::Decimal;
use crate::kv::commands::{Flags, Spec};
use crate::kv::error::CommandError;
use crate::kv::state::collection::Kind::Hash;
use crate::proto::integer::parse_integer;
use crate::proto::reply::Reply;

pub(in crate::kv) const COMMANDS: &[Spec] = &[
    grow("hset", 120, -4, set).of(Hash).with(Flags::FAST).doc(
        "key field value [field value ...]",
        "Set fields",
        "The number of new fields.",
    ),
    grow("hmset", 121, -4, |call, args| set(call, args).and(Ok(Reply::OK)))
        .of(Hash)
        .with(Flags::FAST)
        .doc("key field value [field value ...]", "Set fields", "`OK`"),
    grow("hsetnx", 122, 4, set_new).of(Hash).with(Flags::FAST).doc(
        "key field value",
        "Set a field if it is missing",
        "1 if it was set, otherwise 0.",
    ),
    read("hget", 123, 3, |call, args| members::get(call, args, Hash))
        .of(Hash)
        .with(Flags::FAST)
        .doc("key field", "Get a field", "The value, or nil."),
    read("hmget", 124, -3, |call, args| members::get_many(call, args, Hash))
        .of(Hash)
        .with(Flags::FAST)
        .doc("key field [field ...]", "Get fields", "A value or nil per field."),
    write("hdel", 125, -3, |call, args| members::remove(call, args, Hash))
        .of(Hash)
        .with(Flags::FAST)
        .keys(BLIND)
        .doc("key field [field ...]", "Delete fields", "The number deleted."),
    read("hlen", 126, 2, |call, args| length(call, args, Hash))
        .of(Hash)
        .keys(super::COUNTED)
        .with(Flags::FAST)
        .doc("key", "Count the fields", "The count."),
    read("hexists", 127, 3, |call, args| measure(call, args, |_| 1))
        .of(Hash)
        .keys(super::COUNTED)
        .with(Flags::FAST)
        .doc("key field", "Test whether a field exists", "1 or 0."),
    read("hstrlen", 128, 3, |call, args| measure(call, args, <[u8]>::len))
        .of(Hash)
        .keys(super::COUNTED)
        .with(Flags::FAST)
        .doc("key field", "Get the length of a field's value", "The length, or 0."),
    read("hgetall", 129, 2, all).of(Hash).doc(
        "key",
        "Get all fields and values",
        "A map, not in insertion order.",
    ),
    read("hkeys", 130, 2, all).of(Hash).doc("key", "Get all fields", "An array."),
    read("hvals", 131, 2, all).of(Hash).doc("key", "Get all values", "An array."),
    grow("hincrby", 132, 4, increment).of(Hash).with(Flags::FAST).keys(UPDATES).doc(
        "key field increment",
        "Add an integer to a field",
        "The new value.",
    ),
    grow("hincrbyfloat", 133, 4, increment_float).of(Hash).with(Flags::FAST).keys(UPDATES).doc(
        "key field increment",
        "Add a number to a field",
        "The new value.",
    ),
    read("hrandfield", 134, -2, |call, args| members::random(call, args, Hash)).of(Hash).doc(
        "key [count [WITHVALUES]]",
        "Get random fields",
        "A field or nil, or an array.",
    ),
    read("hscan", 135, -3, |call, args| members::scan(call, args, Hash)).of(Hash).doc(
        "key cursor [MATCH pattern] [COUNT count] [NOVALUES]",
        "Iterate over the fields",
        "The next cursor, and fields with values.",
    ),
];

fn set(call: &mut Call<'_, '_>, args: Words<'_>) -> Outcome {
    let (pairs, []) = args[1..].as_chunks() else { return Err(call.wrong_arity()) };
    let mut hash = call.open(args[0], Hash)?;
    let added = call.change_each(&mut hash, pairs, |store, hash, [field, value]| {
        hash.put(store, &members::key(field), value)
    })?;
    call.save(&hash, "hset");
    Ok(Reply::count(added))
}

fn set_new(call: &mut Call<'_, '_>, args: Words<'_>) -> Outcome {
    if measure(call, args, |_| 1)? == Reply::Integer(0) {
        set(call, args)
    } else {
        Ok(Reply::Integer(0))
    }
}

fn measure(call: &mut Call<'_, '_>, args: Words<'_>, size: fn(&[u8]) -> usize) -> Outcome {
    Ok(Reply::count(
        call.open(args[0], Hash)?.get(call.store(), &members::key(args[1])).map_or(0, size),
    ))
}

fn all(call: &mut Call<'_, '_>, args: Words<'_>) -> Outcome {
    let (name, hash) = (call.name, call.open(args[0], Hash)?);
    members::list(call, &hash, |out, (field, value)| {
        if name != "hvals" {
            out.bulk(field);
        }
        if name != "hkeys" {
            out.bulk(value);
        }
    })?;
    Ok(if name == "hgetall" { call.job.out.map() } else { call.job.out.array() })
}

fn update<T: ToString>(
    call: &mut Call<'_, '_>,
    args: Words<'_>,
    change: impl FnOnce(&[u8]) -> Outcome<T>,
) -> Outcome<T> {
    let (mut hash, field) = (call.open(args[0], Hash)?, members::key(args[1]));
    let new = change(hash.get(call.store(), &field).unwrap_or(b"0"))?;
    hash.put(call.store_mut(), &field, new.to_string().as_bytes());
    call.save(&hash, call.name);
    Ok(new)
}

fn increment(call: &mut Call<'_, '_>, args: Words<'_>) -> Outcome {
    let addend = integer(args[2])?;
    update(call, args, |old| {
        let old = parse_integer(old).ok_or("ERR hash value is not an integer")?;
        Ok(old.checked_add(addend).ok_or("ERR increment or decrement would overflow")?)
    })
    .map(Reply::Integer)
}

fn increment_float(call: &mut Call<'_, '_>, args: Words<'_>) -> Outcome {
    let addend = Decimal::parse(args[2]).ok_or(CommandError::NotAFloat)?;
    ensure(
        super::syntax::float(args[2]).is_none_or(f64::is_finite),
        "ERR value is NaN or Infinity",
    )?;
    update(call, args, |old| {
        let old = Decimal::parse(old).ok_or("ERR hash value is not a float")?;
        Ok(old.plus(addend).ok_or(CommandError::NotFinite)?)
    })
    .map(|sum| Reply::Bulk(sum.into()))
}
