//! `PUBSUB CHANNELS` and `NUMSUB` for the whole cluster: the node asks its connected peers and
//! merges their replies with its own. A peer that does not answer in time is left out.

use std::collections::{BTreeMap, BTreeSet};

use super::{Timer, Timers};
use crate::kv::table::TABLE;
use crate::limits;
use crate::node::backend::{Backend, notes};
use crate::node::clients::Origin;
use crate::node::effect::Effect;
use crate::proto::admin::{decode_args, encode_args};
use crate::proto::args::Args;
use crate::proto::kept_reply::{decode_reply, encode_reply, stable_size};
use crate::proto::reply::Reply;
use crate::types::{CommandSet, Instant, ServerId};

/// A message is split into notes of this size, which carry these flags.
const CHUNK_BYTES: usize = limits::ADMIN_BYTES - 64;
const FIRST: u8 = 1;
const LAST: u8 = 2;
const IS_ANSWER: u8 = 4;
/// Raft shares the connection, so larger replies are refused.
const MESSAGE_BYTES: usize = 4 * 1024 * 1024;
const TOO_LARGE: &str = "ERR the channels of one node exceed 4 MiB; ask for fewer";

#[derive(Debug)]
struct Query {
    origin: Origin,
    /// Whether it is `NUMSUB`, whose counts are added. Lists of channels are united.
    is_count: bool,
    reply: Reply,
    awaited: Vec<ServerId>,
}

#[derive(Debug)]
pub struct Census {
    queries: BTreeMap<u64, Query>,
    /// Starts at random, so that an answer to an earlier process matches nothing.
    next_id: u64,
    incoming: BTreeMap<ServerId, Vec<u8>>,
}

impl Census {
    pub fn new(seed: u64) -> Census {
        Census { queries: BTreeMap::new(), next_id: seed / 2, incoming: BTreeMap::new() }
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.queries.is_empty()
    }

    /// Asks the peers. Returns the reply if there is none to ask.
    pub fn begin(
        &mut self,
        timers: &mut Timers,
        backend: &Backend,
        now: Instant,
        origin: Origin,
        args: Args<'_>,
        effects: &mut Vec<Effect>,
    ) -> Option<Reply> {
        let (is_count, reply) = local(backend, args).expect("the caller checked the command");
        let raft = backend.replica.raft();
        let members = raft.membership().members().iter().map(|member| member.id);
        let awaited: Vec<_> = members.filter(|id| raft.has_link(*id)).collect();
        if awaited.is_empty() || backend.replica.machine().command_set() < CommandSet::THIRD {
            return Some(reply);
        }
        backend.replica.store().work().add(reply.held_bytes());
        if args.encoded().len() > MESSAGE_BYTES {
            return Some(Reply::Error(TOO_LARGE.into()));
        }
        self.next_id += 1;
        let id = self.next_id;
        let message = [&id.to_le_bytes()[..], &encode_args(args)].concat();
        awaited.iter().for_each(|peer| send(backend, *peer, 0, &message, effects));
        timers.set(Timer::Census(id), now.after(2 * backend.config.raft.election_timeout.1));
        self.queries.insert(id, Query { origin, is_count, reply, awaited });
        None
    }

    /// Handles a `census` note, which is a chunk of a query or of an answer.
    pub fn receive(
        &mut self,
        backend: &Backend,
        from: ServerId,
        flags: u8,
        chunk: &[u8],
        effects: &mut Vec<Effect>,
    ) {
        let earlier = self
            .incoming
            .remove(&from)
            .filter(|earlier| flags & FIRST == 0 && earlier.len() <= MESSAGE_BYTES);
        let mut message = earlier.unwrap_or_default();
        message.extend_from_slice(chunk);
        if flags & LAST == 0 {
            self.incoming.insert(from, message);
            return;
        }
        let Some((id, body)) = message.split_first_chunk() else { return };
        if flags & IS_ANSWER != 0 {
            if let Some((query, reply)) =
                self.queries.get_mut(&u64::from_le_bytes(*id)).zip(decode_reply(body))
                && query.awaited.contains(&from)
            {
                query.awaited.retain(|peer| *peer != from);
                query.merge(reply);
            }
        } else if let Some((_, reply)) = decode_args(body).and_then(|args| local(backend, args)) {
            let mut answer = id.to_vec();
            encode_reply(
                &if stable_size(&reply) > MESSAGE_BYTES {
                    Reply::Error(TOO_LARGE.into())
                } else {
                    reply
                },
                &mut answer,
            );
            send(backend, from, IS_ANSWER, &answer, effects);
        }
    }

    /// Answers the oldest queries, as long as no connected peer still owes them an answer.
    pub(super) fn release_finished(
        &mut self,
        timers: &mut Timers,
        backend: &mut Backend,
        effects: &mut Vec<Effect>,
    ) {
        while let Some((&id, oldest)) = self.queries.first_key_value()
            && !oldest.awaited.iter().any(|peer| backend.replica.raft().has_link(*peer))
        {
            self.answer(timers, backend, id, effects);
        }
    }

    /// Answers a query with what it has collected.
    pub(super) fn answer(
        &mut self,
        timers: &mut Timers,
        backend: &mut Backend,
        id: u64,
        effects: &mut Vec<Effect>,
    ) {
        timers.stop(&Timer::Census(id));
        if let Some(Query { origin, reply, .. }) = self.queries.remove(&id) {
            backend.clients.answer(origin, reply, effects);
        }
    }
}

/// Whether the command counts subscribers, and this node's own reply. The arguments may come from a
/// peer, so they may name any command.
pub fn local(backend: &Backend, args: Args<'_>) -> Option<(bool, Reply)> {
    let (is_count, is_sharded) = match TABLE.resolve(args).ok()?.name {
        "pubsub|channels" => (false, false),
        "pubsub|shardchannels" => (false, true),
        "pubsub|numsub" => (true, false),
        "pubsub|shardnumsub" => (true, true),
        _ => return None,
    };
    let audience = backend.subscriptions.audience(is_sharded);
    Some(match is_count {
        true => (true, audience.count_subscribers(args)),
        false => (false, audience.list_channels(args, backend.replica.store())),
    })
}

fn send(backend: &Backend, to: ServerId, kind: u8, message: &[u8], effects: &mut Vec<Effect>) {
    let last = (message.len() - 1) / CHUNK_BYTES;
    for (number, chunk) in message.chunks(CHUNK_BYTES).enumerate() {
        let flags =
            kind | if number == 0 { FIRST } else { 0 } | if number == last { LAST } else { 0 };
        notes::send(backend, to, &[b"census", &[flags], chunk], effects);
    }
}

impl Query {
    fn merge(&mut self, other: Reply) {
        match (&mut self.reply, other) {
            (Reply::Array(own), Reply::Array(other)) if self.is_count => {
                for pair in own.iter_mut().zip(other) {
                    if let (Reply::Integer(sum), Reply::Integer(count)) = pair {
                        *sum = sum.saturating_add(count);
                    }
                }
            }
            (Reply::Array(own), Reply::Array(other)) => {
                let names: BTreeSet<_> = own
                    .drain(..)
                    .chain(other)
                    .filter_map(|name| if let Reply::Bulk(name) = name { Some(name) } else { None })
                    .collect();
                own.extend(names.into_iter().map(Reply::Bulk));
            }
            (Reply::Array(_), error) => self.reply = error,
            _ => {}
        }
    }
}
