//! The queues whose elements are left to older waiters on other nodes, and until when.

use std::collections::{BTreeMap, BTreeSet};

use super::Key;
use super::queue::Class;
use crate::kv::state::collection::Kind;
use crate::node::frontend::rivals::QueueId;
use crate::types::Instant;

/// A class of a key. The queue comes first, because announcements name only that.
type Deferred = (QueueId, Key, Kind);

#[derive(Debug, Default)]
pub struct Deferrals {
    by_queue: BTreeMap<Deferred, Instant>,
    by_end: BTreeSet<(Instant, Deferred)>,
}

fn class_of((queue, key, kind): &Deferred) -> (Key, Class) {
    (key.clone(), (*kind, Some(*queue)))
}

impl Deferrals {
    pub fn deadline(&self) -> Instant {
        self.by_end.first().map_or(Instant::NEVER, |(until, _)| *until)
    }

    /// Does not extend a deferral that has begun.
    pub fn begin(&mut self, key: &Key, (kind, queue): Class, until: Instant) {
        let Some(deferred) = queue.map(|queue| (queue, key.clone(), kind)) else { return };
        self.by_end.insert((*self.by_queue.entry(deferred.clone()).or_insert(until), deferred));
    }

    pub fn end(&mut self, key: &Key, (kind, queue): Class) {
        if let Some(queue) = queue.filter(|_| !self.by_queue.is_empty())
            && let Some((deferred, until)) = self.by_queue.remove_entry(&(queue, key.clone(), kind))
        {
            self.by_end.remove(&(until, deferred));
        }
    }

    /// Ends and returns a deferral whose time is over.
    pub fn pop_due(&mut self, now: Instant) -> Option<(Key, Class)> {
        let (_, deferred) = self.by_end.first().filter(|(until, _)| *until <= now)?;
        let (key, class) = class_of(deferred);
        self.end(&key, class);
        Some((key, class))
    }

    pub fn of(&self, queue: QueueId) -> impl Iterator<Item = (Key, Class)> {
        let from_first = self.by_queue.range((queue, Key::default(), Kind::Hash)..);
        from_first.map(|(it, _)| it).take_while(move |it| it.0 == queue).map(class_of)
    }

    pub fn all(&self) -> impl Iterator<Item = (Key, Class)> {
        self.by_queue.keys().map(class_of)
    }
}
