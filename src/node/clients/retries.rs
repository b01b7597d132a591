//! Keeps client libraries from resending a pipeline whose writes may have run.
//!
//! go-redis resends a whole pipeline when its first error is CLUSTERDOWN or LOADING. The server
//! cannot see where a pipeline ends, so it tracks bursts: a burst lasts until the client has no
//! command outstanding. Writes in a session are safe to resend and do not count.
//!
//! A burst is also what [`raftkv_commands::abandoned`] remembers of a client that gives up.

use std::collections::VecDeque;
use std::time::Duration;

use raftkv_base::types::{ClientId, Instant};
use raftkv_commands::abandoned::{Departure, Digest, Digester, Leaving, RESENT};
use raftkv_commands::server::clients::reply_mode;
use raftkv_commands::{Group, Spec, TABLE};
use raftkv_proto::args::Args;
use raftkv_proto::reply::Reply;

use super::{Clients, Obstacle, Origin, Slot, State};
use crate::effect::Effect;
use crate::requests::{Request, Requests};

/// Flow control holds a bulk load back at least this often, because it does so once per commit.
const RECENTLY: Duration = Duration::from_millis(500);

/// A client that has given up and is gone. Its unsent writes have not been dropped yet.
#[derive(Debug)]
pub(super) struct Departed {
    user: String,
    digests: VecDeque<(u64, Digest)>,
}

/// The message of an error that client libraries retry, without its code.
pub(super) fn retried_message(reply: &Reply) -> Option<&str> {
    let Reply::Error(text) = reply else { return None };
    text.strip_prefix("CLUSTERDOWN ").or_else(|| text.strip_prefix("LOADING "))
}

impl Clients {
    /// Libraries wait out LOADING as they do a restart of Redis. Like
    /// CLUSTERDOWN, it says that the command has not run. Operators' commands keep their errors.
    pub(super) fn as_loading(
        &self,
        id: ClientId,
        command: Option<&Spec>,
        error: &str,
    ) -> Option<String> {
        let message = error.strip_prefix("CLUSTERDOWN ")?;
        let is_exempt = self.get(id)?.is_http || command?.group == Group::Raft;
        (!is_exempt).then(|| format!("LOADING {message}"))
    }

    /// Counts a command that enters a batch. `may_repeat` means that a resend would run it again.
    #[inline]
    pub(crate) fn join_batch(&mut self, origin: Origin, may_repeat: bool) {
        let Some(client) = self.find(origin.client) else { return };
        client.writing += 1;
        if may_repeat {
            client.note_write(origin);
        }
    }

