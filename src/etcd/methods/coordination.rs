//! Locks and elections, with the keys that Go's `concurrency` package uses, so that both can compete.
//!
//! A contender creates the key `name/LEASE`, and holds the lock once no older key has that prefix. It
//! watches only its predecessor, so a release wakes one waiter.

use bytes::Bytes;
use prost::Message;

use super::kv::{read_few, transact};
use crate::call::{Command, Input, Io};
use crate::messages::*;
use crate::{Code, KeyRange, Status};

/// The TTL in seconds of the lease for a request that names none.
const DEFAULT_TTL: i64 = 60;

fn prefix_of(name: &[u8]) -> RangeRequest {
    let range = KeyRange::of_prefix(&[name, b"/"].concat());
    let range_end = range.end().expect("the prefix ends in a slash").clone();
    let sort_target = sort_target::CREATE;
    RangeRequest { key: range.start, range_end, sort_target, limit: 1, ..RangeRequest::default() }
}

/// The first key that `request` finds, and the response's revision.
async fn first(io: &Io, request: &RangeRequest) -> Result<(Option<KeyValue>, i64), Status> {
    let RangeResponse { header, mut kvs, .. } = read_few(io, request).await?;
    Ok((kvs.pop(), header.unwrap_or_default().revision))
}

/// A transaction that runs `operation` if the key was created at `revision`, or is missing for 0.
fn if_created(key: &Bytes, revision: i64, operation: impl Into<RequestOp>) -> TxnRequest {
    let (key, target) = (key.clone(), compare_target::CREATE);
    let compare = vec![Compare { key, target, create_revision: revision, ..Compare::default() }];
    TxnRequest { compare, ..TxnRequest::of(operation) }
}

fn put(LeaderKey { key, lease, .. }: &LeaderKey, value: Bytes) -> PutRequest {
    PutRequest { key: key.clone(), value, lease: *lease, ..PutRequest::default() }
}

async fn release(io: &Io, own: &LeaderKey) -> Result<TxnResponse, Status> {
    let delete = DeleteRangeRequest { key: own.key.clone(), ..DeleteRangeRequest::default() };
    transact(io, &if_created(&own.key, own.rev, delete)).await
}

async fn watch_after(io: &Io, key: Bytes, range_end: Bytes, revision: i64) -> Result<(), Status> {
    let (start_revision, fragment) = (revision + 1, true);
    let create =
        WatchCreateRequest { key, range_end, start_revision, fragment, ..Default::default() };
    io.watch(WatchRequest { create_request: Some(create), ..WatchRequest::default() }).await
}

/// The next response that has events or ends the watch.
async fn next_change(io: &Io) -> Result<WatchResponse, Status> {
    loop {
        let Input::Push(_, bytes) = io.input::<Empty>().await? else { continue };
        let response = WatchResponse::decode(bytes).expect("the node has encoded it");
        if response.canceled && response.compact_revision == 0 {
            return Err(Status::DENIED);
        } else if !response.created {
            return Ok(response);
        }
    }
}

/// Waits until `own` is the oldest key, and returns the revision at which it was. The same read shows
/// that the key still exists, so a contender whose lease has ended never gets the lock.
async fn await_turn(io: &Io, own: &LeaderKey) -> Result<i64, Status> {
    let (sort_order, max_create_revision) = (sort_order::DESCEND, own.rev);
    let newest = RangeRequest { sort_order, max_create_revision, limit: 2, ..prefix_of(&own.name) };
    loop {
        let RangeResponse { header, kvs, .. } = read_few(io, &newest).await?;
        let revision = header.unwrap_or_default().revision;
        let Some(before) = kvs.iter().find(|kv| kv.create_revision < own.rev) else {
            let expired = || Status::new(Code::Unknown, "mutex: session is expired");
            return kvs.iter().any(|kv| kv.key == own.key).then_some(revision).ok_or_else(expired);
        };
        watch_after(io, before.key.clone(), Bytes::new(), revision).await?;
        next_change(io).await?;
        io.unwatch().await;
    }
}

