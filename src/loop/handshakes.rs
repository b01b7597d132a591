//! The TLS handshakes of clients that have input waiting.
//!
//! Each costs a signature, so a turn serves only a few. The oldest connections go first: a
//! handshake has several messages, and in order of arrival its last one would wait for the first
//! message of every other. The HTTP port has a share of its own, because probes use it.

use std::collections::BTreeSet;

use super::security::HANDSHAKES_PER_TURN;
use crate::types::ClientId;

/// The waiting connections of the client port and of the HTTP port, by age.
#[derive(Debug, Default)]
pub(super) struct Handshakes([BTreeSet<(u32, ClientId)>; 2]);

impl Handshakes {
    pub(super) fn add(&mut self, id: ClientId, is_http: bool) {
        self.0[usize::from(is_http)].insert((id.generation, id));
    }

    pub(super) fn remove(&mut self, id: ClientId) {
        self.0.iter_mut().for_each(|port| _ = port.remove(&(id.generation, id)));
    }

    pub(super) fn len(&self) -> usize {
        self.0.iter().map(BTreeSet::len).sum()
    }

    /// Removes the connections that one turn may serve.
    pub(super) fn take_turn(&mut self) -> Vec<ClientId> {
        let oldest = self.0.iter_mut().flat_map(|port| {
            std::iter::from_fn(|| port.pop_first()).take(HANDSHAKES_PER_TURN).map(|(_, id)| id)
        });
        oldest.collect()
    }
}
