//! Commands that wait (are *parked*) for an earlier command of their connection.
//!
//! When the node causes the wait, it stops reading sockets at a limit. When the client or an
//! operator causes it, the wait may be long, so that client is disconnected at its own limit.

use std::ops::Range;

use super::Frontend;
use crate::limits;
use crate::node::backend::Backend;
use crate::node::clients::Clients;
use crate::node::effect::Effect;
use crate::node::requests::Requests;
use crate::testing::{Mark, reached};
use crate::types::{ClientId, Instant};

/// Bytes of parked commands.
#[derive(Default, Debug)]
pub struct ParkedBytes {
    /// Bytes whose wait this node causes.
    by_node: usize,
    /// Bytes whose wait a client causes.
    by_clients: usize,
}

impl ParkedBytes {
    /// Whether more may be read from client sockets.
    pub fn has_capacity(&self) -> bool {
        self.by_node < limits::GATEWAY_WAITING_BYTES
    }

    /// Bytes whose wait this node causes.
    pub fn by_node(&self) -> usize {
        self.by_node
    }

    /// Bytes whose wait a client causes.
    pub fn by_clients(&self) -> usize {
        self.by_clients
    }

    fn of(&mut self, parks_held: bool) -> &mut usize {
        match parks_held {
            true => &mut self.by_clients,
            false => &mut self.by_node,
        }
    }
}

impl Frontend {
    /// Parks commands of one connection.
    pub(super) fn park(
        &mut self,
        backend: &mut Backend,
        id: ClientId,
        (batch, places): (&Requests, Range<usize>),
        depends_on_earlier: bool,
        is_held: bool,
        effects: &mut Vec<Effect>,
    ) {
        let Some(client) = backend.clients.find(id) else {
            return;
        };
        reached(Mark::CommandParked);
        let is_held = is_held || client.is_behind;
        if client.parked.requests.is_empty() {
            client.parked.awaits_earlier = depends_on_earlier;
            client.parked.is_held = is_held;
        }
        let before = client.parked.requests.bytes();
        if client.parked.is_released && client.parked.is_held {
            // The requested wait is over. The commands now wait only for other clients' turns.
            client.parked.is_held = false;
            *self.parked_bytes.of(true) -= before;
            *self.parked_bytes.of(false) += before;
        }
        for position in places {
            client.parked.requests.push_from(batch, position);
        }
        let held = client.parked.requests.bytes();
        let parks_held = client.parked.is_held;
        let of_all = self.parked_bytes.of(parks_held);
        *of_all += held - before;
        if parks_held && (held > limits::HELD_CLIENT_BYTES || *of_all > limits::HELD_BYTES) {
            let address = client.info.address;
            let most = limits::HELD_CLIENT_BYTES;
            let command = self.holding.command_of(id);
            backend.notices.push(format!(
                "closed the client at {address}: it sent {held} bytes while blocked in {command} \
                 (limit {most})"
            ));
            self.drop_parked(&mut backend.clients, id);
            backend.clients.cut_off(id, effects);
        }
    }

    /// Reassigns a client's parked bytes when it crosses the backpressure threshold. Commands that
    /// wait for a slow client must not stop the node from reading other sockets.
    pub(super) fn reassign_parked(
        &mut self,
        clients: &mut Clients,
        now: Instant,
        id: ClientId,
        is_behind: bool,
    ) {
        let is_paused = self.holding.is_paused(now, true);
        let Some(client) = clients.find(id) else { return };
        let parks_held = is_behind || client.is_held || is_paused;
        if client.parked.requests.is_empty() || client.parked.is_held == parks_held {
            return;
        }
        client.parked.is_held = parks_held;
        let bytes = client.parked.requests.bytes();
        *self.parked_bytes.of(!parks_held) -= bytes;
        *self.parked_bytes.of(parks_held) += bytes;
    }

    /// Runs the parked commands that are no longer blocked, up to one turn's input limit.
    pub fn run_parked(&mut self, backend: &mut Backend, now: Instant, effects: &mut Vec<Effect>) {
        // A fresh budget guarantees progress, whatever this turn has already done.
        self.immediate_until =
            backend.replica.store().work().until(backend.config.limits.turn_work);
        let mut unparked = backend.clients.take_unparked().into_iter();
        let mut cost = 0;
        while cost < limits::TURN_BYTES
            && !self.is_budget_spent(backend)
            && let Some(id) = unparked.next()
        {
            let mut parked = self.drop_parked(&mut backend.clients, id);
            let rest = parked.split_off_excess(limits::TURN_BYTES - cost);
            cost += parked.cost();
            self.route_requests(backend, now, &parked, effects);
            if !rest.is_empty() {
                reached(Mark::ParkedInParts);
                // If a command was parked again, its release also releases the rest. If the client
                // is blocked, the rest counts against that client.
                let client = backend.clients.find(id);
                let (is_held_up, is_held) = client.map_or((false, false), |client| {
                    (!client.parked.requests.is_empty(), client.is_held)
                });
                self.park(backend, id, (&rest, 0..rest.len()), false, is_held, effects);
                if !is_held_up {
                    backend.clients.unpark(id);
                }
            }
        }
        backend.clients.requeue_unparked(unparked);
    }

    /// Removes and returns a connection's parked commands.
    pub(super) fn drop_parked(&mut self, clients: &mut Clients, id: ClientId) -> Requests {
        let Some(client) = clients.find(id) else {
            return Requests::default();
        };
        let parked = std::mem::take(&mut client.parked.requests);
        client.parked.awaits_earlier = false;
        client.parked.is_released = false;
        *self.parked_bytes.of(client.parked.is_held) -= parked.bytes();
        parked
    }
}
