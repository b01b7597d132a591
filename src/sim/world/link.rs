//! A simulated server's connection endpoints, with their input and output buffers.
//!
//! These replace `loop/peer.rs` and `loop/client.rs`. Protocol handling and the accounting of
//! buffers are shared with the real server through [`raftkv_driver`].

use std::collections::VecDeque;
use std::io;

use bytes::Bytes;
use raftkv_base::limits;
use raftkv_base::limits::{Sizes, scaled};
use raftkv_base::types::{ClientId, Instant, ServerId};
use raftkv_commands::reserve::Occupant;
use raftkv_driver::conversation::{Conversation as Codec, Flow, Inbox};
use raftkv_driver::ledger::{Account, Ledger};
use raftkv_driver::output::Flushed;
use raftkv_driver::peers::{PeerDecoder, PeerEvent, PeerProtocolError};
use raftkv_node::{Node, Requests};
use raftkv_proto::channel_record::ChannelId;
use raftkv_proto::frame::{FrameKind, PREFACE, encode_frame};
use raftkv_proto::hello::{Hello, PeerRefusal};
use raftkv_proto::message::Packet;
use raftkv_proto::peer_message;
use raftkv_proto::reply::{Protocol, Reply};

use super::network::StreamId;

/// The port on which a connection was accepted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Port {
    Peer,
    Client,
}

/// The state of a peer connection's handshake.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Stage {
    Greeting,
    Established,
}

/// One connection with a peer.
pub(crate) struct PeerLink {
    pub(crate) stage: Stage,
    /// The peer that we dialled or that sent a hello.
    pub(crate) peer: Option<ServerId>,
    /// Whether we dialled.
    pub(crate) dialled: bool,
    /// The deadline for the handshake.
    pub(crate) deadline: Instant,
    pub(crate) out: Vec<u8>,
    /// The output buffer starts with our hello.
    pub(crate) greets: bool,
    /// The kernel's send buffer is full.
    pub(crate) waits_writable: bool,
    /// The free space in the kernel's send buffer, in bytes.
    pub(crate) send_space: usize,
    /// Bytes received and not yet read.
    unread: VecDeque<u8>,
    /// The peer closed the connection after sending `unread`.
    pub(crate) is_ended: bool,
    /// It is in the process's list of readable connections.
    pub(crate) in_ready: bool,
    decoder: PeerDecoder,
}

impl PeerLink {
    pub(crate) fn new(peer: Option<ServerId>, now: Instant) -> PeerLink {
        PeerLink {
            stage: Stage::Greeting,
            peer,
            dialled: peer.is_some(),
            deadline: now.after(limits::HELLO_TIMEOUT),
            out: Vec::new(),
            greets: false,
            waits_writable: false,
            send_space: usize::MAX,
            unread: VecDeque::new(),
            is_ended: false,
            in_ready: false,
            decoder: PeerDecoder::new(),
        }
    }

    pub(crate) fn establish(&mut self, peer: ServerId) {
        self.stage = Stage::Established;
        self.peer = Some(peer);
        self.deadline = Instant::NEVER;
    }

    pub(crate) fn send_hello(&mut self, hello: &Hello) {
        self.greets = self.out.is_empty();
        self.out.extend_from_slice(&PREFACE);
        encode_frame(FrameKind::Hello, 0, &mut self.out, |out| hello.encode(out));
    }

    pub(crate) fn send_refusal(&mut self, refused: &PeerRefusal) {
        if !self.dialled {
            self.out.extend_from_slice(&PREFACE);
        }
        encode_frame(FrameKind::HelloRefused, 0, &mut self.out, |out| refused.encode(out));
    }

    pub(crate) fn send(&mut self, packet: &Packet) {
        encode_frame(FrameKind::Peer, 0, &mut self.out, |out| peer_message::encode(packet, out));
    }

    /// Whether a flush would send anything.
    pub(crate) fn wants_flush(&self) -> bool {
        !self.waits_writable && !self.out.is_empty()
    }

    /// Removes and returns as much output as the kernel accepts.
    pub(crate) fn flush(&mut self) -> Bytes {
        let count = self.out.len().min(self.send_space);
        self.waits_writable = count < self.out.len();
        let taken = Bytes::copy_from_slice(&self.out[..count]);
        self.out.drain(..count);
        taken
    }

