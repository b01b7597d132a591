//! Opens and replaces a connection's link, and ends the wait when no node can serve.
//!
//! A link is replaced at once, and each usable node is tried before the first pause. While that
//! fails, commands are held for the proxy's timeout. Then they get `LOADING` if none can have run,
//! and `INDOUBT` otherwise. Blocked clients and subscribers keep waiting.

use std::collections::VecDeque;

use super::{Connection, Expected, Link, Phase, Retries, Shared};
use crate::limits;
use crate::proto::proxy::Cursor;
use crate::proxy::answer::error;
use crate::proxy::cluster::Usability;
use crate::proxy::request::{Class, Command, Request};
use crate::proxy::wire::Wire;
use crate::testing::bugs::{Mutation, is_on};
use crate::types::Instant;

/// Tells a client to drop its whole cache.
const INVALIDATE_ALL: &[u8] = b">2\r\n$10\r\ninvalidate\r\n_\r\n";

pub(super) fn settles_for_closed_client() -> bool {
    !is_on(Mutation::ProxyLeavesPopOfClosedClient)
}

impl Connection {
    fn needs_link(&self) -> bool {
        self.phase != Phase::Over && (!self.queue.is_empty() || self.setup.expects_pushes())
    }

    /// Whether its link is ready, on a node that can serve it.
    fn is_served(&self, shared: &Shared) -> bool {
        let is_usable = |link: &Link| shared.cluster.usability(link.node) == Usability::Usable;
        self.link.as_ref().is_some_and(|it| it.is_ready && !it.is_half_closed && is_usable(it))
    }

    /// Whether the client would notice the replacement of its link.
    fn is_tied_to_link(&self) -> bool {
        let has_sent = self.link.as_ref().is_some_and(|link| link.sent > 0);
        self.setup.obstacle().is_some() || has_sent && self.queue[0].class == Class::Once
    }

    /// When something is due, unless an event comes first.
    pub fn deadline(&self, shared: &Shared) -> Instant {
        let next_attempt = match &self.link {
            None if self.needs_link() && self.retries.paused_until > shared.now => {
                self.retries.paused_until
            }
            Some(link) => link.handshake_deadline(),
            None => Instant::NEVER,
        };
        let stall =
            Some(self.input.stalls_at()).filter(|at| *at > shared.now).unwrap_or(Instant::NEVER);
        next_attempt.min(stall).min(self.hold_deadline(shared)).min(self.final_deadline(shared))
    }

    /// When the oldest command has been held for too long.
    fn hold_deadline(&self, shared: &Shared) -> Instant {
        let (Some(since), Some(oldest)) = (self.retries.failing_since, self.queue.front()) else {
            return Instant::NEVER;
        };
        let keeps_waiting =
            oldest.own_class.blocks() && self.setup.exec_class().is_none() && !self.input.is_ended;
        // A usable node that is slow to set a link up is only busy.
        let is_usable = |link: &Link| {
            shared.cluster.usability(link.node) == Usability::Usable && !link.is_half_closed
        };
        match keeps_waiting || self.link.as_ref().is_some_and(is_usable) {
            true => Instant::NEVER,
            false => since.max(oldest.since).after(shared.settings.timeout),
        }
    }

    /// When the connection is closed unless a node serves it.
    fn final_deadline(&self, shared: &Shared) -> Instant {
        match (self.phase, self.retries.failing_since) {
            (Phase::Settling(until), _) => until,
            (_, Some(since)) if self.setup.has_cache() && !self.is_served(shared) => {
                since.after(limits::UNAVAILABLE_GRACE)
            }
            _ => Instant::NEVER,
        }
    }

    /// Leaves a node that has failed, and acts on the deadlines that have passed.
    pub(super) fn supervise(&mut self, shared: &mut Shared) {
        if matches!(self.phase, Phase::Settling(until) if shared.now >= until) {
            return self.close(shared);
        }
        let is_dead = |it: &Link| shared.cluster.has_restarted(it.node, &it.wire, it.since);
        if self.link.as_ref().is_some_and(is_dead) && !is_on(Mutation::ProxyOverlooksRestart) {
            self.lose_link(shared, true);
        }
        if self.has_left(shared) {
            return self.fail_queue(shared);
        }
        if self.is_served(shared) {
            let is_waiting = self.queue.front().is_none_or(|oldest| oldest.class.blocks());
            self.retries.failing_since.take_if(|_| is_waiting);
            return;
        }
        let now = shared.now;
        if let Some(link) = &self.link {
            let must_leave = match shared.cluster.usability(link.node) {
                Usability::Usable | Usability::Reachable => now >= link.handshake_deadline(),
                // A cache must not be trusted while its invalidations may be lost.
                _ if self.setup.has_cache() => true,
                // The node may only be paused, and an administrative command may be the cause.
                Usability::Replaced => !self.is_tied_to_link() || self.queue.is_empty(),
                Usability::Silent => !link.is_ready,
            };
            if must_leave {
                self.lose_link(shared, true);
            }
        }
        if !self.needs_link() {
            self.retries.failing_since = None;
            return;
        }
        self.retries.failing_since.get_or_insert(now);
        if now >= self.final_deadline(shared) {
            self.give_up(shared, "it caches keys, and no node could serve it for 2.5 s");
        } else if self.has_left(shared) || now >= self.hold_deadline(shared) {
            self.fail_queue(shared);
        }
    }

