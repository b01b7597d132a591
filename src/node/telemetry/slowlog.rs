//! SLOWLOG and LATENCY.
//!
//! Unlike in Redis, a command's time runs from arrival to reply, because replication and fsync
//! dominate what a client waits for. One slow command therefore makes many others slow. To keep it
//! visible, a command whose own execution has reached the threshold is a *cause*. Only another cause
//! can push it out, and the commands that waited at the same time get no entry.

use std::collections::VecDeque;
use std::time::Duration;

use raftkv_base::limits;
use raftkv_base::types::ClusterTime;
use raftkv_commands::{Spec, Trait, logged};
use raftkv_proto::args::{Args, push_arg};
use raftkv_proto::reply::Reply;

use super::latencies::Latencies;
use crate::clients::stats::CostlyRead;
use crate::clients::{Clients, Origin};

/// One slow command.
#[derive(Debug)]
struct Entry {
    id: i64,
    at: ClusterTime,
    origin: Origin,
    is_cause: bool,
    took: Duration,
    /// Encoded in one buffer, because under load every command waits long enough to get an entry.
    arguments: Vec<u8>,
    argument_count: u32,
    address: String,
    name: String,
}

/// One sample of an event: the slowest command of a second.
#[derive(Clone, Copy, Debug)]
struct Sample {
    second: u64,
    took_ms: u64,
}

/// This node's slow log and latency monitor.
#[derive(Debug)]
pub(crate) struct Slowlog {
    entries: VecDeque<Entry>,
    next_id: i64,
    /// When the last cause ended.
    cause_at: Option<ClusterTime>,
    /// In microseconds; a negative value disables the slow log.
    pub(crate) slower_than_us: i64,
    /// How many entries are kept.
    pub(crate) max_len: usize,
    /// LATENCY's threshold in milliseconds; 0: it is off.
    pub(crate) latency_threshold_ms: u64,
    samples: VecDeque<Sample>,
    longest_ms: u64,
    /// How long all commands took.
    pub(crate) latencies: Latencies,
}

/// The only latency event, under its Redis name.
const EVENT: &str = "command";

impl Default for Slowlog {
    fn default() -> Slowlog {
        Slowlog {
            entries: VecDeque::new(),
            next_id: 0,
            cause_at: None,
            slower_than_us: 10_000,
            max_len: limits::SLOWLOG_DEFAULT,
            latency_threshold_ms: 0,
            samples: VecDeque::new(),
            longest_ms: 0,
            latencies: Latencies::default(),
        }
    }
}

impl Slowlog {
    /// Whether a command of this duration must be recorded.
    pub(crate) fn is_slow(&self, took: Duration) -> bool {
        let is_sampled =
            self.latency_threshold_ms > 0 && took.as_millis() as u64 >= self.latency_threshold_ms;
        is_sampled || self.reaches_threshold(took)
    }

    pub(crate) fn reaches_threshold(&self, time: Duration) -> bool {
        (0..=time.as_micros() as i64).contains(&self.slower_than_us)
    }

    /// Records that `count` commands took `took`. Returns how many of the first ones need no entry,
    /// because the later ones would evict them or the slow log does not want them.
    pub(crate) fn note_all(&mut self, at: ClusterTime, took: Duration, count: usize) -> usize {
        self.sample(at, took);
        let has_cause =
            self.cause_at.is_some_and(|end| at.0.abs_diff(end.0) <= took.as_millis() as u64);
        if !self.reaches_threshold(took) || has_cause && self.slower_than_us > 0 {
            return count;
        }
        let passed = count.saturating_sub(self.max_len);
        self.next_id += passed as i64;
        passed
    }

