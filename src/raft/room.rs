//! Whose log has room, and what follows from it. No part of Raft: without it one full disk would
//! keep a cluster from growing whose other disks have space.
//!
//! Growth needs room on the disks of a majority; followers say in their answers what they have. A
//! leader whose own disk is full hands over to a server that has more room, and refuses growth only
//! where that doesn't help. Called by `node/` in each turn.

use super::log::entry_bytes;
use super::progress::Progress;
use super::server::{Raft, Role};
use crate::proto::entry::Entry;
use crate::proto::message::GrowthRefusal;
use crate::testing::{Mark, reached};
use crate::types::{Instant, LogRoom, Room, ServerId};

/// A successor that did not take over is followed by another attempt so many election timeouts
/// later: meanwhile deletions go on.
const RETRY_TIMEOUTS: u32 = 10;

/// What this server's log has room for.
#[derive(Clone, Copy, Debug)]
pub(super) struct OwnRoom {
    pub state: Room,
    /// How long the next entry may be; see [`LogRoom`].
    pub entry_bytes: u64,
    /// What this turn has appended: the disk has not been told of it.
    appended_bytes: u64,
}

impl Default for OwnRoom {
    fn default() -> OwnRoom {
        OwnRoom { state: Room::Ample, entry_bytes: u64::MAX, appended_bytes: 0 }
    }
}

impl OwnRoom {
    /// Whether the entry leaves room for terms and votes: those behind it wait for it.
    pub fn fits(&self, entry: &Entry) -> bool {
        self.state != Room::Exhausted && entry_bytes(entry) as u64 <= self.entry_bytes
    }

    pub fn note_appended(&mut self, entry: &Entry) {
        let bytes = entry_bytes(entry) as u64;
        self.appended_bytes += bytes;
        self.entry_bytes = self.entry_bytes.saturating_sub(bytes);
    }

    fn note(&mut self, room: LogRoom) {
        let appended_bytes = std::mem::take(&mut self.appended_bytes);
        (self.state, self.entry_bytes) =
            (room.state, room.entry_bytes.saturating_sub(appended_bytes));
    }
}

impl Raft {
    /// What whoever leads cannot take. A leader that hands over, or is about to, refuses nothing for
    /// its disk: what comes waits for the next one.
    pub fn growth_refusal(&self) -> Option<GrowthRefusal> {
        let Role::Leader(leading) = &self.role else {
            return self.leader_refuses_growth;
        };
        let is_stuck = self.room.state != Room::Ample
            && leading.transfer.is_none()
            && leading.room_retry_at.is_some();
        if leading.lacks_room || is_stuck {
            return Some(GrowthRefusal::Disk);
        }
        self.is_over_quota.then_some(GrowthRefusal::Memory)
    }

    /// Says what this server's log has room for, without what this turn has appended, and whether its
    /// store has all the memory that it may take. A leader whose disk is full hands over, if that helps.
    pub fn set_room(&mut self, now: Instant, room: impl Into<LogRoom>, is_over_quota: bool) {
        let room = room.into();
        self.room.note(room);
        let room = room.state;
        self.is_over_quota = is_over_quota;
        let lacks_room = !self.has_majority_with_room(now);
        let Role::Leader(leading) = &mut self.role else { return };
        leading.lacks_room = lacks_room;
        if room == Room::Ample {
            leading.room_retry_at = None;
        }
        let is_early = leading.room_retry_at.is_some_and(|retry_at| now < retry_at);
        let may_help = room == Room::Exhausted || room == Room::Scarce && !lacks_room;
        if may_help && !is_early && leading.transfer.is_none() {
            self.hand_over_for_room(now);
        }
    }

    /// Whether an entry with this payload leaves the log's reserve untouched.
    pub(crate) fn has_space_for(&self, payload_bytes: usize) -> bool {
        (crate::limits::LOG_ENTRY_BYTES + payload_bytes) as u64 <= self.room.entry_bytes
    }

    /// Whether this server's log has no room for what is committed.
    pub fn is_left_behind(&self) -> bool {
        let Role::Follower(following) = &self.role else { return false };
        self.log_is_full() && following.leader_commit > self.commit_index
    }

    /// Whether the log can take nothing but terms and votes, or not what comes next.
    pub(super) fn log_is_full(&self) -> bool {
        let refused_bytes = match &self.role {
            Role::Follower(following) => following.refused_bytes,
            _ => 0,
        };
        self.room.state == Room::Exhausted || refused_bytes > self.room.entry_bytes
    }

    fn hand_over_for_room(&mut self, now: Instant) {
        let timeout = self.config.election_timeout.1;
        let room = self.room.state;
        let is_fit = |progress: &Progress| {
            progress.has_answered
                && now.since(progress.last_heard) < timeout
                && progress.room < room
        };
        let is_under_way = self.hand_over_where(now, is_fit);
        if let Role::Leader(leading) = &mut self.role
            && is_under_way
        {
            reached(Mark::FullDiskHandsOver);
            leading.room_retry_at = Some(now.after(timeout * RETRY_TIMEOUTS));
        }
    }

    /// Whether what grows can be committed. Once one disk is known to be full, only those count that
    /// were heard within an election timeout.
    fn has_majority_with_room(&self, now: Instant) -> bool {
        let Role::Leader(leading) = &self.role else { return true };
        let is_ample = |progress: &Progress| progress.room == Room::Ample;
        if self.room.state == Room::Ample && leading.followers.values().all(is_ample) {
            return true;
        }
        let timeout = self.config.election_timeout.1;
        let has_room = |id: ServerId| match leading.followers.get(&id) {
            Some(progress) => is_ample(progress) && now.since(progress.last_heard) < timeout,
            None => id == self.id && self.room.state == Room::Ample,
        };
        self.membership().is_quorum(has_room)
    }
}
