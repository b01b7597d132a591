//! Delivers changes to watchers, subscribers and tracking clients, and commands to monitors.
//!
//! Each node serves its own clients from its change history. Delivery follows the last reply of a
//! turn, so no client is notified of a change before the reply that it invalidates.

mod audience;
mod backlogs;
mod catch_up;
mod changes;
mod etcd;
mod events;
mod messages;
mod monitors;
mod patterns;
mod peers;
mod prefix_index;
mod pubsub;
mod reads;
mod resumption;
mod shared_scan;
mod tracking;
mod watches;

use std::ops::Range;

pub(crate) use audience::Reachable;
pub(crate) use changes::Action;
use changes::{Changes, charge};
pub(crate) use etcd::Delivery;
use etcd::EtcdWatches;
use events::EventSetting;
use monitors::Monitors;
pub(crate) use peers::Announcement;
use peers::PeerCounts;
pub(crate) use pubsub::Kind;
use pubsub::Subscribers;
use raftkv_base::limits;
use raftkv_base::limits::scaled;
use raftkv_base::types::{ClientId, Instant, LogIndex, Revision, ServerId};
use raftkv_commands::server::watches::parse as parse_watch;
use raftkv_commands::{Access, Outcome, TABLE, Target};
use raftkv_config::Settings;
use raftkv_kv::acl::User;
use raftkv_kv::commands::server::watches::compacted_error;
use raftkv_kv::state::history::{History, Position};
use raftkv_kv::state::store::Store;
use raftkv_proto::args::Args;
use raftkv_proto::notify::NotifyFlags;
use raftkv_proto::reply::{Protocol, Reply};
use raftkv_replica::{Queue, Replica, queue};
pub(crate) use reads::Read;
use reads::Reads;
pub(crate) use resumption::Resumption;
use resumption::{Cursors, Proxied};
use tracking::Trackers;
use watches::Watches;

use super::clients::Clients;
use super::effect::Effect;
use super::replies::split_address;
use crate::replies::visible_store;

/// All clients that receive pushes, and the progress of delivery.
#[derive(Default, Debug)]
pub(crate) struct Subscriptions {
    /// Watches of prefixes.
    watches: Watches,
    pub(crate) reads: Reads,
    pub(crate) etcd: EtcdWatches,
    /// Subscriptions to channels.
    subscribers: Subscribers,
    shard_subscribers: Subscribers,
    changes: Changes,
    pub(crate) peers: PeerCounts,
    /// Client-side caching.
    pub(crate) trackers: Trackers,
    proxied: Proxied,
    /// Clients that are shown all commands.
    pub(crate) monitors: Monitors,
    /// The changes before this position have been delivered.
    position: Position,
    /// Where the undelivered entries start in the history. Only recorded while a client waits for a
    /// read barrier.
    entry_starts: Vec<(LogIndex, Position)>,
    /// The last delivered revision.
    delivered: Revision,
    /// The changes between these revisions were offered to the watches and the tracking clients as
    /// the history evicted them.
    saved: (Revision, Revision),
    pub(crate) events: EventSetting,
    /// The address of the last leader that this node knew.
    leader: String,
    /// Whether this node was known to be up to date at the last delivery.
    was_up_to_date: bool,
}

impl Subscriptions {
    /// Whether the client waits for pushes, and is therefore expected to be idle.
    pub(crate) fn has(&self, client: ClientId) -> bool {
        self.is_subscriber(client)
            || self.watches.of_client(client) > 0
            || self.monitors.has(client)
            || self.etcd.has(client)
            || self.subscribers.is_paused(client)
            || self.shard_subscribers.is_paused(client)
    }

    /// Whether the client would miss pushes or invalidations if this node stopped sending them.
    pub(crate) fn is_listener(&self, client: ClientId) -> bool {
        self.has(client) || self.trackers.has(client)
    }

    /// Whether the client listens to a channel or a pattern.
    pub(crate) fn is_subscriber(&self, client: ClientId) -> bool {
        self.subscribers.count(client) + self.shard_subscribers.count(client) > 0
    }

