//! Applications that rely on the proxy's promise: they expect no failure, and resend only a
//! transaction under `WATCH`.
//!
//! Each has one connection and one [`Role`], which knows what its replies must be. A *director*
//! connects to the nodes directly. It feeds the applications with jobs, messages and changes, and
//! changes the rights of one of them. Its own replies are ignored, because the checks compare with
//! the committed state.
//!
//! *proxy-hides*: an application gets `LOADING` or `INDOUBT` only after the proxy's timeout, and in
//! a calm run never. While the nodes are healthy, no reply takes longer than that timeout. Its
//! connection is closed only for a reason that the manual lists. A restart closes it between two
//! pipelines, and what is unanswered then has not run.

mod optimist;
mod roles;
mod writer;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use raftkv_base::limits;
use raftkv_base::types::Instant;
use raftkv_proto::reply::{Protocol, Reply};
use raftkv_proto::reply_decoder::{ReplyDecoder, Value};
use raftkv_proxy::{Effect, SocketId};
use rand::{RngExt, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;
use roles::{Context, Role};

use crate::script::Script;
use crate::world::link::Port;
use crate::world::network::{Arrival, Host, StreamId};
use crate::world::process::PendingInput;
use crate::world::proxy::{has_healthy_nodes, is_calm, is_stop, is_timeout};
use crate::world::{Event, World};

const SALT: u64 = 0xa991_5eed_a991_5eed;

/// What the way to the proxy and back may add to its timeout.
const REPLY_SLACK: Duration = Duration::from_millis(50);

/// How long the proxy may take to find a dead connection.
const DETECTION: Duration = Duration::from_secs(1);

/// Why the proxy may close a connection after a failure of nodes.
const REASONS: [&str; 3] =
    ["COMPACTED", "no node could serve", "was refused when it was sent again"];

struct Application {
    role: Box<dyn Role>,
    connection: Option<(StreamId, SocketId)>,
    decoder: ReplyDecoder,
    /// Its unanswered commands, and when each was sent.
    unanswered: VecDeque<(String, Instant)>,
    /// Whether a write of its last pipeline has been answered.
    has_written: bool,
    answered_at: Instant,
    /// Until when a dead link may hold back its replies and pushes.
    delayed_until: Instant,
    /// When the proxy last opened a link for it.
    linked_at: Instant,
    /// Why the proxy has closed it, if it has logged a reason.
    closed_for: Option<String>,
}

pub(crate) struct Applications {
    all: Vec<Application>,
    director: Option<StreamId>,
    random: Xoshiro256PlusPlus,
    is_calm: bool,
    /// The proxy's last warning.
    warning: String,
    /// The connections whose client has given up, and those that have not written since their link
    /// broke or fell silent.
    left: BTreeSet<u64>,
    broken: BTreeSet<u64>,
    /// When each connection has last received bytes from its client.
    last_input: BTreeMap<u64, Instant>,
    /// When each connection has last received bytes from a node.
    last_heard: BTreeMap<u64, Instant>,
}

impl Applications {
    pub(crate) fn new(script: &Script) -> Applications {
        let application = |role| Application {
            role,
            connection: None,
            decoder: ReplyDecoder::new(),
            unanswered: VecDeque::new(),
            has_written: false,
            answered_at: Instant::ZERO,
            delayed_until: Instant::ZERO,
            linked_at: Instant::ZERO,
            closed_for: None,
        };
        // Each run has a few of the roles, because every entry costs the checkers time.
        let mut random = Xoshiro256PlusPlus::seed_from_u64(script.seed ^ SALT);
        let roles = roles::all().into_iter().filter(|_| random.random_bool(0.35));
        Applications {
            all: roles.map(application).collect(),
            director: None,
            random,
            is_calm: is_calm(script),
            warning: String::new(),
            left: BTreeSet::new(),
            broken: BTreeSet::new(),
            last_input: BTreeMap::new(),
            last_heard: BTreeMap::new(),
        }
    }

    fn owner_of(&mut self, socket: SocketId) -> Option<&mut Application> {
        self.all
            .iter_mut()
            .find(|it| it.connection.is_some_and(|(_, own)| own.owner() == socket.owner()))
    }
}

pub(super) fn encode(lines: &[String]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for line in lines {
        let args = line.split(' ').map(|arg| Reply::bulk(arg.as_bytes()));
        Reply::Array(args.collect()).encode(Protocol::Resp2, &mut bytes);
    }
    bytes
}

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}

