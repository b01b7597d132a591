//! Which peers are reachable. An open connection does not tell: the peer may be paused, or its link
//! may work in one direction only.
//!
//! Every node therefore sends each peer an `alive` note several times a second, which says whether
//! it hears that peer.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::config::Settings;
use crate::raft::Raft;
use crate::types::{Instant, ServerId};

/// The contents of an `alive` note.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Alive {
    pub hears_receiver: bool,
    /// The sender's memory limit if that was derived from its RAM, or else 0.
    pub default_max_memory: u64,
}

impl Alive {
    pub fn encode(self) -> Vec<u8> {
        [&[u8::from(self.hears_receiver)][..], &self.default_max_memory.to_le_bytes()].concat()
    }

    /// Ignores trailing bytes, so that later releases can add fields.
    pub fn decode(bytes: &[u8]) -> Option<Alive> {
        let (hears, rest) = bytes.split_first()?;
        let default_max_memory = u64::from_le_bytes(*rest.first_chunk()?);
        Some(Alive { hears_receiver: *hears == 1, default_max_memory })
    }
}

#[derive(Debug)]
struct Contact {
    heard: Instant,
    is_silent: bool,
    /// The peer's last note on this connection. Older releases send none.
    note: Option<Alive>,
    next_note: Instant,
}

#[derive(Debug, Default)]
pub struct Contacts {
    connected: BTreeMap<ServerId, Contact>,
    /// Kept while a member is down, because it must still fit the data when it returns.
    default_max_memory: BTreeMap<ServerId, u64>,
}

/// A peer that has sent nothing for this long is unreachable.
fn silence(config: &Settings) -> Duration {
    config.raft.election_timeout.1 * 5 / 2
}

impl Contacts {
    pub fn peer_up(&mut self, now: Instant, peer: ServerId) {
        let contact = Contact { heard: now, is_silent: false, note: None, next_note: now };
        self.connected.insert(peer, contact);
    }

    pub fn peer_down(&mut self, peer: ServerId) {
        self.connected.remove(&peer);
    }

    #[inline]
    pub fn heard(&mut self, now: Instant, peer: ServerId) {
        if let Some(contact) = self.connected.get_mut(&peer) {
            contact.heard = now;
            if std::mem::take(&mut contact.is_silent) {
                contact.next_note = now;
            }
        }
    }

    pub fn receive(&mut self, peer: ServerId, note: Alive) {
        if let Some(contact) = self.connected.get_mut(&peer) {
            contact.note = Some(note);
            self.default_max_memory.insert(peer, note.default_max_memory);
        }
    }

    pub fn is_reachable(&self, peer: ServerId) -> bool {
        self.connected.get(&peer).is_some_and(|contact| !contact.is_silent) && !self.is_deaf(peer)
    }

    /// Whether `peer` has reported that it does not hear this node.
    pub fn is_deaf(&self, peer: ServerId) -> bool {
        let note = self.connected.get(&peer).and_then(|contact| contact.note);
        note.is_some_and(|note| !note.hears_receiver)
    }

    /// The lowest default memory limit of the other voters.
    pub fn lowest_max_memory(&self, raft: &Raft) -> Option<u64> {
        let limits = raft.membership().voters().filter_map(|id| self.default_max_memory.get(&id));
        limits.copied().filter(|limit| *limit > 0).min()
    }

    /// Marks the silent peers, and returns the notes that are due.
    pub fn check(
        &mut self,
        config: &Settings,
        raft: &Raft,
        now: Instant,
    ) -> Vec<(ServerId, Alive)> {
        let is_member = |id: ServerId| raft.membership().member(id).is_some();
        let Contacts { connected, default_max_memory } = self;
        default_max_memory.retain(|id, _| is_member(*id) || connected.contains_key(id));
        let mut due = Vec::new();
        for (id, contact) in connected.iter_mut().filter(|(id, _)| is_member(**id)) {
            // A follower of an older release sends nothing to the other followers.
            let expects_traffic =
                contact.note.is_some() || raft.is_leader() || raft.leader() == Some(*id);
            if !expects_traffic && !contact.is_silent {
                contact.heard = now;
            }
            contact.is_silent = expects_traffic && now.since(contact.heard) >= silence(config);
            if now >= contact.next_note && !raft.is_recovering() {
                contact.next_note = now.after(silence(config) / 5);
                let (hears_receiver, default_max_memory) =
                    (!contact.is_silent, config.default_max_memory());
                due.push((*id, Alive { hears_receiver, default_max_memory }));
            }
        }
        due
    }
}
