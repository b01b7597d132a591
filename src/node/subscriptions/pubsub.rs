//! Channel and pattern subscriptions, and keyspace notifications.
//!
//! Messages travel through the log, so subscribers on all nodes see one order. Nothing is kept for
//! absent subscribers, and delivery per turn is bounded.
//!
//! A proxy's subscriber gets each turn's messages in one push, together with the cursor after them.
//! If its node fails, it can therefore continue on another: see [`super::resumption`].

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::Subscriptions;
use super::patterns::Patterns;
use super::peers::Count;
use super::resumption::Cursors;
use crate::config::NotifyFlags;
use crate::kv::commands::data::swap;
use crate::kv::commands::server::pubsub;
use crate::kv::glob;
use crate::kv::state::history::{Change, ChangeKind, Detail, History, Position};
use crate::kv::state::store::Store;
use crate::kv::table::TABLE;
use crate::limits;
use crate::node::clients::Clients;
use crate::node::effect::Effect;
use crate::node::replica::Replica;
use crate::proto::args::Args;
use crate::proto::proxy::Note;
use crate::proto::reply::{Protocol, Reply, push_bulk, push_count, push_nil, push_number};
use crate::types::ClientId;

type Name = Box<[u8]>;

/// The subscribers, each with the end of the history when it subscribed. Undelivered messages
/// before that position are not for it.
type Audience = BTreeMap<ClientId, Position>;

/// Channel and pattern subscriptions.
#[derive(Default, Debug)]
pub struct Subscribers {
    channels: BTreeMap<Name, Audience>,
    patterns: Patterns<Audience>,
    /// The channels and patterns whose counts the other nodes have yet to be sent.
    changed: BTreeSet<(Kind, Name)>,
    of_clients: BTreeMap<ClientId, ClientChannels>,
    bytes: usize,
    /// Where to resume, if the last turn ran out of budget.
    left_at: Option<Position>,
    /// The clients that have resumed, and the position up to which each has caught up.
    resuming: BTreeMap<ClientId, Position>,
    /// These are shard channels, whose messages and confirmations start with `s`.
    is_sharded: bool,
}

/// One turn's delivery of messages.
struct Delivery<'a> {
    clients: &'a mut Clients,
    effects: &'a mut Vec<Effect>,
    /// Changes up to here are only for the clients that are resuming.
    live: Position,
    /// The messages for each client of a proxy.
    proxied: BTreeMap<ClientId, Vec<u8>>,
}

/// One client's subscriptions.
#[derive(Default, Debug)]
struct ClientChannels {
    channels: BTreeSet<Name>,
    patterns: BTreeSet<Name>,
}

/// Channels, or patterns of channels.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Kind {
    Channel,
    Pattern,
}

impl Kind {
    fn begun(self) -> &'static [u8] {
        match self {
            Kind::Channel => b"subscribe",
            Kind::Pattern => b"psubscribe",
        }
    }

    fn ended(self) -> &'static [u8] {
        match self {
            Kind::Channel => b"unsubscribe",
            Kind::Pattern => b"punsubscribe",
        }
    }
}

fn name_bytes(name: &[u8]) -> usize {
    limits::WATCH_BYTES + name.len()
}

fn begin(out: &mut Vec<u8>, protocol: Protocol, count: usize) {
    let marker = if protocol == Protocol::Resp3 { b'>' } else { b'*' };
    push_count(out, marker, count);
}

/// Encodes a message for the subscribers of a channel or of a matching pattern.
fn message(
    protocol: Protocol,
    name: &[u8],
    pattern: Option<&[u8]>,
    channel: &[u8],
    parts: &[&[u8]],
) -> Bytes {
    let mut out = Vec::new();
    begin(&mut out, protocol, if pattern.is_some() { 4 } else { 3 });
    match pattern {
        None => push_bulk(&mut out, name),
        Some(pattern) => {
            push_bulk(&mut out, b"pmessage");
            push_bulk(&mut out, pattern);
        }
    }
    push_bulk(&mut out, channel);
    push_bulk(&mut out, &parts.concat());
    Bytes::from(out)
}

