//! Failover and retries across the nodes of a cluster.
//!
//! Reads, and commands that were definitely not executed, are resent. A write whose reply was lost
//! is resent only within a client session, where the state machine executes it once. Any other such
//! write is returned as in doubt.

use std::time::{Duration, Instant};

use rand::TryRng;
use rand::rngs::SysRng;

use super::block::Block;
use super::command::encode_command;
use super::connection::{Connection, Wire, after};
use super::endpoints::leader_of;
use super::error::{ClientError, Doubt, ErrorReply, LinkError};
use super::request::Request;
use super::session::{
    Session, gap, has_number, is_node_refusal, is_reply_forgotten, is_session_over,
    may_be_script_error,
};
use crate::kv::commands::collections::blocking::with_wait;
use crate::kv::dispatch::Flags;
use crate::kv::dispatch::logged::Owned;
use crate::kv::table::TABLE;
use crate::limits;
use crate::proto::frame::SessionMark;
use crate::proto::reply_decoder::Value;
use crate::types::{Lineage, SessionId};

/// A client's endpoints, protocol and timeouts.
#[derive(Clone, Debug)]
pub struct Options {
    /// `host:port` of the nodes, in the order in which they are tried.
    pub endpoints: Vec<String>,
    /// The wire protocol.
    pub wire: Wire,
    /// The timeout for connecting and the handshake, per endpoint.
    pub connect_timeout: Duration,
    /// The timeout for one reply. It should exceed the server's request timeout, so that the
    /// server's error arrives first.
    pub reply_timeout: Duration,
    /// How long to keep retrying. Until a node has been reached once, each endpoint is tried only
    /// once, because wrong endpoints are more likely than a full outage.
    pub retry_timeout: Duration,
    /// Whether writes use a client session, so that a write whose reply is lost is retried until
    /// its outcome is known. Costs one extra command before the first write. Ignored with
    /// [`Wire::Text`].
    pub sessions: bool,
}

impl Options {
    /// The defaults, for these endpoints.
    pub fn new(endpoints: Vec<String>) -> Options {
        Options {
            endpoints,
            wire: Wire::Frames,
            connect_timeout: Duration::from_secs(1),
            reply_timeout: Duration::from_secs(7),
            retry_timeout: Duration::from_secs(10),
            sessions: true,
        }
    }
}

/// The first and the longest pause between two rounds over all endpoints.
pub(super) const PAUSE_FIRST: Duration = Duration::from_millis(10);
pub(super) const PAUSE_LONGEST: Duration = Duration::from_millis(200);

/// The timeout for sending `SESSION CLOSE`.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(100);

/// A client of a cluster. Connects when it is first used.
#[derive(Debug)]
pub struct Client {
    pub(super) options: Options,
    pub(super) connection: Option<Connection>,
    /// Opened for the first write, and kept across reconnections.
    pub(super) session: Option<Session>,
    /// The connected server does not support sessions.
    pub(super) lacks_sessions: bool,
    /// The connection's MULTI and WATCH state.
    pub(super) block: Block,
    /// The database chosen with SELECT, unless it is the default.
    pub(super) database: Option<Vec<u8>>,
    /// Its value at the last MULTI, which returns if the transaction does not run.
    pub(super) database_at_multi: Option<Vec<u8>>,
    /// The token for the next `SESSION OPEN`. It is reused if the reply is lost.
    token: Option<String>,
    /// The number of resends.
    retries: u64,
    /// Whether any node was ever reached.
    pub(super) was_connected: bool,
    /// The cluster that the session belongs to; zero if unknown.
    pub(super) lineage: Lineage,
    /// The index of the current endpoint, or of the next to try.
    pub(super) current: usize,
    /// The target of the last redirection, which is tried first.
    pub(super) leader: Option<String>,
    pub(super) connector: super::Connector,
}

/// The result of sending a command once.
enum Attempt {
    Answered(Value),
    Lost(LinkError),
}

