//! One node, and the control connections that check its health.
//!
//! The proxy probes it ten times a second. A node that is killed closes the connection. One that
//! hangs or is cut off stays silent, and counts as down after the node timeout.
//!
//! An old connection can mislead in two ways. It keeps working when new ones are refused, as after
//! a change of certificates. And after an outage, TCP waits for seconds before it retransmits. So
//! the proxy also opens a *spare* connection, from time to time and often during an outage. A spare
//! that answers replaces the main one. Only a spare logs in, because a node can delay a login, and
//! must still be seen to answer probes.

use std::time::Duration;

use log::Level;
use raftkv_base::limits;
use raftkv_base::types::{Instant, Lineage, ServerId};
use raftkv_proto::introduction::Introduction;
use raftkv_proto::proxy::{INTRODUCTION, Landmark, UNFENCED_FROM};
use raftkv_proto::reply_decoder::Value;
use raftkv_proto::unready::Unready;

use super::Settings;
use super::control::{Answered, Control};
use super::io::{Io, SocketId};

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Condition {
    /// It has neither answered nor failed yet.
    Unknown,
    /// It does not answer, for this reason.
    Down(String),
    /// It answers, but cannot serve, for this reason.
    Unavailable(Unready, String),
    /// It is of an earlier release, which has no channels.
    Outdated,
    Ready,
}

/// A node as the proxy sees it.
#[derive(Debug)]
pub struct NodeReport {
    /// Its client address.
    pub address: String,
    /// Why the proxy does not use it, or only as a last resort.
    pub problem: Option<String>,
    /// The recent minimum of its round-trip time.
    pub round_trip: Duration,
}

/// What a status says besides the node's condition.
pub(super) struct Status {
    /// When it was requested.
    pub(crate) asked_at: Instant,
    /// Empty if the proxy may not list them.
    pub(crate) members: Vec<Member>,
}

/// A member of a node's cluster.
#[derive(Debug)]
pub(super) struct Member {
    pub(crate) id: ServerId,
    pub(crate) address: String,
    /// Whether it is known to be a permanent learner.
    pub(crate) is_learner: bool,
}

/// What the whole proxy needs of its nodes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Needs {
    /// A client has subscriptions or watches, and may resume on any node.
    pub(crate) history: bool,
    /// No node is ready, so the end of an outage must be found at once.
    pub(crate) haste: bool,
}

#[derive(Debug)]
pub(super) struct Node {
    pub(crate) address: String,
    /// Whether the operator has named it. Otherwise it is forgotten when it leaves the cluster.
    pub(crate) is_seed: bool,
    pub(crate) server: Option<ServerId>,
    pub(crate) condition: Condition,
    /// When its condition last changed.
    pub(crate) since: Instant,
    /// When it last sent something to a client. An overloaded node reads its probes late, but as
    /// long as it answers clients, moving them would only add load.
    pub(crate) heard_at: Instant,
    /// When the next failure of a single connection may be logged.
    quiet_until: Instant,
    pub(crate) lineage: Lineage,
    pub(crate) introduction: Introduction,
    /// The cluster to which its own no longer yields, because the operator has lifted that fence.
    pub(crate) unfenced_from: Lineage,
    /// The first and the last entry of the newest term that it has applied.
    pub(crate) landmarks: [Landmark; 2],
    pub(crate) is_leader: bool,
    /// Whether lease reads are its default.
    pub(crate) reads_by_lease: bool,
    /// Whether its clients must log in.
    pub(crate) needs_login: bool,
    pub(crate) round_trip: Option<Duration>,
    /// How much longer it may be silent because it copies large data, and until when.
    copying: (Duration, Instant),
    /// It was still unavailable well after another node had become ready.
    pub(crate) is_left_behind: bool,
    /// Why it accepts no new connection, although it answers on the old one.
    pub(crate) refusal: Option<String>,
    /// When it last ended a silence on a new connection. Older ones may still be waiting for TCP.
    pub(crate) reconnected_at: Instant,
    /// When the link that it has last accepted was opened, and when it was accepted.
    pub(crate) last_attach: (Instant, Instant),
    /// The ID of the last control connection.
    socket: SocketId,
    main: Option<Control>,
    spare: Option<Control>,
    /// When the last control connection was opened.
    dialled_at: Instant,
    /// When a spare is opened, if the node answers.
    renew_at: Instant,
    next_probe: Instant,
}

