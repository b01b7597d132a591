//! Lets a new commit index travel with the next entries, while writes follow each other closely.
//!
//! A client that sends its next write as soon as it has a reply would otherwise cost each follower two
//! messages and two wake-ups per write. The leader delays the commit index only after a run of commits
//! that were each followed by new entries in time, and never while a follower's clients wait for it.
//! At the end of such a run, followers apply the last entry up to [`limits::COMMIT_DELAY`] later.

use raftkv_base::limits;
use raftkv_base::types::{Instant, LogIndex};

use super::server::{Raft, Role};

/// A leader's record of how its commits and its new entries alternate.
#[derive(Default, Debug)]
pub(super) struct CommitDelay {
    /// The commit index and the end of the log at the last flush.
    commit_index: LogIndex,
    last_index: LogIndex,
    /// When the oldest commit that no entries have followed must be sent.
    due: Option<Instant>,
    /// How many commits in a row were followed by entries in time.
    run: u32,
    /// Until then, followers are expected to have clients that wait for commits.
    wanted_until: Instant,
}

impl CommitDelay {
    /// Records the state of the log at a flush. Returns whether a commit index may wait for entries.
    pub(crate) fn holds(
        &mut self,
        now: Instant,
        commit_index: LogIndex,
        last_index: LogIndex,
    ) -> bool {
        self.tick(now);
        if std::mem::replace(&mut self.commit_index, commit_index) < commit_index {
            self.due.get_or_insert(now.after(limits::COMMIT_DELAY));
        }
        if std::mem::replace(&mut self.last_index, last_index) < last_index
            && self.due.take().is_some()
        {
            self.run = self.run.saturating_add(1);
        }
        self.deadline() != Instant::NEVER
    }

    /// When a delayed commit index must be sent.
    pub(crate) fn deadline(&self) -> Instant {
        self.due.filter(|_| self.run >= limits::COMMIT_DELAY_RUN).unwrap_or(Instant::NEVER)
    }

    pub(crate) fn tick(&mut self, now: Instant) {
        if self.due.take_if(|due| now >= *due).is_some() || now < self.wanted_until {
            self.run = 0;
        }
    }
}

impl Raft {
    /// Records that a follower has a client which waits for a commit.
    pub fn note_waiting_follower(&mut self, now: Instant) {
        if let Role::Leader(leading) = &mut self.role {
            leading.commit_delay.wanted_until = now.after(self.config.election_timeout.0);
        }
    }
}
