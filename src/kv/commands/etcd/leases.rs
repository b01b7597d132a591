//! The commands on etcd's leases.

use byteorder::{BigEndian, ByteOrder as _};
use bytes::Bytes;
use raftkv_base::limits;
use raftkv_base::limits::scaled;
use raftkv_etcd::Status;
use raftkv_etcd::messages::*;

use super::permissions::{check, covers_lease};
use super::{end_leases, request, require, respond};
use crate::dispatch::prelude::*;
use crate::state::etcd::{Head, Lease};
use crate::state::store::Store;

fn response(head: &Head, id: i64, ttl: i64) -> LeaseResponse {
    LeaseResponse { header: ResponseHeader::at(head.revision), id, ttl, ..LeaseResponse::default() }
}

pub(super) fn grant(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let LeaseGrantRequest { ttl, mut id } = request(args)?;
    check(call, |_| true)?;
    require(ttl <= *limits::ETCD_LEASE_SECONDS.end(), Status::LEASE_TOO_LONG)?;
    let ttl = ttl.max(*limits::ETCD_LEASE_SECONDS.start());
    end_leases(call)?;
    call.store_mut().change_etcd(|store, head| {
        require(store.etcd_lease(head, id).is_none(), Status::LEASE_EXISTS)?;
        // The store's own revisions are never used twice, not even after a restore.
        while id == 0 || store.etcd_lease(head, id).is_some() {
            id = store.take_revision().signed();
        }
        store.set_etcd_lease(id, Some(Lease::starting(head, store.clock(), ttl)));
        respond(&response(head, id, ttl))
    })
}

pub(super) fn revoke(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let LeaseRequest { id, .. } = request(args)?;
    check(call, |rules| covers_lease(rules, call.store(), id, Access::Write))?;
    end_leases(call)?;
    let is_revoked = call.job.state::<bool>();
    if !std::mem::replace(is_revoked, true) {
        let store = call.store_mut();
        require(store.etcd_lease(&store.etcd_head(), id).is_some(), Status::LEASE_NOT_FOUND)?;
        store.set_etcd_lease(id, Some(Lease::REVOKED));
        end_leases(call)?;
    }
    respond(&HeaderResponse { header: ResponseHeader::at(call.store().etcd_head().revision) })
}

/// A lease that has ended gets a TTL of 0.
pub(super) fn keep_alive(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let LeaseRequest { id, .. } = request(args)?;
    check(call, |rules| covers_lease(rules, call.store(), id, Access::Write))?;
    let (head, store) = (call.store().etcd_head(), call.store_mut());
    let Some(Lease { ttl_s, .. }) = store.etcd_lease(&head, id) else {
        return respond(&response(&head, id, 0));
    };
    store.set_etcd_lease(id, Some(Lease::starting(&head, store.clock(), ttl_s)));
    respond(&response(&head, id, ttl_s))
}

/// The first items of a list, for one page's work, and the item after them if there is one.
fn page_of<'a>(store: &Store, items: impl Iterator<Item = &'a [u8]>) -> (Vec<&'a [u8]>, Bytes) {
    let (until, mut page) = (store.work().until(scaled(limits::ETCD_PAGE_WORK) as u64), Vec::new());
    for item in items {
        if !page.is_empty() && store.work().is_over(until) {
            return (page, Bytes::copy_from_slice(item));
        }
        store.work().touch(item.len());
        page.push(item);
    }
    (page, Bytes::new())
}

/// A lease that has ended gets a TTL of -1.
pub(super) fn time_to_live(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let (LeaseQuery { id, keys: with_keys, start }, store) = (request(args)?, call.store());
    check(call, |rules| !with_keys || covers_lease(rules, store, id, Access::Read))?;
    let head = store.etcd_head();
    let Some(lease) = store.etcd_lease(&head, id) else { return respond(&response(&head, id, -1)) };
    let (keys, next) = page_of(store, store.etcd_lease_keys(id, &start).take_while(|_| with_keys));
    let keys = keys.into_iter().map(Bytes::copy_from_slice).collect();
    let ttl = (lease.left_ms(&head, call.now()) / 1000).clamp(0, lease.ttl_s);
    respond(&LeaseResponse { granted_ttl: lease.ttl_s, keys, next, ..response(&head, id, ttl) })
}

pub(super) fn list(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let (LeaseQuery { start, .. }, store) = (request(args)?, call.store());
    check(call, |_| true)?;
    let (head, (ids, next)) = (store.etcd_head(), page_of(store, store.etcd_lease_ids(&start)));
    let ids = ids.into_iter().map(BigEndian::read_i64);
    let ids = ids.filter(|id| store.etcd_lease(&head, *id).is_some());
    let leases = ids.map(|id| LeaseRequest { id, keys: false }).collect();
    respond(&LeaseLeasesResponse { header: ResponseHeader::at(head.revision), leases, next })
}
