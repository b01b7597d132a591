//! One node, and the control connection that checks its health.
//!
//! The proxy sends `PROXY STATUS` ten times a second. A node that is killed closes the connection.
//! One that hangs or is cut off stays silent, and counts as down after the node timeout.

use std::time::Duration;

use super::Settings;
use super::answer::values;
use super::io::{Io, SocketId};
use super::wire::{Incoming, Wire};
use crate::limits;
use crate::proto::reply_decoder::Value;
use crate::types::{Instant, Lineage, Nonce, ServerId};

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Condition {
    /// It has neither answered nor failed yet.
    Unknown,
    /// It does not answer, for this reason.
    Down(String),
    /// It answers, but cannot serve, for this reason.
    Unavailable(String),
    /// It, or its cluster's command set, predates the proxy.
    Outdated,
    Ready,
}

/// A node as the proxy sees it.
#[derive(Debug)]
pub struct NodeReport {
    /// Its client address.
    pub address: String,
    /// Why the proxy does not use it, or `None` if it does.
    pub problem: Option<String>,
    /// The recent minimum of its round-trip time.
    pub round_trip: Duration,
}

/// What a status says besides the node's condition.
pub(super) struct Status {
    /// When it was requested.
    pub asked_at: Instant,
    /// Empty if the proxy may not list them.
    pub members: Vec<(ServerId, String)>,
}

#[derive(Debug)]
pub(super) struct Node {
    pub address: String,
    /// Whether the operator has named it. Otherwise it is forgotten when it leaves the cluster.
    pub is_seed: bool,
    pub server: Option<ServerId>,
    /// The process that has last answered a probe, and when it first did.
    process: Option<(Nonce, Instant)>,
    pub condition: Condition,
    /// When its condition last changed.
    pub since: Instant,
    /// When it last sent something to a client. An overloaded node reads its probes late, but as
    /// long as it answers clients, moving them would only add load.
    pub heard_at: Instant,
    /// When its next refusal of a link may be logged.
    pub quiet_until: Instant,
    pub lineage: Lineage,
    pub is_leader: bool,
    pub round_trip: Option<Duration>,
    /// It was still unavailable well after another node had become ready.
    pub is_left_behind: bool,
    /// The reply to the proxy's own login, if that was an error.
    pub login_error: Option<String>,
    socket: SocketId,
    wire: Option<Wire>,
    /// When the unanswered probe was sent, if there is one, and whether a login precedes it.
    asked: Option<(Instant, bool)>,
    next_probe: Instant,
    is_logged_in: bool,
}

impl Node {
    pub fn new(io: &mut Io, address: &str, is_seed: bool) -> Node {
        Node {
            address: address.to_owned(),
            is_seed,
            server: None,
            process: None,
            condition: Condition::Unknown,
            since: Instant::ZERO,
            heard_at: Instant::ZERO,
            quiet_until: Instant::ZERO,
            lineage: Lineage::ZERO,
            is_leader: false,
            round_trip: None,
            is_left_behind: false,
            login_error: None,
            socket: io.new_owner(),
            wire: None,
            asked: None,
            next_probe: Instant::ZERO,
            is_logged_in: false,
        }
    }

    /// Identifies it for as long as the proxy runs.
    pub fn key(&self) -> u64 {
        self.socket.owner()
    }

    pub fn has_socket(&self, socket: SocketId) -> bool {
        self.wire.as_ref().is_some_and(|wire| wire.socket == socket)
    }

    /// Whether another process has replaced the one that a link opened at `since` has reached. A
    /// host that loses power closes no connection, and an idle link would never notice.
    pub fn has_restarted(&self, link: &Wire, since: Instant) -> bool {
        let processes = self.process.zip(link.nonce);
        processes.is_some_and(|((nonce, seen_at), reached)| nonce != reached && since <= seen_at)
    }

    pub fn answers(&self) -> bool {
        !matches!(self.condition, Condition::Unknown | Condition::Down(_))
    }

    pub fn deadline(&self, settings: &Settings) -> Instant {
        match (self.asked, &self.condition) {
            (None, _) => self.next_probe,
            (Some((asked_at, _)), Condition::Down(_)) => {
                asked_at.after(limits::PROXY_CONNECT_TIMEOUT.max(self.patience(settings)))
            }
            (Some((asked_at, _)), _) => asked_at.max(self.heard_at).after(self.patience(settings)),
        }
    }

