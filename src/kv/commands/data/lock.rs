//! `ACQUIRE`: a `SET NX` that waits, and returns a fencing token.
//!
//! The lock is an ordinary string key, and its revision is the token. Only this handler, which runs
//! in the log, decides who holds it. Waiting and fairness are local to the nodes, as for `BLPOP`.

use raftkv_base::limits;
use raftkv_base::types::LeaseId;
use raftkv_commands::data::lock::{Acquire, parse, parse_operands};
use xxhash_rust::xxh3::Xxh3;

use crate::dispatch::prelude::*;
use crate::state::store::Store;

pub(crate) const HANDLERS: &[Handler] = &[Handler::data("acquire", acquire)
    .needs(|store, args| if is_held_by_another(store, args) { Need::Nothing } else { Need::Lock })];

fn acquire(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let Acquire { key, owner, ttl, lease } = parse_operands(&call.operands(args)?)?;
    call.require_store()?;
    let store = call.store_mut();
    let deadline = ttl.map(|ttl| store.deadline_of(ttl, "acquire")).transpose()?;
    if is_held_by_another(store, args) {
        return Ok(Reply::Nil);
    }
    if let Some(id) = lease {
        if let Some(deadline) = deadline.filter(|_| store.leases().get(id, store.clock()).is_none())
        {
            store.grant_lease(lease, deadline.0 - store.clock().0, deadline)?;
        }
        store.may_attach(key, id)?;
        store.keep_lease_alive(id)?;
    }
    // A repeated grant does not write the key, because that would change the token.
    if !store.contains(key) {
        store.set(key, owner, deadline.filter(|_| lease.is_none()));
        match lease {
            Some(id) => store.attach(key, id),
            None => store.note_lock(key),
        }
    }
    Ok(Reply::Integer(store.revision_of(key).signed()))
}

/// Whether no client holds the lock `key`. If the key has another type, an attempt gets an error.
pub(crate) fn is_unheld(store: &Store, key: &[u8]) -> bool {
    !matches!(store.look_up_root(key), Some(None))
}

/// Whether this `ACQUIRE` would have to wait.
pub(crate) fn is_held_by_another(store: &Store, args: Args<'_>) -> bool {
    parse(args).is_ok_and(|it| {
        !is_unheld(store, it.key) && owner_and_lease(store, it.key) != Some((it.owner, it.lease))
    })
}

/// The lease is part of a holder's identity. Otherwise a restarted process with the same owner
/// would renew its new lease, while the lock expires with the old one.
fn owner_and_lease<'a>(store: &'a Store, key: &[u8]) -> Option<(&'a [u8], Option<LeaseId>)> {
    let owner = store.get_part(key).filter(|_| store.root(key).is_none())?.value;
    Some((owner, store.leases().of_key(&store.locate(key))))
}

/// A hash of a lock with an owner and a lease, by which a node finds the waiter that holds it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Holder(u128);

impl Holder {
    fn new(database: u8, key: &[u8], owner: &[u8], lease: Option<LeaseId>) -> Holder {
        let mut hash = Xxh3::new();
        let numbers = [database.into(), key.len() as u64, lease.unwrap_or_default().0];
        hash.update(numbers.map(u64::to_le_bytes).as_flattened());
        hash.update(key);
        hash.update(owner);
        Holder(hash.digest128())
    }

    /// The holder that an `ACQUIRE` asks to become.
    pub(crate) fn requested(args: Args<'_>, database: u8) -> Option<Holder> {
        parse(args).ok().map(|it| Holder::new(database, it.key, it.owner, it.lease))
    }

    /// The current holder of `key`, if `ACQUIRE` can name it.
    pub fn of(store: &Store, key: &[u8]) -> Option<Holder> {
        let (owner, lease) = owner_and_lease(store, key)?;
        (owner.len() <= limits::LOCK_OWNER_BYTES)
            .then(|| Holder::new(store.scope().database, key, owner, lease))
    }
}