impl Node {
    pub(crate) fn new(io: &mut Io, address: &str, is_seed: bool) -> Node {
        Node {
            address: address.to_owned(),
            is_seed,
            server: None,
            condition: Condition::Unknown,
            since: Instant::ZERO,
            heard_at: Instant::ZERO,
            quiet_until: Instant::ZERO,
            lineage: Lineage::ZERO,
            introduction: Introduction::default(),
            unfenced_from: Lineage::ZERO,
            landmarks: Default::default(),
            is_leader: false,
            reads_by_lease: false,
            needs_login: false,
            round_trip: None,
            copying: Default::default(),
            is_left_behind: false,
            refusal: None,
            reconnected_at: Instant::ZERO,
            last_attach: Default::default(),
            socket: io.new_owner(),
            main: None,
            spare: None,
            dialled_at: Instant::ZERO,
            renew_at: Instant::NEVER,
            next_probe: Instant::ZERO,
        }
    }

    /// Identifies it for as long as the proxy runs.
    pub(crate) fn key(&self) -> u64 {
        self.socket.owner()
    }

    pub(crate) fn has_socket(&self, socket: SocketId) -> bool {
        self.main.iter().chain(&self.spare).any(|control| control.wire.socket == socket)
    }

    /// Whether it serves, but asks clients to leave.
    pub(crate) fn is_draining(&self) -> bool {
        matches!(self.condition, Condition::Unavailable(Unready::Draining, _))
    }

    /// Whether even its stale reads are wrong: a majority contradicts its data, or it is fenced.
    pub(crate) fn has_wrong_data(&self) -> bool {
        matches!(self.condition, Condition::Unavailable(Unready::Contradicted | Unready::Fenced, _))
    }

    pub(crate) fn answers(&self) -> bool {
        !matches!(self.condition, Condition::Unknown | Condition::Down(_))
    }

    pub(crate) fn deadline(&self, settings: &Settings, needs: Needs) -> Instant {
        self.main_deadline(settings).min(self.spare_deadline(settings, needs))
    }

    /// When the next probe is sent, or the last one is given up.
    fn main_deadline(&self, settings: &Settings) -> Instant {
        match (self.main.as_ref().and_then(|main| main.asked_at), &self.condition) {
            (None, _) => self.next_probe,
            (Some(asked_at), Condition::Down(_)) => asked_at.after(self.connect_timeout(settings)),
            (Some(asked_at), _) => asked_at.max(self.heard_at).after(self.patience(settings)),
        }
    }

    /// When a spare is opened, or the last one is given up.
    fn spare_deadline(&self, settings: &Settings, needs: Needs) -> Instant {
        match (&self.spare, self.round_trip) {
            (None, _) if self.answers() => self.renew_at,
            // A connection with TLS and its first probe take three round trips.
            (_, Some(round_trip)) if !self.answers() && needs.haste && self.main.is_some() => {
                self.dialled_at.after(limits::PROXY_PROBE_INTERVAL + 4 * round_trip)
            }
            (None, _) => Instant::NEVER,
            (Some(spare), _) => spare.opened_at.after(self.connect_timeout(settings)),
        }
    }

    /// How long it may be silent. A distant node gets more time.
    pub(crate) fn patience(&self, settings: &Settings) -> Duration {
        settings.node_timeout
            + 2 * self.round_trip.unwrap_or(settings.node_timeout)
            + self.copying.0
    }

    /// Lets it be silent for `time` longer in the next seconds.
    pub(crate) fn expect_copies(&mut self, time: Duration, now: Instant) {
        if time >= self.copying.0 {
            self.copying = (time, now.after(limits::COPY_NOTE_LIFETIME));
        }
    }

    fn connect_timeout(&self, settings: &Settings) -> Duration {
        limits::PROXY_CONNECT_TIMEOUT.max(self.patience(settings))
    }

