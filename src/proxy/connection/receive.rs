//! Decides what each reply from a node means, and delivers the ones that are results.
//!
//! | reply to a numbered command | its only copy | an earlier copy is in doubt |
//! |---|---|---|
//! | a value, or an error that the session has counted | deliver | deliver |
//! | the node cannot serve (`LOADING`, `INDOUBT`) | fail over | fail over |
//! | a refusal (`OOM`, `NOPERM`) | deliver; later commands get new numbers | ask the log |
//! | `SESSIONGAP` | renumber in another session | renumber in another session |
//! | the session has been evicted | renumber in another session | `INDOUBT` |
//! | the reply is no longer cached | | `INDOUBT` |
//!
//! A refusal reveals nothing about earlier copies, because the node has not consulted the session.
//! To ask the log, the proxy sends `PROXY SETTLE` with the refusal under the same number. It gets
//! the cached reply if a copy has run. Otherwise the refusal becomes the number's reply.
//!
//! Renumbering is safe because a session runs its numbers in order. If the oldest has not run,
//! neither has any later one.

use raftkv_base::limits;
use raftkv_base::testing::bugs::{Mutation, is_on};
use raftkv_base::types::{Lineage, SessionId};
use raftkv_client::failover::is_size_refusal;
use raftkv_commands::Trait;
use raftkv_commands::args::is;
use raftkv_commands::error::CommandError;
use raftkv_commands::resend::CONFLICT;
use raftkv_proto::proxy::{CANCELLED, Cursor, Note};
use raftkv_proto::reply::TOO_MANY_FRAMED_CLIENTS;

use super::failover::KILLED;
use super::send::holds_back_numbers;
use super::{Closure, Connection, Expected, Link, Phase, Shared};
use crate::answer::{Answer, error, integer, is_nil};
use crate::io::{SocketId, prepared};
use crate::pool::Session;
use crate::request::{Class, Command};
use crate::wire::Incoming;

const UNSETTLED: &[u8] = b"-INDOUBT the node failed, and the cluster cannot tell any more whether the command was executed\r\n";

/// Whether an earlier node may have accepted a command that is now refused with this error.
///
/// Any other `ERR` at queueing time follows from the command table and from fixed limits. A node
/// that lags in its command set answers `CLUSTERDOWN`. If a release lets another command be
/// queued without a new command set, the previous release's refusal of it belongs here.
fn depends_on_node(error: &[u8]) -> bool {
    !error.starts_with(b"ERR ") || is_size_refusal(error)
}

impl Connection {
    pub(super) fn receive_from_node(
        &mut self,
        shared: &mut Shared,
        socket: SocketId,
        mut bytes: &[u8],
    ) {
        if let Some(link) = self.link.as_mut().filter(|link| link.wire.socket == socket) {
            link.wire.received_bytes += bytes.len();
        }
        while let Some(link) = self.link.as_mut().filter(|link| link.wire.socket == socket) {
            let (is_push, payload) = match link.wire.receive(&mut bytes) {
                Ok(None) => return link.heard(shared),
                Ok(Some(Incoming::Push(payload))) => (true, payload),
                Ok(Some(Incoming::Reply(payload))) => (false, payload),
                Err(cause) => {
                    if let Some(node) = shared.cluster.node_mut(link.node) {
                        node.refused(&mut shared.io, shared.now, &cause);
                    }
                    return self.lose_link(shared, false);
                }
            };
            let expected = if is_push { None } else { link.expected.pop_front() };
            match (Note::split(&payload), expected) {
                (Some((note, push)), None) if is_push => self.handle_push(shared, note, push),
                (Some((note, reply)), Some(expected)) => {
                    self.handle_reply(shared, expected, note, reply);
                    // It can send nothing more, so its end would look like a failure.
                    if self
                        .link
                        .as_ref()
                        .is_some_and(|it| it.is_half_closed && it.expected.is_empty())
                    {
                        self.drop_link(shared);
                    }
                }
                _ => return self.lose_link(shared, false),
            }
        }
    }

