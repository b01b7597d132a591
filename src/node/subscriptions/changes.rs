//! Starts and ends subscriptions, a slice per turn if there are many.
//!
//! A client may have a hundred thousand subscriptions, and changing them all takes longer than an
//! election timeout. A command that does not fit one slice therefore continues in later turns. Its
//! client is paused meanwhile: it gets no messages, and its next commands wait. After the reply it
//! catches up from the history. It thus receives the same messages as if the command had been
//! executed at once. Only `PUBLISH` and `PUBSUB` from other clients show the progress.
//!
//! The subscriptions and watches of a client that leaves end at once, and are removed in slices. A
//! command that needs their space removes some itself, so that a client can reconnect and subscribe
//! again.

use std::collections::VecDeque;

use raftkv_base::limits;
use raftkv_base::types::{ClientId, LogIndex};
use raftkv_commands::CommandArgs;
use raftkv_config::Settings;
use raftkv_kv::state::history::Position;
use raftkv_proto::args::Args;
use raftkv_proto::proxy::Note;
use raftkv_proto::reply::{Protocol, Reply, push_bulk, push_nil, push_number};
use raftkv_replica::Replica;

use super::Subscriptions;
use super::pubsub::{Kind, Name, Subscribers, begin, name_bytes};
use super::resumption::Cursors;
use crate::clients::{Clients, Origin};
use crate::effect::Effect;

/// The reply to `RESET`.
const RESET: Reply = Reply::Simple("RESET");

/// What one of the six commands that subscribe and unsubscribe does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Action {
    pub(crate) kind: Kind,
    pub(crate) is_sharded: bool,
    pub(crate) is_start: bool,
}

/// A command that subscribes or unsubscribes.
#[derive(Debug)]
struct Command {
    origin: Origin,
    action: Action,
    protocol: Protocol,
    /// Where its subscriptions start.
    start: Position,
    /// Whether it has no names, and therefore ends all subscriptions of its kind.
    ends_all: bool,
    /// The encoded names, once it has had to wait for a later turn.
    names: Box<[u8]>,
    /// The number of names that are left, and the size of their encoding.
    left: (u32, usize),
    /// The confirmations so far, which together form the reply.
    out: Vec<u8>,
}

/// The work that is left for later turns.
#[derive(Default, Debug)]
pub(super) struct Changes {
    /// In round-robin order.
    commands: VecDeque<Command>,
    /// The `RESET` commands whose subscriptions are still being removed.
    resets: Vec<Origin>,
    /// The size of the subscriptions in a slice, in accounted bytes.
    pub(super) slice: usize,
    /// The size of the ended subscriptions and watches that the current slice has removed.
    removed: usize,
}

impl Changes {
    /// The names in a client's unfinished command with this action.
    pub(super) fn names(&self, client: ClientId, action: Action) -> impl Iterator<Item = &[u8]> {
        let own = move |it: &&Command| it.origin.client == client && it.action == action;
        self.commands.iter().find(own).into_iter().flat_map(|it| rest(&it.names, it.left).iter())
    }

    /// Drops the unfinished commands, whose clients are being disconnected.
    pub(super) fn abandon(&mut self) {
        self.commands.clear();
    }
}

fn rest(names: &[u8], (count, bytes): (u32, usize)) -> Args<'_> {
    Args::new(count, &names[names.len() - bytes..])
}

impl Command {
    /// Executes the command for the next of `names`, until `spent` exceeds `slice`. Returns the
    /// reply if it has ended.
    fn advance(
        &mut self,
        subscribers: &mut Subscribers,
        mut names: Args<'_>,
        spent: &mut usize,
        slice: usize,
    ) -> Option<Reply> {
        let (id, Action { kind, is_start, .. }) = (self.origin.client, self.action);
        let label = subscribers.label(match (kind, is_start) {
            (Kind::Channel, true) => b"subscribe",
            (Kind::Pattern, true) => b"psubscribe",
            (Kind::Channel, false) => b"unsubscribe",
            (Kind::Pattern, false) => b"punsubscribe",
        });
        loop {
            let own = self.ends_all.then(|| subscribers.names(kind, id).next().map(Name::from));
            let Some(name) = own.as_ref().map_or(names.get(0), Option::as_deref) else {
                if self.out.is_empty() {
                    self.confirm(&label, None, subscribers.count(id));
                }
                return Some(Reply::Encoded(std::mem::take(&mut self.out).into()));
            };
            if *spent > slice {
                self.left = (names.len() as u32, names.encoded().len());
                return None;
            }
            if !is_start {
                subscribers.end(kind, id, name);
            } else if !subscribers.begin(kind, id, name, self.start) {
                let Some(bytes) = subscribers.remove_ended(None) else {
                    return Some(too_many());
                };
                *spent += bytes;
                continue;
            }
            *spent += name_bytes(name);
            self.confirm(&label, Some(name), subscribers.count(id));
            names = names.skip(usize::from(!self.ends_all));
        }
    }

