//! One gRPC connection, with its calls.
//!
//! The library `h2` speaks HTTP/2 over a [`Pipe`] in memory, which this file fills and empties, so
//! nothing waits and no runtime is needed. A stream's waker only puts its number on a list. Idle
//! streams therefore cost no time.
//!
//! The node keeps one login and one read mode for a connection. Commands are passed to it in the order
//! in which the calls made them, and one with other settings waits until the earlier ones are answered.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use h2::server::{Builder, Handshake, SendResponse};
use h2::{Reason, RecvStream, SendStream};
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response};
use percent_encoding::{CONTROLS, utf8_percent_encode};
use raftkv_base::limits;
use raftkv_etcd::messages::ResponseHeader;
use raftkv_etcd::{Call, Code, Command, Format, Method, Status, token_of};
use raftkv_node::{HttpContext, HttpCredentials};
use raftkv_proto::reply::Reply;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::filter::Filter;
use super::{UNCHECKED_BYTES, context_of, decode_pushes, identity, outcome_of, submit};
use crate::conversation::Inbox;

/// A message starts with a flag for compression and its length.
const PREFIX_BYTES: usize = 5;

/// The bytes that HTTP/2 has yet to read, and those that it has written.
#[derive(Clone, Default, Debug)]
struct Pipe(Rc<RefCell<(BytesMut, Vec<u8>)>>);

