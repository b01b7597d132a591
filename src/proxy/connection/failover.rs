//! Opens and replaces a connection's link.
//!
//! A link is replaced at once, and each usable node is tried before the first pause. While that
//! fails, commands are held until `timeout.rs` ends their wait. Blocked clients and subscribers keep
//! waiting.

use std::collections::VecDeque;

use raftkv_base::limits;
use raftkv_base::limits::scaled;
use raftkv_base::testing::bugs::{Mutation, is_on};
use raftkv_base::types::{Instant, Revision};
use raftkv_proto::unready::denied;

use super::progress::Progress;
use super::timeout::close_commands;
use super::{Closure, Connection, Expected, Link, Phase, Retries, Shared};
use crate::answer::error;
use crate::cluster::Usability;
use crate::request::{Class, Command, Request};

/// Why a client that has named itself in `CLIENT KILL` gets no other link.
pub(super) const KILLED: &str = "it has ended itself with CLIENT KILL";

/// Tells a client to drop its whole cache.
const INVALIDATE_ALL: &[u8] = b">2\r\n$10\r\ninvalidate\r\n_\r\n";

pub(super) fn settles_for_closed_client() -> bool {
    !is_on(Mutation::ProxyLeavesPopOfClosedClient)
}

impl Connection {
    fn needs_link(&self) -> bool {
        matches!(self.phase, Phase::Open | Phase::Settling(_))
            && (!self.queue.is_empty() || self.setup.expects_pushes())
    }

    /// Whether its link is ready, on a node that can serve it.
    pub(super) fn is_served(&self, shared: &Shared) -> bool {
        self.link.as_ref().is_some_and(|it| it.is_ready && !it.is_half_closed)
            && self.has_usable_node(shared)
    }

    fn has_usable_node(&self, shared: &Shared) -> bool {
        self.link.as_ref().is_some_and(|it| shared.cluster.usability(it.node) == Usability::Usable)
    }

    /// Whether the client would notice the replacement of its link.
    pub(super) fn is_tied_to_link(&self) -> bool {
        let has_sent = self.link.as_ref().is_some_and(|link| link.sent > 0);
        self.setup.obstacle().is_some() || has_sent && self.queue[0].class == Class::Once
    }

    /// When a link must be opened or given up.
    pub(super) fn link_deadline(&self, shared: &Shared) -> Instant {
        let next_attempt = match &self.link {
            None if self.needs_link() && self.retries.paused_until > shared.now => {
                self.retries.paused_until
            }
            _ => self.handshake_deadline(shared),
        };
        next_attempt.min(self.final_deadline())
    }

    /// A set-up may wait for an election, but the node must at least have accepted the link.
    fn handshake_deadline(&self, shared: &Shared) -> Instant {
        let Some(link) = self.link.as_ref().filter(|it| !it.is_attached) else {
            return Instant::NEVER;
        };
        let Some(node) = shared.cluster.node(link.node) else { return link.since };
        let allowed = node.patience(&shared.settings) * (2 << self.retries.slow_links.min(8));
        // A node that is still accepting older links has not reached this one.
        let (opened_at, accepted_at) = node.last_attach;
        let start = if opened_at <= link.since { accepted_at.max(link.since) } else { link.since };
        start.after(allowed.min(limits::PROXY_LINK_TIMEOUT))
    }

    /// When the connection is closed unless a node serves it. A set-up on a usable node may take any
    /// time, as during a long script, because the client's cache was emptied with the last link.
    fn final_deadline(&self) -> Instant {
        match (self.phase, self.retries.cut_off_since) {
            (Phase::Settling(until), _) => until,
            (_, Some(since)) if self.setup.has_cache() => since.after(limits::UNAVAILABLE_GRACE),
            _ => Instant::NEVER,
        }
    }

    /// Leaves a node that has failed, and acts on the deadlines that have passed.
    pub(super) fn supervise(&mut self, shared: &mut Shared) {
        if matches!(self.phase, Phase::Settling(until) if shared.now >= until) {
            return self.close(shared, Closure::Requested);
        }
        self.link.iter_mut().for_each(|link| link.note_receipts(shared));
        if self.is_stuck(shared) {
            self.suspect_large_reply(shared);
            self.lose_link(shared, true);
        }
        if self.has_left(shared) {
            return self.fail_queue(shared);
        }
        if self.is_served(shared) {
            let is_waiting = self.queue.front().is_none_or(|oldest| oldest.class.blocks());
            self.retries.failing_since.take_if(|_| is_waiting);
            self.retries.cut_off_since = None;
        } else {
            self.supervise_unserved(shared);
        }
        self.time_out(shared);
    }

