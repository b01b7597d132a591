//! The HTTP API, without I/O. A request becomes one ordinary command, and its reply the response.
//!
//! A connection has one request in flight at a time, so credentials, consistency and database can
//! differ from one request to the next. Pipelined requests wait in the decoder.
//!
//! A write whose conditions no command can express takes two commands: it reads the key's revision,
//! then writes only if the key still has that revision. If it does not, the write starts over.
//!
//! The calls of etcd's API can take any number of commands; see [`etcd`]. A connection that starts with
//! the preface of HTTP/2 serves only those, as gRPC.

mod batch;
mod collections;
mod conditions;
mod coordination;
mod etcd;
mod guard;
mod json;
mod render;
mod response;
mod routes;
mod watch;

use conditions::Conditions;
use etcd::{Connection, Ending, Gateway};
pub use guard::Policy;
use raftkv_base::limits;
use raftkv_base::types::Term;
use raftkv_proto::http::{BODY_BYTES, Decoder, Invalid, Request};
use raftkv_proto::reply::{OVER_LARGE_MEMORY, Reply};
use render::Shape;
pub(super) use response::append;
use response::{Body, Framing, Response};
use routes::HttpCommand;

use super::conversation::{Flow, Inbox};

/// How often a two-step write may lose a race for its key before it gets a 503.
const WRITE_ATTEMPTS: u32 = 16;

/// The refusal of a large body that exceeds the budget.
pub(super) const NO_MEMORY: Invalid =
    Invalid(503, "overloaded", OVER_LARGE_MEMORY.split_at("OOM ".len()).1);

/// The state of one HTTP connection.
#[derive(Debug, Default)]
pub struct Session {
    decoder: Decoder,
    /// Whether a further request may follow, if the client wants that.
    pub(crate) keeps_alive: bool,
    pub(crate) has_lacked_memory: bool,
    framing: Framing,
    state: State,
    /// The decoder may hold a complete request.
    has_input: bool,
    /// The head of the request whose body is arriving has been accepted.
    is_admitted: bool,
    requests: u64,
    /// The conditions of the `GET` or `HEAD` in flight.
    read_conditions: Conditions,
    /// The two-step write in flight, and how many races it has lost.
    two_step_write: Option<Request>,
    lost_races: u32,
}

#[derive(Debug, Default)]
enum State {
    #[default]
    Reading,
    /// The node checks the credentials before the body is read.
    Admitting,
    Executing(Shape),
    /// A two-step write waits to submit its next command, with the revision that it has read.
    Resuming(Option<u64>),
    Streaming,
    Gateway(Box<Gateway>),
    Grpc(Box<Connection>),
    Closed,
}

impl Session {
    pub(crate) fn new() -> Session {
        Session { keeps_alive: true, ..Session::default() }
    }

    pub(crate) fn held_bytes(&self) -> usize {
        self.decoder.held_bytes()
            + match &self.state {
                State::Gateway(gateway) => gateway.held_bytes(),
                State::Grpc(connection) => connection.held_bytes(),
                _ => self.two_step_write.as_ref().map_or(0, Request::held_bytes),
            }
    }

    /// The size of the parts of a response that the next reply or push may complete.
    pub(crate) fn gathered_bytes(&self) -> usize {
        if let State::Gateway(gateway) = &self.state { gateway.held_bytes() } else { 0 }
    }

    /// The declared length of the body that is arriving or that a two-step write keeps, or 0 if
    /// every node accepts such a body.
    pub(crate) fn large_bytes(&self) -> usize {
        let kept = self.two_step_write.as_ref().map_or(0, |request| request.body.len());
        let bytes = kept + self.decoder.declared_bytes();
        if bytes > BODY_BYTES && !self.is_closed() { bytes } else { 0 }
    }

    pub fn has_input(&self) -> bool {
        match &self.state {
            State::Reading => self.has_input,
            State::Resuming(_) => true,
            State::Gateway(gateway) => gateway.has_command(),
            State::Grpc(connection) => connection.has_command(),
            _ => false,
        }
    }

