//! Keeps a library from running a write twice when it resends that write after its own timeout.
//!
//! Such a library closes its connection, opens another, and repeats its command or its whole pipeline.
//! Nothing in RESP shows that this is a repetition. A node or proxy therefore remembers the writes of
//! a client that leaves after it has waited for a reply; see [`Departure`]. Each remembered write makes
//! one identical command of that user and database fail with `INDOUBT`.
//!
//! Only a client that reads that error can act on it. The write of one that has turned replies off, or
//! that closes within [`limits::COPY_DELAY`], therefore runs.
//!
//! A client that waits for data does not give up: that is how every idle worker leaves, and an error
//! for the write before its next pop would cost it the job.
//!
//! That reply is true even if another client has sent the command: an identical write may have run.
//! A write that has certainly not run is forgotten, so its resend succeeds.

use std::collections::{BTreeSet, VecDeque};

use raftkv_base::limits;
use raftkv_base::types::Instant;
use raftkv_proto::args::Args;
use raftkv_proto::integer::parse_integer;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::collections::blocking::with_wait;
use super::server::clients::ReplyMode;
use super::{Flags, Spec, Trait};

pub const RESENT: &str = "INDOUBT an identical write may have run, and its client has left without \
    the reply; this copy was not executed";

/// Identifies a write or a transaction in one database.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Digest(u64);

impl Digest {
    #[inline]
    pub fn start(database: u8) -> Digest {
        Digest(database.into())
    }

    /// The digest after one more command.
    #[inline]
    #[must_use]
    pub fn with(self, args: Args<'_>) -> Digest {
        self.with_bytes(args.encoded())
    }

    #[inline]
    fn with_bytes(self, bytes: &[u8]) -> Digest {
        Digest(xxh3_64_with_seed(bytes, self.0))
    }
}

/// Whether a second run of this write does no harm. Callers also exempt a command that blocks,
/// because a worker must be able to wait again.
#[inline]
pub fn is_repeatable(command: &Spec) -> bool {
    command.has(Trait::ManagesSessions)
        || command.has(Trait::Etcd)
        || matches!(command.name, "lease|keepalive" | "script|load")
}

/// Follows a connection's commands before they run, in order to find their digests.
#[derive(Clone, Default, Debug)]
pub struct Digester {
    pub database: u8,
    /// The open transaction, and whether it has a write.
    pub transaction: Option<(Digest, bool)>,
    /// Whether `CLIENT REPLY` has turned off all replies, and the next one.
    pub is_silent: bool,
    pub skips_next: bool,
}

impl Digester {
    /// Returns the digest of the next command, if that must not run twice and is answered. `mode` is
    /// what a `CLIENT REPLY` asks for.
    #[inline]
    pub fn add(&mut self, spec: &Spec, args: Args<'_>, mode: Option<ReplyMode>) -> Option<Digest> {
        let is_answered = !(self.is_silent | std::mem::take(&mut self.skips_next));
        match (spec.name, &mut self.transaction) {
            ("multi", None) => self.transaction = Some((Digest::start(self.database), false)),
            ("exec", _) => {
                return self.transaction.take().filter(|it| it.1 && is_answered).map(|it| it.0);
            }
            ("discard", _) => self.transaction = None,
            ("reset", _) => *self = Digester::default(),
            (_, Some((digest, writes))) => {
                (*digest, *writes) = (digest.with(args), *writes || spec.is_write())
            }
            (_, None) if spec.is_write() => {
                let blocks =
                    spec.flags.contains(Flags::BLOCKING) && with_wait(spec, args, |_| ()).is_some();
                let is_guarded = is_answered && !blocks && !is_repeatable(spec);
                return is_guarded.then(|| Digest::start(self.database).with(args));
            }
            _ => {}
        }
        if spec.name == "select" {
            self.database = args.get(1).and_then(parse_integer).unwrap_or(0) as u8;
        }
        if let Some(mode) = mode {
            self.skips_next = mode == ReplyMode::Skip;
            self.is_silent = mode == ReplyMode::Off || self.is_silent && self.skips_next;
        }
        None
    }
}

