//! Applies the rule of [`raftkv_commands::abandoned`] to the proxy's clients.
//!
//! A write gets its digest when it is decoded, and a transaction's belongs to its `EXEC`. It is
//! compared with the abandoned writes at once, unless it follows a login that is still unanswered.

use raftkv_base::limits;
use raftkv_base::types::Instant;
use raftkv_commands::abandoned::{Answered, Departure, Digest, Digester, Leaving, RESENT};

use super::{Connection, Phase, Shared};
use crate::answer::error;
use crate::request::Request;

#[derive(Default, Debug)]
pub(super) struct Pipeline {
    /// It has followed all decoded commands.
    digester: Digester,
    /// How many commands at the end of the queue have not been compared yet.
    pub(crate) unchecked: usize,
    /// Until when the first of those is held, because it is a copy and its client may not wait.
    pub(crate) held_until: Option<Instant>,
    pub(crate) answered: Answered,
    pub(crate) departure: Departure,
}

impl Pipeline {
    /// Follows a newly decoded command, and returns its digest if it must not run twice.
    #[inline]
    pub(crate) fn add(&mut self, request: &Request) -> Option<Digest> {
        self.unchecked += 1;
        digest(&mut self.digester, request)
    }
}

#[inline]
fn digest(digester: &mut Digester, request: &Request) -> Option<Digest> {
    digester.add(request.spec?, request.command.args(), request.reply_mode)
}

impl Connection {
    /// Ends the pipeline if no command is unanswered or incomplete, and returns whether that is so.
    #[inline]
    pub(super) fn end_pipeline(&mut self, now: Instant) -> bool {
        let is_idle = self.queue.is_empty() && self.input.bytes() == 0;
        if is_idle {
            self.pipeline.answered.end(now);
            // A `SELECT` may have been refused or discarded.
            if self.pipeline.digester.transaction.is_none() {
                self.pipeline.digester.database = self.setup.database;
            }
        }
        is_idle
    }

    /// From when the client is read beyond the usual limit, because it gets no replies.
    pub(super) fn reads_ahead_at(&self) -> Instant {
        match self.queue.front().filter(|it| !it.class.blocks() && self.input.may_read_ahead()) {
            Some(oldest) => {
                oldest.since.max(self.progress_at).after(limits::PROXY_READ_AHEAD_AFTER)
            }
            None => Instant::NEVER,
        }
    }

    /// Replaces each new write that repeats an abandoned one by an error.
    #[inline]
    pub(super) fn refuse_resends(&mut self, shared: &mut Shared) {
        let unchecked = std::mem::take(&mut self.pipeline.unchecked).min(self.queue.len());
        self.pipeline.held_until = None;
        if shared.abandoned.is_empty() || self.input.closed_at.is_some() {
            return;
        }
        for position in self.queue.len() - unchecked..self.queue.len() {
            let request = &mut self.queue[position];
            if matches!(request.name(), "auth" | "hello" | "reset") {
                self.pipeline.unchecked = self.queue.len() - position;
                return;
            }
            let user = self.setup.login_name();
            if let Some(write) = request.digest.filter(|it| shared.abandoned.has(user, *it)) {
                let refuses_at = self.pipeline.answered.refuses_at(request.since);
                if shared.read_at < refuses_at {
                    self.pipeline.unchecked = self.queue.len() - position;
                    self.pipeline.held_until = Some(refuses_at);
                    return;
                }
                shared.abandoned.take(user, write);
                self.queue_bytes -= request.command.cost();
                self.writes -= usize::from(request.is_write());
                request.refuse(&error(RESENT.as_bytes()));
                self.queue_bytes += request.command.cost();
                self.has_written = true;
                self.pipeline.answered.note_refusal(shared.now);
                shared.counters.in_doubt += 1;
            }
        }
    }

    /// Whether the command at this position of the queue must not be sent yet.
    #[inline]
    pub(super) fn is_held(&self, position: usize) -> bool {
        self.pipeline.held_until.is_some() && position + self.pipeline.unchecked >= self.queue.len()
    }

    /// Remembers the pipeline of a client that is leaving, if it may have waited for a reply in vain.
    pub(super) fn note_departure(&mut self, shared: &mut Shared) {
        let closed_at = *self.input.closed_at.get_or_insert(shared.now);
        let is_delayed =
            |it: &&Request| !it.class.blocks() || matches!(it.name(), "wait" | "waitaof");
        let Some(oldest) = self.queue.front().filter(is_delayed) else { return };
        let is_exempt = self.backlog > 0 || self.pipeline.digester.is_silent;
        if is_exempt || self.input.is_ended || self.phase != Phase::Open {
            return;
        }
        let waiting_since = oldest.since.max(self.progress_at);
        let leaving = Leaving { waiting_since, last_input: self.input.arrived, closed_at };
        self.pipeline.departure = shared.abandoned.judge(leaving);
        let mut writes = self.pipeline.answered.take();
        writes.extend(self.queue.iter().filter_map(|request| request.digest));
        match self.pipeline.departure {
            Departure::AtOnce => return,
            Departure::InDoubt => {
                let mut digester = self.pipeline.digester.clone();
                self.input.peek(|request| writes.extend(digest(&mut digester, &request)));
            }
            // The resend of the commands that do not fit the queue could overtake them.
            Departure::GaveUp if !writes.is_empty() => self.input.discard(),
            Departure::GaveUp => {}
        }
        shared.counters.abandoned += u64::from(!writes.is_empty());
        for write in writes {
            shared.abandoned.add(shared.now, self.setup.login_name(), write);
        }
    }

    /// Whether the client has closed its side, and has no use for a command that would have to wait. It
    /// has timed out and will resend that by itself, or would never read the element that it waits for.
    pub(super) fn has_lost_interest(&self) -> bool {
        let is_blocked = self.queue.front().is_some_and(|it| it.own_class.blocks());
        self.input.is_ended && (is_blocked || self.pipeline.departure == Departure::GaveUp)
    }

    /// Lets the resends succeed of the writes that were never sent, because the queue is failing.
    pub(super) fn forget_unsent_writes(&mut self, shared: &mut Shared) {
        let unsent = self.queue.iter_mut().filter(|it| !it.is_in_doubt && it.own_reply.is_none());
        for write in unsent.filter_map(|request| request.digest.take()) {
            if self.pipeline.departure != Departure::AtOnce {
                shared.abandoned.take(self.setup.login_name(), write);
            }
        }
    }
}
