//! Reads ranges of etcd's keys in bounded steps.

use raftkv_base::limits;
use raftkv_base::limits::scaled;
use raftkv_etcd::messages::{KeyValue, Page, RangeRequest};
use raftkv_etcd::{KeyRange, Status};

use super::permissions::{check, covers};
use super::{fail, request, require, respond};
use crate::dispatch::prelude::*;
use crate::state::etcd::{Head, Version};
use crate::state::store::Store;

/// The memory of a key in a response, beyond its bytes.
const ITEM_BYTES: usize = size_of::<KeyValue>();

pub(super) fn check_revision(request: &RangeRequest, head: &Head) -> Outcome<()> {
    require(request.revision <= head.revision, Status::FUTURE_REVISION)?;
    require(request.revision <= 0 || request.revision >= head.compacted, Status::COMPACTED)
}

/// Visits the existing keys of a range, from `page.next` on if that is set, for one page's work or until
/// `visit` returns false. Returns whether it has ended; otherwise `page.next` is where to continue.
pub(super) fn visit_page(
    store: &Store,
    (mut range, revision): (KeyRange, i64),
    page: &mut Page,
    mut visit: impl FnMut(&mut Page, Version<'_>) -> bool,
) -> bool {
    if !page.next.is_empty() {
        range.start = std::mem::take(&mut page.next);
    }
    let until = store.work().until(scaled(limits::ETCD_PAGE_WORK) as u64);
    for (number, version) in store.etcd_range(&range, revision).enumerate() {
        if number > 0 && store.work().is_over(until) {
            page.next = version.key();
            return false;
        }
        if version.exists() && !visit(page, version) {
            break;
        }
    }
    true
}

/// Adds the next keys that a request needs to `page`, and their memory to `bytes`. Returns whether the
/// range has ended. `latest` is the revision for a request that names none.
pub(super) fn read_page(
    store: &Store,
    (request, latest): (&RangeRequest, i64),
    page: &mut Page,
    bytes: &mut usize,
) -> bool {
    let revision = if request.revision > 0 { request.revision } else { latest };
    let (range, needed) = (KeyRange::new(&request.key, &request.range_end), request.needed());
    let size = |kv: &KeyValue| ITEM_BYTES + kv.key.len() + kv.value.len();
    let has_ended = visit_page(store, (range, revision), page, |page, version| {
        page.count += 1;
        if page.kvs.len() < needed
            && let (numbers, value) = version.parts()
            && request.admits(&numbers)
        {
            let value = if request.needs_values() { value.to_vec().into() } else { numbers.value };
            let kv = KeyValue { key: version.key(), value, ..numbers };
            store.work().touch(kv.value.len());
            *bytes += size(&kv);
            page.kvs.push(kv);
        }
        true
    });
    if request.limit > 0 && page.kvs.len() / 2 > request.limit as usize {
        *bytes = bytes.saturating_sub(request.prune(&mut page.kvs).iter().map(size).sum());
    }
    has_ended
}

pub(super) fn page(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let (request, head) = (request::<RangeRequest>(args)?, call.store().etcd_head());
    request.check().map_err(fail)?;
    let range = KeyRange::new(&request.key, &request.range_end);
    check(call, |rules| covers(rules, &range, Access::Read))?;
    check_revision(&request, &head)?;
    let mut page = Page { revision: head.revision, ..Page::default() };
    read_page(call.store(), (&request, head.revision), &mut page, &mut 0);
    respond(&page)
}