    fn confirm(&mut self, label: &[u8], name: Option<&[u8]>, count: usize) {
        begin(&mut self.out, self.protocol, 3);
        push_bulk(&mut self.out, label);
        match name {
            Some(name) => push_bulk(&mut self.out, name),
            None => push_nil(&mut self.out, self.protocol, b"$-1\r\n"),
        }
        push_number(&mut self.out, i64::try_from(count).expect("subscriptions are bounded"));
    }
}

fn too_many() -> Reply {
    let (mib, patterns) = (limits::WATCHES_BYTES >> 20, limits::PATTERNS);
    let limit = format!("at most {mib} MiB and {patterns} patterns");
    Reply::Error(format!("ERR too many subscriptions on this node ({limit})").into())
}

/// Charges the turn for subscriptions or watches of this accounted size.
pub(super) fn charge(replica: &Replica, bytes: usize) {
    replica.outline().work().add(bytes * limits::SUBSCRIPTION_WORK);
}

impl Subscriptions {
    /// Executes a command that subscribes or unsubscribes. Returns its reply, unless that comes in
    /// a later turn.
    pub(crate) fn change_subscriptions(
        &mut self,
        replica: &Replica,
        clients: &mut Clients,
        origin: Origin,
        (action, args): (Action, Args<'_>),
        barrier: Option<LogIndex>,
    ) -> Option<Reply> {
        let id = origin.client;
        let Some(protocol) = clients.protocol(id) else {
            return Some(Reply::OK);
        };
        let (history, names) = (replica.outline().history(), args.skip(1));
        let after = barrier.zip(clients.get(id)).map(|(index, it)| index.max(it.last_write));
        let start = self.start_after(after, history);
        let mut out = Vec::new();
        if action.is_start && clients.is_proxied(id) {
            // If the start has been dropped already, the next delivery disconnects the client.
            let cursor = history.has_for_subscribers(start).then(|| Cursors::of(replica).at(start));
            out = Note::Subscribed(cursor.unwrap_or_default()).encode();
        }
        let (ends_all, left) = (names.is_empty(), (0, 0));
        let mut command =
            Command { origin, action, protocol, start, ends_all, names: [].into(), left, out };
        let (fed, slice, mut spent) = (self.position, self.changes.slice, 0);
        let subscribers = self.audience_mut(action.is_sharded);
        let position = if subscribers.count(id) > 0 { subscribers.reached(id, fed) } else { start };
        let reply = command.advance(subscribers, names, &mut spent, slice);
        charge(replica, spent);
        match &reply {
            Some(reply) => self.note_reply(&command, reply, clients),
            None => {
                subscribers.pause(id, position);
                command.names = rest(names.encoded(), command.left).encoded().into();
                self.changes.commands.push_back(command);
                clients.set_unsubscribing(id, !action.is_start);
            }
        }
        reply
    }

    fn note_reply(&mut self, command: &Command, reply: &Reply, clients: &Clients) {
        let id = command.origin.client;
        if command.action.is_start && matches!(reply, Reply::Encoded(_)) && clients.is_proxied(id) {
            self.proxied.add_subscriber(id);
        }
    }

    /// Ends all subscriptions of a client.
    pub(crate) fn leave(&mut self, client: ClientId) {
        self.changes.commands.retain(|command| command.origin.client != client);
        self.watches.end_all(client);
        self.subscribers.end_all(client);
        self.shard_subscribers.end_all(client);
        self.trackers.end(client);
        self.monitors.end(client);
        self.etcd.leave(client);
        self.proxied.listeners.remove(&client);
        self.proxied.history_keepers.remove(&client);
        self.remove_ended(Some(client));
    }

    /// Ends all subscriptions of a client, and closes it immediately.
    pub(crate) fn cut_off(
        &mut self,
        clients: &mut Clients,
        id: ClientId,
        effects: &mut Vec<Effect>,
    ) {
        self.leave(id);
        clients.cut_off(id, effects);
    }

    /// `RESET`. Returns its reply, unless that must wait until its subscriptions have been removed.
    pub(crate) fn reset_client(&mut self, origin: Origin) -> Option<Reply> {
        self.leave(origin.client);
        if self.is_changing(origin.client) {
            self.changes.resets.push(origin);
            return None;
        }
        Some(RESET)
    }

    /// Removes ended subscriptions and watches, of one client or of all, until the slice is full.
    pub(super) fn remove_ended(&mut self, client: Option<ClientId>) {
        while self.changes.removed <= self.changes.slice
            && let Some(bytes) = (self.subscribers.remove_ended(client))
                .or_else(|| self.shard_subscribers.remove_ended(client))
                .or_else(|| self.watches.remove_ended(client))
        {
            self.changes.removed += bytes;
        }
    }

    /// Whether a client waits for the reply to a command that continues in later turns.
    #[inline]
    pub(crate) fn owes_replies(&self) -> bool {
        !self.changes.commands.is_empty() || !self.changes.resets.is_empty()
    }

    /// Whether commands or removals are left for later turns.
    #[inline]
    pub(crate) fn has_unfinished_changes(&self) -> bool {
        self.owes_replies()
            || self.subscribers.has_ended()
            || self.shard_subscribers.has_ended()
            || self.watches.has_ended()
    }

    fn is_changing(&self, client: ClientId) -> bool {
        self.subscribers.is_changing(client)
            || self.shard_subscribers.is_changing(client)
            || self.watches.is_ending(client)
    }

    /// Whether a client's next command must wait for a later turn.
    pub(crate) fn delays(&self, client: ClientId, command: Option<CommandArgs<'_>>) -> bool {
        let needs_slices = |(command, args): CommandArgs<'_>| {
            command.name.ends_with("subscribe")
                && args.iter().skip(1).map(name_bytes).sum::<usize>() > self.changes.slice
        };
        self.is_changing(client)
            || self.changes.commands.len() >= limits::SLICED_SUBSCRIBES
                && command.is_some_and(needs_slices)
    }

