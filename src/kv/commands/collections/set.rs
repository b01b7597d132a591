//! Sets.

use raftkv_commands::Kind::Set;

use super::syntax::pop_count;
use super::{length, members};
use crate::dispatch::prelude::*;

pub(crate) const HANDLERS: &[Handler] = &[
    Handler::data("sadd", add),
    Handler::data("srem", |call, args| members::remove(call, args, Set)),
    Handler::data("scard", |call, args| length(call, args, Set)),
    Handler::data("sismember", |call, args| members::get(call, args, Set)),
    Handler::data("smismember", |call, args| members::get_many(call, args, Set)),
    Handler::data("smembers", all),
    Handler::data("spop", pop),
    Handler::data("srandmember", |call, args| members::random(call, args, Set)),
    Handler::data("smove", transfer),
    Handler::data("sscan", |call, args| members::scan(call, args, Set)),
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
    call.save(&mut set, "sadd");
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
    call.save(&mut set, "spop");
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
        call.save(&mut source, "srem");
        insert(call, &args[1..])?;
    }
    Ok(Reply::Integer(is_member.into()))
}