    /// Buffers received bytes.
    pub(crate) fn arrived(&mut self, bytes: &[u8]) {
        self.unread.extend(bytes);
    }

    /// Whether a read would return data or EOF.
    pub(crate) fn wants_read(&self) -> bool {
        !self.unread.is_empty() || self.is_ended
    }

    /// Reads once and appends the decoded events to `events`. Returns the number of bytes read and
    /// any protocol error.
    pub(crate) fn read(
        &mut self,
        events: &mut Vec<PeerEvent>,
    ) -> (usize, Result<(), PeerProtocolError>) {
        let count = self.unread.len().min(limits::READ_SCRATCH_BYTES);
        let verdict = self.decoder.receive(&self.unread.make_contiguous()[..count], events);
        self.unread.drain(..count);
        (count, verdict)
    }

    /// Decodes the message in one complete frame.
    pub(crate) fn decode_alone(frame: &[u8]) -> Packet {
        let mut events = Vec::new();
        let verdict = PeerDecoder::greeted().receive(&[&PREFACE[..], frame].concat(), &mut events);
        verdict.expect("a server has encoded it");
        match events.pop() {
            Some(PeerEvent::Packet(packet)) => packet,
            _ => unreachable!("only messages are copied"),
        }
    }
}

/// The sizes that a simulated node decodes if it could afford `affordable`. At their real sizes,
/// large commands would take too long to simulate.
pub(crate) fn decoded_sizes(affordable: Sizes) -> Sizes {
    if limits::is_scaled() { affordable } else { Sizes::basic() }
}

/// Where a proxy's client is on a shared connection.
#[derive(Clone, Copy)]
pub(crate) struct Channel {
    pub(crate) via: StreamId,
    pub(crate) id: ChannelId,
    pub(crate) window_bytes: usize,
}

/// Accepts as many bytes as its function returns.
struct Socket<F>(F);

