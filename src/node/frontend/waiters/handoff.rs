//! Puts a waiter's attempt directly after a push from the same node, in the same batch. The element
//! then reaches the waiter after one commit instead of two.

use super::{Key, Waiters, classes};
use crate::kv::dispatch::Trait;
use crate::kv::state::collection::Kind;
use crate::node::backend::Backend;
use crate::node::effect::Effect;
use crate::node::frontend::Frontend;
use crate::node::frontend::pipeline::Call;
use crate::proto::reply::Reply;
use crate::types::{ClientId, Instant, ServerId};

/// Whether the result of a handoff is an error that took nothing, and may be the pusher's alone. If
/// it concerns the waiter too, an ordinary attempt gets it again.
pub(super) fn is_refusal(reply: &Reply) -> bool {
    matches!(reply, Reply::Error(text) if !text.starts_with("INDOUBT"))
}

impl Waiters {
    /// The waiters that a new element of `key` is for: every reader, and the next in each queue.
    fn next_in_line(&self, key: &Key, kind: Kind, own: ServerId) -> Vec<ClientId> {
        let mut next = Vec::new();
        let classes = self.queues.get(key).into_iter().flat_map(classes);
        for ((_, rivalry), ids) in classes.filter(|((wanted, _), _)| *wanted == kind) {
            // Those that are skipped here already have an element.
            let mut unserved = ids
                .map(|id| (id, &self.by_client[&id]))
                .filter(|(id, waiter)| !waiter.is_handed_off && !self.woken.contains_key(id));
            let Some(queue) = rivalry else {
                next.extend(unserved.filter(|(_, it)| !it.is_attempting).map(|(id, _)| id));
                continue;
            };
            if let Some((id, waiter)) = unserved.next()
                && !waiter.is_attempting
                && self.rivals.ahead_of(queue, waiter.arrival, own).next().is_none()
            {
                next.push(id);
            }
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
        if !is_prompt {
            return;
        }
        let key = (database, args.iter().nth(1).unwrap_or_default().to_vec());
        for id in self.waiters.next_in_line(&key, kind, backend.replica.id()) {
            let waiter = self.waiters.by_client.get_mut(&id).expect("it is waiting");
            let (origin, call) = (waiter.origin, waiter.call.clone());
            // An earlier read of its connection must not be overtaken.
            let is_free = backend.clients.get(id).is_some_and(|client| client.reading == 0);
            if waiter.until > now && is_free && backend.clients.awaits(origin) {
                (waiter.is_attempting, waiter.is_handed_off) = (true, true);
                self.waiters.idle.remove(&(waiter.until, id));
                let call = (call.spec, call.args());
                self.route_store_command(backend, now, origin, call, true, effects);
            }
        }
    }
}
