//! LEASE and its subcommands, with etcd's semantics.
//!
//! `SET key value LEASE id` attaches a key; writing another value without LEASE detaches it. All
//! attached keys expire atomically with the lease. The lease table is in `state/leases.rs`.

use super::expiry::{Lifetime, Unit};
use crate::kv::commands::call::{self, Call, Outcome, Words};
use crate::kv::commands::{
    Command, ConnectionCommand, Flags, Group, Handler, Keys, ROW, ReadContext, Spec, WriteContext,
    commands_of, manual,
};
use crate::kv::error::CommandError;
use crate::limits;
use crate::proto::args::Args;
use crate::proto::integer::parse_integer;
use crate::proto::reply::Reply;
use crate::types::LeaseId;

const LEASE: Command = Command { group: Group::Generic, since: "0.1.0", ..ROW };

const CHANGES: Flags = Flags::WRITE.and(Flags::FAST);

pub(in crate::kv) const COMMANDS: &[Spec] = &[Command {
    name: "lease",
    arity: -2,
    summary: "A container for lease commands",
    complexity: "Depends on subcommand.",
    subcommands: commands_of!(SUBCOMMANDS),
    ..LEASE
}
.spec()
.subcommands(SUBCOMMANDS)];

const SUBCOMMANDS: &[Spec] = &[
    Command {
        name: "lease|grant",
        code: 95,
        arity: -3,
        flags: CHANGES.and(Flags::DENYOOM),
        complexity: "O(log N) where N is the number of leases.",
        summary: "Create a lease and return its ID",
        usage: "milliseconds [lease]",
        handler: Handler::Write { check: |args| parse_grant(args).map(drop), apply: grant },
        ..LEASE
    }
    .replies("The lease ID: the one requested, or a new one.")
    .errors(
        "`ERR invalid expire time in 'lease|grant' command`, `ERR this lease ID is already in \
         use`, `ERR too many leases (at most 65536)`",
    )
    .differs(
        "Not in Redis. The lease expires by the cluster clock, and all its keys expire with it \
         atomically. It is extended by the time in which the cluster could not accept a keepalive.",
    ),
    Command {
        name: "lease|keepalive",
        code: 96,
        arity: 3,
        flags: CHANGES,
        complexity: "O(log N) where N is the number of leases.",
        summary: "Renew a lease for its full duration",
        usage: "lease",
        handler: Handler::Write { check: |args| parse_id(args).map(drop), apply: keep_alive },
        ..LEASE
    }
    .replies("The new time to live in milliseconds.")
    .errors(manual::NO_LEASE)
    .differs(manual::NOT_IN_REDIS),
    Command {
        name: "lease|revoke",
        code: 97,
        arity: 3,
        flags: Flags::WRITE,
        complexity: "O(N log M) where N is the number of attached keys and M the total number of \
                     keys.",
        summary: "Revoke a lease and delete its keys",
        usage: "lease",
        handler: Handler::Write { check: |args| parse_id(args).map(drop), apply: revoke },
        ..LEASE
    }
    .replies("The number of keys deleted.")
    .errors(manual::NO_LEASE)
    .differs(manual::NOT_IN_REDIS),
    Command {
        name: "lease|ttl",
        code: 98,
        arity: -3,
        flags: Flags::READONLY.and(Flags::FAST),
        complexity: "O(N) with KEYS, where N is the number of attached keys.",
        summary: "Get a lease's remaining time, granted duration and keys",
        usage: "lease [KEYS]",
        handler: Handler::Read { check: |args| parse_ttl(args).map(drop), run: ttl },
        ..LEASE
    }
    .replies(
        "An array: milliseconds remaining, milliseconds granted and, with KEYS, a sorted array of \
         the attached keys.",
    )
    .errors(manual::NO_LEASE)
    .differs(
        "Not in Redis. A lease does not set a key's own time to live: TTL returns -1 unless EXPIRE \
         set one. A key with both expires at the earlier deadline.",
    ),
    Command {
        name: "lease|list",
        code: 99,
        arity: 2,
        flags: Flags::READONLY,
        complexity: "O(N) where N is the number of leases.",
        summary: "List all lease IDs",
        handler: Handler::Read { check: |_| Ok(()), run: list },
        ..LEASE
    }
    .replies("A sorted array of lease IDs.")
    .differs(manual::NOT_IN_REDIS),
    call::grow("lease|attach", 118, 4, attach)
        .keys(Keys { first: 3, last: 3, ..Keys::one(&["RW", "update"]) })
        .group(Group::Generic)
        .complexity("O(log N) where N is the number of attached keys.")
        .doc(
            "lease key",
            "Attach a key of any type to a lease",
            "1, or 0 if the key does not exist.",
        )
        .errors(manual::NO_LEASE)
        .differs("Not in Redis. A collection stays attached until it is deleted or replaced."),
    Command {
        name: "lease|help",
        arity: 2,
        flags: Flags::LOADING.and(Flags::STALE),
        summary: "Show helpful text about the different subcommands",
        handler: Handler::Connection { check: |_| Ok(()), command: ConnectionCommand::Help },
        ..LEASE
    }
    .replies("An array of lines.")
    .differs(manual::NOT_IN_REDIS),
];

