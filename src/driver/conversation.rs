//! The protocol state of one client connection: decodes commands and encodes replies, without I/O.
//!
//! The first byte distinguishes the framed protocol from text (RESP). Commands go straight into the
//! turn's [`Requests`], and replies straight into the connection's output buffer.
//!
//! A command beyond the basic sizes reserves its declared length in `limits.large_command_memory`
//! while it arrives. If it does not fit, it waits for the replies to the connection's earlier
//! commands, which may be what holds the memory. If it still does not fit, it is refused.

use std::collections::VecDeque;

use bytes::Bytes;
use raftkv_base::limits;
use raftkv_base::limits::{Sizes, scaled};
use raftkv_base::types::{ClientId, RequestSeq, ServerId, SessionId, Term};
use raftkv_commands::reserve::Purpose;
use raftkv_node::{Request, Requests};
use raftkv_proto::args::Args;
use raftkv_proto::frame::{
    ClientTag, FLAG_CONTINUES, FLAG_IN_SESSION, Frame, FrameDecoder, FrameKind, PREFACE,
    PREFACE_BYTE, SessionMark, encode_client_reply, encode_frame, frame_client_reply,
};
use raftkv_proto::hello::{Hello, HelloRefused, Refusal, Role};
use raftkv_proto::http::Invalid;
use raftkv_proto::reply::{
    OVER_LARGE_MEMORY, Protocol, Reply, TOO_MANY_CLIENTS, TOO_MANY_FRAMED_CLIENTS,
};
use raftkv_proto::resp::{Decoded, RequestDecoder};

use super::http::{NO_MEMORY, Policy, Session, append};

/// The frames of push messages have sequence number 0, which no request uses.
const PUSH_TAG: ClientTag = ClientTag { session: SessionId::ZERO, sequence: RequestSeq::ZERO };

/// The state of a connection after some input.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Flow {
    /// More input may follow.
    Open,
    /// No more input is decoded. After a protocol error, the node sends the error reply in order.
    Ended,
    /// A framing error, of which the node is not notified. The pending output is written and the
    /// connection is closed.
    Violated,
    /// A proxy wants to carry its clients on the connection. The driver hands the socket to an
    /// [`Acceptor`](raftkv_proto::channels::Acceptor), and forgets this client.
    Shared,
}

/// The codec state of one client connection.
#[derive(Default, Debug)]
pub struct Conversation {
    wire: Wire,
    commands: RequestDecoder,
    /// The number of commands passed to the node and not yet answered.
    awaited: u32,
    /// What the incomplete command has reserved, and whether it waits to reserve more.
    reserved_bytes: usize,
    awaits_memory: bool,
    /// The next input must reserve that memory again, because other clients now get a share of it.
    pub is_under_review: bool,
    /// What its commands have shown of the client, if it is in the [reserve](super::reserve).
    purpose: Option<Purpose>,
}

/// The connection's wire protocol.
#[derive(Default, Debug)]
enum Wire {
    /// No bytes have arrived yet.
    #[default]
    Fresh,
    /// RESP or inline commands.
    Text,
    /// The framed protocol. Boxed to keep the more common text connections small.
    Framed(Box<Framed>),
    Http(Box<Session>),
}

#[derive(Default, Debug)]
struct Framed {
    frames: FrameDecoder,
    greeted: bool,
    /// The tags of the unanswered requests, oldest first.
    tags: VecDeque<ClientTag>,
    /// The prefix that the next frame must repeat, because its command continues.
    continued: Option<(ClientTag, Option<SessionMark>)>,
    /// Whether that command has been refused.
    is_skipping: bool,
}

/// The destination and context for one connection's commands.
pub struct Inbox<'a> {
    /// The connection.
    pub client: ClientId,
    /// This turn's commands.
    pub requests: &'a mut Requests,
    /// The handshake that this node sends to a framed client.
    pub host: &'a Hello,
    pub policy: &'a Policy,
    /// The largest value and command that the node affords.
    pub sizes: Sizes,
    /// What the node and its other connections leave of `limits.large_command_memory`. `None` for
    /// a client that has not logged in: it reserves nothing, and its driver lets it buffer little.
    pub free_bytes: Option<usize>,
}

impl Inbox<'_> {
    /// Whether a large command of this size would exceed the budget.
    pub(super) fn lacks_memory(&self, bytes: usize) -> bool {
        self.free_bytes.is_some_and(|free| bytes > free.saturating_sub(self.requests.bytes()))
    }

    /// Whether a complete command that has reserved nothing is large and exceeds the budget.
    pub(super) fn lacks_memory_for(&self, args: Args<'_>) -> bool {
        let bytes = args.encoded().len();
        self.lacks_memory(bytes)
            && (bytes > scaled(limits::COMMAND_BYTES)
                || args.iter().any(|arg| arg.len() > scaled(limits::VALUE_BYTES)))
    }
}

impl Conversation {
    pub fn over_http() -> Conversation {
        Conversation { wire: Wire::Http(Box::new(Session::new())), ..Conversation::default() }
    }

    pub fn http(&self) -> Option<&Session> {
        if let Wire::Http(session) = &self.wire { Some(session) } else { None }
    }

    /// Admits only the commands of probes and operators from now on, or else all of them again.
    pub fn set_in_reserve(&mut self, is_in_reserve: bool) {
        self.purpose = is_in_reserve.then_some(Purpose::Any);
        if let Wire::Http(session) = &mut self.wire {
            session.keeps_alive = !is_in_reserve;
        }
    }

    /// `None` unless the connection is in the reserve.
    pub fn purpose(&self) -> Option<Purpose> {
        self.purpose
    }

    /// Whether an HTTP request has just been refused for lack of memory, unseen by the node.
    pub fn take_http_memory_refusal(&mut self) -> bool {
        let Wire::Http(session) = &mut self.wire else { return false };
        std::mem::take(&mut session.has_lacked_memory)
    }

