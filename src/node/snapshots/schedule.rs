//! Decides when to take a snapshot.

use bytes::Bytes;
use raftkv_base::limits;
use raftkv_base::types::{DiskSpace, Instant, LogIndex, SnapshotId};
use raftkv_config::Settings;
use raftkv_kv::panic_site::Maintenance;
use raftkv_proto::entry::EntryKind;
use raftkv_proto::reply::Reply;
use raftkv_replica::Replica;

use super::Snapshots;
use crate::replies::loading;

impl Snapshots {
    /// Requests a snapshot at the end of this turn, unless the last one is up to date. If one is
    /// already being taken, returns its ID instead.
    pub(crate) fn ask_for_snapshot(&mut self) -> Option<SnapshotId> {
        let taking = self.taking();
        self.is_asked |= taking.is_none();
        taking
    }

    /// Whether a snapshot was asked for or is being taken.
    pub(crate) fn is_snapshot_wanted(&self) -> bool {
        self.is_asked || self.taking().is_some()
    }

    pub(super) fn is_snapshot_due(
        &mut self,
        config: &Settings,
        replica: &mut Replica,
        now: Instant,
    ) -> bool {
        if self.last_save.0 == 0 && replica.raft().cluster_time(now).is_some() {
            // As in Redis, LASTSAVE starts at the time when the process did.
            self.last_save = replica.unix_time(now);
        }
        let has_reason = self.is_asked
            || replica.raft().wants_snapshot()
            || replica.log_space().state != DiskSpace::Ample
            || self.is_disk_tight()
            || self.logged_bytes >= config.storage.snapshot_log_bytes;
        debug_assert!(has_reason || !self.should_begin(config, replica, now));
        has_reason && self.should_begin(config, replica, now)
    }

    fn should_begin(&mut self, config: &Settings, replica: &mut Replica, now: Instant) -> bool {
        if replica.panics().postpones(Maintenance::Snapshot) {
            return false;
        }
        let snapshots = &*self;
        let is_amid_entry = replica.is_mid_entry();
        let is_busy = is_amid_entry || snapshots.taking.is_some() || snapshots.loading.is_some();
        if self.has_lost_files {
            let applied = replica.last_applied();
            self.is_asked &= self.rescued.is_none_or(|(id, _)| id.index < applied)
                && replica.raft().membership_at(applied).is_some();
            return self.is_asked && !is_busy;
        }
        // A follower or a backup that reads a snapshot postpones the next one, but never at the
        // cost of its space: a log that has filled the disk can no longer be compacted.
        let pinned = replica.raft().pinned_snapshot(now).filter(|_| !self.is_disk_tight());
        // While an older snapshot is pinned, another one would only add a file to the disk.
        let is_newest = pinned.is_none() || pinned == replica.raft().snapshot().map(|(id, _)| id);
        // Once writes have resumed, they could fill the disk again within the retry delay. So could those
        // that follow a deletion, after which a smaller snapshot may fit at once.
        let has_shrunk = (replica.outline().used_bytes() as u64) < self.used_at_attempt / 8 * 7;
        let is_delayed = now < self.retry_at
            && self.bytes_since_attempt < tight_threshold(config, replica)
            && !has_shrunk;
        if is_busy || !is_newest || is_delayed {
            return false;
        }
        let is_urgent = snapshots.is_asked
            || replica.raft().wants_snapshot()
            || self.needs_disk_space(replica, now);
        if is_urgent && !has_new_entries(replica) {
            // A follower may need a newer snapshot than the last, which requires a new entry.
            let is_idle = replica.raft().log().last_index() == replica.last_applied();
            if replica.raft().wants_snapshot() && is_idle {
                replica.raft_mut().propose(now, EntryKind::Empty, Bytes::new());
            }
            if std::mem::take(&mut self.is_asked) && replica.raft().snapshot().is_some() {
                // The last snapshot is up to date, but a client may be waiting for LASTSAVE to
                // advance.
                self.last_save = replica.unix_time(now);
            }
            return false;
        }
        let mut threshold = snapshot_threshold(config, replica);
        if self.is_disk_tight() {
            // A snapshot frees only the part of the log that did not add data.
            let growth =
                (replica.outline().used_bytes() as u64).saturating_sub(self.used_at_attempt);
            threshold = threshold.min(tight_threshold(config, replica) + growth);
        } else if self.exports.is_active(now) {
            threshold = threshold.saturating_mul(limits::EXPORT_DEFERS);
        }
        let is_grown = self.logged_bytes >= threshold;
        is_urgent || (is_grown && pinned.is_none() && has_new_entries(replica))
    }

    /// Whether a snapshot is needed to free disk space by compacting the log. A snapshot needs
    /// space itself, so attempts are rate-limited and wait until the applied log is durable.
    fn needs_disk_space(&mut self, replica: &Replica, now: Instant) -> bool {
        let is_durable = replica.raft().durable_index() >= replica.last_applied();
        let needs_disk_space =
            replica.log_space().state != DiskSpace::Ample && has_new_entries(replica) && is_durable;
        if needs_disk_space {
            self.retry_at = now.after(limits::SNAPSHOT_RETRY);
        }
        needs_disk_space
    }

    /// How much more log makes the next snapshot due.
    pub(super) fn bytes_to_snapshot(&self, config: &Settings, replica: &Replica) -> u64 {
        snapshot_threshold(config, replica).saturating_sub(self.logged_bytes)
    }

    /// `RAFT SNAPSHOT`: takes one now.
    pub(crate) fn raft_snapshot(&mut self, replica: &Replica) -> Reply {
        if let Some(percent) = self.loading_percent() {
            return loading(percent);
        }
        if replica.panics().postpones(Maintenance::Snapshot) {
            let text = "PANICKED a snapshot has crashed this node, so snapshots are postponed; see \
                        `rkv-cli status`";
            return Reply::Error(text.into());
        }
        match self.ask_for_snapshot() {
            None => Reply::OK,
            Some(id) => {
                let index = id.index;
                let text = format!("ERR a snapshot at index {index} is already in progress");
                Reply::Error(text.into())
            }
        }
    }
}

/// Whether something was applied that the newest snapshot doesn't include.
fn has_new_entries(replica: &Replica) -> bool {
    let newest = replica.raft().snapshot().map_or(LogIndex::ZERO, |(newest, _)| newest.index);
    let applied = replica.machine().snapshot_point().0.index;
    // Every log starts with a membership, and every snapshot needs one.
    applied > newest && replica.raft().membership_at(applied).is_some()
}

/// The log bytes after which a snapshot is due. It is at least twice the last snapshot's size, so
/// snapshots are at most a third of all writes. That factor is capped for very large snapshots,
/// because a restart must replay the log after the newest one.
pub(super) fn snapshot_threshold(config: &Settings, replica: &Replica) -> u64 {
    let by_size = last_doubled(replica).min(limits::SNAPSHOT_LOG_BYTES_DOUBLED);
    config.storage.snapshot_log_bytes.max(by_size)
}

pub(super) fn last_doubled(replica: &Replica) -> u64 {
    replica.raft().snapshot().map_or(0, |(_, bytes)| bytes.saturating_mul(2))
}

/// The log bytes between snapshots while disk space is tight. Less than a segment would free
/// nothing.
pub(super) fn tight_threshold(config: &Settings, replica: &Replica) -> u64 {
    config.storage.segment_bytes.max(replica.outline().used_bytes() as u64 / 4)
}
