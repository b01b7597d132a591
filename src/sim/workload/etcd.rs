//! Simulated clients of etcd's API. [`crate::checkers::etcd`] checks all that they see.
//!
//! They run the server's own [`Call`]s, and send the commands of those over RESP. A connection has a
//! watch and one other call at a time. The client then moves to another node, and resumes its watch there.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use raftkv_base::types::{Instant, ServerId};
use raftkv_etcd::messages::*;
use raftkv_etcd::{Call, Code, Format, Message, Method, Push, Status};
use raftkv_proto::reply::{Protocol, Reply};
use raftkv_proto::reply_decoder::{ReplyDecoder, Value};
use rand::{RngExt, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;

use crate::checkers::etcd::Model;
use crate::script::Settings;
use crate::world::link::Port;
use crate::world::network::{Host, StreamId};
use crate::world::process::PendingInput;
use crate::world::{Event, World};

/// Makes this module's RNG independent of the others derived from the same seed.
const SALT: u64 = 0xe7cd_5eed_e7cd_5eed;

/// One seed in this many has such clients.
const SEEDS_IN: u64 = 13;
const SEEDS_AT: u64 = 2;

/// In order. Their names in the store need escapes, and one is a prefix of another.
const KEYS: [&[u8]; 6] = [b"a", b"a\0", b"a\0b", b"a\xff", b"b", b"c"];

/// The places of a connection's calls.
const WATCH: usize = 0;
const OTHER: usize = 1;

pub(crate) fn configure(seed: u64, settings: &mut Settings) {
    settings.etcd_clients = if seed % SEEDS_IN == SEEDS_AT { 2 } else { 0 };
}

/// What the call beside the watch has asked, as far as its response is checked.
#[derive(Debug)]
enum Asked {
    Txn(TxnRequest),
    /// With the revision that had been committed before.
    Range(RangeRequest, i64),
    Other,
}

#[derive(Debug)]
struct Link {
    server: ServerId,
    stream: StreamId,
    decoder: ReplyDecoder,
    calls: [Option<Call>; 2],
    /// The places of the calls whose commands are unanswered, oldest first.
    awaited: VecDeque<usize>,
    asked: Asked,
    /// The events of a revision that arrives in fragments.
    fragments: Vec<raftkv_etcd::messages::Event>,
}

#[derive(Debug)]
pub(crate) struct EtcdClient {
    number: usize,
    random: Xoshiro256PlusPlus,
    link: Option<Link>,
    /// When it moves to another node.
    moves_at: Instant,
    watch: WatchCreateRequest,
    /// Its watch has had every event up to this revision.
    watched: i64,
    transactions: u64,
}

fn call(method: &str, place: usize, request: &impl Message) -> Option<Call> {
    let method =
        Method::of_grpc_path(&format!("/etcdserverpb.{method}")).expect("it is implemented");
    let mut call = Call::new(method, Format::Protobuf, place as u64, false);
    call.receive(request.encode_to_vec().into());
    call.end_input();
    Some(call)
}

impl EtcdClient {
    pub(crate) fn all(seed: u64, settings: &Settings) -> Vec<EtcdClient> {
        let client = |number: usize| {
            let (key, range_end) = [(KEYS[0], &b"z"[..]), (KEYS[1], KEYS[4])][number % 2];
            let (key, range_end, fragment) = (key.into(), range_end.into(), number % 2 == 1);
            EtcdClient {
                number,
                random: Xoshiro256PlusPlus::seed_from_u64(seed ^ SALT ^ number as u64),
                link: None,
                moves_at: Default::default(),
                watch: WatchCreateRequest {
                    key,
                    range_end,
                    fragment,
                    prev_kv: true,
                    ..Default::default()
                },
                watched: 1,
                transactions: 0,
            }
        };
        (0..settings.etcd_clients as usize).map(client).collect()
    }

    fn range(&mut self) -> RangeRequest {
        let [start, end] = [(); 2].map(|()| self.random.random_range(0..KEYS.len()));
        let range_end = if end > start { KEYS[end] } else { b"" }.into();
        let limit = self.random.random_range(0..4);
        RangeRequest { key: KEYS[start].into(), range_end, limit, ..RangeRequest::default() }
    }

    /// Its first comparison always holds, and makes it differ from every other transaction.
    fn transaction(&mut self) -> TxnRequest {
        self.transactions += 1;
        let name = format!("{}:{}", self.number, self.transactions);
        let compare = |key: Bytes, mod_revision| Compare {
            key,
            target: compare_target::MOD,
            mod_revision,
            ..Default::default()
        };
        let mut txn = TxnRequest {
            compare: vec![compare(name.clone().into(), 0)],
            ..TxnRequest::of(self.range())
        };
        if self.random.random_bool(0.3) {
            let RangeRequest { key, .. } = self.range();
            txn.compare.push(compare(key, self.watched * self.random.random_range(0..2)));
            txn.failure.push(self.range().into());
        }
        if self.random.random_bool(0.25) {
            let RangeRequest { key, range_end, .. } = self.range();
            txn.success.push(DeleteRangeRequest { key, range_end, prev_kv: true }.into());
        } else {
            // With small limits, a few of the long values fill a page or a response.
            let value = Bytes::from(name.repeat([1, 1, 400][self.random.random_range(0..3)]));
            let (lease, first) =
                (self.random.random_range(-3..3).max(0), self.random.random_range(0..KEYS.len()));
            for key in KEYS.into_iter().skip(first).take(self.random.random_range(1..5)) {
                let put = PutRequest {
                    key: key.into(),
                    value: value.clone(),
                    lease,
                    prev_kv: true,
                    ..Default::default()
                };
                txn.success.push(put.into());
            }
        }
        txn.success.push(self.range().into());
        txn
    }

    fn next_call(&mut self, model: &Model) -> (Option<Call>, Asked) {
        let (id, past) =
            (self.random.random_range(1..3), self.watched - self.random.random_range(0..8));
        match self.random.random_range(0..40) {
            0..20 => {
                let txn = self.transaction();
                (call("KV/Txn", OTHER, &txn), Asked::Txn(txn))
            }
            draw @ 20..33 => {
                let range =
                    RangeRequest { revision: if draw < 25 { past } else { 0 }, ..self.range() };
                (call("KV/Range", OTHER, &range), Asked::Range(range, model.revision()))
            }
            33..37 => {
                (call("Lease/LeaseGrant", OTHER, &LeaseGrantRequest { ttl: 2, id }), Asked::Other)
            }
            37 => (
                call("Lease/LeaseKeepAlive", OTHER, &LeaseRequest { id: 1, keys: false }),
                Asked::Other,
            ),
            38 => (
                call("Lease/LeaseRevoke", OTHER, &LeaseRequest { id: 1, keys: false }),
                Asked::Other,
            ),
            _ => (call("KV/Compact", OTHER, &CompactionRequest { revision: past }), Asked::Other),
        }
    }

    /// Checks what its calls have produced. Returns whether its watch continues.
    fn check(&mut self, model: &mut Model) -> bool {
        let link = self.link.as_mut().expect("it is connected");
        if let Some(mut call) = link.calls[OTHER].take_if(|call| call.outcome().is_some()) {
            let response = call.take_response().unwrap_or_default().concat();
            match (&link.asked, call.outcome().cloned().expect("it has ended")) {
                (Asked::Txn(txn), Ok(())) => {
                    model.check_outcome(txn, TxnResponse::decode(&response[..]).ok().as_ref())
                }
                (Asked::Txn(txn), Err(status))
                    if status != Status::TIMED_OUT && status.code != Code::Unknown =>
                {
                    model.check_outcome(txn, None)
                }
                (Asked::Range(range, least), Ok(())) => model.check_range(
                    range,
                    &Message::decode(&response[..]).unwrap_or_default(),
                    *least,
                ),
                (Asked::Range(range, _), Err(status)) => {
                    let is_right = status != Status::FUTURE_REVISION
                        && (status != Status::COMPACTED || range.revision < model.compacted);
                    assert!(is_right, "etcd-model: {status:?} for revision {}", range.revision);
                }
                _ => {}
            }
        }
        let watch = link.calls[WATCH].as_mut().expect("it lasts as long as the connection");
        while let Some(chunks) = watch.take_response() {
            let mut response = WatchResponse::decode(&chunks.concat()[..]).unwrap_or_default();
            link.fragments.append(&mut response.events);
            assert!(self.watch.fragment || !response.fragment, "etcd-model: a revision is split");
            if response.compact_revision > 0 {
                let is_right = self.watched + 1 < response.compact_revision
                    && response.compact_revision <= model.compacted;
                assert!(is_right, "etcd-model: {response:?} after {}", self.watched);
                self.watched = response.compact_revision - 1;
            }
            if response.canceled {
                return false;
            } else if !response.created && !response.fragment {
                let through = response.header.unwrap_or_default().revision;
                model.check_events(
                    &self.watch,
                    (self.watched, through),
                    &std::mem::take(&mut link.fragments),
                );
                self.watched = through;
            }
        }
        watch.outcome().is_none()
    }
}

impl World {
    /// Connects or moves if that is due, and starts the next call. After the faults, it only watches.
    pub(crate) fn etcd_client_acts(&mut self, number: usize) {
        let (think_ms, stay_ms) =
            (self.script.settings.think_ms, self.script.settings.client_timeout_ms);
        let pause = Duration::from_micros(
            self.etcd_clients[number].random.random_range(0..4000 * think_ms.max(5)),
        );
        self.schedule(pause + self.sleeps_until.since(self.now), Event::EtcdClient { number });
        if self.sleeps_until > self.now {
            return;
        } else if self.now >= self.etcd_clients[number].moves_at {
            self.disconnect_etcd_client(number);
        }
        if self.etcd_clients[number].link.is_none() {
            let servers = if self.is_healing { self.healthy() } else { self.ids() };
            let draw = self.etcd_clients[number].random.random_range(0..servers.len().max(1));
            let passes =
                |id: &ServerId| self.network.passes(Host::EtcdClient(number), Host::Server(*id));
            let Some(server) =
                servers.get(draw).copied().filter(|id| self.node(*id).is_some() && passes(id))
            else {
                return;
            };
            let stream = self.network.connect(Host::EtcdClient(number), Host::Server(server));
            self.deliver(server, PendingInput::Accepted(stream, Port::Client));
            let client = &mut self.etcd_clients[number];
            let create =
                WatchCreateRequest { start_revision: client.watched + 1, ..client.watch.clone() };
            let watch = call(
                "Watch/Watch",
                WATCH,
                &WatchRequest { create_request: Some(create), ..Default::default() },
            );
            let (decoder, awaited, fragments) = (ReplyDecoder::new(), VecDeque::new(), Vec::new());
            client.link = Some(Link {
                server,
                stream,
                decoder,
                calls: [watch, None],
                awaited,
                asked: Asked::Other,
                fragments,
            });
            client.moves_at = self
                .now
                .after(Duration::from_millis(stay_ms * if self.is_healing { 20 } else { 1 }));
        }
        let client = &mut self.etcd_clients[number];
        let is_free = client.link.as_ref().is_some_and(|link| link.calls[OTHER].is_none());
        let next =
            (is_free && !self.is_healing).then(|| client.next_call(self.checkers.etcd_model()));
        let link = client.link.as_mut().expect("it has just connected");
        if let Some((call, asked)) = next {
            (link.calls[OTHER], link.asked) = (call, asked);
        }
        let asks = self.is_healing || client.random.random_bool(0.2);
        if let Some(watch) = link.calls[WATCH].as_mut().filter(|it| it.wants_input() && asks) {
            watch.receive(
                WatchRequest { progress_request: Some(Empty {}), ..Default::default() }
                    .encode_to_vec()
                    .into(),
            );
            watch.set_congested(!self.is_healing && client.random.random_bool(0.3));
        }
        self.advance_etcd_client(number);
    }

    /// Waits up to `timeout` for every watch to reach the last revision.
    pub(crate) fn await_etcd_watches(&mut self, timeout: Duration) {
        let (deadline, last) = (self.now.after(timeout), self.checkers.etcd_model().revision());
        while let Some(watched) =
            self.etcd_clients.iter().map(|it| it.watched).find(|it| *it < last)
        {
            assert!(
                self.now < deadline,
                "convergence: a watch of etcd's API is at {watched} of {last}"
            );
            self.run_for(Duration::from_millis(5));
        }
    }

    fn advance_etcd_client(&mut self, number: usize) {
        let client = &mut self.etcd_clients[number];
        let Some(link) = &mut client.link else { return };
        for (place, call) in link.calls.iter_mut().enumerate() {
            let Some(command) = call.as_mut().and_then(|it| it.advance(&ResponseHeader::default()))
            else {
                continue;
            };
            let (words, mut bytes) =
                ([b"ETCD", command.name.as_bytes(), &command.argument], Vec::new());
            Reply::Array(words.map(Reply::bulk).into()).encode(Protocol::Resp2, &mut bytes);
            link.awaited.push_back(place);
            self.network.send(self.now, link.stream, 0, bytes.into());
        }
        if self.checkers.distrusted.contains(&link.server)
            || !client.check(self.checkers.etcd_model())
        {
            self.disconnect_etcd_client(number);
        }
    }

    fn disconnect_etcd_client(&mut self, number: usize) {
        if let Some(link) = self.etcd_clients[number].link.take() {
            self.network.close(self.now, link.stream, 0);
        }
    }

    pub(crate) fn etcd_client_loses(&mut self, number: usize, stream: StreamId) {
        self.etcd_clients[number].link.take_if(|link| link.stream == stream);
    }

    pub(crate) fn etcd_client_receives(
        &mut self,
        number: usize,
        stream: StreamId,
        mut bytes: &[u8],
    ) {
        while let Some(link) =
            self.etcd_clients[number].link.as_mut().filter(|it| it.stream == stream)
            && let Some(value) = link.decoder.decode(&mut bytes).expect("servers speak RESP")
        {
            let place = if matches!(value, Value::Array(_)) {
                Some(WATCH)
            } else {
                link.awaited.pop_front()
            };
            // A node may explain why it closes a connection.
            let Some(call) = place.and_then(|place| link.calls[place].as_mut()) else { continue };
            match &value {
                Value::Bulk(message) => call.answer(Ok(message.clone().into())),
                Value::Error(error) => call.answer(Err(error)),
                Value::Array(parts)
                    if let [_, Value::Integer(push), Value::Bulk(message)] = &parts[..] =>
                {
                    call.push(
                        Push::of_number(*push).expect("the node has sent it"),
                        message.clone().into(),
                    )
                }
                other => panic!("etcd-model: e{number} has received {other:?}"),
            }
            self.count_fault("etcd-message");
            self.advance_etcd_client(number);
        }
    }
}
