//! One peer connection, from dialling through the handshake to established.
//!
//! `driver/peers.rs` decodes its bytes, and the node validates the handshake. A protocol violation
//! closes the connection and changes no other state.

use std::fmt;
use std::io::{self, ErrorKind, Read};
use std::net::SocketAddr;

use mio::{Interest, Registry, Token};
use raftkv_base::limits;
use raftkv_base::types::{Instant, ServerId};
use raftkv_driver::output::{Flushed, Output, Spares};
use raftkv_driver::peers::{PeerDecoder, PeerEvent, PeerProtocolError};
use raftkv_proto::frame::{FrameKind, PREFACE, encode_frame};
use raftkv_proto::hello::{Hello, PeerRefusal};
use raftkv_proto::message::Packet;
use raftkv_proto::peer_message;

use crate::tls::Transport;

/// A connection's progress towards being established.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Stage {
    /// The outgoing TCP connection is not complete yet.
    Dialling,
    /// Waiting for the peer's handshake.
    Handshaking,
    /// Both handshakes were accepted.
    Established,
}

/// One connection between nodes.
#[derive(Debug)]
pub(super) struct PeerConnection {
    pub(super) stream: Transport,
    pub(super) stage: Stage,
    /// The peer that was dialled or sent the handshake; `None` until it is known.
    pub(super) peer: Option<ServerId>,
    /// Whether we dialled.
    pub(super) dialled: bool,
    /// When the connection is closed unless it is established.
    pub(super) deadline: Instant,
    decoder: PeerDecoder,
    output: Output,
    /// Whether the socket may have input.
    readable: bool,
    /// The other side has closed; bytes before that may be unread.
    read_closed: bool,
    waits_writable: bool,
    pub(super) in_ready: bool,
    pub(super) in_dirty: bool,
}

/// Why a connection ends.
#[derive(Debug)]
pub(super) enum Fault {
    /// The socket is dead.
    Io(io::Error),
    /// The other side closed it.
    Closed,
    /// The peer violated the wire protocol.
    Protocol(PeerProtocolError),
    /// A message named another node as its sender.
    WrongSender(ServerId),
    /// It was not established in time.
    TimedOut,
    /// The peer does not read its messages.
    Overflow,
    /// Another connection to the same peer replaces it.
    Replaced,
    /// One side refused the other's handshake, for this reason.
    NotAccepted(String),
    /// One node is not in the other's membership, or the other side is the one that should dial.
    NonMember,
}

impl Fault {
    /// Whether the peer violated the protocol. Violations are counted.
    pub(super) fn is_violation(&self) -> bool {
        match self {
            Fault::Protocol(_) | Fault::WrongSender(_) | Fault::NotAccepted(_) => true,
            Fault::Io(_)
            | Fault::Closed
            | Fault::TimedOut
            | Fault::Overflow
            | Fault::Replaced
            | Fault::NonMember => false,
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Fault::Io(error) => write!(f, "{error}"),
            Fault::Closed => write!(f, "the peer closed the connection"),
            Fault::Protocol(error) => write!(f, "{error}"),
            Fault::WrongSender(id) => write!(f, "message has the wrong sender: server {id}"),
            Fault::TimedOut => write!(f, "connection or handshake timed out"),
            Fault::Overflow => write!(f, "the peer is not reading its messages"),
            Fault::Replaced => write!(f, "the peer reconnected"),
            Fault::NotAccepted(why) => write!(f, "handshake rejected: {why}"),
            Fault::NonMember => {
                write!(f, "connection rejected or dropped by this node or the peer")
            }
        }
    }
}

impl PeerConnection {
    /// A connection that was dialled (`peer` is known) or accepted.
    pub(super) fn new(stream: Transport, peer: Option<ServerId>, now: Instant) -> PeerConnection {
        PeerConnection::begin(stream, peer, peer.is_some(), now)
    }

    /// A connection dialled to a `--join` address, whose node ID is unknown.
    pub(super) fn to_join_target(stream: Transport, now: Instant) -> PeerConnection {
        PeerConnection::begin(stream, None, true, now)
    }

    fn begin(
        stream: Transport,
        peer: Option<ServerId>,
        dialled: bool,
        now: Instant,
    ) -> PeerConnection {
        let (stage, timeout) = match dialled {
            true => (Stage::Dialling, limits::DIAL_TIMEOUT),
            false => (Stage::Handshaking, limits::HELLO_TIMEOUT),
        };
        PeerConnection {
            stream,
            stage,
            peer,
            dialled,
            deadline: now.after(timeout),
            decoder: PeerDecoder::new(),
            output: Output::default(),
            readable: true,
            read_closed: false,
            // A dialled socket signals that it is connected by becoming writable.
            waits_writable: dialled,
            in_ready: false,
            in_dirty: false,
        }
    }

