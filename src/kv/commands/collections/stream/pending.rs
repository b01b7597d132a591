//! Entries that were delivered to a consumer and are not acknowledged yet.

use raftkv_base::limits;
use raftkv_commands::Kind::Stream;
use raftkv_commands::collections::stream::ids::{Id, parse_id};
use raftkv_proto::integer::parse_integer;
use raftkv_proto::reply::escape_echo;

use super::layout::{
    ALL, Delivery, Group, delivery_time, entry_key, id_of, is_idle_since, open_group, parse_bound,
    show, show_entry,
};
use super::reading::admit_consumer;
use crate::dispatch::prelude::*;
use crate::state::collection::{Collection, Pair};

/// `XACK`
pub(crate) fn acknowledge(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    let mut stream = call.open(args[0], Stream)?;
    let Some(group) = Group::find(call.store(), &stream, args[1]) else {
        return Ok(Reply::Integer(0));
    };
    super::entries::check_ids(call, &args[2..])?;
    let count = call.change_each(&mut stream, &args[2..], |store, stream, word| {
        group.set_delivery(store, stream, parse_id(word, 0).unwrap_or(0), None)
    })?;
    call.save_unwatched(&mut stream, "");
    Ok(Reply::count(count))
}

/// `XNACK`
pub(crate) fn release(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    let (mut stream, group) = open_group(call, args[0], args[1])?;
    let next_count: fn(i64) -> i64 = match &args[2].to_ascii_lowercase()[..] {
        b"silent" => |count| (count - 1).max(0),
        b"fail" => |count| count,
        b"fatal" => |_| i64::MAX,
        _ => return Err("ERR mode must be SILENT, FAIL, or FATAL".into()),
    };
    let (mut ids, mut retry_count, mut is_forced, mut rest) = (None, None, false, &args[3..]);
    while let Some(option) = rest.split_off_first() {
        match &option.to_ascii_lowercase()[..] {
            b"force" => is_forced = true,
            b"ids" if !rest.is_empty() => {
                let count =
                    at_least(operand(&mut rest)?, 1, "ERR numids must be a positive integer")?;
                ids =
                    Some(rest.split_off(..count).ok_or("ERR number of IDs doesn't match numids")?);
            }
            b"retrycount" if !rest.is_empty() => {
                let count = *retry_count.insert(integer(operand(&mut rest)?)?);
                ensure(count >= 0, "ERR Invalid RETRYCOUNT value, must be >= 0")?;
            }
            _ => {
                let shown = escape_echo(option, limits::ECHO_BYTES);
                return Err(format!("ERR Unrecognized XNACK option '{shown}'").into());
            }
        }
    }
    let ids = ids.ok_or("ERR syntax error, expected IDS keyword")?;
    super::entries::check_ids(call, ids)?;
    let released = call.change_each(&mut stream, ids, |store, stream, word| {
        let id = parse_id(word, 0).unwrap_or(0);
        let forced = || stream.get(store, &entry_key(id)).filter(|_| is_forced).map(|_| 0);
        let old = group.delivery(store, stream, id).map(|old| old.count).or_else(forced);
        let Some(old) = old else { return false };
        let delivery = Delivery::released(store, retry_count.unwrap_or(next_count(old)));
        group.set_delivery(store, stream, id, Some(delivery));
        true
    })?;
    call.save_unwatched(&mut stream, "");
    Ok(Reply::count(released))
}

/// `XSETPENDING`. Unlike `XCLAIM`, it accepts entries that have been deleted.
pub(crate) fn set(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    const BAD_NUMBER: &str = "ERR a time or a count is not an integer, or is out of range";
    let args = &call.operands(args)?[..];
    let (consumer, (triples, [])) = (args[2], args[5..].as_chunks()) else { return Err(SYNTAX) };
    let number = |arg, least| at_least(arg, least, BAD_NUMBER).map(|number| number as i64);
    let parse = |[id, time, count]: [_; 3]| -> Outcome<_> {
        Ok((parse_id(id, 0)?, number(time, 0)?, number(count, 0)?))
    };
    let times = [number(args[3], 0)?, number(args[4], -1)?];
    raftkv_commands::collections::stream::ids::check_name(consumer)?;
    if !call.job.is_resumed {
        triples.iter().try_for_each(|triple| parse(*triple).map(drop))?;
    }
    let (mut stream, group) = open_group(call, args[0], args[1])?;
    call.steps(&mut stream, 0..triples.len(), |call, stream, at| {
        let (id, time, count) = parse(triples[at])?;
        let delivery = Delivery::imported(call.store_mut(), time, count, (consumer, times));
        group.set_delivery(call.store_mut(), stream, id, Some(delivery));
        Ok(())
    })?;
    group.import_consumer(call.store_mut(), &mut stream, consumer, times);
    call.save_unwatched(&mut stream, "");
    Ok(Reply::OK)
}

