//! What a leader remembers about its own entries, which is valid for one term.
//!
//! It can be reached only together with the current term, so no code has to reset it, and none can
//! read that of an earlier term. The batches that wait for a script are kept apart, in `sequencer.rs`,
//! because their trial must be rolled back before they are dropped.

use raftkv_base::types::Term;
use raftkv_raft::Raft;

use super::eviction::Evicting;

#[derive(Debug, Default)]
pub(super) struct Leading {
    pub(crate) eviction: Evicting,
    /// The memory limit and the lowest default limit that were last appended.
    pub(crate) memory_limit: Option<u64>,
    pub(crate) default_limit: Option<u64>,
    /// [`WallOffset::lagging_ms`](raftkv_proto::wall_offset::WallOffset::lagging_ms) after the last
    /// offset that was appended.
    pub(crate) lagging_ms: Option<i64>,
    /// Whether it has appended that the default user needs a password.
    pub(crate) has_required_password: bool,
    pub(crate) has_logged_lineage: bool,
    /// The end of the last pause in its log, once that is known.
    pub(crate) paused_until: Option<raftkv_base::types::ClusterTime>,
    /// Until when it accepts no batch, because a pause waits for the earlier ones.
    pub(crate) drains_until: raftkv_base::types::Instant,
    /// The cluster in whose favour it has last appended a fence.
    pub(crate) fenced_for: Option<raftkv_base::types::Lineage>,
}

#[derive(Debug, Default)]
pub(super) struct PerTerm {
    term: Term,
    state: Leading,
    /// What any later term starts with.
    initial: Leading,
}

impl PerTerm {
    #[inline]
    pub(crate) fn get(&self, raft: &Raft) -> &Leading {
        if self.term == raft.current_term() { &self.state } else { &self.initial }
    }

    pub(crate) fn get_mut(&mut self, raft: &Raft) -> &mut Leading {
        if self.term != raft.current_term() {
            (self.term, self.state) = (raft.current_term(), Leading::default());
        }
        &mut self.state
    }
}
