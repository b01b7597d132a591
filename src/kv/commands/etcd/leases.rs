//! The commands on etcd's leases.

use bytes::Bytes;
use raftkv_base::limits;
use raftkv_etcd::Status;
use raftkv_etcd::messages::*;

use super::permissions::{check, covers_lease};
use super::{end_leases, request, require, respond};
use crate::dispatch::prelude::*;
use crate::state::etcd::{Head, Lease};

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

/// A lease that has ended gets a TTL of -1.
pub(super) fn time_to_live(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let (LeaseRequest { id, keys: with_keys }, store) = (request(args)?, call.store());
    check(call, |rules| !with_keys || covers_lease(rules, store, id, Access::Read))?;
    let head = store.etcd_head();
    let Some(lease) = store.etcd_lease(&head, id) else { return respond(&response(&head, id, -1)) };
    let keys = store.etcd_lease_keys(id, b"").take_while(|_| with_keys);
    let keys =
        keys.inspect(|key| store.work().touch(key.len())).map(Bytes::copy_from_slice).collect();
    let ttl = (lease.left_ms(&head, call.now()) / 1000).clamp(0, lease.ttl_s);
    respond(&LeaseResponse { granted_ttl: lease.ttl_s, keys, ..response(&head, id, ttl) })
}

pub(super) fn list(call: &mut Call<'_>, _: Args<'_>) -> Outcome {
    check(call, |_| true)?;
    let head = call.store().etcd_head();
    let leases: Vec<_> =
        call.store().etcd_lease_ids(&head).map(|id| LeaseRequest { id, keys: false }).collect();
    call.store().work().add(leases.len() * limits::PASSED_WORK);
    respond(&LeaseLeasesResponse { header: ResponseHeader::at(head.revision), leases })
}
