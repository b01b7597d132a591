//! The recent elections, membership changes, snapshots and outages that this node has seen.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Display;

use serde::Serialize;

use crate::raft::Raft;
use crate::types::{LogIndex, ServerId, Term};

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
    /// Whether each peer is reachable, from the first time that it was.
    peers: BTreeMap<ServerId, bool>,
    /// The same for this node's availability.
    is_available: Option<bool>,
    outage_lines: Vec<(log::Level, String)>,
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

    pub fn observe_peers(&mut self, time_ms: u64, peers: impl Iterator<Item = (ServerId, bool)>) {
        let before = std::mem::take(&mut self.peers);
        for (id, is_reachable) in peers {
            if before.get(&id).is_some_and(|was| *was != is_reachable) {
                let state = if is_reachable { "reachable again" } else { "unreachable" };
                self.record_outage(time_ms, "peer", is_reachable, format!("node {id} is {state}"));
            }
            if is_reachable || before.contains_key(&id) {
                self.peers.insert(id, is_reachable);
            }
        }
    }

    /// `cause` is why this node cannot serve, if it cannot.
    pub fn observe_availability(&mut self, time_ms: u64, cause: Option<&dyn Display>) {
        let message = match (self.is_available, cause) {
            (Some(true), Some(cause)) => format!("unavailable: {cause}"),
            (Some(false), None) => "this node is available again".to_owned(),
            (None, None) => return self.is_available = Some(true),
            _ => return,
        };
        self.is_available = Some(cause.is_none());
        self.record_outage(time_ms, "availability", cause.is_none(), message);
    }

    fn record_outage(&mut self, time_ms: u64, kind: &'static str, is_over: bool, message: String) {
        if self.outage_lines.len() < KEPT {
            let level = if is_over { log::Level::Info } else { log::Level::Warn };
            self.outage_lines.push((level, message.clone()));
        }
        self.recent.truncate(KEPT - 1);
        self.recent.push_front(Event { time_ms, kind, message });
    }

    pub fn take_outage_lines(&mut self) -> Vec<(log::Level, String)> {
        std::mem::take(&mut self.outage_lines)
    }

    /// This turn's membership change. The event loop logs the other events itself.
    pub fn take_log_line(&mut self) -> Option<String> {
        self.log_line.take()
    }
}