    /// Gives up a new link, because its node has too many clients.
    fn find_node_full(&mut self, shared: &mut Shared) {
        if let Some(node) = shared.cluster.node_mut(self.link().node) {
            node.report_full(&mut shared.io, shared.now);
        }
        self.retries.was_turned_away = true;
        self.lose_link(shared, false);
    }

    /// The node has not even opened a link's channel, for the same reason.
    pub(crate) fn refuse_channel(&mut self, shared: &mut Shared, socket: SocketId) {
        if self.link.as_ref().is_some_and(|link| link.wire.socket == socket) {
            self.find_node_full(shared);
        }
    }

    fn link(&mut self) -> &mut Link {
        self.link.as_mut().expect("a message has just arrived on it")
    }

    fn handle_push(&mut self, shared: &mut Shared, note: Option<Note<'_>>, push: &[u8]) {
        let (is_ready, is_blocked) = (self.link().is_ready, self.link().sent > 0);
        match note {
            // `PROXY RESUME` has not moved the subscriptions back yet, and will repeat these.
            Some(Note::Delivered { .. })
                if !is_ready && !is_on(Mutation::ProxyForwardsEarlyMessages) =>
            {
                return;
            }
            Some(Note::Delivered { is_sharded, cursor }) => {
                self.setup.listening.messages_delivered(is_sharded, cursor)
            }
            Some(Note::Watched(revision)) if is_ready => {
                self.setup.listening.changes_delivered(revision)
            }
            Some(Note::Rewritten(args)) if is_blocked && !is_on(Mutation::ProxyForgetsStreamId) => {
                let old = std::mem::replace(&mut self.queue[0].command, Command::new(args.iter()));
                self.queue_bytes = self.queue_bytes + self.queue[0].command.cost() - old.cost();
            }
            // The node still answers a client that has killed itself.
            Some(Note::Killed) if is_blocked && self.queue[0].name() == "client|kill" => {
                self.setup.forbid_resuming(KILLED);
            }
            Some(Note::Killed) => {
                let cause =
                    "its node has ended it, for CLIENT KILL or a limit on a subscriber's messages";
                return self.close(shared, Closure::Because(cause));
            }
            Some(_) => {}
            None => {
                let can_move = !self.is_tied_to_link();
                if !self.setup.listening.pushed(push, can_move) {
                    // The next set-ups show whether any node has the watch's history.
                    return self.lose_link(shared, false);
                }
            }
        }
        if self.phase == Phase::Open {
            self.output.extend_from_slice(push);
            if let Some(keys) = &self.cached_keys {
                keys.borrow_mut().pushed(push, &mut self.output);
            }
        }
    }

