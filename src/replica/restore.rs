//! Rewrites a snapshot as the initial state of a new cluster, for a restore or a quorum recovery.
//!
//! The records stay. The lineage and membership are new, and the revision jumps past any that a
//! client has seen. Holds at most one block of records.

use std::ops::ControlFlow;

use raftkv_base::types::{
    Ancestry, BatchSeq, Boot, ClusterId, ClusterTime, CommandSet, Incarnation, Lineage, LogIndex,
    ServerId, SnapshotId, WallClock,
};
use raftkv_commands::versions;
use raftkv_config::NodeConfig;
use raftkv_kv::dispatch::{Task, during};
use raftkv_kv::machine::{SnapshotContext, StateMachine};
use raftkv_kv::salvage::Salvage;
use raftkv_kv::state::dedup::Verdict;
use raftkv_proto::batch::Batch;
use raftkv_proto::entry::{Entry, EntryKind};
use raftkv_proto::message::GatewayId;
use raftkv_proto::snapshot::{ClusterRecord, Section, SnapshotEnd, SnapshotError, SnapshotHeader};
use raftkv_proto::snapshot_decoder::{SnapshotDecoder, SnapshotItem};
use raftkv_proto::snapshot_encoder::SnapshotEncoder;
use raftkv_raft::membership::{Member, Membership};

use crate::gateways;

/// The new cluster and its only voter.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NewCluster {
    /// Name and lineage.
    pub cluster: ClusterId,
    pub lineage: Lineage,
    /// The voter's ID.
    pub server: ServerId,
    /// Its data directory.
    pub incarnation: Incarnation,
    /// Its peer address.
    pub peer: String,
    /// Its client address.
    pub client: String,
    /// Its HTTP address, or empty.
    pub http: String,
    /// When the cluster is created.
    pub founded: WallClock,
}

/// Why a snapshot cannot be restored as a new cluster.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RestoreError {
    /// It is corrupt.
    #[error(transparent)]
    Damaged(SnapshotError),
    /// It needs a command set that this version does not know.
    #[error("it needs command set {0}, this version supports {known}", known = CommandSet::NEWEST)]
    CommandSet(CommandSet),
    /// Its index, term or revision cannot be raised any more.
    #[error("its counters are too close to overflow")]
    Exhausted,
}

/// Returns the new cluster's first snapshot header. It represents one more entry, in a new term,
/// that makes this node the only member.
///
/// # Errors
/// [`RestoreError::CommandSet`], [`RestoreError::Exhausted`].
pub fn restored_header(
    old: &SnapshotHeader,
    new: &NewCluster,
) -> Result<SnapshotHeader, RestoreError> {
    if old.command_set.is_unknown() {
        return Err(RestoreError::CommandSet(old.command_set));
    }
    let id = SnapshotId { index: old.id.index.next(), term: old.id.term.next() };
    let revision = old.revision.after_copy(new.founded).ok_or(RestoreError::Exhausted)?;
    if id.index == old.id.index || id.term == old.id.term {
        return Err(RestoreError::Exhausted);
    }
    let member = Member {
        id: new.server,
        incarnation: new.incarnation,
        admitted: id.index,
        voter: true,
        outgoing_voter: false,
        promote: false,
        replaces: None,
        peer: new.peer.clone(),
        client: new.client.clone(),
        http: new.http.clone(),
    };
    let membership = Membership::new(vec![member]);
    // The old cluster's gateways are dropped, and the new gateway has sent nothing.
    let rows =
        gateways(&membership).map(|gateway: GatewayId| (gateway, Boot::ZERO, BatchSeq::ZERO));
    let record = ClusterRecord { identity: Lineage::ZERO, ..old.cluster_record() };
    Ok(SnapshotHeader {
        cluster: new.cluster,
        id,
        membership_index: id.index,
        membership: membership.encode(),
        clock: old.clock,
        revision,
        digest: old.digest,
        used_bytes: old.used_bytes,
        command_set: old.command_set,
        gateways: record.row().into_iter().chain(rows).collect(),
        ancestry: match old.command_set.records_ancestry() {
            true => old.known_ancestry().of_descendant(new.lineage),
            false => Ancestry::default(),
        },
    })
}

/// Rewrites a snapshot for a new cluster, as a stream.
#[derive(Debug)]
pub struct SnapshotRewriter {
    new: NewCluster,
    learners: Vec<Member>,
    decoder: SnapshotDecoder,
    encoder: Option<SnapshotEncoder>,
    id: SnapshotId,
}

