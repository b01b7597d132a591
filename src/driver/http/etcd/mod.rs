//! The two transports of etcd's API: gRPC, and the JSON gateway over HTTP/1.
//!
//! Both run the calls of `raftkv-etcd`. For the node, a connection is one client that sends `ETCD`
//! commands and receives pushes.

mod filter;
mod gateway;
mod grpc;

use bytes::Bytes;
pub(super) use gateway::{Ending, Gateway};
pub(super) use grpc::Connection;
use raftkv_commands::server::connection::ReadMode;
use raftkv_etcd::messages::ResponseHeader;
use raftkv_etcd::{Command, Push};
use raftkv_node::{HttpContext, HttpCredentials};
use raftkv_proto::args::push_arg;
use raftkv_proto::reply::Reply;
use raftkv_proto::reply_decoder::{ReplyDecoder, Value};

use crate::conversation::Inbox;

/// A client that has not logged in does so before it sends more than this of a request.
pub(super) const UNCHECKED_BYTES: usize = 4096;

/// The node's part of a response's header.
fn identity(inbox: &Inbox<'_>) -> ResponseHeader {
    let (cluster_id, member_id) = (inbox.host.lineage.0, inbox.host.sender.0);
    ResponseHeader { cluster_id, member_id, revision: 0, raft_term: inbox.policy.term.0 }
}

/// The settings with which a command of a call with these credentials runs.
fn context_of(command: &Command, credentials: Option<&HttpCredentials>) -> HttpContext {
    HttpContext {
        read_mode: command.is_stale.then_some(ReadMode::Stale),
        credentials: command
            .token
            .clone()
            .map(HttpCredentials::Token)
            .or_else(|| credentials.cloned()),
        ..HttpContext::default()
    }
}

/// Passes a command to the node. Without a context, it has that of the command before it.
fn submit(command: &Command, context: Option<HttpContext>, inbox: &mut Inbox<'_>) {
    let mut args = Vec::with_capacity(command.argument.len() + 32);
    [b"ETCD", command.name.as_bytes(), &command.argument]
        .iter()
        .for_each(|it| push_arg(&mut args, it));
    inbox.requests.push_http(inbox.client, 3, args, context);
}

fn outcome_of(reply: &Reply) -> Result<Bytes, &str> {
    match reply {
        Reply::Bulk(message) => Ok(message.clone()),
        Reply::Error(error) => Err(error),
        other => unreachable!("an ETCD command does not reply with {other:?}"),
    }
}

/// The node's pushes, each with the number of its stream.
fn decode_pushes(mut messages: &[u8]) -> impl Iterator<Item = (u64, Push, Bytes)> {
    let mut decoder = ReplyDecoder::new();
    std::iter::from_fn(move || {
        let Value::Array(parts) = decoder.decode(&mut messages).ok()?? else { return None };
        let [Value::Integer(stream), Value::Integer(push), Value::Bulk(message)] =
            <[Value; 3]>::try_from(parts).ok()?
        else {
            return None;
        };
        Some((stream.cast_unsigned(), Push::of_number(push)?, message.into()))
    })
}
