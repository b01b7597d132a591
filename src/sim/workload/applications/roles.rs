//! What each application sends, and what its replies and pushes must be.

use std::collections::BTreeMap;
use std::time::Duration;

use raftkv_base::types::Instant;
use raftkv_proto::reply_decoder::Value;
use raftkv_proxy::SocketId;
use rand::RngExt;
use rand_xoshiro::Xoshiro256PlusPlus;

use super::contains;
use super::optimist::{Optimist, Rival};
use super::writer::Writer;
use crate::checkers::Checkers;
use crate::checkers::pushes::{CHANNEL, PushCheck};
use crate::checkers::replies::read;
use crate::world::proxy::ProxyHost;

pub(super) struct Context<'a> {
    pub(crate) checkers: &'a Checkers,
    pub(crate) proxy: &'a ProxyHost,
    pub(crate) random: &'a mut Xoshiro256PlusPlus,
    pub(crate) now: Instant,
    pub(crate) is_calm: bool,
    /// Whether its connection belongs to a proxy that has been told to stop.
    pub(crate) is_stopping: bool,
    /// When the proxy last opened a link for this application.
    pub(crate) linked_at: Instant,
    /// Until when a dead link may hold back its replies and pushes.
    pub(crate) delayed_until: Instant,
}

impl Context<'_> {
    /// The reply that the committed state gives to a read in database 0.
    pub(crate) fn read(&self, line: &str) -> Value {
        read(self.checkers.committed_store(), 0, line)
    }

    fn list(&self, line: &str) -> Vec<Value> {
        if let Value::Array(items) = self.read(line) { items } else { Vec::new() }
    }

    /// `lines`, with this probability.
    pub(crate) fn sometimes(&mut self, probability: f64, lines: &[&str]) -> Vec<String> {
        let is_chosen = self.random.random_bool(probability);
        lines.iter().filter(|_| is_chosen).map(|line| (*line).to_owned()).collect()
    }
}

