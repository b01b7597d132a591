//! Recomputes a connection's counters, and checks its numbering; see [`raftkv_base::testing::recount`].

use raftkv_base::testing::recount;
use raftkv_base::types::SessionId;

use super::send::holds_back_numbers;
use super::{Connection, Expected};
use crate::request::{Class, Request};

impl Connection {
    /// Returns the number of commands that it has visited.
    pub(crate) fn recount(&self) -> usize {
        let count = |first: usize, is_meant: fn(&Request) -> bool| {
            self.queue.iter().take(first).filter(|request| is_meant(request)).count()
        };
        let bytes = self.queue.iter().map(|request| request.command.cost()).sum();
        recount::same("the size of the queue", self.queue_bytes, bytes);
        recount::same("the number of writes", self.writes, count(usize::MAX, Request::is_write));
        let numbers = self.queue.iter().filter_map(|request| Some(request.number?.0));
        recount::same("the numbered commands", self.numbered, numbers.clone().count());
        if self.numbered > 0 {
            let is_in_order =
                self.session.as_ref().is_some_and(|it| numbers.eq(it.awaited.0..it.next.0));
            recount::holds("the queue has the session's open numbers, in order", is_in_order);
        }
        if let Some(link) = &self.link {
            let expected =
                |kinds: &[_]| link.expected.iter().filter(|it| kinds.contains(*it)).count();
            recount::same("the commands in flight", link.sent, expected(&[Expected::Request]));
            let awaited = expected(&[Expected::Session, Expected::Close, Expected::Discarded]);
            recount::same("the awaited replies", link.awaited, awaited);
            recount::same(
                "the writes in flight",
                link.sent_writes,
                count(link.sent, Request::is_write),
            );
            recount::same("the observers", link.observers, count(link.sent, holds_back_numbers));
            let is_alone = count(link.sent, |it| it.class.is_sent_alone()) == 0
                || link.sent == 1
                || count(link.sent, |it| it.class == Class::Pop) == link.sent;
            recount::holds("a command that must be sent alone is", is_alone);
        }
        self.input.recount();
        self.queue.len()
    }

    pub(crate) fn session_id(&self) -> Option<SessionId> {
        self.session.as_ref().map(|session| session.id)
    }

    pub(crate) fn has_large_transfer(&self) -> bool {
        self.transfer.is_listed
    }

    pub(crate) fn cached_key_bytes(&self) -> usize {
        self.cached_keys.as_ref().map_or(0, |keys| keys.borrow().bytes())
    }

    pub(crate) fn has_claim(&self) -> bool {
        self.claim.is_some()
    }
}