impl Subscribers {
    pub fn is_empty(&self) -> bool {
        self.of_clients.is_empty()
    }

    /// How many channels and patterns a client listens to.
    pub fn count(&self, client: ClientId) -> usize {
        let (channels, patterns) = self.counts(client);
        channels + patterns
    }

    /// How many channels, and how many patterns.
    pub fn counts(&self, client: ClientId) -> (usize, usize) {
        let subscriptions = self.of_clients.get(&client);
        subscriptions.map_or((0, 0), |one| (one.channels.len(), one.patterns.len()))
    }

    /// Each subscription with the command that made it.
    pub fn all_of(&self, client: ClientId) -> impl Iterator<Item = (&'static str, &[u8])> {
        let kinds = self
            .of_clients
            .get(&client)
            .into_iter()
            .flat_map(|own| [("subscribe", &own.channels), ("psubscribe", &own.patterns)]);
        kinds.flat_map(|(command, names)| names.iter().map(move |name| (command, &**name)))
    }

    /// The numbers of channels and patterns with a subscriber.
    pub fn totals(&self) -> (usize, usize) {
        (self.channels.len(), self.patterns.len())
    }

    fn label(&self, plain: &[u8]) -> Vec<u8> {
        [&b"s"[..usize::from(self.is_sharded)], plain].concat()
    }

    pub fn subscribers_of(&self, channel: &[u8]) -> usize {
        self.channels.get(channel).map_or(0, Audience::len)
    }

    pub fn channels(&self) -> impl Iterator<Item = &[u8]> {
        self.channels.keys().map(|name| &**name)
    }

    /// This node's reply to `PUBSUB NUMSUB`.
    pub fn count_subscribers(&self, args: Args<'_>) -> Reply {
        let count = |channel| Reply::count(self.subscribers_of(channel));
        let pairs = args.iter().skip(2).flat_map(|channel| [Reply::bulk(channel), count(channel)]);
        Reply::Array(pairs.collect())
    }

    /// This node's reply to `PUBSUB CHANNELS`.
    pub fn list_channels(&self, args: Args<'_>, store: &Store) -> Reply {
        let mut steps = 0;
        let names = self.active(args.get(2), &mut steps);
        store.work().add(steps);
        names
    }

    /// The accounted size of all subscriptions, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// How many deliveries a message to `channel` makes on this node. Adds the cost of pattern
    /// matching to `steps`.
    pub fn receivers(&self, channel: &[u8], steps: &mut usize) -> usize {
        let by_name = self.subscribers_of(channel);
        let likely = self.patterns.likely(channel).into_iter();
        let matching = likely.filter(|(pattern, _)| glob::matches_counted(pattern, channel, steps));
        by_name + matching.map(|(_, listeners)| listeners.len()).sum::<usize>()
    }

    /// The number of subscribers of a channel or a pattern, for the other nodes.
    fn count_of(&self, kind: Kind, name: &[u8]) -> Count {
        match kind {
            Kind::Channel => Count::of_channel(self.is_sharded, name, self.subscribers_of(name)),
            Kind::Pattern => {
                Count::of_pattern(name, self.patterns.get(name).map_or(0, Audience::len))
            }
        }
    }

    pub(super) fn all_counts(&self) -> impl Iterator<Item = Count> {
        let channels = self.channels.keys().map(|name| self.count_of(Kind::Channel, name));
        channels.chain(self.patterns.keys().map(|name| self.count_of(Kind::Pattern, name)))
    }

    #[inline]
    pub(super) fn has_changed_counts(&self) -> bool {
        !self.changed.is_empty()
    }

    /// The counts that have changed since the last call.
    pub(super) fn take_changed_counts(&mut self) -> Vec<Count> {
        let changed = std::mem::take(&mut self.changed);
        changed.iter().map(|(kind, name)| self.count_of(*kind, name)).collect()
    }

    pub fn patterns(&self) -> impl Iterator<Item = &[u8]> {
        self.patterns.keys().map(|pattern| &**pattern)
    }

