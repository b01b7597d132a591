//! The byte stream of one client: a socket of its own, or a channel of a proxy's connection.
//!
//! A channel keeps the two promises of a [`Transport`]: a short read means that nothing is left, and
//! a short write means that the client is told when to continue. `client.rs` therefore treats both
//! alike, and every limit on a connection holds for a channel.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read, Write};

use mio::{Interest, Registry, Token};
use raftkv_base::limits;
use raftkv_base::types::ClientId;
use raftkv_driver::output::Flushed;
use raftkv_proto::channel_record::{ChannelId, Record, Signal};
use raftkv_proto::channels::Multiplexer;

use crate::shared_connections::SharedConnections;
use crate::tls::Transport;

#[derive(Debug)]
pub(super) enum Stream {
    Socket(Transport),
    Channel(Channel),
}

#[derive(Debug)]
pub(super) struct Channel {
    /// The slot of its shared connection, until the proxy has closed either.
    pub(super) connection: Option<usize>,
    pub(super) id: ChannelId,
    /// The port in the address that `CLIENT LIST` shows for it.
    pub(super) port: u16,
    pub(super) window_bytes: usize,
    pub(super) input: VecDeque<u8>,
    /// Nothing follows `input`.
    pub(super) is_ended: bool,
}

impl Channel {
    fn multiplexer<'a>(
        &self,
        connections: &'a mut SharedConnections,
    ) -> Option<&'a mut Multiplexer<ClientId>> {
        Some(connections.channels_of(self.connection?))
    }
}

/// Writes to a [`Stream`].
pub(super) struct Writer<'a>(pub(super) &'a mut Stream, pub(super) &'a mut SharedConnections);

impl Stream {
    pub(super) fn transport(&self) -> Option<&Transport> {
        if let Stream::Socket(transport) = self { Some(transport) } else { None }
    }

    /// Whether it is a socket that passes the test.
    #[inline]
    pub(super) fn is(&self, test: impl FnOnce(&Transport) -> bool) -> bool {
        self.transport().is_some_and(test)
    }

    /// The unread input that is in this process, and not in the kernel.
    #[inline]
    pub(super) fn held_bytes(&self) -> usize {
        if let Stream::Channel(channel) = self { channel.input.len() } else { 0 }
    }

    /// Whether a read would return data or the end of the stream.
    pub(super) fn has_input(&self) -> bool {
        match self {
            Stream::Socket(transport) => transport.socket.peek(&mut [0]).is_ok(),
            Stream::Channel(channel) => !channel.input.is_empty() || channel.is_ended,
        }
    }

    /// Lets a channel's proxy send more, after a read.
    #[inline]
    pub(super) fn grant(&self, connections: &mut SharedConnections, is_restricted: bool) {
        if let Stream::Channel(channel) = self
            && let Some(multiplexer) = channel.multiplexer(connections)
        {
            let window_bytes = if is_restricted {
                limits::CHANNEL_FIRST_CREDIT_BYTES
            } else {
                channel.window_bytes
            };
            multiplexer.grant(channel.id, window_bytes, channel.input.len());
        }
    }

    /// Arranges for the next flush after one that has ended in this way. `was_waiting` tells whether
    /// the previous one has left output.
    #[inline]
    pub(super) fn await_space(
        &mut self,
        (flushed, was_waiting): (Flushed, bool),
        (registry, token): (&Registry, Token),
        connections: &mut SharedConnections,
    ) -> io::Result<()> {
        match self {
            Stream::Socket(transport) => {
                let interest = match flushed {
                    Flushed::All if was_waiting => Interest::READABLE,
                    Flushed::All => return Ok(()),
                    Flushed::Partly if was_waiting => return Ok(()),
                    // Registering again makes the poll report a socket that is still writable.
                    Flushed::Partly | Flushed::Paused => Interest::READABLE | Interest::WRITABLE,
                };
                registry.reregister(&mut transport.socket, token, interest)
            }
            Stream::Channel(_) if flushed == Flushed::All => Ok(()),
            Stream::Channel(channel) => {
                channel.multiplexer(connections).ok_or(ErrorKind::BrokenPipe)?.wait(channel.id);
                Ok(())
            }
        }
    }

    pub(super) fn close_write(&mut self, connections: &mut SharedConnections) -> io::Result<()> {
        match self {
            Stream::Socket(transport) => transport.close_write(),
            Stream::Channel(channel) => {
                let end = Record::Channel(channel.id, Signal::End);
                channel.multiplexer(connections).into_iter().for_each(|it| it.push(end));
                Ok(())
            }
        }
    }
}

impl Read for Stream {
    #[inline]
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let channel = match self {
            Stream::Socket(transport) => return transport.read(buffer),
            Stream::Channel(channel) => channel,
        };
        let count = buffer.len().min(channel.input.len());
        if count == 0 && !channel.is_ended {
            return Err(ErrorKind::WouldBlock.into());
        }
        channel.input.read_exact(&mut buffer[..count])?;
        if channel.input.is_empty() && channel.input.capacity() > limits::CHANNEL_LIGHT_BYTES {
            channel.input = VecDeque::new();
        }
        Ok(count)
    }
}

impl Write for Writer<'_> {
    #[inline]
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self.0 {
            Stream::Socket(transport) => transport.write(bytes),
            // The replies on a closed channel are dropped, so that its last commands still run.
            Stream::Channel(channel) => match channel.multiplexer(self.1) {
                None => Ok(bytes.len()),
                Some(multiplexer) => match multiplexer.send(channel.id, bytes) {
                    0 => Err(ErrorKind::WouldBlock.into()),
                    count => Ok(count),
                },
            },
        }
    }

    #[inline]
    fn flush(&mut self) -> io::Result<()> {
        if let Stream::Socket(transport) = self.0 { transport.flush() } else { Ok(()) }
    }
}
