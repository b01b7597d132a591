//! WATCH on keys that do not exist.
//!
//! WATCH compares revisions, and a missing key has none, so a key that was created and deleted
//! again would look unchanged. This table detects the creation in the change history, before any
//! client of this node can have read it. Creations that this node has not applied when EXEC arrives
//! are detected in the log; see `kv/state/creations.rs`.

use std::collections::{BTreeMap, BTreeSet};

use super::Clients;
use crate::kv::state::history::{ChangeKind, History, Position};
use crate::types::ClientId;

/// The clients that watch each missing key.
#[derive(Default, Debug)]
pub struct AbsentKeys {
    watchers: BTreeMap<Box<[u8]>, BTreeSet<ClientId>>,
    /// The changes before this position have been checked.
    position: Position,
}

impl AbsentKeys {
    pub fn is_empty(&self) -> bool {
        self.watchers.is_empty()
    }

    pub fn watch(&mut self, key: &[u8], client: ClientId) {
        self.watchers.entry(key.into()).or_default().insert(client);
    }

    /// Removes a client's watch on `key`.
    pub fn end(&mut self, key: &[u8], client: ClientId) {
        if let Some(watchers) = self.watchers.get_mut(key) {
            watchers.remove(&client);
            if watchers.is_empty() {
                self.watchers.remove(key);
            }
        }
    }

    /// Ignores the changes so far.
    pub fn skip(&mut self, history: &History) {
        self.position = history.end();
    }

    /// Invalidates the watches on keys that were created since the last call.
    pub fn feed(&mut self, history: &History, clients: &mut Clients) {
        let mut position = std::mem::replace(&mut self.position, history.end());
        if !history.has(position) {
            // The history has dropped changes, so any key may have been created.
            return self.change_all(clients);
        }
        while let Some((change, detail)) = history.next_detailed(&mut position) {
            // A deleted or expired key either existed, or had already expired when it was watched.
            let comes = matches!(change.kind, ChangeKind::Set | ChangeKind::Appended);
            if comes
                && let Some(watchers) = self
                    .watchers
                    .remove(&*crate::kv::state::scope::qualify(detail.database, change.key))
            {
                watchers.into_iter().for_each(|client| clients.watched_key_changed(client));
            }
        }
    }

    /// Invalidates all watches after the state was replaced: any key may have existed meanwhile.
    pub fn reset(&mut self, history: &History, clients: &mut Clients) {
        self.position = history.end();
        self.change_all(clients);
    }

    fn change_all(&mut self, clients: &mut Clients) {
        let watchers = std::mem::take(&mut self.watchers).into_values().flatten();
        watchers.for_each(|client| clients.watched_key_changed(client));
    }

    pub fn clients(&self) -> impl Iterator<Item = ClientId> {
        self.watchers.values().flatten().copied()
    }
}
