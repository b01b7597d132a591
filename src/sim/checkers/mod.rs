//! Cluster-wide invariants, asserted after every turn.
//!
//! Each assertion starts with its invariant's name. The checks use three sources: the nodes' logs
//! and stores ([`log`], [`once`], [`leaders`], [`members`], [`bounds`], [`watches`]), the WAL
//! records and snapshots on *stable* storage ([`stable`], [`snapshots`]), and the messages sent.
//! Logs may start after a snapshot ([`fingerprints`]). A failed check panics; the run catches the
//! panic and reports it with a trace.

mod bounds;
pub(super) mod clocks;
mod damage;
pub(super) mod etcd;
mod evictions;
mod fingerprints;
pub(super) mod history;
mod holders;
mod integrity;
mod leaders;
mod leases;
mod log;
mod members;
mod once;
pub(super) mod pushes;
mod replay;
pub(super) mod replies;
mod restores;
pub(super) mod rules;
pub(super) mod scripts;
mod snapshots;
mod stable;
#[cfg(test)]
mod tests;
mod ttl;
mod users;
mod watches;

use std::collections::{BTreeMap, BTreeSet};

use fingerprints::Fingerprints;
use holders::Holders;
use once::ReferenceStore;
use raftkv_base::types::{CommandSet, Incarnation, Instant, LogIndex, ServerId, Term};
use raftkv_kv::state::store::Store;
use raftkv_node::{Node, Role};
use raftkv_proto::entry::Entry;
use raftkv_raft::membership::Membership;
use raftkv_replica::Omitted;
use rules::Rules;
use snapshots::{Known, StableSnapshots};
use stable::StableLog;

use super::script::Settings;
use super::world::media::Media;

/// An entry's identity: its term and a digest of its contents.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Fingerprint {
    term: Term,
    digest: u32,
}

fn fingerprint(entry: &Entry) -> Fingerprint {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&entry.time.0.to_le_bytes());
    hasher.update(&[entry.kind as u8]);
    hasher.update(&entry.payload);
    Fingerprint { term: entry.term, digest: hasher.finalize() }
}

/// A node and one of its data directories.
type Directory = (ServerId, Incarnation);

/// The observed state of one node.
struct TrackedNode {
    incarnation: Incarnation,
    stable: StableLog,
    snapshots: StableSnapshots,
    /// The node's log at the last check.
    log: Fingerprints,
    /// The last entry that it started to apply.
    applied: LogIndex,
    /// The index at which its state was last compared with other nodes' states.
    compared: LogIndex,
    commit: LogIndex,
    /// The commit index up to which its entries were compared with `Checkers::decided`.
    decided: LogIndex,
    term: Term,
    /// The highest term that it voted, campaigned or acknowledged in.
    promised: Term,
    role: Role,
}

/// The observed state of the whole cluster.
pub(super) struct Checkers {
    /// The number of initial members.
    initial_members: usize,
    rules: Rules,
    servers: BTreeMap<ServerId, TrackedNode>,
    /// election-safety
    leaders: BTreeMap<Term, ServerId>,
    /// log-matching: the digest of each entry, and the term of the entry before it.
    entries: BTreeMap<(LogIndex, Term), (u32, Term)>,
    /// The committed entries that some node has applied.
    committed: Vec<Fingerprint>,
    /// When each of those entries was first seen applied.
    applied_at: Vec<Instant>,
    /// When a snapshot replaced a node's state.
    pub(crate) replaced: Vec<(ServerId, Instant)>,
    /// leader-completeness: all committed entries, applied or not, with the term in which each was
    /// committed.
    decided: Vec<(Fingerprint, Term)>,
    /// The highest commit index on any node.
    commit: LogIndex,
    /// The directories that hold each entry on stable storage.
    holders: Holders,
    /// The highest index that each directory ever stored durably.
    reached: BTreeMap<Directory, LogIndex>,
    /// one-change: the memberships that any log ever held, by index and term.
    memberships: BTreeMap<(LogIndex, Term), Membership>,
    /// The latest committed membership.
    newest: Option<(LogIndex, Term)>,
    /// The directories that any membership names.
    admitted: BTreeSet<Directory>,
    /// The directory that each node last started on.
    directories: BTreeMap<ServerId, Incarnation>,
    /// state-machine-safety: the store's digest at each index where one was observed.
    digests: BTreeMap<LogIndex, u32>,
    /// state-machine-safety: the state machine's running digest at those indexes.
    running: BTreeMap<LogIndex, u64>,
    /// exactly-once: a store in which each batch takes effect once.
    once: ReferenceStore,
    /// hard-state: each node's vote in each term.
    votes: BTreeMap<(ServerId, Incarnation, Term), ServerId>,
    /// Nodes whose disk was corrupted, replaced or rolled back, with the affected directory. A node
    /// stays here until it is readmitted on a new one.
    pub(crate) damaged: BTreeMap<ServerId, Incarnation>,
    /// Nodes to which a test gave forged inputs.
    pub(crate) forged_inputs: BTreeSet<ServerId>,
    /// Nodes whose state a test corrupted, to check that the others detect it.
    pub(crate) distrusted: BTreeSet<ServerId>,
    /// Nodes whose files or reads were made faulty while they ran, so that a scrub may find that.
    pub(crate) may_find_damage: BTreeSet<ServerId>,
    /// Every entry that was in any log.
    payloads: BTreeMap<(LogIndex, Term), Entry>,
    /// What leaders have left out of the entries that no node has applied yet.
    pub(crate) omissions: BTreeMap<(LogIndex, Term), Omitted>,
    pub(crate) ttl: ttl::TtlCheck,
    pub(crate) passwords: users::Passwords,
}

