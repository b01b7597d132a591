//! Leadership transfer (§3.10): every clean shutdown of a leader, and one whose disk has stalled or
//! is full.
//!
//! Called by `server.rs` and `node/`. While a transfer is under way nothing new is appended; should
//! the successor not take over within an election timeout, the leader goes on.

use std::cmp::Reverse;

use super::change::ChangeRefused;
use super::progress::Progress;
use super::server::{Raft, Role};
use crate::proto::message::Message;
use crate::testing::{Mark, reached};
use crate::types::{Instant, ServerId, Term};

/// A transfer under way.
#[derive(Debug)]
pub(super) struct Transfer {
    to: ServerId,
    deadline: Instant,
    /// Whether the successor was told to campaign.
    is_told: bool,
}

impl Raft {
    /// Hands leadership to the connected voter that is furthest along. Returns whether there is
    /// one; nothing happens on a server that doesn't lead.
    pub fn hand_over(&mut self, now: Instant) -> bool {
        self.hand_over_where(now, |_| true)
    }

    /// Begins to hand leadership to `successor`, or to the voter that is furthest along. Whether it
    /// took over shows in [`leader`](Raft::leader), and that it did not in
    /// [`is_handing_over`](Raft::is_handing_over), within an election timeout.
    ///
    /// # Errors
    /// Nothing has happened.
    pub fn hand_over_to(
        &mut self,
        now: Instant,
        successor: Option<ServerId>,
    ) -> Result<(), ChangeRefused> {
        let deadline = now.after(self.config.election_timeout.1);
        let Role::Leader(leading) = &self.role else {
            return Err(ChangeRefused::NotLeader);
        };
        if leading.transfer.is_some() {
            return Err(ChangeRefused::Transferring);
        }
        let Some(to) = successor else {
            let has_successor = self.hand_over(now);
            return if has_successor { Ok(()) } else { Err(ChangeRefused::NotSuccessor(self.id)) };
        };
        let member = self.membership().member(to).ok_or(ChangeRefused::NotMember(to))?;
        if to == self.id || !member.voter || !self.is_heard(now, to) {
            return Err(ChangeRefused::NotSuccessor(to));
        }
        if let Role::Leader(leading) = &mut self.role {
            leading.transfer = Some(Transfer { to, deadline, is_told: false });
        }
        Ok(())
    }

    /// Whether a transfer is under way.
    pub fn is_handing_over(&self) -> bool {
        matches!(&self.role, Role::Leader(leading) if leading.transfer.is_some())
    }

    /// Whether the disk has been at one write for longer than an election timeout, and for much longer
    /// than is usual with it, of two writes of which one waits for the other.
    pub fn is_disk_stalled(&self, now: Instant) -> bool {
        let usual = 4 * self.durability.took();
        self.durability.stall(now) > usual.max(self.config.election_timeout.1)
    }

    /// How long the log write in flight has taken so far.
    pub(crate) fn disk_stall(&self, now: Instant) -> std::time::Duration {
        self.durability.stall(now)
    }

    /// A leader whose disk has stalled hands over to a voter that has on disk what it has not itself: that
    /// one's disk does better. (Where all disks are slow each would hand over to the next.)
    pub(super) fn hand_over_stalled(&mut self, now: Instant) {
        if self.is_disk_stalled(now) {
            let durable_index = self.durability.durable_index();
            let is_under_way =
                self.hand_over_where(now, |progress| progress.match_index > durable_index);
            if is_under_way {
                reached(Mark::StalledDiskHandsOver);
            }
        }
    }

    /// Chooses among the connected voters that are `fit` the one that is furthest along; of several,
    /// one that has most room.
    pub(super) fn hand_over_where(
        &mut self,
        now: Instant,
        fit: impl Fn(&Progress) -> bool,
    ) -> bool {
        let deadline = now.after(self.config.election_timeout.1);
        let Role::Leader(leading) = &mut self.role else { return false };
        if leading.transfer.is_some() {
            return true;
        }
        let (_, membership) = self.memberships.last().expect("a leader has a membership");
        let successor = leading
            .followers
            .iter()
            .filter(|(id, _)| membership.member(**id).is_some_and(|member| member.voter))
            .filter(|(id, _)| self.links.contains_key(id))
            .filter(|(_, progress)| fit(progress))
            .max_by_key(|(_, progress)| (progress.match_index, Reverse(progress.room)))
            .map(|(id, _)| *id);
        let Some(to) = successor else { return false };
        leading.transfer = Some(Transfer { to, deadline, is_told: false });
        true
    }

    /// Tells the successor to campaign once it has everything.
    pub(super) fn progress_transfer(&mut self, now: Instant) {
        let term = self.current_term;
        let last_index = self.log.last_index();
        let Role::Leader(leading) = &mut self.role else {
            return;
        };
        let Some(transfer) = &mut leading.transfer else {
            return;
        };
        if now >= transfer.deadline {
            reached(Mark::TransferAborted);
            leading.transfer = None;
            return;
        }
        let progress = leading.followers.get(&transfer.to);
        let is_caught_up = progress.is_some_and(|progress| progress.match_index == last_index);
        if is_caught_up && !transfer.is_told {
            transfer.is_told = true;
            leading.lease_forfeited = true;
            self.outbox.push((transfer.to, Message::TimeoutNow { term }));
        }
    }

    /// The leader asks us to take over: campaign at once, without a pre-vote, because everyone
    /// still hears the leader.
    pub(super) fn receive_timeout_now(&mut self, now: Instant, from: ServerId, term: Term) {
        let is_leader_asking = self.leader == Some(from) && term == self.current_term;
        let is_follower = matches!(self.role, Role::Follower(_));
        if is_leader_asking && is_follower && self.membership().is_voter(self.id) {
            reached(Mark::TransferTaken);
            self.campaign(now, true);
        }
    }
}