    /// Whether it can have many commands in flight, and may stay idle for long.
    pub fn is_grpc(&self) -> bool {
        matches!(self.state, State::Grpc(_))
    }

    /// The client has closed its side. A call that waits for a lock then leaves its queue.
    pub(crate) fn end_input(&mut self, out: &mut Vec<u8>) {
        match &mut self.state {
            State::Gateway(gateway) => {
                gateway.cancel();
                append(self.advance_gateway(out), out);
            }
            _ => self.close(out),
        }
    }

    pub(crate) fn set_term(&mut self, term: Term) {
        match &mut self.state {
            State::Gateway(gateway) => gateway.identity.raft_term = term.0,
            State::Grpc(connection) => connection.identity.raft_term = term.0,
            _ => {}
        }
    }

    /// The node is closing the connection.
    pub(crate) fn close(&mut self, out: &mut Vec<u8>) {
        if let State::Grpc(connection) = &mut self.state {
            connection.close(out);
        }
    }

    /// Continues a call of the JSON gateway. Like [`Session::answer`], it returns a body that must follow.
    fn advance_gateway(&mut self, out: &mut Vec<u8>) -> Body {
        let State::Gateway(gateway) = &mut self.state else { return Body::new() };
        self.has_input = self.decoder.held_bytes() > 0;
        let mut body = Body::new();
        match gateway.advance(self.framing, &mut body) {
            Some(Ending::Response(response)) => return self.begin_response(response, out),
            Some(Ending::Streamed) if self.framing.keeps_alive && !self.framing.is_http_10 => {
                self.state = State::Reading
            }
            Some(Ending::Streamed) => self.state = State::Closed,
            None => {}
        }
        body
    }

    /// Whether the request in flight may be waiting for a lock.
    pub fn awaits_lock(&self) -> bool {
        use coordination::Answer::Acquired;
        matches!(self.state, State::Executing(Shape::Coordination(Acquired(_))))
    }

    pub fn is_closed(&self) -> bool {
        match &self.state {
            State::Grpc(connection) => connection.is_closed(),
            state => matches!(state, State::Closed),
        }
    }

    /// The number of the partly received request and, once its head is complete, how many times
    /// [`limits::HTTP_PROGRESS_BYTES`] of its body have arrived.
    pub fn incomplete(&self) -> Option<(u64, Option<usize>)> {
        let is_waiting =
            matches!(self.state, State::Reading) && !self.has_input && self.held_bytes() > 0;
        let progress = self.decoder.partial().map(|it| it.body.len() / limits::HTTP_PROGRESS_BYTES);
        is_waiting.then_some((self.requests, progress))
    }

    /// Handles at most one request; `awaited` counts the command that it becomes.
    pub(crate) fn receive(
        &mut self,
        bytes: &[u8],
        awaited: &mut u32,
        inbox: &mut Inbox<'_>,
        out: &mut Vec<u8>,
    ) -> Flow {
        match &mut self.state {
            State::Streaming | State::Closed => return Flow::Open,
            State::Grpc(connection) => {
                *awaited += connection.receive(bytes, inbox, out);
                return if connection.is_closed() { Flow::Ended } else { Flow::Open };
            }
            _ => {}
        }
        assert_eq!(*awaited, 0, "the connection is not read while a request is in flight");
        self.decoder.sizes = inbox.sizes;
        self.decoder.push(bytes);
        self.has_input = false;
        if let State::Resuming(observed) = self.state {
            let request = self.two_step_write.take().expect("only a two-step write resumes");
            self.execute(request, observed, inbox, out);
        } else if !matches!(self.state, State::Gateway(_)) {
            match self.decoder.decode() {
                Err(_)
                    if self.requests == 0
                        && self.decoder.unread().starts_with(Connection::PREFACE) =>
                {
                    self.state = State::Grpc(Box::new(Connection::new()));
                    let decoder = std::mem::take(&mut self.decoder);
                    return self.receive(decoder.unread(), awaited, inbox, out);
                }
                Err(invalid) => self.abort(invalid, out),
                Ok(Some(request)) => self.start(request, inbox, out),
                Ok(None) if self.is_admitted => {}
                // A client that waits for `100 Continue` then does not send its body.
                Ok(None) if inbox.lacks_memory(self.large_bytes()) => self.abort(NO_MEMORY, out),
                Ok(None) => self.admit(inbox, out),
            }
        }
        *awaited += u32::from(match &mut self.state {
            State::Gateway(gateway) => gateway.submit(inbox),
            state => matches!(state, State::Admitting | State::Executing(_)),
        });
        if self.is_closed() { Flow::Ended } else { Flow::Open }
    }

