//! The decisions of a client that acquires, renews and releases a lock.
//!
//! The lock is a key with a unique value, attached to a lease with a random ID. Unlike a key with a
//! TTL, it is never evicted, its renewal works at the memory limit, and its revision stays the same.
//! That revision is the fencing token.
//!
//! A lease never ends early, counted from when its renewal was sent. So the holder knows on its own
//! clock how long no other client can get the lock, and needs no message to learn of its expiry.
//!
//! Every command may run twice or late, so the lock needs no session. A repeated acquisition finds
//! its own value. A late one blocks the others for at most one TTL. A late renewal or release names
//! only this client's lease, and so cannot affect the next holder.

use std::ops::RangeInclusive;
use std::time::Duration;

use super::{ClientError, ErrorReply, Outcome};
use crate::proto::reply_decoder::Value;
use crate::types::Instant;

/// The TTLs that a lock can have.
pub const LOCK_TTLS: RangeInclusive<Duration> =
    Duration::from_secs(1)..=Duration::from_secs(86_400);

/// The pause between a waiter's reads, and after a failure.
const PAUSE: Duration = Duration::from_millis(100);

/// Even with a long TTL, a holder learns within this time that its key was deleted.
const RENEWAL_INTERVAL_MAX: Duration = Duration::from_secs(10);

/// Why a lock was not acquired.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LockError {
    /// Another client still held it when the wait ended.
    #[error("it is held by \"{holder}\"")]
    Held {
        /// The start of the key's value, escaped for printing.
        holder: String,
    },
    /// The TTL is out of range.
    #[error("a lock's TTL must be between 1 second and 1 day")]
    InvalidTtl,
    /// The cluster's replies took more than a third of the TTL.
    #[error("the cluster answers too slowly for this TTL; choose a longer one")]
    TooSlow,
    /// A command failed. If an attempt has run nevertheless, the lock is free again after its TTL.
    #[error(transparent)]
    Client(#[from] ClientError),
}

#[derive(Clone, Copy, Debug)]
enum State {
    Acquiring,
    /// Another client holds the lock. Only reads are sent, so waiting adds nothing to the log.
    Waiting,
    Held {
        token: u64,
        until: Instant,
    },
    /// The lock is lost, and is no longer renewed.
    Lost,
    /// `is_in_doubt` means that an earlier copy of the release may have run.
    Releasing {
        was_held: bool,
        is_in_doubt: bool,
        give_up_at: Instant,
    },
    Released {
        was_held: bool,
    },
}

/// The timing of a [`Lock`].
#[derive(Clone, Copy, Debug)]
pub struct LockTimes {
    pub ttl: Duration,
    /// When to stop waiting for another holder.
    pub wait_until: Option<Instant>,
    /// How long a failing acquisition or release is retried, even after `wait_until`.
    pub retry_timeout: Duration,
}

/// One client's use of a lock. The driver sends [`command`](Lock::command) at
/// [`due`](Lock::due), and passes the result to [`record`](Lock::record).
#[derive(Debug)]
pub struct Lock {
    name: Vec<u8>,
    value: String,
    lease: u64,
    times: LockTimes,
    state: State,
    due: Instant,
    failing_since: Option<Instant>,
    /// Why the last acquisition or renewal must be tried again.
    pub obstacle: Option<LockError>,
}

impl Lock {
    /// `owner` describes this client to people, and `random` distinguishes it from all others.
    pub fn new(name: &[u8], owner: &str, random: u64, times: LockTimes) -> Result<Lock, LockError> {
        if !LOCK_TTLS.contains(&times.ttl) {
            return Err(LockError::InvalidTtl);
        }
        // The IDs that the cluster assigns are far below these.
        let lease = random >> 2 | 1 << 62;
        let (name, value) = (name.to_vec(), format!("{owner}:{lease}"));
        let (state, due) = (State::Acquiring, Instant::ZERO);
        Ok(Lock { name, value, lease, times, state, due, failing_since: None, obstacle: None })
    }

    /// How long a node has to answer. Two nodes can hang during one renewal.
    pub fn reply_timeout(&self) -> Duration {
        self.times.ttl / 6
    }

    /// When to send the next command, if there is one.
    pub fn due(&self) -> Option<Instant> {
        (!matches!(self.state, State::Lost | State::Released { .. })).then_some(self.due)
    }

    /// The fencing token, from the acquisition until the lock is found lost or is released.
    pub fn token(&self) -> Option<u64> {
        if let State::Held { token, .. } = self.state { Some(token) } else { None }
    }

    /// How long the lock cannot expire. Once this has fallen to zero, it stays there.
    pub fn time_left(&self, now: Instant) -> Duration {
        if let State::Held { until, .. } = self.state { until.since(now) } else { Duration::ZERO }
    }

    /// Starts the release. It is not retried beyond the time at which the lock expires anyway.
    pub fn release(&mut self, now: Instant) {
        let left = self.time_left(now);
        let give_up_at = now.after(left.min(self.times.retry_timeout));
        self.state = State::Releasing { was_held: !left.is_zero(), is_in_doubt: false, give_up_at };
        self.due = now;
    }

    /// Whether the lock has been released, and was not found lost before.
    pub fn was_held_until_release(&self) -> bool {
        matches!(self.state, State::Released { was_held: true })
    }

