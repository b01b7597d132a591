//! The client as a blocking driver of [`Failover`], which makes all decisions about retries.

use std::time::{Duration, Instant};

use raftkv_base::types;
use raftkv_base::types::{Ancestry, Lineage};
use raftkv_proto::frame::SessionMark;
use raftkv_proto::hello::{HelloRefused, Refusal};
use raftkv_proto::introduction::Introduction;
use raftkv_proto::proxy::{INTRODUCTION, UNFENCED_FROM};
use raftkv_proto::reply_decoder::Value;
use ring::rand::{SystemRandom, generate};

use super::connection::{Connection, Wire, after};
use super::deadline::Deadline;
use super::options::Options;
use super::request::Request;
use super::setup::Setup;
use crate::failover::following::Following;
use crate::failover::{
    Action, Backoff, ClientError, Command, Endpoints, Failover, LinkError, Outcome, Policy,
};

/// The timeout for sending `SESSION CLOSE`.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(100);

/// How often a blocked command asks its caller whether to go on, and checks that its node runs.
const WAIT_STEP: Duration = Duration::from_millis(100);
const NODE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// A client of a cluster. Connects when it is first used.
#[derive(Debug)]
pub struct Client {
    /// The settings as they were given. `failover` has the endpoints that are known now.
    pub(super) options: Options,
    pub(super) setup: Setup,
    pub(super) failover: Failover,
    following: Following,
    connection: Option<Connection>,
    /// The size of the commands that the node has queued for EXEC.
    transaction_bytes: usize,
    /// The token of the last `SESSION OPEN`.
    token: String,
    /// The origin of the times that `failover` is given.
    created: Instant,
}

impl Client {
    /// A client that connects when it is first used.
    pub fn new(options: Options) -> Client {
        let endpoints = Endpoints::new(options.endpoints.clone(), Backoff::CLIENT);
        let uses_sessions = options.sessions && options.wire == Wire::Frames;
        let policy = Policy { retry_timeout: options.retry_timeout, uses_sessions };
        Client {
            options,
            setup: Setup::default(),
            failover: Failover::new(endpoints, policy),
            following: Following::default(),
            connection: None,
            transaction_bytes: 0,
            token: String::new(),
            created: Instant::now(),
        }
    }

    /// The number of times that a command was resent. The client only resends a command that was
    /// not executed or is safe to repeat.
    pub fn retries(&self) -> u64 {
        self.failover.retries()
    }

    /// The selected database, and whether a transaction is open.
    #[doc(hidden)]
    pub fn state(&self) -> (u8, bool) {
        (self.setup.database(), self.failover.block().is_open)
    }

    /// The current endpoint, or the next to try; empty if there is none.
    pub fn endpoint(&self) -> &str {
        self.failover.endpoints().current()
    }

    /// All known endpoints.
    pub fn endpoints(&self) -> &[String] {
        self.failover.endpoints().all()
    }

    /// Connects if not connected.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unreachable`] after one round over all endpoints.
    pub fn connect(&mut self) -> Result<(), ClientError> {
        self.drop_closed();
        self.failover.connect(self.now());
        self.drive(Request::<&str>::Pipeline(&[]), |_| {})
            .pop()
            .map_or(Ok(()), |failure| failure.map(drop))
    }

    /// Adds the other members' addresses from `RAFT NODES` to the endpoints, so that a client with
    /// one configured endpoint survives that node's failure. Returns the number of new endpoints.
    pub fn discover(&mut self) -> Result<usize, ClientError> {
        let nodes = match self.command(&["RAFT", "NODES"])? {
            Value::Bulk(text) | Value::Text(text) => String::from_utf8_lossy(&text).into_owned(),
            _ => return Ok(0),
        };
        let known = self.endpoints().len();
        let addresses = nodes.split_whitespace().filter_map(|field| field.strip_prefix("client="));
        for endpoint in addresses.filter(|address| address.contains(':')) {
            self.failover.add_endpoint(endpoint);
        }
        Ok(self.endpoints().len() - known)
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
        let command = Command::new(args);
        command.check_size()?;
        self.execute(command, Request::Command(args))
    }