    /// Replaces the requests from `first` on by an error, starting at the first of an application.
    #[cold]
    fn screen(&mut self, first: usize, inbox: &mut Inbox<'_>) -> Option<Flow> {
        let position = (first..inbox.requests.len()).find(|position| {
            if let Some((_, Request::Command(args) | Request::InSession(_, args))) =
                inbox.requests.get(*position)
            {
                self.purpose = self.purpose.max(Some(Purpose::of(args)));
            }
            self.purpose == Some(Purpose::Application)
        })?;
        inbox.requests.truncate(position);
        let error = match self.wire {
            Wire::Framed(_) => TOO_MANY_FRAMED_CLIENTS,
            _ => TOO_MANY_CLIENTS,
        };
        inbox.requests.push_malformed(inbox.client, error);
        Some(Flow::Ended)
    }

    /// Whether more commands may be decoded before earlier ones are answered.
    pub fn can_decode_more(&self) -> bool {
        let is_serial = self.awaits_memory || self.http().is_some_and(|it| !it.is_grpc());
        self.awaited < if is_serial { 1 } else { limits::CLIENT_AWAITED_COMMANDS }
    }

    /// Tells the client why the connection ends, unless it could mistake that for a reply.
    pub fn abort(&mut self, reason: Invalid, output: &mut Vec<u8>) {
        match &mut self.wire {
            _ if self.awaited > 0 => {}
            Wire::Http(session) => session.abort(reason, output),
            Wire::Text | Wire::Fresh => {
                Reply::Error(format!("ERR {}", reason.2).into()).encode(Protocol::Resp2, output)
            }
            Wire::Framed(_) => {}
        }
    }

    /// The client has closed its side. That may leave [`Session::has_input`] true.
    pub fn end_input(&mut self, output: &mut Vec<u8>) {
        if let Wire::Http(session) = &mut self.wire {
            session.end_input(output);
        }
    }

    /// Tells the calls of etcd's API that are in progress about the node's new term.
    pub fn set_term(&mut self, term: Term) {
        if let Wire::Http(session) = &mut self.wire {
            session.set_term(term);
        }
    }

    /// Appends what the protocol sends before the node closes a connection.
    pub fn close(&mut self, output: &mut Vec<u8>) {
        if let Wire::Http(session) = &mut self.wire {
            session.close(output);
        }
    }

    /// Decodes the connection's next bytes. A handshake response is appended to `output`.
    pub fn receive(&mut self, bytes: &[u8], inbox: &mut Inbox<'_>, output: &mut Vec<u8>) -> Flow {
        let (awaited, mut reserved_bytes) = (self.awaited, self.reserved_bytes());
        let first = inbox.requests.len();
        let flow = self.decode(bytes, inbox, output);
        let flow = self.purpose.and_then(|_| self.screen(first, inbox)).unwrap_or(flow);
        (self.reserved_bytes, self.awaits_memory) = (0, false);
        let (large_bytes, is_under_review) =
            (self.large_bytes(), std::mem::take(&mut self.is_under_review));
        if large_bytes == 0 || flow != Flow::Open || inbox.free_bytes.is_none() {
            return flow;
        }
        if self.awaited > awaited && self.http().is_none() {
            // The reservation belonged to a command that has ended.
            reserved_bytes = 0;
        }
        let is_kept = large_bytes <= reserved_bytes && !(is_under_review && self.awaited == 0);
        if is_kept || !inbox.lacks_memory(large_bytes) {
            self.reserved_bytes = large_bytes;
        } else if self.awaited > 0 {
            (self.reserved_bytes, self.awaits_memory) = (reserved_bytes, true);
        } else {
            return self.refuse_for_memory(inbox, output);
        }
        Flow::Open
    }

    /// The declared size of the incomplete request, or 0 if it is within the basic sizes.
    #[inline]
    fn large_bytes(&self) -> usize {
        self.http().map_or_else(|| self.commands.large_bytes(), Session::large_bytes)
    }

    /// What the incomplete request has reserved of `limits.large_command_memory`.
    #[inline]
    pub fn reserved_bytes(&self) -> usize {
        if self.reserved_bytes == 0 { 0 } else { self.reserved_bytes.min(self.large_bytes()) }
    }

    /// Answers the incomplete request with an error, and discards the rest of it.
    fn refuse_for_memory(&mut self, inbox: &mut Inbox<'_>, output: &mut Vec<u8>) -> Flow {
        match &mut self.wire {
            Wire::Http(session) => {
                session.abort(NO_MEMORY, output);
                return Flow::Ended;
            }
            Wire::Framed(framed) => {
                let (tag, _) = framed.continued.expect("an incomplete command continues");
                framed.tags.push_back(tag);
                framed.is_skipping = true;
                self.commands.restart();
            }
            Wire::Text | Wire::Fresh => self.commands.refuse_for_memory(),
        }
        self.refuse(OVER_LARGE_MEMORY, inbox);
        Flow::Open
    }

    fn decode(&mut self, bytes: &[u8], inbox: &mut Inbox<'_>, output: &mut Vec<u8>) -> Flow {
        if let Wire::Http(session) = &mut self.wire {
            return session.receive(bytes, &mut self.awaited, inbox, output);
        }
        let Some(&first) = bytes.first() else {
            return Flow::Open;
        };
        self.commands.set_sizes(inbox.sizes);
        if let Wire::Fresh = self.wire {
            self.wire = match first {
                PREFACE_BYTE => Wire::Framed(Box::default()),
                _ => Wire::Text,
            };
        }
        match &mut self.wire {
            Wire::Framed(framed) => {
                framed.receive(bytes, &mut self.commands, &mut self.awaited, inbox, output)
            }
            _ => self.receive_text(bytes, inbox),
        }
    }

