//! *exactly-once*: a store in which each numbered batch takes effect once, in its gateway's order.
//!
//! Committed entries are applied a second time with the real commands, and the nodes' stores must
//! match the result. Batches are deduplicated by (gateway, epoch, seq) here, independently of the
//! nodes' own deduplication.

use std::collections::{BTreeMap, BTreeSet};

use raftkv_base::limits;
use raftkv_base::types::{BatchSeq, Boot, CommandSet, LogIndex, Revision, ServerId};
use raftkv_commands::versions;
use raftkv_kv::machine::StateMachine;
use raftkv_kv::state::history::ChangeKind;
use raftkv_kv::state::store::Store;
use raftkv_proto::batch::{Batch, BatchCommand};
use raftkv_proto::empty_payload::EmptyPayload;
use raftkv_proto::entry::{Entry, EntryKind};
use raftkv_proto::message::{BatchId, GatewayId};
use raftkv_raft::membership::Membership;
use raftkv_replica::Omitted;

/// The state produced by applying each committed batch once.
pub(super) struct ReferenceStore {
    machine: StateMachine,
    members: BTreeSet<GatewayId>,
    /// The build of each node's latest process.
    pub(super) builds: BTreeMap<ServerId, CommandSet>,
    /// The number of applied batches in each epoch. Their sequence numbers start at 1.
    taken: BTreeMap<(GatewayId, Boot), u64>,
    /// The cached digest of the store after the last entry.
    digest: Option<u32>,
    /// Whether the store has been below its memory limit since the end of the last batch.
    had_space: bool,
    /// The committed entries, whether each is a batch that takes effect, and what it omits.
    pub(super) log: Vec<(Entry, bool, Omitted)>,
    /// The published messages in order: the entry, the channel and the payload of each.
    pub(super) messages: Vec<(LogIndex, Vec<u8>, Vec<u8>)>,
    /// The revisions before and after each command that has used several.
    spans: BTreeMap<Revision, Revision>,
    /// The hash of the contents at each entry that starts a comparison.
    pub(super) hashes: BTreeMap<LogIndex, u64>,
    pub(super) etcd: super::etcd::Model,
    pub(super) evictions: super::evictions::EvictionCheck,
}

impl ReferenceStore {
    pub(crate) fn new() -> ReferenceStore {
        ReferenceStore {
            machine: StateMachine::default(),
            members: BTreeSet::new(),
            builds: BTreeMap::new(),
            taken: BTreeMap::new(),
            digest: None,
            had_space: true,
            log: Vec::new(),
            messages: Vec::new(),
            spans: BTreeMap::new(),
            hashes: BTreeMap::new(),
            etcd: Default::default(),
            evictions: Default::default(),
        }
    }

    pub(crate) fn last_applied(&self) -> LogIndex {
        self.machine.last_applied()
    }

    pub(crate) fn store(&self) -> &Store {
        self.machine.store()
    }

    /// Whether a command was running at this revision.
    pub(crate) fn is_inside_command(&self, revision: Revision) -> bool {
        self.spans.range(..revision).next_back().is_some_and(|(_, after)| revision < *after)
    }

    /// The digest of the store after [`last_applied`](Self::last_applied).
    pub(crate) fn digest(&mut self) -> u32 {
        *self.digest.get_or_insert_with(|| super::digest(self.machine.store()))
    }