impl Checkers {
    pub(crate) fn committed_store(&self) -> &Store {
        self.once.store()
    }

    pub(crate) fn etcd_model(&mut self) -> &mut etcd::Model {
        &mut self.once.etcd
    }

    /// Records that a write which was sent at `sent` is in the committed entry at `index`.
    pub(crate) fn note_write(&mut self, index: LogIndex, sent: Instant) {
        self.ttl.started(&self.once.log[index.0 as usize - 1].0, sent);
    }

    pub(crate) fn new(settings: &Settings) -> Checkers {
        Checkers {
            ttl: ttl::TtlCheck::new(settings),
            passwords: Default::default(),
            payloads: BTreeMap::new(),
            omissions: BTreeMap::new(),
            initial_members: settings.nodes as usize,
            rules: Rules::default(),
            servers: BTreeMap::new(),
            leaders: BTreeMap::new(),
            entries: BTreeMap::new(),
            committed: Vec::new(),
            applied_at: Vec::new(),
            replaced: Vec::new(),
            decided: Vec::new(),
            commit: LogIndex::ZERO,
            holders: Holders::default(),
            reached: BTreeMap::new(),
            memberships: BTreeMap::new(),
            newest: None,
            admitted: BTreeSet::new(),
            directories: BTreeMap::new(),
            digests: BTreeMap::new(),
            running: BTreeMap::new(),
            once: ReferenceStore::new(),
            votes: BTreeMap::new(),
            damaged: BTreeMap::new(),
            forged_inputs: BTreeSet::new(),
            distrusted: BTreeSet::new(),
            may_find_damage: BTreeSet::new(),
        }
    }

    /// The number of entries that some node has applied.
    pub(crate) fn committed(&self) -> u64 {
        self.committed.len() as u64
    }

    /// When the state at index `applied` became stale, or `None` if it is still current. No reply
    /// reflected a later entry before then.
    pub(crate) fn outdated_at(&self, applied: LogIndex) -> Option<Instant> {
        self.applied_at.get(applied.0 as usize).copied()
    }

    /// Records a value of a node's `limits.cache_keys`.
    pub(crate) fn allow_eviction(&mut self, id: ServerId, list: &[&str]) {
        self.once.evictions.allow(id, list);
    }

    /// Records the build of the node's next process.
    pub(crate) fn set_build(&mut self, id: ServerId, build: CommandSet) {
        self.once.builds.insert(id, build);
    }

