//! The `PROXY` commands that need no log: a node's status, and the start of a proxied connection.

use raftkv_base::limits;
use raftkv_base::types::Revision;
use raftkv_commands::Outcome;
use raftkv_commands::error::CommandError;
use raftkv_commands::server::connection::ReadMode;
use raftkv_kv::commands::server::connection::default_read_mode;
use raftkv_proto::args::Args;
use raftkv_proto::integer::parse_integer;
use raftkv_proto::proxy::{CHECKED_LINKS, Cursor, LinkState};
use raftkv_proto::reply::Reply;
use raftkv_proto::unready::DRAINING;

use super::{Handlers, NodeCall};
use crate::assembly::backend::Backend;
use crate::assembly::backend::readiness::NotReady;
use crate::clients::Source;
use crate::clients::transaction::CarriedWatch;
use crate::frontend::access;
use crate::replies::not_executed;
use crate::subscriptions::Resumption;

pub(crate) const HANDLERS: Handlers = &[
    ("proxy|status", status),
    ("proxy|check", check),
    ("proxy|attach", attach),
    ("proxy|remote", mark_remote),
    ("proxy|rewatch", rewatch),
    ("proxy|resume", resume),
    ("proxy|waited", shorten_wait),
    ("proxy|queued", keep_place),
];

fn is_set(args: Args<'_>, position: usize) -> bool {
    args.get(position) == Some(b"1")
}

/// As for `/readyz`, a node that is only short of memory or disk space is ready. A proxy never
/// uses a contradicted node, and uses a draining one last, so those reasons come first and last.
fn status(call: &mut NodeCall<'_>, args: Args<'_>) -> Outcome {
    call.backend.subscriptions.keep_history_for(call.id, is_set(args, 2));
    let (backend, client) = (&*call.backend, call.backend.clients.get(call.id));
    let is_remote = client.is_some_and(|it| access::needs_password(&backend.config, it));
    let verdict = match backend.readiness(call.now, call.data.gateway.id().is_some()) {
        Ok(()) | Err(NotReady::Full(_)) => backend.check_logins(is_remote),
        Err(_) if backend.replica.raft().is_contradicted() => Err(NotReady::Contradicted),
        Err(why) => Err(why),
    };
    let state = match verdict.map_err(NotReady::reply) {
        Err(Reply::Error(why)) => Reply::bulk(why.as_bytes()),
        _ if backend.is_draining() => Reply::Word(DRAINING),
        _ => Reply::Word("ready"),
    };
    let may_list = call.may_run(b"raft|nodes", args);
    let members = backend.shown_members().iter().filter(|_| may_list);
    let members = members.map(|member| {
        let fields = [Reply::Integer(member.id.0 as i64), Reply::bulk(member.client.as_bytes())];
        // A third field marks a permanent learner.
        let mark = (member.is_learner() && !member.promote).then_some(Reply::Integer(1));
        Reply::Array(fields.into_iter().chain(mark).collect())
    });
    let reads_by_lease = default_read_mode(&backend.config) == ReadMode::Lease;
    let needs_login = !backend.auth.is_open(&backend.config, backend.replica.outline().users());
    let parts = [
        state,
        Reply::Integer(backend.replica.raft().is_leader().into()),
        Reply::Integer(backend.lineage().0.cast_signed()),
        Reply::Array(members.collect()),
    ];
    let unfenced_from = backend.replica.outline().unfenced_from().unwrap_or_default();
    let landmarks = backend.subscriptions.landmarks().map(|it| [it.index, it.time]);
    let numbers = [reads_by_lease.into(), needs_login.into(), unfenced_from.0];
    let numbers = numbers.iter().chain(landmarks.as_flattened());
    let numbers = numbers.map(|number| Reply::Integer(number.cast_signed()));
    let introduction = backend.lineage().is_restored().then(|| {
        let mut bytes = Vec::new();
        backend.introduction().encode(&mut bytes);
        Reply::bulk(&bytes)
    });
    Ok(Reply::Array(parts.into_iter().chain(numbers).chain(introduction).collect()))
}

fn check(call: &mut NodeCall<'_>, args: Args<'_>) -> Outcome {
    let names = match args.get(2).unwrap_or_default().as_chunks() {
        (names, []) if names.len() <= CHECKED_LINKS => names,
        _ => return Err(CommandError::Syntax.into()),
    };
    let mut states = Vec::with_capacity(names.len() * LinkState::BYTES);
    names.iter().for_each(|name| call.backend.clients.link_state(name).encode(&mut states));
    Ok(Reply::bulk(&states))
}