    /// The subscribers of a channel or a pattern, which is added if it has none.
    fn listeners(&mut self, kind: Kind, name: &[u8]) -> &mut Audience {
        self.changed.insert((kind, name.into()));
        match kind {
            Kind::Channel => self.channels.entry(name.into()).or_default(),
            Kind::Pattern => self.patterns.entry(name),
        }
    }

    /// Ends all subscriptions of a client.
    pub fn end_all(&mut self, client: ClientId) {
        let Some(subscriptions) = self.of_clients.remove(&client) else {
            return;
        };
        self.resuming.remove(&client);
        for name in subscriptions.channels {
            self.leave(Kind::Channel, client, &name);
        }
        for name in subscriptions.patterns {
            self.leave(Kind::Pattern, client, &name);
        }
    }

    fn leave(&mut self, kind: Kind, client: ClientId, name: &[u8]) {
        let listeners = self.listeners(kind, name);
        listeners.remove(&client).expect("each subscription is in both places");
        match kind {
            _ if !listeners.is_empty() => {}
            Kind::Channel => _ = self.channels.remove(name),
            Kind::Pattern => self.patterns.remove(name),
        }
        self.bytes -= name_bytes(name);
        if self.of_clients.is_empty() {
            // No subscriber is left for the undelivered messages.
            self.left_at = None;
            self.resuming.clear();
        }
    }

    /// Moves the start of each of a client's subscriptions to the position that `start` returns for
    /// its kind and name, and makes the client catch up from there.
    pub(super) fn rewind<E>(
        &mut self,
        client: ClientId,
        mut start: impl FnMut(Kind, &[u8]) -> Result<Position, E>,
    ) -> Result<(), E> {
        for kind in [Kind::Channel, Kind::Pattern] {
            for name in self.names(kind, client) {
                let position = start(kind, &name)?;
                self.listeners(kind, &name).insert(client, position);
                let earliest = self.resuming.entry(client).or_insert(position);
                *earliest = position.min(*earliest);
            }
        }
        Ok(())
    }

    /// The position up to which a subscriber has its messages, after a [`Subscribers::feed`].
    pub(super) fn position_of(&self, client: ClientId, history: &History) -> Position {
        self.resuming.get(&client).copied().or(self.left_at).unwrap_or(history.end())
    }

    /// Subscribes from `end`, the current end of the history. Returns `false` at a limit.
    fn begin(&mut self, kind: Kind, client: ClientId, name: &[u8], end: Position) -> bool {
        let is_full = self.patterns.len() >= limits::PATTERNS;
        if self.bytes + name_bytes(name) > limits::WATCHES_BYTES
            || kind == Kind::Pattern && is_full && !self.patterns.contains_key(name)
        {
            return false;
        }
        let own = self.of_clients.entry(client).or_default();
        let own = match kind {
            Kind::Channel => &mut own.channels,
            Kind::Pattern => &mut own.patterns,
        };
        if own.insert(name.into()) {
            self.listeners(kind, name).insert(client, end);
            self.bytes += name_bytes(name);
        }
        true
    }

    fn end(&mut self, kind: Kind, client: ClientId, name: &[u8]) {
        let Some(subscriptions) = self.of_clients.get_mut(&client) else {
            return;
        };
        let own = match kind {
            Kind::Channel => &mut subscriptions.channels,
            Kind::Pattern => &mut subscriptions.patterns,
        };
        let was_there = own.remove(name);
        if subscriptions.channels.is_empty() && subscriptions.patterns.is_empty() {
            self.of_clients.remove(&client);
        }
        if was_there {
            self.leave(kind, client, name);
        }
    }

    fn names(&self, kind: Kind, client: ClientId) -> Vec<Name> {
        let subscriptions = self.of_clients.get(&client);
        let names = subscriptions.map(|one| match kind {
            Kind::Channel => &one.channels,
            Kind::Pattern => &one.patterns,
        });
        names.into_iter().flatten().cloned().collect()
    }