    fn supervise_unserved(&mut self, shared: &mut Shared) {
        if let Some(link) = &self.link {
            let is_slow = shared.read_at >= self.handshake_deadline(shared);
            let must_leave = match shared.cluster.usability(link.node) {
                _ if is_slow => true,
                Usability::Usable | Usability::Reachable => false,
                // A cache must not be trusted while its invalidations may be lost.
                _ if self.setup.has_cache() => true,
                // The node may only be paused, and an administrative command may be the cause.
                Usability::Replaced => !self.is_tied_to_link() || self.queue.is_empty(),
                Usability::Silent => !link.is_ready,
            };
            if must_leave {
                if shared.cluster.node(link.node).is_some_and(|node| !node.answers()) {
                    self.suspect_large_reply(shared);
                }
                self.lose_link(shared, true);
                self.retries.slow_links += u32::from(is_slow);
            }
        }
        let is_cut_off = self.needs_link() && !self.has_usable_node(shared);
        self.retries.cut_off_since =
            self.retries.cut_off_since.or(Some(shared.now)).filter(|_| is_cut_off);
        if !self.needs_link() {
            self.retries.failing_since = None;
            return;
        }
        self.retries.failing_since.get_or_insert(shared.now);
        if shared.now >= self.final_deadline() {
            self.give_up(shared, "it caches keys, and no node could serve it for 2.5 s");
        } else if self.has_left(shared) {
            self.fail_queue(shared);
        }
    }

