//! The watch streams of etcd's API.
//!
//! Every watcher reads the stored changes from its own position, so it can start at any revision that
//! is not compacted, and one that lags costs no memory. A watcher that has caught up waits in an index
//! by its range. One scan of the new changes finds those that have events again.
//!
//! A stream sends one thing at a time: it finishes a revision before any other response.

mod cursor;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use cursor::{Cursor, Reader};
use raftkv_base::limits;
use raftkv_base::limits::scaled;
use raftkv_base::testing::bugs::{Mutation, is_on};
use raftkv_base::types::{ClientId, Instant};
use raftkv_commands::{Access, Outcome, TABLE};
use raftkv_etcd::messages::*;
use raftkv_etcd::{KeyRange, Message, Push, Status};
use raftkv_kv::commands::etcd::fail;
use raftkv_kv::commands::etcd::permissions::covers;
use raftkv_kv::engine::work::Until;
use raftkv_kv::state::etcd::{Head, Position};
use raftkv_kv::state::store::Store;
use raftkv_kv::state::user::Users;
use raftkv_proto::reply::{Protocol, Reply};

use crate::clients::{Client, Clients, Credentials};
use crate::effect::Effect;

/// The ID in a response that concerns no watcher, or all.
const NO_WATCHER: i64 = -1;

const DENIED: &str = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";

type StreamId = (ClientId, u64);
type WatcherId = (StreamId, i64);

#[derive(Debug)]
struct Watcher {
    request: WatchCreateRequest,
    cursor: Cursor,
    /// Whether it has had no response since the last periodic progress was due.
    is_quiet: bool,
}

#[derive(Debug, Default)]
struct Stream {
    user: Arc<str>,
    /// The login that has opened it. `None` for an anonymous client.
    credentials: Option<Box<Credentials>>,
    watchers: BTreeMap<i64, Watcher>,
    /// The watchers that may have events, longest waiting first. All others are in the index.
    behind: VecDeque<i64>,
    /// Whether the first of those has been sent only a part of a revision.
    is_mid_revision: bool,
    /// The responses without events that have not been sent.
    notices: VecDeque<WatchResponse>,
    next_id: i64,
    is_paused: bool,
    wants_progress: bool,
    wants_periodic_progress: bool,
    is_due: bool,
}

/// The watchers that have caught up, by their ranges.
#[derive(Debug, Default)]
struct Index {
    keys: BTreeMap<Bytes, BTreeSet<WatcherId>>,
    ranges: BTreeMap<KeyRange, BTreeSet<WatcherId>>,
}

impl Index {
    fn insert(&mut self, range: &KeyRange, id: WatcherId) {
        match range.is_one_key() {
            true => self.keys.entry(range.start.clone()).or_default().insert(id),
            false => self.ranges.entry(range.clone()).or_default().insert(id),
        };
    }

    fn remove(&mut self, range: &KeyRange, id: WatcherId) {
        fn remove<K: Ord>(map: &mut BTreeMap<K, BTreeSet<WatcherId>>, key: &K, id: WatcherId) {
            if map.get_mut(key).is_some_and(|ids| ids.remove(&id) && ids.is_empty()) {
                map.remove(key);
            }
        }
        match range.is_one_key() {
            true => remove(&mut self.keys, &range.start, id),
            false => remove(&mut self.ranges, range, id),
        }
    }

    /// Takes out the watchers of a key.
    fn take(&mut self, key: &[u8]) -> Vec<WatcherId> {
        let ranges = self.ranges.extract_if(.., |range, _| range.contains(key));
        ranges.flat_map(|(_, ids)| ids).chain(self.keys.remove(key).into_iter().flatten()).collect()
    }

    fn take_all(&mut self) -> Vec<WatcherId> {
        let Index { keys, ranges } = std::mem::take(self);
        keys.into_values().chain(ranges.into_values()).flatten().collect()
    }
}

/// All watch streams of this node.
#[derive(Debug, Default)]
pub(crate) struct EtcdWatches {
    streams: BTreeMap<StreamId, Stream>,
    index: Index,
    /// The first change that the index has not been searched for, and whether that change exists.
    scanned: Position,
    is_scan_behind: bool,
    /// The streams that may have something to send, longest waiting first.
    due: VecDeque<StreamId>,
    progress_at: Instant,
    /// The accounted size of all streams, watchers and notices.
    bytes: usize,
}

