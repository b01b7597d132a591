//! One call, between its transport and the node.
//!
//! A method is an `async` function, because a lock or a long range takes several commands. There is no
//! runtime and no waker: the transport gives the [`Call`] its input, and then calls [`Call::advance`].
//! A call has at most one command in flight.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use prost::Message;
use raftkv_config::Token;
use serde_json::Value;

use crate::json::Json;
use crate::messages::{ResponseHeader, StreamRequest, WatchRequest};
use crate::{Code, Method, Status};

/// How the messages of a call are encoded.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Format {
    #[default]
    Protobuf,
    Json,
}

/// The command `ETCD name argument`.
#[derive(Clone, PartialEq, Debug)]
pub struct Command {
    pub name: &'static str,
    pub argument: Vec<u8>,
    /// Whether the node may answer from its own state.
    pub is_stale: bool,
    /// It is set if the command does not run with the credentials of its call.
    pub token: Option<Token>,
}

impl Command {
    pub(crate) fn new(name: &'static str, argument: &impl Message) -> Command {
        Command { name, argument: argument.encode_to_vec(), is_stale: false, token: None }
    }
}

/// What a node's push to a watch stream contains.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Push {
    /// A `WatchResponse`, which ends the parts before it.
    Response = 0,
    /// A `WatchResponse` with only some events of the next response.
    Part = 1,
    /// Nothing. The stream has ended, and its client should resume it on any node.
    Interrupted = 2,
    /// The same, because the node is cut off from its cluster.
    NoLeader = 3,
}

impl Push {
    pub fn of_number(number: i64) -> Option<Push> {
        let all = [Push::Response, Push::Part, Push::Interrupted, Push::NoLeader];
        all.into_iter().find(|push| *push as i64 == number)
    }
}

#[derive(Default)]
struct State {
    format: Format,
    stream: u64,
    identity: ResponseHeader,
    requests: VecDeque<Bytes>,
    has_input_ended: bool,
    wants_login: bool,
    is_canceled: bool,
    requires_leader: bool,
    command: Option<Command>,
    reply: Option<Result<Bytes, Status>>,
    /// Whether the node may have a watch stream for this call.
    is_watching: bool,
    pushes: VecDeque<(Push, Bytes)>,
    /// Whether the transport has much unsent output, and whether the node has been told so.
    is_congested: bool,
    is_paused: bool,
    /// The start of the next response, and the size of what the method keeps for it.
    parts: Vec<Bytes>,
    kept_bytes: usize,
    responses: VecDeque<Vec<Bytes>>,
}

pub(crate) type Task = Pin<Box<dyn Future<Output = Result<(), Status>>>>;

/// A call in progress.
pub struct Call {
    io: Io,
    task: Option<Task>,
    outcome: Option<Result<(), Status>>,
}

impl std::fmt::Debug for Call {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Call").field("outcome", &self.outcome).finish_non_exhaustive()
    }
}

impl Call {
    /// `stream` must differ from that of the connection's other calls. A call that `requires_leader`
    /// is told when its node is cut off.
    pub fn new(method: &Method, format: Format, stream: u64, requires_leader: bool) -> Call {
        let state = State { format, stream, requires_leader, ..State::default() };
        let io = Io(Rc::new(RefCell::new(state)));
        Call { task: Some(method.start(io.clone())), io, outcome: None }
    }

    pub fn receive(&mut self, request: Bytes) {
        self.io.0.borrow_mut().requests.push_back(request);
    }

    /// Whether it has handled the requests that it has received.
    pub fn wants_input(&self) -> bool {
        self.io.0.borrow().requests.is_empty()
    }

    pub fn end_input(&mut self) {
        self.io.0.borrow_mut().has_input_ended = true;
    }

    /// Has the credentials checked before the request is complete.
    pub fn log_in(&mut self) {
        self.io.0.borrow_mut().wants_login = true;
    }

    /// The client has given up. The call may still need commands to clean up.
    pub fn cancel(&mut self) {
        self.io.0.borrow_mut().is_canceled = true;
    }

    /// Passes the reply to its command, or the error reply.
    pub fn answer(&mut self, reply: Result<Bytes, &str>) {
        self.io.0.borrow_mut().reply = Some(reply.map_err(Status::of_reply));
    }

    pub fn push(&mut self, push: Push, bytes: Bytes) {
        let state = &mut *self.io.0.borrow_mut();
        // The call can then end without another command, before the node closes the connection.
        state.is_watching &= matches!(push, Push::Response | Push::Part);
        state.pushes.push_back((push, bytes));
    }

    /// A watch gets no further events while its transport is congested.
    pub fn set_congested(&mut self, is_congested: bool) {
        self.io.0.borrow_mut().is_congested = is_congested;
    }