    /// Acts on the deadlines that had passed at `read_at`.
    pub(crate) fn tick(
        &mut self,
        settings: &Settings,
        io: &mut Io,
        (read_at, now): (Instant, Instant),
        needs: Needs,
    ) {
        if read_at >= self.main_deadline(settings) {
            match (self.main.as_ref().and_then(|main| main.asked_at), &self.condition) {
                (None, _) => self.probe(io, now, needs),
                (Some(_), Condition::Down(_)) => close(io, &mut self.main),
                (Some(asked_at), _) => {
                    let silence = format!("no answer for {} ms", now.since(asked_at).as_millis());
                    self.set_down(&silence, now);
                }
            }
        }
        if read_at >= self.spare_deadline(settings, needs) {
            match &self.spare {
                // The node has accepted it, so `CLIENT PAUSE` is holding its login.
                Some(spare) if spare.wire.hello().is_some() => {
                    close(io, &mut self.spare);
                    self.renew();
                }
                Some(_) => self.lose_spare(io, now, "it does not answer on a new connection"),
                None => {
                    let mut spare = self.dial(io, now);
                    let login = settings.login.as_ref().filter(|_| self.can_log_in());
                    spare.probe(io, now, login, needs.history);
                    self.spare = Some(spare);
                }
            }
        }
    }

    fn dial(&mut self, io: &mut Io, now: Instant) -> Control {
        (self.socket, self.dialled_at) = (self.socket.next_link(), now);
        self.renew_at = now.after(limits::PROXY_RENEWAL);
        Control::open(io, self.socket, &self.address, now)
    }

    fn probe(&mut self, io: &mut Io, now: Instant, needs: Needs) {
        let mut main = self.main.take().unwrap_or_else(|| self.dial(io, now));
        main.probe(io, now, None, needs.history);
        self.main = Some(main);
    }

    /// An outdated node can still name the members that have been upgraded.
    fn can_log_in(&self) -> bool {
        matches!(self.condition, Condition::Ready | Condition::Outdated)
    }

    /// Opens a spare soon, because new connections may fare differently than the old one.
    pub(crate) fn renew(&mut self) {
        self.renew_at = self.renew_at.min(self.dialled_at.after(limits::PROXY_RENEWAL_RETRY));
    }

    /// A client's link has failed before the node's handshake.
    pub(crate) fn refused(&mut self, io: &mut Io, now: Instant, cause: &str) {
        self.renew();
        self.warn(io, now, &format!("a new connection has failed: {cause}"));
    }

    pub(crate) fn report_full(&mut self, io: &mut Io, now: Instant) {
        self.warn(io, now, "it has reached limits.max_clients, and refuses further clients");
    }

    pub(crate) fn report_dead_connection(&mut self, io: &mut Io, now: Instant) {
        self.warn(io, now, "the clients' connection to it has stopped delivering, and is replaced");
    }

    /// Logs the trouble of one connection at a limited rate, unless the whole node is down.
    fn warn(&mut self, io: &mut Io, now: Instant, text: &str) {
        if self.answers() && now >= self.quiet_until {
            self.quiet_until = now.after(limits::PROXY_LOG_INTERVAL);
            io.log(Level::Warn, format!("node {} answers, but {text}", self.address));
        }
    }

    pub(crate) fn is_serving(&self) -> bool {
        self.condition == Condition::Ready || self.is_draining()
    }

    fn is_spare(&self, socket: SocketId) -> bool {
        self.spare.as_ref().is_some_and(|spare| spare.wire.socket == socket)
    }

    pub(crate) fn receive(
        &mut self,
        settings: &Settings,
        io: &mut Io,
        now: Instant,
        socket: SocketId,
        bytes: &[u8],
    ) -> Option<Status> {
        let is_spare = self.is_spare(socket);
        let control = if is_spare { &mut self.spare } else { &mut self.main }.as_mut()?;
        let is_first = control.asked_at == Some(control.opened_at);
        let answered = match control.receive(bytes) {
            Ok(answered) => answered?,
            Err(cause) => {
                self.lose(io, now, socket, &cause);
                return None;
            }
        };
        self.server = control.wire.hello().map(|hello| hello.sender);
        if is_spare {
            close(io, &mut self.main);
            self.main = self.spare.take();
        }
        if is_first {
            self.refusal = None;
            if !self.answers() {
                self.reconnected_at = now;
            }
        }
        let status = self.read_status(now, answered);
        let has_login = self.main.as_ref().is_some_and(|main| main.login == Some(Ok(())));
        let lists_members = status.as_ref().is_some_and(|status| !status.members.is_empty());
        let opened_at = self.main.as_ref().map_or(now, |main| main.opened_at);
        let is_old = now.since(opened_at) >= limits::PROXY_RENEWAL_SHORT && self.spare.is_none();
        if is_old && !has_login && !lists_members {
            self.renew();
        }
        let awaits_login = settings.login.is_some() && self.login().is_none();
        if awaits_login && self.can_log_in() && self.dialled_at == opened_at {
            self.renew_at = now;
        }
        status
    }