    /// Sends many commands without waiting for each reply, and returns one result per command, in
    /// order.
    ///
    /// A command with a [retryable](super::ErrorReply::is_retryable) error moves to another node
    /// only if no later write was executed, so that the order is preserved.
    ///
    /// If the connection breaks, unanswered reads and session writes are resent one at a time, and
    /// each write is executed once. Other writes are in doubt, and so is a read whose keys a later
    /// command writes.
    ///
    /// No write is sent after one that stays in doubt. Those already sent and unanswered are in
    /// doubt too, and the rest fail with [`ClientError::NotSent`]. So does every session write
    /// after one that a node refused. A refusal outside a session, which includes that of an EXEC,
    /// does not stop the pipeline. For MULTI and WATCH see [`command`](Client::command).
    pub fn pipeline(
        &mut self,
        commands: &[Vec<impl AsRef<[u8]>>],
    ) -> Vec<Result<Value, ClientError>> {
        self.drop_closed();
        commands.iter().for_each(|args| self.failover.submit_pipelined(Command::new(args)));
        self.drive(Request::Pipeline(commands), |_| {})
    }

    /// Sends one write, or several as a transaction. While it is in doubt and the cluster is
    /// unavailable, it is resent under its session number without a time limit. `on_overdue` gets
    /// the reason after each retry timeout. A SELECT among `commands` does not survive a
    /// reconnection.
    #[doc(hidden)]
    pub fn write_persistently(
        &mut self,
        commands: &[Vec<impl AsRef<[u8]>>],
        on_overdue: impl FnMut(&str),
    ) -> Outcome {
        let (command, request) = match commands {
            [args] => (Command::new(args), Request::Command(args)),
            _ => (Command::transaction(commands), Request::Transaction(commands)),
        };
        self.drop_closed();
        self.failover.submit(command.persistent());
        self.drive(request, on_overdue).pop().expect("each command gets a result")
    }