    /// Sends a message to the clients that subscribed before `after`, the position that follows the
    /// message. `parts` are only joined if there is a subscriber. Returns the cost that counts
    /// towards [`limits::PUBLISH_TURN_BYTES`].
    fn send_message(
        &self,
        after: Position,
        channel: &[u8],
        parts: &[&[u8]],
        delivery: &mut Delivery<'_>,
    ) -> usize {
        let Delivery { clients, effects, live, proxied } = delivery;
        let lacks_it =
            |client| after > *live || self.resuming.get(client).is_some_and(|at| *at < after);
        let likely = self.patterns.likely(channel);
        let mut steps = likely.len() * limits::PATTERN_COST_BYTES;
        let mut cost = 0;
        // The bytes that each client of a proxy does not get, because of the node's limit.
        let mut withheld = BTreeMap::<ClientId, usize>::new();
        let by_name = self.channels.get(channel).map(|listeners| (None, listeners));
        let matching = likely
            .into_iter()
            .filter(|(pattern, _)| glob::matches_counted(pattern, channel, &mut steps));
        let by_pattern = matching.map(|(pattern, listeners)| (Some(pattern), listeners));
        for (pattern, listeners) in by_name.into_iter().chain(by_pattern) {
            let mut encoded: [Option<Bytes>; 2] = [None, None];
            for (client, _) in
                listeners.iter().filter(|(id, since)| **since < after && lacks_it(*id))
            {
                let Some(protocol) = clients.protocol(*client) else { continue };
                let encoded = &mut encoded[protocol as usize];
                let bytes = encoded
                    .get_or_insert_with(|| {
                        message(protocol, &self.label(b"message"), pattern, channel, parts)
                    })
                    .clone();
                cost += limits::WATCH_BYTES + bytes.len();
                match clients.is_proxied(*client) {
                    // Each proxied client gets a copy, so the limit must apply before it is made.
                    true if cost > limits::PUSHED_BYTES => {
                        *withheld.entry(*client).or_default() += bytes.len()
                    }
                    true => proxied.entry(*client).or_default().extend_from_slice(&bytes),
                    false => clients.push_or_cut(*client, bytes, effects),
                }
            }
        }
        for (client, bytes) in withheld {
            // Others can resume. This one would exceed the limit again each time.
            if bytes + proxied.remove(&client).map_or(0, |it| it.len()) > limits::PROXY_COPIES_BYTES
            {
                clients.notify_proxy(client, Note::Killed, effects);
            }
            clients.drop_listener(
                client,
                "the copies of one message exceed the node's limit",
                effects,
            );
        }
        cost + steps
    }

    /// Sends a channel's subscribers a message that is not in the history. Clients of a proxy do
    /// not get it.
    pub fn announce(
        &self,
        channel: &[u8],
        text: &str,
        clients: &mut Clients,
        effects: &mut Vec<Effect>,
    ) {
        let (live, proxied) = (Position::default(), BTreeMap::new());
        let delivery = &mut Delivery { clients, effects, live, proxied };
        self.send_message(Position::END, channel, &[text.as_bytes()], delivery);
    }

    /// Whether messages are left for the next turn.
    pub fn has_more(&self) -> bool {
        self.left_at.is_some() || !self.resuming.is_empty()
    }

    /// Disconnects all subscribers after a snapshot was installed, because snapshots contain no
    /// messages. A disconnection is the only way for a subscriber to learn that it missed some.
    pub fn reset(&mut self, clients: &mut Clients, effects: &mut Vec<Effect>) {
        self.left_at = None;
        self.resuming.clear();
        self.of_clients.keys().for_each(|client| clients.cut_off(*client, effects));
        let audiences = self.channels.values_mut().chain(self.patterns.values_mut());
        audiences.flat_map(Audience::values_mut).for_each(|since| *since = Position::default());
    }

