//! The recent elections, membership changes and snapshots that this node has seen.

use std::collections::VecDeque;

use serde::Serialize;

use crate::raft::Raft;
use crate::types::{LogIndex, Term};

const KEPT: usize = 64;

#[derive(Debug, Serialize)]
pub struct Event {
    time_ms: u64,
    kind: &'static str,
    message: String,
}

#[derive(Debug, Default)]
pub struct Events {
    pub recent: VecDeque<Event>,
    pub elections: u64,
    pub snapshots: u64,
    led_term: Term,
    membership: LogIndex,
    snapshot: Option<LogIndex>,
    log_line: Option<String>,
}

impl Events {
    pub fn observe(&mut self, raft: &Raft, unix_ms: impl Fn() -> u64) {
        let mut record = |kind, message| {
            self.recent.truncate(KEPT - 1);
            self.recent.push_front(Event { time_ms: unix_ms(), kind, message });
        };
        let term = raft.current_term();
        if let Some(leader) = raft.leader()
            && std::mem::replace(&mut self.led_term, term) != term
        {
            self.elections += 1;
            record("election", format!("node {leader} became leader in term {term}"));
        }
        if let Some((index, membership)) = raft.membership_at(raft.commit_index())
            && std::mem::replace(&mut self.membership, index) != index
        {
            let voters: Vec<_> = membership.voters().map(|id| id.0).collect();
            let learners: Vec<_> = membership
                .members()
                .iter()
                .filter(|member| member.is_learner())
                .map(|member| member.id.0)
                .collect();
            let message = format!(
                "membership committed index={index} voters={voters:?} learners={learners:?}"
            );
            self.log_line = Some(message.clone());
            record("membership", message);
        }
        let (id, bytes) = raft.snapshot().unwrap_or_default();
        if self.snapshot.replace(id.index).is_some_and(|before| before < id.index) {
            self.snapshots += 1;
            record("snapshot", format!("snapshot saved at index {} ({bytes} bytes)", id.index));
        }
    }

    /// This turn's membership change. The loop logs the other events in its own words.
    pub fn take_log_line(&mut self) -> Option<String> {
        self.log_line.take()
    }
}