/// What to do after an attempt.
enum Step {
    /// Return this result.
    Done(Result<Value, ClientError>),
    /// Retry on the same node. The command was definitely not executed.
    Again,
    /// Retry on another node after a pause, or return this error if no time is left.
    Elsewhere(ClientError),
}

impl Client {
    /// A client that connects when it is first used.
    pub fn new(options: Options) -> Client {
        Client {
            options,
            connection: None,
            session: None,
            lacks_sessions: false,
            block: Block::default(),
            database: None,
            database_at_multi: None,
            connector: Default::default(),
            token: None,
            retries: 0,
            was_connected: false,
            lineage: Lineage::ZERO,
            current: 0,
            leader: None,
        }
    }

    /// The number of times that a command was resent. The client only resends a command that was
    /// not executed or is safe to repeat.
    pub fn retries(&self) -> u64 {
        self.retries
    }

    /// Sends one command and returns its reply, failing over to other nodes as needed.
    ///
    /// MULTI and WATCH belong to one connection, so after them a refused command is not retried on
    /// another node. If that connection is lost, every command fails with
    /// [`ClientError::BlockLost`] until DISCARD, UNWATCH or EXEC (which fails too). Use
    /// [`transaction`](Client::transaction) for a transaction that is retried.
    ///
    /// # Errors
    ///
    /// Error replies other than `-INDOUBT` are returned as [`ClientError::Reply`]. [`ClientError`]
    /// documents whether the command may have been executed.
    pub fn command(&mut self, args: &[impl AsRef<[u8]>]) -> Result<Value, ClientError> {
        check_size(args)?;
        let timeout = self.options.reply_timeout;
        self.options.reply_timeout =
            timeout.saturating_add(blocking_time(args).unwrap_or_default());
        let result = self.command_after(args, None);
        self.options.reply_timeout = timeout;
        result
    }

    /// Sends a command that may have been sent before. `doubt` holds its session mark from that
    /// attempt, and the reason why the outcome is unknown.
    pub(super) fn command_after(
        &mut self,
        args: &[impl AsRef<[u8]>],
        doubt: Option<(SessionMark, Doubt)>,
    ) -> Result<Value, ClientError> {
        self.request(Request::Command(args), doubt)
    }

    /// Sends one request, failing over to other nodes as needed.
    pub(super) fn request<A: AsRef<[u8]>>(
        &mut self,
        request: Request<'_, A>,
        mut doubt: Option<(SessionMark, Doubt)>,
    ) -> Result<Value, ClientError> {
        let give_up = after(self.options.retry_timeout);
        let mut pause = PAUSE_FIRST;
        let error = loop {
            self.drop_closed();
            // A command in doubt was sent before the transaction state was lost, and is not part of
            // it.
            if let (true, None, Request::Command(args)) = (self.block.is_lost, &doubt, request) {
                return self.block.answer(args);
            }
            if let Err(error) = self.connect_until(give_up) {
                break error;
            }
            match self.step(request, &mut doubt) {
                Step::Done(result) => return self.done(request, doubt, result),
                Step::Again if Instant::now() < give_up => {
                    self.retries += 1;
                    continue;
                }
                Step::Again => break ClientError::NotSent,
                Step::Elsewhere(error) => {
                    // Only this connection has the MULTI and WATCH state, so keep it while it
                    // works.
                    let is_refused = !matches!(error, ClientError::Unreachable { .. });
                    let is_kept = is_refused && doubt.is_none();
                    self.leader = leader_of(&error);
                    // A refusal inside MULTI aborts the transaction, and a refused EXEC ends it.
                    // Watches cannot move to the leader.
                    let is_tied = self.block.is_watching && self.leader.is_some();
                    if is_kept && (self.block.is_open || is_tied) {
                        break error;
                    }
                    if !(is_kept && self.block.is_watching) {
                        self.abandon();
                    }
                    if Instant::now() + pause >= give_up {
                        break error;
                    }
                }
            }
            // This client is blocking by contract, so it may sleep.
            std::thread::sleep(pause);
            pause = (pause * 2).min(PAUSE_LONGEST);
            self.retries += 1;
        };
        self.done(request, doubt, Err(error))
    }