    fn handle_reply(
        &mut self,
        shared: &mut Shared,
        expected: Expected,
        note: Option<Note<'_>>,
        reply: &[u8],
    ) {
        let answer = Answer::of(reply);
        match (expected, answer) {
            (Expected::Request, Answer::Refused(text))
                if !matches!(note, Some(Note::ScriptError))
                    && self.rejects_repeated_login(text) =>
            {
                self.has_failed = true;
                let refusal = String::from_utf8_lossy(text);
                return self.give_up(shared, &format!("its new node refuses its login: {refusal}"));
            }
            (Expected::Request, _) => {
                let mut start = Cursor::default();
                match note {
                    Some(Note::Subscribed(cursor)) => start = cursor,
                    Some(Note::Watching(revisions)) => self.setup.watched.note_revisions(revisions),
                    // Without a session, a resend could not show whose error this is.
                    Some(Note::ScriptError) if self.queue[0].session_refusal.is_some() => {
                        return self.handle_answer(shared, Answer::Value, reply, start);
                    }
                    _ => {}
                }
                return self.handle_answer(shared, answer, reply, start);
            }
            (Expected::Ignored, _) => {}
            (Expected::Discarded, _) => {
                self.link().awaited -= 1;
                // That copy may still reach the log, so its number must stay out of reach.
                if answer == (Answer::Unavailable { is_in_doubt: true }) && self.numbered == 0 {
                    self.session = None;
                }
            }
            (Expected::Attach, _) if *reply == error(TOO_MANY_FRAMED_CLIENTS.as_bytes()) => {
                return self.find_node_full(shared);
            }
            (_, Answer::Unavailable { .. }) => return self.lose_link(shared, false),
            (Expected::Session, _) => {
                self.link().awaited -= 1;
                let sent = self.link().sent;
                match integer(reply) {
                    Some(id @ 1..) => self.session = Some(Session::new(SessionId(id as u64))),
                    Some(_) => return self.lose_link(shared, false),
                    // The user may not write, or the log is full. The node will say so itself.
                    None => {
                        if let Some(request) = self.queue.get_mut(sent) {
                            request.session_refusal = Some(reply.into());
                        }
                    }
                }
            }
            (Expected::Close, _) => self.session_closed(shared, answer, reply),
            // The user's rights may have changed. The transaction aborts, but the connection stays.
            (Expected::Watch, Answer::Refused(_)) => {
                self.setup.watched.lose();
                return self.replace_link(shared);
            }
            (Expected::Attach, _) => {
                self.retries.was_turned_away = false;
                let link = self.link();
                link.is_attached = true;
                if let Some(node) = shared.cluster.node_mut(link.node) {
                    node.last_attach = (link.since, shared.now);
                }
                if integer(reply).map(|it| Lineage(it.cast_unsigned())) != shared.cluster.lineage()
                {
                    return self.lose_link(shared, false);
                }
            }
            (Expected::Setup | Expected::Resume, Answer::Refused(text))
                if !is_on(Mutation::ProxyIgnoresFailedLogin) =>
            {
                return self.fail_setup(shared, text);
            }
            (Expected::Setup | Expected::Watch | Expected::Resume | Expected::Queued, _) => {}
        }
        if !self.link().is_ready && self.link().expected.is_empty() {
            self.finish_setup(shared);
        }
    }

    /// A lagging node accepts an old password at first, and then refuses every command. The client
    /// has not seen its login fail, so it would keep using a connection that can never work again.
    fn rejects_repeated_login(&self, refusal: &[u8]) -> bool {
        self.link.as_ref().is_some_and(|link| link.has_repeated_login)
            && refusal.ends_with(CommandError::WrongPassword.message().as_bytes())
            && !matches!(self.queue[0].name(), "auth" | "hello")
    }