impl<F: FnMut(&[u8]) -> usize> io::Write for Socket<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Some(self.0(bytes)).filter(|count| *count > 0).ok_or(io::ErrorKind::WouldBlock.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// One connection with a client.
pub(crate) struct Conversation {
    pub(crate) id: ClientId,
    pub(crate) channel: Option<Channel>,
    /// Bytes received and not yet read.
    pub(crate) unread: Vec<u8>,
    pub(crate) account: Account,
    /// The node wants it closed after its replies are sent.
    pub(crate) is_closing: bool,
    /// It is closed and can be removed.
    pub(crate) is_closed: bool,
    /// The client is not reading, so the socket accepts no more output.
    pub(crate) is_stuck: bool,
    /// The client sends nothing more. Commands already received are still executed and answered.
    pub(crate) is_finishing: bool,
    /// The client has closed only its sending side.
    pub(crate) is_half_closed: bool,
    /// The node has not been told that yet.
    has_unreported_end: bool,
    /// What the node has yet to be told: pushed bytes that have drained, and each time that the
    /// client has fallen behind (`true`) or caught up.
    pub(crate) drained_bytes: usize,
    pub(crate) behind: Vec<bool>,
    codec: Codec,
}

impl Conversation {
    pub(crate) fn new(id: ClientId, channel: Option<Channel>) -> Conversation {
        Conversation {
            id,
            channel,
            unread: Vec::new(),
            account: Account::new(id),
            is_closing: false,
            is_closed: false,
            is_stuck: false,
            is_finishing: false,
            is_half_closed: false,
            has_unreported_end: false,
            drained_bytes: 0,
            behind: Vec::new(),
            codec: Codec::default(),
        }
    }

    pub(crate) fn set_in_reserve(&mut self, is_in_reserve: bool) {
        self.codec.set_in_reserve(is_in_reserve);
    }

    /// What it is doing in the reserve. Among equals, the oldest connection is displaced.
    pub(crate) fn occupant(&self) -> Occupant {
        Occupant::of(self.codec.purpose(), self.codec.is_text(), Default::default())
    }

    pub(crate) fn end_input(&mut self) {
        (self.is_finishing, self.is_half_closed, self.has_unreported_end) = (true, true, true);
    }

    /// Returns the client once, when the end of its input has been read.
    pub(crate) fn take_end(&mut self) -> Option<ClientId> {
        (self.unread.is_empty() && std::mem::take(&mut self.has_unreported_end)).then_some(self.id)
    }

    /// Whether to read more input. Reading pauses while too many replies or commands are pending.
    pub(crate) fn wants_read(&self) -> bool {
        !self.unread.is_empty()
            && !self.is_closing
            && !self.is_closed
            && !self.account.is_paused()
            && self.codec.can_decode_more()
    }

    /// Whether a command is unread, incomplete or unanswered.
    pub(crate) fn is_busy(&self) -> bool {
        !self.unread.is_empty() || self.codec.held_bytes() > 0 || self.codec.awaited() > 0
    }

    /// Whether the connection can be removed.
    pub(crate) fn is_over(&self) -> bool {
        let is_flushed = self.account.output.pending_bytes() == 0 || self.is_stuck;
        let is_done = self.unread.is_empty() && self.codec.awaited() == 0 && is_flushed;
        self.is_closed || self.is_finishing && is_done
    }

    /// How much `node` allows to be read in a turn that has read `taken_bytes`.
    pub(crate) fn allowance(&self, node: &Node, taken_bytes: usize) -> usize {
        node.read_allowance(self.id, self.codec.held_bytes(), taken_bytes)
    }

    /// Decodes buffered input into commands, within one turn's budget. Nothing is read after a
    /// protocol error.
    pub(crate) fn read(
        &mut self,
        ledger: &mut Ledger,
        requests: &mut Requests,
        host: &Hello,
        allowance: usize,
    ) -> Flow {
        let budget = self.unread.len().min(allowance).min(scaled(limits::READ_BUDGET_BYTES));
        let policy = &Default::default();
        let sizes = decoded_sizes(ledger.large.sizes);
        let free_bytes = Some(ledger.large.free_bytes(self.id));
        let mut inbox = Inbox { policy, client: self.id, requests, host, sizes, free_bytes };
        let output = self.account.output.buffer(&mut ledger.spares);
        let flow = self.codec.receive(&self.unread[..budget], &mut inbox, output);
        self.unread.drain(..budget);
        if flow != Flow::Open {
            self.unread.clear();
            self.is_finishing = true;
        }
        self.settle(ledger);
        flow
    }

    /// Appends a push message.
    pub(crate) fn push(&mut self, ledger: &mut Ledger, bytes: &Bytes) {
        if !self.is_closed && !self.is_closing {
            self.account.push(ledger, &mut self.codec, bytes);
            self.settle(ledger);
        }
    }

    /// Appends the reply to the oldest command.
    pub(crate) fn answer(&mut self, ledger: &mut Ledger, protocol: Protocol, reply: Reply) {
        if !self.is_closed {
            assert!(self.codec.awaited() > 0, "exactly-once: the core answers each command once");
            self.account.reply(ledger, &mut self.codec, protocol, reply);
            self.behind.extend(self.account.take_behind(ledger));
            self.settle(ledger);
        }
    }

    /// Removes and returns all of its output.
    pub(crate) fn flush(&mut self, ledger: &mut Ledger) -> Bytes {
        let mut written = Vec::new();
        self.flush_to(ledger, |bytes| {
            written.extend_from_slice(bytes);
            bytes.len()
        });
        written.into()
    }

    /// Offers its output to `write`, which returns how many bytes it has accepted.
    pub(crate) fn flush_to(&mut self, ledger: &mut Ledger, write: impl FnMut(&[u8]) -> usize) {
        let socket = &mut Socket(write);
        while self.account.flush(ledger, socket, &mut 0).expect("it cannot fail") == Flushed::Paused
        {
        }
        self.drained_bytes += self.account.take_drained().unwrap_or(0);
        self.behind.extend(self.account.take_behind(ledger));
        self.settle(ledger);
    }

    /// Whether the node must be notified that the output has drained.
    pub(crate) fn is_awaited(&self) -> bool {
        self.behind.contains(&false) || Account::may_unblock(self.drained_bytes)
    }

    /// Ends the connection at once.
    pub(crate) fn cut_off(&mut self, ledger: &mut Ledger) {
        self.is_closed = true;
        ledger.release(&mut self.account);
    }

    fn settle(&mut self, ledger: &mut Ledger) {
        let input_bytes = self.channel.map_or(0, |_| self.unread.len());
        ledger.settle(&mut self.account, &self.codec, if self.is_closed { 0 } else { input_bytes });
    }
}
