//! Latency histograms of the log and the loop.

use super::latencies::Histogram;
use crate::types::{Instant, LogIndex};

#[derive(Debug, Default)]
pub struct Timings {
    /// From appending an entry on this node until it is known to be committed.
    pub commit: Histogram,
    pub fsync: Histogram,
    pub turn: Histogram,
    /// The entry being timed. One at a time is a sufficient sample.
    probe: Option<(LogIndex, Instant)>,
    last_index: Option<LogIndex>,
}

impl Timings {
    pub fn observe_log(&mut self, now: Instant, last_index: LogIndex, commit_index: LogIndex) {
        if let Some((_, appended)) = self.probe.take_if(|(index, _)| *index <= commit_index) {
            self.commit.record(now.since(appended));
        }
        match self.last_index.replace(last_index) {
            Some(before) if last_index < before => self.probe = None,
            Some(before) if last_index > before.max(commit_index) => {
                self.probe = self.probe.or(Some((last_index, now)))
            }
            _ => {}
        }
    }
}