    fn admit(&mut self, inbox: &mut Inbox<'_>, out: &mut Vec<u8>) {
        let Some(request) = self.decoder.partial() else { return };
        self.is_admitted = true;
        self.framing = Framing::of(request).closing();
        // A short request is not worth a check, and `Authenticate` has its credentials in the body.
        let admission = Gateway::admission(request);
        let is_short = self.decoder.declared_bytes() <= etcd::UNCHECKED_BYTES;
        if admission.is_some() && is_short && !request.lists("expect", "100-continue") {
            self.is_admitted = false;
            return;
        }
        match admission.unwrap_or_else(|| guard::context(request)) {
            Ok(context) => {
                HttpCommand::new(Shape::Ok, &[b"PING"]).submit(context, inbox);
                self.state = State::Admitting;
            }
            Err(response) => self.respond(response, out),
        }
    }

    fn start(&mut self, request: Request, inbox: &mut Inbox<'_>, out: &mut Vec<u8>) {
        self.requests += 1;
        self.is_admitted = false;
        self.lost_races = 0;
        self.framing = Framing::of(&request);
        if inbox.policy.is_closing || !self.keeps_alive {
            self.framing = self.framing.closing();
        }
        match Gateway::start(&request, self.requests, inbox) {
            None => self.execute(request, None, inbox, out),
            Some(Ok(gateway)) => {
                self.state = State::Gateway(gateway);
                append(self.advance_gateway(out), out);
            }
            Some(Err(response)) => {
                self.has_input = self.decoder.held_bytes() > 0;
                self.respond(response, out);
            }
        }
    }

    fn execute(
        &mut self,
        request: Request,
        observed: Option<u64>,
        inbox: &mut Inbox<'_>,
        out: &mut Vec<u8>,
    ) {
        self.has_input = self.decoder.held_bytes() > 0;
        let conditions = match Conditions::of(&request) {
            Ok(conditions) => conditions,
            Err(response) => return self.respond(response, out),
        };
        let routed = routes::route(&request, &conditions, observed, inbox.policy, inbox.sizes);
        // Only a write whose conditions were checked in the first step can lose a race.
        let may_restart = observed.is_some() && !conditions.is_empty();
        if matches!(request.method(), b"GET" | b"HEAD") {
            self.read_conditions = conditions;
        }
        match routed {
            // A longer body has reserved its memory.
            Ok((command, _))
                if request.body.len() <= BODY_BYTES && inbox.lacks_memory_for(command.args()) =>
            {
                self.has_lacked_memory = true;
                self.respond(Response::from_error(OVER_LARGE_MEMORY), out);
            }
            Ok((command, context)) => {
                if may_restart || command.shape.is_first_step() {
                    self.two_step_write = Some(request);
                }
                self.state = State::Executing(command.submit(context, inbox));
            }
            Err(response) => self.respond(response, out),
        }
    }