    /// Handles the reply to the oldest command.
    fn handle_answer(
        &mut self,
        shared: &mut Shared,
        answer: Answer<'_>,
        reply: &[u8],
        start: Cursor,
    ) {
        let (request, link) = (&mut self.queue[0], self.link.as_mut().expect("it has replied"));
        let (class, was_in_doubt) = (request.class, request.is_in_doubt);
        let is_retired = self.session.as_ref().is_some_and(|session| session.is_retired);
        link.sent -= 1;
        link.progress.owed_since = None;
        link.sent_writes -= usize::from(request.is_write());
        link.observers -= usize::from(holds_back_numbers(request));
        match answer {
            Answer::Unavailable { is_in_doubt } if class != Class::Once => {
                request.is_in_doubt |= is_in_doubt;
                request.wants_number = request.spec.is_some_and(|it| it.has(Trait::RunsScript));
                self.lose_link_after_head(shared);
            }
            Answer::Refused(text) if text == CANCELLED.as_bytes() && link.is_half_closed => {
                self.end_chain(shared);
                self.return_session(shared);
                match self.input.is_ended {
                    true => self.close(shared, Closure::Requested),
                    false => self.cancel_for_stop(shared),
                }
            }
            // The transaction may have run on an earlier node, which had queued this command. If it
            // has not, this refusal makes EXEC fail.
            Answer::Refused(text)
                if was_in_doubt
                    && self.numbered > 0
                    && self.setup.exec_class().is_some()
                    && class == Class::Stateful
                    && depends_on_node(text) =>
            {
                self.succeed(shared, b"+QUEUED\r\n", start);
            }
            // An earlier node may have accepted it, and run the next writes in that database.
            Answer::Refused(text)
                if was_in_doubt
                    && self.numbered > 0
                    && request.name() == "select"
                    && depends_on_node(text) =>
            {
                self.give_up(shared, "SELECT was refused when it was sent again");
            }
            Answer::Refused(_)
                if request.name() == "multi" && self.setup.exec_class().is_none() =>
            {
                // The node has closed the link. It has run nothing after MULTI, unless an earlier
                // node has.
                if was_in_doubt && self.numbered > 0 {
                    return self.give_up(shared, "MULTI was refused when it was sent again");
                }
                self.deliver(reply, start);
                self.clear_numbers(true);
                self.forget_sent();
                self.replace_link(shared);
            }
            // The node would accept the write by now, but it has not run without a session.
            Answer::SessionOver
                if request.number.is_none() && request.session_refusal.is_some() =>
            {
                let refusal = request.session_refusal.take().unwrap_or_default();
                if refusal.starts_with(b"-MISCONF ") {
                    // The log has taken this copy, so it has space for a session again.
                    request.is_in_doubt = false;
                    self.lose_link_after_head(shared);
                } else {
                    self.succeed(shared, &refusal, start);
                }
            }
            _ if request.number.is_none() => self.succeed(shared, reply, start),
            Answer::Value if class == Class::Pop && is_nil(reply) => {
                self.end_chain(shared);
                self.succeed(shared, reply, start);
            }
            Answer::Value => self.count_and_deliver(shared, reply),
            // The number is used up, so the old node can no longer pop. It waits under the next.
            Answer::Executed(_) if class == Class::Pop => {
                self.count(0);
                // No pop that was chained to it can have run, or can run from now on.
                self.queue.iter_mut().take(1 + self.numbered).for_each(|it| it.is_in_doubt = false);
                if self.numbered > 0 {
                    self.end_chain(shared);
                }
                self.has_failed = false;
                if self.phase != Phase::Open {
                    self.return_session(shared);
                    self.close(shared, Closure::Requested);
                }
            }
            Answer::Gap if request.is_chained => self.rewind(shared, 1, true),
            Answer::Executed(text) => self.count_and_deliver(shared, &error(text)),
            Answer::Forgotten => {
                shared.counters.in_doubt += 1;
                self.count_and_deliver(shared, reply);
            }
            Answer::Refused(text)
                if was_in_doubt
                    && request.refusal.is_none()
                    && class != Class::Pop
                    && !is_on(Mutation::ProxyTrustsRefusal) =>
            {
                request.refusal = Some(text.into());
                self.rewind(shared, 1, false);
            }
            // A gap proves nothing if it is the number of a command whose outcome is unknown.
            Answer::Refused(_) | Answer::SessionOver | Answer::Gap
                if was_in_doubt
                    && (answer != Answer::Gap || is_retired)
                    && !is_on(Mutation::ProxyTrustsRefusal) =>
            {
                shared.counters.in_doubt += 1;
                self.session.iter_mut().for_each(|session| session.is_retired = true);
                self.count_and_deliver(shared, UNSETTLED);
            }
            // A read is refused for memory only because it was in the log with writes.
            Answer::Refused(text) if class != Class::Read || !is_growth_refusal(text) => {
                self.succeed(shared, reply, start);
                self.rewind(shared, 0, true);
            }
            Answer::Refused(_) => self.rewind(shared, 1, true),
            Answer::Gap | Answer::SessionOver | Answer::Unavailable { .. } => {
                self.session.iter_mut().for_each(|session| session.is_retired = true);
                self.rewind(shared, 1, true);
            }
        }
    }