    /// Records a write or a transaction that is about to run outside a session. If it repeats an
    /// abandoned one, answers it and returns `true`.
    #[inline]
    pub(crate) fn refuses_resend<'a>(
        &mut self,
        now: Instant,
        origin: Origin,
        commands: impl IntoIterator<Item = Args<'a>>,
        effects: &mut Vec<Effect>,
    ) -> bool {
        let Some(client) = self.find(origin.client) else { return false };
        let is_silent =
            matches!(client.outbox.slot(origin), Some(Slot::Command { is_silent: true, .. }));
        if client.is_http || origin.scope.may_block || is_silent {
            return false;
        }
        let write = commands.into_iter().fold(Digest::start(origin.scope.database), Digest::with);
        let (burst, outbox) = (&mut client.burst, &client.outbox);
        let depth = outbox.slots.len().max(burst.digests.len());
        while let Some(&(_, old)) = burst.digests.front().filter(|it| it.0 < outbox.first_slot) {
            burst.digests.pop_front();
            burst.answered.push(old, depth);
        }
        burst.digests.push_back((origin.slot, write));
        let is_resend = !client.is_half_closed
            && !self.abandoned.is_empty()
            && self.take_abandoned(origin.client, write);
        if is_resend {
            let client = self.find(origin.client).expect("it is connected");
            client.burst.answered.note_refusal(now);
            client.note_write(origin);
            self.answer(origin, Reply::Error(RESENT.into()), effects);
        }
        is_resend
    }

    /// When this command may be refused, if it repeats an abandoned write and its client may not wait.
    #[cold]
    pub(crate) fn holds_copy(
        &self,
        now: Instant,
        id: ClientId,
        (command, args): (&Spec, Args<'_>),
    ) -> Option<Instant> {
        let client =
            self.get(id).filter(|it| !(it.is_half_closed || it.is_http || it.is_proxied))?;
        let until = client.burst.answered.refuses_at(client.burst.waiting_since);
        if now >= until || client.block.transaction.is_some() != (command.name == "exec") {
            return None;
        }
        let write = client.digester().add(command, args, None)?;
        self.abandoned.has(client.login.user().as_bytes(), write).then_some(until)
    }

    #[cold]
    fn take_abandoned(&mut self, id: ClientId, write: Digest) -> bool {
        let client = self.connections[id.slot as usize].as_ref().expect("it is connected");
        self.abandoned.take(client.login.user().as_bytes(), write)
    }

    /// Forgets a write that has certainly not run, so that its resend succeeds.
    #[cold]
    pub(super) fn forget_write(&mut self, origin: Origin) {
        let Some(burst) = self.find(origin.client).map(|client| &mut client.burst) else { return };
        burst.writes -= 1;
        let place = burst.digests.binary_search_by_key(&origin.slot, |(slot, _)| *slot);
        let write = place.ok().and_then(|place| burst.digests.remove(place));
        if let Some((_, write)) = write.filter(|_| burst.departure != Departure::AtOnce) {
            self.take_abandoned(origin.client, write);
        }
    }

    /// Does the same for a client that has given up and is gone, if `reply` says that it has not run.
    #[cold]
    pub(super) fn forget_write_of_departed(&mut self, origin: Origin, reply: &Reply) {
        if retried_message(reply).is_some()
            && let Some(Departed { user, digests }) = self.departed.get(&origin.client)
            && let Ok(place) = digests.binary_search_by_key(&origin.slot, |(slot, _)| *slot)
        {
            self.abandoned.take(user.as_bytes(), digests[place].1);
        }
    }

    /// Keeps the writes of a client that has given up for after its removal.
    pub(super) fn keep_abandoned_writes(&mut self, id: ClientId) {
        if let Some(client) =
            self.find(id).filter(|client| client.burst.departure == Departure::GaveUp)
        {
            let digests = std::mem::take(&mut client.burst.digests);
            let departed = Departed { user: client.user().to_owned(), digests };
            self.departed.insert(id, departed);
        }
    }

    /// Called once the unsent writes of the clients that have given up are dropped.
    pub(crate) fn forget_departed(&mut self) {
        self.departed.clear();
    }

    /// Remembers the burst of a client that is leaving, if it may have waited for a reply in vain. Returns
    /// whether it has given up. Its commands that have not been sent must then be dropped.
    ///
    /// `has_more` means that its last commands follow in this turn, unless they have arrived before.
    pub(crate) fn note_departure(&mut self, now: Instant, id: ClientId, has_more: bool) -> bool {
        let client = self.connections.get_mut(id.slot as usize).and_then(Option::as_mut);
        let Some(client) = client.filter(|it| it.generation == id.generation) else { return false };
        let is_waiting = !client.parked.requests.is_empty() || !client.outbox.slots.is_empty();
        let is_exempt = client.is_half_closed
            || client.is_behind
            || client.is_proxied
            || client.awaits_only_data();
        if is_exempt || !is_waiting && !has_more {
            return false;
        }
        let (burst, closed_at) = (&client.burst, client.burst.unread_since.unwrap_or(now));
        let (waiting_since, last_input) =
            if is_waiting { (burst.waiting_since, burst.last_input) } else { (now, now) };
        let departure = self.abandoned.judge(Leaving { waiting_since, last_input, closed_at });
        if departure == Departure::AtOnce {
            return false;
        }
        let (mut digester, requests) = (client.digester(), &client.parked.requests);
        let parked = digests(&mut digester, requests, 0..requests.len());
        let mut writes = client.burst.answered.take();
        writes.extend(client.burst.digests.iter().map(|(_, write)| *write));
        // An earlier pipeline has ended if all its commands were answered.
        writes.retain(|_| is_waiting);
        let may_write = !writes.is_empty() || client.burst.may_park_write && !requests.is_empty();
        if digester.is_silent || departure == Departure::GaveUp && !may_write {
            return false;
        }
        if departure == Departure::InDoubt && has_more {
            writes.extend(parked);
            (client.burst.digester, self.has_late_commands) = (Some(digester.into()), true);
        }
        client.burst.departure = departure;
        for write in writes {
            self.abandoned.add(now, client.login.user().as_bytes(), write);
        }
        departure == Departure::GaveUp
    }

    /// Records newly read commands. Those of a client whose departure is in doubt are remembered before
    /// any is routed, because their resend may be in the same batch.
    #[inline]
    pub(crate) fn note_batch(&mut self, now: Instant, batch: &Requests) {
        let has_late_commands = std::mem::take(&mut self.has_late_commands);
        for (id, run) in batch.runs() {
            let client = self.connections.get_mut(id.slot as usize).and_then(Option::as_mut);
            let Some(client) = client.filter(|it| it.generation == id.generation) else { continue };
            client.burst.last_input = now;
            if client.outbox.slots.is_empty() && client.parked.requests.is_empty() {
                client.burst.waiting_since = now;
            }
            if has_late_commands && let Some(digester) = &mut client.burst.digester {
                for write in digests(digester, batch, run) {
                    self.abandoned.add(now, client.login.user().as_bytes(), write);
                }
            }
        }
    }

    /// Called when a connection's input is left in its socket.
    pub(crate) fn note_throttled(&mut self, now: Instant, id: ClientId) {
        let unread_since = self.get(id).and_then(|client| client.burst.unread_since);
        self.note_arrival(now, id);
        let Some(client) = self.find(id) else { return };
        client.burst.unread_since = unread_since.or(Some(now));
        client.burst.is_throttled = true;
        client.burst.throttled_at = Some(now);
        if client.outbox.slots.is_empty() {
            // A proxy must not conclude that its command was lost.
            self.note_part(id);
        }
    }

    /// The connections that flow control holds back, or recently did, and whose writes a resend
    /// would repeat. A proxy resends safely, and HTTP has no pipelines.
    pub(crate) fn interrupted_pipelines(
        &self,
        now: Instant,
        is_held: impl Fn(ClientId) -> bool,
    ) -> impl Iterator<Item = ClientId> {
        let is_recent = move |at| now.since(at) < RECENTLY;
        self.iter_with_ids().filter_map(move |(id, client)| {
            let burst = &client.burst;
            let was_held = is_held(id) || burst.throttled_at.is_some_and(is_recent);
            let has_write = burst.writes > 0 || burst.may_park_write;
            (was_held && has_write && !client.is_proxied && !client.is_http).then_some(id)
        })
    }

    /// Called for newly read requests: starts a burst if all earlier replies have left.
    pub(crate) fn note_arrival(&mut self, now: Instant, id: ClientId) {
        let turn = self.turn;
        let Some(client) = self.find(id) else { return };
        client.burst.unread_since = None;
        if !std::mem::take(&mut client.burst.is_throttled)
            && client.outbox.slots.is_empty()
            && client.parked.requests.is_empty()
            && client.outbox.left_in != turn
        {
            (client.burst.writes, client.burst.may_park_write) = (0, false);
            if client.burst.answered.end(now) {
                client.burst.digests.clear();
            }
            client.burst.since = now;
        }
    }

    /// Changes this turn's retryable errors to INDOUBT where a write of the burst ran or may run.
    pub(crate) fn prevent_resends(&self, effects: &mut [Effect]) {
        for effect in effects {
            if let Effect::Reply { client, reply, .. } = effect
                && let Some(message) = retried_message(reply)
                && let Some(client) = self.get(*client)
                && (client.burst.writes > 0
                    || client.burst.may_park_write
                        && (client.burst.is_throttled || !client.parked.requests.is_empty()))
            {
                let text = format!("INDOUBT {message}; other writes in this pipeline may have run");
                *reply = Reply::Error(text.into());
            }
        }
    }
}