    /// Makes one attempt on the current connection.
    fn step<A: AsRef<[u8]>>(
        &mut self,
        request: Request<'_, A>,
        doubt: &mut Option<(SessionMark, Doubt)>,
    ) -> Step {
        let mark = match &doubt {
            Some((mark, _)) => Some(*mark),
            None if self.needs_number(request) => match self.next_mark() {
                Ok(mark) => mark,
                Err(error) => return Step::Elsewhere(error),
            },
            None => None,
        };
        let answer = self.attempt(request, mark);
        self.handle_attempt(request, mark, doubt, answer)
    }

    /// Decides what follows an attempt. Sets `doubt` if the command may have been executed, and
    /// clears it once the outcome is known.
    fn handle_attempt<A: AsRef<[u8]>>(
        &mut self,
        request: Request<'_, A>,
        mark: Option<SessionMark>,
        doubt: &mut Option<(SessionMark, Doubt)>,
        answer: Attempt,
    ) -> Step {
        let value = match answer {
            Attempt::Answered(value) => value,
            Attempt::Lost(error) => {
                let endpoint = self.endpoint().to_owned();
                let Some(mark) = mark else {
                    let is_gone = match request {
                        Request::Command(args) => self.block.dies_with_connection(args),
                        Request::Transaction(_) => false,
                    };
                    if is_gone || request.is_repeatable() {
                        return Step::Elsewhere(lost(endpoint, error));
                    }
                    self.abandon();
                    return Step::Done(Err(ClientError::InDoubt(Doubt::Link { endpoint, error })));
                };
                *doubt = Some((mark, Doubt::Link { endpoint, error }));
                return Step::Elsewhere(ClientError::NotSent);
            }
        };
        match (result_of(value), mark) {
            (Err(ClientError::InDoubt(Doubt::Server(text))), Some(mark)) => {
                self.handle_doubt(text, mark, doubt)
            }
            (Err(ClientError::Reply(reply)), Some(mark)) => {
                let is_block = matches!(request, Request::Transaction(_));
                if matches!(request, Request::Command(args) if may_be_script_error(args, &reply))
                    && doubt.is_none()
                {
                    self.advance_past(mark, true);
                }
                self.handle_refusal(reply, mark, is_block, doubt)
            }
            (Err(ClientError::Reply(reply)), None) if reply.is_retryable() => {
                Step::Elsewhere(ClientError::Reply(reply))
            }
            (result, mark) => {
                if let Some(mark) = mark {
                    self.advance_past(mark, false);
                    *doubt = None;
                }
                Step::Done(result)
            }
        }
    }

    /// Handles `-INDOUBT` for a command in a session.
    fn handle_doubt(
        &mut self,
        text: String,
        mark: SessionMark,
        doubt: &mut Option<(SessionMark, Doubt)>,
    ) -> Step {
        if is_session_over(&text) {
            self.forget(mark);
            // If this was the only copy, the command was definitely not executed.
            return match doubt.take() {
                None => Step::Again,
                Some((_, earlier)) => Step::Done(Err(ClientError::InDoubt(earlier))),
            };
        }
        if is_reply_forgotten(&text) {
            self.advance_past(mark, false);
            *doubt = None;
            return Step::Done(Err(ClientError::InDoubt(Doubt::Server(text))));
        }
        *doubt = Some((mark, Doubt::Server(text.clone())));
        Step::Elsewhere(ClientError::InDoubt(Doubt::Server(text)))
    }

