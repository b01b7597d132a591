//! Ends the wait for a reply, and keeps the unanswered writes from running late.
//!
//! The timeout of the oldest command starts when it arrives, or when the command before it is
//! answered. It starts again only while the client reads slowly, or while `progress.rs` sees progress
//! on a long command. When it has passed, the whole queue gets `LOADING` if no write in it can have
//! run, and `INDOUBT` otherwise.
//!
//! A copy of such a write may still reach a node. Its session therefore becomes doubtful, and is
//! closed before the user's next write; see `pool.rs`.

use raftkv_base::limits::copy_time;
use raftkv_base::testing::bugs::{Mutation, is_on};
use raftkv_base::types::Instant;
use raftkv_proto::proxy::Cursor;

use super::{Closure, Connection, Expected, Phase, Shared};
use crate::answer::{Answer, error};
use crate::pool::Claim;
use crate::request::{Class, Command, Request};

/// Closing a session is atomic, so a pipeline cannot lose a command from its middle.
pub(super) fn close_commands(claim: &Claim) -> Vec<Command> {
    let close = |id: String| Command::new([&b"SESSION"[..], b"CLOSE", id.as_bytes()]);
    claim.sessions.iter().map(|session| close(session.0.to_string())).collect()
}

impl Connection {
    /// When the oldest command has waited for too long.
    pub(super) fn reply_deadline(&self, shared: &Shared) -> Instant {
        let Some(oldest) = self.queue.front().filter(|it| it.own_class != Class::Last) else {
            return Instant::NEVER;
        };
        let start = match self.retries.failing_since {
            _ if self.phase != Phase::Open => return Instant::NEVER,
            _ if self.is_link_paused() => Instant::NEVER,
            _ if !oldest.own_class.blocks() || self.setup.exec_class().is_some() => {
                let on_link = self.link.as_ref().map(|link| link.progress.seen_at);
                self.progress_at.max(on_link.unwrap_or_default())
            }
            Some(since) if self.input.is_ended => since,
            _ => Instant::NEVER,
        };
        let stop = shared.stop.map_or(Instant::NEVER, |stop| stop.until);
        let timeout = shared.settings.timeout.saturating_add(copy_time(self.request_bytes()));
        start.max(oldest.since).after(timeout).min(stop)
    }

    /// Answers the commands whose time is up. A reply that has arrived but was not read is in time.
    pub(super) fn time_out(&mut self, shared: &mut Shared) {
        while shared.read_at >= self.reply_deadline(shared) {
            self.fail_queue(shared);
        }
    }