    /// Appends the reply to the oldest unanswered command.
    pub(crate) fn answer(&mut self, protocol: Protocol, reply: Reply, output: &mut Vec<u8>) {
        assert!(self.awaited > 0, "the node answers each command once");
        self.awaited -= 1;
        if let Wire::Http(session) = &mut self.wire {
            return append(session.answer(&reply, output), output);
        }
        let Wire::Framed(framed) = &mut self.wire else {
            reply.encode_and_free(protocol, output);
            return;
        };
        let tag = framed.tags.pop_front().expect("each framed request queued its tag");
        encode_client_reply(tag, output, |out| reply.encode_and_free(protocol, out));
    }

    /// Whether the reply needs [`answer_in_chunks`](Conversation::answer_in_chunks).
    #[inline]
    pub(crate) fn is_long(&self, reply: &Reply) -> bool {
        self.makes_long_output(reply.held_bytes())
    }

    #[inline]
    fn makes_long_output(&self, bytes: usize) -> bool {
        bytes + self.http().map_or(0, Session::gathered_bytes) > scaled(limits::COPIED_REPLY_BYTES)
    }

    /// Like [`answer`](Conversation::answer), but returns the output, which shares the reply's
    /// memory.
    pub(crate) fn answer_in_chunks(&mut self, protocol: Protocol, reply: Reply) -> Vec<Bytes> {
        assert!(self.awaited > 0, "the node answers each command once");
        self.awaited -= 1;
        if let Wire::Http(session) = &mut self.wire {
            let mut head = Vec::new();
            let rest = session.answer(&reply, &mut head);
            return std::iter::once(head.into()).chain(rest).collect();
        }
        let chunks = reply.into_chunks(protocol);
        let Wire::Framed(framed) = &mut self.wire else { return chunks };
        let tag = framed.tags.pop_front().expect("each framed request queued its tag");
        frame_client_reply(tag, &chunks)
    }

    /// Appends complete push messages.
    pub(crate) fn push(&mut self, messages: &[u8], output: &mut Vec<u8>) {
        match &mut self.wire {
            Wire::Http(session) => append(session.push(messages, output), output),
            Wire::Framed(_) => {
                encode_client_reply(PUSH_TAG, output, |out| out.extend_from_slice(messages));
            }
            _ => output.extend_from_slice(messages),
        }
    }

    /// Like [`push`](Conversation::push), but returns the output, which shares the memory of
    /// `messages` except over HTTP. `None` if they are short enough to copy.
    pub(crate) fn push_in_chunks(&mut self, messages: &Bytes) -> Option<Vec<Bytes>> {
        if !self.makes_long_output(messages.len()) {
            return None;
        }
        match &mut self.wire {
            Wire::Http(session) => {
                let mut events = Vec::new();
                let rest = session.push(messages, &mut events);
                Some(std::iter::once(events.into()).chain(rest).collect())
            }
            Wire::Framed(_) => Some(frame_client_reply(PUSH_TAG, std::slice::from_ref(messages))),
            _ => Some(vec![messages.clone()]),
        }
    }

    /// The number of commands passed to the node and not yet answered.
    pub fn awaited(&self) -> u32 {
        self.awaited
    }

    /// Whether a framed client has yet to send its handshake.
    pub fn awaits_hello(&self) -> bool {
        matches!(&self.wire, Wire::Framed(framed) if !framed.greeted)
    }

    pub fn is_text(&self) -> bool {
        matches!(self.wire, Wire::Text)
    }

    /// Bytes of an incomplete request.
    pub fn held_bytes(&self) -> usize {
        match &self.wire {
            Wire::Framed(framed) => framed.frames.pending_bytes() + self.commands.held_bytes(),
            Wire::Http(session) => session.held_bytes(),
            _ => self.commands.held_bytes(),
        }
    }

    /// Discards text commands and returns how many ended in `bytes`. Each is owed a `refuse`.
    pub fn skip(&mut self, mut bytes: &[u8]) -> u64 {
        let (mut count, mut args) = (0, Vec::new());
        if self.commands.large_bytes() > 0 {
            self.commands.refuse_for_memory();
            count += 1;
        }
        self.commands.set_sizes(Sizes::basic());
        self.awaits_memory = false;
        loop {
            let (consumed, decoded) = self.commands.decode(bytes, &mut args);
            if decoded == Decoded::Incomplete {
                return count;
            }
            bytes = &bytes[consumed..];
            args.clear();
            count += 1;
        }
    }

    /// Queues an error as the reply to one skipped command.
    pub fn refuse(&mut self, error: &str, inbox: &mut Inbox<'_>) {
        inbox.requests.push_refused(inbox.client, error);
        self.awaited += 1;
    }

    fn receive_text(&mut self, mut bytes: &[u8], inbox: &mut Inbox<'_>) -> Flow {
        let mut long =
            (self.commands.held_bytes() > scaled(limits::COPIED_COMMAND_BYTES)).then(Vec::new);
        loop {
            let out = if let Some(args) = &mut long { args } else { inbox.requests.arena() };
            let (consumed, decoded) = self.commands.decode(bytes, out);
            bytes = &bytes[consumed..];
            let error = match decoded {
                // All bytes are consumed; the decoder keeps the partial command.
                Decoded::Incomplete => return Flow::Open,
                Decoded::Command { count } => {
                    match long.take() {
                        Some(args) => {
                            inbox.requests.push_long(inbox.client, None, count, args.into())
                        }
                        None => inbox.requests.push_command(inbox.client, count),
                    }
                    self.awaited += 1;
                    continue;
                }
                Decoded::Refused(refusal) => {
                    inbox
                        .requests
                        .push_refused(inbox.client, error_text(&self.commands.explain(refusal)));
                    self.awaited += 1;
                    continue;
                }
                Decoded::Closed(error) => error.reply(),
            };
            let text = error.as_ref().map_or("", error_text);
            inbox.requests.push_malformed(inbox.client, text);
            self.awaited += u32::from(!text.is_empty());
            return Flow::Ended;
        }
    }
}

