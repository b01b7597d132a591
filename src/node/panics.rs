//! What a node remembers of its panics, and what it therefore avoids.
//!
//! A panic ends the process, because the state may be half changed. The driver first adds the
//! panic's [`Site`] to these records, and passes them to the next process of the same binary. A
//! kill or a power loss adds nothing, so ordinary failovers are unaffected.
//!
//! | The node panicked while | The next process |
//! |---|---|
//! | serving a command | refuses a command with the same arguments when it arrives |
//! | trying a command | logs an error in its place, so that its session stays in sequence |
//! | replaying an entry in a trial | lets scripts wait until that entry is applied |
//! | applying an entry | tries once more, and after a second panic *halts* before that entry |
//!
//! A resent command thus crashes each node once, whatever resends it, and then gets an error. One
//! panic may have a passing cause, so that refusal ends after [`limits::PANIC_REFUSAL`]. After a
//! second panic it lasts.
//!
//! An entry is never skipped, because another node may have applied and acknowledged it. A halted
//! node still votes and stores entries; see `raft/halted.rs`.

use serde::{Deserialize, Serialize};

use crate::kv::panic_site::{Fingerprint, Site, Stage};
use crate::kv::table::TABLE;
use crate::limits;
use crate::proto::args::Args;
use crate::proto::batch::BatchCommand;
use crate::types::{Instant, LogIndex, SnapshotId, Term};

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Record {
    site: Site,
    /// Whether there was more than one panic at this site.
    is_repeated: bool,
    /// Whether the refusal after the first panic has ended.
    is_expired: bool,
}

/// The panics of one binary on one data directory, oldest first.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub struct Panics {
    records: Vec<Record>,
    /// When the refusals after a first panic end.
    #[serde(skip)]
    expiry: Option<Instant>,
    /// Whether the driver has yet to save a change.
    #[serde(skip)]
    is_unsaved: bool,
}

impl Record {
    fn refuses_command(&self) -> bool {
        !self.is_expired && matches!(self.site.stage, Stage::Serving(_) | Stage::Trying(_))
    }

    fn entry(&self) -> Option<LogIndex> {
        match self.site.stage {
            Stage::Replaying(index) | Stage::Applying { index, .. } => Some(LogIndex(index)),
            Stage::Serving(_) | Stage::Trying(_) => None,
        }
    }
}

impl Panics {
    /// Records a panic.
    pub fn add(&mut self, site: Site) {
        let earlier = self.records.extract_if(.., |record| record.site.stage == site.stage);
        let is_repeated = earlier.count() > 0;
        if self.records.len() >= limits::PANIC_RECORDS {
            self.records.remove(0);
        }
        self.records.push(Record { site, is_repeated, is_expired: false });
    }

    /// The records as the next process would read them.
    pub(crate) fn saved(&self) -> Panics {
        Panics { records: self.records.clone(), ..Panics::default() }
    }

    /// Whether there is no record.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// If the node is halted: the last entry that it may apply, and the cause.
    pub fn halt(&self) -> Option<(SnapshotId, &Site)> {
        let halts = self.records.iter().filter_map(|record| match record.site.stage {
            Stage::Applying { after: (index, term), .. } if record.is_repeated => {
                Some((SnapshotId { index: LogIndex(index), term: Term(term) }, &record.site))
            }
            _ => None,
        });
        halts.min_by_key(|(after, _)| after.index)
    }

    /// The panics because of which commands are refused now.
    pub(super) fn refusals(&self) -> impl Iterator<Item = &Site> {
        self.records.iter().filter(|it| it.refuses_command()).map(|record| &record.site)
    }

    fn refuses(&self, stage: impl Fn() -> Stage) -> bool {
        // The arguments are hashed only if there is something to compare them with.
        let mut cached = None;
        self.refusals().any(|site| site.stage == *cached.get_or_insert_with(&stage))
    }

    /// Whether a command from a client must be refused.
    pub(super) fn forbids_request(&self, args: Args<'_>) -> bool {
        self.refuses(|| Stage::Serving(Fingerprint::of_request(args)))
    }

    /// Whether a command, or one in its transaction, must not run in a trial.
    #[inline]
    pub(super) fn forbids_trial(&self, command: BatchCommand<'_>) -> bool {
        let mut is_found = false;
        if !self.is_empty() {
            TABLE.visit_sent(command, &mut |_, args| {
                is_found |= self.refuses(|| Stage::Trying(Fingerprint::of(args)));
            });
        }
        is_found
    }

    /// Whether a trial must wait until this entry is applied.
    pub(super) fn forbids_replay(&self, index: LogIndex) -> bool {
        self.records.iter().any(|record| record.entry() == Some(index))
    }

    /// Forgets the entries up to `applied`, and ends the refusals whose time is over. That time
    /// starts with the first call.
    pub(super) fn review(&mut self, now: Instant, applied: LogIndex) {
        let is_due = now >= *self.expiry.get_or_insert(now.after(limits::PANIC_REFUSAL));
        self.records.retain_mut(|record| {
            let expires = is_due && record.refuses_command() && !record.is_repeated;
            let is_passed = record.entry().is_some_and(|index| index <= applied);
            record.is_expired |= expires;
            self.is_unsaved |= expires || is_passed;
            !is_passed
        });
    }

    /// Ends the halt and all refusals, and returns their number. One more panic restores each.
    pub(super) fn retry(&mut self) -> usize {
        let count = self.refusals().count() + usize::from(self.halt().is_some());
        for record in &mut self.records {
            (record.is_repeated, record.is_expired) = (false, true);
        }
        self.is_unsaved |= count > 0;
        count
    }

    /// Returns whether the records have changed since the last call.
    pub(super) fn take_unsaved(&mut self) -> bool {
        std::mem::take(&mut self.is_unsaved)
    }
}