    /// The accounted size of a client's subscriptions, or of its patterns if those are used up.
    pub(crate) fn subscription_bytes(&self, client: ClientId) -> usize {
        let lacks_patterns = self.subscribers.totals().1 >= limits::PATTERNS;
        let both =
            [&self.subscribers, &self.shard_subscribers].into_iter().filter(|_| !lacks_patterns);
        let channels = both.flat_map(|it| it.names(Kind::Channel, client));
        channels.chain(self.subscribers.names(Kind::Pattern, client)).map(pubsub::name_bytes).sum()
    }

    pub(crate) fn watch_bytes(&self, client: ClientId) -> usize {
        self.watches.prefixes(client).map(|(_, prefix)| pubsub::name_bytes(prefix)).sum()
    }

    /// The position up to which a subscriber has been sent its messages.
    pub(crate) fn delivered_to(&self, client: ClientId, history: &History) -> Position {
        let both = [&self.subscribers, &self.shard_subscribers].into_iter();
        both.map(|it| it.position_of(client, history)).fold(self.position, Position::min)
    }

    /// Whether this client receives messages as arrays, which it could mistake for replies.
    #[inline]
    pub(crate) fn listens_in_resp2(&self, clients: &Clients, id: ClientId) -> bool {
        let listens = self.is_subscriber(id) || self.watches.of_client(id) > 0;
        listens && clients.protocol(id) == Some(Protocol::Resp2)
    }

    /// Whether `user` could still start everything that this client listens to.
    pub(crate) fn are_permitted(&self, client: ClientId, user: &User) -> bool {
        // The rules are filtered once per command, because a client may have very many names.
        let rules_for = |command| -> Vec<_> {
            user.rule_sets().filter(|rules| rules.may_run_by_name(&TABLE, command, None)).collect()
        };
        let may_read = |command, prefixes: &mut dyn Iterator<Item = (Range<u8>, &[u8])>| {
            let mut rules = None;
            for (databases, prefix) in prefixes {
                let rules = rules.get_or_insert_with(|| rules_for(command));
                let allows = |rules: &&User| {
                    rules.may_access(Target::Prefix(prefix), Access::Read)
                        && databases.clone().all(|database| rules.may_use_database(database))
                };
                if !rules.iter().any(allows) {
                    return false;
                }
            }
            true
        };
        let may_subscribe = |command, kind, is_sharded| {
            let pending = self.changes.names(client, Action { kind, is_sharded, is_start: true });
            let mut names = self.audience(is_sharded).names(kind, client).chain(pending).peekable();
            names.peek().is_none() || {
                let rules = rules_for(command);
                let usage = TABLE.lookup(command.as_bytes()).and_then(|spec| spec.channels);
                usage.is_some_and(|usage| {
                    names.all(|name| rules.iter().any(|it| it.may_use_channel(&TABLE, usage, name)))
                })
            }
        };
        let monitored = self.monitors.has(client).then_some((0..limits::DATABASES, &b""[..]));
        let mut watched = self.watches.prefixes(client).map(|(own, prefix)| (own..own + 1, prefix));
        let read = self.reads.prefix(client).map(|(own, prefix)| (own..own + 1, prefix));
        // The databases of invalidations and keyspace events are checked at their delivery.
        let tracked = self.trackers.broadcast_prefixes(client);
        may_read("monitor", &mut monitored.into_iter())
            && may_read("kwatch", &mut watched)
            && may_read("kread", &mut read.into_iter())
            && may_read("client|tracking", &mut tracked.into_iter().map(|prefix| (0..0, prefix)))
            && may_subscribe("subscribe", Kind::Channel, false)
            && may_subscribe("psubscribe", Kind::Pattern, false)
            && may_subscribe("ssubscribe", Kind::Channel, true)
    }

    /// Whether so many changes are undelivered that the history could drop some within this turn.
    pub(crate) fn is_falling_behind(&self, history: &History) -> bool {
        history.bytes_after(self.position) > scaled(limits::HISTORY_BYTES) / 16
    }

    /// Tells the history what the listeners need of it. It must precede applying entries.
    #[inline]
    pub(crate) fn prepare_history(&self, config: &Settings, history: &mut History) {
        history.retain(self.retained(config));
        history.retain_large(!self.watches.is_empty() || !self.proxied.history_keepers.is_empty());
        history.defer_eviction(
            !self.watches.is_empty() || !self.trackers.is_empty() || !self.reads.is_empty(),
        );
    }

