//! The `ETCD` commands that use the store. Each takes a protobuf message, and replies with one.

mod leases;
pub mod permissions;
mod ranges;
mod txn;

use bytes::Bytes;
use raftkv_base::limits;
use raftkv_etcd::messages::{CompactionRequest, HeaderResponse, ResponseHeader};
use raftkv_etcd::{Message, Status};

use crate::dispatch::prelude::*;

pub(crate) const HANDLERS: &[Handler] = &[
    Handler::data("etcd|page", ranges::page),
    Handler::data("etcd|read", txn::run),
    Handler::data("etcd|delete", txn::run),
    Handler::data("etcd|txn", txn::run).needs(txn::need),
    Handler::data("etcd|compact", compact),
    Handler::data("etcd|grant", leases::grant).needs(|_, _| Need::Lock),
    Handler::data("etcd|revoke", leases::revoke),
    Handler::data("etcd|keepalive", leases::keep_alive),
    Handler::data("etcd|ttl", leases::time_to_live),
    Handler::data("etcd|leases", leases::list),
];

pub fn fail(status: Status) -> Stop {
    status.reply().into()
}

fn require(holds: bool, otherwise: Status) -> Outcome<()> {
    if holds { Ok(()) } else { Err(fail(otherwise)) }
}

/// The message of an `ETCD` command.
pub fn request<T: Message + Default>(args: Args<'_>) -> Outcome<T> {
    let message = args.get(2).unwrap_or_default();
    require(message.len() <= limits::ETCD_MESSAGE_BYTES, Status::TOO_LARGE)?;
    T::decode(Bytes::copy_from_slice(message)).map_err(|_| fail(Status::MALFORMED))
}

pub fn respond(response: &impl Message) -> Outcome {
    Ok(Reply::Bulk(response.encode_to_vec().into()))
}

/// Ends the leases that are due. A write must not take a revision while one has partly ended.
fn end_leases(call: &mut Call<'_>) -> Outcome<()> {
    while !call.store_mut().change_etcd(|store, head| store.end_etcd_leases(head, 64)) {
        ensure(!call.is_spent(), Stop::Pause)?;
    }
    Ok(())
}

/// Compaction affects all keys, so it needs the permission to write all.
fn compact(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let CompactionRequest { revision } = request(args)?;
    permissions::check(call, |rules| rules.may_access(Target::EVERYTHING, Access::Write))?;
    call.store_mut().change_etcd(|_, head| {
        require(revision > head.compacted, Status::COMPACTED)?;
        require(revision <= head.revision, Status::FUTURE_REVISION)?;
        head.compact(revision);
        respond(&HeaderResponse { header: ResponseHeader::at(head.revision) })
    })
}
