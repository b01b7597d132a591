//! The `CLIENT` subcommands that inspect or control this node's connections. `cluster_view.rs` runs
//! `CLIENT LIST` and `CLIENT KILL` on several nodes.

use std::collections::BTreeSet;

use bytes::Bytes;
use raftkv_base::limits;
use raftkv_base::types::{ClientId, Instant};
use raftkv_commands::Outcome;
use raftkv_commands::args::{ensure, is};
use raftkv_commands::error::CommandError;
use raftkv_commands::server::clients;
use raftkv_commands::server::clients::{List, ReplyMode};
use raftkv_proto::args::Args;
use raftkv_proto::integer::parse_integer;
use raftkv_proto::proxy::Note;
use raftkv_proto::reply::{Reply, escape_echo};
use raftkv_replica::Replica;

use super::{Handlers, LATER, NodeCall};
use crate::assembly::backend::Backend;
use crate::clients::Client;
use crate::effect::Effect;
use crate::frontend::client_list::{charge_client_scan, client_line, kind_of};
use crate::replies::SILENCE;

pub(crate) const HANDLERS: Handlers = &[
    ("client|info", info),
    ("client|pause", pause),
    ("client|unpause", unpause),
    ("client|reply", set_reply_mode),
];

/// `CLIENT LIST`, in the order of arrival.
pub(crate) fn list(backend: &Backend, now: Instant, list: &List) -> Reply {
    let Backend { clients, subscriptions, replica, .. } = backend;
    charge_client_scan(clients, replica);
    let wanted: BTreeSet<u64> = match list {
        List::Ids(ids) => ids.iter().copied().collect(),
        _ => BTreeSet::new(),
    };
    let is_listed = |(id, client): &(ClientId, &Client)| match list {
        List::All => true,
        List::Kind(kind) => *kind == kind_of(subscriptions, *id),
        List::Ids(_) => wanted.contains(&client.info.id),
    };
    let there = clients.iter_with_ids().filter(|(_, client)| !client.is_cut_off());
    let mut listed: Vec<(ClientId, &Client)> = there.filter(is_listed).collect();
    listed.sort_by_key(|(_, client)| client.info.id);
    let lines = listed.into_iter().map(|it| client_line(clients, subscriptions, it, now, true));
    Reply::Text(Bytes::from(lines.collect::<String>()))
}

fn info(call: &mut NodeCall<'_>, _: Args<'_>) -> Outcome {
    let Backend { clients, subscriptions, .. } = &*call.backend;
    let own = clients.get(call.id).map(|client| (call.id, client));
    // Before 9.12, go-redis rejects this reply if it has the totals.
    let line = own.map(|own| client_line(clients, subscriptions, own, call.now, false));
    Ok(Reply::Text(Bytes::from(line.unwrap_or_default())))
}

/// The value of a filter of `CLIENT KILL` that `Kill` has no field for.
fn filter<'a>(args: Args<'a>, name: &str) -> Option<&'a [u8]> {
    let filters = args.iter().zip(args.iter().skip(1)).step_by(2);
    filters.filter(|(filter, _)| is(filter, name)).last().map(|(_, value)| value)
}

/// Checks the filters of `CLIENT KILL` that its parser leaves to the node.
pub(crate) fn check_filters(replica: &Replica, args: Args<'_>) -> Outcome<()> {
    if let Some(seconds) = filter(args, "maxage") {
        let seconds =
            parse_integer(seconds).ok_or("ERR maxage is not an integer or out of range")?;
        ensure(seconds > 0, "ERR maxage should be greater than 0")?;
    }
    match filter(args, "user").filter(|user| replica.outline().users().get(user).is_none()) {
        Some(user) => Err(CommandError::NoSuchUser(escape_echo(user, limits::ECHO_BYTES)).into()),
        None => Ok(()),
    }
}

