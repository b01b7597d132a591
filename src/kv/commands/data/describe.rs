//! `KINFO` and `KLIST`: keys together with their metadata, as the HTTP API serves them.

use raftkv_base::limits;
use raftkv_base::limits::scaled;
use raftkv_base::types::ClusterTime;
use raftkv_commands::data::describe::Listing;
use raftkv_proto::kept_reply::stable_size;

use crate::commands::collections::{measured_bytes, preview};
use crate::dispatch::prelude::*;
use crate::state::store::{Item, Store};

pub(crate) const HANDLERS: &[Handler] =
    &[Handler::data("kinfo", kinfo), Handler::data("klist", klist)];

/// A page ends after the item that exceeds this size.
const PAGE_BYTES: usize = 1024 * 1024;
/// What each measured page of a collection counts towards that.
const MEASURED_BYTES: usize = 16;

fn describe(call: &Call<'_>, key: &[u8], item: Item<'_>, with_value: bool) -> Vec<Reply> {
    let ttl_ms =
        item.deadline.map_or(-1, |deadline| deadline.0.saturating_sub(call.now().0) as i64);
    let (kind, size, value) = preview(call.store(), key, with_value).unwrap_or_else(|| {
        ("string", item.value.len(), if with_value { Reply::bulk(item.value) } else { Reply::Nil })
    });
    vec![
        Reply::bulk(key),
        Reply::Word(kind),
        Reply::Integer(item.revision.signed()),
        Reply::Integer(ttl_ms),
        Reply::count(size),
        value,
    ]
}

/// The fields that `DETAILS` adds, and the work of finding them.
fn details(call: &Call<'_>, key: &[u8]) -> ([Reply; 3], usize) {
    let (id, left_ms) = lease_of(call.store(), key, call.now());
    let (page_bytes, pages) = measured_bytes(call.store(), key);
    let bytes = Reply::count(call.store().bytes_of(key).unwrap_or_default() + page_bytes);
    ([bytes, id, Reply::Integer(left_ms.map_or(-1, |ms| ms as i64))], pages * MEASURED_BYTES)
}

/// The ID of a key's lease or nil, and its remaining time.
pub(crate) fn lease_of(store: &Store, key: &[u8], now: ClusterTime) -> (Reply, Option<u64>) {
    let id = store.leases().of_key(&store.locate(key));
    let lease = id.and_then(|id| store.leases().get(id, store.clock()));
    (
        // JavaScript's libraries would round a large ID.
        id.map_or(Reply::Nil, |id| Reply::Bulk(id.0.to_string().into())),
        lease.map(|it| it.deadline.0.saturating_sub(now.0).min(it.ttl_ms)),
    )
}

fn kinfo(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    const LIMIT: sizes::ReplyLimit = sizes::ReplyLimit {
        basic_bytes: limits::RANGE_REPLY_BYTES,
        error: ["ERR the reply exceeds", "; ask for fewer keys"],
    };
    let mut rest = call.resume_args(args.skip(1));
    while let Some(key) = rest.get(0) {
        let item = call.store().get(key).map(|item| describe(call, key, item, true));
        let item = item.map_or(Reply::Nil, Reply::Array);
        call.job.total += stable_size(&item) + limits::PASSED_WORK;
        LIMIT.check(call.store(), call.job.total, args.len() == 2)?;
        call.job.parts().push(item);
        rest = rest.skip(1);
        if call.job.total > scaled(LIMIT.basic_bytes) && call.is_spent() && !rest.is_empty() {
            return call.pause_before(rest);
        }
    }
    Ok(Reply::Array(std::mem::take(call.job.parts())))
}

fn klist(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let Listing { prefix, limit, after, with_values, with_details } = Listing::parse(args)?;
    // A member of the previous release gives this error, and all must get the same result.
    if with_details && call.is_logged() && !call.store().command_set().lists_details() {
        return Err(SYNTAX);
    }
    let keys = call.store().walk_prefix(prefix, after);
    let (mut items, mut bytes, mut last, mut next) = (Vec::new(), 0, prefix, Reply::Nil);
    for (seen, (key, item)) in keys.enumerate() {
        if items.len() == limit || bytes > PAGE_BYTES || seen == limits::RANGE_DEAD_KEYS {
            next = Reply::bulk(last);
            break;
        }
        last = key;
        let item = item.map(|item| {
            let mut fields = describe(call, key, item, with_values);
            if with_details {
                let (details, work) = details(call, key);
                fields.extend(details);
                bytes += work;
            }
            Reply::Array(fields)
        });
        bytes += item.as_ref().map_or(0, stable_size);
        items.extend(item);
    }
    call.store().work().add(bytes);
    Ok(Reply::Array(vec![
        Reply::Integer(call.store().revision().signed()),
        Reply::Array(items),
        next,
    ]))
}
