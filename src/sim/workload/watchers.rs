//! Simulated clients that watch a prefix and resume on another server after the last revision seen.
//!
//! [`crate::checkers`] verifies every notification (*watch-lossless*). Watchers use the real
//! codecs and never inspect server state.

use std::time::Duration;

use raftkv_base::types::{Revision, ServerId};
use raftkv_proto::reply::{Protocol, Reply};
use raftkv_proto::reply_decoder::{ReplyDecoder, Value};
use rand::{RngExt, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;

use crate::script::Settings;
use crate::world::link::Port;
use crate::world::network::{Host, StreamId};
use crate::world::process::PendingInput;
use crate::world::{Event, World};

/// Makes this module's RNG independent of the others derived from the same seed.
const SALT: u64 = 0x7e7e_5eed_e7e7_5eed;
const BEHAVIOUR_SALT: u64 = 0x1ee1_5eed_1ee1_5eed;

/// A watcher's maximum pause before it tries another node, in microseconds.
const PAUSE_US: u64 = 50_000;

/// The watched prefixes: all keys, the shared keys, and the expiring keys.
const PREFIXES: [&[u8]; 4] = [b"", b"k", b"k", b"x"];

/// Chooses the number of watchers.
pub(crate) fn configure(seed: u64, settings: &mut Settings) {
    let mut random = Xoshiro256PlusPlus::seed_from_u64(seed ^ SALT);
    settings.watchers = [0, 0, 0, 1, 2][random.random_range(0..5)];
    settings.change_readers = settings.watchers / 2;
}

/// One watcher.
#[derive(Debug)]
pub(crate) struct Watcher {
    prefix: &'static [u8],
    protocol: Protocol,
    server: ServerId,
    stream: Option<StreamId>,
    decoder: ReplyDecoder,
    /// Whether it still awaits the reply to HELLO or KWATCH.
    stage: Stage,
    /// The revision up to which it has all changes, or `None` if it must start from scratch.
    revision_seen: Option<Revision>,
    /// Whether this connection uses `KREAD`.
    reads: bool,
    /// The number of watches started, which identifies the one that a timer belongs to.
    watches: u64,
    random: Xoshiro256PlusPlus,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    Introduced,
    Asked,
    Watching,
}

/// Small enough for replies to be cut, and for reads to time out.
const READ_OPTIONS: [&[u8]; 4] = [b"COUNT", b"3", b"BLOCK", b"40"];

impl Watcher {
    /// All watchers of a run.
    pub(crate) fn all(seed: u64, settings: &Settings) -> Vec<Watcher> {
        let mut random = Xoshiro256PlusPlus::seed_from_u64(seed ^ BEHAVIOUR_SALT);
        let watcher = |_| Watcher {
            prefix: PREFIXES[random.random_range(0..PREFIXES.len())],
            protocol: [Protocol::Resp2, Protocol::Resp3][random.random_range(0..2)],
            server: ServerId(1),
            stream: None,
            decoder: ReplyDecoder::new(),
            stage: Stage::Asked,
            revision_seen: None,
            reads: false,
            watches: 0,
            random: Xoshiro256PlusPlus::seed_from_u64(random.random_range(0..=u64::MAX)),
        };
        (0..settings.watchers).map(watcher).collect()
    }

    fn request(&self) -> bytes::Bytes {
        let mut out = Vec::new();
        let mut push_command = |words: &[&[u8]]| {
            let bulks = words.iter().map(|word| Reply::bulk(word)).collect();
            Reply::Array(bulks).encode(Protocol::Resp2, &mut out);
        };
        if self.stage == Stage::Introduced {
            push_command(&[b"HELLO", b"3"]);
        }
        let after = self.revision_seen.map(|revision| revision.0.to_string());
        let mut words: Vec<&[u8]> = match &after {
            None => vec![b"KWATCH", self.prefix],
            Some(after) if self.reads => {
                [&[b"KREAD", self.prefix, after.as_bytes()], &READ_OPTIONS[..]].concat()
            }
            Some(after) => vec![b"KWATCH", self.prefix, b"FROM", after.as_bytes()],
        };
        words.extend((!self.watches.is_multiple_of(3)).then_some(&b"COMMITS"[..]));
        push_command(&words);
        out.into()
    }

    /// Its prefix, and the revision up to which it has all changes.
    pub(crate) fn revision_seen(&self) -> (&'static [u8], Option<Revision>) {
        (self.prefix, self.revision_seen)
    }
}

impl World {
    /// Starts a watch on a random node.
    pub(crate) fn watcher_acts(&mut self, number: usize) {
        if self.watchers[number].stream.is_some() {
            return;
        }
        if self.sleeps_until > self.now {
            self.schedule(self.sleeps_until.since(self.now), Event::Watcher { watcher: number });
            return;
        }
        // After healing, choose a node that receives all changes. A removed node does not.
        let servers = match self.is_healing {
            true => self.healthy(),
            false => self.ids(),
        };
        if servers.is_empty() {
            return self.watcher_pauses(number);
        }
        let watcher = &mut self.watchers[number];
        let server = servers[watcher.random.random_range(0..servers.len())];
        let (here, there) = (Host::Watcher(number), Host::Server(server));
        if self.node(server).is_none() || !self.network.passes(here, there) {
            return self.watcher_pauses(number);
        }
        let stream = self.network.connect(here, there);
        self.deliver(server, PendingInput::Accepted(stream, Port::Client));
        let may_read = (number as u64) < self.script.settings.change_readers;
        let watcher = &mut self.watchers[number];
        watcher.server = server;
        watcher.stream = Some(stream);
        watcher.decoder = ReplyDecoder::new();
        watcher.stage = match watcher.protocol {
            Protocol::Resp2 => Stage::Asked,
            Protocol::Resp3 => Stage::Introduced,
        };
        watcher.watches += 1;
        watcher.reads =
            may_read && watcher.watches.is_multiple_of(2) && watcher.revision_seen.is_some();
        let (bytes, watch) = (watcher.request(), watcher.watches);
        self.network.send(self.now, stream, 0, bytes);
        if self.watchers[number].revision_seen.is_some() {
            self.count_fault("watch-resumed");
        }
        let timeout = Duration::from_millis(self.script.settings.client_timeout_ms);
        self.schedule(timeout, Event::WatchEnds { watcher: number, watch });
    }

    fn watcher_pauses(&mut self, number: usize) {
        let pause = self.watchers[number].random.random_range(0..PAUSE_US);
        self.schedule(Duration::from_micros(pause), Event::Watcher { watcher: number });
    }

    /// Ends a watch whose time is up, whether or not it received anything.
    pub(crate) fn watcher_moves_on(&mut self, number: usize, watch: u64) {
        if self.watchers[number].watches == watch {
            self.end_watch(number);
        }
    }

    fn end_watch(&mut self, number: usize) {
        if let Some(stream) = self.watchers[number].stream.take() {
            self.network.close(self.now, stream, 0);
            self.watcher_pauses(number);
        }
    }

    pub(crate) fn watcher_loses(&mut self, number: usize, stream: StreamId) {
        if self.watchers[number].stream == Some(stream) {
            self.watchers[number].stream = None;
            self.watcher_pauses(number);
        }
    }

    pub(crate) fn watcher_receives(&mut self, number: usize, stream: StreamId, bytes: &[u8]) {
        self.hash_into_trace(self.now.0 ^ !(number as u64));
        self.hash_into_trace(u64::from(crc32fast::hash(bytes)));
        let mut rest = bytes;
        while self.watchers[number].stream == Some(stream) {
            let value = self.watchers[number].decoder.decode(&mut rest);
            let Some(value) = value.expect("servers speak RESP") else {
                return;
            };
            self.watcher_handles(number, value);
        }
    }

    /// Checks the reply to a `KREAD` as the events of a watch, and sends the next one.
    fn watcher_has_read(&mut self, number: usize, reply: &[Value]) {
        let [reached @ Value::Integer(_), Value::Array(changes)] = reply else {
            panic!("watch-lossless: w{number} has read {reply:?}");
        };
        let watcher = &mut self.watchers[number];
        if self.checkers.distrusted.contains(&watcher.server) {
            return;
        }
        let progress = Value::Array(vec![Value::Bulk(b"progress".into()), reached.clone()]);
        for change in changes.iter().chain([&progress]) {
            let Value::Array(fields) = change else { panic!("watch-lossless: {change:?}") };
            let head = [Value::Bulk(b"kwatch".into()), Value::Bulk(watcher.prefix.into())];
            let seen = watcher.revision_seen.expect("a read has no event that ends it");
            let event = [&head[..], fields].concat();
            watcher.revision_seen =
                self.checkers.check_notification(watcher.prefix, (seen, true), &event);
        }
        let stream = watcher.stream.expect("the reply has come on it");
        self.network.send(self.now, stream, 0, watcher.request());
    }

    fn watcher_handles(&mut self, number: usize, value: Value) {
        let watcher = &mut self.watchers[number];
        match (watcher.stage, value) {
            (Stage::Introduced, Value::Map(_)) => watcher.stage = Stage::Asked,
            (Stage::Asked, Value::Integer(after)) => {
                let after = Revision(after.try_into().expect("revisions are not negative"));
                let revision_seen = *watcher.revision_seen.get_or_insert(after);
                assert_eq!(
                    revision_seen, after,
                    "watch-lossless: w{number} resumed at the wrong revision"
                );
                watcher.stage = Stage::Watching;
                self.checkers.check_watch_start(after);
            }
            (Stage::Asked, Value::Array(reply)) => self.watcher_has_read(number, &reply),
            (Stage::Introduced | Stage::Asked, Value::Error(text)) => {
                if let Some(rest) = text.strip_prefix("COMPACTED ") {
                    let floor = rest.split(' ').next().and_then(|word| word.parse().ok());
                    let floor = Revision(floor.expect("the answer names a revision"));
                    assert!(
                        watcher.revision_seen < Some(floor),
                        "watch-lossless: compaction to {floor} does not affect w{number}"
                    );
                    watcher.revision_seen = None;
                    self.count_fault("watch-compacted");
                }
                self.end_watch(number);
            }
            (Stage::Watching, Value::Array(words) | Value::Push(words)) => {
                let (prefix, revision_seen) =
                    (watcher.prefix, watcher.revision_seen.expect("the watch has started"));
                if self.checkers.distrusted.contains(&watcher.server) {
                    return;
                }
                let revision_seen =
                    self.checkers.check_notification(prefix, (revision_seen, false), &words);
                self.watchers[number].revision_seen = revision_seen;
                if revision_seen.is_none() {
                    self.count_fault("watch-compacted");
                    self.end_watch(number);
                }
            }
            (stage, value) => panic!("watch-lossless: w{number} got {value:?} in stage {stage:?}"),
        }
    }
}