    /// Continues, and returns the next command if it needs one. `identity` has the node's part of a
    /// response's header.
    pub fn advance(&mut self, identity: &ResponseHeader) -> Option<Command> {
        self.io.0.borrow_mut().identity.clone_from(identity);
        let context = &mut Context::from_waker(Waker::noop());
        if let Poll::Ready(outcome) = self.task.as_mut()?.as_mut().poll(context) {
            (self.task, self.outcome) = (None, Some(outcome));
        }
        self.io.0.borrow_mut().command.take()
    }

    /// The chunks of the next response.
    pub fn take_response(&mut self) -> Option<Vec<Bytes>> {
        self.io.0.borrow_mut().responses.pop_front()
    }

    /// `None` until it has ended.
    pub fn outcome(&self) -> Option<&Result<(), Status>> {
        self.outcome.as_ref()
    }

    pub fn held_bytes(&self) -> usize {
        let state = self.io.0.borrow();
        let pushes = state.pushes.iter().map(|(_, bytes)| bytes);
        state.kept_bytes + state.requests.iter().chain(pushes).map(Bytes::len).sum::<usize>()
    }
}

/// What a method that keeps a stream open has to handle next.
pub(crate) enum Input<T> {
    Request(T),
    Push(Push, Bytes),
}

/// A method's side of its call.
#[derive(Clone)]
pub(crate) struct Io(Rc<RefCell<State>>);

impl Io {
    async fn until<T>(&self, mut check: impl FnMut(&mut State) -> Option<T>) -> T {
        std::future::poll_fn(|_| check(&mut self.0.borrow_mut()).map_or(Poll::Pending, Poll::Ready))
            .await
    }

    pub(crate) fn format(&self) -> Format {
        self.0.borrow().format
    }

    pub(crate) fn check_canceled(&self) -> Result<(), Status> {
        if self.0.borrow().is_canceled { Err(Status::CANCELED) } else { Ok(()) }
    }

    pub(crate) fn header(&self, revision: i64) -> Option<ResponseHeader> {
        Some(ResponseHeader { revision, ..self.0.borrow().identity })
    }

    /// Adds the node's identity to a header that has only its revision.
    pub(crate) fn identify(&self, header: &mut Option<ResponseHeader>) {
        *header = self.header(header.as_ref().map_or(0, |it| it.revision));
    }

    fn decode<T: Message + Default + Json>(&self, request: Bytes) -> Result<T, Status> {
        if self.format() == Format::Protobuf {
            return T::decode(request).or(Err(Status::MALFORMED));
        }
        let value = serde_json::from_slice(&request).map_err(|error| error.to_string());
        let request = value.and_then(|value: Value| T::from_json(&value, &[]));
        request.map_err(|problem| Status::new(Code::InvalidArgument, problem))
    }

    /// The next request, or `None` if the client has sent its last.
    pub(crate) async fn next<T: Message + Default + Json>(&self) -> Result<Option<T>, Status> {
        loop {
            let request = self.until(|it| {
                let is_due =
                    it.has_input_ended || it.is_canceled || it.wants_login || !it.pushes.is_empty();
                it.requests.pop_front().map(Some).or(is_due.then_some(None))
            });
            match request.await {
                Some(request) => return self.decode(request).map(Some),
                None if !self.0.borrow().pushes.is_empty() => return Err(self.cut_off()),
                None if self.log_in_if_wanted().await? => {}
                None => return self.check_canceled().map(|()| None),
            }
        }
    }

    async fn log_in_if_wanted(&self) -> Result<bool, Status> {
        let is_wanted = std::mem::take(&mut self.0.borrow_mut().wants_login);
        if is_wanted {
            self.run::<()>(Command::new("LOGIN", &())).await?;
        }
        Ok(is_wanted)
    }

    /// The only request.
    pub(crate) async fn request<T: Message + Default + Json>(&self) -> Result<T, Status> {
        self.next().await?.ok_or(Status::MALFORMED)
    }

    pub(crate) async fn run<T: Message + Default>(&self, command: Command) -> Result<T, Status> {
        self.0.borrow_mut().command = Some(command);
        let reply = self.until(|it| it.reply.take()).await?;
        T::decode(reply).map_err(|error| Status::new(Code::Unknown, format!("raftkv: {error}")))
    }

    /// Passes a request to the call's watch stream on the node.
    pub(crate) async fn watch(&self, request: WatchRequest) -> Result<(), Status> {
        self.0.borrow_mut().is_watching = true;
        let stream = self.0.borrow().stream;
        let request = StreamRequest { stream, request: Some(request), ..StreamRequest::default() };
        let outcome = self.run(Command::new("WATCH", &request)).await;
        outcome.map_err(|status| if status == Status::NO_LEADER { self.cut_off() } else { status })
    }