pub(super) trait Role {
    /// The commands that start a connection.
    fn connected(&mut self, context: &mut Context<'_>, socket: SocketId) -> Vec<String>;

    /// Its next commands, once all earlier ones are answered.
    fn next(&mut self, _: &mut Context<'_>) -> Vec<String> {
        Vec::new()
    }

    /// What the director sends for it.
    fn direct(&mut self, _: &mut Context<'_>) -> Vec<String> {
        Vec::new()
    }

    /// Checks a reply. Returns whether to keep the connection.
    fn answered(&mut self, context: &mut Context<'_>, sent: (&str, Instant), value: &Value)
    -> bool;

    fn pushed(&mut self, _: &mut Context<'_>, parts: &[Value]) {
        panic!("pubsub-lossless: unexpected push {parts:?}");
    }

    /// Whether it gives up after waiting this long for a reply.
    fn leaves(&mut self, _: &mut Context<'_>, _: Duration) -> bool {
        false
    }

    /// A restart has closed its connection, and nothing that is unanswered has run.
    fn stopped(&mut self) {}

    fn disconnected(&mut self, _unanswered: &[String]) {}

    /// Whether the proxy may close its connection for this reason, even in a calm run.
    fn excuses(&self, _reason: &str) -> bool {
        false
    }

    /// Bytes from its node have reached the proxy.
    fn reached_proxy(&mut self, _: &mut Context<'_>, _: &[u8]) {}

    /// The proxy sends these bytes to a node. Returns whether they repeat one of its writes.
    fn was_sent(&mut self, _: &[u8]) -> bool {
        false
    }

    /// The final check, which is repeated until it passes or the time is up.
    fn check(
        &mut self,
        _: &mut Context<'_>,
        _is_connected: bool,
        _unanswered: usize,
    ) -> Result<(), String> {
        Ok(())
    }
}

pub(super) fn all() -> Vec<Box<dyn Role>> {
    vec![
        Box::new(Writer::new(0, true)),
        Box::new(Writer::new(1, false)),
        Box::<Worker>::default(),
        Box::new(Sleeper),
        Box::<StreamReader>::default(),
        Box::<Subscriber>::default(),
        Box::<Watcher>::default(),
        Box::<Cache>::default(),
        Box::new(Optimist::new("p:shared", Rival::Increments)),
        Box::new(Optimist::new("p:passing", Rival::CreatesAndDeletes)),
        Box::new(Optimist::new("p:lock", Rival::Absent)),
        Box::<Sequencer>::default(),
    ]
}

pub(super) fn is_error(value: &Value) -> bool {
    matches!(value, Value::Error(_))
}

pub(super) fn number(value: &Value) -> i64 {
    match value {
        Value::Bulk(bytes) => String::from_utf8_lossy(bytes).parse().expect("it is a counter"),
        _ => 0,
    }
}

fn lines(lines: &[&str]) -> Vec<String> {
    lines.iter().map(|line| (*line).to_owned()).collect()
}

/// Pops jobs from a queue of its own, which changes with each connection.
#[derive(Default)]
struct Worker {
    /// The socket of each connection so far.
    sockets: Vec<SocketId>,
    /// How many jobs the current connection has received.
    received: usize,
    jobs: u64,
    /// The queues of the connections that the proxy has finished with, to which one more job is
    /// pushed.
    finished: usize,
    /// Whether the current connection gets no further job, and stays open, while a popped job is on
    /// its way. Otherwise the next job could hide that the proxy has overlooked one.
    awaits_each_job: bool,
    /// The queues whose connection a restart has closed, and how many jobs each had received.
    stopped: Vec<(usize, usize)>,
    /// The queues whose last pop got `INDOUBT`.
    in_doubt: Vec<usize>,
}

impl Worker {
    /// The numbers of jobs that were pushed for the current connection, and that are still queued.
    fn counts(&self, context: &Context<'_>) -> [usize; 2] {
        ["p:pushed", "p:queue"]
            .map(|key| context.list(&format!("LRANGE {key}{} 0 -1", self.sockets.len())).len())
    }

    fn is_awaiting_job(&self, context: &Context<'_>) -> bool {
        self.awaits_each_job && {
            let [pushed, left] = self.counts(context);
            self.received + left < pushed
        }
    }
}

impl Role for Worker {
    fn connected(&mut self, context: &mut Context<'_>, socket: SocketId) -> Vec<String> {
        self.sockets.push(socket);
        self.awaits_each_job = context.random.random_bool(0.5);
        self.received = 0;
        lines(&["HELLO 3"])
    }

    fn next(&mut self, context: &mut Context<'_>) -> Vec<String> {
        let count = [1, 1, 2, 4][context.random.random_range(0..4)];
        let timeouts = (0..count).map(|_| ["0", "0", "0.05"][context.random.random_range(0..3)]);
        timeouts.map(|timeout| format!("BLPOP p:queue{} {timeout}", self.sockets.len())).collect()
    }

    /// Every job is also recorded in a list that nobody pops.
    fn direct(&mut self, context: &mut Context<'_>) -> Vec<String> {
        let (queue, record) = match self.sockets.get(self.finished) {
            Some(socket) if !context.proxy.has_connection(*socket) => {
                self.finished += 1;
                (self.finished, "p:late")
            }
            _ => (self.sockets.len(), "p:pushed"),
        };
        // Several jobs at once let pipelined pops share a batch.
        let count = [1, 1, 3][context.random.random_range(0..3)];
        let jobs = Vec::from_iter((1..=count).map(|it| (self.jobs + it).to_string())).join(" ");
        self.jobs += count;
        let push = format!(
            "TXN THEN {0} RPUSH p:queue{queue} {jobs} THEN {0} RPUSH {record}{queue} {jobs}",
            2 + count
        );
        // Half of the time there are no jobs, so that the worker is blocked when a fault strikes.
        let is_busy =
            (context.now.0 / 400_000_000).is_multiple_of(2) && !self.is_awaiting_job(context);
        context.sometimes(
            if record == "p:late" { 1.0 } else { 0.2 * f64::from(u8::from(is_busy)) },
            &[&push],
        )
    }

    fn answered(&mut self, context: &mut Context<'_>, _: (&str, Instant), value: &Value) -> bool {
        if let Value::Array(parts) = value {
            let expected =
                context.read(&format!("LINDEX p:pushed{} {}", self.sockets.len(), self.received));
            assert_eq!(parts[1], expected, "exactly-once: a job was lost or popped twice");
            self.received += 1;
        }
        if matches!(value, Value::Error(text) if text.starts_with("INDOUBT")) {
            self.in_doubt.push(self.sockets.len());
        }
        !is_error(value)
    }

    fn stopped(&mut self) {
        self.stopped.push((self.sockets.len(), self.received));
    }

    fn leaves(&mut self, context: &mut Context<'_>, _: Duration) -> bool {
        context.random.random_bool(0.02) && !self.is_awaiting_job(context)
    }

    fn check(
        &mut self,
        context: &mut Context<'_>,
        is_connected: bool,
        unanswered: usize,
    ) -> Result<(), String> {
        for (queue, received) in &self.stopped {
            let [pushed, late, left] = ["p:pushed", "p:late", "p:queue"]
                .map(|key| context.list(&format!("LRANGE {key}{queue} 0 -1")).len());
            assert_eq!(received + left, pushed + late, "exactly-once: a restart has lost a job");
        }
        for queue in (1..=self.finished).filter(|queue| !self.in_doubt.contains(queue)) {
            let [late, left] =
                ["p:late", "p:queue"].map(|key| context.list(&format!("LRANGE {key}{queue} 0 -1")));
            assert!(
                late.iter().all(|job| left.contains(job)),
                "exactly-once: a job was popped for a client that had left"
            );
        }
        let [pushed, left] = self.counts(context);
        match !is_connected || self.received + left == pushed && (unanswered == 0 || left == 0) {
            true => Ok(()),
            false => Err(format!(
                "exactly-once: of {pushed} jobs, {} arrived and {left} wait",
                self.received
            )),
        }
    }
}

/// Waits for a key that never exists.
struct Sleeper;

impl Role for Sleeper {
    fn connected(&mut self, _: &mut Context<'_>, _: SocketId) -> Vec<String> {
        Vec::new()
    }

    fn next(&mut self, _: &mut Context<'_>) -> Vec<String> {
        lines(&["BLPOP p:never 2"])
    }

    fn answered(
        &mut self,
        context: &mut Context<'_>,
        (_, sent): (&str, Instant),
        value: &Value,
    ) -> bool {
        let (waited, due) = (context.now.since(sent), sent.after(Duration::from_secs(2)));
        // A node's clock can be a tenth too fast.
        assert!(
            is_error(value) || context.is_stopping || waited >= Duration::from_millis(1800),
            "proxy-hides: BLPOP ended after {waited:?}"
        );
        // A cut that is shorter than the node timeout delays a reply without a failover.
        let latest =
            due.max(context.linked_at).max(context.delayed_until).after(Duration::from_millis(600));
        assert!(
            !context.is_calm || context.now <= latest,
            "proxy-hides: BLPOP took {waited:?} for a timeout of 2 s"
        );
        true
    }

    fn check(&mut self, _: &mut Context<'_>, _: bool, unanswered: usize) -> Result<(), String> {
        (unanswered == 0).then_some(()).ok_or("proxy-hides: BLPOP never times out".to_owned())
    }
}

/// Waits for the next entry of a stream, with `$`.
#[derive(Default)]
struct StreamReader {
    /// The stream's length when the proxy learned what `$` stands for.
    length: Option<usize>,
}

impl Role for StreamReader {
    fn connected(&mut self, _: &mut Context<'_>, _: SocketId) -> Vec<String> {
        Vec::new()
    }

    fn next(&mut self, _: &mut Context<'_>) -> Vec<String> {
        self.length = None;
        lines(&["XREAD COUNT 1 BLOCK 0 STREAMS p:stream $"])
    }

    fn direct(&mut self, context: &mut Context<'_>) -> Vec<String> {
        context.sometimes(0.05, &["XADD p:stream * f v"])
    }

    fn reached_proxy(&mut self, context: &mut Context<'_>, bytes: &[u8]) {
        // A note is followed by the command's name, which no reply contains.
        if contains(bytes, b"p:stream") && contains(bytes, b"@\x04") && bytes.ends_with(b"-0") {
            self.length.get_or_insert(context.list("XRANGE p:stream - +").len());
        }
    }

    fn answered(&mut self, context: &mut Context<'_>, _: (&str, Instant), value: &Value) -> bool {
        let entries = context.list("XRANGE p:stream - +");
        let stream = |entry: &Value| {
            Value::Array(vec![Value::Bulk(b"p:stream".to_vec()), Value::Array(vec![entry.clone()])])
        };
        let position = entries.iter().position(|entry| *value == Value::Array(vec![stream(entry)]));
        let is_in_time =
            position.is_some_and(|position| self.length.is_none_or(|length| position <= length));
        assert!(is_error(value) || is_in_time, "exactly-once: XREAD skipped an entry: {value:?}");
        true
    }
}

#[derive(Default)]
struct Subscriber {
    pushes: PushCheck,
    messages: u64,
}

impl Role for Subscriber {
    fn connected(&mut self, context: &mut Context<'_>, _: SocketId) -> Vec<String> {
        self.pushes = PushCheck::default();
        self.pushes.sending(context.checkers, None);
        vec!["HELLO 3".to_owned(), format!("SUBSCRIBE {CHANNEL}")]
    }

    fn direct(&mut self, _: &mut Context<'_>) -> Vec<String> {
        self.messages += 1;
        vec![format!("PUBLISH {CHANNEL} p{}", self.messages)]
    }

    fn answered(&mut self, context: &mut Context<'_>, _: (&str, Instant), value: &Value) -> bool {
        if matches!(value, Value::Push(_)) {
            self.pushes.subscribed(context.checkers, context.is_calm);
        }
        !is_error(value)
    }

    fn pushed(&mut self, context: &mut Context<'_>, parts: &[Value]) {
        self.pushes.pushed(context.checkers, parts);
    }

    fn check(
        &mut self,
        context: &mut Context<'_>,
        is_connected: bool,
        _: usize,
    ) -> Result<(), String> {
        let is_complete = !is_connected || self.pushes.is_complete(context.checkers);
        is_complete.then_some(()).ok_or("pubsub-lossless: the last messages are missing".to_owned())
    }
}

/// Watches a counter, whose values must arrive one after the other.
#[derive(Default)]
struct Watcher {
    last: Option<i64>,
    /// How often a node has refused to continue the watch.
    refusals: usize,
    /// Whether there has been a refusal for each node that the proxy could use.
    may_end: bool,
}

impl Role for Watcher {
    fn connected(&mut self, _: &mut Context<'_>, _: SocketId) -> Vec<String> {
        *self = Watcher::default();
        lines(&["HELLO 3", "KWATCH p:watched"])
    }

    fn reached_proxy(&mut self, context: &mut Context<'_>, bytes: &[u8]) {
        if contains(bytes, b"-COMPACTED ") {
            self.refusals += 1;
            self.may_end |= context.is_stopping || self.refusals >= context.proxy.usable_nodes();
        }
    }

    fn direct(&mut self, context: &mut Context<'_>) -> Vec<String> {
        context.sometimes(0.3, &["INCR p:watched"])
    }

    fn answered(&mut self, _: &mut Context<'_>, _: (&str, Instant), value: &Value) -> bool {
        !is_error(value)
    }

    fn pushed(&mut self, _: &mut Context<'_>, parts: &[Value]) {
        match parts {
            [_, _, _, _, _, value] => {
                let before = self.last.replace(number(value));
                assert!(
                    before.is_none_or(|it| it + 1 == number(value)),
                    "watch-lossless: {value:?} after {before:?}"
                );
            }
            [_, _, Value::Bulk(event), _] if event == b"compacted" => {
                assert!(self.may_end, "proxy-hides: a watch ended before all nodes were asked");
                self.last = None;
            }
            _ => {}
        }
    }

    fn check(
        &mut self,
        context: &mut Context<'_>,
        is_connected: bool,
        _: usize,
    ) -> Result<(), String> {
        let is_complete = !is_connected
            || self.last.is_none_or(|it| it == number(&context.read("GET p:watched")));
        is_complete.then_some(()).ok_or("watch-lossless: the last changes are missing".to_owned())
    }
}

/// Caches keys, each of which the director changes soon after it was read.
#[derive(Default)]
struct Cache {
    cached: BTreeMap<String, Value>,
    keys: u64,
    /// When the cache was first seen to be outdated.
    stale_since: Option<Instant>,
}

impl Cache {
    /// They read a key that they do not declare.
    const SCRIPTS: [&str; 2] = [
        "EVAL return(redis.call('GET',ARGV[1])) 0 ",
        "EVAL_RO return(redis.call('GET',ARGV[1])) 0 ",
    ];

    fn stale_key(&self, context: &Context<'_>) -> Option<&String> {
        self.cached
            .iter()
            .find(|(key, value)| context.read(&format!("GET {key}")) != **value)
            .map(|(key, _)| key)
    }
}

impl Role for Cache {
    fn connected(&mut self, _: &mut Context<'_>, _: SocketId) -> Vec<String> {
        lines(&["HELLO 3", "CLIENT TRACKING ON"])
    }

    /// With the write, the read gets a number and a cached reply.
    fn next(&mut self, context: &mut Context<'_>) -> Vec<String> {
        self.keys += 1;
        let read = ["GET ", Cache::SCRIPTS[0], "GET ", Cache::SCRIPTS[1]][self.keys as usize % 4];
        [vec![format!("{read}p:cached{}", self.keys)], context.sometimes(0.5, &["DEL p:nothing"])]
            .concat()
    }

    fn direct(&mut self, context: &mut Context<'_>) -> Vec<String> {
        let since = self.stale_key(context).map(|_| self.stale_since.unwrap_or(context.now));
        self.stale_since = since;
        let due =
            since.map(|since| since.max(context.delayed_until).after(Duration::from_millis(700)));
        let is_overdue = due.is_some_and(|due| context.now > due);
        assert!(!(context.is_calm && is_overdue), "tracking-lossless: a cache stays stale");
        context.sometimes(0.3, &[&format!("SET p:cached{} 1 NX", self.keys)])
    }

    fn answered(&mut self, _: &mut Context<'_>, (line, _): (&str, Instant), value: &Value) -> bool {
        let key = ["GET "].iter().chain(&Cache::SCRIPTS).find_map(|read| line.strip_prefix(read));
        if let Some(key) = key.filter(|_| !is_error(value)) {
            self.cached.insert(key.to_owned(), value.clone());
        }
        !is_error(value)
    }

    fn pushed(&mut self, _: &mut Context<'_>, parts: &[Value]) {
        self.stale_since = None;
        match &parts[1] {
            Value::Array(keys) => {
                self.cached.retain(|key, _| !keys.contains(&Value::Bulk(key.clone().into())))
            }
            _ => self.cached.clear(),
        }
    }

    fn disconnected(&mut self, _: &[String]) {
        self.cached.clear();
    }

    fn check(&mut self, context: &mut Context<'_>, _: bool, _: usize) -> Result<(), String> {
        self.stale_key(context)
            .map_or(Ok(()), |key| Err(format!("tracking-lossless: {key} stays stale")))
    }
}

/// Appends rising numbers to a list, and continues after an unknown outcome. A write that arrives
/// late must not overtake the later ones.
#[derive(Default)]
struct Sequencer {
    connections: u64,
    last: u64,
}

impl Role for Sequencer {
    fn connected(&mut self, _: &mut Context<'_>, _: SocketId) -> Vec<String> {
        self.connections += 1;
        Vec::new()
    }

    fn next(&mut self, _: &mut Context<'_>) -> Vec<String> {
        self.last += 1;
        vec![format!("RPUSH p:sequence{} {}", self.connections, self.last)]
    }

    fn answered(&mut self, _: &mut Context<'_>, _: (&str, Instant), _: &Value) -> bool {
        true
    }

    fn check(&mut self, context: &mut Context<'_>, _: bool, _: usize) -> Result<(), String> {
        for connection in 1..=self.connections {
            let list = context.list(&format!("LRANGE p:sequence{connection} 0 -1"));
            let numbers: Vec<_> = list.iter().map(number).collect();
            let late = numbers.windows(2).find(|pair| pair[0] >= pair[1]);
            assert!(late.is_none(), "exactly-once: writes took effect in the order {late:?}");
        }
        Ok(())
    }
}
