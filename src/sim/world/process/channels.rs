//! A simulated node's shared connections. This is the counterpart of `loop/clients/channels.rs`.
//!
//! The client on a channel has a stream ID that the network does not know.

use raftkv_base::types::Instant;
use raftkv_proto::channel_record::Signal;
use raftkv_proto::channels::{Acceptor, Arrival};

use super::{Output, Process};
use crate::world::link::Channel;
use crate::world::network::StreamId;

const FIRST_CHANNEL: u64 = 1 << 62;

pub(super) struct SharedLink {
    pub(super) acceptor: Acceptor<StreamId>,
    /// The free space in the kernel's send buffer, in bytes.
    pub(super) send_space: usize,
}

impl Process {
    /// Turns the connection of a proxy that has sent its hello into a shared one.
    pub(super) fn share(&mut self, stream: StreamId) {
        self.forget_client(stream);
        let acceptor = Acceptor::new(&self.host, self.now);
        self.shared.insert(stream, SharedLink { acceptor, send_space: 0 });
    }

    pub(super) fn read_channels(&mut self, now: Instant, via: StreamId, bytes: &[u8]) {
        let mut link = self.shared.remove(&via).expect("the caller has found it");
        let result = link.acceptor.receive(now, bytes, |channels, arrival| match arrival {
            Arrival::Open(id, window_bytes) => {
                let stream = StreamId(FIRST_CHANNEL + u64::from(self.generation));
                channels.insert(id, stream);
                self.admit_client(stream, Some(Channel { via, id, window_bytes }));
            }
            Arrival::Signal(stream, signal) => self.signal(stream, signal),
        });
        result.expect("the proxy keeps the rules of channels");
        self.shared.insert(via, link);
    }

    fn signal(&mut self, stream: StreamId, signal: Signal<'_>) {
        let client = self.clients.get_mut(&stream).expect("a channel ends with its client");
        match signal {
            Signal::Data(data) => client.unread.extend_from_slice(data),
            Signal::End => client.end_input(),
            Signal::Close => client.is_finishing = true,
            _ => self.forget_client(stream),
        }
    }

    /// Forgets a shared connection, if the stream is one, and passes this signal to its channels.
    pub(super) fn close_shared(&mut self, via: StreamId, signal: Signal<'_>) {
        if let Some(link) = self.shared.remove(&via) {
            link.acceptor.channels.channels().for_each(|(_, stream)| self.signal(stream, signal));
        }
    }

    /// Closes a client's connection or channel.
    pub(super) fn close_stream(&mut self, stream: StreamId, channel: Option<Channel>) {
        match channel {
            None => self.outputs.push(Output::Close(stream)),
            Some(Channel { via, id, .. }) => {
                let link = self.shared.get_mut(&via);
                link.into_iter().for_each(|it| it.acceptor.channels.remove(id, Signal::Reset));
            }
        }
    }

    /// Gives a client's channel its credit, and as much of its output as that accepts.
    pub(super) fn flush_channel(&mut self, stream: StreamId) {
        let client = self.clients.get_mut(&stream).expect("a channel ends with its client");
        let Channel { via, id, window_bytes } = client.channel.expect("it has one");
        let Some(link) = self.shared.get_mut(&via) else {
            return drop(client.flush(&mut self.ledger));
        };
        let channels = &mut link.acceptor.channels;
        channels.grant(id, window_bytes, client.unread.len());
        if client.account.output.pending_bytes() > 0 {
            client.flush_to(&mut self.ledger, |bytes| channels.send(id, bytes));
        }
        if client.account.output.pending_bytes() > 0 {
            channels.wait(id);
        } else if client.is_closing && !client.is_closed {
            client.cut_off(&mut self.ledger);
            channels.remove(id, Signal::Reset);
        }
    }

    /// Writes the shared connections, and lets the channels that wait for space take turns.
    pub(super) fn flush_shared(&mut self) {
        for via in Vec::from_iter(self.shared.keys().copied()) {
            loop {
                let link = self.shared.get_mut(&via).expect("it was just listed");
                if link.acceptor.channels.has_output() && link.send_space > 0 && self.left > 0 {
                    self.left -= 1;
                    let Ok(()) = link.acceptor.channels.write_output(|bytes| {
                        let sent = &bytes[..bytes.len().min(link.send_space)];
                        link.send_space -= sent.len();
                        self.outputs.push(Output::Send(via, sent.to_vec().into()));
                        Ok::<_, std::convert::Infallible>(sent.len())
                    });
                }
                let Some((_, stream)) = link.acceptor.channels.next_writer() else { break };
                self.flush_channel(stream);
            }
        }
    }
}