/// The text of an error reply.
fn error_text(reply: &Reply) -> &str {
    let Reply::Error(text) = reply else { unreachable!("decoders refuse with errors") };
    text
}

impl Framed {
    fn receive(
        &mut self,
        mut bytes: &[u8],
        commands: &mut RequestDecoder,
        awaited: &mut u32,
        inbox: &mut Inbox<'_>,
        output: &mut Vec<u8>,
    ) -> Flow {
        loop {
            let frame = match self.frames.decode(&mut bytes) {
                Ok(Some(frame)) => frame,
                Ok(None) => {
                    if self.frames.pending_bytes() > 0 || self.continued.is_some() {
                        inbox.requests.push_incomplete(inbox.client);
                    }
                    return Flow::Open;
                }
                Err(_) => return Flow::Violated,
            };
            if !self.greeted {
                match answer_hello(&frame, inbox.host, output) {
                    Flow::Open => self.greeted = true,
                    Flow::Shared if bytes.is_empty() => return Flow::Shared,
                    _ => return Flow::Violated,
                }
                continue;
            }
            let Some((tag, mark, command)) = parse_request(&frame) else {
                return Flow::Violated;
            };
            let continues = frame.flags & FLAG_CONTINUES != 0;
            let earlier = std::mem::replace(&mut self.continued, continues.then_some((tag, mark)));
            if earlier.is_some_and(|prefix| prefix != (tag, mark)) {
                return Flow::Violated;
            }
            if self.is_skipping {
                self.is_skipping = continues;
                continue;
            }
            // A command in a single frame could not reserve memory while it arrived.
            let checks_memory = earlier.is_none();
            let part = Part { bytes: command, mark, continues, checks_memory };
            let Some(flow) = part.decode(commands, inbox) else { continue };
            self.tags.push_back(tag);
            *awaited += 1;
            self.is_skipping = continues;
            if flow != Flow::Open {
                return flow;
            }
        }
    }
}

/// Splits a request into its tag, its session mark (if any) and its command.
fn parse_request<'a>(frame: &Frame<'a>) -> Option<(ClientTag, Option<SessionMark>, &'a [u8])> {
    match (frame.kind, frame.flags & !FLAG_CONTINUES) {
        (FrameKind::ClientRequest, 0) => {
            let (tag, command) = ClientTag::decode(frame.payload).ok()?;
            Some((tag, None, command))
        }
        (FrameKind::ClientRequest, FLAG_IN_SESSION) => {
            let (mark, command) = SessionMark::decode(frame.payload).ok()?;
            Some((mark.tag(), Some(mark), command))
        }
        _ => None,
    }
}

/// What one frame holds of a command, which is usually all of it.
struct Part<'a> {
    bytes: &'a [u8],
    mark: Option<SessionMark>,
    continues: bool,
    /// Whether the complete command is refused if it exceeds the budget.
    checks_memory: bool,
}

impl Part<'_> {
    /// Queues the command or its refusal, or returns `None` if that takes more frames. Anything but
    /// a single command is a protocol error, because replies could no longer be matched to
    /// requests.
    #[inline]
    fn decode(self, commands: &mut RequestDecoder, inbox: &mut Inbox<'_>) -> Option<Flow> {
        let (client, start) = (inbox.client, inbox.requests.arena().len());
        let is_long =
            commands.held_bytes() + self.bytes.len() > scaled(limits::COPIED_COMMAND_BYTES);
        let mut long = is_long.then(Vec::new);
        let out = if let Some(args) = &mut long { args } else { inbox.requests.arena() };
        let (consumed, decoded) = commands.decode(self.bytes, out);
        let is_whole = consumed == self.bytes.len() && !self.continues;
        match decoded {
            Decoded::Incomplete if self.continues => return None,
            Decoded::Command { count } if is_whole => match (long, self.mark) {
                (None, None) => inbox.requests.push_command(client, count),
                (None, Some(mark)) => inbox.requests.push_in_session(client, mark, count),
                (Some(args), _)
                    if self.checks_memory && inbox.lacks_memory_for(Args::new(count, &args)) =>
                {
                    inbox.requests.push_refused(client, OVER_LARGE_MEMORY);
                }
                (Some(args), mark) => inbox.requests.push_long(client, mark, count, args.into()),
            },
            Decoded::Refused(refusal) => {
                inbox.requests.push_refused(client, error_text(&commands.explain(refusal)));
                // The frames delimit the command, so the decoder has nothing to skip.
                commands.restart();
            }
            _ => {
                // Discard any partly decoded arguments.
                inbox.requests.arena().truncate(start);
                let error = "ERR Protocol error: a frame must contain exactly one command";
                inbox.requests.push_malformed(client, error);
                return Some(Flow::Ended);
            }
        }
        Some(Flow::Open)
    }
}

/// Validates a handshake, and answers it unless the connection is to be shared.
fn answer_hello(frame: &Frame<'_>, host: &Hello, output: &mut Vec<u8>) -> Flow {
    let role = check_hello(frame, host);
    if role == Ok(Role::Proxy) {
        return Flow::Shared;
    }
    output.extend_from_slice(&PREFACE);
    match role {
        Ok(_) => {
            encode_frame(FrameKind::Hello, 0, output, |out| host.encode(out));
            Flow::Open
        }
        Err((code, text)) => {
            let refused = HelloRefused { code, text: text.to_owned() };
            encode_frame(FrameKind::HelloRefused, 0, output, |out| refused.encode(out));
            Flow::Violated
        }
    }
}