    /// A distant node gets more time.
    fn patience(&self, settings: &Settings) -> Duration {
        settings.node_timeout + 2 * self.round_trip.unwrap_or(settings.node_timeout)
    }

    /// Sends the next probe, or gives up on the last. Its deadline has passed.
    pub fn tick(&mut self, settings: &Settings, io: &mut Io, now: Instant, keeps_history: bool) {
        if let Some((asked_at, _)) = self.asked {
            match self.condition {
                Condition::Down(_) => self.disconnect(io),
                _ => {
                    let silence = format!("no answer for {} ms", now.since(asked_at).as_millis());
                    self.set_down(&silence, now);
                }
            }
            return;
        }
        let wire = self.wire.get_or_insert_with(|| {
            self.socket = self.socket.next_link();
            Wire::open(io, self.socket, &self.address)
        });
        // A node that cannot serve may delay a login, and must still answer probes promptly.
        let may_log_in = !self.is_logged_in && self.condition == Condition::Ready;
        let login = settings.login.as_ref().filter(|_| may_log_in);
        if let Some([user, password]) = login {
            wire.send_own(&[b"AUTH", user, password]);
        }
        wire.send_own(&[b"PROXY", b"STATUS", if keeps_history { b"1" } else { b"0" }]);
        wire.flush(io);
        self.asked = Some((now, login.is_some()));
    }

    pub fn receive(&mut self, io: &mut Io, now: Instant, mut bytes: &[u8]) -> Option<Status> {
        loop {
            let wire = self.wire.as_mut()?;
            let (reply, (asked_at, is_login)) = match (wire.receive(&mut bytes), self.asked) {
                (Ok(None), _) => return None,
                (Ok(Some(Incoming::Reply(reply))), Some(asked)) => (values(&reply).next(), asked),
                (Ok(Some(_)), _) => continue,
                (Err(cause), _) => {
                    self.lose(io, now, &cause);
                    return None;
                }
            };
            self.server = wire.server;
            if wire.nonce != self.process.map(|(nonce, _)| nonce) {
                self.process = wire.nonce.map(|nonce| (nonce, now));
            }
            if !is_login {
                self.asked = None;
                return self.read_status(now, asked_at, reply);
            }
            (self.asked, self.is_logged_in) = (Some((asked_at, false)), true);
            self.login_error = if let Some(Value::Error(text)) = reply { Some(text) } else { None };
        }
    }

    fn read_status(
        &mut self,
        now: Instant,
        asked_at: Instant,
        reply: Option<Value>,
    ) -> Option<Status> {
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
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let condition = match &state[..] {
            b"ready" => Condition::Ready,
            b"outdated" => Condition::Outdated,
            reason => Condition::Unavailable(text(reason)),
        };
        self.set_condition(condition, now);
        let member = |member: &Value| match member {
            Value::Array(pair) => match &pair[..] {
                [Value::Integer(id), Value::Bulk(address), ..] => {
                    Some((ServerId(*id as u64), text(address)))
                }
                _ => None,
            },
            _ => None,
        };
        Some(Status { asked_at, members: members.iter().filter_map(member).collect() })
    }

    pub fn lose(&mut self, io: &mut Io, now: Instant, cause: &str) {
        self.disconnect(io);
        self.set_down(cause, now);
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

    pub fn disconnect(&mut self, io: &mut Io) {
        self.wire.take().into_iter().for_each(|wire| wire.close(io));
        (self.asked, self.is_logged_in) = (None, false);
    }

    /// Records the result of a probe, and schedules the next.
    fn set_condition(&mut self, condition: Condition, now: Instant) {
        if std::mem::discriminant(&condition) != std::mem::discriminant(&self.condition) {
            (self.since, self.is_left_behind) = (now, false);
        }
        let may_be_election = matches!(condition, Condition::Unavailable(_))
            && now.since(self.since) < limits::PROXY_PROBE_HURRY;
        self.next_probe = now.after(match may_be_election {
            true => limits::PROXY_PROBE_INTERVAL_SHORT,
            false => limits::PROXY_PROBE_INTERVAL,
        });
        self.condition = condition;
    }

    /// Whether its last status was requested with all the rights that the proxy has.
    pub fn has_tried_login(&self, settings: &Settings) -> bool {
        self.is_logged_in || settings.login.is_none()
    }
}