/// What one turn's delivery works with.
pub(crate) struct Delivery<'a> {
    pub(crate) store: &'a Store,
    /// The node's part of a response's header.
    pub(crate) identity: ResponseHeader,
    pub(crate) clients: &'a mut Clients,
    pub(crate) effects: &'a mut Vec<Effect>,
}

/// The responses for one stream, which the client gets in one push.
#[derive(Default)]
struct Output {
    identity: ResponseHeader,
    bytes: Vec<u8>,
}

impl Output {
    /// `events` are the encoded events of the response.
    fn add(&mut self, id: StreamId, push: Push, mut response: WatchResponse, events: &[u8]) {
        if let Some(header) = &mut response.header {
            *header = ResponseHeader { revision: header.revision, ..self.identity };
        }
        let mut message = Vec::with_capacity(response.encoded_len() + events.len());
        response.encode(&mut message).expect("a vector grows");
        message.extend_from_slice(events);
        let numbers = [id.1.cast_signed(), push as i64].map(Reply::Integer);
        let parts = numbers.into_iter().chain([Reply::Bulk(message.into())]);
        Reply::Array(parts.collect()).encode(Protocol::Resp2, &mut self.bytes);
    }

    fn add_notice(&mut self, id: StreamId, notice: WatchResponse) {
        self.add(id, Push::Response, notice, &[]);
    }

    fn send(&mut self, client: ClientId, clients: &mut Clients, effects: &mut Vec<Effect>) {
        if !self.bytes.is_empty() {
            clients.push(client, std::mem::take(&mut self.bytes).into(), effects);
        }
    }
}

fn notice(watch_id: i64, revision: i64) -> WatchResponse {
    WatchResponse { header: ResponseHeader::at(revision), watch_id, ..WatchResponse::default() }
}

fn may_watch(users: &Users, user: &str, range: &KeyRange) -> bool {
    let spec = TABLE.find(b"etcd|watch").expect("it is declared");
    let user = users.get(user.as_bytes());
    user.is_some_and(|user| user.may_use_etcd(spec, |rules| covers(rules, range, Access::Read)))
}

impl Watcher {
    fn bytes(&self) -> usize {
        limits::WATCH_BYTES + self.request.encoded_len()
    }
}

impl EtcdWatches {
    fn of_client(&self, client: ClientId) -> impl Iterator<Item = StreamId> {
        self.streams.range((client, 0)..=(client, u64::MAX)).map(|(id, _)| *id)
    }

    pub(crate) fn has(&self, client: ClientId) -> bool {
        !self.is_empty() && self.of_client(client).next().is_some()
    }

    /// The credentials of each of a client's streams.
    pub(crate) fn logins(&self, client: ClientId) -> impl Iterator<Item = Option<&Credentials>> {
        self.of_client(client).map(|id| self.streams[&id].credentials.as_deref())
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.streams.is_empty()
    }

    /// Whether the next entries would free changes that have not been scanned.
    pub(crate) fn is_overtaken(&self, store: &Store) -> bool {
        self.scanned.revision <= store.etcd_head().compacted
    }

    pub(crate) fn deadline(&self) -> Instant {
        match () {
            () if self.is_empty() => Instant::NEVER,
            () if self.is_scan_behind || !self.due.is_empty() => Instant::ZERO,
            () => self.progress_at,
        }
    }

    fn make_due(&mut self, id: StreamId) {
        if self.streams.get_mut(&id).is_some_and(|it| !std::mem::replace(&mut it.is_due, true)) {
            self.due.push_back(id);
        }
    }

    fn notify(&mut self, id: StreamId, notice: WatchResponse) {
        self.streams.get_mut(&id).expect("the stream is open").notices.push_back(notice);
        self.bytes += limits::WATCH_BYTES;
        self.make_due(id);
    }