    /// Delivers messages, and the keyspace events that `flags` select, within the turn's budget. It
    /// starts at `from`, or where an earlier turn stopped.
    pub fn feed(
        &mut self,
        cursors: Cursors<'_>,
        from: Position,
        flags: NotifyFlags,
        clients: &mut Clients,
        effects: &mut Vec<Effect>,
    ) {
        let (history, live) = (cursors.store.history(), self.left_at.take().unwrap_or(from));
        const BEHIND: &str = "its next messages have left the history";
        self.resuming.retain(|client, position| {
            if !history.has_for_subscribers(*position) {
                clients.drop_listener(*client, BEHIND, effects);
            }
            history.has_for_subscribers(*position)
        });
        if !history.has_for_subscribers(live) {
            self.resuming.clear();
            self.of_clients.keys().for_each(|id| clients.drop_listener(*id, BEHIND, effects));
            return;
        }
        let mut position = self.resuming.values().copied().fold(live, Position::min);
        let mut delivery = Delivery { clients, effects, live, proxied: BTreeMap::new() };
        let mut cost = 0;
        while cost < limits::PUBLISH_TURN_BYTES
            && let Some((change, detail)) = history.next_for_subscribers(&mut position)
        {
            cost += self.deliver_change(position, (&change, detail), flags, &mut delivery);
        }
        let is_cut_short = cost >= limits::PUBLISH_TURN_BYTES;
        self.left_at = Some(position.max(live)).filter(|at| is_cut_short && *at < history.end());
        self.resuming.retain(|_, at| {
            *at = position.max(*at);
            is_cut_short && *at < live
        });
        for (client, messages) in delivery.proxied {
            let cursor = cursors.at(self.position_of(client, history));
            let note = Note::Delivered { is_sharded: self.is_sharded, cursor };
            clients.push_or_cut(client, [note.encode(), messages].concat().into(), effects);
        }
    }

    /// Like [`Subscribers::feed`], in the middle of a command that has changed much. The next call
    /// of either continues where this one stops.
    pub fn feed_early(
        &mut self,
        cursors: Cursors<'_>,
        from: Position,
        flags: NotifyFlags,
        clients: &mut Clients,
        effects: &mut Vec<Effect>,
    ) {
        if !self.is_empty() {
            self.feed(cursors, from, flags, clients, effects);
            self.left_at.get_or_insert(cursors.store.history().end());
        }
    }

    /// Delivers one change. `after` is the position that follows it.
    fn deliver_change(
        &self,
        after: Position,
        (change, detail): (&Change<'_>, Detail),
        flags: NotifyFlags,
        delivery: &mut Delivery<'_>,
    ) -> usize {
        if change.kind == ChangeKind::Message && detail.is_special == self.is_sharded {
            return self.send_message(after, change.key, &[change.value], delivery);
        }
        // As in Redis, swapping databases emits no events.
        if change.command == swap::CODE {
            return 0;
        }
        let mut cost = 0;
        let named = (detail.is_special && change.kind == ChangeKind::Set).then(|| {
            let (class, event) = change.value.split_at(1);
            // The name may be followed by a space and what the event concerns.
            let event = event.split(|byte| *byte == b' ').next().unwrap_or_default();
            (
                str::from_utf8(event).unwrap_or_default(),
                NotifyFlags::parse(class).unwrap_or_default(),
            )
        });
        let events = pubsub::events(&TABLE, change)
            .filter(|_| named.is_none())
            .map(|(event, class)| (event as &str, class));
        for (event, _) in (detail.is_new.then_some(("new", NotifyFlags::NEW)).into_iter())
            .chain(events)
            .chain(named.filter(|(event, _)| !event.is_empty()))
            .filter(|(_, class)| flags.contains(*class))
        {
            if flags.contains(NotifyFlags::KEYSPACE) {
                let channel =
                    [format!("__keyspace@{}__:", detail.database).as_bytes(), change.key].concat();
                cost += self.send_message(after, &channel, &[event.as_bytes()], delivery);
            }
            if flags.contains(NotifyFlags::KEYEVENT) {
                let channel =
                    [format!("__keyevent@{}__:", detail.database).as_bytes(), event.as_bytes()]
                        .concat();
                cost += self.send_message(after, &channel, &[change.key], delivery);
            }
        }
        cost
    }

    /// The channels that have a subscriber and match `pattern`. Adds the cost to `steps`.
    fn active(&self, pattern: Option<&[u8]>, steps: &mut usize) -> Reply {
        *steps += self.channels.len() * limits::PASSED_WORK;
        let wanted = |name: &&Name| {
            pattern.is_none_or(|pattern| glob::matches_counted(pattern, name, steps))
        };
        Reply::Array(self.channels.keys().filter(wanted).map(|name| Reply::bulk(name)).collect())
    }
}

impl Subscriptions {
    /// Starts a client's subscriptions to the names in `args`, or ends them unless `is_start`.
    pub fn change_subscriptions(
        &mut self,
        replica: &Replica,
        clients: &mut Clients,
        id: ClientId,
        (kind, is_sharded): (Kind, bool),
        is_start: bool,
        args: Args<'_>,
    ) -> Reply {
        let Some(protocol) = clients.protocol(id) else {
            return Reply::OK;
        };
        let history = replica.store().history();
        let end = clients.find(id).map_or(history.end(), |client| self.start_for(client, history));
        let subscribers =
            if is_sharded { &mut self.shard_subscribers } else { &mut self.subscribers };
        subscribers.is_sharded = is_sharded;
        if !is_start {
            return unsubscribe(subscribers, kind, id, protocol, args);
        }
        match subscribe(subscribers, kind, id, protocol, end, args) {
            Reply::Encoded(confirmations) if clients.is_proxied(id) => {
                self.proxied.add_subscriber(id);
                // If the start has been dropped already, the next delivery disconnects the client.
                let cursor = history.has_for_subscribers(end).then(|| Cursors::of(replica).at(end));
                let note = Note::Subscribed(cursor.unwrap_or_default()).encode();
                Reply::Encoded([&note[..], &confirmations].concat().into())
            }
            reply => reply,
        }
    }

