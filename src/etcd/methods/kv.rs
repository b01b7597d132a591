//! The calls on keys.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;
use raftkv_base::limits;

use crate::call::{Command, Io};
use crate::json::Json;
use crate::messages::*;
use crate::{Operation, Status};

/// Runs a transaction with the weakest command that can. One without puts works on full disks.
pub(super) async fn transact(io: &Io, txn: &TxnRequest) -> Result<TxnResponse, Status> {
    txn.check()?;
    let name = match () {
        () if txn.has_put() => "TXN",
        () if txn.has_deletion() => "DELETE",
        () => "READ",
    };
    let is_stale = name == "READ"
        && txn.has(&mut |_| true)
        && !txn.has(&mut |it| !matches!(it, Operation::Range(range) if range.serializable));
    let command = Command { is_stale, ..Command::new(name, txn) };
    if command.argument.len() > limits::ETCD_REQUEST_BYTES {
        return Err(Status::TOO_LARGE);
    }
    let mut response: TxnResponse = io.run(command).await?;
    io.identify(&mut response.header);
    Ok(response)
}

pub(super) async fn txn(io: &Io) -> Result<(), Status> {
    transact(io, &io.request().await?).await.map(|response| io.send(&response))
}

pub(super) async fn put(io: &Io) -> Result<(), Status> {
    let txn = TxnRequest::of(io.request::<PutRequest>().await?);
    let TxnResponse { header, mut responses, .. } = transact(io, &txn).await?;
    let response = responses.pop().and_then(|it| it.response_put).unwrap_or_default();
    io.send(&PutResponse { header, ..*response });
    Ok(())
}

pub(super) async fn delete(io: &Io) -> Result<(), Status> {
    let txn = TxnRequest::of(io.request::<DeleteRangeRequest>().await?);
    let TxnResponse { header, mut responses, .. } = transact(io, &txn).await?;
    let response = responses.pop().and_then(|it| it.response_delete_range).unwrap_or_default();
    io.send(&DeleteRangeResponse { header, ..*response });
    Ok(())
}

/// The keys that one turn encodes of a sorted range.
const SORTED_KEYS: usize = 2048;

/// Reads a range in pages, all at the revision of the first, so that other commands run in between. It
/// passes the keys to `take` in their order, a few at a time, and returns the rest of the response.
async fn read(
    io: &Io,
    request: &RangeRequest,
    take: &mut impl FnMut(Vec<KeyValue>),
) -> Result<RangeResponse, Status> {
    request.check()?;
    let (mut rest, mut response, mut taken) = (request.clone(), RangeResponse::default(), 0);
    let (mut sorted, mut numbers) = (BTreeMap::new(), 0..);
    loop {
        let command = Command { is_stale: request.serializable, ..Command::new("PAGE", &rest) };
        let Page { revision, mut kvs, count, next } = io.run(command).await?;
        if response.header.is_none() {
            response.header = io.header(revision);
            if request.revision <= 0 {
                rest.revision = revision;
            }
        }
        response.count += count;
        if request.is_in_key_order() {
            response.more |= kvs.len() > request.most() - taken;
            kvs.truncate(request.most() - taken);
            taken += kvs.len();
            take(kvs);
            rest.count_only |= response.more;
            rest.limit = if request.limit > 0 { (request.limit - taken as i64).max(1) } else { 0 };
        } else {
            for (kv, number) in kvs.into_iter().zip(&mut numbers) {
                // A key that is kept must not keep its whole page alive.
                let [key, value] = [&kv.key, &kv.value].map(|it| Bytes::copy_from_slice(it));
                let kv = KeyValue { key, value, ..kv };
                io.keep(kv.encoded_len() as isize);
                sorted.insert(request.rank(&kv, number), kv);
                if sorted.len() > request.most() {
                    let last = if request.is_descending() {
                        sorted.pop_first()
                    } else {
                        sorted.pop_last()
                    };
                    io.keep(-last.map_or(0, |(_, kv)| kv.encoded_len() as isize));
                    response.more = true;
                }
            }
        }
        if next.is_empty() {
            break;
        }
        rest.key = next;
        io.check_canceled()?;
    }
    while !sorted.is_empty() {
        let first = || if request.is_descending() { sorted.pop_last() } else { sorted.pop_first() };
        let mut kvs = Vec::from_iter(std::iter::from_fn(first).take(SORTED_KEYS).map(|(_, kv)| kv));
        io.keep(-(kvs.iter().map(Message::encoded_len).sum::<usize>() as isize));
        kvs.iter_mut().filter(|_| request.keys_only).for_each(|kv| kv.value.clear());
        take(kvs);
        if !sorted.is_empty() {
            // Any command ends this turn's work.
            io.run::<()>(Command::new("LOGIN", &())).await?;
        }
    }
    Ok(response)
}

/// Whether a compaction has overtaken the pages of a read of the present.
fn is_overtaken(request: &RangeRequest, outcome: &Result<RangeResponse, Status>) -> bool {
    request.revision <= 0 && outcome.as_ref().is_err_and(|status| *status == Status::COMPACTED)
}

/// Reads a range of which few keys are wanted.
pub(super) async fn read_few(io: &Io, request: &RangeRequest) -> Result<RangeResponse, Status> {
    let mut kvs = Vec::new();
    match read(io, request, &mut |mut some| kvs.append(&mut some)).await {
        outcome if is_overtaken(request, &outcome) => read_at_once(io, request).await,
        outcome => Ok(RangeResponse { kvs, ..outcome? }),
    }
}

/// Reads the present again after a compaction has overtaken its pages. That holds up the node's other
/// commands, but cannot be overtaken.
async fn read_at_once(io: &Io, request: &RangeRequest) -> Result<RangeResponse, Status> {
    io.discard_parts();
    let mut txn = transact(io, &TxnRequest::of(request.clone())).await.map_err(|status| {
        // Clients repeat a read that times out.
        if status == Status::RESPONSE_TOO_LARGE { Status::TIMED_OUT } else { status }
    })?;
    let response = txn.responses.pop().and_then(|it| it.response_range).unwrap_or_default();
    Ok(RangeResponse { header: txn.header, ..*response })
}

pub(super) async fn range(io: &Io) -> Result<(), Status> {
    let request = io.request().await?;
    let add = &mut |kvs| io.add_items(&RangeResponse { kvs, ..RangeResponse::default() });
    match read(io, &request, add).await {
        outcome if is_overtaken(&request, &outcome) => io.send(&read_at_once(io, &request).await?),
        outcome => io.send_rest(&outcome?),
    }
    Ok(())
}

/// Runs a call that is one command with the same messages.
pub(super) async fn forward<
    Request: Message + Default + Json,
    Response: Message + Default + Json,
>(
    io: &Io,
    name: &'static str,
    header: fn(&mut Response) -> &mut Option<ResponseHeader>,
) -> Result<(), Status> {
    let mut response = io.run(Command::new(name, &io.request::<Request>().await?)).await?;
    io.identify(header(&mut response));
    io.send(&response);
    Ok(())
}

pub(super) async fn compact(io: &Io) -> Result<(), Status> {
    forward::<CompactionRequest, HeaderResponse>(io, "COMPACT", |it| &mut it.header).await
}
