//! The connections on which proxies carry their clients.
//!
//! Such a connection starts as a client's, and stops being one with its hello. It runs no command and
//! has no user. It takes none of `limits.max_clients` either, because each of its channels does. While
//! it has no channel, it is kept only briefly, and only if the limit leaves a place for it.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind, Write as _};
use std::net::SocketAddr;

use mio::event::Event;
use mio::{Interest, Registry, Token};
use raftkv_base::limits;
use raftkv_base::types::{ClientId, Instant};
use raftkv_proto::channel_record::Signal;
use raftkv_proto::channels::{Acceptor, Multiplexer};
use raftkv_proto::hello::Hello;
use raftkv_sys::sockets;
use slab::Slab;

use crate::stream::Channel;
use crate::tls::{Transport, common_name};

/// Their tokens follow those of the clients at this distance.
pub(super) const FIRST_SLOT: usize = 1 << 30;

#[derive(Debug)]
pub(super) struct SharedConnection {
    pub(super) transport: Transport,
    pub(super) acceptor: Acceptor<ClientId>,
    pub(super) address: SocketAddr,
    pub(super) local_address: SocketAddr,
    /// The name in the proxy's certificate, which stands for each of its clients.
    pub(super) certificate: Option<Box<[u8]>>,
    pub(super) is_readable: bool,
    pub(super) is_read_closed: bool,
    is_writable: bool,
    /// Whether it is in the list of busy connections.
    is_busy: bool,
    /// When a sweep first found it without a channel.
    idle_since: Option<Instant>,
    /// What it counts towards `untrusted_bytes`, until a sweep has found a client logged in on it.
    untrusted_bytes: Option<usize>,
}

#[derive(Default, Debug)]
pub(super) struct SharedConnections {
    pub(super) slots: Slab<SharedConnection>,
    /// The connections that may have input or output. Some may have been closed since.
    busy: Vec<usize>,
    pub(super) ports: Ports,
    /// See [`limits::CHANNELS_UNTRUSTED_BYTES`].
    untrusted_bytes: usize,
}

/// Gives each channel an address of its own, so that `CLIENT KILL ADDR` ends only one. The ports are
/// taken from below the range that kernels give to outgoing connections, as far as that goes.
#[derive(Default, Debug)]
pub(super) struct Ports {
    used: BTreeSet<u16>,
    last: u16,
}

impl Ports {
    pub(super) fn take(&mut self) -> u16 {
        let most = if self.used.len() < 1 << 14 { u16::MAX / 2 } else { u16::MAX };
        loop {
            self.last = self.last % most + 1;
            if self.used.insert(self.last) || self.used.len() >= usize::from(most) {
                return self.last;
            }
        }
    }
}

impl SharedConnection {
    /// Writes as much as the socket accepts.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        let (transport, channels) = (&mut self.transport, &mut self.acceptor.channels);
        if self.is_writable && (channels.has_output() || transport.wants_write()) {
            let written = channels.write_output(|bytes| transport.write(bytes));
            match written.and_then(|()| transport.flush()) {
                Ok(()) => self.is_writable = !channels.has_output(),
                Err(error) if error.kind() == ErrorKind::WouldBlock => self.is_writable = false,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        if self.acceptor.is_overflowing() { Err(ErrorKind::OutOfMemory.into()) } else { Ok(()) }
    }

    fn is_flushed(&self) -> bool {
        !self.acceptor.channels.has_output() && !self.transport.wants_write()
    }

    fn has_work(&self) -> bool {
        self.is_readable
            || self.is_writable && !self.is_flushed()
            || self.acceptor.channels.has_writer()
    }
}

impl SharedConnections {
    /// Takes over the socket of a proxy that has sent its hello. `first_token` is that of the clients.
    pub(super) fn adopt(
        &mut self,
        mut transport: Transport,
        host: &Hello,
        (registry, first_token): (&Registry, usize),
        now: Instant,
    ) -> io::Result<()> {
        let [address, local_address] =
            [transport.socket.peer_addr()?, transport.socket.local_addr()?]
                .map(|it| SocketAddr::new(it.ip().to_canonical(), it.port()));
        let token = Token(first_token + FIRST_SLOT + self.slots.vacant_key());
        registry.reregister(
            &mut transport.socket,
            token,
            Interest::READABLE | Interest::WRITABLE,
        )?;
        sockets::limit_unsent(&transport.socket, limits::CHANNEL_UNSENT_BYTES);
        let slot = self.slots.insert(SharedConnection {
            certificate: transport.certificate().map(common_name),
            transport,
            acceptor: Acceptor::new(host, now),
            address,
            local_address,
            is_readable: true,
            is_read_closed: false,
            is_writable: true,
            is_busy: false,
            idle_since: None,
            untrusted_bytes: Some(0),
        });
        self.channels_of(slot);
        Ok(())
    }