    /// The oldest command is a pop that has taken nothing, so those that were chained to it have not run.
    fn end_chain(&mut self, shared: &mut Shared) {
        match self.link().sent {
            0 => self.clear_numbers(false),
            _ => self.rewind(shared, 1, true),
        }
    }

    /// Records that the session has counted the oldest command.
    fn count(&mut self, reply_bytes: usize) {
        let session = self.session.as_mut().expect("a numbered command has a session");
        let number = self.queue[0].number.take().expect("it has a number");
        (session.awaited, self.numbered) = (number.next(), self.numbered - 1);
        session.cached_bytes += reply_bytes;
    }

    fn count_and_deliver(&mut self, shared: &mut Shared, reply: &[u8]) {
        self.count(reply.len());
        self.reply_sizes.record(self.queue[0].class, reply.len());
        self.has_written |= self.queue[0].class != Class::Read;
        self.window = limits::PROXY_WINDOW.min(self.window + 1);
        if self.phase != Phase::Open {
            let text =
                "a client left while a node failed, and the element that was popped for it is lost";
            shared.io.log(log::Level::Warn, text.to_owned());
        }
        let is_cached = self.queue[0].is_in_doubt;
        self.succeed(shared, reply, Cursor::default());
        // The node tracks the keys from now on, but the cached reply may be older.
        if is_cached && !is_on(Mutation::ProxyKeepsCachedRead) {
            self.invalidate_cache();
        }
    }

    /// Delivers a node's reply to the oldest command.
    pub(super) fn succeed(&mut self, shared: &mut Shared, reply: &[u8], start: Cursor) {
        self.note_cached_keys(shared, reply);
        if let Some(place) = self.lock_place.take().filter(|_| is_nil(reply)) {
            shared.lock_places.keep(shared.now, *place);
        }
        shared.spare_buffers.put(self.deliver(reply, start).bytes);
        // Invalidations would reach it as replies.
        self.cached_keys.take_if(|_| !self.setup.is_resp3);
        self.progress_at = shared.now;
        (self.has_failed, self.retries) = Default::default();
        if self.phase != Phase::Open {
            self.close(shared, Closure::Requested);
        }
        if let Some(next) = self.queue.front_mut().filter(|next| next.own_class.blocks()) {
            // As in Redis, its timeout starts when the commands before it have run.
            next.since = shared.now;
        }
    }

    /// Remembers the keys that the client may cache from the reply to the oldest command.
    #[inline]
    fn note_cached_keys(&mut self, shared: &mut Shared, reply: &[u8]) {
        let (request, caches) = (&self.queue[0], &mut shared.caches);
        let keys = match (self.setup.redirect, &mut self.cached_keys) {
            (_, own) if self.setup.is_resp3 && request.name() == "client|id" => {
                let own = own.get_or_insert_with(|| caches.new_keys());
                return integer(reply).into_iter().for_each(|id| caches.add_receiver(id, own));
            }
            _ if !self.setup.is_tracking() => return,
            (None, own) if request.name() == "client|tracking" && own.is_some() => {
                // The client may have turned tracking off, and would not expect invalidations then.
                let is_off = request.command.args().get(2).is_some_and(|it| is(it, "off"));
                return own
                    .iter()
                    .filter(|_| is_off)
                    .for_each(|it| it.borrow_mut().invalidate_all(&mut Vec::new()));
            }
            (Some(id), _) => caches.receiver(id),
            (None, own) => {
                self.setup.is_resp3.then(|| own.get_or_insert_with(|| caches.new_keys()).clone())
            }
        };
        let Some(keys) = keys else { return };
        match request.name() {
            "exec" => self.setup.queued().for_each(|command| keys.borrow_mut().add(command)),
            _ => keys.borrow_mut().add(&request.command),
        }
        if self.setup.redirect.is_some() && caches.is_full() {
            shared.cluster.wake_connections();
        }
    }