    /// Shrinks the history to its limit, and saves what watchers and tracking clients still need.
    pub(crate) fn evict_excess(&mut self, history: &mut History) {
        self.reads.scan(history);
        self.saved.0 = self.saved_after(history);
        let (delivered, trackers) = (self.delivered, &mut self.trackers);
        let mut save = self.watches.saver(delivered);
        history.evict_excess(|change, detail| {
            save(change, detail);
            if change.revision > delivered {
                trackers.note_evicted(change);
            }
        });
        self.saved.1 = history.floor();
    }

    /// Every needed change after this revision is either saved or in the history.
    fn saved_after(&self, history: &History) -> Revision {
        if self.saved.1 == history.floor() { self.saved.0 } else { history.floor() }
    }

    /// Records where the entry that is about to be applied starts in the history.
    pub(crate) fn note_next_entry(&mut self, replica: &Replica) {
        self.entry_starts.push((replica.last_applied().next(), replica.outline().history().end()));
    }

    /// Where a client's new subscription starts: right after the read index of its barrier,
    /// although this turn may have applied more. Many clients publish without awaiting the
    /// confirmation.
    fn start_after(&self, after: Option<LogIndex>, history: &History) -> Position {
        let later = self.entry_starts.iter().find(|(index, _)| after.is_some_and(|it| *index > it));
        later.map_or(history.end(), |(_, start)| *start)
    }

    pub(crate) fn subscribers(&self) -> &Subscribers {
        &self.subscribers
    }

    pub(crate) fn audience(&self, is_sharded: bool) -> &Subscribers {
        if is_sharded { &self.shard_subscribers } else { &self.subscribers }
    }

    fn audience_mut(&mut self, is_sharded: bool) -> &mut Subscribers {
        self.shard_subscribers.is_sharded = true;
        if is_sharded { &mut self.shard_subscribers } else { &mut self.subscribers }
    }

    #[inline]
    fn has_changed_counts(&self) -> bool {
        self.subscribers.has_changed_counts() || self.shard_subscribers.has_changed_counts()
    }

    /// The notes with the subscriber counts that have changed in this turn.
    #[inline]
    pub(crate) fn announce_changes(&mut self) -> Vec<Announcement> {
        if !self.has_changed_counts() {
            return Vec::new();
        }
        let mut counts = self.subscribers.take_changed_counts(self.changes.slice);
        counts.append(&mut self.shard_subscribers.take_changed_counts(self.changes.slice));
        self.peers.announce(None, counts)
    }

    /// The first notes for a peer that has no counts. If there are many counts, the others follow
    /// with the changes of the next turns.
    pub(crate) fn announce_all(&mut self, to: ServerId, boot: u64) -> Vec<Announcement> {
        self.peers.restart(to, boot);
        let mut counts = self.subscribers.first_counts(self.changes.slice);
        counts.append(&mut self.shard_subscribers.first_counts(self.changes.slice));
        self.peers.announce(Some(to), counts)
    }

    pub(crate) fn watch_count(&self) -> usize {
        self.watches.count()
    }

    /// The client's socket has accepted pushed data, so its lagging watches can continue.
    pub(crate) fn drained(&mut self, client: ClientId) {
        self.watches.drained(client);
        self.etcd.drained(client);
    }

    /// When there is something to do even if nothing else happens. Deliveries count only if the
    /// state `is_visible`. Otherwise none is made, and a past deadline would spin the loop.
    pub(crate) fn deadline(&self, is_visible: bool) -> Instant {
        if self.has_unfinished_changes() || self.has_changed_counts() {
            Instant::ZERO
        } else if !is_visible {
            Instant::NEVER
        } else if self.subscribers.has_more()
            || self.shard_subscribers.has_more()
            || self.trackers.has_garbage()
            || self.reads.has_due()
        {
            Instant::ZERO
        } else {
            self.watches.deadline().min(self.etcd.deadline())
        }
    }