/// Reads a lease's number: 1 and up.
pub(in crate::kv) fn lease_id(word: Option<&[u8]>) -> Result<LeaseId, CommandError> {
    let number = word.and_then(parse_integer).and_then(|id| u64::try_from(id).ok());
    number.filter(|id| *id > 0).map(LeaseId).ok_or(CommandError::NotAnInteger)
}

fn parse_id(args: Args<'_>) -> Result<LeaseId, CommandError> {
    lease_id(args.get(2))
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

fn grant(context: &mut WriteContext<'_>, args: Args<'_>) -> Result<Reply, CommandError> {
    let (lifetime, ttl_ms, id) = parse_grant(args)?;
    let deadline = lifetime.deadline(context.store, "lease|grant")?;
    context.store.grant_lease(id, ttl_ms, deadline).map(number)
}

fn attach(call: &mut Call<'_, '_>, args: Words<'_>) -> Outcome {
    let (store, lease, key) = (call.store_mut(), lease_id(Some(args[1]))?, args[2]);
    store.may_attach(key, lease)?;
    store.attach(key, lease);
    Ok(Reply::Integer(store.contains(key).into()))
}

fn keep_alive(context: &mut WriteContext<'_>, args: Args<'_>) -> Result<Reply, CommandError> {
    context.store.keep_lease_alive(parse_id(args)?).map(milliseconds)
}

fn revoke(context: &mut WriteContext<'_>, args: Args<'_>) -> Result<Reply, CommandError> {
    context.store.revoke_lease(parse_id(args)?).map(Reply::count)
}

/// The lease, and whether its keys are asked for.
fn parse_ttl(args: Args<'_>) -> Result<(LeaseId, bool), CommandError> {
    let id = parse_id(args)?;
    match (args.len(), args.get(3)) {
        (3, _) => Ok((id, false)),
        (4, Some(word)) if word.eq_ignore_ascii_case(b"keys") => Ok((id, true)),
        _ => Err(CommandError::Syntax),
    }
}

fn ttl(context: &ReadContext<'_>, args: Args<'_>) -> Result<Reply, CommandError> {
    let (id, with_keys) = parse_ttl(args)?;
    let store = context.store;
    let lease = store.leases().get(id, store.clock()).ok_or(CommandError::NoLease)?;
    let left_ms = lease.deadline.0.saturating_sub(context.now.0).min(lease.ttl_ms);
    let mut replies = vec![milliseconds(left_ms), milliseconds(lease.ttl_ms)];
    if with_keys {
        // One may be dead by its own deadline.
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

fn list(context: &ReadContext<'_>, _: Args<'_>) -> Result<Reply, CommandError> {
    let store = context.store;
    let ids: Vec<Reply> = store.leases().ids(store.clock()).map(number).collect();
    store.work().add(ids.len() * limits::LOOKUP_WORK);
    Ok(Reply::Array(ids))
}

fn number(id: LeaseId) -> Reply {
    milliseconds(id.0)
}

fn milliseconds(ms: u64) -> Reply {
    Reply::Integer(i64::try_from(ms).expect("numbers and times of leases are read as an i64"))
}