    /// Whether the client has lost interest, and its commands would have to be held or resent.
    fn has_left(&self, shared: &Shared) -> bool {
        if !self.has_lost_interest()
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
        let Some(chosen) = shared.cluster.choose(&self.retries.tried, !self.needs_majority())
        else {
            if !std::mem::take(&mut self.retries.tried).is_empty() {
                self.retries.paused_until = shared.now.after(self.retries.backoff.next_pause());
            }
            return;
        };
        if self.is_remote && !chosen.needs_login {
            // A command that an earlier link has carried may have run, and must get no error.
            if self.last_socket == self.client {
                self.output.extend(error(denied().as_bytes()));
            }
            return self.close(
                shared,
                Closure::Because(
                    "protected mode refuses other hosts while no password is required",
                ),
            );
        }
        let has_lost_watch = self.setup.watched.is_lost && !is_on(Mutation::ProxyForgetsWatch);
        let resume = (self.was_ready && !is_on(Mutation::ProxyResubscribesAtEnd))
            .then(|| self.setup.listening.resume(has_lost_watch));
        if resume.as_ref().is_some_and(|it| it.bytes.len() > scaled(limits::COMMAND_BYTES)) {
            self.give_up(shared, "its newest subscriptions are too large to resume (over 12 MiB)");
            // A blocking pop may still have to be cancelled.
            return self.connect(shared);
        }
        self.last_socket = self.last_socket.next_link();
        let mut wire = shared.io.open_link(self.last_socket, chosen, &shared.settings, shared.now);
        let mut expected = VecDeque::new();
        let mut send = |command: &Command, kind| {
            wire.send(None, command.args().iter());
            expected.push_back(kind);
        };
        let name = shared.io.name_of(self.last_socket);
        send(&Command::new([&b"PROXY"[..], b"ATTACH", &name]), Expected::Attach);
        if self.is_remote {
            send(&Command::new([&b"PROXY"[..], b"REMOTE"]), Expected::Ignored);
        }
        let login = self.setup.login();
        login.iter().for_each(|command| send(command, Expected::Setup));
        let closes = self.claim.as_ref().map_or(Vec::new(), |claim| close_commands(claim));
        closes.iter().for_each(|command| send(command, Expected::Close));
        if !is_on(Mutation::ProxyForgetsWatch) {
            self.setup.replay_watches().iter().for_each(|command| send(command, Expected::Watch));
        }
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
            node: chosen.key(),
            since: shared.now,
            expected,
            is_attached: false,
            has_repeated_login: login.is_some(),
            progress: Progress { owed_since: Some(shared.now), seen_at: Instant::ZERO },
            is_dead: false,
            is_ready: false,
            sent: 0,
            observers: 0,
            sent_writes: 0,
            reads_since_write: 0,
            awaited: closes.len(),
            exec_class: self.setup.exec_class(),
            has_shortened_wait: false,
            is_half_closed: false,
            is_unsubscribing: false,
            can_chain: false,
        });
    }

    pub(super) fn finish_setup(&mut self, shared: &mut Shared) {
        self.link.iter_mut().for_each(|link| link.is_ready = true);
        self.retries.compacted.clear();
        self.close_previous_link(shared);
        if std::mem::replace(&mut self.was_ready, true) {
            shared.counters.failovers += u64::from(self.phase == Phase::Open);
            self.invalidate_cache();
        }
    }

    /// A repeated command was refused, so the link is not in the state that the client expects.
    pub(super) fn fail_setup(&mut self, shared: &mut Shared, refusal: &[u8]) {
        if self.cancel_move(shared) {
            return;
        }
        let refusal = String::from_utf8_lossy(refusal);
        if let Some(details) = refusal.strip_prefix("COMPACTED ") {
            let Retries { compacted, failing_since, tried, .. } = &mut self.retries;
            let floor = details.split(' ').next().and_then(|it| it.parse().ok()).map(Revision);
            compacted.extend(self.link.as_ref().map(|link| (link.node, floor)));
            let lowest_floor = compacted.values().flatten().min().copied();
            // Another node may have a longer history, even one that is not usable at this moment.
            // A connection outlives its watches, so its commands must not time out meanwhile.
            let patience = shared.settings.timeout / if floor.is_some() { 2 } else { 1 };
            let may_wait = failing_since.is_none_or(|it| shared.now.since(it) < patience);
            let is_worth_trying = |node: u64| {
                !compacted.contains_key(&node)
                    && (may_wait || shared.cluster.usability(node) == Usability::Usable)
            };
            if shared.cluster.keys().any(is_worth_trying) {
                return self.lose_link(shared, false);
            }
            if let Some(floor) = lowest_floor {
                compacted.clear();
                tried.clear();
                self.setup.listening.end_watches_before(
                    floor,
                    self.setup.is_resp3,
                    &mut self.output,
                );
                return self.replace_link(shared);
            }
        }
        self.give_up(shared, &format!("it cannot be set up on another node: {refusal}"));
    }

    pub(super) fn invalidate_cache(&mut self) {
        if self.setup.is_resp3 && !is_on(Mutation::ProxyKeepsCache) {
            if self.setup.has_cache() {
                self.output.extend_from_slice(INVALIDATE_ALL);
            }
            self.cached_keys.iter().for_each(|it| it.borrow_mut().invalidate_all(&mut self.output));
        }
    }

    /// The node has answered that it cannot serve the oldest command.
    pub(super) fn lose_link_after_head(&mut self, shared: &mut Shared) {
        self.mark_in_doubt(1);
        self.lose_link(shared, false);
    }

    /// Gives up a link that has failed. `is_broken` means that no reply has said so.
    pub(super) fn lose_link(&mut self, shared: &mut Shared, is_broken: bool) {
        if self.cancel_move(shared) {
            return;
        }
        let Some(link) = &self.link else { return };
        let node = link.node;
        if is_broken && link.is_ready && shared.now.since(link.since) >= limits::PROXY_STABLE {
            let failing_since = self.retries.failing_since.filter(|_| !self.is_served(shared));
            self.retries = Retries { failing_since, ..Retries::default() };
        }
        let is_first_upload =
            !self.has_failed && self.request_bytes() > scaled(limits::UNSPLIT_COMMAND_BYTES);
        if let Some(link) = self.link.as_mut().filter(|_| is_broken || is_first_upload) {
            // A long command gets the whole timeout for its next attempt. One that its node has
            // given up does not, or nodes that always give up could hold it for ever. An upload
            // gets it once even then, because a node that shuts down gives its uploads up.
            link.note_receipts(shared);
            self.progress_at = self.progress_at.max(link.progress.seen_at);
            link.is_dead |= is_broken;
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
            match cause {
                KILLED => self.close(shared, Closure::Because(KILLED)),
                _ => self.give_up(shared, &format!("its node failed, and {cause}")),
            }
        }
    }

    /// Closes the link. The commands in flight are then in doubt.
    pub(super) fn drop_link(&mut self, shared: &mut Shared) {
        self.close_previous_link(shared);
        self.mark_in_doubt(0);
        let Some(link) = self.link.take() else { return };
        if link.expected.contains(&Expected::Discarded) && self.numbered == 0 {
            self.session = None;
        }
        // A new link starts before the command again, so that itself is sent and not its refusal.
        self.queue.iter_mut().take(1).for_each(|request| request.refusal = None);
        match link.is_dead {
            true => link.wire.reset(&mut shared.io),
            false => link.wire.close(&mut shared.io),
        }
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

    /// The proxy has begun to serve another cluster.
    pub(crate) fn change_cluster(&mut self, shared: &mut Shared) {
        self.drop_link(shared);
        (self.session, self.claim) = (None, None);
        self.setup.lose_kept_watch();
        let has_state = self.queue.iter().any(|request| request.is_in_doubt)
            || self.setup.expects_pushes()
            || self.setup.obstacle().is_some()
            || !self.setup.watched.is_empty();
        if has_state {
            self.clear_queue();
            self.give_up(shared, "it has state from a cluster that has been replaced");
        } else {
            self.clear_numbers(true);
        }
    }
}