fn check_hello(frame: &Frame<'_>, host: &Hello) -> Result<Role, (Refusal, &'static str)> {
    if frame.kind != FrameKind::Hello {
        return Err((Refusal::Malformed, "the first frame must be a handshake"));
    }
    let Ok(hello) = Hello::decode(frame.payload) else {
        return Err((Refusal::Malformed, "invalid handshake; check the protocol version"));
    };
    if hello.role == Role::Peer {
        return Err((Refusal::Role, "this is the client port; peers must use the peer port"));
    }
    if !hello.cluster.is_empty() && hello.cluster != host.cluster {
        return Err((Refusal::Cluster, "this server belongs to another cluster"));
    }
    if hello.receiver != ServerId::ZERO && hello.receiver != host.sender {
        return Err((Refusal::Receiver, "server ID mismatch"));
    }
    Ok(hello.role)
}

#[cfg(test)]
mod tests {
    use raftkv_base::types::{RequestSeq, SessionId};
    use raftkv_proto::frame::encode_client_request;

    use super::*;

    const CLIENT: ClientId = ClientId { slot: 3, generation: 9 };
    const PING: &[u8] = b"*1\r\n$4\r\nPING\r\n";
    const MIB: usize = 1024 * 1024;
    const SIZES: Sizes = Sizes { value_bytes: 17 * MIB, command_bytes: 18 * MIB };

    fn host() -> Hello {
        Hello { cluster: "main".to_owned(), sender: ServerId(1), ..Hello::client() }
    }

    /// Feeds `bytes` as one read, and returns the flow, the requests and the output.
    fn feed(conversation: &mut Conversation, bytes: &[u8]) -> (Flow, Requests, Vec<u8>) {
        feed_within(Some(usize::MAX), conversation, bytes)
    }

    fn feed_within(
        free_bytes: Option<usize>,
        conversation: &mut Conversation,
        bytes: &[u8],
    ) -> (Flow, Requests, Vec<u8>) {
        let (mut requests, mut output, host) = (Requests::default(), Vec::new(), host());
        let policy = &Policy::default();
        let mut inbox = Inbox {
            policy,
            client: CLIENT,
            requests: &mut requests,
            host: &host,
            sizes: SIZES,
            free_bytes,
        };
        let flow = conversation.receive(bytes, &mut inbox, &mut output);
        (flow, requests, output)
    }

    fn tag(sequence: u64) -> ClientTag {
        ClientTag { session: SessionId(7), sequence: RequestSeq(sequence) }
    }

    fn request(sequence: u64, command: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::new();
        encode_frame(FrameKind::ClientRequest, 0, &mut bytes, |out| {
            tag(sequence).encode(out);
            out.extend_from_slice(command);
        });
        bytes
    }

    fn hello(hello: &Hello) -> Vec<u8> {
        let mut bytes = PREFACE.to_vec();
        encode_frame(FrameKind::Hello, 0, &mut bytes, |out| hello.encode(out));
        bytes
    }

    fn framed() -> Conversation {
        let mut conversation = Conversation::default();
        let (flow, requests, output) = feed(&mut conversation, &hello(&Hello::client()));
        assert_eq!((flow, requests.len()), (Flow::Open, 0));
        assert!(output.starts_with(&PREFACE), "the server sends its handshake");
        conversation
    }

    #[test]
    fn text_commands_decode_byte_by_byte() {
        let bytes = [PING, b"GET key\r\n", PING].concat();
        let mut conversation = Conversation::default();
        let mut commands = Vec::new();
        for byte in bytes {
            let (flow, requests, _) = feed(&mut conversation, &[byte]);
            assert_eq!(flow, Flow::Open);
            for position in 0..requests.len() {
                let (client, request) = requests.get(position).unwrap();
                let Request::Command(args) = request else { panic!("{request:?}") };
                assert_eq!(client, CLIENT);
                commands.push(args.iter().map(<[u8]>::to_vec).collect::<Vec<_>>());
            }
        }
        assert_eq!(commands, [vec![&b"PING"[..]], vec![b"GET", b"key"], vec![b"PING"]]);
        assert_eq!(conversation.awaited(), 3);
    }

    #[test]
    fn text_protocol_error_ends_input_but_earlier_commands_are_answered() {
        let mut conversation = Conversation::default();
        let (flow, requests, _) = feed(&mut conversation, b"PING\r\n*1\r\n:4\r\nPING\r\n");
        assert_eq!(flow, Flow::Ended);
        assert_eq!(requests.len(), 2, "nothing after the protocol error is run");
        assert!(matches!(requests.get(1), Some((_, Request::Malformed(text)))
            if text == "ERR Protocol error: expected '$', got ':'"));
        assert_eq!(conversation.awaited(), 2);
    }

    #[test]
    fn framed_replies_carry_their_request_tags_in_order() {
        let mut conversation = framed();
        let bytes = [request(1, PING), request(5, b"GET key\r\n")].concat();
        let (flow, requests, _) = feed(&mut conversation, &bytes);
        assert_eq!((flow, requests.len()), (Flow::Open, 2));

        let mut output = Vec::new();
        let pong = Reply::Simple("PONG");
        conversation.answer(Protocol::Resp2, pong.clone(), &mut output);
        conversation.answer(Protocol::Resp2, Reply::Integer(4), &mut output);
        assert_eq!(conversation.awaited(), 0);

        let mut expected = Vec::new();
        encode_client_reply(tag(1), &mut expected, |out| out.extend_from_slice(b"+PONG\r\n"));
        encode_client_reply(tag(5), &mut expected, |out| out.extend_from_slice(b":4\r\n"));
        assert_eq!(output, expected);
    }