impl SnapshotRewriter {
    /// Creates a rewriter that expects the start of the old snapshot.
    pub fn new(new: NewCluster) -> SnapshotRewriter {
        let decoder = SnapshotDecoder::new();
        SnapshotRewriter {
            new,
            learners: Vec::new(),
            decoder,
            encoder: None,
            id: SnapshotId::default(),
        }
    }

    /// Also makes the other `nodes` members: learners that are promoted once they have caught up. The
    /// cluster [waits](Membership::waiting_founder) for them.
    #[must_use]
    pub fn with_members(mut self, nodes: &[NodeConfig]) -> SnapshotRewriter {
        let learner = |node: &NodeConfig| Member {
            id: node.id,
            incarnation: Incarnation::ZERO,
            admitted: LogIndex::ZERO,
            voter: false,
            outgoing_voter: false,
            promote: true,
            replaces: None,
            peer: node.peer.clone(),
            client: node.client.clone(),
            http: node.http.clone().unwrap_or_default(),
        };
        self.learners =
            nodes.iter().filter(|node| node.id != self.new.server).map(learner).collect();
        self
    }

    /// Consumes the next bytes of the old snapshot, and appends the rewritten bytes to `out`.
    ///
    /// # Errors
    /// The snapshot is corrupt, or cannot start a cluster.
    pub fn feed(&mut self, mut bytes: &[u8], out: &mut Vec<u8>) -> Result<(), RestoreError> {
        while let Some(item) = self.decoder.decode(&mut bytes).map_err(RestoreError::Damaged)? {
            match item {
                SnapshotItem::Header(header) => {
                    let mut header = restored_header(&header, &self.new)?;
                    let founded = Membership::decode(&header.membership).expect("just encoded");
                    let mut members = [founded.members(), &self.learners].concat();
                    members[0].promote = !self.learners.is_empty();
                    header.membership = Membership::new(members).encode();
                    self.id = header.id;
                    self.encoder = Some(SnapshotEncoder::new(&header, out));
                }
                // Sessions end with the old cluster: the outcome of their pending commands is
                // unknown.
                SnapshotItem::Section(Section::Sessions, _) => {}
                SnapshotItem::Section(section, bytes) => {
                    let encoder = self.encoder.as_mut();
                    let encoder = encoder.expect("the decoder gives the header first");
                    encoder.section(section, bytes, out);
                }
                SnapshotItem::Record(record) => {
                    let encoder = self.encoder.as_mut();
                    encoder.expect("the decoder gives the header first").record(record, out);
                }
                SnapshotItem::End(_) => {}
            }
        }
        Ok(())
    }

    /// Finishes at the end of the old snapshot. Returns the new snapshot's ID and totals.
    ///
    /// # Errors
    /// The old snapshot is incomplete.
    pub fn finish(self, out: &mut Vec<u8>) -> Result<(SnapshotId, SnapshotEnd), RestoreError> {
        self.decoder.finish().map_err(RestoreError::Damaged)?;
        let encoder = self.encoder.expect("the decoder saw a whole file, its header included");
        Ok((self.id, encoder.finish(out)))
    }
}

/// Applies an entry as a node would, and discards the replies.
pub fn replay(machine: &mut StateMachine, entry: &Entry) {
    let _ = replay_commands(machine, entry, |_, _| ControlFlow::Continue(()));
}

/// The Unix time in milliseconds at which the clock of a snapshot's cluster shows `time`.
pub fn unix_ms_of(header: &SnapshotHeader, time: ClusterTime) -> u64 {
    time.0.saturating_add_signed(header.cluster_record().wall_offset.ms.saturating_neg())
}

/// Like [`replay`], but calls `observe` with the number of commands that have run: first with 0,
/// and then after each. A transaction or a script is one command. A break skips the rest of the
/// entry.
pub fn replay_commands(
    machine: &mut StateMachine,
    entry: &Entry,
    observe: impl FnMut(&StateMachine, usize) -> ControlFlow<()>,
) -> ControlFlow<()> {
    replay_salvaging(machine, entry, &mut Salvage::none(), observe)
}

/// Like `replay_commands`, but without the commands that `salvage` drops.
pub fn replay_salvaging(
    machine: &mut StateMachine,
    entry: &Entry,
    salvage: &mut Salvage<'_>,
    observe: impl FnMut(&StateMachine, usize) -> ControlFlow<()>,
) -> ControlFlow<()> {
    during(machine.next_task(), || apply(machine, entry, salvage, observe))
}