    fn read_status(&mut self, now: Instant, answered: Answered) -> Option<Status> {
        let Answered { asked_at, status: reply } = answered;
        if now >= self.copying.1 {
            self.copying.0 = Duration::ZERO;
        }
        // A slow sample raises the estimate only a little, so that it follows the network and not
        // the node's load.
        let sample = now.since(asked_at);
        self.round_trip = Some(self.round_trip.map_or(sample, |it| sample.min(it + it / 8)));
        let parts = if let Some(Value::Array(parts)) = reply { parts } else { Vec::new() };
        let [
            Value::Bulk(state),
            Value::Integer(leads),
            Value::Integer(lineage),
            Value::Array(members),
            ..,
        ] = &parts[..]
        else {
            self.set_condition(Condition::Outdated, now);
            return None;
        };
        (self.is_leader, self.lineage) = (*leads == 1, Lineage(lineage.cast_unsigned()));
        let number = |at| match parts.get(at) {
            Some(Value::Integer(number)) => number.cast_unsigned(),
            _ => 0,
        };
        (self.reads_by_lease, self.needs_login) = (number(4) == 1, number(5) == 1);
        self.unfenced_from = Lineage(number(UNFENCED_FROM));
        let introduction = match parts.get(INTRODUCTION) {
            Some(Value::Bulk(bytes)) => Some(&bytes[..]),
            _ => None,
        };
        self.introduction = Introduction::of_status(self.lineage, introduction);
        self.landmarks = [7, 9].map(|at| Landmark { index: number(at), time: number(at + 1) });
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let hello = self.main.as_ref().and_then(|main| main.wire.hello());
        let condition = match &state[..] {
            _ if hello.is_some_and(|it| !it.command_set.accepts_channels()) => Condition::Outdated,
            b"ready" => Condition::Ready,
            reason => Condition::Unavailable(Unready::of(&text(reason)), text(reason)),
        };
        self.set_condition(condition, now);
        let member = |member: &Value| match member {
            Value::Array(pair) => match &pair[..] {
                [Value::Integer(id), Value::Bulk(address), rest @ ..] => Some(Member {
                    id: ServerId(*id as u64),
                    address: text(address),
                    is_learner: rest.first() == Some(&Value::Integer(1)),
                }),
                _ => None,
            },
            _ => None,
        };
        Some(Status { asked_at, members: members.iter().filter_map(member).collect() })
    }

    pub(crate) fn lose(&mut self, io: &mut Io, now: Instant, socket: SocketId, cause: &str) {
        if self.is_spare(socket) {
            return self.lose_spare(io, now, cause);
        }
        self.disconnect(io);
        self.set_down(cause, now);
    }

    fn lose_spare(&mut self, io: &mut Io, now: Instant, cause: &str) {
        close(io, &mut self.spare);
        if self.answers() {
            self.refusal = Some(format!("it accepts no new connection: {cause}"));
            self.refused(io, now, cause);
        }
    }

    fn set_down(&mut self, cause: &str, now: Instant) {
        let is_mystery =
            self.server.is_none() && !cause.contains("refused") && !cause.contains("no address");
        let hint = if is_mystery {
            "; is this a node's client port, and do both sides agree on TLS?"
        } else {
            ""
        };
        self.set_condition(Condition::Down(format!("{cause}{hint}")), now);
    }

    pub(crate) fn disconnect(&mut self, io: &mut Io) {
        close(io, &mut self.main);
        close(io, &mut self.spare);
    }

    /// Records the result of a probe, and schedules the next.
    fn set_condition(&mut self, condition: Condition, now: Instant) {
        if std::mem::discriminant(&condition) != std::mem::discriminant(&self.condition) {
            (self.since, self.is_left_behind) = (now, false);
        }
        let may_be_election = matches!(condition, Condition::Unavailable(..))
            && now.since(self.since) < limits::PROXY_PROBE_HURRY;
        self.next_probe = now.after(match may_be_election {
            true => limits::PROXY_PROBE_INTERVAL_SHORT,
            false => limits::PROXY_PROBE_INTERVAL,
        });
        self.condition = condition;
    }

    /// The result of the proxy's own login on the main connection, once it has been tried.
    pub(crate) fn login(&self) -> Option<&Result<(), String>> {
        self.main.as_ref()?.login.as_ref()
    }
}

fn close(io: &mut Io, control: &mut Option<Control>) {
    control.take().into_iter().for_each(|control| control.wire.close(io));
}