    /// Adds an entry for a command that [`note_all`](Slowlog::note_all) did not skip.
    pub(crate) fn note(
        &mut self,
        at: ClusterTime,
        took: Duration,
        origin: Origin,
        (command, args): (&Spec, Args<'_>),
        clients: &Clients,
    ) {
        self.add(at, took, origin, shortened(command, args), false, clients);
    }

    /// Whether a command that has itself run for this long is a cause.
    pub(crate) fn is_cause(&self, own_time: Duration) -> bool {
        self.slower_than_us > 0 && self.reaches_threshold(own_time)
    }

    pub(crate) fn note_cause(
        &mut self,
        at: ClusterTime,
        took: Duration,
        origin: Origin,
        arguments: (u32, Vec<u8>),
        clients: &Clients,
    ) {
        self.cause_at = Some(at);
        // Reads that have waited for a script are answered before it commits.
        let has_waited =
            |it: &Entry| !it.is_cause && at.0.abs_diff(it.at.0) < took.as_millis() as u64;
        while self.entries.front().is_some_and(has_waited) {
            self.entries.pop_front();
        }
        self.sample(at, took);
        self.add(at, took, origin, arguments, true, clients);
    }

    /// Adds a read if it is a cause, in place of an entry for its wait.
    pub(crate) fn note_read(
        &mut self,
        at: ClusterTime,
        CostlyRead { origin, took, arguments }: CostlyRead,
        clients: &Clients,
    ) {
        if self.is_cause(took) {
            self.entries.retain(|it| {
                (it.origin.client, it.origin.number()) != (origin.client, origin.number())
            });
            self.note_cause(at, took, origin, arguments, clients);
        }
    }

    fn add(
        &mut self,
        at: ClusterTime,
        took: Duration,
        origin: Origin,
        (argument_count, arguments): (u32, Vec<u8>),
        is_cause: bool,
        clients: &Clients,
    ) {
        let client = clients.get(origin.client);
        let client = client.map(|it| {
            (clients.show_address(it.info.address), format!("{:.1024}", it.settings.name))
        });
        let (address, name) = client.unwrap_or_default();
        let id = self.next_id;
        self.next_id += 1;
        self.entries.push_front(Entry {
            id,
            at,
            origin,
            is_cause,
            took,
            arguments,
            argument_count,
            address,
            name,
        });
        if self.entries.len() > self.max_len {
            // Without a threshold, this is a plain list of the newest commands.
            let waiter =
                (self.slower_than_us > 0).then(|| self.entries.iter().rposition(|it| !it.is_cause));
            self.entries.remove(waiter.flatten().unwrap_or(self.max_len));
        }
    }

    fn sample(&mut self, at: ClusterTime, took: Duration) {
        let took_ms = took.as_millis() as u64;
        if self.latency_threshold_ms == 0 || took_ms < self.latency_threshold_ms {
            return;
        }
        self.longest_ms = self.longest_ms.max(took_ms);
        let second = at.0 / 1000;
        match self.samples.back_mut() {
            Some(last) if last.second == second => last.took_ms = last.took_ms.max(took_ms),
            _ => {
                if self.samples.len() >= limits::LATENCY_SAMPLES {
                    self.samples.pop_front();
                }
                self.samples.push_back(Sample { second, took_ms });
            }
        }
    }

    /// `SLOWLOG GET`: the newest `count` first.
    pub(crate) fn entries(&self, count: usize) -> Reply {
        let entry = |entry: &Entry| {
            let arguments = Args::new(entry.argument_count, &entry.arguments);
            Reply::Array(vec![
                Reply::Integer(entry.id),
                Reply::Integer((entry.at.0 / 1000) as i64),
                Reply::Integer(entry.took.as_micros() as i64),
                Reply::Array(arguments.iter().map(Reply::bulk).collect()),
                Reply::bulk(entry.address.as_bytes()),
                Reply::bulk(entry.name.as_bytes()),
            ])
        };
        Reply::Array(self.entries.iter().take(count).map(entry).collect())
    }

    /// `SLOWLOG LEN`
    pub(crate) fn len(&self) -> Reply {
        Reply::count(self.entries.len())
    }

    /// `SLOWLOG RESET`
    pub(crate) fn reset(&mut self) {
        self.entries.clear();
        self.cause_at = None;
    }

    /// Sets the maximum number of entries, and drops the excess.
    pub(crate) fn set_max_len(&mut self, max_len: usize) {
        self.max_len = max_len;
        self.entries.truncate(max_len);
    }

    /// `LATENCY LATEST`
    pub(crate) fn latest(&self) -> Reply {
        let Some(last) = self.samples.back() else {
            return Reply::Array(Vec::new());
        };
        Reply::Array(vec![Reply::Array(vec![
            Reply::Word(EVENT),
            Reply::Integer(last.second as i64),
            Reply::Integer(last.took_ms as i64),
            Reply::Integer(self.longest_ms as i64),
        ])])
    }

    /// `LATENCY HISTORY event`
    pub(crate) fn history(&self, event: &[u8]) -> Reply {
        let samples = self.samples.iter().filter(|_| event == EVENT.as_bytes());
        let pair = |sample: &Sample| {
            let numbers = [sample.second, sample.took_ms];
            Reply::Array(numbers.map(|number| Reply::Integer(number as i64)).into())
        };
        Reply::Array(samples.map(pair).collect())
    }

    /// `LATENCY RESET [event ...]`: replies with the number of events that were reset.
    pub(crate) fn reset_latency<'a>(
        &mut self,
        mut events: impl Iterator<Item = &'a [u8]>,
    ) -> Reply {
        let first = events.next();
        let is_selected = first.is_none_or(|event| event == EVENT.as_bytes())
            || events.any(|event| event == EVENT.as_bytes());
        if !is_selected || self.samples.is_empty() {
            return Reply::Integer(0);
        }
        self.samples.clear();
        self.longest_ms = 0;
        Reply::Integer(1)
    }

