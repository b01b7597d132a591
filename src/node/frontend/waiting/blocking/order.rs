//! The order of blocked clients across nodes.
//!
//! Suppose that one worker has waited on a follower for a minute and another on the leader for a
//! second. The leader applies a push first and its pop takes the shortest path, so its worker would
//! get every job. Each node therefore announces its oldest waiter for each queue, and leaves one
//! element to every older waiter elsewhere.
//!
//! This is only advice, so a lost announcement affects fairness and nothing else. Pops are still
//! made by a waiter's own node, and a node that does not take its element is soon ignored.

use std::collections::{BTreeMap, BTreeSet};

use crate::proto::peer_note::OldestWaiter;
use crate::types::{LogIndex, ServerId};

/// Announcements that are kept at most. Further waiters race for their elements.
const REMOTE_WAITERS: usize = 256 * 1024;

/// A hash of what waiters compete for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct QueueId(u64);

impl QueueId {
    /// `group` is the consumer group of a stream, or empty.
    pub fn new(database: u8, key: &[u8], group: &[u8]) -> QueueId {
        let seed = xxhash_rust::xxh3::xxh3_64_with_seed(group, database.into());
        QueueId(xxhash_rust::xxh3::xxh3_64_with_seed(key, seed))
    }
}

/// Waiters are ordered by their arrival, which is the last entry that their node had applied.
#[derive(Debug, Default)]
pub struct WaiterOrder {
    /// This node's waiters, with their arrivals and local tickets.
    own: BTreeSet<(QueueId, LogIndex, u64)>,
    /// The queues whose oldest local waiter has changed since the last announcement.
    changed: BTreeSet<QueueId>,
    /// The arrival of the oldest waiter on each other node.
    remote: BTreeMap<(QueueId, ServerId), LogIndex>,
}

impl WaiterOrder {
    fn oldest(&self, queue: QueueId) -> Option<LogIndex> {
        let first = self.own.range((queue, LogIndex::ZERO, 0)..).next();
        first.filter(|(found, ..)| *found == queue).map(|(_, arrival, _)| *arrival)
    }

    pub fn set_waiting(
        &mut self,
        queue: QueueId,
        arrival: LogIndex,
        ticket: u64,
        is_waiting: bool,
    ) {
        let (before, waiter) = (self.oldest(queue), (queue, arrival, ticket));
        _ = if is_waiting { self.own.insert(waiter) } else { self.own.remove(&waiter) };
        if self.oldest(queue) != before {
            self.changed.insert(queue);
        }
    }

    #[inline]
    pub fn has_changes(&self) -> bool {
        !self.changed.is_empty()
    }

    pub fn take_changes(&mut self) -> Vec<OldestWaiter> {
        let changed = std::mem::take(&mut self.changed);
        self.announce(changed)
    }

    /// The announcements for a node that has just connected.
    pub fn all(&self) -> Vec<OldestWaiter> {
        self.announce(self.own.iter().map(|(queue, ..)| *queue).collect())
    }

    fn announce(&self, queues: BTreeSet<QueueId>) -> Vec<OldestWaiter> {
        let oldest =
            |queue: QueueId| OldestWaiter { queue_hash: queue.0, arrival: self.oldest(queue) };
        queues.into_iter().map(oldest).collect()
    }

    /// Passes each queue that was announced to `visit`.
    pub fn receive(
        &mut self,
        from: ServerId,
        announcements: &[OldestWaiter],
        mut visit: impl FnMut(QueueId),
    ) {
        for waiter in announcements {
            let queue = QueueId(waiter.queue_hash);
            visit(queue);
            self.remote.remove(&(queue, from));
            if let Some(arrival) = waiter.arrival
                && self.remote.len() < REMOTE_WAITERS
            {
                self.remote.insert((queue, from), arrival);
            }
        }
    }

    pub fn forget(&mut self, peer: ServerId) {
        self.remote.retain(|(_, node), _| *node != peer);
    }

    /// The nodes with a waiter that comes before one that arrived on the node `own`.
    pub fn ahead_of(
        &self,
        queue: QueueId,
        arrival: LogIndex,
        own: ServerId,
    ) -> impl Iterator<Item = ServerId> {
        let waiters = self.remote.range((queue, ServerId(0))..=(queue, ServerId(u64::MAX)));
        let ahead = waiters.filter(move |((_, node), since)| (**since, *node) < (arrival, own));
        ahead.map(|((_, node), _)| *node)
    }

    /// Stops leaving elements to the waiters ahead, until their nodes announce something new.
    pub fn ignore_ahead_of(&mut self, queue: QueueId, arrival: LogIndex, own: ServerId) {
        for node in self.ahead_of(queue, arrival, own).collect::<Vec<_>>() {
            self.remote.remove(&(queue, node));
        }
    }

    pub fn own_tickets(&self) -> impl Iterator<Item = u64> {
        self.own.iter().map(|(.., ticket)| *ticket)
    }
}