    pub(crate) fn queues(&self) -> [Queue; 4] {
        let tracked_most = scaled(limits::TRACKED_BYTES) + limits::KEY_BYTES + limits::WATCH_BYTES;
        [
            queue("WATCHES_BYTES", self.watches.bytes(), limits::WATCHES_BYTES),
            queue("WATCHES_BYTES (subscriptions)", self.subscribers.bytes(), limits::WATCHES_BYTES),
            queue(
                "WATCH_BACKLOG_BYTES",
                self.watches.backlog_bytes(),
                scaled(limits::WATCH_BACKLOG_BYTES),
            ),
            queue("TRACKED_BYTES", self.trackers.bytes(), tracked_most),
        ]
    }

    /// Whether no client receives changes.
    pub(crate) fn is_empty(&self) -> bool {
        let listens = !self.watches.is_empty()
            || !self.subscribers.is_empty()
            || !self.shard_subscribers.is_empty();
        !listens && self.trackers.is_empty()
    }

    pub(crate) fn recount(&self, clients: &Clients) {
        self.watches.recount(clients);
        self.reads.recount(clients);
        self.subscribers.recount(clients);
        self.shard_subscribers.recount(clients);
        self.trackers.recount(clients);
        clients.check_connected("a monitor", self.monitors.clients());
        let proxied = self.proxied.listeners.iter().chain(&self.proxied.history_keepers);
        clients.check_connected("a proxy's listener", proxied.copied());
    }

    /// Publishes Sentinel's messages for a failover when the leader has changed. node-redis acts only on
    /// those that declare the old leader down.
    pub(crate) fn announce_leader(
        &mut self,
        config: &Settings,
        replica: &Replica,
        clients: &mut Clients,
        effects: &mut Vec<Effect>,
    ) {
        let Some(leader) = replica.leader_member().map(|member| member.client.clone()) else {
            return;
        };
        let before = std::mem::replace(&mut self.leader, leader.clone());
        if before.is_empty() || before == leader {
            return;
        }
        let [(old_host, old_port), (host, port)] = [&before, &leader].map(|it| split_address(it));
        let name = &config.cluster.name;
        let old = format!("{name} {old_host} {old_port}");
        let quorum = replica.raft().membership().voters().count() / 2 + 1;
        for (channel, text) in [
            ("+sdown", format!("master {old}")),
            ("+odown", format!("master {old} #quorum {quorum}/{quorum}")),
            ("+switch-master", format!("{old} {host} {port}")),
        ] {
            self.subscribers.announce(channel.as_bytes(), &text, clients, effects);
        }
    }

    /// Delivers the changes since the last call.
    pub(crate) fn deliver(
        &mut self,
        config: &Settings,
        replica: &Replica,
        clients: &mut Clients,
        now: Instant,
        effects: &mut Vec<Effect>,
    ) {
        let Some(store) = replica.store() else { return };
        let (history, revision) = (store.history(), store.revision());

        if !self.is_empty() {
            let (flags, saved_after) = (self.events.flags(config), self.saved_after(history));
            let (cursors, position, delivered) =
                (Cursors::of(replica), self.position, self.delivered);
            if !self.subscribers.is_empty() {
                self.subscribers.feed(cursors, position, flags, clients, effects);
            }
            if !self.shard_subscribers.is_empty() {
                let no_events = NotifyFlags::default();
                self.shard_subscribers.feed(cursors, position, no_events, clients, effects);
            }
            if !self.trackers.is_empty() {
                let from = match history.has(position) {
                    true => Some(position),
                    false => (saved_after <= delivered).then(|| history.start()),
                };
                self.trackers.feed(store, from, &self.subscribers, clients, effects);
            }
            let watches = &mut self.watches;
            watches.feed((history, saved_after), position, delivered, revision, clients, effects);
            let is_up_to_date = replica.raft().staleness(now) < limits::WATCH_MARK_INTERVAL;
            watches.mark(now, is_up_to_date.then_some(revision), clients, effects);
            if std::mem::replace(&mut self.was_up_to_date, is_up_to_date) && !is_up_to_date {
                // Cached keys may change without this node noticing.
                self.invalidate_caches(clients, effects);
            }
            if !self.proxied.listeners.is_empty() {
                self.mark_positions(replica, clients, now, effects);
            }
        }
        self.trackers.free_slice();
        self.reads.expire(now);
        self.position = history.end();
        self.entry_starts.clear();
        self.delivered = revision;
    }

