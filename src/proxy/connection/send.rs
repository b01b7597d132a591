//! Decides which commands of the queue may be in flight together, and numbers them.
//!
//! Whatever is in flight may be sent again, and must then take effect in the same order. Numbers
//! guarantee that among numbered commands. A read without a number could see a later write the
//! second time: in `GET k`, `DEL k`, a repeated `GET` would return nil. A read is therefore
//! numbered if a write is in the same queue. If it has already left without a number, the write
//! waits for it. Numbered commands also wait for an unanswered `WATCH` or `SUBSCRIBE`, which would
//! start later the second time.
//!
//! A blocking pop is sent alone, except that the pops which directly follow it are *chained* to it. The
//! node runs such a pop only if it can do so in the same batch, after the one before it has taken an
//! element, and otherwise refuses it. A chained pop therefore never waits, and never runs out of order.
//!
//! The session caches the replies in flight, up to a limit in bytes. Their size is not known in
//! advance, so it is estimated from the connection's recent replies.

use raftkv_base::limits;
use raftkv_base::limits::scaled;
use raftkv_base::testing::bugs::{Mutation, is_on};
use raftkv_base::types::{Instant, RequestSeq, SessionId};
use raftkv_proto::frame::SessionMark;

use super::{Connection, Expected, Link, Phase, Shared};
use crate::cluster::Usability;
use crate::lock_places::LockPlace;
use crate::pool::Session;
use crate::request::{Class, Request};

/// Marks a write for which the cluster has refused to open a session. The node can then word its
/// own refusal of that write, but cannot run it even if the user's rights have changed, so it is
/// safe to resend. A session's ID is a revision, and no cluster reaches this one.
const MISSING_SESSION: SessionMark = SessionMark {
    session: SessionId((1 << 62) - 1),
    number: RequestSeq(1),
    awaited: RequestSeq(1),
};

/// The reply that uses up the number of a blocking pop which has taken nothing.
const POP_CANCELLED: &[u8] = b"ERR the blocking command was cancelled";

/// The expected size of a reply to a numbered read, and to a write.
#[derive(Debug)]
pub(super) struct ReplySizes([usize; 2]);

impl Default for ReplySizes {
    fn default() -> ReplySizes {
        ReplySizes([
            scaled(limits::PROXY_FIRST_READ_BYTES),
            scaled(limits::PROXY_USUAL_REPLY_BYTES),
        ])
    }
}

impl ReplySizes {
    /// A large reply raises the estimate at once, and small ones lower it gradually.
    pub(crate) fn record(&mut self, class: Class, bytes: usize) {
        let size = &mut self.0[usize::from(class != Class::Read)];
        let least = if class == Class::Read { scaled(limits::PROXY_USUAL_REPLY_BYTES) } else { 0 };
        *size = (*size - *size / 8).max(bytes).max(least);
    }

    /// Whether a command of this class may follow so many others in flight.
    fn allows(&self, class: Class, in_flight: usize) -> bool {
        let size = self.0[usize::from(class != Class::Read)];
        in_flight == 0 || (in_flight + 1) * size <= scaled(limits::PROXY_REPLY_BYTES)
    }
}

impl Connection {
    pub(super) fn send_requests(&mut self, shared: &mut Shared) {
        while self.send_next(shared).is_some() {}
        // A client that has closed its side may never read an element, so none must be popped.
        // A proxy that stops could not deliver it.
        let is_blocked = self.queue.front().is_some_and(|request| request.class.blocks());
        if let Some(link) = self.link.as_mut().filter(|link| link.sent > 0 && !link.is_half_closed)
            && is_blocked
            && (self.input.is_ended || shared.stop.is_some() && self.phase == Phase::Open)
        {
            link.is_half_closed = true;
            link.wire.close_write();
        }
    }

