//! CONFIG GET and CONFIG SET. Changes affect this node only and last until it exits.

use crate::config::settings::{Changes, Parameter};
use crate::config::{Settings, settings};
use crate::kv::error::CommandError;
use crate::kv::glob;
use crate::limits;
use crate::node::backend::Backend;
use crate::node::effect::Effect;
use crate::node::frontend::Frontend;
use crate::proto::args::Args;
use crate::proto::reply::{Reply, escape_echo};

impl Frontend {
    /// `CONFIG SET parameter value ...`: sets all parameters or none.
    pub(super) fn config_set(
        &mut self,
        backend: &mut Backend,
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
            if changed.limits.max_clients > self.most_clients {
                return Err(CommandError::TooManyClients(self.most_clients));
            }
        }
        backend.telemetry.configure(&changed);
        backend.config = changed;
        backend.update_memory_limit();
        backend.health.check_soon();
        Ok(Reply::OK)
    }

    pub fn enable_reload(&mut self) {
        self.reloads = Some(Vec::new());
    }

    pub fn wants_reload(&self) -> bool {
        self.reloads.as_ref().is_some_and(|waiting| !waiting.is_empty())
    }

    pub fn reload(
        &mut self,
        backend: &mut Backend,
        loaded: Result<Settings, String>,
        effects: &mut Vec<Effect>,
    ) -> Result<Changes, String> {
        let result = loaded.map(|loaded| backend.config.reload(&loaded, self.most_clients));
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
        for origin in self.reloads.iter_mut().flat_map(std::mem::take) {
            backend.clients.answer(origin, reply.clone(), effects);
        }
        crate::node::frontend::access::enforce(backend, effects);
        result
    }
}

/// `CONFIG GET pattern ...`
pub(super) fn config_get(backend: &Backend, args: Args<'_>) -> Reply {
    let mut steps = 0;
    let mut is_asked = |name: &str| {
        args.iter().skip(2).any(|pattern| {
            glob::matches_counted(&pattern.to_ascii_lowercase(), name.as_bytes(), &mut steps)
        })
    };
    let asked = settings::parameters().into_iter().filter(|parameter| is_asked(parameter.name));
    let pair = |parameter: &Parameter| {
        (Reply::Word(parameter.name), Reply::Bulk(parameter.value(&backend.config).into()))
    };
    let reply = Reply::Map(asked.map(pair).collect());
    backend.replica.store().work().add(steps);
    reply
}
