//! One framed stream to a node, on a socket or a channel: encodes commands and reassembles replies.

use std::borrow::Cow;

use raftkv_base::types::{CommandSet, Nonce, RequestSeq, SessionId};
use raftkv_client::failover::encode_request;
use raftkv_proto::channel_record::{Record, Signal};
use raftkv_proto::frame::{
    ClientTag, FLAG_MORE, Frame, FrameDecoder, FrameKind, PREFACE, SessionMark, encode_frame,
};
use raftkv_proto::hello::{Hello, HelloRefused, Role};
use raftkv_proto::reply::escape_echo;

use super::io::{Effect, Io, SocketId, prepared};

/// A complete message from the node, in RESP.
pub(super) enum Incoming<'a> {
    Reply(Cow<'a, [u8]>),
    Push(Cow<'a, [u8]>),
}

/// Decodes a node's handshake, and the frames after it.
#[derive(Default, Debug)]
pub(super) struct Greeting {
    pub(crate) hello: Option<Box<Hello>>,
    frames: FrameDecoder,
}

impl Greeting {
    /// What the proxy sends first. The command set lets a later node tell its release.
    pub(crate) fn output(role: Role) -> Vec<u8> {
        let hello = Hello { role, command_set: CommandSet::NEWEST, ..Hello::client() };
        let mut output = PREFACE.to_vec();
        encode_frame(FrameKind::Hello, 0, &mut output, |out| hello.encode(out));
        output
    }

    /// Consumes `input` until a frame after the handshake is complete. The error says why the node is
    /// unusable.
    #[inline]
    pub(crate) fn next_frame<'a, 'i: 'a>(
        &'a mut self,
        input: &mut &'i [u8],
    ) -> Result<Option<Frame<'a>>, String> {
        if self.hello.is_none() {
            self.hello = self.decode_hello(input)?.map(Box::new);
        }
        self.frames.decode(input).map_err(|error| error.to_string())
    }

    fn decode_hello(&mut self, input: &mut &[u8]) -> Result<Option<Hello>, String> {
        // A node that has too many clients, or wants TLS, says so in plain text.
        if let (0, [b'-', text @ ..]) = (self.frames.pending_bytes(), *input) {
            return Err(escape_echo(text.trim_ascii_end(), 200));
        }
        let Some(frame) = self.frames.decode(input).map_err(|error| error.to_string())? else {
            return Ok(None);
        };
        match frame.kind {
            FrameKind::Hello => Hello::decode(frame.payload).map(Some).map_err(|it| it.to_string()),
            FrameKind::HelloRefused => {
                let refused = HelloRefused::decode(frame.payload);
                Err(refused.map_or_else(|error| error.to_string(), |it| it.text))
            }
            kind => Err(format!("unexpected frame of kind {kind:?}")),
        }
    }
}

#[derive(Debug)]
pub(super) struct Wire {
    pub(crate) socket: SocketId,
    /// The shared connection of which it is a channel, unless it has a socket of its own.
    pub(crate) via: Option<SocketId>,
    window_bytes: usize,
    /// What has arrived on the channel since the node was last given credit.
    pub(crate) received_bytes: usize,
    greeting: Greeting,
    /// The first frames of a long reply.
    partial: Vec<u8>,
    output: Vec<u8>,
    /// How much of the output the channel has accepted.
    sent_bytes: usize,
    /// The channel's sending side is closed once all output is sent.
    is_closing: bool,
}

impl Wire {
    /// Connects to a node. Commands can be sent at once.
    pub(crate) fn open(io: &mut Io, socket: SocketId, address: &str) -> Wire {
        io.effects.push(Effect::Connect(socket, address.to_owned()));
        Wire { via: None, ..Wire::on_channel(socket, socket, 0) }
    }

    pub(crate) fn on_channel(socket: SocketId, via: SocketId, window_bytes: usize) -> Wire {
        Wire {
            socket,
            via: Some(via),
            window_bytes,
            received_bytes: window_bytes,
            greeting: Greeting::default(),
            partial: Vec::new(),
            output: Greeting::output(Role::Client),
            sent_bytes: 0,
            is_closing: false,
        }
    }

    /// The node's handshake, once it has arrived.
    pub(crate) fn hello(&self) -> Option<&Hello> {
        self.greeting.hello.as_deref()
    }

    /// Identifies the node's process.
    pub(crate) fn nonce(&self) -> Option<Nonce> {
        self.hello().map(|hello| hello.nonce)
    }