impl World {
    fn applications(&mut self) -> &mut Applications {
        self.applications.as_mut().expect("this run has a proxy")
    }

    /// The number after the last application stands for the director.
    pub(crate) fn start_applications(&mut self) {
        for application in 0..=self.applications().all.len() {
            self.schedule(Duration::from_millis(1), Event::Application { application });
        }
    }

    fn with_role<T>(
        &mut self,
        number: usize,
        call: impl FnOnce(&mut dyn Role, &mut Context<'_>) -> T,
    ) -> T {
        let Applications { all, random, is_calm, .. } =
            self.applications.as_mut().expect("this run has a proxy");
        let application = &mut all[number];
        let proxy = self.proxy.as_ref().expect("this run has a proxy");
        let mut context = Context {
            checkers: &self.checkers,
            proxy,
            is_stopping: application.connection.is_some_and(|(_, it)| proxy.is_stopping(it)),
            random,
            now: self.now,
            is_calm: *is_calm,
            linked_at: application.linked_at,
            delayed_until: application.delayed_until,
        };
        call(&mut *application.role, &mut context)
    }

    pub(crate) fn application_acts(&mut self, number: usize) {
        if self.is_healing {
            return;
        }
        let (now, applications) = (self.now, self.applications());
        let pause = Duration::from_micros(applications.random.random_range(0..20_000));
        match applications
            .all
            .get(number)
            .map(|it| (it.connection, it.unanswered.front().map(|(_, at)| *at)))
        {
            None => self.direct(),
            Some((None, _)) => {
                let (stream, socket) = self.connect_to_proxy(Host::Application(number));
                let application = &mut self.applications().all[number];
                (application.connection, application.decoder) =
                    (Some((stream, socket)), ReplyDecoder::new());
                let lines = self.with_role(number, |role, context| role.connected(context, socket));
                self.application_sends(number, lines);
            }
            Some((Some(_), None)) => {
                let lines = self.with_role(number, |role, context| role.next(context));
                self.application_sends(number, lines);
            }
            Some((Some(_), Some(sent))) => {
                self.check_timeout(number);
                if self.with_role(number, |role, context| role.leaves(context, now.since(sent))) {
                    self.disconnect_application(number);
                }
            }
        }
        self.schedule(pause, Event::Application { application: number });
    }

    /// Checks that the oldest unanswered command is not overdue.
    fn check_timeout(&mut self, number: usize) {
        let (now, timeout) = (self.now, self.proxy_host().settings.timeout);
        let is_checked = has_healthy_nodes(&self.script);
        let application = &self.applications().all[number];
        let Some((line, sent)) = application.unanswered.front() else { return };
        let waited = now.since(application.answered_at.max(*sent));
        let blocks = line.starts_with("BLPOP") || line.starts_with("XREAD");
        assert!(
            !is_checked || blocks || waited <= timeout + REPLY_SLACK,
            "proxy-hides: {line} has no reply after {waited:?}, with a timeout of {timeout:?}"
        );
    }

    /// Where the network adds no delay of its own, some pipelines leave in two parts.
    fn application_sends(&mut self, number: usize, lines: Vec<String>) {
        let (now, mut bytes) = (self.now, encode(&lines));
        let Applications { all, random, is_calm, .. } = self.applications();
        let application = &mut all[number];
        application.unanswered.extend(lines.into_iter().map(|line| (line, now)));
        application.has_written = false;
        let Some((stream, _)) = application.connection.filter(|_| !bytes.is_empty()) else {
            return;
        };
        if *is_calm && random.random_bool(0.5) {
            let rest = bytes.split_off(random.random_range(0..bytes.len()));
            let delay = Duration::from_micros(random.random_range(0..20_000));
            self.network.send(now, stream, 0, std::mem::replace(&mut bytes, rest).into());
            self.network.hold_up(now.after(delay), stream, 0);
        }
        self.network.send(now, stream, 0, bytes.into());
    }

    fn disconnect_application(&mut self, number: usize) {
        let application = &mut self.applications().all[number];
        let Some((stream, _)) = application.connection.take() else { return };
        let unanswered: Vec<_> = application.unanswered.drain(..).map(|(line, _)| line).collect();
        application.role.disconnected(&unanswered);
        self.network.close(self.now, stream, 0);
    }

    /// Sends what each role wants from the outside world to some node.
    fn direct(&mut self) {
        let count = self.applications().all.len();
        let lines: Vec<_> = (0..count)
            .flat_map(|it| self.with_role(it, |role, context| role.direct(context)))
            .collect();
        let (here, alive) = (Host::Application(count), self.alive());
        let Applications { director, random, .. } = self.applications();
        let old = director.take_if(|_| random.random_bool(0.05));
        let place = random.random_range(0..alive.len().max(1));
        old.inspect(|stream| self.network.close(self.now, *stream, 0));
        if let (None, Some(id)) = (self.applications().director, alive.get(place)) {
            let stream = self.network.connect(here, Host::Server(*id));
            self.deliver(*id, PendingInput::Accepted(stream, Port::Client));
            self.applications().director = Some(stream);
        }
        if let Some(stream) = self.applications().director.filter(|_| !lines.is_empty()) {
            self.network.send(self.now, stream, 0, encode(&lines).into());
        }
    }

    pub(crate) fn application_receives(&mut self, number: usize, stream: StreamId, what: Arrival) {
        let is_own = |application: &Application| {
            application.connection.is_some_and(|(own, _)| own == stream)
        };
        let host = self.proxy.as_ref().expect("this run has a proxy");
        let applications = self.applications.as_mut().expect("this run has a proxy");
        let is_calm = applications.is_calm;
        match (applications.all.get_mut(number).filter(|it| is_own(it)), what) {
            (None, Arrival::Bytes(_)) => {}
            (None, _) => _ = applications.director.take_if(|own| *own == stream),
            (Some(application), Arrival::Ended | Arrival::Closed) => {
                let reason = application.closed_for.take().unwrap_or_default();
                let is_excused = application.role.excuses(&reason)
                    || !is_calm && REASONS.iter().any(|it| reason.contains(it));
                if !is_excused {
                    let is_stop = application.connection.is_some_and(|it| host.is_stopping(it.1));
                    assert!(
                        is_stop,
                        "proxy-hides: application {number} was disconnected: {reason}"
                    );
                    let unanswered = std::mem::take(&mut application.unanswered);
                    assert!(
                        unanswered.is_empty() || !application.has_written,
                        "proxy-hides: a restart has cut a pipeline before {unanswered:?}"
                    );
                    application.role.stopped();
                }
                self.disconnect_application(number);
            }
            (Some(_), Arrival::Bytes(bytes)) => {
                self.hash_into_trace(self.now.0 ^ u64::from(crc32fast::hash(&bytes)));
                let mut rest = &bytes[..];
                while let Some(application) =
                    self.applications().all.get_mut(number).filter(|it| is_own(it))
                    && let Some(value) =
                        application.decoder.decode(&mut rest).expect("proxies speak RESP")
                {
                    self.application_reads(number, &value);
                }
            }
        }
    }

    fn application_reads(&mut self, number: usize, value: &Value) {
        if let Value::Push(parts) = value
            && parts[0] != Value::Bulk(b"subscribe".to_vec())
        {
            return self.with_role(number, |role, context| role.pushed(context, parts));
        }
        let (now, timeout) = (self.now, self.proxy_host().settings.timeout);
        let applications = self.applications();
        let sent = applications.all[number].unanswered.pop_front();
        let (line, sent) =
            sent.unwrap_or_else(|| panic!("exactly-once: a reply without a request: {value:?}"));
        if let Value::Error(text) = value
            && ["LOADING", "INDOUBT", "CLUSTERDOWN", "SESSIONGAP", "EXECUTED"]
                .iter()
                .any(|it| text.contains(it))
        {
            let is_due = is_timeout(value) && now.since(sent) >= timeout || is_stop(value);
            assert!(is_due && !applications.is_calm, "proxy-hides: {line} got {text}");
        }
        let application = &mut applications.all[number];
        application.answered_at = now;
        application.has_written |= line.contains("PUSH") && matches!(value, Value::Integer(_));
        self.trace(|| format!("application {number}: {line} -> {value:?}"));
        if !self.with_role(number, |role, context| role.answered(context, (&line, sent), value)) {
            self.disconnect_application(number);
        }
    }

    /// Shows the applications' checks what reaches the proxy.
    pub(crate) fn observe_proxy_input(&mut self, socket: SocketId, what: &Arrival) {
        let (now, applications) = (self.now, self.applications());
        match what {
            // The writes of a client that closes at once must run, so the proxy resends those.
            Arrival::Closed if socket.is_client() => {
                let last_input = applications.last_input.remove(&socket.owner());
                if last_input.is_some_and(|at| now.since(at) >= limits::CLIENT_IMPATIENCE) {
                    applications.left.insert(socket.owner());
                }
            }
            Arrival::Closed => _ = applications.broken.insert(socket.owner()),
            Arrival::Bytes(bytes) if !socket.is_client() => {
                applications.last_heard.insert(socket.owner(), now);
                let is_own = |it: &Application| {
                    it.connection.is_some_and(|(_, own)| own.owner() == socket.owner())
                };
                if let Some(number) = applications.all.iter().position(is_own) {
                    self.with_role(number, |role, context| role.reached_proxy(context, bytes));
                }
            }
            Arrival::Bytes(_) => _ = applications.last_input.insert(socket.owner(), now),
            Arrival::Ended => {}
        }
    }

    /// Tells the applications' checks that one of the proxy's connections delivers nothing until some time.
    pub(crate) fn observe_delayed_link(&mut self, stream: StreamId, until: Instant) {
        let (until, host) = (until.min(self.now.after(DETECTION)), self.proxy_host());
        if host.sockets.get(&stream).is_some_and(|socket| host.taps.contains_key(socket)) {
            let applications = self.applications().all.iter_mut();
            applications.for_each(|it| it.delayed_until = it.delayed_until.max(until));
        }
    }

    /// Shows the applications' checks what the proxy does.
    pub(crate) fn observe_proxy_effect(&mut self, effect: &Effect) {
        let (now, applications) = (self.now, self.applications());
        match effect {
            Effect::Log(_, text) => applications.warning.clone_from(text),
            Effect::Connect(socket, _) => {
                // A link is also replaced after a refused transaction. Nothing is in doubt then,
                // and a client that has only closed its sending side still expects its writes.
                if applications.last_heard.get(&socket.owner()) != Some(&now) {
                    applications.broken.insert(socket.owner());
                }
                applications.owner_of(*socket).into_iter().for_each(|it| it.linked_at = now)
            }
            Effect::Close(socket) if socket.is_client() => {
                let warning = std::mem::take(&mut applications.warning);
                applications
                    .owner_of(*socket)
                    .into_iter()
                    .for_each(|it| it.closed_for = Some(warning.clone()));
            }
            Effect::Send(socket, bytes)
                if !socket.is_client() && contains(bytes, writer::COMMAND.as_bytes()) =>
            {
                // A library that has timed out resends the write on a new connection.
                let is_broken = applications.broken.remove(&socket.owner());
                let is_resent = applications
                    .all
                    .iter_mut()
                    .fold(false, |is_resent, it| it.role.was_sent(bytes) | is_resent);
                let has_left = applications.left.contains(&socket.owner());
                assert!(
                    !(is_broken && is_resent && has_left),
                    "exactly-once: the proxy resends a write for a client that has given up"
                );
            }
            _ => {}
        }
    }

    /// Waits until every application has what it is owed, and compares it with the committed state.
    pub(crate) fn check_applications(&mut self, timeout: Duration) {
        let count = self.applications.as_ref().map_or(0, |applications| applications.all.len());
        let deadline = self.now.after(timeout);
        for number in 0..count {
            loop {
                let application = &self.applications().all[number];
                let (is_connected, waits) =
                    (application.connection.is_some(), application.unanswered.len());
                let Err(problem) = self
                    .with_role(number, |role, context| role.check(context, is_connected, waits))
                else {
                    break;
                };
                assert!(self.now < deadline, "{problem}");
                self.run_for(Duration::from_millis(20));
            }
        }
    }
}
