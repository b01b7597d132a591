//! The reasons for which a node that follows its cluster refuses data commands all the same.
//!
//! In each of them the node could answer, but its answer might be wrong or might conflict with that of
//! another cluster. Administration still works, because that is how the operator ends the refusal.

use raftkv_base::types::{Instant, Lineage};
use raftkv_commands::Spec;
use raftkv_kv::commands::server::fence;
use raftkv_raft::membership::Member;
use raftkv_replica::CLUSTER_MISMATCH;

use super::Backend;
use super::health::Impairment;
use super::readiness::NotReady;

impl Backend {
    /// The cluster to which this one yields, even if that fence is not committed yet.
    #[inline]
    pub(crate) fn fenced_for(&self) -> Option<Lineage> {
        self.replica.outline().fenced_for().or(self.members.rivals.prevailing())
    }

    /// Why this node refuses data commands on their arrival. A committed fence is not such a reason,
    /// because the store enforces it, and still gives a resent write its first reply.
    #[inline]
    pub(crate) fn refusal(&self) -> Option<NotReady<'static>> {
        // The result of a comparison can arrive between two reviews of the flag.
        let serves_data = self.health.serves_data && !self.replica.raft().is_contradicted();
        if serves_data { None } else { self.find_refusal() }
    }

    /// [`Backend::refusal`], if it covers this data command.
    pub(crate) fn refusal_of(
        &self,
        command: &Spec,
        is_stale_read: bool,
    ) -> Option<NotReady<'static>> {
        self.refusal().filter(|why| match why {
            NotReady::Impaired(Impairment::Claimed) => true,
            NotReady::Contradicted => fence::is_refused(command),
            _ => fence::is_refused(command) && !is_stale_read,
        })
    }

    pub(super) fn find_refusal(&self) -> Option<NotReady<'static>> {
        let (raft, impairment) = (self.replica.raft(), self.health.holds_writes());
        if let Some(other) = self.pending_fence() {
            Some(NotReady::Fenced(other))
        } else if let Some(cause @ (Impairment::Claimed | Impairment::ForeignPeers)) = impairment {
            Some(self.fenced_for().map_or(NotReady::Impaired(cause), NotReady::Fenced))
        } else if raft.is_contradicted() {
            Some(NotReady::Contradicted)
        } else {
            let misplaced = self.members.misplacement(&self.config, &self.replica);
            let founding = || raft.membership().waiting_founder().map(NotReady::Founding);
            let why = misplaced.map(NotReady::Misplaced).or_else(founding)?;
            // These outlast a fence, so the store must not be left to refuse the command.
            Some(self.replica.outline().fenced_for().map_or(why, NotReady::Fenced))
        }
    }

    /// What proxies and clients are told of this cluster.
    pub(crate) fn introduction(&self) -> raftkv_proto::introduction::Introduction {
        self.members.introduction_to_clients(&self.config, &self.replica)
    }

    /// The members that clients are told of. A copy of a member would send them to the original cluster.
    pub(crate) fn shown_members(&self) -> &[Member] {
        match self.members.misplacement(&self.config, &self.replica) {
            Some(_) => &[],
            None => self.replica.raft().membership().members(),
        }
    }

    /// Why the writes that wait in this node must be refused. An operator must resolve each of these.
    #[inline]
    pub(crate) fn refusal_of_unsent(&self) -> Option<String> {
        if self.health.serves_data {
            return None;
        }
        let founder = self.replica.raft().membership().waiting_founder();
        let why = match self.health.holds_writes() {
            Some(cause @ (Impairment::ForeignPeers | Impairment::Claimed)) => {
                self.fenced_for().map_or(NotReady::Impaired(cause), NotReady::Fenced)
            }
            // Unlike the founder, another node can have accepted writes before it knew of the wait.
            _ => self.pending_fence().map(NotReady::Fenced).or_else(|| {
                founder.filter(|id| *id != self.replica.id()).map(NotReady::Founding)
            })?,
        };
        Some(why.cause())
    }

    /// The cluster to which this one yields, while the store has no fence.
    #[inline]
    pub(in crate::assembly) fn pending_fence(&self) -> Option<Lineage> {
        self.members.rivals.prevailing().filter(|_| self.replica.outline().fenced_for().is_none())
    }

    /// On the leader, logs the fence before this turn's writes.
    #[inline]
    pub(in crate::assembly) fn record_fence(&mut self, now: Instant) {
        if let Some(other) = self.pending_fence() {
            self.replica.log_fence(now, other);
        }
    }

    /// Renews the flag that lets [`Backend::refusal`] return at once, and logs a new refusal.
    pub(super) fn review_refusal(&mut self) {
        let refusal = self.find_refusal();
        self.health.serves_data = refusal.is_none();
        // The store enforces a committed fence, but the log must still name it. A node that is
        // behind may have yet to reach the entry that lifts it.
        let committed = self.replica.outline().fenced_for().filter(|_| !self.replay.is_behind());
        let refusal = refusal.or(committed.map(NotReady::Fenced));
        self.health.has_logged_refusal &= refusal.is_some();
        let notice = match refusal {
            _ if self.health.has_logged_refusal => return,
            Some(NotReady::Fenced(other)) => {
                format!("{CLUSTER_MISMATCH}: {}; run `rkv-cli status`", fence::cause(other))
            }
            Some(why @ (NotReady::Misplaced(_) | NotReady::Founding(_))) => why.cause(),
            _ => return,
        };
        self.health.has_logged_refusal = true;
        self.notices.push(notice);
    }
}
