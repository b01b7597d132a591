//! The memory of the client connections, and the decisions that bound it.
//!
//! Each connection has an [`Account`] with its unsent output, and the [`Ledger`] has the totals. A
//! client that does not read meets three limits in turn. It is first paused, so that none of its
//! further commands run. Long replies to those that are already in the log are then replaced by an
//! error. Once all clients together exceed `limits.max_client_buffers`, the largest is evicted.
//!
//! The node bounds the replies and pushes that it has not handed over yet; see `node/clients/`.
//! Both bounds are needed: one turn's replies could exhaust the memory before the driver sees them,
//! and the output that a socket has not accepted can outlast the node's record of its client.

use std::borrow::Cow;
use std::io::{self, Write};

use bytes::Bytes;
use raftkv_base::limits;
use raftkv_base::limits::scaled;
use raftkv_base::testing::recount;
use raftkv_base::types::{ClientId, Instant};
use raftkv_node::Node;
use raftkv_proto::reply::{Protocol, Reply};

use super::conversation::Conversation;
use super::large_memory::LargeMemory;
use super::output::{Flushed, Output, Spares};

/// Replies up to this size are never dropped; the number of awaited commands bounds them.
const SMALL_REPLY_BYTES: usize = 1024;
const REPLY_DROPPED: Reply = Reply::Error(Cow::Borrowed(
    "ERR reply dropped: more than 64 MiB of replies are unread; the command was executed",
));
const _: () = assert!(limits::CLIENT_OUTPUT_BYTES == 64 << 20, "REPLY_DROPPED names it");

/// The totals and budgets of all client connections.
#[derive(Debug)]
pub struct Ledger {
    /// The value of `limits.max_client_buffers`.
    pub budget_bytes: usize,
    /// The buffers of all clients, without what `large` counts.
    counted_bytes: usize,
    pub large: LargeMemory,
    pub spares: Spares,
}

/// One connection's output, and its part of the totals.
#[derive(Debug)]
pub struct Account {
    client: ClientId,
    pub output: Output,
    /// Its input and output when it was last settled, and how much of that is not large.
    buffered_bytes: usize,
    counted_bytes: usize,
    /// Pushed bytes that have not yet been reported to the node as written.
    pushed_bytes: usize,
    /// Whether the node was last told that this client has too much unread output.
    is_behind: bool,
    /// When a check first found unread output, unless the socket has accepted some since.
    stalled_since: Option<Instant>,
}

impl Default for Ledger {
    fn default() -> Ledger {
        Ledger {
            budget_bytes: scaled(limits::CLIENT_BUFFERS_BYTES),
            counted_bytes: 0,
            large: LargeMemory::default(),
            spares: Spares::default(),
        }
    }
}

impl Ledger {
    /// Gives the connections what the node leaves of `limits.large_command_memory`. A driver calls
    /// it before it reads from clients, and again before it executes the node's effects.
    pub fn follow(&mut self, node: &Node) {
        let memory = node.large_memory();
        self.large.sizes = node.settings().sizes();
        self.large.set_spare(memory.spare_reply_bytes, node.reserved_pops());
        self.large.budget_bytes = memory.free_bytes;
        self.large.has_orphans = memory.has_orphans;
    }

    /// The bytes that count towards the budget.
    pub fn used_bytes(&self) -> usize {
        self.counted_bytes + self.large.excess_bytes()
    }

    /// Updates the totals after a change to a connection, which also has `backlog_bytes` of input
    /// that is not decoded yet.
    #[inline]
    pub fn settle(
        &mut self,
        account: &mut Account,
        conversation: &Conversation,
        backlog_bytes: usize,
    ) {
        let (reserved_bytes, held_bytes) =
            (conversation.reserved_bytes(), conversation.held_bytes());
        let received_bytes = if reserved_bytes > 0 { held_bytes } else { 0 };
        self.large.set_command(account.client, reserved_bytes, received_bytes);
        account.buffered_bytes = backlog_bytes + held_bytes + account.output.held_bytes();
        let bytes = account.buffered_bytes - received_bytes - account.output.charged_bytes();
        self.counted_bytes += bytes;
        self.counted_bytes -= std::mem::replace(&mut account.counted_bytes, bytes);
    }

    /// Frees everything that a dead connection holds.
    pub fn release(&mut self, account: &mut Account) {
        account.output.discard(&mut self.spares);
        self.settle(account, &Conversation::default(), 0);
    }

    /// The largest consumer, if the buffers exceed the budget. The driver must free its buffers and
    /// ask again. A popped element for which memory is reserved does not count against its client.
    #[inline]
    pub fn next_eviction<'a>(
        &self,
        accounts: impl Iterator<Item = &'a Account>,
    ) -> Option<ClientId> {
        if self.used_bytes() <= self.budget_bytes {
            return None;
        }
        // Freeing large commands and replies helps only as far as they exceed their own budget.
        let excess = self.large.excess_bytes();
        let largest = accounts.max_by_key(|it| {
            let unreserved = it.buffered_bytes.saturating_sub(self.large.pop_bytes(it.client));
            (unreserved.clamp(it.counted_bytes, it.counted_bytes + excess), it.buffered_bytes)
        });
        Some(largest.expect("the bytes belong to clients").client)
    }

    /// Whether clients are paused after little unread output, because the budget is half used.
    pub fn is_tight(&self) -> bool {
        self.used_bytes() > self.budget_bytes / 2
    }

    /// The unread bytes above which a client is paused.
    pub fn pause_bytes(&self, id: ClientId) -> usize {
        match self.is_tight() {
            // The node keeps the reservation for as long as the client is behind.
            _ if self.large.pop_bytes(id) > 0 => 0,
            true => scaled(limits::CLIENT_OUTPUT_PAUSE_BYTES_LOW),
            false => scaled(limits::CLIENT_OUTPUT_PAUSE_BYTES),
        }
    }

    /// Compares the totals with the accounts of all connections.
    #[cold]
    pub fn recount<'a>(&self, accounts: impl Iterator<Item = &'a Account>) {
        let accounts: Vec<_> = accounts.collect();
        let bytes = accounts.iter().map(|it| it.counted_bytes).sum();
        recount::same("the size of the clients' buffers", self.counted_bytes, bytes);
        accounts.iter().for_each(|it| it.output.recount());
        let is_open = |id| accounts.iter().any(|it| it.client == id);
        recount::holds("each large command has a client", self.large.senders().all(is_open));
        let has_large_output = accounts.iter().any(|it| it.output.charged_bytes() > 0);
        recount::same("whether large output is held", self.large.has_output(), has_large_output);
    }
}