    /// Handles an error reply to a command in a session.
    fn handle_refusal(
        &mut self,
        reply: ErrorReply,
        mark: SessionMark,
        is_block: bool,
        doubt: &mut Option<(SessionMark, Doubt)>,
    ) -> Step {
        if let Some(next) = gap(&reply) {
            match (doubt.take(), &mut self.session) {
                // This copy was the only one: the number is free again.
                (None, Some(session)) if session.id == mark.session => session.reset_to(next),
                // An earlier copy may still be in flight. Abandoning the session leaves it after a
                // gap forever.
                _ => self.forget(mark),
            }
            return Step::Again;
        }
        // An error before a transaction's EXEC comes from the node, not from the log.
        if is_node_refusal(&reply) || (is_block && doubt.is_some()) {
            // This error reveals nothing about earlier copies.
            if doubt.is_some() || reply.is_retryable() {
                return Step::Elsewhere(ClientError::Reply(reply));
            }
            return Step::Done(Err(ClientError::Reply(reply)));
        }
        // An older node may have refused it without counting it.
        self.advance_past(mark, true);
        *doubt = None;
        Step::Done(Err(ClientError::Reply(reply)))
    }

    /// Produces the caller's result. A command that is still in doubt may yet be executed, so its
    /// session is abandoned to keep its number from being reused.
    fn done<A: AsRef<[u8]>>(
        &mut self,
        request: Request<'_, A>,
        doubt: Option<(SessionMark, Doubt)>,
        result: Result<Value, ClientError>,
    ) -> Result<Value, ClientError> {
        if let Request::Command(args) = request {
            let is_queued = self.block.is_open;
            self.block.note(args, result.is_ok());
            self.note_database(args, is_queued, &result);
        }
        match doubt {
            None => result,
            Some((mark, doubt)) => {
                self.forget(mark);
                Err(ClientError::InDoubt(doubt))
            }
        }
    }

    /// Whether the command gets a session number: it goes through the log, and does not depend on
    /// its connection.
    pub(super) fn takes_number(&self, args: &[impl AsRef<[u8]>]) -> bool {
        self.has_sessions() && !self.block.is_open && has_number(args)
    }

    pub(super) fn has_sessions(&self) -> bool {
        let is_wanted = self.options.sessions && self.options.wire == Wire::Frames;
        is_wanted && !self.lacks_sessions
    }

    /// Whether the request gets a session number. A transaction does if it contains a write.
    fn needs_number<A: AsRef<[u8]>>(&self, request: Request<'_, A>) -> bool {
        match request {
            Request::Command(args) => self.takes_number(args),
            Request::Transaction(commands) => {
                self.has_sessions() && commands.iter().any(|args| has_number(args))
            }
        }
    }

    /// Returns the session's next mark, and opens a session if needed. Returns `None` if the server
    /// does not support sessions; the command is then sent once, without a mark.
    ///
    /// # Errors
    /// Opening failed, but may succeed later or on another node. The command was not sent.
    pub(super) fn next_mark(&mut self) -> Result<Option<SessionMark>, ClientError> {
        if self.session.is_none() {
            let token = self.token.get_or_insert_with(new_token).clone();
            let open = ["SESSION", "OPEN", &token];
            let id = match self.attempt(Request::Command(&open), None) {
                Attempt::Answered(Value::Integer(id)) => {
                    u64::try_from(id).ok().filter(|id| *id > 0)
                }
                Attempt::Answered(value) => match result_of(value) {
                    // It may have shared its batch with a write that grows the store.
                    Err(ClientError::Reply(reply)) if is_node_refusal(&reply) => {
                        return Err(ClientError::Reply(reply));
                    }
                    // A session may have been opened. A retry with the same token finds it.
                    Err(ClientError::InDoubt(_)) => return Err(ClientError::NotSent),
                    _ => None,
                },
                Attempt::Lost(error) => return Err(lost(self.endpoint().to_owned(), error)),
            };
            self.token = None;
            self.lacks_sessions = id.is_none();
            self.session = id.map(|id| Session::new(SessionId(id)));
        }
        Ok(self.session.as_ref().map(Session::next))
    }