fn attach(call: &mut NodeCall<'_>, args: Args<'_>) -> Outcome {
    if let Some(name) = args.get(2) {
        let name = name.try_into().ok().filter(|_| args.len() == 3).ok_or(CommandError::Syntax)?;
        call.backend.clients.name_link(call.id, name);
    }
    call.client().is_proxied = true;
    Ok(Reply::Integer(call.backend.lineage().0.cast_signed()))
}

/// The proxy's address and certificate must not admit a client that is on another host.
fn mark_remote(call: &mut NodeCall<'_>, _: Args<'_>) -> Outcome {
    (call.client().source, call.client().certificate) = (Source::RemoteByProxy, None);
    if call.client().credentials.as_ref().is_some_and(|it| it.is_certificate()) {
        access::reset_login(call.backend, call.id);
    }
    Ok(Reply::OK)
}

/// The `WATCH` that follows checks the client's permissions, and uses these revisions.
fn rewatch(call: &mut NodeCall<'_>, args: Args<'_>) -> Outcome {
    let revision = |bytes: &[u8; 8]| Revision(u64::from_le_bytes(*bytes));
    let (start, keys) = match args.get(2).unwrap_or_default().as_chunks() {
        ([start, keys @ ..], []) if keys.len() <= limits::LOCAL_COMMAND_ARGS => (start, keys),
        _ => return Err(CommandError::Syntax.into()),
    };
    let start = revision(start);
    if keys.iter().any(|key| revision(key) > start) {
        return Err(CommandError::Syntax.into());
    }
    if start > call.backend.replica.outline().committed_revision() {
        return Ok(not_executed("this node is behind the client's WATCH"));
    }
    let carried = CarriedWatch { start, keys: keys.iter().map(revision).collect() };
    call.backend.clients.take_carried_watch(call.id);
    call.backend.clients.reserve_block(carried.bytes())?;
    call.client().block.carried = Some(Box::new(carried));
    Ok(Reply::OK)
}

fn milliseconds(args: Args<'_>) -> Result<u64, CommandError> {
    let ms = args.get(2).and_then(parse_integer).and_then(|it| u64::try_from(it).ok());
    ms.ok_or(CommandError::NotAnInteger)
}

fn shorten_wait(call: &mut NodeCall<'_>, args: Args<'_>) -> Outcome {
    call.client().waited_ms = milliseconds(args)?;
    Ok(Reply::OK)
}

fn keep_place(call: &mut NodeCall<'_>, args: Args<'_>) -> Outcome {
    call.client().queued_ms = milliseconds(args)?;
    Ok(Reply::OK)
}

/// The proxy has repeated the connection's subscriptions, and this moves their start back.
fn resume(call: &mut NodeCall<'_>, args: Args<'_>) -> Outcome {
    call.backend.check_following()?;
    let operands: Vec<_> = args.iter().skip(3).collect();
    let cursor = |bytes: &[u8]| Cursor::decode(bytes).ok_or(CommandError::Syntax);
    let (newer, []) = operands[2..].as_chunks() else { return Err(CommandError::Syntax.into()) };
    let newer = newer.iter().map(|[command, name, start]| Ok(((*command, *name), cursor(start)?)));
    let resumption = Resumption {
        cursors: [cursor(operands[0])?, cursor(operands[1])?],
        newer: newer.collect::<Result<_, CommandError>>()?,
        is_current: call.routing.barrier.is_some(),
    };
    // After the barrier, this covers every write that the client has had acknowledged. `WAIT`
    // counts the replicas that have it. A stale reader skips the barrier during a long replay.
    let replica = &call.backend.replica;
    let applied = match call.backend.is_replay_long() {
        true => replica.raft().log().last_index().max(replica.raft().leader_commit()),
        false => replica.last_applied(),
    };
    let client = call.client();
    client.last_write = applied;
    client.block.has_changed |= is_set(args, 2);
    let Backend { subscriptions, replica, .. } = &mut *call.backend;
    Ok(subscriptions.resume(replica, call.id, &resumption).err().unwrap_or(Reply::OK))
}
