//! MONITOR. A command is shown when this node accepts it, before it is committed.
//!
//! A monitor that reads too slowly is disconnected.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::kv::dispatch::Outcome;
use crate::limits;
use crate::node::clients::Clients;
use crate::node::effect::Effect;
use crate::node::replies::SILENCE;
use crate::proto::reply::Reply;
use crate::types::ClientId;

#[derive(Default, Debug)]
pub struct Monitors {
    clients: BTreeSet<ClientId>,
}

impl Monitors {
    pub fn has(&self, client: ClientId) -> bool {
        self.clients.contains(&client)
    }

    /// Removes a client that has disconnected or sent RESET.
    pub fn end(&mut self, client: ClientId) {
        self.clients.remove(&client);
    }

    /// Sends a line to every monitor. It is not formatted if all of them are being closed, as they
    /// are early in a long transaction.
    pub fn show(
        &self,
        line: impl FnOnce() -> Vec<u8>,
        clients: &mut Clients,
        effects: &mut Vec<Effect>,
    ) {
        if self.clients.iter().all(|monitor| clients.protocol(*monitor).is_none()) {
            return;
        }
        let line = Bytes::from(line());
        for monitor in &self.clients {
            clients.push_or_cut(*monitor, line.clone(), effects);
        }
    }

    pub fn is_empty(&self) -> bool {
        self.clients.is_empty()
    }

    pub fn clients(&self) -> impl Iterator<Item = ClientId> {
        self.clients.iter().copied()
    }

    /// MONITOR. As in Redis, a repeated MONITOR gets no reply.
    pub fn begin(&mut self, id: ClientId) -> Outcome {
        let most = limits::MONITORS;
        if self.clients.len() >= most && !self.has(id) {
            return Err(format!("ERR too many monitors on this node (at most {most})").into());
        }
        Ok(if self.clients.insert(id) { Reply::OK } else { SILENCE })
    }
}