impl AsyncRead for Pipe {
    fn poll_read(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let input = &mut self.0.borrow_mut().0;
        if input.is_empty() {
            return Poll::Pending;
        }
        let count = input.len().min(buffer.remaining());
        buffer.put_slice(&input[..count]);
        input.advance(count);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Pipe {
    fn poll_write(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.0.borrow_mut().1.extend_from_slice(bytes);
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// The numbers of the streams that can make progress. A waker must be safe to share between threads.
#[derive(Clone, Default, Debug)]
struct Woken(Arc<Mutex<Vec<u64>>>);

impl Woken {
    fn with<T>(&self, change: impl FnOnce(&mut Vec<u64>) -> T) -> T {
        change(&mut self.0.lock().expect("a panic ends the process"))
    }
}

struct StreamWaker(Woken, u64);

impl Wake for StreamWaker {
    fn wake(self: Arc<Self>) {
        self.0.with(|numbers| numbers.push(self.1));
    }
}

#[derive(Debug)]
enum Transport {
    Starting(Handshake<Pipe>),
    Serving(h2::server::Connection<Pipe, Bytes>),
    Closed,
}

/// The sending half of a stream.
#[derive(Debug)]
enum Sender {
    Unanswered(SendResponse<Bytes>),
    Answering(SendStream<Bytes>),
    /// It has been finished or reset.
    Ended,
}

fn head() -> Response<()> {
    let mut head = Response::new(());
    head.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    head
}

impl Sender {
    /// Ends the stream with its status. An error means that the client has reset it.
    fn finish(&mut self, outcome: &Result<(), Status>) -> Result<(), h2::Error> {
        const STATUS: HeaderName = HeaderName::from_static("grpc-status");
        let mut trailers = HeaderMap::with_capacity(2);
        match outcome {
            Ok(()) => _ = trailers.insert(STATUS, HeaderValue::from_static("0")),
            Err(Status { code, message }) => {
                let text = utf8_percent_encode(message, const { &CONTROLS.add(b'%') }).to_string();
                trailers.insert(STATUS, (*code as u16).into());
                trailers.insert("grpc-message", text.try_into().expect("it is printable"));
            }
        }
        match std::mem::replace(self, Sender::Ended) {
            Sender::Unanswered(mut sender) => {
                let mut head = head();
                head.headers_mut().extend(trailers);
                sender.send_response(head, true).map(drop)
            }
            Sender::Answering(mut sender) => sender.send_trailers(trailers),
            Sender::Ended => Ok(()),
        }
    }
}

#[derive(Debug)]
struct Stream {
    call: Call,
    credentials: Option<HttpCredentials>,
    waker: Waker,
    /// `None` after the client's last message.
    receiver: Option<RecvStream>,
    input: BytesMut,
    has_tried_login: bool,
    sender: Sender,
    /// What the client's window has no space for yet, and its size.
    output: VecDeque<Bytes>,
    output_bytes: usize,
    /// Its part of the connection's held bytes.
    held_bytes: usize,
}

impl Stream {
    /// Passes the next message to the call, if that wants one. Returns whether it has.
    fn receive(&mut self, context: &mut Context<'_>, is_logged_in: bool) -> Result<bool, Status> {
        while self.call.wants_input()
            && let Some(receiver) = &mut self.receiver
        {
            if let Some(&[is_compressed, length @ ..]) = self.input.first_chunk::<PREFIX_BYTES>() {
                let (length, most) =
                    (u32::from_be_bytes(length) as usize, limits::ETCD_MESSAGE_BYTES);
                if is_compressed != 0 {
                    return Err(Status::new(
                        Code::Unimplemented,
                        "raftkv does not accept compressed messages",
                    ));
                } else if length > most {
                    let message =
                        format!("grpc: received message larger than max ({length} vs. {most})");
                    return Err(Status::new(Code::ResourceExhausted, message));
                } else if self.input.len() >= PREFIX_BYTES + length {
                    self.call.receive(
                        self.input.split_to(PREFIX_BYTES + length).freeze().slice(PREFIX_BYTES..),
                    );
                    return Ok(true);
                } else if length > UNCHECKED_BYTES && !is_logged_in && !self.has_tried_login {
                    self.has_tried_login = true;
                    self.call.log_in();
                }
            }
            match receiver.poll_data(context) {
                Poll::Pending => break,
                Poll::Ready(Some(Ok(data))) => {
                    self.input.extend_from_slice(&data);
                    receiver
                        .flow_control()
                        .release_capacity(data.len())
                        .or(Err(Status::CANCELED))?;
                }
                Poll::Ready(Some(Err(_))) => return Err(Status::CANCELED),
                Poll::Ready(None) => {
                    self.receiver = None;
                    self.call.end_input();
                }
            }
        }
        Ok(false)
    }

    /// Sends as much as the client's window allows, and the status after the last response.
    fn send(&mut self, context: &mut Context<'_>) -> Result<(), h2::Error> {
        // Short responses are copied, so that they share a frame with their prefixes and each other.
        let mut copied = BytesMut::new();
        while let Some(chunks) = self.call.take_response() {
            let length: usize = chunks.iter().map(Bytes::len).sum();
            let is_short = length <= UNCHECKED_BYTES;
            copied.reserve(PREFIX_BYTES + if is_short { length } else { 0 });
            copied.put_u8(0);
            copied.put_u32(u32::try_from(length).or(Err(Reason::INTERNAL_ERROR))?);
            if is_short {
                chunks.iter().for_each(|chunk| copied.put_slice(chunk));
            } else {
                self.output.push_back(std::mem::take(&mut copied).freeze());
                self.output.extend(chunks.into_iter().filter(|chunk| !chunk.is_empty()));
            }
            self.output_bytes += PREFIX_BYTES + length;
        }
        self.output.extend((!copied.is_empty()).then(|| copied.freeze()));
        if let Sender::Unanswered(sender) = &mut self.sender
            && self.output_bytes > 0
        {
            self.sender = Sender::Answering(sender.send_response(head(), false)?);
        }
        while let (Sender::Answering(sender), Some(chunk)) =
            (&mut self.sender, self.output.front_mut())
        {
            sender.reserve_capacity(chunk.len());
            if sender.capacity() == 0 {
                match sender.poll_capacity(context) {
                    Poll::Pending => return Ok(()),
                    Poll::Ready(capacity) => _ = capacity.ok_or(Reason::CANCEL)??,
                }
                continue;
            }
            let part = chunk.split_to(chunk.len().min(sender.capacity()));
            self.output.pop_front_if(|chunk| chunk.is_empty());
            self.output_bytes -= part.len();
            sender.send_data(part, false)?;
        }
        self.call.outcome().map_or(Ok(()), |outcome| self.sender.finish(outcome))
    }

    /// Ends the client's side of the call.
    fn abort(&mut self, status: Status) {
        // No status can follow a part of a message. Go's client resumes a watch after this reason.
        if let Sender::Answering(sender) = &mut self.sender
            && !self.output.is_empty()
        {
            sender.send_reset(Reason::INTERNAL_ERROR);
        }
        // This fails only for a stream that has been reset.
        let _ = self.sender.finish(&Err(status));
        (self.receiver, self.input, self.output, self.output_bytes) = Default::default();
        self.call.cancel();
    }

    /// Moves messages in both directions. Returns the call's next command, if it has made one.
    fn advance(&mut self, identity: &ResponseHeader, is_logged_in: bool) -> Option<Command> {
        let waker = self.waker.clone();
        let (context, mut command) = (&mut Context::from_waker(&waker), None);
        loop {
            // The call may take the message that it has been holding, which makes space for the next.
            command = self.call.advance(identity).or(command);
            match self.receive(context, is_logged_in) {
                Ok(true) => {}
                Ok(false) => break,
                Err(status) => self.abort(status),
            }
        }
        command = self.call.advance(identity).or(command);
        let is_open = !matches!(self.sender, Sender::Ended);
        if is_open && (self.send(context).is_err() || self.is_reset(context)) {
            self.abort(Status::CANCELED);
        }
        self.call.set_congested(self.output_bytes > limits::ETCD_STREAM_BYTES);
        self.call.advance(identity).or(command)
    }

    fn is_reset(&mut self, context: &mut Context<'_>) -> bool {
        match &mut self.sender {
            Sender::Unanswered(sender) => sender.poll_reset(context).is_ready(),
            Sender::Answering(sender) => sender.poll_reset(context).is_ready(),
            Sender::Ended => false,
        }
    }
}

/// The state of one connection.
#[derive(Debug)]
pub(in crate::http) struct Connection {
    filter: Filter,
    pipe: Pipe,
    transport: Transport,
    streams: BTreeMap<u64, Box<Stream>>,
    accepted: u64,
    woken: Woken,
    /// The commands that the node has not been given yet, and the streams of those that it has.
    waiting: VecDeque<(u64, Command, HttpContext)>,
    awaited: VecDeque<u64>,
    context: HttpContext,
    pub(in crate::http) identity: ResponseHeader,
    is_logged_in: bool,
    is_draining: bool,
    held_bytes: usize,
}

impl Connection {
    /// What a client sends first, as far as it differs from HTTP/1.
    pub(in crate::http) const PREFACE: &[u8] = b"PRI * HTTP/2";

    pub(in crate::http) fn new() -> Connection {
        let pipe = Pipe::default();
        // A client can send and cancel many calls between two reads. `accept` bounds the work of that.
        let handshake = Builder::new()
            .max_concurrent_streams(limits::ETCD_STREAMS as u32)
            .max_header_list_size(raftkv_proto::http::HEAD_BYTES as u32)
            .initial_window_size(limits::ETCD_MESSAGE_BYTES as u32)
            .initial_connection_window_size(4 * limits::ETCD_MESSAGE_BYTES as u32)
            .max_pending_accept_reset_streams(limits::ETCD_STREAMS)
            .max_local_error_reset_streams(None)
            .handshake(pipe.clone());
        Connection {
            filter: Filter::new(),
            pipe,
            transport: Transport::Starting(handshake),
            streams: BTreeMap::new(),
            accepted: 0,
            woken: Woken::default(),
            waiting: VecDeque::new(),
            awaited: VecDeque::new(),
            context: HttpContext::default(),
            identity: ResponseHeader::default(),
            is_logged_in: false,
            is_draining: false,
            held_bytes: 0,
        }
    }

    pub(in crate::http) fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    pub(in crate::http) fn is_closed(&self) -> bool {
        matches!(self.transport, Transport::Closed)
            && self.waiting.is_empty()
            && self.awaited.is_empty()
    }

    /// Whether [`Connection::receive`] would pass a command to the node.
    pub(in crate::http) fn has_command(&self) -> bool {
        let next = self.waiting.front();
        next.is_some_and(|(.., context)| self.awaited.is_empty() || *context == self.context)
    }

    /// Handles the client's next bytes. Returns the number of commands that it has passed to the node.
    pub(in crate::http) fn receive(
        &mut self,
        bytes: &[u8],
        inbox: &mut Inbox<'_>,
        out: &mut Vec<u8>,
    ) -> u32 {
        (self.identity, self.is_logged_in) = (identity(inbox), inbox.free_bytes.is_some());
        if let Transport::Serving(connection) = &mut self.transport
            && inbox.policy.is_closing
            && !std::mem::replace(&mut self.is_draining, true)
        {
            connection.graceful_shutdown();
        }
        if !matches!(self.transport, Transport::Closed) {
            self.filter.pass(bytes, &mut self.pipe.0.borrow_mut().0);
        }
        self.drive(out);
        let mut count = 0;
        while self.has_command()
            && let Some((number, command, context)) = self.waiting.pop_front()
        {
            self.held_bytes -= command.argument.len();
            submit(&command, (count == 0).then(|| context.clone()), inbox);
            self.awaited.push_back(number);
            (self.context, count) = (context, count + 1);
        }
        count
    }

    pub(in crate::http) fn answer(&mut self, reply: &Reply, out: &mut Vec<u8>) {
        let number = self.awaited.pop_front().expect("the node answers each command once");
        self.streams
            .get_mut(&number)
            .expect("a call awaits its reply")
            .call
            .answer(outcome_of(reply));
        self.advance(number);
        self.drive(out);
    }

    pub(in crate::http) fn push(&mut self, messages: &[u8], out: &mut Vec<u8>) {
        let mut pushes = decode_pushes(messages).peekable();
        while let Some((number, push, message)) = pushes.next() {
            self.streams.entry(number).and_modify(|stream| stream.call.push(push, message));
            if pushes.peek().is_none_or(|(next, ..)| *next != number) {
                self.advance(number);
            }
        }
        self.drive(out);
    }

    /// Ends all calls with a status that leaves their outcome open, and then the connection. The client
    /// repeats the calls that this node has not read on another one.
    pub(in crate::http) fn close(&mut self, out: &mut Vec<u8>) {
        self.streams.values_mut().for_each(|stream| stream.abort(Status::TIMED_OUT));
        self.drive(out);
        if let Transport::Serving(connection) = &mut self.transport {
            connection.abrupt_shutdown(Reason::NO_ERROR);
        }
        self.drive(out);
    }

    /// Runs HTTP/2 and the streams that it wakes, until neither has anything to do.
    fn drive(&mut self, out: &mut Vec<u8>) {
        let context = &mut Context::from_waker(Waker::noop());
        loop {
            let has_failed = match &mut self.transport {
                Transport::Starting(handshake) => match Pin::new(handshake).poll(context) {
                    Poll::Ready(Ok(connection)) => {
                        self.transport = Transport::Serving(connection);
                        continue;
                    }
                    started => started.is_ready(),
                },
                Transport::Serving(connection) => match connection.poll_accept(context) {
                    Poll::Ready(Some(Ok((request, sender)))) => {
                        self.accept(request, sender);
                        continue;
                    }
                    accepted => accepted.is_ready(),
                },
                Transport::Closed => false,
            };
            if has_failed {
                self.transport = Transport::Closed;
                self.streams.values_mut().for_each(|stream| stream.abort(Status::CANCELED));
                self.woken.with(|numbers| numbers.extend(self.streams.keys()));
            }
            let woken = self.woken.with(std::mem::take);
            if woken.is_empty() {
                break;
            }
            woken.into_iter().for_each(|number| self.advance(number));
        }
        let output = &mut self.pipe.0.borrow_mut().1;
        self.filter.answer_probe(output);
        out.append(output);
        output.shrink_to(UNCHECKED_BYTES);
    }

    fn accept(&mut self, request: Request<RecvStream>, mut sender: SendResponse<Bytes>) {
        let (head, receiver) = request.into_parts();
        let header = |name: &str| head.headers.get(name).map(HeaderValue::as_bytes);
        if !header("content-type").is_some_and(|it| it.starts_with(b"application/grpc")) {
            return sender.send_reset(Reason::HTTP_1_1_REQUIRED);
        } else if self.streams.len() >= limits::ETCD_STREAMS {
            // Calls that the client has cancelled count until their commands are answered.
            return sender.send_reset(Reason::REFUSED_STREAM);
        }
        let token =
            header("token").or_else(|| header(AUTHORIZATION.as_str())).filter(|it| !it.is_empty());
        let credentials = token.map(token_of).map(HttpCredentials::Token);
        let method = match Method::of_grpc_path(head.uri.path()) {
            Ok(method) => method,
            Err(status) => return drop(Sender::Unanswered(sender).finish(&Err(status))),
        };
        self.accepted += 1;
        let stream = Stream {
            call: Call::new(
                method,
                Format::Protobuf,
                self.accepted,
                header("hasleader") == Some(b"true"),
            ),
            credentials,
            waker: Arc::new(StreamWaker(self.woken.clone(), self.accepted)).into(),
            receiver: Some(receiver),
            input: BytesMut::new(),
            has_tried_login: false,
            sender: Sender::Unanswered(sender),
            output: VecDeque::new(),
            output_bytes: 0,
            held_bytes: 0,
        };
        self.streams.insert(self.accepted, Box::new(stream));
        self.advance(self.accepted);
    }

    /// Continues a stream, if it still exists, and forgets it once both its call and its output have ended.
    fn advance(&mut self, number: u64) {
        let Some(stream) = self.streams.get_mut(&number) else { return };
        if let Some(command) = stream.advance(&self.identity, self.is_logged_in) {
            let context = context_of(&command, stream.credentials.as_ref());
            self.held_bytes += command.argument.len();
            self.waiting.push_back((number, command, context));
        }
        self.held_bytes -= stream.held_bytes;
        stream.held_bytes = size_of::<Stream>()
            + stream.input.len()
            + stream.output_bytes
            + stream.call.held_bytes();
        match stream.call.outcome().is_some() && matches!(stream.sender, Sender::Ended) {
            true => _ = self.streams.remove(&number),
            false => self.held_bytes += stream.held_bytes,
        }
    }
}