fn summary(call: &mut Call<'_>, args: ArgSlice<'_>) -> Outcome {
    let (mut stream, group) = open_group(call, args[0], args[1])?;
    let (all, consumers) =
        (group.pending(call.store(), &stream, None, ALL), group.consumers(call.store(), &stream));
    if all.is_empty() {
        return Ok(Reply::Array(vec![Reply::Integer(0), Reply::Nil, Reply::Nil, Reply::NilArray]));
    }
    call.steps(&mut stream, consumers, |call, stream, rank| {
        let (store, out) = call.io();
        let (name, _) = group.consumer(stream.at(store, rank));
        if let count @ 1.. = group.pending(store, stream, Some(name), ALL).len() {
            out.pair(name, &Reply::Bulk(count.to_string().into()), true);
        }
        out.check_size(store)
    })?;
    let [first, last] =
        [all.start, all.end - 1].map(|rank| show(id_of(stream.at(call.store(), rank).0)));
    Ok(Reply::Array(vec![Reply::count(all.len()), first, last, call.job.out.array()]))
}

/// `XPENDING`
pub(crate) fn list(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    let (min_idle, rest) = match &args[2..] {
        [] => return summary(call, args),
        [option, ms, rest @ ..] if is(option, "idle") => (integer(ms)?, rest),
        rest => (0, rest),
    };
    ensure(matches!(rest.len(), 3 | 4), SYNTAX)?;
    let (count, bounds) =
        (integer(rest[2])?, [parse_bound(rest[0], false)?, parse_bound(rest[1], true)?]);
    let (mut stream, group) = open_group(call, args[0], args[1])?;
    let ranks = if count > 0 {
        group.pending(call.store(), &stream, rest.get(3).copied(), bounds)
    } else {
        0..0
    };
    call.steps(&mut stream, ranks, |call, stream, rank| {
        let (id, delivery) = group.pending_at(call.store(), stream, rank);
        let now = call.unix_ms() as i64;
        if delivery.is_idle(now, min_idle) {
            let idle = if delivery.is_released() { -1 } else { (now - delivery.time).max(0) };
            call.job.out.push(&Reply::Array(vec![
                show(id),
                Reply::bulk(&delivery.consumer),
                Reply::Integer(idle),
                Reply::Integer(delivery.count),
            ]));
        } else if rest.len() == 3 {
            // Without a consumer, the next ranks are deliveries, and can be read without lookups.
            let next = stream.iter(call.store(), call.job.left.clone(), false).take(512);
            let is_recent =
                |(_, value): &Pair<'_>| !is_idle_since(delivery_time(value), now, min_idle);
            call.job.left.start += next.take_while(is_recent).count();
        }
        call.stop_if(call.job.out.count as i64 == count);
        call.job.out.check_size(call.store())
    })?;
    Ok(call.job.out.array())
}

#[derive(Default)]
struct Claim<'a> {
    consumer: &'a [u8],
    min_idle: i64,
    time: Option<i64>,
    count: Option<i64>,
    is_forced: bool,
    is_id_only: bool,
}