fn apply(
    machine: &mut StateMachine,
    entry: &Entry,
    salvage: &mut Salvage<'_>,
    mut observe: impl FnMut(&StateMachine, usize) -> ControlFlow<()>,
) -> ControlFlow<()> {
    salvage.drop_keys(machine);
    machine.begin(entry);
    observe(machine, 0)?;
    match entry.kind {
        EntryKind::Empty => {}
        EntryKind::CommandSet => {
            versions::decode(&entry.payload).into_iter().for_each(|set| machine.raise(set));
        }
        EntryKind::Membership => {
            let membership = Membership::decode(&entry.payload)
                .expect("consensus adopted it when it entered the log");
            machine.set_members(gateways(&membership));
        }
        EntryKind::Batch => {
            if let Some(batch) = Batch::decode(&entry.payload)
                && machine.admit(batch.id) == Verdict::Apply
            {
                for (position, command) in batch.commands().enumerate() {
                    let uploaded = machine.uploaded(command);
                    let whole = uploaded.as_ref().map_or(command, |it| it.command());
                    during(Task::Logged(position, whole), || {
                        salvage.execute(machine, position, command)
                    });
                    observe(machine, position + 1)?;
                }
            }
        }
    }
    ControlFlow::Continue(())
}

/// Starts a snapshot of an offline state machine. It is only input for [`SnapshotRewriter`], so its
/// membership is empty.
pub fn begin_snapshot_of(machine: &mut StateMachine, cluster: ClusterId, out: &mut Vec<u8>) {
    let context = SnapshotContext {
        cluster,
        membership_index: LogIndex::ZERO,
        membership: Membership::empty().encode(),
    };
    machine.begin_snapshot(context, out);
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use raftkv_base::limits;
    use raftkv_base::types::{ClusterTime, Revision, Term};
    use raftkv_commands::{Execution, TABLE};
    use raftkv_proto::args::{Args, push_arg};
    use raftkv_proto::batch::BatchBuilder;
    use raftkv_proto::message::BatchId;
    use raftkv_proto::snapshot::SnapshotRecord;

    use super::*;

    fn old() -> (SnapshotHeader, Vec<u8>) {
        let header = SnapshotHeader {
            cluster: ClusterId(1),
            id: SnapshotId { index: LogIndex(40), term: Term(3) },
            membership_index: LogIndex(1),
            membership: Membership::empty().encode(),
            clock: ClusterTime(5000),
            revision: Revision(17),
            digest: 99,
            used_bytes: 4,
            command_set: CommandSet::NEWEST,
            gateways: Vec::new(),
            ancestry: Ancestry::new((1..=7).map(|number| Lineage::copy_of(number, number))),
        };
        let mut file = Vec::new();
        let mut encoder = SnapshotEncoder::new(&header, &mut file);
        encoder.section(Section::Sessions, b"sessions", &mut file);
        encoder.section(Section::Leases, b"leases", &mut file);
        for (key, deadline) in [(b"a", None), (b"b", Some(ClusterTime(9000)))] {
            let revision = Revision(16);
            let record = SnapshotRecord { key, value: b"v", revision, deadline, is_early: false };
            encoder.record(record, &mut file);
        }
        encoder.finish(&mut file);
        (header, file)
    }

    fn new_cluster() -> NewCluster {
        NewCluster {
            cluster: ClusterId(2),
            lineage: Lineage::copy_of(1, 2),
            server: ServerId(7),
            incarnation: Incarnation(8),
            peer: "p:1".to_owned(),
            client: "c:1".to_owned(),
            http: String::new(),
            founded: WallClock(1_800_000_000_000),
        }
    }

    #[test]
    fn restore_never_reuses_a_revision() {
        let (header, _) = old();
        let at = |ms: u64, revision: u64| {
            let new = NewCluster { founded: WallClock(ms), ..new_cluster() };
            let old = SnapshotHeader { revision: Revision(revision), ..header.clone() };
            restored_header(&old, &new).unwrap().revision.0
        };
        // 1. The same backup again, when the first cluster has written for a second.
        let (first, second) = (at(1_800_000_000_000, 17), at(1_800_000_001_000, 17));
        assert!(second - first > 2_000_000 && second < 1 << 53);
        // 2. A backup of the first cluster, and one where the clock is wrong.
        assert_eq!(at(1_800_000_001_000, first + 5), second);
        assert_eq!(at(0, first), first + limits::RESTORE_REVISIONS);
    }

    #[test]
    fn restore_keeps_records_and_leases_and_resets_the_rest() {
        let (header, file) = old();
        let mut rewriter = SnapshotRewriter::new(new_cluster());
        let mut made = Vec::new();
        file.chunks(7).for_each(|chunk| rewriter.feed(chunk, &mut made).unwrap());
        let (id, end) = rewriter.finish(&mut made).unwrap();
        assert_eq!(id, SnapshotId { index: LogIndex(41), term: Term(4) });
        assert_eq!((end.records, end.bytes), (2, made.len() as u64));

        let mut decoder = SnapshotDecoder::new();
        let mut bytes = &made[..];
        let (mut sections, mut records) = (Vec::new(), Vec::new());
        while let Some(item) = decoder.decode(&mut bytes).unwrap() {
            match item {
                SnapshotItem::Header(new) => {
                    assert_eq!(new.revision.0, 1_800_000_000_000 << 11);
                    assert_eq!((new.clock, new.cluster), (header.clock, ClusterId(2)));
                    let membership = Membership::decode(&new.membership).unwrap();
                    assert!(membership.is_quorum(|id| id == ServerId(7)));
                    assert_eq!(membership.members().len(), 1);
                    assert_eq!(new.gateways.len(), 1);
                    let (own, earlier) = new.ancestry.lineages().split_first().unwrap();
                    assert_eq!(
                        (*own, earlier),
                        (new_cluster().lineage, header.ancestry.lineages())
                    );
                }
                SnapshotItem::Section(section, bytes) => sections.push((section, bytes.to_vec())),
                SnapshotItem::Record(record) => {
                    records.push((Bytes::copy_from_slice(record.key), record.deadline));
                }
                SnapshotItem::End(_) => {}
            }
        }
        assert_eq!(sections, [(Section::Leases, b"leases".to_vec())]);
        let expected = [("a", None), ("b", Some(ClusterTime(9000)))];
        assert_eq!(records, expected.map(|(key, at)| (Bytes::from(key), at)));
    }

    #[test]
    fn restore_rejects_truncation_overflow_and_newer_command_sets() {
        let (header, file) = old();
        let mut rewriter = SnapshotRewriter::new(new_cluster());
        rewriter.feed(&file[..file.len() - 1], &mut Vec::new()).unwrap();
        assert!(matches!(rewriter.finish(&mut Vec::new()), Err(RestoreError::Damaged(_))));
        let exhausted = SnapshotHeader { revision: Revision(u64::MAX - 5), ..header.clone() };
        assert_eq!(restored_header(&exhausted, &new_cluster()), Err(RestoreError::Exhausted));
        let newer = SnapshotHeader { command_set: CommandSet(CommandSet::NEWEST.0 + 1), ..header };
        let refused = RestoreError::CommandSet(CommandSet(CommandSet::NEWEST.0 + 1));
        assert_eq!(restored_header(&newer, &new_cluster()), Err(refused));
    }

    /// Builds entry `index`, which holds `lines` as batch `seq` of the only gateway.
    fn entry(index: u64, term: u64, time_ms: u64, seq: u64, lines: &[&str]) -> Entry {
        let mut builder = BatchBuilder::default();
        for line in lines {
            let mut encoded = Vec::new();
            line.split(' ').for_each(|word| push_arg(&mut encoded, word.as_bytes()));
            let args = Args::new(line.split(' ').count() as u32, &encoded);
            let Execution::Write(..) = TABLE.resolve(args).unwrap().execution else {
                panic!("'{line}' is not a write");
            };
            builder.push(TABLE.resolve(args).unwrap().code, &args);
        }
        let id = BatchId { gateway: GATEWAY, epoch: Boot(1), seq: BatchSeq(seq) };
        Entry {
            index: LogIndex(index),
            term: Term(term),
            time: ClusterTime(time_ms),
            kind: EntryKind::Batch,
            payload: builder.finish(id),
        }
    }

    const GATEWAY: GatewayId =
        GatewayId { server: ServerId(1), incarnation: Incarnation(1), admitted: LogIndex(0) };

    #[test]
    fn replay_counts_a_batch_once_that_was_appended_twice() {
        let mut machine = StateMachine::default();
        machine.set_members([GATEWAY].into_iter());
        for index in 1..=3 {
            replay(&mut machine, &entry(index, 1, 1000, index.min(2), &["INCR n"]));
        }
        assert_eq!(machine.store().get(b"n").map(|item| item.value), Some(&b"2"[..]));
    }

    #[test]
    fn replay_extends_leases_by_the_time_without_a_leader() {
        let mut machine = StateMachine::default();
        machine.set_members([GATEWAY].into_iter());
        let lines = ["LEASE GRANT 1000 7", "SET held 1 LEASE 7"];
        replay(&mut machine, &entry(1, 1, 1000, 1, &lines));
        // The next leader's first entry, then a later one after the lease has run out.
        for (index, term, time_ms, is_alive) in [(2, 2, 6000, true), (3, 2, 12_000, false)] {
            replay(&mut machine, &entry(index, term, time_ms, index, &["SET other 1"]));
            assert_eq!(machine.store().get(b"held").is_some(), is_alive, "entry {index}");
        }
    }
}