    /// `ETCD WATCH`. The store must be current.
    pub(crate) fn request(
        &mut self,
        store: &Store,
        id: StreamId,
        client: &Client,
        request: WatchRequest,
    ) -> Outcome<()> {
        let Head { revision, compacted, .. } = store.etcd_head();
        // At the limit, an open stream gets a refusal for each new watcher, as long as it reads them.
        let is_read = |stream: &Stream| stream.notices.len() < limits::ETCD_BODY_REQUESTS;
        if self.bytes >= limits::WATCHES_BYTES && !self.streams.get(&id).is_some_and(is_read) {
            return Err(fail(Status::TOO_MANY_REQUESTS));
        }
        if self.is_empty() {
            self.scanned = Position::start_of(revision + 1);
        }
        let stream = self.streams.entry(id).or_insert_with(|| {
            self.bytes += limits::WATCH_BYTES;
            let (user, credentials) = (client.user().into(), client.credentials.clone());
            Stream { user, credentials, ..Stream::default() }
        });
        if let Some(create) = request.create_request {
            let created = self.create(store, id, create, (revision, compacted));
            let (watch_id, cancel_reason) =
                (created.unwrap_or(NO_WATCHER), created.err().unwrap_or_default().into());
            let canceled = created.is_err();
            self.notify(
                id,
                WatchResponse {
                    created: true,
                    canceled,
                    cancel_reason,
                    ..notice(watch_id, revision)
                },
            );
        } else if let Some(WatchCancelRequest { watch_id }) = request.cancel_request {
            self.cancel((id, watch_id), notice(watch_id, revision));
        } else {
            stream.wants_progress |= request.progress_request.is_some();
            self.make_due(id);
        }
        Ok(())
    }

