//! The HTTP API, without I/O. A request becomes one ordinary command, and its reply the response.
//!
//! A connection has one request in flight at a time, so credentials, consistency and database can
//! differ from one request to the next. Pipelined requests wait in the decoder.

mod batch;
mod guard;
mod json;
mod render;
mod response;
mod routes;
mod watch;

use super::conversation::{Flow, Inbox};
use crate::proto::http::{Decoder, Invalid, Request};
use crate::proto::reply::Reply;
pub(crate) use guard::Policy;
use render::Shape;
use response::{Framing, Response};
use routes::Call;

/// The state of one HTTP connection.
#[derive(Debug, Default)]
pub(crate) struct Session {
    decoder: Decoder,
    is_loopback: bool,
    framing: Framing,
    state: State,
    /// The decoder may hold a complete request.
    has_input: bool,
    /// The head of the request whose body is arriving has been accepted.
    is_admitted: bool,
    requests: u64,
}

#[derive(Debug, Default)]
enum State {
    #[default]
    Reading,
    /// The node checks the credentials before the body is read.
    Admitting,
    Executing(Shape),
    Streaming,
    Closed,
}

impl Session {
    pub fn new(is_loopback: bool) -> Session {
        Session { is_loopback, ..Session::default() }
    }

    pub fn held_bytes(&self) -> usize {
        self.decoder.held_bytes()
    }

    pub fn has_input(&self) -> bool {
        self.has_input && matches!(self.state, State::Reading)
    }

    pub fn is_closed(&self) -> bool {
        matches!(self.state, State::Closed)
    }

    /// The number of the request that the client has started to send, and whether its head is complete.
    pub fn incomplete(&self) -> Option<(u64, bool)> {
        let is_waiting =
            matches!(self.state, State::Reading) && !self.has_input && self.held_bytes() > 0;
        is_waiting.then_some((self.requests, self.is_admitted))
    }

    /// Handles at most one request; `awaited` counts the command that it becomes.
    pub fn receive(
        &mut self,
        bytes: &[u8],
        awaited: &mut u32,
        inbox: &mut Inbox<'_>,
        out: &mut Vec<u8>,
    ) -> Flow {
        if matches!(self.state, State::Streaming | State::Closed) {
            return Flow::Open;
        }
        assert_eq!(*awaited, 0, "the connection is not read while a request is in flight");
        self.decoder.push(bytes);
        self.has_input = false;
        match self.decoder.decode() {
            Err(invalid) => self.abort(invalid, out),
            Ok(Some(request)) => self.start(&request, inbox, out),
            Ok(None) if self.is_admitted => {}
            Ok(None) => self.admit(inbox, out),
        }
        *awaited += u32::from(matches!(self.state, State::Admitting | State::Executing(_)));
        if self.is_closed() { Flow::Ended } else { Flow::Open }
    }

    fn admit(&mut self, inbox: &mut Inbox<'_>, out: &mut Vec<u8>) {
        let Some(request) = self.decoder.partial() else { return };
        self.is_admitted = true;
        self.framing = Framing::of(request).closing();
        match guard::context(request) {
            Ok(context) => {
                Call::new(Shape::Ok, &[b"PING"]).submit(context, inbox);
                self.state = State::Admitting;
            }
            Err(response) => self.respond(&response, out),
        }
    }

    fn start(&mut self, request: &Request, inbox: &mut Inbox<'_>, out: &mut Vec<u8>) {
        self.requests += 1;
        self.is_admitted = false;
        self.has_input = self.held_bytes() > 0;
        self.framing = Framing::of(request);
        match routes::route(request, inbox.policy, self.is_loopback) {
            Ok((call, context)) => self.state = State::Executing(call.submit(context, inbox)),
            Err(response) => self.respond(&response, out),
        }
    }

    /// Writes the response for the reply to this connection's command.
    pub fn answer(&mut self, reply: &Reply, out: &mut Vec<u8>) {
        match (std::mem::take(&mut self.state), reply) {
            (State::Admitting, Reply::Error(error)) => {
                self.respond(&Response::from_error(error), out)
            }
            (State::Admitting, _) => {
                if self.decoder.partial().is_some_and(|request| {
                    !request.is_http_10 && request.lists("expect", "100-continue")
                }) {
                    out.extend_from_slice(b"HTTP/1.1 100 Continue\r\n\r\n");
                }
            }
            (State::Executing(Shape::Watch), Reply::Integer(revision)) => {
                watch::begin(self.framing, *revision, out);
                self.state = if self.framing.is_head { State::Closed } else { State::Streaming };
            }
            (State::Executing(shape), _) => self.respond(&shape.render(reply), out),
            (state, _) => self.state = state,
        }
    }

    /// Forwards a watch's messages as events.
    pub fn push(&mut self, messages: &[u8], out: &mut Vec<u8>) {
        if matches!(self.state, State::Streaming) && !watch::forward(self.framing, messages, out) {
            self.state = State::Closed;
        }
    }

    /// Ends the connection with an error.
    pub fn abort(&mut self, Invalid(status, code, message): Invalid, out: &mut Vec<u8>) {
        self.framing = Framing::default();
        self.decoder = Decoder::default();
        self.respond(&Response::error(status, code, message), out);
    }

    fn respond(&mut self, response: &Response, out: &mut Vec<u8>) {
        response.write(self.framing, out);
        self.state = if self.framing.keeps_alive { State::Reading } else { State::Closed };
    }
}
