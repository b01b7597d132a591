//! `XGROUP`. The arguments start with the subcommand.

use raftkv_commands::Kind::Stream;
use raftkv_commands::collections::stream::ids::parse_id;

use super::layout::{ALL, Group, Meta, open_group, parse_bound};
use crate::commands::collections::blocking::Wakes;
use crate::dispatch::prelude::*;
use crate::state::collection::Collection;
use crate::state::store::Store;

fn existing<'a>(call: &Call<'_>, key: &'a [u8]) -> Outcome<Open<'a>> {
    const NO_KEY: &str = "ERR The XGROUP subcommand requires the key to exist. Note that for \
        CREATE you may want to use the MKSTREAM option to create an empty stream automatically.";
    Ok(Some(call.open(key, Stream)?).filter(|stream| stream.count() > 0).ok_or(NO_KEY)?)
}

/// `CREATE` and `SETID`.
pub(crate) fn position(call: &mut Call<'_>, args: Args<'_>, creates: bool) -> Outcome {
    let args = &call.operands(args)?[..];
    let (mut makes_stream, mut entries_read, mut rest) = (false, -1, &args[4..]);
    while let Some(option) = rest.split_off_first() {
        match &option.to_ascii_lowercase()[..] {
            b"mkstream" if creates => makes_stream = true,
            b"entriesread" => entries_read = integer(operand(&mut rest)?)?,
            _ => return Err(SYNTAX),
        }
        ensure(entries_read >= -1, "ERR value for ENTRIESREAD must be positive or -1")?;
    }
    raftkv_commands::collections::stream::ids::check_name(args[2])?;
    let mut stream =
        if makes_stream { call.open(args[1], Stream)? } else { existing(call, args[1])? };
    let old = match open_group(call, args[1], args[2]) {
        Err(missing) if !creates => return Err(missing),
        found => found.ok().map(|(_, group)| group),
    };
    let meta = Meta::of(call.store(), &stream);
    let last = match args[3] {
        b"$" => meta.last,
        b"-" | b"+" if !creates => parse_bound(args[3], false)?,
        id => parse_id(id, 0)?,
    };
    ensure(!(creates && old.is_some()), "BUSYGROUP Consumer Group name already exists")?;
    meta.put(call.store_mut(), &mut stream);
    if call.store().command_set().caps_entries_read() {
        entries_read = entries_read.min(meta.added);
    }
    let has_time_index = old.is_some_and(|group| group.has_time_index);
    Group { name: args[2].to_vec(), last, entries_read: Some(entries_read), has_time_index }
        .put(call.store_mut(), &mut stream);
    match creates {
        true => call.save_unwatched(&mut stream, "xgroup-create"),
        false => call.save_unwatched(&mut stream, &Wakes::group_event("xgroup-setid", args[2])),
    }
    Ok(Reply::OK)
}

/// `DESTROY`
pub(crate) fn destroy(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    let mut stream = existing(call, args[1])?;
    let Some(group) = Group::find(call.store(), &stream, args[2]) else {
        return Ok(Reply::Integer(0));
    };
    let contents = group.contents(call.store(), &stream);
    call.remove_runs(&mut stream, contents, |job| (job.first, usize::MAX))?;
    stream.remove(call.store_mut(), &Group::key(args[2]));
    call.save_unwatched(&mut stream, &Wakes::group_event("xgroup-destroy", args[2]));
    Ok(Reply::Integer(1))
}

/// `CREATECONSUMER`
pub(crate) fn create_consumer(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    raftkv_commands::collections::stream::ids::check_name(args[3])?;
    let (mut stream, group) = existing(call, args[1]).and(open_group(call, args[1], args[2]))?;
    let is_new = stream.get(call.store(), &group.consumer_key(args[3])).is_none()
        && group.touch(call, &mut stream, args[3], false);
    call.save_unwatched(&mut stream, "xgroup-createconsumer");
    Ok(Reply::Integer(is_new.into()))
}

/// `DELCONSUMER`, which also ends the consumer's deliveries.
pub(crate) fn delete_consumer(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    let (mut stream, group) = existing(call, args[1]).and(open_group(call, args[1], args[2]))?;
    let pending =
        |store: &Store, stream: &Collection| group.pending(store, stream, Some(args[3]), ALL);
    let steps = pending(call.store(), &stream);
    let count = call.steps(&mut stream, steps, |call, stream, _| {
        // The order of edits decides the layout of pages, which is replicated state.
        if call.store().command_set().edits_in_bulk() {
            let ended = group.end_some_deliveries(call.store_mut(), stream, args[3]);
            call.job.total += ended;
            call.job.left.start += ended - 1;
            return Ok(());
        }
        let (id, _) = group.pending_at(call.store(), stream, pending(call.store(), stream).start);
        call.job.total += usize::from(group.set_delivery(call.store_mut(), stream, id, None));
        Ok(())
    })?;
    stream.remove(call.store_mut(), &group.consumer_key(args[3]));
    call.save_unwatched(&mut stream, "xgroup-delconsumer");
    Ok(Reply::count(count))
}
