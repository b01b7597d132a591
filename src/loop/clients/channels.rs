//! Turns the channels of the proxies' connections into clients, and moves their bytes.
//!
//! A shared connection is read in every turn, even while the node reads no client. Its data waits in
//! each channel's own buffer, which credit bounds and the ledger counts.

use std::io::{ErrorKind, Read as _};
use std::net::SocketAddr;

use mio::Registry;
use raftkv_base::limits;
use raftkv_base::types::{ClientId, Instant};
use raftkv_driver::conversation::Conversation;
use raftkv_node::ClientInfo;
use raftkv_proto::channel_record::{ChannelError, ChannelId, Record, Signal};
use raftkv_proto::channels::{Acceptor, Arrival};

use super::{Clients, lookup};
use crate::listener::Port;
use crate::stream::{Channel, Stream};

/// The unused shared connections that a full node keeps, so that a proxy can learn that it is full.
const UNUSED_WHEN_FULL: usize = 32;

impl Clients {
    /// Reads the shared connections. Returns the clients that have arrived, or refuses them unless it
    /// `admits` any.
    #[inline]
    pub(crate) fn read_channels(
        &mut self,
        now: Instant,
        scratch: &mut [u8],
        admits: bool,
    ) -> Vec<(ClientId, ClientInfo)> {
        let (mut arrived, mut position) = (Vec::new(), 0);
        while let Some(slot) = self.shared.connections.busy_slot(position) {
            position += 1;
            let mut budget = limits::TURN_BYTES;
            while let Some(connection) = self.shared.connections.slots.get_mut(slot)
                && connection.is_readable
                && budget > 0
            {
                match connection.transport.read(scratch) {
                    Ok(0) => self.close_connection(slot, Signal::Close),
                    Ok(count) => {
                        budget = budget.saturating_sub(count);
                        connection.is_readable = count == scratch.len()
                            || connection.is_read_closed
                            || connection.transport.has_ended();
                        let arrivals = admits.then_some(&mut arrived);
                        if self.receive_channels(now, slot, &scratch[..count], arrivals).is_err() {
                            self.shared.violations += 1;
                            self.close_connection(slot, Signal::Reset);
                        }
                        while let Some(largest) = self.shared.connections.next_eviction(slot) {
                            self.close_connection(largest, Signal::Reset);
                        }
                        self.enforce_budget(now);
                    }
                    Err(error) if error.kind() == ErrorKind::WouldBlock => {
                        connection.is_readable = false;
                    }
                    Err(error) if error.kind() == ErrorKind::Interrupted => {}
                    Err(_) => self.close_connection(slot, Signal::Reset),
                }
            }
        }
        arrived
    }

    fn receive_channels(
        &mut self,
        now: Instant,
        slot: usize,
        bytes: &[u8],
        mut arrived: Option<&mut Vec<(ClientId, ClientInfo)>>,
    ) -> Result<(), ChannelError> {
        // Nothing below writes to a channel, so the acceptor is not missed.
        let mut acceptor: Acceptor<_> =
            std::mem::take(&mut self.shared.connections.slots[slot].acceptor);
        let result =
            acceptor.receive(now, bytes, |channels, arrival| match (arrival, &mut arrived) {
                (Arrival::Signal(client, signal), _) => self.signal(client, signal),
                // As in a listener's queue, a flood must not displace a client that was not read yet.
                (Arrival::Open(id, window_bytes), Some(arrived))
                    if self.admissions(Port::Client, now) > 0 =>
                {
                    let (client, info) = self.admit_channel(now, slot, id, window_bytes);
                    channels.insert(id, client);
                    arrived.push((client, info));
                }
                (Arrival::Open(id, _), Some(_)) => channels.push(Record::Channel(id, Signal::Full)),
                (Arrival::Open(id, _), None) => channels.push(Record::Channel(id, Signal::Reset)),
            });
        self.shared.connections.slots[slot].acceptor = acceptor;
        result
    }

    fn admit_channel(
        &mut self,
        now: Instant,
        slot: usize,
        id: ChannelId,
        window_bytes: usize,
    ) -> (ClientId, ClientInfo) {
        let connections = &mut self.shared.connections;
        connections.note_use(slot);
        let (port, connection) = (connections.ports.take(), &connections.slots[slot]);
        let addresses = [SocketAddr::new(connection.address.ip(), port), connection.local_address];
        let (certificate, input) = (connection.certificate.clone(), Default::default());
        let channel =
            Channel { connection: Some(slot), id, port, window_bytes, input, is_ended: false };
        let (client, info) = self.insert(
            Port::Client,
            Stream::Channel(channel),
            Conversation::default(),
            addresses,
            now,
        );
        self.shared.certified.extend(certificate.map(|name| (client, name)));
        (client, info)
    }

    #[inline]
    fn signal(&mut self, id: ClientId, signal: Signal<'_>) {
        lookup(&mut self.slots, id).expect("a channel ends with its client").signal(signal);
        self.settle(id);
    }

    /// Closes a shared connection, and passes this signal to each of its channels.
    fn close_connection(&mut self, slot: usize, signal: Signal<'_>) {
        let connection = self.shared.connections.remove(slot);
        connection.acceptor.channels.channels().for_each(|(_, id)| self.signal(id, signal));
    }

    /// Writes the shared connections, and lets the channels that wait for space take turns.
    #[inline]
    pub(super) fn flush_channels(&mut self, now: Instant, registry: &Registry) {
        let mut position = 0;
        while let Some(slot) = self.shared.connections.busy_slot(position) {
            position += 1;
            for chunks_left in (0..=limits::TURN_BYTES / limits::CHANNEL_CHUNK_BYTES).rev() {
                let Some(connection) = self.shared.connections.slots.get_mut(slot) else { break };
                if connection.flush().is_err() {
                    self.close_connection(slot, Signal::Reset);
                } else if chunks_left == 0 || !connection.acceptor.channels.has_writer() {
                    break;
                } else {
                    while let Some((_, id)) =
                        self.shared.connections.channels_of(slot).next_writer()
                    {
                        self.flush_client(id, now, registry);
                    }
                }
            }
        }
        self.shared.connections.prune();
    }

    pub(super) fn sweep_connections(
        &mut self,
        now: Instant,
        is_authenticated: impl Fn(ClientId) -> bool,
    ) {
        let free = self.places.limit.saturating_sub(self.slots.len());
        self.shared.connections.sweep(now, free + UNUSED_WHEN_FULL, is_authenticated);
    }

    /// Asks the proxies to make new connections, because the TLS settings have changed.
    pub(crate) fn retire_connections(&mut self) {
        self.shared.connections.retire_all();
    }
}