    /// Delivers the messages and keyspace events of a command that has not ended. Its entry is
    /// committed and reads wait for its end, so no subscriber can observe a part of its writes.
    pub(crate) fn deliver_early(
        &mut self,
        config: &Settings,
        replica: &Replica,
        clients: &mut Clients,
        effects: &mut Vec<Effect>,
    ) {
        let (cursors, flags) = (Cursors::of(replica), self.events.flags(config));
        self.subscribers.feed_early(cursors, self.position, flags, clients, effects);
        let no_events = NotifyFlags::default();
        self.shard_subscribers.feed_early(cursors, self.position, no_events, clients, effects);
        self.entry_starts.clear();
    }

    /// Tells every tracking client to drop its cache.
    pub(crate) fn invalidate_caches(&mut self, clients: &mut Clients, effects: &mut Vec<Effect>) {
        self.trackers.invalidate_all(&self.subscribers, clients, effects);
    }

    /// Restarts delivery after a snapshot has replaced the state machine.
    pub(crate) fn reset(
        &mut self,
        replica: &Replica,
        clients: &mut Clients,
        effects: &mut Vec<Effect>,
    ) {
        let store = replica.outline();

        self.events.follow(replica);
        self.watches.reset(self.delivered);
        self.reads.wake_all();
        self.changes.abandon();
        self.subscribers.reset(clients, effects);
        self.shard_subscribers.reset(clients, effects);
        self.invalidate_caches(clients, effects);

        self.position = store.history().end();
        self.entry_starts.clear();
        self.delivered = store.committed_revision();
    }

    /// KUNWATCH. Returns the number of watches that it has ended.
    pub(crate) fn end_watches(
        &mut self,
        replica: &Replica,
        id: ClientId,
        database: u8,
        args: Args<'_>,
    ) -> usize {
        let (prefixes, watches) = (args.iter().skip(1), &mut self.watches);
        let count = match args.len() {
            1 => watches.end_all(id),
            _ => prefixes.filter(|it| watches.end_one(id, &[&[database], *it].concat())).count(),
        };
        charge(replica, args.len() * limits::WATCH_BYTES);
        self.remove_ended(Some(id));
        count
    }

    /// KWATCH. Replies with the revision after which changes are delivered.
    pub(crate) fn begin_watch(
        &mut self,
        replica: &Replica,
        now: Instant,
        (id, is_proxied, is_current): (ClientId, bool, bool),
        database: u8,
        args: Args<'_>,
    ) -> Outcome {
        self.proxied.listeners.extend(is_proxied.then_some(id));
        let watch = parse_watch(args)?;
        let store = visible_store(replica)?;
        let after = watch.from.unwrap_or(store.revision());
        check_revision(store, after, is_current)?;
        // A proxy moves a watch that has ended at a large value, until every node has refused it.
        let lost = store.history().next_if_lost(after).filter(|(change, detail)| {
            detail.database == database && change.key.starts_with(watch.prefix)
        });
        let floor = lost.map_or(store.history().floor(), |(change, _)| change.revision);
        if after < floor {
            return Ok(compacted_error(floor));
        }
        charge(replica, limits::WATCH_BYTES + watch.prefix.len());
        let (most, mib) = (limits::CLIENT_WATCHES, limits::WATCHES_BYTES >> 20);
        if self.watches.of_client(id) >= most {
            return Err(format!("ERR too many watches for this client (at most {most})").into());
        }
        let prefix = [&[database], watch.prefix].concat();
        match self.watches.begin(now, id, &prefix, (after, watch.shows_commits)) {
            true => Ok(Reply::Integer(after.signed())),
            false => Err(format!("ERR too many watches on this node (at most {mib} MiB)").into()),
        }
    }
}

/// Fails for a revision that the store has not had. `is_current` means that it does not lag.
pub(crate) fn check_revision(store: &Store, after: Revision, is_current: bool) -> Outcome<()> {
    let revision = store.revision();
    if after > revision && !is_current {
        Err("CLUSTERDOWN this node has not reached that revision yet".into())
    } else if after > revision || store.has_skipped(after) {
        let text = format!(
            "COMPACTED {revision} this cluster has never had that revision, so it is from another \
             history: read the keys again and watch from their revision"
        );
        Err(text.into())
    } else {
        Ok(())
    }
}
