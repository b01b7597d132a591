//! Lets followers commit one round trip earlier.
//!
//! If the leader and one follower are a quorum, as with three voters, an entry is committed once
//! both have synced it. The leader therefore announces its own durable index, and the follower
//! commits without waiting for its acknowledgement to reach the leader and for the reply.
//!
//! A follower can then answer a write before the leader knows that it is committed, so every read
//! must wait for what the leader has announced. To keep that cost low, the leader announces only
//! while followers forward writes, and not while it is asked for lease reads.

use raftkv_base::testing::bugs::{Mutation, is_on};
use raftkv_base::types::{DiskSpace, Instant, LogIndex, ServerId, Term};

use super::server::{Raft, Role};

/// A leader's announcements in its term.
#[derive(Default, Debug)]
pub(super) struct Announcements {
    /// The highest index announced to any follower.
    pub(crate) index: LogIndex,
    /// Until then, followers are expected to have clients that wait for commits.
    wanted_until: Instant,
    /// Until then, lease reads are expected, which an announcement would delay.
    paused_until: Instant,
}

impl Raft {
    /// Records that a follower has forwarded a write.
    pub fn note_forwarded(&mut self, now: Instant) {
        self.note_waiting_follower(now);
        if let Role::Leader(leading) = &mut self.role {
            leading.announcements.wanted_until = now.after(self.config.election_timeout.0);
        }
    }

    /// Records that a client has asked for a lease read.
    pub fn note_lease_read(&mut self, now: Instant) {
        if let Role::Leader(leading) = &mut self.role {
            leading.announcements.paused_until = now.after(self.config.election_timeout.0);
        }
    }

    /// The index to announce after this turn's entries were sent, and the followers to tell.
    pub fn take_announcement(&mut self, now: Instant) -> Option<(LogIndex, Vec<ServerId>)> {
        let Role::Leader(leading) = &self.role else { return None };
        let Announcements { index: announced, wanted_until, paused_until } = leading.announcements;
        let synced = match is_on(Mutation::AnnouncesBeforeSync) {
            true => self.log.last_index(),
            false => self.durability.durable_index(),
        };
        if now >= wanted_until || now < paused_until || synced <= announced.max(self.commit_index) {
            return None;
        }
        // Every uncommitted entry is then of this term (§3.6.2), and has this membership's quorums.
        if !self.is_ready() || self.membership_index() > self.commit_index {
            return None;
        }
        // Reads would wait in vain for entries that a full or lagging follower cannot acknowledge.
        let partners = leading.followers.iter().filter(|(id, progress)| {
            let is_quorum = self.membership().is_quorum(|voter| voter == self.id || voter == **id);
            (is_quorum || is_on(Mutation::AnnouncesToMinority))
                && progress.room == DiskSpace::Ample
                && progress.next_index > synced
                && !progress.is_probed()
                && self.has_link(**id)
        });
        let partners: Vec<ServerId> = partners.map(|(id, _)| *id).collect();
        let Role::Leader(leading) = &mut self.role else { return None };
        (!partners.is_empty()).then(|| {
            leading.announcements.index = synced;
            (synced, partners)
        })
    }

    /// Handles an announcement that the log of `from`, the leader of `term`, is durable to `index`.
    pub fn receive_announcement(&mut self, from: ServerId, term: Term, index: LogIndex) {
        if let Role::Follower(following) = &mut self.role
            && (self.leader, self.current_term) == (Some(from), term)
            && !self.recovering
        {
            following.leader_synced = following.leader_synced.max(index);
            self.commit_announced();
        }
    }

    /// Commits the entries that both this follower and its leader have synced.
    pub(super) fn commit_announced(&mut self) {
        if let Role::Follower(following) = &self.role {
            let synced = following.verified_index.min(self.durability.durable_index());
            self.commit_index = self.commit_index.max(following.leader_synced.min(synced));
        }
    }

    /// On a leader, the last entry that any node may consider committed.
    pub(super) fn read_index(&self) -> LogIndex {
        match &self.role {
            Role::Leader(leading) if !is_on(Mutation::ReadIgnoresAnnouncement) => {
                self.commit_index.max(leading.announcements.index)
            }
            _ => self.commit_index,
        }
    }
}
