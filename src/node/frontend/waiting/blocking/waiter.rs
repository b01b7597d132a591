//! One client in a blocking command.

use raftkv_base::testing::bugs::{Mutation, is_on};
use raftkv_base::types::{ClusterTime, Instant, LogIndex};
use raftkv_commands::collections::blocking::with_wait;
use raftkv_commands::logged::Owned;
use raftkv_kv::commands::collections::blocking::{Retry, Wanted};
use raftkv_kv::commands::data::lock::Holder;
use raftkv_kv::state::store::Store;
use raftkv_proto::frame::SessionMark;
use raftkv_proto::peer_note::Arrival;
use raftkv_proto::reply::Reply;

use super::order::{QueueId, WaiterOrder};
use super::queue::{Class, Place};
use crate::assembly::backend::Backend;
use crate::clients::Origin;
use crate::effect::Effect;
use crate::frontend::data::{DataPath, Routing};

/// A database and a key.
pub(crate) type Key = (u8, Vec<u8>);

/// What has woken a waiter: a log entry, and the number of blocked moves in between. A push wakes a
/// `BLMOVE` with 0 moves, and the element that this moves wakes the next waiter with 1.
pub(crate) type Waker = (LogIndex, u8);

#[derive(Debug)]
pub(crate) struct Waiter {
    pub(crate) origin: Origin,
    /// The session number of each of its attempts, if it comes from a proxy.
    pub(crate) mark: Option<SessionMark>,
    pub(crate) command: Owned,
    pub(crate) wanted: Wanted,
    pub(crate) keys: Vec<Key>,
    /// When it has arrived, and for how long a proxy had held it or tried other nodes by then.
    pub(crate) delay: Option<(Instant, std::time::Duration)>,
    pub(crate) arrival: Arrival,
    /// Orders it among the waiters of this node that have the same arrival.
    pub(crate) ticket: u64,
    /// Its timeout. A cancelled waiter has [`Instant::ZERO`].
    pub(crate) until: Instant,
    /// When it looks for entries to claim; see [`Wanted::poll_interval`].
    pub(crate) poll_at: Instant,
    /// The reply when `until` has passed.
    pub(crate) timeout_reply: Reply,
    /// An attempt is in flight, so it can neither time out nor be woken.
    pub(crate) is_attempting: bool,
    /// Its attempt was placed after a push that had not been applied yet.
    pub(crate) is_handed_off: bool,
    /// An attempt has found nothing. Only then may it time out, or its nil could contradict a push
    /// that was acknowledged before it arrived.
    pub(crate) has_missed: bool,
    /// Set while it has a pop in flight for an element that has been applied on this node.
    pub(crate) waker: Option<Waker>,
}

/// Estimates of the cluster clock are rounded down, and must not make an earlier entry look new.
const CLOCK_MARGIN_MS: u64 = 2;

impl Waiter {
    /// The `XREAD` in which each `$` is the stream's last ID at the time that its client sent it, if a
    /// stream has grown since. `reply` is the result of an attempt. If that has found nothing, it has the
    /// present last IDs.
    pub(crate) fn backdate(&self, backend: &Backend, now: Instant, reply: &Reply) -> Option<Owned> {
        let (arrived, delay) = self.delay.filter(|_| self.command.spec.name == "xread")?;
        let present = Retry::of(reply).map_or(self.command.args(), |Retry(args)| args);
        if matches!(reply, Reply::Error(_)) || is_on(Mutation::ProxyForgetsStreamId) {
            return None;
        }
        let waited = now.since(arrived) + delay;
        let time = backend
            .replica
            .raft()
            .guess_cluster_time(now)
            .0
            .checked_sub(waited.as_millis() as u64)?;
        let (sent, ends) = (self.command.args(), backend.replica.outline().stream_ends());
        let streams = with_wait(self.command.spec, sent, |wait| wait.keys.len())?;
        let mut args: Vec<Vec<u8>> = present.iter().map(<[u8]>::to_vec).collect();
        let is_open = |at: &usize| sent.get(*at) == Some(b"$");
        let mut has_grown = false;
        for at in (args.len() - streams..args.len()).filter(is_open) {
            let stream = (self.origin.scope.database, sent.get(at - streams)?);
            if let Some(id) = ends.at(stream, ClusterTime(time + CLOCK_MARGIN_MS)) {
                (args[at], has_grown) = (id.into_bytes(), true);
            }
        }
        has_grown.then(|| Owned::new(self.command.spec, args))
    }

    /// Sends an attempt down the data path.
    pub(crate) fn route(
        &self,
        data: &mut DataPath,
        backend: &mut Backend,
        now: Instant,
        in_batch: bool,
        effects: &mut Vec<Effect>,
    ) {
        let mark = self.mark.filter(|_| !is_on(Mutation::AttemptLosesNumber));
        let command = (self.command.spec, self.command.args());
        let routing = Routing { mark, in_batch, barrier: None };
        data.route(backend, now, self.origin, command, &routing, effects);
    }

    /// The queue whose elements it takes, or `None` if it only reads, as `XREAD` does.
    pub(crate) fn queue(&self, key: &Key) -> Option<QueueId> {
        let group = self.wanted.group.as_deref().unwrap_or_default();
        self.command.spec.is_write().then(|| QueueId::of(self.wanted.kind, key, group))
    }

    pub(crate) fn queues(&self) -> impl Iterator<Item = QueueId> {
        self.keys.iter().filter_map(|key| self.queue(key))
    }

    /// Whether it is reported as blocked. It is not during its first attempt, which may succeed.
    pub(crate) fn is_blocked(&self) -> bool {
        self.has_missed || self.is_handed_off || !self.is_attempting
    }

    pub(crate) fn is_cancelled(&self) -> bool {
        self.until == Instant::ZERO
    }

    /// When its timer expires.
    pub(crate) fn deadline(&self) -> Instant {
        if self.is_attempting { Instant::NEVER } else { self.until.min(self.poll_at) }
    }

    /// Whether a new element would wake it. That includes a pop that was handed off: waking it
    /// sends no second attempt, but sets `waker`, which makes reads wait for the pop.
    pub(crate) fn is_unserved(&self) -> bool {
        !self.is_attempting
            || self.is_handed_off && self.waker.is_none() && self.command.spec.is_write()
    }

    pub(crate) fn class(&self, key: &Key) -> Class {
        (self.wanted.kind, self.queue(key))
    }

    pub(crate) fn place(&self, key: &Key) -> Place {
        (self.class(key), self.wanted.position(&key.1), self.arrival, self.ticket)
    }

    /// The lock that it waits for, and its identity as that lock's holder.
    pub(crate) fn lock(&self) -> Option<(&Key, Holder)> {
        self.keys.first().zip(self.wanted.holder)
    }

    /// Whether any of its streams may have an entry to claim at this Unix time.
    pub(crate) fn may_claim(&self, store: &Store, now_ms: u64) -> bool {
        let in_any = || self.keys.iter().any(|key| self.wanted.may_claim(store, &key.1, now_ms));
        store.within(self.origin.scope, in_any)
    }

    /// How many elements `key` has for it.
    pub(crate) fn available(&self, store: &Store, key: &Key) -> usize {
        store.within(self.origin.scope, || self.wanted.available(store, &key.1))
    }

    /// Adds it to the order across nodes, or removes it.
    pub(crate) fn set_waiting(&self, order: &mut WaiterOrder, is_waiting: bool) {
        for queue in self.queues() {
            order.set_waiting(queue, self.arrival, self.ticket, is_waiting);
        }
    }
}