    /// Whether the client has closed its side, and its commands would have to be held or resent. It
    /// has probably timed out, and will resend them by itself.
    fn has_left(&self, shared: &Shared) -> bool {
        if !self.input.is_ended
            || self.queue.is_empty()
            || is_on(Mutation::ProxyResendsForClosedClient)
        {
            return false;
        }
        let mut unsent = self.queue.iter().skip(self.link.as_ref().map_or(0, |link| link.sent));
        let is_held =
            self.has_failed || shared.cluster.usable_count() == 0 && self.needs_majority();
        let may_write = |it: &Request| it.is_write() || it.name() == "exec";
        unsent.any(|it| it.is_in_doubt && it.number.is_some() || self.has_failed && may_write(it))
            || is_held && !self.is_served(shared)
    }

    /// Opens a link if one is needed and a node is available.
    pub(super) fn connect(&mut self, shared: &mut Shared) {
        if self.link.is_some() || !self.needs_link() || shared.now < self.retries.paused_until {
            return;
        }
        self.retries.failing_since.get_or_insert(shared.now);
        let Some((node, address)) =
            shared.cluster.choose(&self.retries.tried, !self.needs_majority())
        else {
            if !std::mem::take(&mut self.retries.tried).is_empty() {
                self.retries.paused_until = shared.now.after(self.retries.backoff.next_pause());
            }
            return;
        };
        let has_lost_watch = self.setup.is_watching && !is_on(Mutation::ProxyForgetsWatch);
        let resume = (self.was_ready && !is_on(Mutation::ProxyResubscribesAtEnd))
            .then(|| self.setup.listening.resume(has_lost_watch));
        if resume.as_ref().is_some_and(|it| it.bytes.len() > limits::COMMAND_BYTES) {
            self.give_up(shared, "its newest subscriptions are too large to resume");
            // A blocking pop may still have to be cancelled.
            return self.connect(shared);
        }
        self.last_socket = self.last_socket.next_link();
        let (mut wire, mut expected) =
            (Wire::open(&mut shared.io, self.last_socket, address), VecDeque::new());
        let mut send = |command: &Command, kind| {
            wire.send(None, command.args().iter());
            expected.push_back(kind);
        };
        send(&Command::new([&b"PROXY"[..], b"ATTACH"]), Expected::Attach);
        self.setup.replay().iter().for_each(|command| send(command, Expected::Setup));
        self.setup.queued().for_each(|command| send(command, Expected::Queued));
        if self.setup.is_aborted() {
            send(&Command::invalid(), Expected::Queued);
        }
        if let Some(resume) = &resume {
            send(resume, Expected::Resume);
        }
        self.link = Some(Link {
            wire,
            node,
            since: shared.now,
            expected,
            is_ready: false,
            sent: 0,
            observers: 0,
            sent_writes: 0,
            reads_since_write: 0,
            awaited: 0,
            exec_class: self.setup.exec_class(),
            has_shortened_wait: false,
            is_half_closed: false,
            is_tainted: false,
            backlog: 0,
        });
    }

    pub(super) fn finish_setup(&mut self, shared: &mut Shared) {
        self.link.iter_mut().for_each(|link| link.is_ready = true);
        self.retries.compacted = 0;
        if std::mem::replace(&mut self.was_ready, true) {
            shared.counters.failovers += u64::from(self.phase == Phase::Open);
            self.invalidate_cache();
        }
    }

    /// A repeated command was refused, so the link is not in the state that the client expects.
    pub(super) fn fail_setup(&mut self, shared: &mut Shared, refusal: &[u8]) {
        self.retries.compacted += 1;
        // Another node may have a longer history.
        if refusal.starts_with(b"COMPACTED ")
            && self.retries.compacted < shared.cluster.usable_count()
        {
            return self.lose_link(shared, false);
        }
        let refusal = String::from_utf8_lossy(refusal);
        self.give_up(shared, &format!("it cannot be set up on another node: {refusal}"));
    }

    pub(super) fn invalidate_cache(&mut self) {
        if self.setup.has_cache() && self.setup.is_resp3 && !is_on(Mutation::ProxyKeepsCache) {
            self.output.extend_from_slice(INVALIDATE_ALL);
        }
    }

    /// The node has answered that it cannot serve the oldest command.
    pub(super) fn lose_link_after_head(&mut self, shared: &mut Shared) {
        self.mark_in_doubt(1);
        self.lose_link(shared, false);
    }