/// `CLIENT KILL`: disconnects the matching clients without answering their pending commands, and
/// returns their number. The `caller` gets its reply before it is closed.
pub(crate) fn kill(
    backend: &mut Backend,
    now: Instant,
    caller: Option<ClientId>,
    args: Args<'_>,
    effects: &mut Vec<Effect>,
) -> Result<usize, CommandError> {
    let (kill, user) = (clients::kill(args)?, filter(args, "user"));
    let (address, local) = (kill.address, kill.local_address);
    let (host, name) = (filter(args, "ip"), filter(args, "name"));
    let min_age_s = filter(args, "maxage").and_then(parse_integer).unwrap_or(0);
    let is_shown_as =
        |text: &[u8], address| text == backend.clients.show_address(address).as_bytes();
    let is_selected = |id, client: &Client| {
        (kill.includes_self || Some(id) != caller)
            && !client.is_cut_off()
            // A proxy would take the loss of its probes for the failure of this node.
            && (client.profile.last_command != "proxy|status" || kill.id.is_some() || address.is_some())
            && now.since(client.profile.since).as_secs() >= min_age_s as u64
            && user.is_none_or(|user| user == client.user().as_bytes())
            && name.is_none_or(|name| name == client.settings.name.as_bytes())
            && host.is_none_or(|host| host == client.info.address.ip().to_string().as_bytes())
            && kill.kind.is_none_or(|kind| kind == kind_of(&backend.subscriptions, id))
            && address.is_none_or(|text| is_shown_as(text, client.info.address))
            && local.is_none_or(|text| is_shown_as(text, client.info.local_address))
    };
    // Avoid a scan: thousands of clients may be killed by ID, one command each.
    let selected = match kill.id {
        Some(number) => {
            let is_meant = |id: &_| backend.clients.get(*id).is_some_and(|it| is_selected(*id, it));
            Vec::from_iter(backend.clients.find_by_number(number).filter(is_meant))
        }
        None => {
            charge_client_scan(&backend.clients, &backend.replica);
            backend.clients.select(is_selected)
        }
    };
    for id in &selected {
        backend.clients.notify_proxy(*id, Note::Killed, effects);
        match Some(*id) == caller {
            true => backend.clients.close(*id, effects),
            false => backend.clients.cut_off(*id, effects),
        }
    }
    Ok(selected.len())
}

fn pause(call: &mut NodeCall<'_>, args: Args<'_>) -> Outcome {
    let clients::Pause { ms, mode, covers_cluster } = clients::pause(args)?;
    if covers_cluster && call.backend.replica.logged_command_set().pauses_cluster() {
        let origin = call.slot()?;
        call.backend.submit_admin(call.now, origin, args, call.effects);
        call.waits.pause.cause = ("CLIENT PAUSE", call.backend.clients.sender(call.id));
        return LATER;
    }
    if covers_cluster && call.backend.replica.raft().membership().members().len() > 1 {
        return Err("ERR pausing the cluster needs command set 10; run `rkv-cli raft finalize`, or add NODE SELF on each node".into());
    }
    if call.waits.pause.begin(&mut call.waits.timers, call.now, ms, mode) {
        call.waits.pause.cause = ("CLIENT PAUSE", call.backend.clients.sender(call.id));
    }
    Ok(Reply::OK)
}

/// This node may not have applied the cluster's pause yet, so it asks the leader whenever it has one.
fn unpause(call: &mut NodeCall<'_>, args: Args<'_>) -> Outcome {
    call.waits.pause.end(&mut call.waits.timers, &mut call.backend.clients, &call.backend.replica);
    let asks_leader = call.waits.pause.covers_cluster(call.now)
        || call.backend.replica.logged_command_set().pauses_cluster()
            && (call.origin.is_some()
                || call.backend.replica.raft().membership().members().len() > 1)
            && call.backend.check_following().is_ok();
    if !asks_leader {
        return Ok(Reply::OK);
    }
    let origin = call.slot()?;
    call.backend.submit_admin(call.now, origin, args, call.effects);
    LATER
}

fn set_reply_mode(call: &mut NodeCall<'_>, args: Args<'_>) -> Outcome {
    let (client, mode) = (call.client(), clients::reply_mode(args)?);
    match mode {
        ReplyMode::On => client.enable_replies(),
        ReplyMode::Off => client.is_silent = true,
        ReplyMode::Skip => client.skips_next = !client.is_silent,
    }
    Ok(if mode == ReplyMode::On { Reply::OK } else { SILENCE })
}