impl<'a> Claim<'a> {
    fn new(call: &Call<'_>, args: ArgSlice<'a>) -> Outcome<Claim<'a>> {
        raftkv_commands::collections::stream::ids::check_name(args[2])?;
        let invalid =
            || format!("ERR Invalid min-idle-time argument for {}", call.spec.name.to_uppercase());
        Ok(Claim {
            consumer: args[2],
            min_idle: parse_integer(args[3]).ok_or_else(invalid)?,
            ..Claim::default()
        })
    }

    /// A claim that has begun must finish, even if it has used up the memory meanwhile.
    fn admit(&self, call: &Call<'_>, stream: &Collection, group: &Group) -> Outcome<()> {
        if call.job.is_resumed {
            Ok(())
        } else {
            admit_consumer(call.store(), stream, group, self.consumer)
        }
    }

    /// Outputs the entry if it is taken over. A deleted entry goes to `job.parts`.
    fn take(&self, call: &mut Call<'_>, stream: &mut Collection, group: &Group, id: Id) {
        let (key, now) = (entry_key(id), call.unix_ms() as i64);
        let (store, out) = call.io();
        let Some(value) = stream.get(store, &key) else {
            if group.set_delivery(call.store_mut(), stream, id, None) {
                call.job.parts().push(show(id));
            }
            return;
        };
        let count = match group.delivery(store, stream, id) {
            Some(old) if old.is_idle(now, self.min_idle) => old.count,
            None if self.is_forced => 1,
            _ => return,
        };
        out.push(&if self.is_id_only { show(id) } else { show_entry((&key, value)) });
        let delivery = Delivery {
            time: self.time.filter(|time| (0..now).contains(time)).unwrap_or(now),
            count: self
                .count
                .filter(|count| *count >= 0)
                .unwrap_or(count.saturating_add((!self.is_id_only).into())),
            consumer: self.consumer.to_vec(),
        };
        group.set_delivery(call.store_mut(), stream, id, Some(delivery));
        call.stop_if(call.job.out.is_full());
    }

    fn finish(&self, call: &mut Call<'_>, stream: &mut Open<'_>, group: &Group) -> Reply {
        let is_new = group.touch(call, stream, self.consumer, call.job.out.count > 0);
        call.save_unwatched(stream, if is_new { "xgroup-createconsumer" } else { "" });
        call.job.out.array()
    }
}

/// `XCLAIM`
pub(crate) fn claim(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    let (mut stream, mut group) = open_group(call, args[0], args[1])?;
    let mut claim = Claim::new(call, args)?;
    let ids: Vec<Id> = args[4..].iter().map_while(|word| parse_id(word, 0).ok()).collect();
    let mut rest = &args[4 + ids.len()..];
    while let Some(option) = rest.split_off_first() {
        let (shown, has_operand) = (escape_echo(option, limits::ECHO_BYTES), !rest.is_empty());
        let name = shown.to_uppercase();
        let mut number = || {
            operand(&mut rest)
                .and_then(integer)
                .map_err(|_| format!("ERR Invalid {name} option argument for XCLAIM"))
        };
        match (name.as_str(), has_operand) {
            ("FORCE", _) => claim.is_forced = true,
            ("JUSTID", _) => claim.is_id_only = true,
            ("IDLE", true) => claim.time = (call.unix_ms() as i64).checked_sub(number()?),
            ("TIME", true) => claim.time = Some(number()?),
            ("RETRYCOUNT", true) => claim.count = Some(number()?),
            ("LASTID", true) => group.last = group.last.max(parse_id(operand(&mut rest)?, 0)?),
            _ => return Err(format!("ERR Unrecognized XCLAIM option '{shown}'").into()),
        }
    }
    claim.admit(call, &stream, &group)?;
    call.steps(&mut stream, 0..ids.len(), |call, stream, at| {
        claim.take(call, stream, &group, ids[at]);
        Ok(())
    })?;
    group.put(call.store_mut(), &mut stream);
    Ok(claim.finish(call, &mut stream, &group))
}

/// `XAUTOCLAIM`
pub(crate) fn auto_claim(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    const BAD_COUNT: &str = "ERR COUNT must be > 0";
    let (mut claim, start, mut count, mut rest) =
        (Claim::new(call, args)?, parse_bound(args[4], false)?, 100, &args[5..]);
    while let Some(option) = rest.split_off_first() {
        match &option.to_ascii_lowercase()[..] {
            b"justid" => claim.is_id_only = true,
            b"count" => count = at_least(operand(&mut rest)?, 1, BAD_COUNT)?,
            _ => return Err(SYNTAX),
        }
    }
    ensure(count <= i64::MAX as usize / 16, BAD_COUNT)?;
    let (mut stream, group) = open_group(call, args[0], args[1])?;
    claim.admit(call, &stream, &group)?;
    // `job.total` counts the attempts. Deleted entries have left the list.
    let next = |call: &Call<'_>, stream: &Collection| {
        let rank = group
            .pending(call.store(), stream, None, [start, Id::MAX])
            .nth(call.job.total - call.job.part_count())?;
        Some(id_of(stream.at(call.store(), rank).0))
    };
    call.steps(&mut stream, 0..10 * count, |call, stream, _| {
        let id = next(call, stream).inspect(|id| claim.take(call, stream, &group, *id));
        call.job.total += 1;
        call.stop_if(id.is_none() || call.job.out.count + call.job.part_count() == count);
        Ok(())
    })?;
    let cursor = show(next(call, &stream).unwrap_or(0));
    Ok(Reply::Array(vec![
        cursor,
        claim.finish(call, &mut stream, &group),
        Reply::Array(std::mem::take(call.job.parts())),
    ]))
}