    /// Sends the first command that is not in flight. Returns `None` if there is none, or it must
    /// wait.
    fn send_next(&mut self, shared: &mut Shared) -> Option<()> {
        if self.is_held(self.link.as_ref()?.sent) {
            return None;
        }
        let link =
            self.link.as_mut().filter(|it| it.is_ready && it.awaited == 0 && !it.is_half_closed)?;
        let follows_alone = link.sent > 0 && self.queue[0].class.is_sent_alone();
        if link.sent > 0 && link.sent >= self.window || follows_alone && !link.can_chain {
            return None;
        }
        let request = self.queue.get_mut(link.sent)?;
        let (class, exec_class) = request.classify(link.exec_class, link.wire.is_newer());
        // A resent EXEC may have run with a write that a later node has refused to queue.
        let class = if request.number.is_some() { class.max(request.class) } else { class };
        let may_chain = class == Class::Pop && !request.is_in_doubt;
        let must_wait = match follows_alone {
            true => !may_chain || self.input.is_ended || shared.stop.is_some(),
            false => class.is_sent_alone() && link.sent > 0,
        };
        if class == Class::Last || must_wait {
            return None;
        }
        // The replies in flight may still end the kept watch. If they do not, a new link repeats it
        // before MULTI.
        if link.exec_class.is_some() && self.setup.is_resend(request) {
            if link.sent == 0 {
                self.setup.guard_resend();
                self.replace_link(shared);
            }
            return None;
        }
        // Inside the transaction, closing the sessions would take a new link.
        if request.session_refusal.is_none()
            && shared.pool.has_doubtful(self.setup.user())
            && shared.cluster.usability(link.node) == Usability::Usable
            && link.exec_class.is_none()
            && request.name() == "multi"
            && !request.is_in_doubt
        {
            self.close_doubtful_sessions(shared);
            return None;
        }
        // A few reads after a write are numbered too, so that the client's next write need not
        // wait. Many would push the write's reply out of the session's cache.
        let is_beside_write = self.writes > link.sent_writes && self.window > 1
            || self.numbered > 0 && link.reads_since_write < limits::PROXY_TRAILING_READS;
        // A read that was in flight without a number may have crashed its node, so it stays out of
        // the log.
        let is_beside_write = is_beside_write && !request.is_in_doubt || request.wants_number;
        let needs_number = matches!(class, Class::Write | Class::Pop)
            || request.number.is_some()
            || class == Class::Read
                && is_beside_write
                && link.observers == 0
                && !is_on(Mutation::ProxyRepeatsOvertakenRead);
        if needs_number {
            // Holding a write while its node cannot serve keeps it out of doubt.
            let must_wait = link.observers > 0 && !is_on(Mutation::ProxyRepeatsOvertakenRead)
                || shared.cluster.usability(link.node) != Usability::Usable
                || !self.reply_sizes.allows(class, link.sent);
            if must_wait {
                return None;
            }
            let is_new_write = request.number.is_none() && class != Class::Read;
            if is_new_write && shared.pool.has_doubtful(self.setup.user()) {
                self.close_doubtful_sessions(shared);
                return None;
            }
            if request.number.is_none() {
                self.session = self.session.take().or_else(|| shared.pool.take(self.setup.user()));
                let Some(session) = &mut self.session else {
                    link.wire.send_own(&[b"PROXY", b"OPEN"]);
                    link.expected.push_back(Expected::Session);
                    link.awaited += 1;
                    return None;
                };
                if session.is_retired {
                    return None;
                }
                if self.numbered == 0 && class != Class::Pop {
                    // This command releases the session's earlier replies.
                    session.cached_bytes = 0;
                }
                (request.number, session.next) = (Some(session.next), session.next.next());
                self.numbered += 1;
            }
        }
        shared.counters.resent += u64::from(request.is_in_doubt);
        (request.class, link.exec_class) = (class, exec_class);
        (request.is_chained, link.can_chain) = (follows_alone, may_chain);
        if class == Class::Pop && request.name() == "acquire" && !request.is_chained {
            let (places, node) = (&mut shared.lock_places, link.wire.nonce());
            let take = || places.take(shared.now, self.setup.database, request, node).into();
            self.lock_place.get_or_insert_with(take);
        }
        link.send(request, self.session.as_ref(), self.lock_place.as_deref_mut(), shared.now);
        Some(())
    }

    /// Tells the cluster to drop the delivered replies, if they take at least `least_bytes` and no
    /// numbered command is unanswered.
    #[inline]
    pub(super) fn release_replies(&mut self, least_bytes: usize) {
        if let (Some(session), Some(link), 0) = (&mut self.session, &mut self.link, self.numbered)
            && session.cached_bytes >= least_bytes
            && !session.is_retired
            && link.is_ready
            && !link.is_half_closed
            && (link.sent == 0 || !self.queue[0].class.blocks())
        {
            let [id, awaited] = [session.id.0, session.awaited.0].map(|it| it.to_string());
            link.wire.send_own(&[b"PROXY", b"RELEASE", id.as_bytes(), awaited.as_bytes()]);
            link.expected.push_back(Expected::Ignored);
            session.cached_bytes = 0;
        }
    }