/// What follows when a client closes its connection while it has unanswered commands.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Departure {
    /// It has not waited for a reply. Its commands run, and it is not expected to resend them.
    #[default]
    AtOnce,
    /// It may have timed out, or may only have sent its last commands. They run, and are remembered.
    InDoubt,
    /// It has waited in silence. Its writes are remembered, except those that can still be dropped.
    GaveUp,
}

/// The times at which this process has seen a leaving client's events.
#[derive(Clone, Copy, Debug)]
pub struct Leaving {
    /// Since when it has had an unanswered command, and has got no reply.
    pub waiting_since: Instant,
    pub last_input: Instant,
    pub closed_at: Instant,
}

/// The answered writes of a connection's current pipeline, which a library would resend with the rest.
///
/// A pipeline ends when no command is unanswered. A connection that many tasks share may never reach
/// that point, and its old writes would cause needless errors. Such a connection has few commands in
/// flight, so the number of writes kept depends on that depth.
#[derive(Default, Debug)]
pub struct Answered {
    writes: VecDeque<Digest>,
    /// The most commands that were unanswered at one time.
    depth: usize,
    /// How many writes were refused as resends. They are kept in addition to the others.
    refusals: usize,
    /// A refusal is immediate, so the rest of its pipeline may arrive until this time.
    continues_until: Instant,
}

impl Answered {
    /// Records a write, and how many commands of its connection are unanswered.
    #[inline]
    pub fn push(&mut self, write: Digest, unanswered: usize) {
        self.depth = self.depth.max(unanswered);
        let most = (self.depth * limits::ANSWERED_WRITES_PER_COMMAND).max(limits::ANSWERED_WRITES);
        if self.writes.len() >= (most + self.refusals).min(limits::ABANDONED_WRITES) {
            self.writes.pop_front();
        }
        self.writes.push_back(write);
    }

    /// When a copy that has arrived at this time may be refused, unless its client closes before.
    pub fn refuses_at(&self, arrival: Instant) -> Instant {
        if self.refusals > 0 { Instant::ZERO } else { arrival.after(limits::COPY_DELAY) }
    }

    pub fn note_refusal(&mut self, now: Instant) {
        self.refusals += 1;
        self.continues_until = now.after(limits::CLIENT_IMPATIENCE);
    }

    /// Called while no command is unanswered. Returns whether the pipeline has ended.
    #[inline]
    pub fn end(&mut self, now: Instant) -> bool {
        let has_ended = now >= self.continues_until;
        if has_ended {
            self.writes.clear();
            self.writes.shrink_to(limits::ANSWERED_WRITES);
            (self.depth, self.refusals) = (0, 0);
        }
        has_ended
    }

    pub fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    pub fn take(&mut self) -> VecDeque<Digest> {
        std::mem::take(&mut self.writes)
    }
}

/// The writes of the clients that have recently given up.
#[derive(Default, Debug)]
pub struct Abandoned {
    /// Each write with a number of its own, because several can be identical.
    writes: BTreeSet<(Digest, u64)>,
    /// When each one lapses, oldest first. It may have been taken already.
    order: VecDeque<(Instant, (Digest, u64))>,
    count: u64,
    /// The start and the end of the last period in which this process has not run.
    stall: Option<(Instant, Instant)>,
}

impl Abandoned {
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    /// Whether [`Abandoned::note_pause`] must be told that this process has run at these two times.
    #[inline]
    pub fn may_have_stalled(before: Instant, now: Instant) -> bool {
        now >= before.after(limits::CLIENT_IMPATIENCE) && before > Instant::ZERO
    }