    /// Removes and returns the oldest command, and passes its reply to the client.
    pub(super) fn deliver(&mut self, reply: &[u8], start: Cursor) -> Command {
        let mut request = self.queue.pop_front().expect("a command is answered");
        self.lock_place = None;
        self.queue_bytes -= request.command.cost();
        self.writes -= usize::from(request.is_write());
        self.numbered -= usize::from(request.number.is_some());
        let own_reply = request.own_reply.take();
        let reply = own_reply.as_deref().unwrap_or(reply);
        let is_conflict = self.setup.watched.is_kept && request.name() == "exec" && is_nil(reply);
        let conflict = is_conflict.then(|| error(CONFLICT.as_bytes()));
        if self.setup.record(&mut request, reply, start) && self.phase == Phase::Open {
            prepared(&mut self.output).extend_from_slice(conflict.as_deref().unwrap_or(reply));
        }
        if let Some(write) = request.digest {
            self.pipeline.answered.push(write, self.queue.len());
        }
        if self.end_pipeline(self.input.arrived) {
            (self.has_written, self.window) = (false, limits::PROXY_WINDOW);
            self.queue.shrink_to(16);
        }
        request.command
    }

    /// Discards the replies in flight, so that the queue is sent again from its start. The commands
    /// in flight follow the first `skipped`. With `renumbers`, none in the queue can have run.
    fn rewind(&mut self, shared: &mut Shared, skipped: usize, renumbers: bool) {
        if !self.queue.is_empty() {
            self.window = 1;
        }
        let Some(link) = &mut self.link else { return self.clear_numbers(false) };
        // The node has ended the transaction of an EXEC that must be sent again.
        let needs_transaction = renumbers && skipped == 1 && self.queue[0].name() == "exec";
        let mut in_flight = self.queue.iter_mut().skip(skipped).take(link.sent);
        // Any other command has changed the link, and only a new link undoes that.
        let is_unchanged = in_flight.all(|request| {
            request.is_in_doubt |= !renumbers;
            matches!(request.class, Class::Free | Class::Read | Class::SlowRead | Class::Write)
                && request.name() != "exec"
                || request.is_chained
        });
        if !is_unchanged || needs_transaction {
            if renumbers {
                self.clear_numbers(true);
                self.forget_sent();
            } else {
                self.mark_in_doubt(skipped);
            }
            return self.replace_link(shared);
        }
        let discarded = link.expected.iter_mut().filter(|it| **it == Expected::Request);
        discarded.for_each(|expected| *expected = Expected::Discarded);
        link.awaited += link.sent;
        link.exec_class = self.setup.exec_class();
        self.forget_sent();
        if renumbers {
            self.clear_numbers(false);
        }
    }

    /// Takes back all numbers, none of which has been used. If a copy may still be on its way to
    /// the log, the session is dropped, so that its numbers stay out of that copy's reach.
    pub(super) fn clear_numbers(&mut self, may_be_in_flight: bool) {
        let mut is_reusable = !may_be_in_flight;
        if self.numbered > 0 {
            for request in self.queue.iter_mut().filter(|request| request.number.is_some()) {
                is_reusable &= !request.is_in_doubt;
                (request.number, request.is_in_doubt, request.refusal) = (None, false, None);
            }
        }
        self.numbered = 0;
        self.session.take_if(|it| {
            (!is_reusable || it.is_retired) && !is_on(Mutation::ProxyReusesDoubtfulSession)
        });
        self.session.iter_mut().for_each(|session| session.next = session.awaited);
    }
}

fn is_growth_refusal(text: &[u8]) -> bool {
    text.starts_with(b"OOM ") || text.starts_with(b"MISCONF ")
}
