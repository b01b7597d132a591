//! The calls on leases that have one response.
//!
//! Lists are read in pages, so that other commands run in between. As in etcd, a list is not a snapshot:
//! an item that is added or removed during the call may be in it or not.

use std::mem::take;

use super::kv::forward;
use crate::Status;
use crate::call::{Command, Io};
use crate::messages::*;

pub(super) async fn grant(io: &Io) -> Result<(), Status> {
    forward::<LeaseGrantRequest, LeaseResponse>(io, "GRANT", |it| &mut it.header).await
}

pub(super) async fn revoke(io: &Io) -> Result<(), Status> {
    forward::<LeaseRequest, HeaderResponse>(io, "REVOKE", |it| &mut it.header).await
}

pub(super) async fn time_to_live(io: &Io) -> Result<(), Status> {
    let LeaseRequest { id, keys } = io.request().await?;
    let mut query = LeaseQuery { id, keys, ..LeaseQuery::default() };
    loop {
        let mut page: LeaseResponse = io.run(Command::new("TTL", &query)).await?;
        if page.ttl < 0 {
            io.discard_parts();
        }
        io.add_items(&LeaseResponse { keys: take(&mut page.keys), ..Default::default() });
        if page.next.is_empty() {
            io.identify(&mut page.header);
            io.send_rest(&page);
            return Ok(());
        }
        query.start = page.next;
        io.check_canceled()?;
    }
}

pub(super) async fn list(io: &Io) -> Result<(), Status> {
    io.request::<Empty>().await?;
    let mut query = LeaseQuery::default();
    loop {
        let LeaseLeasesResponse { mut header, leases, next } =
            io.run(Command::new("LEASES", &query)).await?;
        io.add_items(&LeaseLeasesResponse { leases, ..Default::default() });
        if next.is_empty() {
            io.identify(&mut header);
            io.send_rest(&HeaderResponse { header });
            return Ok(());
        }
        query.start = next;
        io.check_canceled()?;
    }
}