    /// Answers the whole queue with an error, because no node has served it in time.
    ///
    /// Some libraries resend a whole pipeline after `LOADING`. As on a node, every command
    /// therefore gets `INDOUBT` if any write in the pipeline may have run.
    pub(super) fn fail_queue(&mut self, shared: &mut Shared) {
        let ends_watch =
            !self.setup.watched.is_empty() && self.queue.iter().any(Request::ends_transaction);
        if let Some(link) = &mut self.link
            && (link.sent + link.awaited > 0 || link.exec_class.is_some() || ends_watch)
        {
            link.is_dead = true;
            self.lose_link(shared, false);
        }
        let has_pop = self.queue.front().is_some_and(|it| it.class == Class::Pop && it.is_in_doubt);
        if self.phase != Phase::Open || has_pop && self.input.is_ended {
            return self.close(shared, Closure::Requested);
        }
        let stop = shared.stop.filter(|stop| shared.now >= stop.until);
        let may_have_run = self.has_written
            || has_pop
            || stop.is_some_and(|stop| self.progress_at >= stop.since)
            || self.queue.iter().any(|it| it.is_in_doubt && it.name() == "config|set")
            || self.queue.iter().any(|it| it.is_in_doubt && it.class == Class::Write)
                && !is_on(Mutation::ProxyReportsDoubtAsRefusal);
        self.abandon_session(shared);
        self.forget_unsent_writes(shared);
        let cause = match stop.is_some() {
            true => "the proxy has stopped",
            false if self.retries.was_turned_away && shared.cluster.usable_count() > 0 => {
                "no node could serve this in time: max number of clients reached"
            }
            false => "no node could serve this in time",
        };
        let (count, text) = match may_have_run {
            true => (
                &mut shared.counters.in_doubt,
                format!("INDOUBT {cause}; writes in this pipeline may have run"),
            ),
            false => (
                &mut shared.counters.timeouts,
                format!("LOADING {cause}; the command was not executed"),
            ),
        };
        let (reply, mut is_misleading, mut is_in_multi) = (error(text.as_bytes()), false, false);
        self.clear_numbers(false);
        while let Some(request) = self.queue.front().filter(|it| it.own_class != Class::Last) {
            // The rest of a pipeline may still be on its way, and would run in the wrong state.
            match request.name() {
                "multi" => {
                    // Its EXEC then ends or keeps the watch, as that of any refused transaction.
                    self.setup.open_transaction();
                    is_in_multi = true;
                }
                // The transaction has ended with its link.
                "discard" if self.setup.exec_class().is_some() => {
                    is_in_multi = false;
                    self.deliver(b"+OK\r\n", Cursor::default());
                    continue;
                }
                "exec" => is_in_multi = false,
                _ => is_misleading |= matches!(request.own_class, Class::Stateful | Class::Alone),
            }
            *count += 1;
            self.deliver(&reply, Cursor::default());
        }
        self.has_failed = false;
        if stop.is_some() {
            self.report_forced_stop(shared);
        } else if is_misleading || is_in_multi {
            return self.give_up(shared, "no node could serve a command that changes its state");
        }
        // The next commands of a long pipeline have waited just as long.
        self.has_written |= may_have_run && self.input.bytes() > 0;
        self.decode_more(shared);
    }

    /// Gives up the session if a write with one of its numbers may still be on its way.
    pub(super) fn abandon_session(&mut self, shared: &mut Shared) {
        let has_doubt = self.queue.iter().any(|it| it.is_in_doubt && it.number.is_some());
        if !is_on(Mutation::ProxyLeavesSessionOpen)
            && !is_on(Mutation::ProxyReusesDoubtfulSession)
            && let Some(session) = self.session.take_if(|_| has_doubt)
        {
            shared.pool.put_doubtful(self.setup.user(), session.id);
        }
    }

    /// Starts to close the user's doubtful sessions, unless another connection is doing so.
    pub(super) fn close_doubtful_sessions(&mut self, shared: &mut Shared) {
        let has_lost_interest = self.has_lost_interest();
        let Some(link) = self.link.as_mut().filter(|link| link.sent == 0) else { return };
        if self.claim.is_none() {
            self.claim = shared.pool.claim(self.setup.user()).map(Box::new);
        }
        // The write would have to wait for another connection, or be queued again on a new link.
        if has_lost_interest && (self.claim.is_none() || link.exec_class.is_some()) {
            return self.fail_queue(shared);
        }
        let Some(claim) = &self.claim else { return };
        if link.exec_class.is_some() {
            // The commands would be queued. A new link sends them before it repeats the MULTI.
            return self.replace_link(shared);
        }
        for command in close_commands(claim) {
            link.wire.send(None, command.args().iter());
            link.expected.push_back(Expected::Close);
            link.awaited += 1;
        }
    }

    /// Handles the reply to one `SESSION CLOSE`.
    pub(super) fn session_closed(&mut self, shared: &mut Shared, answer: Answer<'_>, reply: &[u8]) {
        let link = self.link.as_mut().expect("it has replied");
        link.awaited -= 1;
        // The session stays doubtful even after `NOPERM`, because the user's rights may return.
        if matches!(answer, Answer::Refused(_)) {
            self.queue.iter_mut().take(1).for_each(|it| it.session_refusal = Some(reply.into()));
            self.end_claim(shared, false);
        } else if link.awaited == 0 {
            self.end_claim(shared, true);
        }
    }

    pub(super) fn end_claim(&mut self, shared: &mut Shared, is_closed: bool) {
        if let Some(claim) = self.claim.take() {
            shared.pool.end_claim(&claim, is_closed);
            shared.cluster.wake_connections();
        }
    }
}
