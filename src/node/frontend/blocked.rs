//! Clients blocked by WAIT, SAVE, CLIENT PAUSE or DEBUG SLEEP.
//!
//! WAIT is exact on the leader. A follower knows only that a majority has a committed entry, so it
//! reports that lower bound and never waits without a timeout.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::Frontend;
use super::local::client::charge_client_scan;
use crate::kv::commands::server::clients::Paused;
use crate::limits;
use crate::node::backend::Backend;
use crate::node::clients::Clients;
use crate::node::clients::Origin;
use crate::node::effect::Effect;
use crate::proto::reply::Reply;
use crate::types::{ClientId, Instant, LogIndex};

/// A pending WAIT, SAVE or DEBUG SLEEP.
#[derive(Clone, Copy, Debug)]
struct Held {
    origin: Origin,
    until: Instant,
    what: WaitKind,
}

const UNBLOCKED: Reply =
    Reply::Error(std::borrow::Cow::Borrowed("UNBLOCKED client unblocked via CLIENT UNBLOCK"));

/// What a blocked client waits for, apart from its timeout.
#[derive(Clone, Copy, Debug)]
enum WaitKind {
    Replicas { wanted: usize, index: LogIndex, reply: fn(usize) -> Reply },
    Snapshot { through: LogIndex },
    Time,
}

/// The blocked clients and the current CLIENT PAUSE.
#[derive(Default, Debug)]
pub struct Holding {
    held: BTreeMap<ClientId, Held>,
    /// The clients in WAIT and DEBUG SLEEP, by timeout.
    timeouts: BTreeSet<(Instant, ClientId)>,
    /// The clients in WAIT, by the number of replicas and the index that they wait for.
    replicas: BTreeMap<usize, BTreeSet<(LogIndex, ClientId)>>,
    saving: BTreeSet<ClientId>,
    pause: Option<(Instant, Paused)>,
}

impl Holding {
    /// How many clients wait.
    pub fn len(&self) -> usize {
        self.held.len()
    }

    /// The command that blocks a client.
    pub fn command_of(&self, client: ClientId) -> &'static str {
        match self.held.get(&client).map(|held| held.what) {
            Some(WaitKind::Snapshot { .. }) => "SAVE",
            Some(WaitKind::Time) => "DEBUG SLEEP",
            // A client that was just released has its reply, and parks no more commands.
            None if self.pause.is_some() => "CLIENT PAUSE",
            Some(WaitKind::Replicas { .. }) | None => "WAIT",
        }
    }

    /// The earliest timeout.
    pub fn deadline(&self) -> Instant {
        let pause = self.pause.map_or(Instant::NEVER, |(until, _)| until);
        self.timeouts.first().map_or(pause, |(until, _)| pause.min(*until))
    }

    fn insert(&mut self, held: Held) {
        let id = held.origin.client;
        self.held.insert(id, held);
        if let WaitKind::Replicas { wanted, index, .. } = held.what {
            self.replicas.entry(wanted).or_default().insert((index, id));
        }
        match held.what {
            WaitKind::Snapshot { .. } => self.saving.insert(id),
            _ => self.timeouts.insert((held.until, id)),
        };
    }

    pub fn remove(&mut self, id: ClientId) {
        let Some(held) = self.held.remove(&id) else { return };
        self.saving.remove(&id);
        self.timeouts.remove(&(held.until, id));
        if let WaitKind::Replicas { wanted, index, .. } = held.what
            && let Some(waiting) = self.replicas.get_mut(&wanted)
            && waiting.remove(&(index, id))
            && waiting.is_empty()
        {
            self.replicas.remove(&wanted);
        }
    }

    /// The clients whose wait may be over, found without visiting the others. `replicated` is in
    /// descending order.
    fn due(&self, backend: &Backend, now: Instant, replicated: &[LogIndex]) -> BTreeSet<ClientId> {
        let timed_out = self.timeouts.iter().take_while(|(until, _)| *until <= now);
        let is_leader = backend.replica.raft().is_leader();
        let endless = self.timeouts.iter().rev();
        let endless = endless.take_while(|(until, _)| *until == Instant::NEVER && !is_leader);
        let mut due: BTreeSet<_> = timed_out.chain(endless).map(|(_, id)| *id).collect();
        for (wanted, known) in (1..).zip(replicated) {
            let waiting = self.replicas.get(&wanted).into_iter().flatten();
            due.extend(waiting.take_while(|(index, _)| index <= known).map(|(_, id)| id));
        }
        if !backend.snapshots.is_snapshot_wanted() {
            due.extend(&self.saving);
        }
        due
    }

    /// Pauses clients for `ms` milliseconds. It never shortens or narrows a current pause.
    pub fn pause(&mut self, now: Instant, ms: u64, paused: Paused) {
        let until = now.after(Duration::from_millis(ms.min(limits::PAUSE_MS_MAX)));
        self.pause = Some(match self.pause {
            Some((before, of)) if before > now => (until.max(before), paused.max(of)),
            _ => (until, paused),
        });
    }

    /// Makes a current pause permanent, because the node is stopping.
    pub fn keep_paused(&mut self, now: Instant) {
        if let Some((until, _)) = self.pause.as_mut().filter(|(until, _)| *until > now) {
            *until = Instant::NEVER;
        }
    }

    /// Whether a run of commands must wait for the pause to end.
    pub fn is_paused(&self, now: Instant, has_write: bool) -> bool {
        match self.pause {
            Some((until, paused)) => now < until && (paused == Paused::All || has_write),
            None => false,
        }
    }
}