    pub(super) fn register(&mut self, registry: &Registry, token: Token) -> io::Result<()> {
        registry.register(&mut self.stream.socket, token, interest(self.waits_writable))
    }

    pub(super) fn on_readable(&mut self, read_closed: bool) {
        self.readable = true;
        self.read_closed |= read_closed;
    }

    /// The remote address, while the socket is connected.
    pub(super) fn address(&self) -> Option<SocketAddr> {
        self.stream.socket.peer_addr().ok()
    }

    /// Whether a read could return input.
    pub(super) fn wants_read(&self) -> bool {
        self.readable && self.stage != Stage::Dialling
    }

    /// Checks whether the TCP connection is complete, and if so queues the handshake.
    pub(super) fn finish_dialling(
        &mut self,
        hello: &Hello,
        now: Instant,
        spares: &mut Spares,
    ) -> Result<(), Fault> {
        assert_eq!(self.stage, Stage::Dialling);
        if let Some(error) = self.stream.socket.take_error().map_err(Fault::Io)? {
            return Err(Fault::Io(error));
        }
        match self.stream.socket.peer_addr() {
            Ok(_) => {
                self.stage = Stage::Handshaking;
                self.deadline = now.after(limits::HELLO_TIMEOUT);
                self.send_hello(hello, spares);
                Ok(())
            }
            Err(error) if error.kind() == ErrorKind::NotConnected => Ok(()),
            Err(error) => Err(Fault::Io(error)),
        }
    }

    /// Queues the preface and our handshake. The side that dialled sends first.
    pub(super) fn send_hello(&mut self, hello: &Hello, spares: &mut Spares) {
        let out = self.output.buffer(spares);
        out.extend_from_slice(&PREFACE);
        encode_frame(FrameKind::Hello, 0, out, |out| hello.encode(out));
    }

    /// Queues a refusal of the peer's handshake. The caller flushes and then closes.
    pub(super) fn send_refusal(&mut self, refused: &PeerRefusal, spares: &mut Spares) {
        let out = self.output.buffer(spares);
        if !self.dialled {
            out.extend_from_slice(&PREFACE);
        }
        encode_frame(FrameKind::HelloRefused, 0, out, |out| refused.encode(out));
    }

    /// Appends one message.
    pub(super) fn send(&mut self, packet: &Packet, spares: &mut Spares) -> Result<(), Fault> {
        let out = self.output.buffer(spares);
        encode_frame(FrameKind::Peer, 0, out, |out| peer_message::encode(packet, out));
        match self.output.pending_bytes() > limits::PEER_OUTPUT_BYTES {
            true => Err(Fault::Overflow),
            false => Ok(()),
        }
    }

    /// Reads once and appends the decoded events to `events`. Returns the bytes read, or zero if
    /// there is no more input for now.
    pub(super) fn read(
        &mut self,
        scratch: &mut [u8],
        events: &mut Vec<PeerEvent>,
    ) -> Result<usize, Fault> {
        if !self.wants_read() {
            return Ok(0);
        }
        match self.stream.read(scratch) {
            Ok(0) => Err(Fault::Closed),
            Ok(count) => {
                // A short read has drained the socket, except for a reported end of stream.
                self.readable =
                    count == scratch.len() || self.read_closed || self.stream.has_ended();
                self.decoder.receive(&scratch[..count], events).map_err(Fault::Protocol)?;
                Ok(count)
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                self.readable = false;
                Ok(0)
            }
            Err(error) if error.kind() == ErrorKind::Interrupted => Ok(0),
            Err(error) => Err(Fault::Io(error)),
        }
    }

    /// Whether a flush would make progress.
    pub(super) fn wants_flush(&self) -> bool {
        self.stage != Stage::Dialling
            && !self.waits_writable
            && (self.output.pending_bytes() > 0 || self.stream.wants_write())
    }

    /// Writes once.
    pub(super) fn flush(
        &mut self,
        registry: &Registry,
        token: Token,
        spares: &mut Spares,
    ) -> Result<(), Fault> {
        let mut written = 0;
        let flushed =
            self.output.flush(&mut self.stream, spares, &mut written).map_err(Fault::Io)?;
        let waits_writable = flushed == Flushed::Partly;
        if waits_writable != self.waits_writable {
            registry
                .reregister(&mut self.stream.socket, token, interest(waits_writable))
                .map_err(Fault::Io)?;
            self.waits_writable = waits_writable;
        }
        Ok(())
    }

    /// Returns the output buffer to the pool, before the connection is dropped.
    pub(super) fn discard_output(&mut self, spares: &mut Spares) {
        self.output.discard(spares);
    }
}

fn interest(waits_writable: bool) -> Interest {
    match waits_writable {
        true => Interest::READABLE | Interest::WRITABLE,
        false => Interest::READABLE,
    }
}