    #[test]
    fn long_reply_is_not_copied_and_reads_the_same() {
        let long = Bytes::from_iter((0..2 * limits::FRAME_BYTES).map(|at| (at % 251) as u8));
        let items = Reply::Items { count: 7, encoded: long.slice(..=limits::COPIED_REPLY_BYTES) };
        let whole = Reply::Encoded(long.clone());
        let transaction = Reply::Array(vec![Reply::Nil, whole.clone(), items.clone(), Reply::OK]);
        let medium = long.chunks(1000).map(|chunk| Reply::Encoded(long.slice_ref(chunk)));
        let values = long[..4 * MIB].chunks(100_000).map(|it| Reply::Bulk(long.slice_ref(it)));
        let nested =
            (Reply::Array(vec![Reply::Array(values.collect())]), limits::COPIED_REPLY_BYTES);
        let value = Reply::Bulk(long.slice(..3 * MIB));
        let cases = [(whole, 0), (items, 0), (transaction, 0), (value, 0), nested];
        let many = (Reply::Array(medium.collect()), 2 * limits::COPIED_REPLY_BYTES);
        for (reply, most_copied) in cases.into_iter().chain([many]) {
            let mut expected = Vec::new();
            reply.encode(Protocol::Resp3, &mut expected);
            for (mut conversation, input) in
                [(Conversation::default(), PING.to_vec()), (framed(), request(5, PING))]
            {
                feed(&mut conversation, &input);
                assert!(conversation.is_long(&reply));
                let chunks = conversation.answer_in_chunks(Protocol::Resp3, reply.clone());
                assert_eq!(conversation.awaited(), 0);
                let copies = chunks.iter().filter(|it| !long.as_ptr_range().contains(&it.as_ptr()));
                assert!(copies.map(Bytes::len).sum::<usize>() < most_copied + 1000);
                let output = chunks.concat();
                let output = if conversation.is_text() { output } else { unframe(tag(5), &output) };
                assert!(output == expected);
            }
        }
    }

    #[test]
    fn long_push_reads_the_same_in_chunks() {
        let long = Bytes::from_iter((0..2 * limits::FRAME_BYTES).map(|at| (at % 251) as u8));
        for mut conversation in [Conversation::default(), framed()] {
            let mut expected = Vec::new();
            conversation.push(&long, &mut expected);
            assert!(conversation.push_in_chunks(&long).unwrap().concat() == expected);
        }
    }

    /// A command whose arguments have these lengths.
    fn command_of(lengths: &[usize]) -> Vec<u8> {
        let args = lengths.iter().map(|length| Reply::Bulk(vec![0_u8; *length].into()));
        let mut bytes = Vec::new();
        Reply::Array(args.collect()).encode(Protocol::Resp2, &mut bytes);
        bytes
    }

    /// Feeds `bytes` in many reads, and returns each request's argument lengths or refusal.
    fn outcomes(free_bytes: usize, conversation: &mut Conversation, bytes: &[u8]) -> Vec<String> {
        let mut outcomes = Vec::new();
        for chunk in bytes.chunks(limits::READ_SCRATCH_BYTES) {
            let (flow, requests, _) = feed_within(Some(free_bytes), conversation, chunk);
            assert_eq!(flow, Flow::Open);
            for position in 0..requests.len() {
                outcomes.push(match requests.get(position).unwrap().1 {
                    Request::Command(args) | Request::InSession(_, args) => {
                        format!("{:?}", args.iter().map(<[u8]>::len).collect::<Vec<_>>())
                    }
                    Request::Refused(error) | Request::Malformed(error) => error.to_owned(),
                });
            }
        }
        outcomes
    }

    /// Checks that a command gets exactly one outcome, as text and in frames, and that the
    /// connection stays usable.
    fn check_outcome(free_bytes: usize, lengths: &[usize], refusal: Option<&str>) {
        let expected = refusal.map_or_else(|| format!("{lengths:?}"), str::to_owned);
        let (mut text, mut frames) = (command_of(lengths), Vec::new());
        encode_client_request(tag(1), None, &text, &mut frames);
        text.extend_from_slice(PING);
        frames.extend(request(2, PING));
        for (mut conversation, input) in [(Conversation::default(), text), (framed(), frames)] {
            assert_eq!(outcomes(free_bytes, &mut conversation, &input), [expected.as_str(), "[4]"]);
            assert_eq!(conversation.awaited(), 2);
            assert_eq!((conversation.held_bytes(), conversation.reserved_bytes()), (0, 0));
            if let Wire::Framed(framed) = &conversation.wire {
                assert_eq!(framed.tags, [tag(1), tag(2)]);
            }
        }
    }

    #[test]
    fn commands_are_limited_by_the_sizes_of_the_node() {
        check_outcome(usize::MAX, &[3, 17 * MIB], None);
        check_outcome(usize::MAX, &[3, 17 * MIB + 1], Some(SIZES.value_error().as_str()));
        check_outcome(usize::MAX, &[MIB, 17 * MIB], Some(SIZES.command_error().as_str()));
    }

    #[test]
    fn only_large_commands_need_the_budget() {
        check_outcome(0, &[3, limits::VALUE_BYTES], None);
        check_outcome(0, &[3, limits::VALUE_BYTES + 1], Some(OVER_LARGE_MEMORY));
        check_outcome(14 * MIB, &[MIB; 17], Some(OVER_LARGE_MEMORY));
    }

    #[test]
    fn large_command_waits_for_earlier_replies_and_reserves_only_after_the_login() {
        let mut conversation = Conversation::default();
        feed_within(None, &mut conversation, b"AUTH secret\r\n*1\r\n$9000000\r\n");
        assert_eq!((conversation.awaited(), conversation.reserved_bytes()), (1, 0));
        feed_within(Some(0), &mut conversation, b"x");
        assert!(!conversation.can_decode_more());
        conversation.answer(Protocol::Resp2, Reply::OK, &mut Vec::new());
        assert!(conversation.can_decode_more());
        // The reservation lasts even if the budget then shrinks.
        for free_bytes in [9_000_004, 0] {
            feed_within(Some(free_bytes), &mut conversation, b"x");
            assert_eq!((conversation.awaited(), conversation.reserved_bytes()), (0, 9_000_004));
        }
    }