    /// Returns the session to the pool once no command has a number.
    pub(super) fn return_session(&mut self, shared: &mut Shared) {
        if self.numbered > 0 || self.link.as_ref().is_some_and(|link| link.awaited > 0) {
            return;
        }
        self.release_replies(scaled(limits::PROXY_RELEASE_BYTES));
        let Some(mut session) = self.session.take() else { return };
        // A large reply that no link could release must not stay behind in an unused session.
        let must_close = session.is_retired || session.cached_bytes > scaled(limits::VALUE_BYTES);
        if must_close && !is_on(Mutation::ProxyReusesDoubtfulSession) {
            shared.pool.put_doubtful(self.setup.user(), session.id);
            return self.send_requests(shared);
        }
        session.is_retired = false;
        session.next = session.awaited;
        shared.pool.put(self.setup.user(), session);
    }

    /// Whether the oldest command waits for a node that can serve writes.
    pub(super) fn needs_majority(&self) -> bool {
        let class = |request: &Request| request.classify(self.setup.exec_class(), false).0;
        let writes =
            |it: &Request| matches!(class(it), Class::Write | Class::Pop) || it.number.is_some();
        self.phase != Phase::Open
            || self.setup.expects_pushes()
            || self.queue.front().is_some_and(writes)
    }
}

impl Link {
    fn send(
        &mut self,
        request: &Request,
        session: Option<&Session>,
        place: Option<&mut LockPlace>,
        now: Instant,
    ) {
        let mark = request.number.zip(session).map(|(number, session)| SessionMark {
            session: session.id,
            number,
            awaited: session.awaited,
        });
        let must_not_run = request.class == Class::Alone && request.session_refusal.is_some();
        let mark = mark.or(must_not_run.then_some(MISSING_SESSION));
        // A pop in doubt may have taken an element, or may still wait on its old node. Waiting
        // again under the same number could time out without ever consulting the session.
        let is_pop_in_doubt = request.class == Class::Pop && request.is_in_doubt;
        let cancellation =
            (is_pop_in_doubt && !is_on(Mutation::ProxySkipsSettling)).then_some(POP_CANCELLED);
        if let Some(error) = cancellation.or(request.refusal.as_deref()) {
            self.wire.send(mark, [&b"PROXY"[..], b"SETTLE", error].into_iter());
        } else if request.is_chained {
            self.wire.send(mark, request.command.args().iter());
        } else {
            if request.class.blocks() {
                self.shorten_wait(request, now);
            }
            if let Some(place) = place.filter(|it| it.known_by != self.wire.nonce()) {
                place.known_by = self.wire.nonce();
                let queued_ms = now.since(place.since).as_millis().to_string();
                self.wire.send_own(&[b"PROXY", b"QUEUED", queued_ms.as_bytes()]);
                self.expected.push_back(Expected::Ignored);
            }
            self.wire.send(mark, request.command.args().iter());
        }
        self.expected.push_back(Expected::Request);
        self.sent += 1;
        self.sent_writes += usize::from(request.is_write());
        self.reads_since_write = if request.is_write() {
            0
        } else {
            self.reads_since_write + usize::from(request.class == Class::Read)
        };
        self.observers += usize::from(holds_back_numbers(request));
    }

    /// Tells the node how much of a blocking command's timeout has passed.
    fn shorten_wait(&mut self, request: &Request, now: Instant) {
        let waited = now.since(request.since);
        let is_worth_it =
            waited >= limits::PROXY_PROBE_INTERVAL_SHORT && !is_on(Mutation::ProxyRestartsTimeout);
        if std::mem::replace(&mut self.has_shortened_wait, is_worth_it) || is_worth_it {
            let waited_ms = if is_worth_it { waited.as_millis() } else { 0 };
            self.wire.send_own(&[b"PROXY", b"WAITED", waited_ms.to_string().as_bytes()]);
            self.expected.push_back(Expected::Ignored);
        }
    }
}

/// Whether a command in flight observes the data without a number. A second copy would then observe
/// a later state than the cached replies of the commands after it.
pub(super) fn holds_back_numbers(request: &Request) -> bool {
    match request.class {
        Class::Read | Class::SlowRead => request.number.is_none(),
        Class::Stateful => {
            matches!(request.name(), "watch" | "kwatch" | "subscribe" | "psubscribe" | "ssubscribe")
                && !is_on(Mutation::ProxyNumbersAfterWatch)
        }
        _ => false,
    }
}