    /// Whether this client receives messages as arrays, which it could mistake for replies.
    pub fn listens_in_resp2(&mut self, clients: &mut Clients, id: ClientId) -> bool {
        let listens = self.subscribers.count(id)
            + self.shard_subscribers.count(id)
            + self.watches.of_client(id)
            > 0;
        listens && clients.protocol(id) == Some(Protocol::Resp2)
    }
}

/// Subscribes to each name. All confirmations together form the command's reply.
fn subscribe(
    subscribers: &mut Subscribers,
    kind: Kind,
    id: ClientId,
    protocol: Protocol,
    end: Position,
    args: Args<'_>,
) -> Reply {
    let mut out = Vec::new();
    for name in args.iter().skip(1) {
        if !subscribers.begin(kind, id, name, end) {
            let (mib, patterns) = (limits::WATCHES_BYTES >> 20, limits::PATTERNS);
            let limit = format!("at most {mib} MiB and {patterns} patterns");
            return Reply::Error(
                format!("ERR too many subscriptions on this node ({limit})").into(),
            );
        }
        confirm(
            &mut out,
            protocol,
            &subscribers.label(kind.begun()),
            Some(name),
            subscribers.count(id),
        );
    }
    Reply::Encoded(Bytes::from(out))
}

fn unsubscribe(
    subscribers: &mut Subscribers,
    kind: Kind,
    id: ClientId,
    protocol: Protocol,
    args: Args<'_>,
) -> Reply {
    let names = match args.len() {
        1 => subscribers.names(kind, id),
        _ => args.iter().skip(1).map(Name::from).collect(),
    };
    let mut out = Vec::new();
    for name in &names {
        subscribers.end(kind, id, name);
        confirm(
            &mut out,
            protocol,
            &subscribers.label(kind.ended()),
            Some(name),
            subscribers.count(id),
        );
    }
    if names.is_empty() {
        confirm(&mut out, protocol, &subscribers.label(kind.ended()), None, subscribers.count(id));
    }
    Reply::Encoded(Bytes::from(out))
}

fn confirm(out: &mut Vec<u8>, protocol: Protocol, label: &[u8], name: Option<&[u8]>, count: usize) {
    begin(out, protocol, 3);
    push_bulk(out, label);
    match name {
        Some(name) => push_bulk(out, name),
        None => push_nil(out, protocol, b"$-1\r\n"),
    }
    push_number(out, i64::try_from(count).expect("subscriptions are bounded"));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::state::store::Store;
    use crate::types::LogIndex;

    fn cursors(store: &Store) -> Cursors<'_> {
        Cursors { store, next_entry: LogIndex(1) }
    }