    /// Whether the node may know writes that this build does not.
    #[inline]
    pub(crate) fn is_newer(&self) -> bool {
        self.hello().is_some_and(|hello| hello.command_set.is_unknown())
    }

    pub(crate) fn send<'a>(
        &mut self,
        mark: Option<SessionMark>,
        args: impl Iterator<Item = &'a [u8]> + Clone,
    ) {
        // Replies come in order, so the tag only has to differ from that of a push.
        let tag = ClientTag { session: SessionId::ZERO, sequence: RequestSeq(1) };
        encode_request(tag, mark, args, prepared(&mut self.output));
    }

    /// Sends a command of the proxy's own, outside any session.
    pub(crate) fn send_own(&mut self, args: &[&[u8]]) {
        self.send(None, args.iter().copied());
    }

    /// Passes the output on. What a channel does not accept stays here.
    #[inline]
    pub(crate) fn flush(&mut self, io: &mut Io) {
        let Some(via) = self.via else { return io.flush(self.socket, &mut self.output) };
        if self.output.is_empty() && !self.is_closing {
            return;
        }
        let channels = &mut io.shared_mut(via).expect("it outlasts its links").channels;
        self.sent_bytes += channels.send(self.socket.0, &self.output[self.sent_bytes..]);
        if self.unsent_bytes() == 0 {
            (self.output, self.sent_bytes) = Default::default();
            if std::mem::take(&mut self.is_closing) {
                channels.push(Record::Channel(self.socket.0, Signal::End));
            }
        } else if self.sent_bytes > self.output.len() / 2 {
            self.output = self.output.split_off(std::mem::take(&mut self.sent_bytes));
        }
    }

    pub(crate) fn unsent_bytes(&self) -> usize {
        self.output.len() - self.sent_bytes
    }

    /// Whether the node has used up enough of its credit to be given more.
    #[inline]
    pub(crate) fn owes_credit(&self) -> bool {
        self.received_bytes >= self.window_bytes / 4
    }

    pub(crate) fn grant(&mut self, io: &mut Io) {
        self.received_bytes = 0;
        if let Some(connection) = self.via.and_then(|via| io.shared_mut(via)) {
            connection.channels.grant(self.socket.0, self.window_bytes, 0);
        }
    }

    /// Closes a channel's sending side, with the next flush.
    pub(crate) fn close_write(&mut self) {
        self.is_closing = true;
    }

    pub(crate) fn close(mut self, io: &mut Io) {
        self.flush(io);
        match self.via.and_then(|via| io.shared_mut(via)) {
            Some(connection) => connection.channels.remove(self.socket.0, Signal::Close),
            None => io.effects.push(Effect::Close(self.socket)),
        }
    }

    /// Closes a channel that has failed, and drops what the node has not read of it.
    pub(crate) fn reset(self, io: &mut Io) {
        if let Some(connection) = self.via.and_then(|via| io.shared_mut(via)) {
            connection.channels.remove(self.socket.0, Signal::Reset);
        }
    }

    /// Bytes of an incomplete reply.
    pub(crate) fn bytes(&self) -> usize {
        self.partial.len() + self.greeting.frames.pending_bytes()
    }

    /// Consumes `input` until a message is complete. The error says why the node is unusable.
    pub(crate) fn receive<'a>(
        &mut self,
        input: &mut &'a [u8],
    ) -> Result<Option<Incoming<'a>>, String> {
        let whole_input = *input;
        while let Some(frame) = self.greeting.next_frame(input)? {
            if frame.kind != FrameKind::ClientReply {
                return Err(format!("unexpected frame of kind {:?}", frame.kind));
            }
            let (tag, resp) = ClientTag::decode(frame.payload).map_err(|it| it.to_string())?;
            if frame.flags & FLAG_MORE != 0 {
                self.partial.extend_from_slice(resp);
                continue;
            }
            // The frame ends with the reply, so one that has arrived whole needs no copy.
            let consumed = &whole_input[..whole_input.len() - input.len()];
            let message = if self.partial.is_empty() && resp.len() <= consumed.len() {
                Cow::Borrowed(&consumed[consumed.len() - resp.len()..])
            } else {
                self.partial.extend_from_slice(resp);
                Cow::Owned(std::mem::take(&mut self.partial))
            };
            self.greeting.frames.release();
            let is_push = tag.sequence == RequestSeq::ZERO;
            return Ok(Some(if is_push { Incoming::Push } else { Incoming::Reply }(message)));
        }
        Ok(None)
    }
}
