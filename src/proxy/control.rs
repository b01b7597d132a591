//! A control connection to a node, which carries one probe at a time.
//!
//! A probe ends with `PROXY STATUS`. A login may precede it.

use std::collections::VecDeque;

use raftkv_base::types::Instant;
use raftkv_proto::reply_decoder::Value;

use super::answer::values;
use super::io::{Io, SocketId};
use super::wire::{Incoming, Wire};

/// What the next reply answers.
#[derive(Debug)]
enum Expected {
    Login,
    Status,
}

/// The node's answer to a whole probe.
pub(super) struct Answered {
    pub(crate) asked_at: Instant,
    pub(crate) status: Option<Value>,
}

#[derive(Debug)]
pub(super) struct Control {
    pub(crate) wire: Wire,
    pub(crate) opened_at: Instant,
    /// When the unanswered probe was sent, if there is one.
    pub(crate) asked_at: Option<Instant>,
    expected: VecDeque<Expected>,
    /// The result of the proxy's own login, once it has been tried.
    pub(crate) login: Option<Result<(), String>>,
}

impl Control {
    pub(crate) fn open(io: &mut Io, socket: SocketId, address: &str, now: Instant) -> Control {
        let (asked_at, expected, login) = Default::default();
        let wire = Wire::open(io, socket, address);
        Control { wire, opened_at: now, asked_at, expected, login }
    }

    pub(crate) fn probe(
        &mut self,
        io: &mut Io,
        now: Instant,
        login: Option<&[Vec<u8>; 2]>,
        keeps_history: bool,
    ) {
        if let Some([user, password]) = login {
            self.wire.send_own(&[b"AUTH", user, password]);
            self.expected.push_back(Expected::Login);
        }
        self.wire.send_own(&[b"PROXY", b"STATUS", if keeps_history { b"1" } else { b"0" }]);
        self.expected.push_back(Expected::Status);
        self.wire.flush(io);
        self.asked_at = Some(now);
    }

    /// Returns the answer once it is complete. The error says why the connection is unusable.
    pub(crate) fn receive(&mut self, mut bytes: &[u8]) -> Result<Option<Answered>, String> {
        while let Some(incoming) = self.wire.receive(&mut bytes)? {
            let Incoming::Reply(reply) = incoming else { continue };
            match (self.expected.pop_front(), values(&reply).next()) {
                (None, _) => {}
                (Some(Expected::Login), Some(Value::Error(text))) => self.login = Some(Err(text)),
                (Some(Expected::Login), _) => self.login = Some(Ok(())),
                (Some(Expected::Status), status) => {
                    let asked_at = self.asked_at.take().expect("a probe is unanswered");
                    return Ok(Some(Answered { asked_at, status }));
                }
            }
        }
        Ok(None)
    }
}