    /// Sends a blocking command. Its connection counts as lost if `should_wait` returns false, or if
    /// its node stops answering on a second connection.
    pub(super) fn command_while(
        &mut self,
        args: &[impl AsRef<[u8]>],
        mut should_wait: impl FnMut() -> bool,
    ) -> Outcome {
        self.drop_closed();
        self.failover.submit(Command::new(args));
        let receive = |client: &mut Client, request: Request<'_, _>, index| {
            let answer = client.await_reply(request.extra_timeout(index), &mut should_wait);
            client.report(request, answer)
        };
        let mut results = self.drive_with(Request::Command(args), |_| {}, receive);
        results.pop().expect("each command gets a result")
    }

    fn await_reply(
        &mut self,
        blocking_time: Duration,
        should_wait: &mut impl FnMut() -> bool,
    ) -> Result<Value, LinkError> {
        let timeout = self.options.reply_timeout;
        let (until, mut check_at) = (after(blocking_time + timeout), after(NODE_CHECK_INTERVAL));
        self.connection().keep_alive();
        self.connection().flush(after(timeout))?;
        loop {
            match self.connection().receive(after(WAIT_STEP)) {
                Err(LinkError::TimedOut) if Instant::now() < until && should_wait() => {}
                answer => return answer,
            }
            if Instant::now() >= check_at {
                // Any answer will do, even a refusal. `HELLO` needs no permission.
                let Client { setup, failover, options, .. } = self;
                let second =
                    setup.connector.open(failover.endpoints().current(), options.wire, timeout);
                if let Err(error @ (LinkError::TimedOut | LinkError::Connect(_))) =
                    second.and_then(|mut second| second.call(&["HELLO"], timeout))
                {
                    return self.connection().receive(after(WAIT_STEP)).or(Err(error));
                }
                check_at = after(NODE_CHECK_INTERVAL);
            }
        }
    }

    /// Sends a request that has one result.
    pub(super) fn execute<A: AsRef<[u8]>>(
        &mut self,
        command: Command,
        request: Request<'_, A>,
    ) -> Outcome {
        self.drop_closed();
        self.failover.submit(command);
        self.drive(request, |_| {}).pop().expect("each command gets a result")
    }

    /// Executes the machine's actions until it is idle, and returns the results. `request` has the
    /// commands that were submitted.
    fn drive<A: AsRef<[u8]>>(
        &mut self,
        request: Request<'_, A>,
        on_overdue: impl FnMut(&str),
    ) -> Vec<Outcome> {
        self.drive_with(request, on_overdue, Client::receive)
    }

    fn drive_with<'a, A: AsRef<[u8]>>(
        &mut self,
        mut request: Request<'a, A>,
        mut on_overdue: impl FnMut(&str),
        mut receive: impl FnMut(&mut Client, Request<'a, A>, usize),
    ) -> Vec<Outcome> {
        let mut results = Vec::new();
        loop {
            let Some(action) = self.failover.poll(self.now()) else {
                let Some(index) = self.failover.awaited() else { return results };
                receive(self, request, index);
                continue;
            };
            match action {
                Action::Connect(endpoint) => match self.open(&endpoint) {
                    Ok(()) => self.failover.connected(),
                    Err(error) => self.failover.connect_failed(error, self.now()),
                },
                Action::Close => self.connection = None,
                Action::OpenSession { reuse_token } => self.open_session(reuse_token),
                Action::Send { index, mark } => self.send(request, index, mark),
                Action::Deliver { result, is_queued } => {
                    if let Some(args) = request.pop_command() {
                        self.setup.note(args, is_queued, &result, &mut self.failover);
                    }
                    results.push(result);
                    if self.failover.is_about_to_send() {
                        self.drop_closed();
                    }
                }
                Action::Wait(until) => {
                    // This client is blocking by contract, so it may sleep.
                    std::thread::sleep(until.since(self.now()));
                    self.drop_closed();
                }
                Action::Overdue(reason) => on_overdue(&reason),
                Action::GiveUp(error) => results.push(Err(error)),
            }
        }
    }

    fn open(&mut self, endpoint: &str) -> Result<(), LinkError> {
        let Options { wire, connect_timeout, .. } = self.options;
        let mut connection = self.setup.connector.open(endpoint, wire, connect_timeout)?;
        let previous = self.failover.lineage();
        let (ancestry, unfenced_from) = match self.following.needs_status(connection.lineage) {
            true => ask_ancestry(&mut connection, connect_timeout)?,
            false => (Ancestry::new([connection.lineage]), Lineage::ZERO),
        };
        (self.following.admit(
            (endpoint, self.failover.endpoints().all()),
            ancestry,
            unfenced_from,
        ))
        .map_err(|text| LinkError::Refused(HelloRefused { code: Refusal::Cluster, text }))?;
        self.failover.check_lineage(connection.lineage)?;
        if ![Lineage::ZERO, self.failover.lineage()].contains(&previous) {
            log::warn!(
                "moved to another cluster: {endpoint} has lineage {} instead of {}",
                connection.lineage.hex(),
                previous.hex()
            );
        }
        self.setup.select(&mut connection, connect_timeout)?;
        self.connection = Some(connection);
        Ok(())
    }

    fn open_session(&mut self, reuse_token: bool) {
        if !reuse_token {
            self.token = format!("{:016x}", unique_number());
        }
        let token = self.token.clone();
        let open = ["SESSION", "OPEN", &token];
        self.connection().queue(&open);
        self.receive(Request::Command(&open), 0);
    }

    fn send<A: AsRef<[u8]>>(
        &mut self,
        request: Request<'_, A>,
        index: usize,
        mark: Option<SessionMark>,
    ) {
        if let Request::Transaction(_) = request {
            let timeout = self.options.reply_timeout;
            let answer = self.connection().call(&["MULTI"], timeout);
            if matches!(answer, Ok(Value::Error(_)) | Err(_)) {
                return self.report(request, answer);
            }
        }
        request.queue(index, mark, self.connection());
    }

    /// Flushes the connection, waits for the reply to the command at `index`, and reports the reply
    /// or the failure to the machine.
    fn receive<A: AsRef<[u8]>>(&mut self, request: Request<'_, A>, index: usize) {
        let timeout = self.options.reply_timeout.saturating_add(request.extra_timeout(index));
        let bytes = self.connection().queued_bytes() + self.transaction_bytes;
        let answer = self.exchange(request, timeout, bytes);
        let is_queued = matches!(&answer, Ok(Value::Simple(text)) if text == "QUEUED");
        self.transaction_bytes = if is_queued { bytes } else { 0 };
        self.report(request, answer);
    }

    /// Sends what is buffered, and receives the reply to a request of `bytes`.
    fn exchange<A: AsRef<[u8]>>(
        &mut self,
        request: Request<'_, A>,
        timeout: Duration,
        bytes: usize,
    ) -> Result<Value, LinkError> {
        let Client { options, setup, failover, connection, .. } = self;
        let connection = connection.as_mut().expect("the machine connects before it sends");
        let is_alive = |timeout: Duration| {
            let second =
                setup.connector.open(failover.endpoints().current(), options.wire, timeout);
            second.and_then(|mut second| second.call(&["PING"], timeout)).is_ok()
        };
        let (mut deadline, mut sent) = (Deadline::new(timeout, bytes, &is_alive), 0);
        if connection.queued_bytes() > 0 {
            connection.encrypt()?;
            deadline.run(connection, |connection, at| connection.write_from(&mut sent, at))?;
        }
        request.receive(|| deadline.run(connection, Connection::receive))
    }

    fn report<A: AsRef<[u8]>>(
        &mut self,
        request: Request<'_, A>,
        answer: Result<Value, LinkError>,
    ) {
        match answer {
            Ok(value) => self.failover.reply(value, self.now()),
            Err(error) => {
                self.connection = None;
                self.failover.connection_lost(error, self.now(), |range| request.overtaken(range));
            }
        }
    }

    /// Drops an idle connection that the server has closed. A write that was sent on it would be in
    /// doubt for no reason.
    fn drop_closed(&mut self) {
        if self.connection.take_if(|connection| connection.is_stale()).is_some() {
            self.failover.connection_lost(LinkError::Closed, self.now(), |_| Vec::new());
        }
    }

    fn connection(&mut self) -> &mut Connection {
        self.connection.as_mut().expect("the machine connects before it sends")
    }

    fn now(&self) -> types::Instant {
        types::Instant::ZERO.after(self.created.elapsed())
    }
}

