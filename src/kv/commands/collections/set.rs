//! Sets.

use super::syntax::{BLIND, MOVES, pop_count};
use super::{length, members};
use crate::kv::commands::call::{Call, Outcome, Words, grow, read, write};
use crate::kv::commands::{Flags, Spec};
use crate::kv::state::collection::Kind::Set;
use crate::proto::reply::Reply;

pub(in crate::kv) const COMMANDS: &[Spec] = &[
    grow("sadd", 136, -3, add).of(Set).with(Flags::FAST).doc(
        "key member [member ...]",
        "Add members",
        "The number added.",
    ),
    write("srem", 137, -3, |call, args| members::remove(call, args, Set))
        .of(Set)
        .with(Flags::FAST)
        .keys(BLIND)
        .doc("key member [member ...]", "Remove members", "The number removed."),
    read("scard", 138, 2, |call, args| length(call, args, Set))
        .of(Set)
        .keys(super::COUNTED)
        .with(Flags::FAST)
        .doc("key", "Count the members", "The count."),
    read("sismember", 139, 3, |call, args| members::get(call, args, Set))
        .of(Set)
        .keys(super::COUNTED)
        .with(Flags::FAST)
        .doc("key member", "Test for a member", "1 or 0."),
    read("smismember", 140, -3, |call, args| members::get_many(call, args, Set))
        .of(Set)
        .with(Flags::FAST)
        .doc("key member [member ...]", "Test for members", "1 or 0 per member."),
    read("smembers", 141, 2, all).of(Set).doc("key", "Get all members", "A set."),
    write("spop", 142, -2, pop).of(Set).with(Flags::FAST).doc(
        "key [count]",
        "Remove random members",
        "A member or nil, or a set.",
    ),
    read("srandmember", 143, -2, |call, args| members::random(call, args, Set)).of(Set).doc(
        "key [count]",
        "Get random members",
        "A member or nil, or an array.",
    ),
    write("smove", 144, 4, transfer).of(Set).with(Flags::FAST).keys(MOVES).doc(
        "source destination member",
        "Move a member to another set",
        "1 if it was moved, otherwise 0.",
    ),
    read("sscan", 145, -3, |call, args| members::scan(call, args, Set)).of(Set).doc(
        "key cursor [MATCH pattern] [COUNT count]",
        "Iterate over the members",
        "The next cursor, and members.",
    ),
];

fn add(call: &mut Call<'_, '_>, args: Words<'_>) -> Outcome {
    let mut set = call.open(args[0], Set)?;
    let added = call.change_each(&mut set, &args[1..], |store, set, member| {
        set.put(store, &members::key(member), b"")
    })?;
    set.is_changed = added > 0;
    call.save(&set, "sadd");
    Ok(Reply::count(added))
}

fn all(call: &mut Call<'_, '_>, args: Words<'_>) -> Outcome {
    let set = call.open(args[0], Set)?;
    members::list(call, &set, |out, (member, _)| out.bulk(member))?;
    Ok(call.job.out.set())
}

fn pop(call: &mut Call<'_, '_>, args: Words<'_>) -> Outcome {
    let (count, mut set) = (pop_count(&args[1..])?, call.open(args[0], Set)?);
    let steps = 0..count.unwrap_or(1).min(set.count());
    call.steps(&mut set, steps, |call, set, _| {
        let rank = call.random_below(set.count());
        let (store, out) = call.io();
        out.bulk(members::name(set.at(store, rank).0));
        set.remove_at(call.store_mut(), rank, 1);
        call.stop_if(call.job.out.is_full());
        Ok(())
    })?;
    call.save(&set, "spop");
    Ok(if count.is_some() { call.job.out.set() } else { call.job.out.single() })
}

fn transfer(call: &mut Call<'_, '_>, args: Words<'_>) -> Outcome {
    let (mut source, member) = (call.open(args[0], Set)?, members::key(args[2]));
    if source.count() > 0 {
        call.open(args[1], Set)?;
    }
    let is_member = source.get(call.store(), &member).is_some();
    if is_member && args[0] != args[1] {
        source.remove(call.store_mut(), &member);
        call.save(&source, "srem");
        add(call, &args[1..])?;
    }
    Ok(Reply::Integer(is_member.into()))
}