impl Frontend {
    /// Ends CLIENT PAUSE.
    pub(super) fn unpause(&mut self, backend: &mut Backend) {
        self.holding.pause = None;
        charge_client_scan(backend);
        backend.clients.unpark_all();
    }

    /// `WAIT` and `WAITAOF`. The pipeline guarantees that all earlier commands of the connection are answered.
    pub(super) fn begin_wait(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        origin: Origin,
        (wanted, timeout_ms): (usize, u64),
        reply: fn(usize) -> Reply,
        effects: &mut Vec<Effect>,
    ) {
        let index = last_write_of(backend, origin.client);
        let count = replicas_with(backend, index);
        let is_full = self.holding.held.len() >= limits::WAITING_CLIENTS;
        let is_endless = timeout_ms == 0 && !backend.replica.raft().is_leader();
        if count >= wanted || is_full || is_endless {
            return backend.clients.answer(origin, reply(count), effects);
        }
        let until = match timeout_ms {
            0 => Instant::NEVER,
            ms => now.after(Duration::from_millis(ms)),
        };
        self.hold_client(
            &mut backend.clients,
            Held { origin, until, what: WaitKind::Replicas { wanted, index, reply } },
        );
    }

    /// `DEBUG SLEEP` pauses all clients of this node, but Raft continues. Use SIGSTOP to suspend
    /// the whole node.
    pub(super) fn begin_sleep(
        &mut self,
        clients: &mut Clients,
        now: Instant,
        origin: Origin,
        ms: u64,
    ) {
        self.holding.pause(now, ms, Paused::All);
        self.hold_client(
            clients,
            Held { origin, until: now.after(Duration::from_millis(ms)), what: WaitKind::Time },
        );
    }

    /// `SAVE`: the connection waits until the snapshot is durable.
    pub(super) fn begin_save(
        &mut self,
        backend: &mut Backend,
        origin: Origin,
        effects: &mut Vec<Effect>,
    ) {
        let refused = backend.snapshots.raft_snapshot();
        if refused != Reply::OK {
            return backend.clients.answer(origin, refused, effects);
        }
        let through = backend.replica.machine().snapshot_point().0.index;
        let what = WaitKind::Snapshot { through };
        self.hold_client(&mut backend.clients, Held { origin, until: Instant::NEVER, what });
    }

    fn hold_client(&mut self, clients: &mut Clients, held: Held) {
        if let Some(client) = clients.find(held.origin.client) {
            client.is_held = true;
            self.holding.insert(held);
        }
    }

    /// Answers and releases the blocked clients whose wait is over.
    pub fn release_held(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        is_stopping: bool,
        effects: &mut Vec<Effect>,
    ) {
        if self.holding.pause.is_some_and(|(until, _)| until <= now) {
            self.unpause(backend);
        }
        if self.holding.held.is_empty() {
            return;
        }

        let mut replicated = replicated_indexes(backend);
        replicated.sort_by(|a, b| b.cmp(a));
        let due = match is_stopping {
            true => self.holding.held.keys().copied().collect(),
            false => self.holding.due(backend, now, &replicated),
        };
        for id in due {
            let held = self.holding.held[&id];
            let is_due = held.until <= now || is_stopping;
            let reply = match held.what {
                WaitKind::Time => is_due.then_some(Reply::OK),
                WaitKind::Snapshot { through } => saved(backend, through).or_else(|| {
                    let stops = "MISCONF this node is stopping; the snapshot was not completed";
                    is_stopping.then(|| Reply::Error(stops.into()))
                }),
                WaitKind::Replicas { wanted, index, reply } => {
                    let count = replicated.iter().filter(|known| **known >= index).count();
                    let is_endless =
                        held.until == Instant::NEVER && !backend.replica.raft().is_leader();
                    (is_due || is_endless || count >= wanted).then(|| reply(count))
                }
            };
            if let Some(reply) = reply {
                self.holding.remove(id);
                release_client(&mut backend.clients, held.origin, reply, effects);
            }
        }
    }