impl Drop for Client {
    /// Closes the session without waiting for the reply. Otherwise it would linger for an hour.
    fn drop(&mut self) {
        if let (Some(session), Some(connection)) =
            (self.failover.take_session(), &mut self.connection)
        {
            connection.queue(&["SESSION", "CLOSE", &session.id().to_string()]);
            // If this fails, the session expires instead.
            let _ = connection.flush(Instant::now() + CLOSE_TIMEOUT);
        }
    }
}

/// A random number. Without system randomness it is the current time, which suffices unless two
/// clients need one in the same nanosecond.
pub(super) fn unique_number() -> u64 {
    let time = || std::time::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_nanos() as u64);
    generate(&SystemRandom::new())
        .map_or_else(|_| time(), |bytes| u64::from_le_bytes(bytes.expose()))
}

/// The ancestry of a node's cluster, and the cluster to which the operator has told it not to yield.
fn ask_ancestry(
    node: &mut Connection,
    timeout: Duration,
) -> Result<(Ancestry, Lineage), LinkError> {
    let reply = node.call(&["PROXY", "STATUS", "0"], timeout)?;
    let status = if let Value::Array(fields) = reply { fields } else { Vec::new() };
    let (unfenced_from, introduction) = match (status.get(UNFENCED_FROM), status.get(INTRODUCTION))
    {
        (Some(Value::Integer(other)), Some(Value::Bulk(bytes))) => (*other, Some(&bytes[..])),
        (Some(Value::Integer(other)), _) => (*other, None),
        _ => (0, None),
    };
    let ancestry = Introduction::of_status(node.lineage, introduction).ancestry;
    Ok((ancestry, Lineage(unfenced_from.cast_unsigned())))
}