    /// `LATENCY DOCTOR`
    pub(crate) fn diagnosis(&self) -> String {
        if self.latency_threshold_ms == 0 {
            return "Latency monitoring is disabled in this node. CONFIG SET \
                    latency-monitor-threshold <milliseconds> enables it.\n"
                .to_owned();
        }
        let count = self.samples.len();
        if count == 0 {
            return "No command took as long as latency-monitor-threshold.\n".to_owned();
        }
        let sum: u64 = self.samples.iter().map(|sample| sample.took_ms).sum();
        format!(
            "{EVENT}: {count} seconds with a command over the threshold; the slowest of each took \
             {} ms on average, {} ms at most. A command's time includes replication and disk \
             writes on a majority: see raft_longest_turn_us and raft_disk_stalled in INFO raft.\n",
            sum / count as u64,
            self.longest_ms
        )
    }
}

/// Queues a read that has itself taken this long, for the end of the turn.
#[cold]
pub(crate) fn note_costly_read(
    clients: &mut Clients,
    origin: Origin,
    command: &Spec,
    args: Args<'_>,
    took: Duration,
) {
    clients.costly_reads.push_back(CostlyRead {
        origin,
        took,
        arguments: shortened(command, args),
    });
}

/// Truncates a command for the slow log, with Redis's limits and wording. A transaction keeps only
/// its name, because its arguments are an internal encoding.
pub(crate) fn shortened(command: &Spec, args: Args<'_>) -> (u32, Vec<u8>) {
    let mut encoded = Vec::with_capacity(args.encoded().len().min(1024));
    if logged::is_exec(command.code) {
        push_arg(&mut encoded, b"EXEC");
        return (1, encoded);
    }
    // A user who may read the slow log may have no access to etcd's keys.
    let count = if command.has(Trait::Etcd) { args.len().min(2) } else { args.len() };
    let shown =
        if count > limits::SLOWLOG_ARGUMENTS { limits::SLOWLOG_ARGUMENTS - 1 } else { count };
    for arg in args.iter().take(shown) {
        match arg.split_at_checked(limits::SLOWLOG_ARGUMENT_BYTES) {
            None | Some((_, [])) => push_arg(&mut encoded, arg),
            Some((kept, cut)) => {
                let more = format!("... ({} more bytes)", cut.len());
                push_arg(&mut encoded, &[kept, more.as_bytes()].concat());
            }
        }
    }
    if shown < count {
        push_arg(&mut encoded, format!("... ({} more arguments)", count - shown).as_bytes());
    }
    (count.min(limits::SLOWLOG_ARGUMENTS) as u32, encoded)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn noted(slowlog: &mut Slowlog, second: u64, took_ms: u64, arguments: &[&str]) {
        let (mut encoded, clients) = (Vec::new(), Clients::default());
        for arg in arguments {
            push_arg(&mut encoded, arg.as_bytes());
        }
        let args = Args::new(arguments.len() as u32, &encoded);
        let command = raftkv_commands::TABLE.lookup(arguments[0].as_bytes()).unwrap();
        let (at, took) = (ClusterTime(second * 1000), Duration::from_millis(took_ms));
        if slowlog.is_slow(took) && slowlog.note_all(at, took, 1) == 0 {
            slowlog.note(at, took, Origin::nobody(), (command, args), &clients);
        }
    }

    #[test]
    fn slowlog_keeps_the_newest_slow_commands() {
        let mut slowlog = Slowlog { max_len: 2, ..Slowlog::default() };
        noted(&mut slowlog, 1, 9, &["GET", "fast"]);
        for (second, key) in [(2, "a"), (3, "b"), (4, "c")] {
            noted(&mut slowlog, second, 10, &["GET", key]);
        }
        assert_eq!(slowlog.len(), Reply::Integer(2));
        let Reply::Array(entries) = slowlog.entries(10) else { panic!("an array") };
        let Reply::Array(newest) = &entries[0] else { panic!("an entry is an array") };
        assert_eq!(newest[..3], [2, 4, 10_000].map(Reply::Integer));
        assert_eq!(newest[3], Reply::Array(vec![Reply::bulk(b"GET"), Reply::bulk(b"c")]));
        slowlog.slower_than_us = -1;
        assert!(!slowlog.is_slow(Duration::from_secs(9)), "-1 turns it off");
        slowlog.reset();
        assert_eq!(slowlog.len(), Reply::Integer(0));
    }

    #[test]
    fn note_all_skips_evicted_entries_but_advances_ids() {
        let (at, took) = (ClusterTime(1000), Duration::from_millis(10));
        let mut slowlog = Slowlog { max_len: 3, ..Slowlog::default() };
        assert_eq!(slowlog.note_all(at, took, 3), 0);
        assert_eq!(slowlog.note_all(at, took, 1000), 997);
        noted(&mut slowlog, 1, 10, &["GET", "a"]);
        assert_eq!(slowlog.entries[0].id, 997);
        slowlog.max_len = 0;
        assert_eq!(slowlog.note_all(at, took, 2), 2);
        let mut sampled = Slowlog { latency_threshold_ms: 5, ..Slowlog::default() };
        assert_eq!(sampled.note_all(at, took / 2, 2), 2, "only LATENCY wants them");
        assert_eq!((sampled.samples.len(), sampled.next_id), (1, 0));
    }

    #[test]
    fn shortened_keeps_redis_s_bounds() {
        let long = "x".repeat(130);
        let mut arguments = vec!["MGET", long.as_str()];
        arguments.resize(40, "k");
        let mut slowlog = Slowlog::default();
        noted(&mut slowlog, 1, 50, &arguments);
        let entry = &slowlog.entries[0];
        let arguments: Vec<_> = Args::new(entry.argument_count, &entry.arguments).iter().collect();
        assert_eq!(arguments.len(), 32);
        assert!(arguments[1].ends_with(b"x... (2 more bytes)"));
        assert_eq!(arguments[31], b"... (9 more arguments)");
    }

    #[test]
    fn latency_samples_the_slowest_of_each_second() {
        let mut slowlog = Slowlog { latency_threshold_ms: 5, ..Slowlog::default() };
        for (second, took_ms) in [(1, 4), (2, 6), (2, 9), (2, 7), (4, 5)] {
            noted(&mut slowlog, second, took_ms, &["GET", "a"]);
        }
        let pair = |second, took| Reply::Array([second, took].map(Reply::Integer).into());
        assert_eq!(slowlog.history(b"command"), Reply::Array(vec![pair(2, 9), pair(4, 5)]));
        assert_eq!(slowlog.history(b"fork"), Reply::Array(Vec::new()));
        let Reply::Array(latest) = slowlog.latest() else { panic!("an array") };
        let Reply::Array(event) = &latest[0] else { panic!("an event is an array") };
        assert_eq!(event[1..], [4, 5, 9].map(Reply::Integer));
        assert_eq!(slowlog.reset_latency([&b"fork"[..]].into_iter()), Reply::Integer(0));
        assert_eq!(slowlog.reset_latency(std::iter::empty()), Reply::Integer(1));
        assert_eq!(slowlog.latest(), Reply::Array(Vec::new()));
    }
}
