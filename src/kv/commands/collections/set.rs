//! Sets.

use super::syntax::pop_count;
use super::{length, members};
use crate::kv::dispatch::prelude::*;
use crate::kv::state::collection::Kind::Set;

pub(in crate::kv) const COMMANDS: &[Spec] = &[
    Spec::new("sadd", -3, Write(136, SET_3, add))
        .of(Set)
        .with(&[Flags::DENYOOM, Flags::FAST])
        .keys(Keys::INSERTS)
        .doc("key member [member ...]", "Add members", "The number added."),
    Spec::new("srem", -3, Write(137, SET_3, |call, args| members::remove(call, args, Set)))
        .of(Set)
        .with(&[Flags::FAST])
        .keys(Keys::REMOVES)
        .doc("key member [member ...]", "Remove members", "The number removed."),
    Spec::new("scard", 2, Read(138, SET_3, |call, args| length(call, args, Set)))
        .of(Set)
        .with(&[Flags::FAST])
        .keys(Keys::INSPECTS)
        .doc("key", "Count the members", "The count."),
    Spec::new("sismember", 3, Read(139, SET_3, |call, args| members::get(call, args, Set)))
        .of(Set)
        .with(&[Flags::FAST])
        .keys(Keys::INSPECTS)
        .doc("key member", "Test for a member", "1 or 0."),
    Spec::new("smismember", -3, Read(140, SET_3, |call, args| members::get_many(call, args, Set)))
        .of(Set)
        .with(&[Flags::FAST])
        .keys(Keys::READS)
        .doc("key member [member ...]", "Test for members", "1 or 0 per member.")
        .since("6.2.0"),
    Spec::new("smembers", 2, Read(141, SET_3, all)).of(Set).keys(Keys::READS).doc(
        "key",
        "Get all members",
        "A set.",
    ),
    Spec::new("spop", -2, Write(142, SET_3, pop))
        .of(Set)
        .with(&[Flags::FAST])
        .keys(Keys::TAKES)
        .marked(Trait::Pops)
        .doc("key [count]", "Remove random members", "A member or nil, or a set."),
    Spec::new("srandmember", -2, Read(143, SET_3, |call, args| members::random(call, args, Set)))
        .of(Set)
        .keys(Keys::READS)
        .doc("key [count]", "Get random members", "A member or nil, or an array."),
    Spec::new("smove", 4, Write(144, SET_3, transfer))
        .of(Set)
        .with(&[Flags::FAST])
        .keys(Keys::MOVES)
        .doc(
            "source destination member",
            "Move a member to another set",
            "1 if it was moved, otherwise 0.",
        ),
    Spec::new("sscan", -3, Read(145, SET_3, |call, args| members::scan(call, args, Set)))
        .of(Set)
        .keys(Keys::READS)
        .doc(
            "key cursor [MATCH pattern] [COUNT count]",
            "Iterate over the members",
            "The next cursor, and members.",
        )
        .since("2.8.0"),
];

fn add(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    insert(call, args)
}

/// `key member...`
fn insert(call: &mut Call<'_>, args: ArgSlice<'_>) -> Outcome {
    let mut set = call.open(args[0], Set)?;
    let added = call.change_each(&mut set, &args[1..], |store, set, member| {
        set.put(store, &members::key(member), b"")
    })?;
    set.is_changed = added > 0;
    call.save(&set, "sadd");
    Ok(Reply::count(added))
}

fn all(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    let set = call.open(args[0], Set)?;
    members::list(call, &set, |out, (member, _)| out.bulk(member))?;
    Ok(call.job.out.set())
}

fn pop(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    let (count, mut set) = (pop_count(&args[1..])?, call.open(args[0], Set)?);
    let steps = 0..count.unwrap_or(1).min(set.count());
    let takes_all = steps.end == set.count() && !call.job.is_resumed;
    let (store, out) = call.io();
    if let Some(members) = takes_all.then(|| set.ordered_members(store)).flatten() {
        members.into_iter().for_each(|(key, _)| out.bulk(members::name(key)));
        set.remove_all_at(call.store_mut(), 0, steps.end);
    }
    let steps = 0..steps.end.min(set.count());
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

fn transfer(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    let (mut source, member) = (call.open(args[0], Set)?, members::key(args[2]));
    if source.count() > 0 {
        call.open(args[1], Set)?;
    }
    let is_member = source.get(call.store(), &member).is_some();
    if is_member && args[0] != args[1] {
        source.remove(call.store_mut(), &member);
        call.save(&source, "srem");
        insert(call, &args[1..])?;
    }
    Ok(Reply::Integer(is_member.into()))
}