/// Joins the queue, or keeps its place there, and waits. It leaves the queue if that fails.
async fn contend(io: &Io) -> Result<(LeaderKey, Option<ResponseHeader>), Status> {
    let CampaignRequest { name, mut lease, value } = io.request().await?;
    if lease == 0 {
        let grant = Command::new("GRANT", &LeaseGrantRequest { ttl: DEFAULT_TTL, id: 0 });
        lease = io.run::<LeaseResponse>(grant).await?.id;
    }
    let key = Bytes::from([&name, format!("/{lease:x}").as_bytes()].concat());
    let mut own = LeaderKey { name, key: key.clone(), rev: 0, lease };
    let get = RangeRequest { key, ..RangeRequest::default() };
    let join = if_created(&own.key, 0, put(&own, value.clone()));
    let mut joined = transact(io, &TxnRequest { failure: vec![get.into()], ..join }).await?;
    let earlier = joined.responses.pop().and_then(|it| it.response_range?.kvs.pop());
    own.rev = earlier
        .as_ref()
        .map_or(joined.header.unwrap_or_default().revision, |kv| kv.create_revision);
    if earlier.is_some_and(|kv| kv.value != value) {
        transact(io, &if_created(&own.key, own.rev, put(&own, value))).await?;
    }
    let mut turn = await_turn(io, &own).await;
    // A client that repeats its request may already hold the lock.
    if joined.succeeded {
        turn = io.check_canceled().and(turn);
    }
    if turn.as_ref().is_err_and(|status| joined.succeeded || *status == Status::CANCELED) {
        // If this fails too, the key ends with its lease.
        let _ = release(io, &own).await;
    }
    Ok((own, io.header(turn?)))
}

pub(super) async fn lock(io: &Io) -> Result<(), Status> {
    contend(io).await.map(|(own, header)| io.send(&LockResponse { header, key: own.key }))
}

pub(super) async fn campaign(io: &Io) -> Result<(), Status> {
    contend(io).await.map(|(own, header)| io.send(&CampaignResponse { header, leader: Some(own) }))
}

pub(super) async fn unlock(io: &Io) -> Result<(), Status> {
    let UnlockRequest { key } = io.request().await?;
    let txn = TxnRequest::of(DeleteRangeRequest { key, ..DeleteRangeRequest::default() });
    transact(io, &txn).await.map(|it| io.send(&HeaderResponse { header: it.header }))
}

async fn leader_and_value(io: &Io) -> Result<(LeaderKey, Bytes), Status> {
    let ProclaimRequest { leader, value } = io.request().await?;
    let missing = || Status::new(Code::Unknown, "\"leader\" field must be provided");
    Ok((leader.ok_or_else(missing)?, value))
}

pub(super) async fn proclaim(io: &Io) -> Result<(), Status> {
    let (own, value) = leader_and_value(io).await?;
    let response = transact(io, &if_created(&own.key, own.rev, put(&own, value))).await?;
    if !response.succeeded {
        return Err(Status::new(Code::Unknown, "election: not leader"));
    }
    io.send(&HeaderResponse { header: response.header });
    Ok(())
}

pub(super) async fn resign(io: &Io) -> Result<(), Status> {
    let (own, _) = leader_and_value(io).await?;
    release(io, &own).await.map(|it| io.send(&HeaderResponse { header: it.header }))
}

pub(super) async fn leader(io: &Io) -> Result<(), Status> {
    let (kv, revision) =
        first(io, &prefix_of(&io.request::<CampaignRequest>().await?.name)).await?;
    let kv = kv.ok_or_else(|| Status::new(Code::Unknown, "election: no leader"))?;
    io.send(&LeaderResponse { header: io.header(revision), kv: Some(kv) });
    Ok(())
}

/// Sends the leader's key whenever it changes, by reading it at each revision that has an event.
pub(super) async fn observe(io: &Io) -> Result<(), Status> {
    let prefix = prefix_of(&io.request::<CampaignRequest>().await?.name);
    let mut sent = None;
    let mut report = |(kv, revision): (Option<KeyValue>, i64)| {
        if kv.is_some() && kv != sent {
            sent.clone_from(&kv);
            io.send(&LeaderResponse { header: io.header(revision), kv });
        }
    };
    loop {
        let (kv, revision) = first(io, &prefix).await?;
        report((kv, revision));
        watch_after(io, prefix.key.clone(), prefix.range_end.clone(), revision).await?;
        // A compaction ends the watch, and the next one starts from the present.
        'watch: while let WatchResponse { canceled: false, events, .. } = next_change(io).await? {
            for revision in events.into_iter().filter_map(|it| Some(it.kv?.mod_revision)) {
                match first(io, &RangeRequest { revision, ..prefix.clone() }).await {
                    Err(status) if status == Status::COMPACTED => break 'watch,
                    found => report((found?.0, revision)),
                }
            }
        }
        io.unwatch().await;
    }
}