    #[test]
    fn long_command_is_parked_without_a_copy() {
        let mark =
            SessionMark { session: SessionId(7), number: RequestSeq(2), awaited: RequestSeq(1) };
        let mut bytes = request(1, PING);
        encode_client_request(mark.tag(), Some(mark), &command_of(&[2 * MIB]), &mut bytes);
        let (_, mut requests, _) = feed(&mut framed(), &bytes);
        let address = |requests: &Requests, position: usize| match requests.get(position) {
            Some((_, Request::InSession(it, args))) if it == mark => args.encoded().as_ptr(),
            _ => panic!("expected the session's command"),
        };
        let before = address(&requests, 1);
        let rest = requests.split_off_excess(1);
        assert_eq!((address(&rest, 0), rest.bytes()), (before, 2 * MIB + 4));
    }

    #[test]
    fn continued_command_repeats_its_tag_and_ends_in_its_last_frame() {
        for (cut, sequence, expected) in
            [(9, 1, Flow::Open), (9, 2, Flow::Violated), (PING.len(), 1, Flow::Ended)]
        {
            let mut bytes = Vec::new();
            encode_frame(FrameKind::ClientRequest, FLAG_CONTINUES, &mut bytes, |out| {
                tag(1).encode(out);
                out.extend_from_slice(&PING[..cut]);
            });
            bytes.extend(request(sequence, &PING[cut..]));
            let (flow, requests, _) = feed(&mut framed(), &bytes);
            assert_eq!(flow, expected);
            let has_command = matches!(requests.get(0), Some((_, Request::Command(_))));
            assert_eq!(has_command, flow == Flow::Open);
        }
    }

    #[test]
    fn http_body_needs_the_budget_and_its_progress_shows() {
        let put =
            |length: usize| format!("PUT /kv/k?raw HTTP/1.1\r\nContent-Length: {length}\r\n\r\n");
        for (length, status) in [(17 * MIB, b"HTTP/1.1 503"), (26 * MIB, b"HTTP/1.1 413")] {
            let conversation = &mut Conversation::over_http();
            let (flow, _, output) = feed_within(Some(MIB), conversation, put(length).as_bytes());
            assert!(flow == Flow::Ended && output.starts_with(status));
        }
        let mut conversation = Conversation::over_http();
        feed(&mut conversation, put(17 * MIB).as_bytes());
        conversation.answer(Protocol::Resp2, Reply::Simple("PONG"), &mut Vec::new());
        assert_eq!(conversation.reserved_bytes(), 17 * MIB);
        let (body, before) = (vec![0_u8; 17 * MIB], conversation.http().unwrap().incomplete());
        assert!(outcomes(0, &mut conversation, &body[..MIB]).is_empty());
        assert_ne!(conversation.http().unwrap().incomplete(), before);
        assert_eq!(outcomes(0, &mut conversation, &body[MIB..]), ["[3, 1, 17825792, 3]"]);
        assert_eq!(conversation.reserved_bytes(), 0);
    }

