//! Tracks which of a connection's parked commands were sent ahead as chained pops; see
//! `frontend/chain.rs`.
//!
//! They are always its first parked commands, and their results arrive in order. A pop that is not
//! run wastes space in the log, so a chain starts short and doubles while its pops find elements.

use raftkv_base::limits;
use raftkv_base::types::ClientId;
use raftkv_commands::CommandArgs;
use raftkv_proto::reply::Reply;

use super::{Client, Clients, Event, Origin, Slot};
use crate::effect::Effect;

const SHORTEST: usize = 8;

#[derive(Debug, Default)]
pub(super) struct Chain {
    /// The parked commands that were sent ahead, without those that have been taken back.
    sent: usize,
    answered: usize,
    /// The chained pops that have run since the last one that has not.
    streak: usize,
}

impl Chain {
    /// Ends the chain, and returns how many parked commands it has answered.
    pub(crate) fn end(&mut self) -> usize {
        self.sent = 0;
        std::mem::take(&mut self.answered)
    }
}

impl Client {
    /// How many of its parked commands have been answered as chained pops.
    pub(crate) fn answered_in_chain(&self) -> usize {
        self.chain.answered
    }

    /// Whether its next command would extend a chain that may still grow.
    pub(crate) fn may_chain(&self) -> bool {
        let Chain { sent, streak, .. } = self.chain;
        self.blocked_on() == Some(Event::Data)
            && !self.closing
            && self.barrier.is_none()
            && sent == self.parked.requests.len()
            && sent < limits::CHAINED_POPS.min(SHORTEST + streak)
    }
}

impl Clients {
    /// Opens the reply slot of a chained pop.
    pub(crate) fn open_chained(&mut self, id: ClientId, call: CommandArgs<'_>) -> Origin {
        let (mut origin, _) = self.open_slot(id, Some(call));
        (origin.scope.may_block, origin.scope.is_chained) = (true, true);
        self.find(id).expect("it has a slot").chain.sent += 1;
        origin
    }

    /// Handles the result of a chained pop. Returns `true`, and gives up its slot, if it has not run.
    #[cold]
    pub(super) fn takes_back(
        &mut self,
        origin: Origin,
        reply: &Reply,
        effects: &mut Vec<Effect>,
    ) -> bool {
        let Some(Client { chain, .. }) = self.find(origin.client) else { return false };
        // Any other error has had no effect, and may no longer apply when the pop's turn comes.
        if reply.has_element() || matches!(reply, Reply::Error(text) if text.starts_with("INDOUBT"))
        {
            // The parked commands of a client that is closing may have been dropped.
            chain.answered = chain.sent.min(chain.answered + 1);
            chain.streak += 1;
            return false;
        }
        (chain.sent, chain.streak) = (chain.answered, 0);
        let client = self.find(origin.client).expect("it was just found");
        if let Some(slot) = client.outbox.slot(origin)
            && let Slot::Command { command: Some(command), is_write, .. } =
                std::mem::replace(slot, Slot::Void)
        {
            client.outbox.release(origin.client, effects);
            client.close_if_done(origin.client, effects);
            if is_write {
                self.forget_write(origin);
            }
            let calls = &mut self.stats.of(command).calls;
            *calls = calls.saturating_sub(1);
        }
        true
    }
}
