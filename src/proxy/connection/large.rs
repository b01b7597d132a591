//! Paces large commands and replies, and gives the nodes time to copy them.
//!
//! One large transfer can exceed the limit at which the proxy stops reading from all clients, so it
//! does not count there. Instead, such connections form a queue. While the buffers are filling up,
//! only the first one is read, and the others are *held*. A connection leaves the queue when it is
//! done or its own client stalls, so the first one always makes progress.

use raftkv_base::limits;
use raftkv_base::limits::{copy_time, scaled};
use raftkv_base::types::Instant;

use super::{Connection, Phase, Shared};
use crate::io::SocketId;

#[derive(Default, Debug)]
pub(super) struct Transfer {
    /// Whether the connection is in [`Shared::large_transfers`].
    pub(crate) is_listed: bool,
    /// The client's socket that is not read for now, or the link that gets no credit.
    pub(crate) held: Option<SocketId>,
    /// The client's unread output, and until when it counts as being read.
    backlog: usize,
    pub(crate) read_until: Option<Instant>,
}

impl Connection {
    /// Whether the proxy may be withholding the link's credit, so that its silence means nothing.
    pub(super) fn is_link_paused(&self) -> bool {
        self.backlog > 0 || self.transfer.held.is_some_and(|socket| socket != self.client)
    }

    /// The size of what a node may have to copy for the unanswered commands.
    pub(super) fn request_bytes(&self) -> usize {
        match self.queue.front() {
            Some(oldest) if !oldest.class.blocks() => self.queue_bytes + self.setup.bytes(),
            _ => 0,
        }
    }

    #[inline]
    pub(super) fn pace_transfer(&mut self, shared: &mut Shared) {
        if self.transfer.is_listed || self.bytes() > self.unpaced_reply_bytes(shared) {
            self.pace_large_transfer(shared);
        }
    }

    /// How much of a reply is read before its connection joins the queue. The starts of many large
    /// replies could fill the buffers, and the reply to a write would be lost with its connection.
    #[inline]
    fn unpaced_reply_bytes(&self, shared: &Shared) -> usize {
        match shared.buffer_bytes > shared.settings.max_buffer_bytes / 2 && self.numbered > 0 {
            true => scaled(limits::PROXY_UNPACED_BYTES),
            false => scaled(limits::COMMAND_BYTES),
        }
    }

    fn pace_large_transfer(&mut self, shared: &mut Shared) {
        let reply_bytes = self.link.as_ref().map_or(0, |link| link.wire.bytes());
        shared.cluster.expect_copies(copy_time(self.request_bytes().max(reply_bytes)), shared.now);

        let is_large = |bytes: usize| bytes > scaled(limits::COMMAND_BYTES);
        let is_paced = reply_bytes > self.unpaced_reply_bytes(shared);
        let link = self.link.as_ref().filter(|_| is_paced).map(|it| it.wire.socket);
        let growing = link.or(is_large(self.input.command_bytes()).then_some(self.client));
        // Nothing is decoded after a large command until that is answered.
        let has_command = self.queue.back().is_some_and(|it| is_large(it.command.bytes.len()));
        let is_moving = self.transfer.held.is_some()
            || link.is_some() && self.backlog == 0
            || self.draining_bytes(shared.now) > 0;
        // A reply takes memory until its client has read it. At the limit it would be lost.
        let backlog = self.backlog + self.output.len();
        let has_moved = std::mem::replace(&mut self.transfer.backlog, backlog) != backlog;
        let until =
            has_moved.then(|| shared.now.after(limits::PROXY_LINGER)).or(self.transfer.read_until);
        self.transfer.read_until = until.filter(|until| is_large(backlog) && shared.now < *until);
        let is_listed = ((growing.is_some() || has_command) && is_moving
            || self.transfer.read_until.is_some())
            && self.phase == Phase::Open;
        match (std::mem::replace(&mut self.transfer.is_listed, is_listed), is_listed) {
            (false, true) => shared.large_transfers.push(self.client),
            (true, false) => {
                shared.large_transfers.retain(|client| *client != self.client);
                if !shared.large_transfers.is_empty() {
                    shared.cluster.wake_connections();
                }
            }
            _ => {}
        }
        // The first connection may be waiting for this one's claim to end.
        let must_wait = is_listed
            && shared.large_transfers[0] != self.client
            && shared.buffer_bytes > shared.settings.max_buffer_bytes / limits::PROXY_LARGE_SHARE
            && self.claim.is_none();
        let held = growing.filter(|_| must_wait);
        match std::mem::replace(&mut self.transfer.held, held).filter(|old| Some(*old) != held) {
            Some(socket) if socket == self.client => self.input.arrived = shared.now,
            Some(_) => self.progress_at = shared.now,
            None => {}
        }
    }

    /// Called before a link is given up because its node was silent. If that has just happened to
    /// the same command on another link, its reply may be large, and would silence every node.
    pub(super) fn suspect_large_reply(&self, shared: &mut Shared) {
        let Some(link) = self.link.as_ref().filter(|link| link.sent > 0) else { return };
        if self.queue[0].is_in_doubt && shared.now.since(link.since) < limits::COPY_NOTE_LIFETIME {
            let time =
                copy_time(scaled(limits::LARGE_COMMAND_BYTES)).min(shared.settings.timeout / 2);
            shared.cluster.expect_copies(time, shared.now);
        }
    }
}
