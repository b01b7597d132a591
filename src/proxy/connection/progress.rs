//! Tells a command that takes long from one whose link delivers nothing.
//!
//! While a usable node sends receipts on the shared connection, no link on it has lost anything. A
//! command that is still unanswered is then running, waiting its turn or being transferred, and its
//! timeout is extended. `shared.rs` finds the connections that have died.

use raftkv_base::limits;
use raftkv_base::types::Instant;

use super::{Connection, Link, Shared};
use crate::shared::SharedConnection;

/// What is known about the work that a link waits for.
#[derive(Debug)]
pub(super) struct Progress {
    /// Since when the link has owed a reply without answering one of the client's commands.
    pub(crate) owed_since: Option<Instant>,
    /// When a long command or transfer was last seen to make progress.
    pub(crate) seen_at: Instant,
}

impl Link {
    fn connection<'a>(&self, shared: &'a Shared) -> &'a SharedConnection {
        self.wire.via.and_then(|via| shared.io.shared(via)).expect("it outlasts its links")
    }

    /// Records that bytes have arrived and have been handled.
    pub(super) fn heard(&mut self, shared: &Shared) {
        if self.wire.bytes() >= limits::PROXY_TRANSFER_BYTES {
            self.progress.seen_at = shared.now;
        } else if !self.is_ready {
            self.note_work(shared, shared.now);
        }
    }

    /// The node was working for the link at this time. That extends the timeout only for a long
    /// command, so that an ordinary one keeps its deadline whatever happens next.
    fn note_work(&mut self, shared: &Shared, time: Instant) {
        let is_long = |since| time.since(since) >= shared.settings.timeout / 2;
        if self.progress.owed_since.is_some_and(is_long) {
            self.progress.seen_at = self.progress.seen_at.max(time);
        }
    }

    /// Takes account of the receipts that have arrived on its shared connection.
    #[inline]
    pub(super) fn note_receipts(&mut self, shared: &Shared) {
        if self.is_attached && self.progress.owed_since.is_some() {
            self.note_work(shared, self.connection(shared).working_at);
        }
    }

    /// Notes whether it owes a reply, and since when.
    #[inline]
    pub(super) fn note_expectations(&mut self, now: Instant) {
        let since = self.progress.owed_since.unwrap_or(now);
        self.progress.owed_since = (!self.expected.is_empty()).then_some(since);
    }
}

impl Connection {
    pub(super) fn is_suspect(&self, shared: &Shared) -> bool {
        self.link.as_ref().is_some_and(|link| link.connection(shared).is_overdue(shared.now))
    }

    /// Whether it awaits a reply on a connection that was silent throughout an outage which has just
    /// ended. TCP would wait for up to as long again before it retransmits.
    #[inline]
    pub(super) fn is_stuck(&self, shared: &Shared) -> bool {
        let Some(link) = self.link.as_ref().filter(|link| !link.expected.is_empty()) else {
            return false;
        };
        let predates_return = |asked_at| {
            shared.cluster.node(link.node).is_some_and(|node| asked_at < node.reconnected_at)
        };
        let connection = link.connection(shared);
        connection.is_overdue(shared.now)
            && connection.asked_at.is_some_and(predates_return)
            && !(link.sent > 0 && self.queue[0].class.blocks())
            && !self.is_tied_to_link()
    }
}
