//! Moves a connection from a working node to a near leader that serves lease reads.
//!
//! The move is only for speed, so it must not cost the client its connection. The leader may refuse
//! the set-up, for example because the user's password has changed since the login. The old link
//! therefore stays open until the new one is ready, and takes over again if anything happens to
//! either. No command is in flight on either link in between.

use raftkv_base::limits;

use super::{Connection, Phase, Retries, Shared};
use crate::io::SocketId;

impl Connection {
    /// Starts a move if the connection has nothing in progress. Its next command opens the new
    /// link. If the leader turns it away, it waits twice as long before the next attempt.
    #[inline]
    pub(super) fn return_to_leader(&mut self, shared: &mut Shared) {
        if let Some(previous) = &self.previous_link {
            let is_useful = |leader| {
                leader != previous.node && self.link.as_ref().is_none_or(|it| it.node == leader)
            };
            if !shared.cluster.lease_leader.is_some_and(is_useful) {
                self.cancel_move(shared);
            }
            return;
        }
        let (Some(leader), Some(link)) = (shared.cluster.lease_leader, &self.link) else { return };
        let setup = &self.setup;
        let waited = shared.now.since(link.since.max(self.move_cancelled_at));
        if link.node == leader && link.is_ready {
            self.returns = 0;
        } else if link.is_ready
            && link.expected.is_empty()
            && link.wire.unsent_bytes() == 0
            && waited >= limits::PROXY_RETURN * (1 << self.returns)
            && self.phase == Phase::Open
            && self.queue.is_empty()
            && self.claim.is_none()
            && !setup.expects_pushes()
            && setup.obstacle().is_none()
            && setup.exec_class().is_none()
            && setup.watched.is_empty()
        {
            self.returns = (self.returns + 1).min(limits::PROXY_RETURN_DOUBLINGS);
            self.retries = Retries::default();
            self.previous_link = self.link.take().map(Box::new);
        }
    }

    /// Goes back to the old link. Returns whether a move was in progress.
    pub(super) fn cancel_move(&mut self, shared: &mut Shared) -> bool {
        let Some(previous) = self.previous_link.take() else { return false };
        self.drop_link(shared);
        (self.link, self.move_cancelled_at) = (Some(*previous), shared.now);
        true
    }

    /// Cancels the move if `socket` is the old link's, so that its event is handled as usual.
    pub(super) fn cancel_move_from(&mut self, shared: &mut Shared, socket: SocketId) {
        if self.previous_link.as_ref().is_some_and(|link| link.wire.socket == socket) {
            self.cancel_move(shared);
        }
    }

    pub(super) fn close_previous_link(&mut self, shared: &mut Shared) {
        if let Some(link) = self.previous_link.take() {
            link.wire.close(&mut shared.io);
        }
    }
}