    const CHANNEL: &[u8] = b"__keyspace@0__:news";

    /// Without a budget, 300 messages to 3,000 subscribers block the loop for 160 ms.
    #[test]
    fn feed_delivers_everything_within_a_budget_per_turn() {
        // 1. Two thousand clients subscribe, and more is published than one turn may deliver.
        const LISTENERS: usize = 2000;
        const MESSAGES: usize = 50;
        let (mut clients, mut subscribers) = (Clients::default(), Subscribers::default());
        let (mut store, flags) = (Store::new(), NotifyFlags::parse(b"KA").unwrap());
        let start = store.history().end();
        for slot in 0..LISTENERS as u32 {
            let id = clients.arrive_at(slot);
            assert!(subscribers.begin(Kind::Channel, id, CHANNEL, start));
        }
        for _ in 0..MESSAGES {
            store.set(b"news", b"text", None);
        }
        let mut effects = Vec::new();
        subscribers.feed(cursors(&store), start, flags, &mut clients, &mut effects);
        let message = message(Protocol::Resp2, b"message", None, CHANNEL, &[b"set"]).len();
        let most = limits::PUBLISH_TURN_BYTES / (limits::WATCH_BYTES + message) + LISTENERS;
        assert!(effects.len() <= most, "{} pushes in one turn", effects.len());
        assert!(subscribers.has_more());

        // 2. A late subscriber receives none of the earlier messages.
        let end = store.history().end();
        let late = clients.arrive_at(LISTENERS as u32);
        assert!(subscribers.begin(Kind::Channel, late, CHANNEL, end));
        while subscribers.has_more() {
            subscribers.feed(cursors(&store), end, flags, &mut clients, &mut effects);
        }
        assert_eq!(effects.len(), LISTENERS * MESSAGES);

        // 3. It receives all later messages.
        store.set(b"news", b"text", None);
        subscribers.feed(cursors(&store), end, flags, &mut clients, &mut effects);
        assert_eq!(effects.len(), LISTENERS * MESSAGES + LISTENERS + 1);
    }

    #[test]
    fn feed_closes_a_subscriber_that_would_miss_messages() {
        let (mut clients, mut subscribers) = (Clients::default(), Subscribers::default());
        let (mut store, flags) = (Store::new(), NotifyFlags::parse(b"KA").unwrap());
        let start = store.history().end();
        let client = clients.arrive_at(0);
        assert!(subscribers.begin(Kind::Channel, client, CHANNEL, start));
        for _ in 0..=limits::HISTORY_BYTES / limits::HISTORY_CHUNK_BYTES {
            store.set(b"news", &[b'x'; limits::HISTORY_CHUNK_BYTES], None);
        }
        let mut effects = Vec::new();
        subscribers.feed(cursors(&store), start, flags, &mut clients, &mut effects);
        assert!(matches!(effects[..], [Effect::Close { .. }]), "{effects:?}");
    }

    /// Without a limit, 200 PUBLISH commands against 100,000 patterns block the loop for 1.9 s.
    #[test]
    fn begin_refuses_one_pattern_too_many() {
        let mut subscribers = Subscribers::default();
        let (one, other) =
            (ClientId { slot: 0, generation: 1 }, ClientId { slot: 1, generation: 2 });
        let mut begin = |client, number: usize| {
            let pattern = format!("{number}*");
            subscribers.begin(Kind::Pattern, client, pattern.as_bytes(), Position::default())
        };
        assert!((0..limits::PATTERNS).all(|number| begin(one, number)));
        assert!(!begin(one, limits::PATTERNS));
        assert!(begin(other, 0), "an existing pattern adds no cost");
    }
}