    /// Checks that a node that has just started kept all its persistent state or, if its disk `is_damaged`,
    /// knows what it has lost.
    pub(crate) fn started(&mut self, id: ServerId, node: &Node, media: &Media, is_damaged: bool) {
        let incarnation = node.status().incarnation;
        // A new directory has no earlier state to keep.
        let before = self.servers.remove(&id).filter(|before| before.incarnation == incarnation);
        self.directories.insert(id, incarnation);
        let promised = before.as_ref().map_or(Term::ZERO, |tracked| tracked.promised);
        let tracked = TrackedNode {
            incarnation,
            stable: StableLog::new(),
            snapshots: StableSnapshots::default(),
            log: Fingerprints::after(node.raft().log().base().last.index),
            applied: LogIndex::ZERO,
            compared: LogIndex::ZERO,
            commit: LogIndex::ZERO,
            decided: LogIndex::ZERO,
            term: node.raft().current_term(),
            promised,
            role: Role::Follower,
        };
        self.rules.started(id, node, before.is_none());
        self.servers.insert(id, tracked);
        if self.may_forget(id) {
            self.holders.forgets((id, incarnation));
        } else if is_damaged {
            self.holders.may_lose((id, incarnation));
        }
        self.disk_completed(id, media);
        self.check_covered_terms(id, node);
        let term = node.raft().current_term();
        if !self.may_forget(id) {
            assert!(term >= promised, "hard-state: n{id} promised {promised}, came back in {term}");
            let vote = self.votes.get(&(id, incarnation, term));
            assert!(
                vote.is_none() || vote == node.raft().voted_for().as_ref(),
                "hard-state: n{id} forgot its vote in term {term}"
            );
            if let Some(before) = before.as_ref().filter(|_| is_damaged) {
                self.check_repaired(id, before, node);
            } else if let Some(before) = &before {
                let tracked = &self.servers[&id];
                stable::check_recovered(id, before, &tracked.stable, &tracked.snapshots, node);
            }
        }
    }

    /// Reads what has become durable after a disk operation completes.
    pub(crate) fn disk_completed(&mut self, id: ServerId, media: &Media) {
        let holders = &mut self.holders;
        let Some(tracked) = self.servers.get_mut(&id) else {
            return;
        };
        let directory = (id, tracked.incarnation);
        let reached = self.reached.entry(directory).or_default();
        tracked.stable.read_new(media, |index, fingerprint| match fingerprint {
            Some(fingerprint) => {
                holders.holds(directory, index, fingerprint.term);
                *reached = index.max(*reached);
            }
            None => holders.truncates(directory, index),
        });
        tracked.stable.read_copy(media);
        let known = Known { memberships: &self.memberships, committed: &self.committed };
        // A test has corrupted a distrusted node's contents on purpose.
        let digests =
            if self.distrusted.contains(&id) { &mut BTreeMap::new() } else { &mut self.digests };
        tracked.snapshots.scan(id, media, digests, &known);
        *reached = tracked.snapshots.newest().index.max(*reached);
    }

    /// The committed entry at `index`.
    fn committed_at(&self, index: LogIndex) -> Option<Fingerprint> {
        self.committed.get(index.0.checked_sub(1)? as usize).copied()
    }

    /// Checks a node after it has processed its inputs and before it executes its effects. Returns
    /// its role if that changed.
    pub(crate) fn after_turn(&mut self, now: Instant, id: ServerId, node: &Node) -> Option<Role> {
        self.check_monotone(id, node);
        self.check_log(now, id, node);
        self.check_decided(id, node);
        if self.check_applied(id, node) {
            self.replaced.push((id, now));
        }
        self.applied_at.resize(self.committed.len(), now);
        self.check_leader(id, node);
        let may_forget = self.may_forget(id);
        self.rules.after_turn(id, node, may_forget);
        self.check_one_change(id);
        self.check_bounded(id, node);
        self.check_integrity(id, node);
        let role = node.status().role;
        let tracked = self.servers.get_mut(&id).expect("the node has started");
        let is_new = std::mem::replace(&mut tracked.role, role) != role;
        is_new.then_some(role)
    }
}

/// A digest of a store's entire contents.
fn digest(store: &Store) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&store.clock().0.to_le_bytes());
    hasher.update(&store.revision().0.to_le_bytes());
    hasher.update(&(store.recent_creations() as u64).to_le_bytes());
    for (key, item) in store.iter_from(b"") {
        hasher.update(key);
        hasher.update(item.value);
        hasher.update(&item.revision.0.to_le_bytes());
        hasher.update(&item.deadline.map_or(0, |deadline| deadline.0).to_le_bytes());
    }
    hasher.finalize()
}
