//! LEASE and its subcommands, with etcd's semantics.
//!
//! `SET key value LEASE id` attaches a key; writing another value without LEASE detaches it. All
//! attached keys expire atomically with the lease. The lease table is in `state/leases.rs`.

use super::expiry::{Lifetime, Unit};
use crate::kv::dispatch::prelude::*;
use crate::kv::state::store::Store;
use crate::limits;
use crate::proto::integer::parse_integer;
use crate::types::LeaseId;

pub(in crate::kv) const COMMANDS: &[Spec] = &[Spec::new("lease", -2, Container)
    .subcommands(SUBCOMMANDS)
    .doc("", "A container for lease commands", "")
    .since("0.1.0")];

const SUBCOMMANDS: &[Spec] = &[
    Spec::new("lease|grant", -3, Write(95, SET_1, grant))
        .marked(Trait::Allocates)
        .check(|args| parse_grant(args).map(drop))
        .with(&[Flags::DENYOOM, Flags::FAST])
        .needs(|_, _| Need::Lock)
        .doc(
            "milliseconds [lease]",
            "Create a lease and return its ID",
            "The lease ID: the one requested, or a new one.",
        )
        .complexity("O(log N) where N is the number of leases.")
        .since("0.1.0")
        .errors(
            "`ERR invalid expire time in 'lease|grant' command`, `ERR this lease ID is already in \
             use`, `ERR too many leases (at most 65536)`",
        )
        .differs(
            "Not in Redis. The lease expires by the cluster clock, and all its keys expire with it \
             atomically. It is extended by the time in which the cluster could not accept a \
             keepalive.",
        ),
    Spec::new("lease|keepalive", 3, Write(96, SET_1, keep_alive))
        .check(|args| parse_id(args).map(drop))
        .with(&[Flags::FAST])
        .databases(databases_of_keys)
        .permissions(|store, args, visit| visit_keys(store, args, Access::Write, visit))
        .doc(
            "lease",
            "Renew a lease for its full duration",
            "The new time to live in milliseconds.",
        )
        .complexity("O(log N) where N is the number of leases.")
        .errors(help::NO_LEASE)
        .own(),
    Spec::new("lease|revoke", 3, Write(97, SET_1, revoke))
        .check(|args| parse_id(args).map(drop))
        .databases(databases_of_keys)
        .permissions(|store, args, visit| visit_keys(store, args, Access::Write, visit))
        .doc("lease", "Revoke a lease and delete its keys", "The number of keys deleted.")
        .complexity(
            "O(N log M) where N is the number of attached keys and M the total number of keys.",
        )
        .errors(help::NO_LEASE)
        .own(),
    Spec::new("lease|ttl", -3, Read(98, SET_1, ttl))
        .check(|args| parse_ttl(args).map(drop))
        .with(&[Flags::FAST])
        .databases(databases_of_keys)
        .permissions(|store, args, visit| visit_keys(store, args, Access::Read, visit))
        .doc(
            "lease [KEYS]",
            "Get a lease's remaining time, granted duration and keys",
            "An array: milliseconds remaining, milliseconds granted and, with KEYS, a sorted array \
             of the attached keys.",
        )
        .complexity("O(N) with KEYS, where N is the number of attached keys.")
        .since("0.1.0")
        .errors(help::NO_LEASE)
        .differs(
            "Not in Redis. A lease does not set a key's own time to live: TTL returns -1 unless \
             EXPIRE set one. A key with both expires at the earlier deadline.",
        ),
    Spec::new("lease|list", 2, Read(99, SET_1, list))
        .doc("", "List all lease IDs", "A sorted array of lease IDs.")
        .complexity("O(N) where N is the number of leases.")
        .own(),
    Spec::new("lease|attach", 4, Write(118, SET_3, attach))
        .with(&[Flags::DENYOOM])
        .keys(Keys { first: 3, last: 3, ..Keys::one(&["RW", "update"]) })
        .databases(databases_of_keys)
        .permissions(attach_permissions)
        .marked(Trait::ParsesFirst)
        .doc(
            "lease key",
            "Attach a key of any type to a lease",
            "1, or 0 if the key does not exist.",
        )
        .complexity("O(log N) where N is the number of attached keys.")
        .errors(help::NO_LEASE)
        .differs("Not in Redis. A collection stays attached until it is deleted or replaced.")
        .since("0.2.0"),
    Spec::new("lease|help", 2, Local(list_subcommands))
        .with(&[Flags::LOADING, Flags::STALE])
        .doc("", "Show helpful text about the different subcommands", "An array of lines.")
        .own(),
];