    /// Writes the response for the reply to this connection's command. A body that may be long is
    /// returned instead, and must follow.
    pub(crate) fn answer(&mut self, reply: &Reply, out: &mut Vec<u8>) -> Body {
        match (std::mem::take(&mut self.state), reply) {
            (State::Grpc(mut connection), _) => {
                connection.answer(reply, out);
                self.state = State::Grpc(connection);
            }
            (State::Gateway(mut gateway), _) => {
                gateway.answer(reply);
                self.state = State::Gateway(gateway);
                return self.advance_gateway(out);
            }
            (State::Admitting, Reply::Error(error)) => {
                let refusal =
                    self.decoder.partial().and_then(|request| Gateway::refusal(request, error));
                self.respond(refusal.unwrap_or_else(|| Response::from_error(error)), out)
            }
            (State::Admitting, _) => {
                if self.decoder.partial().is_some_and(|request| {
                    !request.is_http_10 && request.lists("expect", "100-continue")
                }) {
                    out.extend_from_slice(b"HTTP/1.1 100 Continue\r\n\r\n");
                }
            }
            (State::Executing(Shape::Watch), Reply::Integer(revision)) => {
                if let Some(response) = self.read_conditions.check_read(None) {
                    // Closing the connection ends the watch.
                    self.framing = self.framing.closing();
                    return self.begin_response(response, out);
                }
                watch::begin(self.framing, *revision, out);
                self.state = if self.framing.is_head { State::Closed } else { State::Streaming };
            }
            (State::Executing(Shape::Revision), Reply::Array(items)) => {
                self.state = State::Resuming(Some(render::revision(items)));
            }
            (State::Executing(Shape::IsLock), _)
                if let Some(is_lock) = coordination::is_lock(reply) =>
            {
                self.state = State::Resuming(Some(is_lock.into()));
            }
            (State::Executing(shape), _) => match shape.render(reply) {
                response if response.status == 412 && self.two_step_write.is_some() => {
                    self.restart_write(out)
                }
                response => return self.begin_response(response, out),
            },
            (state, _) => self.state = state,
        }
        Body::new()
    }

    fn restart_write(&mut self, out: &mut Vec<u8>) {
        self.lost_races += 1;
        self.state = State::Resuming(None);
        if self.lost_races == WRITE_ATTEMPTS {
            let message =
                "the key changes too often to check these conditions; nothing was changed";
            self.respond(Response::error(503, "unavailable", message), out);
        }
    }

    /// Forwards a watch's messages as events. Like [`Session::answer`], it returns a body that must follow.
    pub(crate) fn push(&mut self, messages: &[u8], out: &mut Vec<u8>) -> Body {
        match &mut self.state {
            State::Streaming if !watch::forward(self.framing, messages, out) => {
                self.state = State::Closed
            }
            State::Grpc(connection) => connection.push(messages, out),
            State::Gateway(gateway) => {
                gateway.push(messages);
                return self.advance_gateway(out);
            }
            _ => {}
        }
        Body::new()
    }

    /// Ends the connection with an error.
    pub(crate) fn abort(&mut self, Invalid(status, code, message): Invalid, out: &mut Vec<u8>) {
        if self.is_grpc() {
            return self.close(out);
        }
        self.has_lacked_memory = message == NO_MEMORY.2;
        self.framing = Framing { is_head: self.decoder.is_head(), ..Framing::default() };
        self.decoder = Decoder::default();
        self.respond(Response::error(status, code, message), out);
    }

    fn respond(&mut self, response: Response, out: &mut Vec<u8>) {
        append(self.begin_response(response, out), out);
    }

    /// Writes the head of a response and returns its body.
    fn begin_response(&mut self, response: Response, out: &mut Vec<u8>) -> Body {
        let conditions = std::mem::take(&mut self.read_conditions);
        let replacement = conditions.check_read(response.etag).filter(|_| response.status == 200);
        self.two_step_write = None;
        self.state = if self.framing.keeps_alive { State::Reading } else { State::Closed };
        replacement.unwrap_or(response).write_head(self.framing, out)
    }
}