    /// Records that a number was used or, if `is_unsure`, may have been.
    pub(super) fn advance_past(&mut self, mark: SessionMark, is_unsure: bool) {
        if let Some(session) = self.session.as_mut().filter(|it| it.id == mark.session) {
            session.advance_past(mark.number);
            session.is_unsure = is_unsure;
        }
    }

    /// Abandons the session of `mark`.
    pub(super) fn forget(&mut self, mark: SessionMark) {
        self.session.take_if(|session| session.id == mark.session);
    }

    fn attempt<A: AsRef<[u8]>>(
        &mut self,
        request: Request<'_, A>,
        mark: Option<SessionMark>,
    ) -> Attempt {
        let connection = self.connection.as_mut().expect("callers connect first");
        request.queue(mark, connection);
        let reply_timeout = self.options.reply_timeout.saturating_add(request.extra_timeout());
        let deadline = after(reply_timeout);
        match connection.flush(deadline).and_then(|()| request.receive(connection, deadline)) {
            Ok(value) => Attempt::Answered(value),
            Err(error) => Attempt::Lost(error),
        }
    }
}

impl Drop for Client {
    /// Closes the session without waiting for the reply. Otherwise it would linger for an hour.
    fn drop(&mut self) {
        if let (Some(session), Some(connection)) = (&self.session, &mut self.connection) {
            connection.queue(&["SESSION", "CLOSE", &session.id.0.to_string()]);
            // If this fails, the session expires instead.
            let _ = connection.flush(Instant::now() + CLOSE_TIMEOUT);
        }
    }
}

/// A unique token. Without system randomness it is the current time, which suffices unless two
/// clients open a session in the same nanosecond.
fn new_token() -> String {
    let time = || std::time::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_nanos() as u64);
    format!("{:016x}", SysRng.try_next_u64().unwrap_or_else(|_| time()))
}

fn lost(endpoint: String, error: LinkError) -> ClientError {
    ClientError::Unreachable { attempts: vec![(endpoint, error)] }
}

pub(super) fn result_of(value: Value) -> Result<Value, ClientError> {
    match value {
        Value::Error(text) if text.starts_with("INDOUBT") => {
            Err(ClientError::InDoubt(Doubt::Server(text)))
        }
        Value::Error(text) => Err(ClientError::Reply(ErrorReply { text })),
        value => Ok(value),
    }
}

pub(super) fn encoded_bytes(args: &[impl AsRef<[u8]>]) -> usize {
    // The framing of a bulk string, and the array header, each take at most 25 bytes.
    25 + args.iter().map(|arg| arg.as_ref().len() + 25).sum::<usize>()
}

pub(super) fn check_size(args: &[impl AsRef<[u8]>]) -> Result<(), ClientError> {
    if args.is_empty() {
        return Err(ClientError::NoCommand);
    }
    if encoded_bytes(args) <= limits::COMMAND_BYTES {
        return Ok(());
    }
    let mut encoded = Vec::new();
    encode_command(args, &mut encoded);
    let bytes = encoded.len();
    if bytes <= limits::COMMAND_BYTES { Ok(()) } else { Err(ClientError::TooLarge { bytes }) }
}

/// How long the server may wait for data before it replies.
pub(super) fn blocking_time(args: &[impl AsRef<[u8]>]) -> Option<Duration> {
    let command = TABLE
        .lookup(args.first()?.as_ref())
        .filter(|command| command.flags.contains(Flags::BLOCKING) && command.takes(args.len()))?;
    let ms = with_wait(command, Owned::new(command, args).args(), |wait| wait.timeout_ms)?;
    Some(Duration::from_millis(if ms == 0 { u32::MAX.into() } else { ms.min(u32::MAX.into()) }))
}
