//! Since when each owner has waited for a lock, over all the times that it has asked.
//!
//! A node keeps the place of a waiter that asks again, but no other node knows it. The proxy therefore
//! tells a new node for how long the owner has been queued.

use std::collections::BTreeMap;

use raftkv_base::limits;
use raftkv_base::types::{Instant, Nonce};
use raftkv_commands::abandoned::Digest;

use super::request::Request;

#[derive(Debug)]
pub(super) struct LockPlace {
    /// Of the database, the key and the owner.
    waiter: Digest,
    pub(crate) since: Instant,
    /// The node's process that knows this place.
    pub(crate) known_by: Option<Nonce>,
}

/// The places of the owners that are between two requests. There are two generations, so a place lasts
/// between one and two [`limits::LOCK_PLACE_LIFETIME`].
#[derive(Default, Debug)]
pub(super) struct LockPlaces {
    new: BTreeMap<Digest, LockPlace>,
    old: BTreeMap<Digest, LockPlace>,
    ages_at: Instant,
}

impl LockPlaces {
    /// The place of an `ACQUIRE` that is sent to the process `node`.
    pub(crate) fn take(
        &mut self,
        now: Instant,
        database: u8,
        request: &Request,
        node: Option<Nonce>,
    ) -> LockPlace {
        self.age(now);
        let args = request.command.args().skip(1);
        let waiter = Digest::start(database).with(args.first(2).unwrap_or(args));
        let kept = self.new.remove(&waiter).or_else(|| self.old.remove(&waiter));
        kept.unwrap_or(LockPlace { waiter, since: request.since, known_by: node })
    }

    pub(crate) fn keep(&mut self, now: Instant, place: LockPlace) {
        self.age(now);
        if self.new.len() < limits::WAITING_CLIENTS {
            self.new.insert(place.waiter, place);
        }
    }

    fn age(&mut self, now: Instant) {
        if now >= self.ages_at {
            self.old = std::mem::take(&mut self.new);
            if now.since(self.ages_at) >= limits::LOCK_PLACE_LIFETIME {
                self.old.clear();
            }
            self.ages_at = now.after(limits::LOCK_PLACE_LIFETIME);
        }
    }
}