    /// Does one turn's part of the unfinished work. It must be called in every turn.
    #[inline]
    pub(crate) fn advance_changes(
        &mut self,
        config: &Settings,
        clients: &mut Clients,
        effects: &mut Vec<Effect>,
    ) {
        if self.has_unfinished_changes() {
            self.continue_changes(clients, effects);
        }
        self.changes.slice = config.limits.turn_work as usize / limits::SUBSCRIPTION_WORK;
        self.changes.removed = 0;
    }

    fn continue_changes(&mut self, clients: &mut Clients, effects: &mut Vec<Effect>) {
        self.changes.removed = 0;
        self.remove_ended(None);
        for origin in std::mem::take(&mut self.changes.resets) {
            match self.is_changing(origin.client) {
                true => self.changes.resets.push(origin),
                false => clients.answer(origin, RESET, effects),
            }
        }
        let (slice, mut spent) = (self.changes.slice, 0);
        while spent <= slice
            && let Some(mut command) = self.changes.commands.pop_front()
        {
            let subscribers = self.audience_mut(command.action.is_sharded);
            let names = std::mem::take(&mut command.names);
            match command.advance(subscribers, rest(&names, command.left), &mut spent, slice) {
                Some(reply) => {
                    subscribers.unpause(command.origin.client);
                    self.note_reply(&command, &reply, clients);
                    clients.set_unsubscribing(command.origin.client, false);
                    clients.answer(command.origin, reply, effects);
                }
                None => self.changes.commands.push_back(Command { names, ..command }),
            }
        }
    }
}