    pub(super) fn remove(&mut self, slot: usize) -> SharedConnection {
        let connection = self.slots.remove(slot);
        self.untrusted_bytes -= connection.untrusted_bytes.unwrap_or(0);
        connection
    }

    /// Counts a connection's buffers, if it is still open. Returns one that must be closed to free memory.
    #[inline]
    pub(super) fn next_eviction(&mut self, slot: usize) -> Option<usize> {
        if let Some(SharedConnection { acceptor, untrusted_bytes: Some(bytes), .. }) =
            self.slots.get_mut(slot)
        {
            self.untrusted_bytes += acceptor.held_bytes();
            self.untrusted_bytes -= std::mem::replace(bytes, acceptor.held_bytes());
        }
        if self.untrusted_bytes <= limits::CHANNELS_UNTRUSTED_BYTES {
            return None;
        }
        self.slots.iter().max_by_key(|(_, it)| it.untrusted_bytes).map(|(slot, _)| slot)
    }

    /// A connection's channels, for a caller that may add output.
    #[inline]
    pub(super) fn channels_of(&mut self, slot: usize) -> &mut Multiplexer<ClientId> {
        let connection = &mut self.slots[slot];
        if !std::mem::replace(&mut connection.is_busy, true) {
            self.busy.push(slot);
        }
        &mut connection.acceptor.channels
    }

    pub(super) fn on_event(&mut self, slot: usize, event: &Event) {
        let Some(connection) = self.slots.get_mut(slot) else { return };
        connection.is_read_closed |= event.is_read_closed() || event.is_error();
        connection.is_readable |= event.is_readable() || connection.is_read_closed;
        connection.is_writable |= event.is_writable();
        self.channels_of(slot);
    }

    /// The slot of the busy connection at this position. The list only grows until it is pruned.
    #[inline]
    pub(super) fn busy_slot(&self, position: usize) -> Option<usize> {
        self.busy.get(position).copied()
    }

    /// Keeps only the connections with unfinished work in the list of busy ones.
    #[inline]
    pub(super) fn prune(&mut self) {
        self.busy.retain(|slot| {
            self.slots.get_mut(*slot).is_some_and(|connection| {
                connection.is_busy = connection.has_work();
                connection.is_busy
            })
        });
    }

    /// Whether the next turn has something to read or to write.
    #[inline]
    pub(super) fn have_work(&self) -> bool {
        !self.busy.is_empty()
    }

    pub(super) fn are_flushed(&self) -> bool {
        self.slots.iter().all(|(_, connection)| connection.is_flushed())
    }

    /// Forgets the channel of a client that is gone.
    pub(super) fn release(&mut self, channel: &Channel) {
        self.ports.used.remove(&channel.port);
        if let Some(slot) = channel.connection {
            self.channels_of(slot).remove(channel.id, Signal::Reset);
        }
    }

    /// Makes every proxy use a new connection for its next clients.
    pub(super) fn retire_all(&mut self) {
        for slot in Vec::from_iter(self.slots.iter().map(|(slot, _)| slot)) {
            self.slots[slot].acceptor.retire();
            self.channels_of(slot);
        }
    }

    /// Closes the connections that have had no channel for too long, and the oldest of the other
    /// unused ones beyond `most_unused`.
    pub(super) fn sweep(
        &mut self,
        now: Instant,
        most_unused: usize,
        is_authenticated: impl Fn(ClientId) -> bool,
    ) {
        let mut unused = Vec::new();
        for (slot, connection) in &mut self.slots {
            let mut clients = connection.acceptor.channels.channels().map(|(_, id)| id);
            let counted = connection.untrusted_bytes.take_if(|_| clients.any(&is_authenticated));
            self.untrusted_bytes -= counted.unwrap_or(0);
            let since = connection.idle_since.unwrap_or(now);
            connection.idle_since = connection.acceptor.channels.is_empty().then_some(since);
            unused.extend(connection.idle_since.map(|since| (since, slot)));
        }
        unused.sort_unstable();
        let excess = unused.len().saturating_sub(most_unused);
        for (position, (since, slot)) in unused.into_iter().enumerate() {
            if position < excess || now.since(since) >= 2 * limits::CHANNELS_IDLE {
                self.remove(slot);
            }
        }
    }

    /// Records that a connection is in use, even if its channels are too brief for a sweep to see.
    pub(super) fn note_use(&mut self, slot: usize) {
        self.slots[slot].idle_since = None;
    }
}