/// The digests of the writes among these requests, apart from those in a session.
fn digests(
    digester: &mut Digester,
    batch: &Requests,
    places: std::ops::Range<usize>,
) -> Vec<Digest> {
    let digest = |position| {
        let (_, Request::Command(args)) = batch.get(position)? else { return None };
        let command = TABLE.resolve(args).ok()?;
        let mode = (command.name == "client|reply").then(|| reply_mode(args).ok());
        digester.add(command, args, mode.flatten())
    };
    places.filter_map(digest).collect()
}

impl super::Client {
    /// Whether it may have parked a write, and waits only for this node. A proxy resends its writes.
    pub(crate) fn has_unrouted_write(&self) -> bool {
        let waits_for_node = match self.state() {
            State::Parked(Obstacle::Pause | Obstacle::LargePop) => false,
            State::Parked(_) | State::Scheduled => true,
            State::Ready | State::Blocked { .. } => false,
        };
        waits_for_node
            && self.burst.may_park_write
            && !(self.closing || self.is_proxied || self.is_http || self.is_behind)
    }

    /// A digester for the commands that follow those which have been routed.
    fn digester(&self) -> Digester {
        let database = self.settings.database;
        let transaction = self.block.transaction.as_ref().map(|queued| {
            let digest =
                queued.commands().fold(Digest::start(database), |it, (_, args)| it.with(args));
            (digest, queued.valid_commands().any(|(command, _)| command.is_write()))
        });
        Digester { database, transaction, is_silent: self.is_silent, skips_next: self.skips_next }
    }

    /// Records that the command of `origin` is a write that a resend would repeat.
    #[inline]
    fn note_write(&mut self, origin: Origin) {
        if let Some(Slot::Command { is_write, .. }) = self.outbox.slot(origin) {
            *is_write = true;
            self.burst.writes += 1;
        }
    }
}

impl super::Burst {
    /// Whether the connection has recently sent more than the node would read.
    pub(crate) fn was_throttled(&self, now: Instant) -> bool {
        self.throttled_at.is_some_and(|at| now.since(at) < Duration::from_secs(1))
    }
}