    /// The command to send.
    pub fn command(&self) -> Vec<Vec<u8>> {
        let (lease, ttl_ms) = (self.lease, self.times.ttl.as_millis());
        let renew = format!("3 LEASE KEEPALIVE {lease}");
        let template = match self.state {
            // Both branches renew the lease, because an earlier copy may have granted it.
            State::Acquiring => format!(
                "TXN IF MISSING name THEN 4 LEASE GRANT {ttl_ms} {lease} \
                 THEN 5 SET name value LEASE {lease} THEN {renew} THEN 2 GETREV name \
                 ELSE {renew} ELSE 2 GETREV name"
            ),
            State::Waiting => "GETREV name".to_owned(),
            State::Held { token, .. } => format!("TXN IF REV name {token} THEN {renew}"),
            _ => format!("LEASE REVOKE {lease}"),
        };
        let fill = |argument| match argument {
            "name" => self.name.clone(),
            "value" => self.value.clone().into_bytes(),
            _ => Vec::from(argument),
        };
        template.split(' ').map(fill).collect()
    }

    /// Takes the result of the command that was sent at `sent_at`. An error ends the acquisition or
    /// the release. A renewal never returns one.
    pub fn record(
        &mut self,
        result: Outcome,
        sent_at: Instant,
        now: Instant,
    ) -> Result<(), LockError> {
        (self.due, self.obstacle) = (now.after(PAUSE), None);
        match (self.state, result) {
            (State::Acquiring, Ok(reply)) => return self.attempted(&reply, sent_at, now),
            (State::Waiting, Ok(reply)) => match holder(&reply) {
                Some((value, _)) if value != self.value.as_bytes() => return self.wait(value, now),
                _ => (self.state, self.due) = (State::Acquiring, now),
            },
            (State::Acquiring | State::Waiting, Err(error)) if error.is_temporary() => {
                return self.retry(error.into(), sent_at, now);
            }
            (State::Acquiring | State::Waiting, Err(error)) => return Err(error.into()),

            (State::Held { until, .. }, _) if now >= until => self.state = State::Lost,
            (State::Held { token, .. }, Ok(reply)) => match branch_replies(&reply) {
                [Value::Integer(_)] => self.hold(token, sent_at),
                _ => self.state = State::Lost,
            },
            (State::Held { .. }, Err(error)) => self.obstacle = Some(error.into()),

            (State::Releasing { was_held, is_in_doubt, give_up_at }, result) => {
                self.state = match result {
                    Ok(deleted) => {
                        State::Released { was_held: was_held && deleted != Value::Integer(0) }
                    }
                    Err(ClientError::Reply(reply)) if reply.code() == "NOLEASE" => {
                        State::Released { was_held: was_held && (is_in_doubt || now >= give_up_at) }
                    }
                    Err(error) if error.is_temporary() && now < give_up_at => {
                        let is_in_doubt = is_in_doubt || !error.is_surely_not_done();
                        State::Releasing { was_held, is_in_doubt, give_up_at }
                    }
                    Err(error) => return Err(error.into()),
                }
            }
            (State::Lost | State::Released { .. }, _) => unreachable!("no command was due"),
        }
        Ok(())
    }

    fn attempted(
        &mut self,
        reply: &Value,
        sent_at: Instant,
        now: Instant,
    ) -> Result<(), LockError> {
        let replies = branch_replies(reply);
        match (replies.last().and_then(holder), replies) {
            (Some((value, token)), [.., Value::Integer(_), _])
                if value == self.value.as_bytes() =>
            {
                if now.since(sent_at) > self.times.ttl / 3 {
                    return self.retry(LockError::TooSlow, sent_at, now);
                }
                self.hold(token, sent_at);
                Ok(())
            }
            (Some((value, _)), _) => self.wait(value, now),
            // The key has another type, or the lease or the key could not be created.
            (
                None,
                [.., Value::Error(text)] | [Value::Error(text), ..] | [_, Value::Error(text), ..],
            ) => Err(ClientError::Reply(ErrorReply { text: text.clone() }).into()),
            (None, _) => Err(ClientError::unexpected_reply().into()),
        }
    }

    fn hold(&mut self, token: u64, sent_at: Instant) {
        let ttl = self.times.ttl;
        // The margin is for the cluster clock's rounding, and for clocks that run at different rates.
        self.state = State::Held { token, until: sent_at.after(ttl - ttl / 50) };
        self.due = sent_at.after(RENEWAL_INTERVAL_MAX.min(ttl / 5));
    }

    fn wait(&mut self, value: &[u8], now: Instant) -> Result<(), LockError> {
        (self.state, self.failing_since) = (State::Waiting, None);
        let holder = value[..value.len().min(200)].escape_ascii().to_string();
        self.try_again(LockError::Held { holder }, true, now)
    }

    fn retry(&mut self, error: LockError, sent_at: Instant, now: Instant) -> Result<(), LockError> {
        let failing = now.since(*self.failing_since.get_or_insert(sent_at));
        self.try_again(error, failing >= self.times.retry_timeout, now)
    }

    fn try_again(
        &mut self,
        obstacle: LockError,
        may_give_up: bool,
        now: Instant,
    ) -> Result<(), LockError> {
        if may_give_up && self.times.wait_until.is_some_and(|until| now >= until) {
            return Err(obstacle);
        }
        self.obstacle = Some(obstacle);
        Ok(())
    }
}

/// The replies of the commands that a `TXN` has run.
fn branch_replies(reply: &Value) -> &[Value] {
    let Value::Array(parts) = reply else { return &[] };
    if let [_, Value::Array(replies)] = &parts[..] { replies } else { &[] }
}

/// The value and the revision in a reply to `GETREV`.
fn holder(reply: &Value) -> Option<(&[u8], u64)> {
    let Value::Array(parts) = reply else { return None };
    let [Value::Bulk(value), Value::Integer(revision)] = &parts[..] else { return None };
    Some((value, revision.unsigned_abs()))
}