    /// Records that this process has not run from `before` until `now`, and had wanted to at `due`.
    pub fn note_pause(&mut self, before: Instant, due: Instant, now: Instant) {
        if now.since(due) >= limits::CLIENT_IMPATIENCE {
            self.stall = Some((before, now));
        }
    }

    /// Judges a client's departure. What is read soon after a stall may have arrived at any time in it.
    pub fn judge(&self, Leaving { waiting_since, last_input, closed_at }: Leaving) -> Departure {
        let is_long = |start: Instant, end: Instant| end.since(start) >= limits::CLIENT_IMPATIENCE;
        let stall = self.stall.filter(|(_, end)| *end <= closed_at && !is_long(*end, closed_at));
        if is_long(last_input, stall.map_or(closed_at, |(start, _)| start)) {
            Departure::GaveUp
        } else if stall.is_some() || is_long(waiting_since, closed_at) {
            Departure::InDoubt
        } else {
            Departure::AtOnce
        }
    }

    pub fn has(&self, user: &[u8], write: Digest) -> bool {
        self.oldest(user, write).is_some()
    }

    fn oldest(&self, user: &[u8], write: Digest) -> Option<(Digest, u64)> {
        let digest = write.with_bytes(user);
        self.writes.range((digest, 0)..=(digest, u64::MAX)).next().copied()
    }

    pub fn add(&mut self, now: Instant, user: &[u8], write: Digest) {
        self.count += 1;
        let entry = (write.with_bytes(user), self.count);
        self.writes.insert(entry);
        self.order.push_back((now.after(limits::ABANDONED_WRITE_LIFETIME), entry));
        self.expire(now);
    }

    /// Forgets one such write, and returns whether there was one.
    pub fn take(&mut self, user: &[u8], write: Digest) -> bool {
        self.oldest(user, write).is_some_and(|entry| self.writes.remove(&entry))
    }

    /// Forgets the writes that have lapsed or exceed the limit.
    pub fn expire(&mut self, now: Instant) {
        while let Some(&(until, entry)) = self.order.front()
            && (until <= now || self.order.len() > limits::ABANDONED_WRITES)
        {
            self.writes.remove(&entry);
            self.order.pop_front();
        }
        if self.writes.is_empty() {
            self.order = VecDeque::new();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_write_matches_once_and_only_for_a_while() {
        let write = |database| Digest::start(database).with(Args::new(1, b"\x01\0\0\0a"));
        let mut table = Abandoned::default();
        (0..3).for_each(|_| table.add(Instant::ZERO, b"app", write(0)));
        assert!(!table.take(b"other", write(0)) && !table.take(b"app", write(1)));
        assert_eq!([(); 4].map(|()| table.take(b"app", write(0))), [true, true, true, false]);
        (0..=limits::ABANDONED_WRITES).for_each(|_| table.add(Instant::ZERO, b"app", write(0)));
        assert_eq!(table.writes.len(), limits::ABANDONED_WRITES);
        table.expire(Instant::ZERO.after(limits::ABANDONED_WRITE_LIFETIME));
        assert!(table.is_empty() && table.order.capacity() == 0);
    }

    #[test]
    fn a_deep_pipeline_keeps_more_answered_writes_than_a_shared_connection() {
        for (depth, kept) in [(50, 1024), (2000, 20_000)] {
            let mut answered = Answered::default();
            (0..20_000).for_each(|_| answered.push(Digest::start(0), depth));
            assert_eq!(answered.take().len(), kept);
        }
    }

    #[test]
    fn a_copy_that_arrives_in_parts_is_one_pipeline() {
        let mut answered = Answered::default();
        answered.note_refusal(Instant::ZERO);
        answered.push(Digest::start(0), 0);
        assert!(!answered.end(Instant::ZERO.after(limits::CLIENT_IMPATIENCE / 2)));
        assert_eq!(answered.writes.len(), 1);
        assert!(answered.end(Instant::ZERO.after(limits::CLIENT_IMPATIENCE)));
        assert!(answered.writes.is_empty());
    }
}
