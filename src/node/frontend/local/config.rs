//! The `CONFIG` subcommands that change this node. Changes last until it exits.

use super::{Handlers, LATER, NodeCall, ProcessControl, acl};
use crate::config::settings::Changes;
use crate::config::{Settings, settings};
use crate::kv::dispatch::Outcome;
use crate::kv::error::CommandError;
use crate::kv::table::TABLE;
use crate::limits;
use crate::node::backend::Backend;
use crate::node::effect::Effect;
use crate::node::frontend::access;
use crate::proto::args::Args;
use crate::proto::reply::{Reply, escape_echo};

pub const HANDLERS: Handlers =
    &[("config|set", set), ("config|resetstat", reset_statistics), ("config|reload", begin_reload)];

/// Sets all parameters or none. `requirepass` is a change of the default user, and is replicated.
fn set(call: &mut NodeCall<'_>, args: Args<'_>) -> Outcome {
    if TABLE.named(args)?.is_user_change(args) {
        return acl::change_users(call, args);
    }
    Ok(set_parameters(call.backend, call.process.most_clients, args)?)
}

fn set_parameters(
    backend: &mut Backend,
    most_clients: usize,
    args: Args<'_>,
) -> Result<Reply, CommandError> {
    let parameters = settings::parameters();
    let mut changed = backend.config.clone();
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
    backend.telemetry.configure(&changed);
    backend.config = changed;
    backend.update_memory_limit();
    backend.health.check_soon();
    Ok(Reply::OK)
}

fn reset_statistics(call: &mut NodeCall<'_>, _: Args<'_>) -> Outcome {
    call.backend.telemetry.reset_stats();
    call.backend.clients.stats.reset(call.backend.replica.store().expired());
    Ok(Reply::OK)
}

/// The driver reads the files after this turn, and calls [`finish_reload`].
fn begin_reload(call: &mut NodeCall<'_>, _: Args<'_>) -> Outcome {
    let origin = call.slot()?;
    call.process.reloads.as_mut().ok_or(CommandError::NotInMulti)?.push(origin);
    LATER
}

/// Applies the settings that the driver has loaded, and answers the `CONFIG RELOAD` commands.
pub fn finish_reload(
    process: &mut ProcessControl,
    backend: &mut Backend,
    loaded: Result<Settings, String>,
    effects: &mut Vec<Effect>,
) -> Result<Changes, String> {
    let result = loaded.map(|loaded| backend.config.reload(&loaded, process.most_clients));
    backend.telemetry.configure(&backend.config);
    backend.clients.configure(&backend.config);
    backend.health.check_soon();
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