    fn create(
        &mut self,
        store: &Store,
        id: StreamId,
        mut request: WatchCreateRequest,
        (revision, compacted): (i64, i64),
    ) -> Result<i64, &'static str> {
        // The copies do not keep the rest of the client's message alive.
        request.key =
            Bytes::copy_from_slice(if request.key.is_empty() { &[0] } else { &request.key });
        request.range_end = Bytes::copy_from_slice(&request.range_end);
        let range = KeyRange::new(&request.key, &request.range_end);
        let stream = self.streams.get_mut(&id).expect("the stream is open");
        if !may_watch(store.users(), &stream.user, &range) {
            return Err(DENIED);
        } else if self.bytes >= limits::WATCHES_BYTES {
            return Err("raftkv: this node has too many watchers");
        } else if request.encoded_len() > 3 * limits::KEY_BYTES {
            return Err("raftkv: a key can have at most 65536 bytes");
        } else if !range.contains(&range.start) {
            return Err("mvcc: watcher range is empty");
        } else if request.watch_id == 0 {
            request.watch_id =
                (stream.next_id..).find(|it| !stream.watchers.contains_key(it)).unwrap_or_default();
            stream.next_id = request.watch_id + 1;
        } else if stream.watchers.contains_key(&request.watch_id) {
            return Err("mvcc: duplicate watch ID provided on the WatchStream");
        }
        let (watch_id, start) = (request.watch_id, request.start_revision);
        let next = Position::start_of(if start == 0 { revision + 1 } else { start.max(0) });
        let cursor = Cursor::new(range, &request, next, compacted);
        let watcher = Watcher { request, cursor, is_quiet: true };
        self.bytes += watcher.bytes();
        stream.watchers.insert(watch_id, watcher);
        stream.behind.push_back(watch_id);
        Ok(watch_id)
    }

    /// Ends a watcher, if it exists, with this last response.
    fn cancel(&mut self, id: WatcherId, last: WatchResponse) {
        let stream = self.streams.get_mut(&id.0).expect("the stream is open");
        let Some(watcher) = stream.watchers.remove(&id.1) else { return };
        // A stream that is amid this watcher's revision finds it missing, and is interrupted.
        let keeps_first = stream.is_mid_revision;
        let mut places = 0..;
        stream.behind.retain(|other| places.next() == Some(0) && keeps_first || *other != id.1);
        self.index.remove(&watcher.cursor.range, id);
        self.bytes -= watcher.bytes();
        self.notify(id.0, WatchResponse { canceled: true, ..last });
    }

    pub(crate) fn pause(&mut self, id: StreamId, is_paused: bool) {
        self.streams.entry(id).and_modify(|stream| stream.is_paused = is_paused);
        self.make_due(id);
    }

    pub(crate) fn close(&mut self, id: StreamId) {
        let Some(stream) = self.streams.remove(&id) else { return };
        self.bytes -= (1 + stream.notices.len()) * limits::WATCH_BYTES;
        for (watch_id, watcher) in stream.watchers {
            self.index.remove(&watcher.cursor.range, (id, watch_id));
            self.bytes -= watcher.bytes();
        }
    }

    pub(crate) fn leave(&mut self, client: ClientId) {
        Vec::from_iter(self.of_client(client)).into_iter().for_each(|id| self.close(id));
    }

    /// The client's socket has accepted pushes.
    pub(crate) fn drained(&mut self, client: ClientId) {
        let is_waiting = |id: &StreamId| self.streams.get(id).is_some_and(Stream::has_output);
        let waiting: Vec<_> = self.of_client(client).filter(is_waiting).collect();
        waiting.into_iter().for_each(|id| self.make_due(id));
    }

    /// Tells every stream that this node is cut off from its cluster. Their connections close next.
    pub(crate) fn report_outage(&self, clients: &mut Clients, effects: &mut Vec<Effect>) {
        for id in self.streams.keys() {
            let mut output = Output::default();
            output.add(*id, Push::NoLeader, WatchResponse::default(), &[]);
            output.send(id.0, clients, effects);
        }
    }

    /// Ends the watchers that their users may no longer have.
    pub(crate) fn enforce(&mut self, users: &Users, revision: i64) {
        let mut denied = Vec::new();
        for (id, stream) in &self.streams {
            let watchers = stream
                .watchers
                .iter()
                .filter(|(_, it)| !may_watch(users, &stream.user, &it.cursor.range));
            denied.extend(watchers.map(|(watch_id, _)| (*id, *watch_id)));
        }
        for id in denied {
            self.cancel(
                id,
                WatchResponse { cancel_reason: DENIED.into(), ..notice(id.1, revision) },
            );
        }
    }

    /// Sends what is due, within a budget of work.
    pub(crate) fn deliver(&mut self, delivery: Delivery<'_>, now: Instant, work: u64) {
        let Delivery { store, identity, clients, effects } = delivery;
        let head = store.etcd_head();
        self.scan(store, &head, store.work().until(work));
        if now >= self.progress_at {
            self.progress_at = now.after(limits::ETCD_PROGRESS_INTERVAL);
            self.streams.values_mut().for_each(|stream| stream.wants_periodic_progress = true);
            Vec::from_iter(self.streams.keys().copied())
                .into_iter()
                .for_each(|id| self.make_due(id));
        }
        let (until, mut later) = (store.work().until(work), Vec::new());
        let (reader, output) =
            (&mut Reader::new(store, head, until), &mut Output { identity, bytes: Vec::new() });
        while !store.work().is_over(until)
            && let Some(id) = self.due.pop_front()
        {
            let Some(stream) = self.streams.get_mut(&id) else { continue };
            stream.is_due = false;
            if stream.is_paused || clients.pushes_in(id.0).is_none() {
                continue;
            }
            store.work().add(limits::LOOKUP_WORK);
            if !stream.is_mid_revision {
                self.bytes -= stream.notices.len() * limits::WATCH_BYTES;
                stream.notices.drain(..).for_each(|it| output.add_notice(id, it));
            }
            if is_on(Mutation::EtcdProgressOvertakes) {
                stream.send_progress(id, output, head.revision);
            }
            let is_waiting = stream.behind.is_empty() && self.is_scan_behind;
            if stream.behind.is_empty() && !is_waiting {
                stream.send_progress(id, output, head.revision);
            }
            for _ in 0..stream.behind.len() {
                self.serve(id, reader, output);
                // A watcher's events must follow the notice of its creation.
                let has_notices = self.streams.get(&id).is_none_or(|it| !it.notices.is_empty());
                let is_full = output.bytes.len() >= scaled(limits::ETCD_EVENT_BYTES);
                if has_notices || is_full || store.work().is_over(until) {
                    break;
                }
            }
            output.send(id.0, clients, effects);
            if is_waiting {
                later.push(id);
                continue;
            }
            if self.streams.get(&id).is_some_and(Stream::has_output) {
                self.make_due(id);
            }
        }
        later.into_iter().for_each(|id| self.make_due(id));
    }

    /// Finds the watchers that have new events. If changes were freed first, all of them may have.
    fn scan(&mut self, store: &Store, head: &Head, until: Until) {
        let (from, end) = (self.scanned, Position::start_of(head.revision + 1));
        (self.scanned, self.is_scan_behind) = (end, false);
        if from.revision < head.oldest_changes() {
            return self.index.take_all().into_iter().for_each(|id| self.wake(id, from.revision));
        }
        let changes = (from < end).then(|| store.etcd_changes(from)).into_iter().flatten();
        for (at, key) in changes.take_while(|(at, _)| *at < end) {
            if at > from && store.work().is_over(until) {
                (self.scanned, self.is_scan_behind) = (at, true);
                break;
            }
            store.work().add(8 * self.index.ranges.len());
            self.index.take(key).into_iter().for_each(|id| self.wake(id, at.revision));
        }
    }

    /// Queues a watcher that has left the index, and that has had no events before `revision`.
    fn wake(&mut self, (id, watch_id): WatcherId, revision: i64) {
        let stream = self.streams.get_mut(&id).expect("the index has only open streams");
        let watcher = stream.watchers.get_mut(&watch_id).expect("and only their watchers");
        watcher.cursor.next = watcher.cursor.next.max(Position::start_of(revision));
        stream.behind.push_back(watch_id);
        self.make_due(id);
    }

    /// Sends the next events of the stream's first watcher that is behind.
    fn serve(&mut self, id: StreamId, reader: &mut Reader<'_>, output: &mut Output) {
        let (stream, head) = (self.streams.get_mut(&id).expect("the stream is open"), reader.head);
        let watch_id = stream.behind[0];
        let is_readable = |it: &&mut Watcher| {
            it.cursor.next.revision >= it.cursor.compacted.max(head.oldest_changes())
                && (it.cursor.next.number > 0 || !stream.is_mid_revision)
        };
        let Some(watcher) = stream.watchers.get_mut(&watch_id).filter(is_readable) else {
            if stream.is_mid_revision {
                output.add(id, Push::Interrupted, WatchResponse::default(), &[]);
                return self.close(id);
            }
            let last = WatchResponse {
                compact_revision: head.compacted,
                ..notice(watch_id, head.revision)
            };
            return self.cancel((id, watch_id), last);
        };
        let events = reader.read(&mut watcher.cursor);
        let (next, asks_for_fragments) = (watcher.cursor.next, watcher.request.fragment);
        if !events.is_empty() || stream.is_mid_revision && next.number == 0 {
            (watcher.is_quiet, stream.is_mid_revision) = (false, next.number > 0);
            // Clients resume after the header's revision, so it must not be beyond the events.
            let whole = notice(watch_id, next.revision - i64::from(next.number == 0));
            match stream.is_mid_revision {
                true if !asks_for_fragments => {
                    output.add(id, Push::Part, WatchResponse::default(), events)
                }
                fragment => {
                    output.add(id, Push::Response, WatchResponse { fragment, ..whole }, events)
                }
            }
        }
        if next.revision > head.revision {
            stream.behind.pop_front();
            self.index.insert(&watcher.cursor.range, (id, watch_id));
        } else if !stream.is_mid_revision {
            stream.behind.rotate_left(1);
        }
    }
}

impl Stream {
    fn has_output(&self) -> bool {
        !self.behind.is_empty()
            || !self.notices.is_empty()
            || self.wants_progress
            || self.wants_periodic_progress
    }

    /// All its watchers must have every event up to `revision`. One that starts after the next revision
    /// gets no progress, because its client would resume too early.
    fn send_progress(&mut self, id: StreamId, output: &mut Output, revision: i64) {
        let has_started = |it: &Watcher| it.request.start_revision <= revision + 1;
        if std::mem::take(&mut self.wants_progress) && self.watchers.values().all(has_started) {
            output.add_notice(id, notice(NO_WATCHER, revision));
        }
        if std::mem::take(&mut self.wants_periodic_progress) {
            for (watch_id, watcher) in &mut self.watchers {
                let is_quiet = std::mem::replace(&mut watcher.is_quiet, true);
                if is_quiet && watcher.request.progress_notify && has_started(watcher) {
                    output.add_notice(id, notice(*watch_id, revision));
                }
            }
        }
    }
}