    /// `CLIENT UNBLOCK`. Returns whether the client with this number was blocked.
    pub(super) fn unblock(
        &mut self,
        backend: &mut Backend,
        number: i64,
        is_error: bool,
        effects: &mut Vec<Effect>,
    ) -> bool {
        let Some(id) = backend.clients.find_by_number(number as u64) else { return false };
        if !self.waiters.is_handed_off(id)
            && self.waiters.cancel(id, if is_error { UNBLOCKED } else { Reply::NilArray })
        {
            return true;
        }
        let Some(&held @ Held { what: WaitKind::Replicas { index, reply, .. }, .. }) =
            self.holding.held.get(&id)
        else {
            return false;
        };
        self.holding.remove(id);
        let reply = if is_error { UNBLOCKED } else { reply(replicas_with(backend, index)) };
        release_client(&mut backend.clients, held.origin, reply, effects);
        true
    }
}

/// WAIT's reply inside a transaction: the current count.
pub(super) fn replicas_now(backend: &mut Backend, client: ClientId) -> usize {
    let index = last_write_of(backend, client);
    replicas_with(backend, index)
}

pub(super) fn wait_aof_reply(replicas: usize) -> Reply {
    Reply::Array(vec![Reply::Integer(1), Reply::count(replicas)])
}

/// SAVE's reply, once its snapshot is durable or abandoned.
fn saved(backend: &Backend, through: LogIndex) -> Option<Reply> {
    if backend.snapshots.is_snapshot_wanted() {
        return None;
    }
    let has = backend.replica.raft().snapshot().is_some_and(|(newest, _)| newest.index >= through);
    let given_up = "MISCONF the snapshot was aborted: the disk is full";
    Some(if has { Reply::OK } else { Reply::Error(given_up.into()) })
}

fn release_client(clients: &mut Clients, origin: Origin, reply: Reply, effects: &mut Vec<Effect>) {
    clients.answer(origin, reply, effects);
    clients.released(origin.client);
}

/// The index that a WAIT waits for. If the connection has not written, the client may have written
/// through a node that has since failed, so this is the end of the log. (A new leader does not know
/// at once how much of its log is committed.)
fn last_write_of(backend: &mut Backend, id: ClientId) -> LogIndex {
    let last = backend.clients.find(id).map_or(LogIndex::ZERO, |client| client.last_write);
    if last == LogIndex::ZERO { backend.replica.raft().log().last_index() } else { last }
}

/// How many nodes besides the leader are known to have the log up to `index` on disk.
fn replicas_with(backend: &Backend, index: LogIndex) -> usize {
    replicated_indexes(backend).into_iter().filter(|known| *known >= index).count()
}

/// The known durable log index of each node besides the leader.
fn replicated_indexes(backend: &Backend) -> Vec<LogIndex> {
    if backend.replica.raft().is_leader() {
        return backend.replica.raft().match_indexes().into_values().collect();
    }
    // The entry is applied here, so it is committed and on a majority, whether or not this node
    // votes. During a membership change only the leader knows of which voters.
    let newest = backend.replica.raft().membership().voters().count();
    let committed = backend.replica.raft().membership_at(backend.replica.last_applied());
    let voters = committed.map_or(newest, |(_, known)| known.voters().count().min(newest));
    vec![LogIndex(u64::MAX); voters / 2]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_is_never_shortened_or_narrowed() {
        let now = Instant::ZERO;
        let later = |ms| now.after(Duration::from_millis(ms));
        let mut holding = Holding::default();
        assert_eq!(holding.deadline(), Instant::NEVER);
        holding.pause(now, 100, Paused::All);
        holding.pause(now, 50, Paused::Writes);
        assert!(holding.is_paused(later(99), false), "a shorter, narrower one changes nothing");
        assert!(!holding.is_paused(later(100), true));
        assert_eq!(holding.deadline(), later(100));
        holding.pause(later(100), 50, Paused::Writes);
        assert!(holding.is_paused(later(120), true) && !holding.is_paused(later(120), false));
    }
}