    /// Gives up a link that has failed. `is_broken` means that no reply has said so.
    pub(super) fn lose_link(&mut self, shared: &mut Shared, is_broken: bool) {
        let Some(link) = &self.link else { return };
        let node = link.node;
        if is_broken && link.is_ready && shared.now.since(link.since) >= limits::PROXY_STABLE {
            let failing_since = self.retries.failing_since.filter(|_| !self.is_served(shared));
            self.retries = Retries { failing_since, ..Retries::default() };
        }
        self.replace_link(shared);
        if self.needs_link() {
            self.has_failed |= !self.queue.is_empty();
            self.retries.failing_since.get_or_insert(shared.now);
            self.retries.tried.push(node);
        }
    }

    /// Closes the link so that another is set up, unless the client would notice that.
    pub(super) fn replace_link(&mut self, shared: &mut Shared) {
        let is_tied = self.link.is_some() && self.is_tied_to_link();
        if self.link.as_ref().is_some_and(|link| link.is_ready) {
            self.invalidate_cache();
        }
        self.drop_link(shared);
        if is_tied {
            let cause = self.setup.obstacle().unwrap_or("an administrative command was unanswered");
            self.give_up(shared, &format!("its node failed, and {cause}"));
        }
    }

    /// Closes the link. The commands in flight are then in doubt.
    pub(super) fn drop_link(&mut self, shared: &mut Shared) {
        self.mark_in_doubt(0);
        let Some(link) = self.link.take() else { return };
        if link.expected.contains(&Expected::Discarded) && self.numbered == 0 {
            self.session = None;
        }
        // A new link starts before the command again, so that itself is sent and not its refusal.
        self.queue.iter_mut().take(1).for_each(|request| request.refusal = None);
        link.wire.close(&mut shared.io);
    }

    /// Marks the commands in flight as in doubt. They follow the first `skipped` of the queue.
    pub(super) fn mark_in_doubt(&mut self, skipped: usize) {
        let sent = self.link.as_ref().map_or(0, |link| link.sent);
        self.queue
            .iter_mut()
            .skip(skipped)
            .take(sent)
            .for_each(|request| request.is_in_doubt = true);
        self.forget_sent();
    }

    pub(super) fn forget_sent(&mut self) {
        self.link
            .iter_mut()
            .for_each(|link| (link.sent, link.observers, link.sent_writes) = (0, 0, 0));
    }

    /// Answers the whole queue with an error, because no node has served it in time.
    ///
    /// Some libraries resend a whole pipeline after `LOADING`. As on a node, every command
    /// therefore gets `INDOUBT` if any write in the pipeline may have run.
    fn fail_queue(&mut self, shared: &mut Shared) {
        if self
            .link
            .as_ref()
            .is_some_and(|link| link.sent + link.awaited > 0 || link.exec_class.is_some())
        {
            self.lose_link(shared, false);
        }
        if self.phase != Phase::Open
            || self.queue.front().is_some_and(|it| it.class == Class::Pop && it.is_in_doubt)
        {
            return self.close(shared);
        }
        let may_have_run = self.has_written
            || self.queue.iter().any(|it| it.is_in_doubt && it.class == Class::Write)
                && !is_on(Mutation::ProxyReportsDoubtAsRefusal);
        let (count, text) = match may_have_run {
            true => (
                &mut shared.counters.in_doubt,
                "INDOUBT no node could serve this in time; writes in this pipeline may have run",
            ),
            false => (
                &mut shared.counters.timeouts,
                "LOADING no node could serve this in time; the command was not executed",
            ),
        };
        let (reply, mut is_misleading, mut is_in_multi) = (error(text.as_bytes()), false, false);
        self.clear_numbers(false);
        while let Some(request) = self.queue.front().filter(|it| it.own_class != Class::Last) {
            // The rest of a pipeline may still be on its way, and would run in the wrong state.
            match request.name() {
                "multi" => is_in_multi = true,
                "exec" if !(is_in_multi && self.setup.is_watching) => is_in_multi = false,
                _ => is_misleading |= matches!(request.own_class, Class::Stateful | Class::Alone),
            }
            *count += 1;
            self.deliver(&reply, Cursor::default());
        }
        self.has_failed = false;
        if is_misleading || is_in_multi {
            return self.give_up(shared, "no node could serve a command that changes its state");
        }
        // The next commands of a long pipeline have waited just as long.
        self.has_written |= may_have_run && self.input.bytes() > 0;
        self.decode_more(shared);
    }

    /// The proxy has begun to serve another cluster.
    pub fn change_cluster(&mut self, shared: &mut Shared) {
        self.drop_link(shared);
        self.session = None;
        let has_state = self.queue.iter().any(|request| request.is_in_doubt)
            || self.setup.expects_pushes()
            || self.setup.obstacle().is_some()
            || self.setup.is_watching;
        if has_state {
            self.queue.clear();
            self.give_up(shared, "it has state from a cluster that has been replaced");
        } else {
            self.clear_numbers(true);
        }
    }
}

impl Link {
    /// A set-up may wait for an election, but the node must at least have greeted the proxy.
    fn handshake_deadline(&self) -> Instant {
        match self.wire.server {
            None => self.since.after(limits::PROXY_LINK_TIMEOUT),
            Some(_) => Instant::NEVER,
        }
    }
}