    /// Applies the next committed entry.
    pub(crate) fn apply(&mut self, entry: &Entry, omitted: Omitted) {
        self.digest = None;
        self.had_space |= !self.store().refuses_growth();
        self.evictions.begin_entry(&mut self.machine, entry);
        self.etcd.begin_entry(self.machine.store());
        let mut takes_effect = false;
        match entry.kind {
            EntryKind::Empty
                if matches!(EmptyPayload::of(entry), Some(EmptyPayload::Comparison { .. })) =>
            {
                self.machine.begin_hash();
                self.hashes.extend(self.machine.hash_slice(usize::MAX).map(|it| (entry.index, it)));
            }
            EntryKind::Empty => {}
            EntryKind::CommandSet => {
                let set = versions::decode(&entry.payload);
                let set = set.expect("known-commands: a committed command set decodes");
                for GatewayId { server, .. } in &self.members {
                    let known = self.builds[server];
                    assert!(
                        known >= set,
                        "known-commands: {set} in force, n{server} knows {known}"
                    );
                }
                self.machine.raise(set);
            }
            EntryKind::Membership => {
                let membership = Membership::decode(&entry.payload);
                let membership = membership.expect("one-change: a committed membership decodes");
                let gateway = |member: &raftkv_raft::membership::Member| GatewayId {
                    server: member.id,
                    incarnation: member.incarnation,
                    admitted: member.admitted,
                };
                let met = membership.members().iter().filter(|member| member.has_incarnation());
                self.members = met.map(gateway).collect();
            }
            EntryKind::Batch => {
                let batch = Batch::decode(&entry.payload);
                let batch = batch.expect("a gateway of this version built it");
                takes_effect = self.takes_effect(batch.id);
                if takes_effect {
                    for (position, command) in batch.commands().enumerate() {
                        assert!(
                            versions::needed_by(command) <= self.machine.command_set(),
                            "known-commands: entry {} has a command outside the active set",
                            entry.index
                        );
                        super::scripts::check(
                            &mut self.machine,
                            command,
                            omitted.command(position).unwrap_or(command),
                            omitted.reply.as_ref(),
                            self.had_space,
                        );
                        self.execute(entry.index, command);
                    }
                }
            }
        }
        self.had_space &= entry.kind != EntryKind::Batch;
        self.log.push((entry.clone(), takes_effect, omitted));
    }

    fn execute(&mut self, index: LogIndex, command: BatchCommand<'_>) {
        // The checks of watches need the history in full, also in a run with small limits.
        self.machine.history_mut().bound(limits::HISTORY_BYTES);
        self.machine.history_mut().bound_large(usize::MAX);
        let mut position = self.store().history().end();
        let before = self.store().revision();
        let uploaded = self.machine.uploaded(command);
        let reply = self.machine.execute(command);
        let whole = uploaded.as_ref().map_or(command, |it| it.command());
        self.etcd.execute(whole, &reply, self.machine.store());
        let after = self.store().revision();
        self.spans.extend((after > before.next()).then_some((before, after)));
        while let Some((change, detail)) =
            self.machine.store().history().next_detailed(&mut position)
        {
            if change.kind == ChangeKind::Message {
                let history = self.machine.store().history();
                let large = detail.is_large.then(|| history.large_value(&change)).flatten();
                let payload = large.unwrap_or(change.value).to_vec();
                self.messages.push((index, change.key.to_vec(), payload));
            }
        }
    }

    /// A member's batch takes effect if it is the next one of its epoch, and no later epoch has
    /// begun.
    fn takes_effect(&mut self, id: BatchId) -> bool {
        let later = (id.gateway, id.epoch.next())..=(id.gateway, Boot(u64::MAX));
        let is_over = self.taken.range(later).next().is_some();
        let taken = self.taken.get(&(id.gateway, id.epoch)).copied().unwrap_or(0);
        let is_next = id.seq == BatchSeq(taken + 1);
        let takes_effect = self.members.contains(&id.gateway) && is_next && !is_over;
        if takes_effect {
            self.taken.insert((id.gateway, id.epoch), taken + 1);
        }
        takes_effect
    }
}

#[cfg(test)]
mod tests {
    use raftkv_base::types::Incarnation;

    use super::*;

    #[test]
    fn takes_effect_is_once_in_order_and_ends_with_the_next_epoch() {
        let gateway =
            GatewayId { server: ServerId(1), incarnation: Incarnation(9), admitted: LogIndex(1) };
        let mut once = ReferenceStore::new();
        let mut take = |epoch, seq| {
            once.takes_effect(BatchId { gateway, epoch: Boot(epoch), seq: BatchSeq(seq) })
        };
        assert!(!take(1, 1), "there are no members yet");
        once.members.insert(gateway);
        let mut take = |epoch, seq| {
            once.takes_effect(BatchId { gateway, epoch: Boot(epoch), seq: BatchSeq(seq) })
        };
        let order = [(1, 1), (1, 1), (1, 3), (1, 2), (3, 2), (3, 1), (2, 1), (1, 3), (3, 2)];
        let taken = order.map(|(epoch, seq)| take(epoch, seq));
        assert_eq!(taken, [true, false, false, true, false, true, false, false, true]);
    }
}
