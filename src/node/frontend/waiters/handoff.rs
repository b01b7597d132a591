//! Puts a waiter's attempt directly after a push from the same node, in the same batch. The element
//! then reaches the waiter after one commit instead of two.

use super::queue::SCANNED;
use super::{Key, Waiters};
use crate::kv::dispatch::Trait;
use crate::kv::state::collection::Kind;
use crate::node::backend::Backend;
use crate::node::effect::Effect;
use crate::node::frontend::Frontend;
use crate::node::frontend::pipeline::Call;
use crate::proto::args::Args;
use crate::proto::reply::Reply;
use crate::types::{ClientId, Instant, ServerId};

/// The most options that `ZADD` and `XADD` have.
const OPTIONS: usize = 6;

/// Whether the result of a handoff is an error that took nothing, and may be the pusher's alone. If
/// it concerns the waiter too, an ordinary attempt gets it again.
pub(super) fn is_refusal(reply: &Reply) -> bool {
    matches!(reply, Reply::Error(text) if !text.starts_with("INDOUBT"))
}

/// How many elements a push adds to an empty key, at least. A waiter that is handed nothing would be
/// overtaken by the next one.
fn sure_elements(kind: Kind, args: Args<'_>) -> usize {
    let is_condition =
        |arg: &[u8]| [&b"xx"[..], b"nomkstream"].iter().any(|it| arg.eq_ignore_ascii_case(it));
    match kind {
        Kind::List => args.len() - 2,
        _ => usize::from(!args.iter().skip(2).take(OPTIONS).any(is_condition)),
    }
}

impl Waiters {
    /// Whether this client's pop follows a push, so that it no longer counts as blocked.
    pub fn is_handed_off(&self, id: ClientId) -> bool {
        self.by_client.get(&id).is_some_and(|waiter| waiter.is_handed_off)
    }

    /// The waiters that `count` new elements of `key` are for: every reader, and the next in each queue.
    ///
    /// Only a few classes and waiters are looked at, or many pushes to many waiters would take
    /// quadratic time. The others are served once the push is applied.
    fn next_in_line(&self, key: &Key, kind: Kind, count: usize, own: ServerId) -> Vec<ClientId> {
        let mut next = Vec::new();
        let Some(waiters) = self.queues.get(key) else { return next };
        for class @ (_, rivalry) in waiters.classes().take(SCANNED).filter(|it| it.0 == kind) {
            // Those that are skipped here already have an element.
            let unserved = (waiters.waiters(class).take(SCANNED))
                .map(|id| (id, &self.by_client[&id]))
                .filter(|(_, waiter)| !waiter.is_handed_off && waiter.cause.is_none());
            let Some(queue) = rivalry else {
                next.extend(unserved.filter(|(_, it)| !it.is_attempting).map(|(id, _)| id));
                continue;
            };
            let is_oldest = |arrival| self.rivals.ahead_of(queue, arrival, own).next().is_none();
            let first = unserved.take_while(|(_, it)| !it.is_attempting && is_oldest(it.arrival));
            next.extend(first.take(count).map(|(id, _)| id));
        }
        next
    }
}

impl Frontend {
    /// Serves the waiters of a write that has just entered the open batch, if it is a push.
    pub(in crate::node::frontend) fn hand_off(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        database: u8,
        (command, args): Call<'_>,
        effects: &mut Vec<Effect>,
    ) {
        let Some(kind) = command.kind.filter(|_| command.has(Trait::Pushes)) else { return };
        // If the pop cannot commit promptly, its client may leave first and the element be lost.
        let is_prompt = backend.replica.raft().has_quorum_contact(now)
            && backend.health.holds_writes().is_none()
            && !self.busy.holds_writes()
            && self.gateway.is_prompt(now, backend.config.raft.heartbeat);
        let count = sure_elements(kind, args);
        if !is_prompt || count == 0 {
            return;
        }
        let key = (database, args.iter().nth(1).unwrap_or_default().to_vec());
        for id in self.waiters.next_in_line(&key, kind, count, backend.replica.id()) {
            let waiter = &self.waiters.by_client[&id];
            let (origin, call) = (waiter.origin, waiter.call.clone());
            // An earlier read of its connection must not be overtaken.
            let is_free = backend.clients.get(id).is_some_and(|client| client.reading == 0);
            if waiter.until > now && is_free && backend.clients.awaits(origin) {
                self.waiters.update(id, |it| (it.is_attempting, it.is_handed_off) = (true, true));
                let call = (call.spec, call.args());
                self.route_store_command(backend, now, origin, call, true, effects);
            }
        }
    }
}