/// Parses a lease ID, which must be positive.
pub(in crate::kv) fn lease_id(word: Option<&[u8]>) -> Result<LeaseId, CommandError> {
    let number = word.and_then(parse_integer).and_then(|id| u64::try_from(id).ok());
    number.filter(|id| *id > 0).map(LeaseId).ok_or(CommandError::NotAnInteger)
}

fn parse_id(args: Args<'_>) -> Result<LeaseId, CommandError> {
    lease_id(args.get(2))
}

/// Using a lease needs a permission on each of its keys.
fn visit_keys(
    store: &Store,
    args: Args<'_>,
    access: Access,
    visit: &mut dyn FnMut(Target<'_>, Access),
) {
    let lease = parse_id(args).ok().and_then(|id| store.leases().get(id, store.clock()));
    for key in lease.iter().flat_map(|lease| &lease.keys) {
        visit(Target::Key(store.split(key).1), access);
    }
}

fn databases_of_keys(store: &Store, args: Args<'_>) -> Vec<u8> {
    let lease = parse_id(args).ok().and_then(|id| store.leases().get(id, store.clock()));
    lease.iter().flat_map(|lease| &lease.keys).map(|key| store.split(key).0).collect()
}

fn attach_permissions(store: &Store, args: Args<'_>, visit: &mut dyn FnMut(Target<'_>, Access)) {
    visit(Target::Key(args.get(3).unwrap_or_default()), Access::Write);
    visit_keys(store, args, Access::Write, visit);
}

fn parse_grant(args: Args<'_>) -> Result<(Lifetime, u64, Option<LeaseId>), CommandError> {
    let text = args.get(2).unwrap_or_default();
    let lifetime = Lifetime::relative(text, Unit::Milliseconds, "lease|grant")?;
    let ttl_ms = parse_integer(text).and_then(|ms| u64::try_from(ms).ok());
    let ttl_ms = ttl_ms.ok_or(CommandError::NotAnInteger)?;
    match args.len() {
        3 => Ok((lifetime, ttl_ms, None)),
        4 => Ok((lifetime, ttl_ms, Some(lease_id(args.get(3))?))),
        _ => Err(CommandError::Syntax),
    }
}

fn grant(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let store = call.store_mut();
    let (lifetime, ttl_ms, id) = parse_grant(args)?;
    let deadline = lifetime.deadline(store, "lease|grant")?;
    Ok(number(store.grant_lease(id, ttl_ms, deadline)?))
}

fn attach(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    let (lease, key) = (lease_id(Some(args[1]))?, args[2]);
    call.require_store()?;
    let store = call.store_mut();
    store.may_attach(key, lease)?;
    store.attach(key, lease);
    Ok(Reply::Integer(store.contains(key).into()))
}

fn keep_alive(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    Ok(milliseconds(call.store_mut().keep_lease_alive(parse_id(args)?)?))
}

fn revoke(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    Ok(Reply::count(call.store_mut().revoke_lease(parse_id(args)?)?))
}

/// Returns the lease ID and whether KEYS was given.
fn parse_ttl(args: Args<'_>) -> Result<(LeaseId, bool), CommandError> {
    let id = parse_id(args)?;
    match (args.len(), args.get(3)) {
        (3, _) => Ok((id, false)),
        (4, Some(word)) if word.eq_ignore_ascii_case(b"keys") => Ok((id, true)),
        _ => Err(CommandError::Syntax),
    }
}

fn ttl(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let (id, with_keys) = parse_ttl(args)?;
    let store = call.store();
    let lease = store.leases().get(id, store.clock()).ok_or(CommandError::NoLease)?;
    let left_ms = lease.deadline.0.saturating_sub(call.now().0).min(lease.ttl_ms);
    let mut replies = vec![milliseconds(left_ms), milliseconds(lease.ttl_ms)];
    if with_keys {
        // An attached key may have expired by its own deadline.
        let living = lease
            .keys
            .iter()
            .filter_map(|key| store.name_of(key))
            .filter(|key| store.contains(key));
        let living = living.inspect(|key| store.work().add(key.len()));
        replies.push(Reply::Array(living.map(Reply::bulk).collect()));
    }
    Ok(Reply::Array(replies))
}

fn list(call: &mut Call<'_>, _: Args<'_>) -> Outcome {
    let store = call.store();
    let ids: Vec<Reply> = store.leases().ids(store.clock()).map(number).collect();
    store.work().add(ids.len() * limits::LOOKUP_WORK);
    Ok(Reply::Array(ids))
}

fn number(id: LeaseId) -> Reply {
    milliseconds(id.0)
}

fn milliseconds(ms: u64) -> Reply {
    Reply::Integer(i64::try_from(ms).expect("lease IDs and durations fit in an i64"))
}