    #[test]
    fn long_json_response_of_etcd_is_not_joined() {
        use raftkv_etcd::messages::{Event, KeyValue, Page, WatchResponse};
        use raftkv_etcd::{Message as _, Push};

        let kv = KeyValue { key: "k".into(), value: vec![0; MIB / 2].into(), ..Default::default() };
        let start = |path: &str, body: &str| {
            let mut conversation = Conversation::over_http();
            let length = body.len();
            let request = format!("POST {path} HTTP/1.1\r\nContent-Length: {length}\r\n\r\n{body}");
            feed(&mut conversation, request.as_bytes());
            conversation
        };
        let check = |chunks: Vec<Bytes>| {
            assert!(chunks.iter().all(|chunk| chunk.len() < MIB));
            String::from_utf8(chunks.concat()).unwrap()
        };

        let mut conversation = start("/v3/kv/range", r#"{"key":"AA==","range_end":"AA=="}"#);
        let page = Page { revision: 1, kvs: vec![kv.clone()], count: 1, next: "k".into() };
        for _ in 0..10 {
            let reply = Reply::Bulk(page.encode_to_vec().into());
            conversation.answer(Protocol::Resp2, reply, &mut Vec::new());
            feed(&mut conversation, b"");
        }
        assert!(conversation.is_long(&Reply::Bulk(Bytes::new())));
        let text = check(conversation.answer_in_chunks(Protocol::Resp2, Reply::Bulk(Bytes::new())));
        let (head, body) = text.split_once("\r\n\r\n").unwrap();
        assert!(head.ends_with(&format!("Content-Length: {}", body.len())));
        assert_eq!(serde_json::from_str::<serde_json::Value>(body).unwrap()["count"], "10");

        let mut conversation = start("/v3/watch", r#"{"create_request":{"key":"aw=="}}"#);
        let push = |push: Push, events: Vec<Event>| {
            let message = WatchResponse { events, ..Default::default() }.encode_to_vec().into();
            let items = vec![Reply::Integer(1), Reply::Integer(push as i64), Reply::Bulk(message)];
            Bytes::from(Reply::Array(items).into_chunks(Protocol::Resp2).concat())
        };
        conversation.answer(Protocol::Resp2, Reply::Bulk(Bytes::new()), &mut Vec::new());
        let part = push(Push::Part, vec![Event { kv: Some(kv), ..Default::default() }]);
        (0..10).for_each(|_| conversation.push(&part, &mut Vec::new()));
        let text = check(conversation.push_in_chunks(&push(Push::Response, vec![])).unwrap());
        let (size, body) = text.split_once("\r\n\r\n").unwrap().1.split_once("\r\n").unwrap();
        assert_eq!(usize::from_str_radix(size, 16).unwrap() + 2, body.len());
        assert_eq!(body.matches(r#""kv""#).count(), 10);
    }

    #[test]
    fn large_http_value_is_not_copied_when_raw_and_not_escaped_in_json() {
        let value = Bytes::from(vec![0_u8; limits::VALUE_BYTES + 1]);
        let get = |target: &str| {
            let mut conversation = Conversation::over_http();
            feed(&mut conversation, format!("GET {target} HTTP/1.1\r\n\r\n").as_bytes());
            let mut item = vec![Reply::Integer(1); 5];
            item.push(Reply::Bulk(value.clone()));
            conversation.answer_in_chunks(Protocol::Resp2, Reply::Array(vec![Reply::Array(item)]))
        };
        assert_eq!(get("/kv/k?raw")[1].as_ptr_range(), value.as_ptr_range());
        assert!(get("/kv/k")[1].starts_with(br#"{"key":1,"value_base64":"AAAA"#));
    }

    /// The one reply in `frames`.
    fn unframe(expected: ClientTag, frames: &[u8]) -> Vec<u8> {
        let (mut decoder, mut reply, mut has_more) = (FrameDecoder::new(), Vec::new(), true);
        let mut input = &[&PREFACE, frames].concat()[..];
        while let Some(frame) = decoder.decode(&mut input).unwrap() {
            let (tag, chunk) = ClientTag::decode(frame.payload).unwrap();
            assert_eq!((frame.kind, tag, has_more), (FrameKind::ClientReply, expected, true));
            has_more = frame.flags == raftkv_proto::frame::FLAG_MORE;
            reply.extend_from_slice(chunk);
        }
        assert!(!has_more && decoder.pending_bytes() == 0);
        reply
    }

    /// `CLIENT REPLY OFF` on a framed connection must not crash the server.
    #[test]
    fn suppressed_framed_reply_consumes_its_tag() {
        let mut conversation = framed();
        let (_, requests, _) =
            feed(&mut conversation, &[request(1, PING), request(2, PING)].concat());
        assert_eq!(requests.len(), 2);
        let (mut output, mut expected) = (Vec::new(), Vec::new());
        let silence = Reply::Encoded(bytes::Bytes::new());
        conversation.answer(Protocol::Resp2, silence.clone(), &mut output);
        assert_eq!((output.len(), conversation.awaited()), (0, 1));
        conversation.answer(Protocol::Resp2, Reply::Integer(4), &mut output);
        encode_client_reply(tag(2), &mut expected, |out| out.extend_from_slice(b":4\r\n"));
        assert_eq!(output, expected);
    }

    #[test]
    fn framed_session_command_carries_its_mark_and_its_reply_the_tag() {
        let mark =
            SessionMark { session: SessionId(7), number: RequestSeq(3), awaited: RequestSeq(2) };
        let framed_as = |flags: u8, mark: SessionMark| {
            let mut bytes = Vec::new();
            encode_frame(FrameKind::ClientRequest, flags, &mut bytes, |out| {
                mark.encode(out);
                out.extend_from_slice(PING);
            });
            bytes
        };
        let mut conversation = framed();
        let (flow, requests, _) = feed(&mut conversation, &framed_as(FLAG_IN_SESSION, mark));
        assert_eq!(flow, Flow::Open);
        assert!(matches!(requests.get(0), Some((_, Request::InSession(it, _))) if it == mark));
        let (mut output, mut expected) = (Vec::new(), Vec::new());
        conversation.answer(Protocol::Resp2, Reply::Integer(4), &mut output);
        encode_client_reply(mark.tag(), &mut expected, |out| out.extend_from_slice(b":4\r\n"));
        assert_eq!(output, expected);
        // An unknown flag, and session marks with a zero ID or sequence number.
        let nameless = SessionMark { session: SessionId::ZERO, ..mark };
        let numberless = SessionMark { number: RequestSeq::ZERO, ..mark };
        for bytes in [
            framed_as(FLAG_CONTINUES << 1, mark),
            framed_as(FLAG_IN_SESSION, nameless),
            framed_as(FLAG_IN_SESSION, numberless),
        ] {
            let (flow, requests, _) = feed(&mut framed(), &bytes);
            assert_eq!((flow, requests.len()), (Flow::Violated, 0));
        }
    }

    #[test]
    fn framed_payload_that_is_not_one_command_is_refused_and_ends() {
        for payload in [[PING, PING].concat(), b"*1\r\n$4\r\nPI".to_vec(), b"*1\r\n:".to_vec()] {
            let mut conversation = framed();
            let bytes = [request(1, &payload), request(2, PING)].concat();
            let (flow, requests, _) = feed(&mut conversation, &bytes);
            assert_eq!(flow, Flow::Ended);
            assert_eq!(requests.len(), 1, "neither it nor later commands are run");
            assert!(matches!(requests.get(0), Some((_, Request::Malformed(_)))));
            assert_eq!(conversation.awaited(), 1);
        }
    }

    #[test]
    fn framing_violations_do_not_reach_the_node() {
        let other = Hello { cluster: "other".to_owned(), ..Hello::client() };
        let misaddressed = Hello { receiver: ServerId(2), ..Hello::client() };
        let peer = Hello { role: Role::Peer, ..Hello::client() };
        for bytes in [hello(&other), hello(&misaddressed), hello(&peer)] {
            let (flow, requests, output) = feed(&mut Conversation::default(), &bytes);
            assert_eq!((flow, requests.len()), (Flow::Violated, 0));
            assert!(output.len() > PREFACE.len(), "the refusal has a reason");
        }
        let unannounced = [PREFACE.to_vec(), request(1, PING)].concat();
        let (flow, requests, _) = feed(&mut Conversation::default(), &unannounced);
        assert_eq!((flow, requests.len()), (Flow::Violated, 0));

        let mut bad = request(1, PING);
        *bad.last_mut().unwrap() ^= 1;
        let (flow, requests, _) = feed(&mut framed(), &bad);
        assert_eq!((flow, requests.len()), (Flow::Violated, 0));
    }
}
