//! `ACQUIRE`: a `SET NX` that waits, and returns a fencing token.
//!
//! The lock is an ordinary string key, and its revision is the token. Only this handler, which runs
//! in the log, decides who holds it. Waiting and fairness are local to the nodes, as for `BLPOP`.

use xxhash_rust::xxh3::Xxh3;

use super::expiry::{Lifetime, Unit};
use super::lease::lease_id;
use crate::kv::commands::collections::syntax::timeout_ms;
use crate::kv::dispatch::Wait;
use crate::kv::dispatch::prelude::*;
use crate::kv::state::store::Store;
use crate::limits;
use crate::types::LeaseId;

pub(in crate::kv) const COMMANDS: &[Spec] = &[Spec::new("acquire", -4, Write(293, SET_8, acquire))
    .group(Group::String)
    .with(&[Flags::DENYOOM])
    .keys(Keys::UPDATES)
    .marked(Trait::ParsesFirst)
    // After a pipelined release, its client must not be taken for the holder.
    .marked(Trait::AwaitsEarlier)
    .notifies_expire()
    .blocks(wait)
    .needs(|store, args| if is_held_by_another(store, args) { Need::Nothing } else { Need::Lock })
    .permissions(permissions)
    .databases(|store, args| {
        Vec::from_iter(keys_of_lease(store, args).map(|(database, _)| database))
    })
    .implied(|args| {
        let Acquire { lease, ttl, .. } = parse(args).ok()?;
        lease.map(|_| if ttl.is_some() { "lease|grant" } else { "lease|keepalive" })
    })
    .doc(
        "key owner timeout [PX milliseconds] [LEASE lease]",
        "Wait for a lock in order of arrival, and return its fencing token",
        "The fencing token, which is the key's revision, or nil after `timeout` seconds. A timeout \
         of 0 waits without limit.",
    )
    .since("0.7.0")
    .errors(
        "`ERR a lock needs PX or LEASE`, `ERR the owner must have 1 to 1024 bytes`, `NOLEASE no \
         such lease`",
    )
    .differs(
        "Not in Redis. It sets `key` to `owner` once the key does not exist. With `PX` alone, the \
         key has that time to live. With `LEASE`, the key is attached to that lease, which is \
         renewed; `PX` then creates the lease if it does not exist. If the key already has this \
         owner and this lease, the reply is its revision, so each client needs a unique owner. \
         A user who may run `SET` and `GETREV` may run it too, unless a rule denies it.",
    )];

struct Acquire<'a> {
    key: &'a [u8],
    owner: &'a [u8],
    ttl: Option<Lifetime>,
    lease: Option<LeaseId>,
}

fn parse(args: Args<'_>) -> Outcome<Acquire<'_>> {
    parse_operands(&args.iter().skip(1).collect::<Vec<_>>())
}

fn parse_operands<'a>(operands: &[&'a [u8]]) -> Outcome<Acquire<'a>> {
    let [key, owner, timeout, ref options @ ..] = *operands else { return Err(SYNTAX) };
    timeout_ms(timeout)?;
    let is_valid = (1..=limits::LOCK_OWNER_BYTES).contains(&owner.len());
    ensure(is_valid, "ERR the owner must have 1 to 1024 bytes")?;
    let mut parsed = Acquire { key, owner, ttl: None, lease: None };
    for option in options.chunks(2) {
        match *option {
            [name, ms] if is(name, "px") && parsed.ttl.is_none() => {
                parsed.ttl = Some(Lifetime::relative(ms, Unit::Milliseconds, "acquire")?)
            }
            [name, id] if is(name, "lease") && parsed.lease.is_none() => {
                parsed.lease = Some(lease_id(Some(id))?)
            }
            _ => return Err(SYNTAX),
        }
    }
    ensure(!options.is_empty(), "ERR a lock needs PX or LEASE")?;
    Ok(parsed)
}

fn wait(operands: ArgSlice<'_>) -> Option<Wait<'_>> {
    parse_operands(operands).ok()?;
    Some(Wait {
        keys: &operands[..1],
        timeout_ms: timeout_ms(operands[2]).ok()?,
        only_misses: true,
    })
}

fn acquire(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let Acquire { key, owner, ttl, lease } = parse_operands(&call.operands(args)?)?;
    call.require_store()?;
    let store = call.store_mut();
    let deadline = ttl.map(|ttl| ttl.deadline(store, "acquire")).transpose()?;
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
        lease.inspect(|id| store.attach(key, *id));
    }
    Ok(Reply::Integer(store.revision_of(key).signed()))
}

/// The keys that the command renews, with their databases.
fn keys_of_lease<'a>(store: &'a Store, args: Args<'_>) -> impl Iterator<Item = (u8, &'a [u8])> {
    let lease = parse(args).ok().and_then(|it| store.leases().get(it.lease?, store.clock()));
    lease.into_iter().flat_map(|lease| &lease.keys).map(|key| store.split(key))
}

fn permissions(store: &Store, args: Args<'_>, visit: &mut dyn FnMut(Target<'_>, Access)) {
    visit(Target::Key(args.get(1).unwrap_or_default()), Access::ReadWrite);
    keys_of_lease(store, args).for_each(|(_, key)| visit(Target::Key(key), Access::Write));
}

/// Whether no client holds the lock `key`. If the key has another type, an attempt gets an error.
pub fn is_unheld(store: &Store, key: &[u8]) -> bool {
    store.look_up_root(key) != Some(None)
}

/// Whether this `ACQUIRE` would have to wait.
pub fn is_held_by_another(store: &Store, args: Args<'_>) -> bool {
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
    pub fn requested(args: Args<'_>, database: u8) -> Option<Holder> {
        parse(args).ok().map(|it| Holder::new(database, it.key, it.owner, it.lease))
    }

    /// The current holder of `key`, if `ACQUIRE` can name it.
    pub fn of(store: &Store, key: &[u8]) -> Option<Holder> {
        let (owner, lease) = owner_and_lease(store, key)?;
        (owner.len() <= limits::LOCK_OWNER_BYTES)
            .then(|| Holder::new(store.scope().database, key, owner, lease))
    }
}