    /// Makes [`Io::next`] fail once the node is cut off, if the client has asked for that. The node tells
    /// its watch streams, so this opens one without watchers.
    pub(crate) async fn follow_leader(&self) -> Result<(), Status> {
        let requires_leader = self.0.borrow().requires_leader;
        if requires_leader { self.watch(WatchRequest::default()).await } else { Ok(()) }
    }

    /// Go's client gives up a watch after `NO_LEADER`, and resumes it elsewhere after other errors.
    fn cut_off(&self) -> Status {
        if self.0.borrow().requires_leader { Status::NO_LEADER } else { Status::TIMED_OUT }
    }

    async fn set_flow(&self, is_paused: bool, is_closed: bool) -> Result<(), Status> {
        let request =
            StreamRequest { stream: self.0.borrow().stream, request: None, is_paused, is_closed };
        self.0.borrow_mut().is_paused = is_paused;
        self.run(Command::new("FLOW", &request)).await
    }

    /// Ends the call's watch stream, if it has one.
    pub(crate) async fn unwatch(&self) {
        if std::mem::take(&mut self.0.borrow_mut().is_watching) {
            // Only a node that is about to close the connection refuses this.
            let _ = self.set_flow(false, true).await;
            self.0.borrow_mut().pushes.clear();
        }
    }

    /// Waits for a push or another request.
    pub(crate) async fn input<T: Message + Default + Json>(&self) -> Result<Input<T>, Status> {
        loop {
            let changes_flow = |it: &State| it.is_watching && it.is_congested != it.is_paused;
            let (push, request, flow) = self
                .until(|it| {
                    let push = it.pushes.pop_front();
                    let request = it.requests.pop_front_if(|_| push.is_none());
                    let flow = changes_flow(it).then_some(it.is_congested);
                    let is_due = push.is_some() || request.is_some() || flow.is_some();
                    (is_due || it.is_canceled || it.wants_login).then_some((push, request, flow))
                })
                .await;
            self.check_canceled()?;
            if let Some(is_paused) = flow {
                self.set_flow(is_paused, false).await?;
            }
            match (push, request) {
                (Some((Push::Interrupted, _)), _) => return Err(Status::TIMED_OUT),
                (Some((Push::NoLeader, _)), _) => return Err(self.cut_off()),
                (Some((push, bytes)), _) => return Ok(Input::Push(push, bytes)),
                (_, Some(request)) => return self.decode(request).map(Input::Request),
                _ => _ = self.log_in_if_wanted().await?,
            }
        }
    }

    /// Counts memory that the method keeps for its next response, or has freed.
    pub(crate) fn keep(&self, bytes: isize) {
        let state = &mut *self.0.borrow_mut();
        state.kept_bytes = state.kept_bytes.saturating_add_signed(bytes);
    }

    pub(crate) fn discard_parts(&self) {
        let state = &mut *self.0.borrow_mut();
        (state.parts, state.kept_bytes) = Default::default();
    }

    pub(crate) fn send(&self, response: &(impl Message + Json)) {
        self.send_encoded(match self.format() {
            Format::Protobuf => response.encode_to_vec().into(),
            Format::Json => response.to_json().into(),
        });
    }

    /// Ends a response with these bytes.
    pub(crate) fn send_encoded(&self, last: Bytes) {
        let state = &mut *self.0.borrow_mut();
        state.parts.push(last);
        state.responses.push_back(std::mem::take(&mut state.parts));
        state.kept_bytes = 0;
    }

    /// Adds bytes to the next response. In protobuf, the lists of concatenated messages are joined.
    pub(crate) fn add_encoded(&self, part: Bytes) {
        self.keep(part.len() as isize);
        self.0.borrow_mut().parts.push(part);
    }

    /// Adds a message that has only items of one list to the next response, so that no turn
    /// has to encode a long list at once. [`Io::send_rest`] must end that response.
    pub(crate) fn add_items(&self, part: &(impl Message + Json)) {
        if self.format() == Format::Protobuf {
            return self.add_encoded(part.encode_to_vec().into());
        }
        // An empty list is omitted.
        let text = part.to_json();
        if let Some((name, items)) = text.strip_suffix("]}").and_then(|it| it.split_once('[')) {
            let start = if self.0.borrow().parts.is_empty() { [name, "["] } else { ["", ","] };
            self.add_encoded([start[0], start[1], items].concat().into());
        }
    }

    /// Ends a response with its other fields, which include its header.
    pub(crate) fn send_rest(&self, rest: &(impl Message + Json)) {
        match self.format() == Format::Json && !self.0.borrow().parts.is_empty() {
            true => self.send_encoded(format!("],{}", &rest.to_json()[1..]).into()),
            false => self.send(rest),
        }
    }
}
