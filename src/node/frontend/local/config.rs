//! The `CONFIG` subcommands that change this node. Changes last until it exits, unless the
//! cluster stores them.

use raftkv_base::limits;
use raftkv_commands::error::CommandError;
use raftkv_commands::logged::Owned;
use raftkv_commands::server::config::{KEYSPACE_EVENTS, STORE_EVENTS, sets_keyspace_events};
use raftkv_commands::{Outcome, TABLE};
use raftkv_config::settings::Changes;
use raftkv_config::{Settings, settings};
use raftkv_proto::args::Args;
use raftkv_proto::notify::NotifyFlags;
use raftkv_proto::reply::{Reply, escape_echo};

use super::{Handlers, LATER, NodeCall, ProcessControl, acl};
use crate::assembly::backend::Backend;
use crate::effect::Effect;
use crate::frontend::access;
use crate::replies::not_executed;

pub(crate) const HANDLERS: Handlers =
    &[("config|set", set), ("config|resetstat", reset_statistics), ("config|reload", begin_reload)];

/// Sets all parameters or none. `requirepass` is a change of the default user, and is replicated.
fn set(call: &mut NodeCall<'_>, args: Args<'_>) -> Outcome {
    let spec = TABLE.named(args)?;
    if spec.is_user_change(args) {
        return acl::change_users(call, args);
    }
    let backend = &mut *call.backend;
    let mut changed = with_parameters(&backend.config, call.process.most_clients, args)?;
    let names_events = sets_keyspace_events(spec, args);
    let events = changed.client.notify_keyspace_events;
    if names_events {
        if call.origin.is_none() {
            return Err(format!("ERR {KEYSPACE_EVENTS} applies to the whole cluster, so set it outside a transaction").into());
        }
        let is_current = call.routing.barrier.is_some()
            && !backend.is_out_of_service()
            && backend.check_following().is_ok();
        if !is_current {
            return Ok(not_executed("this node is unavailable"));
        }
        changed.client.notify_keyspace_events = backend.config.client.notify_keyspace_events;
    }
    backend.telemetry.configure(&changed);
    backend.config = changed;
    backend.update_memory_limit();
    backend.check_health_soon();
    if names_events { store_events(call, events) } else { Ok(Reply::OK) }
}

/// Logs a new `notify-keyspace-events`.
fn store_events(call: &mut NodeCall<'_>, events: NotifyFlags) -> Outcome {
    let origin = call.slot()?;
    let replaced = call.backend.replica.outline().keyspace_events().0.to_string();
    let words = ["CONFIG", "SET", KEYSPACE_EVENTS, &events.to_string(), &replaced];
    let command = Owned::new(&STORE_EVENTS, words);
    call.client().writing += 1;
    // Nodes adopt the setting between entries, so it gets a batch of its own.
    call.data.gateway.end_batch();
    let logged = (command.spec, command.args());
    call.data.push_scoped(call.backend, call.now, origin, logged, command.spec);
    call.data.gateway.end_batch();
    LATER
}

fn with_parameters(
    config: &Settings,
    most_clients: usize,
    args: Args<'_>,
) -> Result<Settings, CommandError> {
    let parameters = settings::parameters();
    let mut changed = config.clone();
    let mut seen = Vec::new();
    let mut rest = args.iter().skip(2);
    while let (Some(name), Some(value)) = (rest.next(), rest.next()) {
        let found =
            parameters.iter().find(|known| name.eq_ignore_ascii_case(known.name.as_bytes()));
        let Some(parameter) = found else {
            return Err(CommandError::UnknownParameter(escape_echo(name, limits::ECHO_BYTES)));
        };
        let invalid = |why| CommandError::Parameter(parameter.name.to_owned(), why);
        if seen.contains(&parameter.name) {
            return Err(invalid("duplicate parameter"));
        }
        seen.push(parameter.name);
        parameter.assign(&mut changed, value).map_err(invalid)?;
        if changed.limits.max_clients > most_clients {
            return Err(CommandError::TooManyClients(most_clients));
        }
    }
    Ok(changed)
}

fn reset_statistics(call: &mut NodeCall<'_>, _: Args<'_>) -> Outcome {
    call.backend.telemetry.reset_stats();
    call.backend.replica.outline().scripts().times.borrow_mut().totals.clear();
    let store = call.backend.replica.outline();
    call.backend.clients.stats.reset(store.expired(), store.cache().evicted);
    Ok(Reply::OK)
}

/// The driver reads the files after this turn, and calls [`finish_reload`].
fn begin_reload(call: &mut NodeCall<'_>, _: Args<'_>) -> Outcome {
    let origin = call.slot()?;
    let waiting = call.process.reloads.as_mut().ok_or(CommandError::NotInMulti)?;
    call.effects.extend(waiting.is_empty().then_some(Effect::Reload));
    waiting.push(origin);
    LATER
}

/// Applies the settings that the driver has loaded, and answers the `CONFIG RELOAD` commands.
pub(crate) fn finish_reload(
    process: &mut ProcessControl,
    backend: &mut Backend,
    loaded: Result<Settings, String>,
    effects: &mut Vec<Effect>,
) -> Result<Changes, String> {
    let result = loaded.map(|loaded| backend.config.reload(&loaded, process.most_clients));
    backend.telemetry.configure(&backend.config);
    backend.clients.configure(&backend.config);
    backend.check_health_soon();
    let field = |name, keys: &[&'static str]| {
        (Reply::Word(name), Reply::Array(keys.iter().copied().map(Reply::Word).collect()))
    };
    let reply = match &result {
        Ok(changes) => Reply::Map(vec![
            field("applied", &changes.applied),
            field("restart_required", &changes.restart_required),
        ]),
        Err(problem) => Reply::Error(format!("ERR {problem}").into()),
    };
    for origin in process.reloads.iter_mut().flat_map(std::mem::take) {
        backend.clients.answer(origin, reply.clone(), effects);
    }
    access::enforce(backend, effects);
    result
}