impl Account {
    pub fn new(client: ClientId) -> Account {
        Account {
            client,
            output: Output::default(),
            buffered_bytes: 0,
            counted_bytes: 0,
            pushed_bytes: 0,
            is_behind: false,
            stalled_since: None,
        }
    }

    /// The bytes that count towards either budget.
    pub fn buffered_bytes(&self) -> usize {
        self.buffered_bytes
    }

    /// Whether it must read replies before more of its requests are executed.
    pub fn is_paused(&self) -> bool {
        self.is_behind || self.output.pending_bytes() > scaled(limits::CLIENT_OUTPUT_PAUSE_BYTES)
    }

    /// Answers the oldest unanswered command. A long reply is replaced by an error if too much
    /// output is unread.
    #[inline]
    pub fn reply(
        &mut self,
        ledger: &mut Ledger,
        conversation: &mut Conversation,
        protocol: Protocol,
        reply: Reply,
    ) {
        // Commands that are already in the log cannot be paused, and a disconnect would make
        // the client resend them.
        let is_dropped = self.exceeds_limit(ledger) && reply.held_bytes() > SMALL_REPLY_BYTES;
        let reply = if is_dropped { REPLY_DROPPED } else { reply };
        if conversation.is_long(&reply) {
            let chunks = conversation.answer_in_chunks(protocol, reply);
            let charge = ledger.large.charge(&chunks);
            self.output.share(chunks, charge);
        } else {
            conversation.answer(protocol, reply, self.output.buffer(&mut ledger.spares));
        }
    }

    /// Whether too much output is unread. Large replies count only beyond their own budget.
    #[inline]
    fn exceeds_limit(&self, ledger: &Ledger) -> bool {
        let limit = scaled(limits::CLIENT_OUTPUT_BYTES);
        let beyond = self.output.pending_bytes().saturating_sub(limit);
        beyond > 0 && beyond + ledger.large.excess_bytes() > self.output.charged_bytes()
    }

    /// Appends push messages.
    pub fn push(&mut self, ledger: &mut Ledger, conversation: &mut Conversation, bytes: &Bytes) {
        self.pushed_bytes += bytes.len();
        if let Some(chunks) = conversation.push_in_chunks(bytes) {
            // Over HTTP, each client has its own encoding.
            let charge = match conversation.http() {
                Some(_) => ledger.large.charge(&chunks),
                None => ledger.large.charge_push(&chunks),
            };
            self.output.share(chunks, charge);
        } else {
            conversation.push(bytes, self.output.buffer(&mut ledger.spares));
        }
    }

    /// Writes output to the socket, and adds the bytes to `written_bytes`.
    #[inline]
    pub fn flush(
        &mut self,
        ledger: &mut Ledger,
        socket: &mut impl Write,
        written_bytes: &mut u64,
    ) -> io::Result<Flushed> {
        let before = *written_bytes;
        let flushed = self.output.flush(socket, &mut ledger.spares, written_bytes);
        self.stalled_since.take_if(|_| *written_bytes > before);
        flushed
    }

    /// The pushed bytes that the socket has accepted since the last report, once that is all of
    /// them or half a window.
    pub fn take_drained(&mut self) -> Option<usize> {
        let left = self.pushed_bytes.min(self.output.pending_bytes());
        let taken = self.pushed_bytes - left;
        (taken > 0 && (left == 0 || Account::may_unblock(taken))).then(|| {
            self.pushed_bytes = left;
            taken
        })
    }

    /// Whether the node may be waiting to learn that so many pushed bytes have drained. A smaller
    /// amount cannot have filled its push window.
    pub fn may_unblock(drained_bytes: usize) -> bool {
        drained_bytes >= scaled(limits::PUSH_WINDOW_BYTES) / 2
    }

    /// Whether the client is now behind, or has caught up to half of that threshold. `None` if that
    /// has not changed.
    #[inline]
    pub fn take_behind(&mut self, ledger: &Ledger) -> Option<bool> {
        let limit = ledger.pause_bytes(self.client);
        let limit = if self.is_behind { limit / 2 } else { limit };
        let is_behind = self.output.pending_bytes() > limit;
        (std::mem::replace(&mut self.is_behind, is_behind) != is_behind).then_some(is_behind)
    }

    /// Whether to evict it because its socket has accepted no output for
    /// [`limits::LARGE_OUTPUT_STALL`] while it `holds_up_others`.
    pub fn check_stall(
        &mut self,
        now: Instant,
        holds_up_others: impl Fn(ClientId) -> bool,
    ) -> bool {
        self.output.pending_bytes() > 0
            && now.since(*self.stalled_since.get_or_insert(now)) >= limits::LARGE_OUTPUT_STALL
            && holds_up_others(self.client)
    }
}
