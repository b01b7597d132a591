//! CONFIG GET and CONFIG SET. Changes affect this node only and last until it exits.

use crate::config::settings;
use crate::config::settings::Parameter;
use crate::kv::error::CommandError;
use crate::kv::glob;
use crate::limits;
use crate::node::backend::Backend;
use crate::node::frontend::Frontend;
use crate::proto::args::Args;
use crate::proto::reply::{Reply, escape_echo};

impl Frontend {
    /// `CONFIG SET parameter value ...`: all of them, or none.
    pub(super) fn config_set(
        &mut self,
        backend: &mut Backend,
        args: Args<'_>,
    ) -> Result<Reply, CommandError> {
        let parameters = settings::parameters();
        let mut changed = backend.config.clone();
        let mut seen = Vec::new();
        let mut words = args.iter().skip(2);
        while let (Some(name), Some(value)) = (words.next(), words.next()) {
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
        Ok(Reply::OK)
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
