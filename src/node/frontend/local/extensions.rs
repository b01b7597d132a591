//! Dispatch of the local commands that are declared as an [`Extension`].

use crate::kv::commands::server::general;
use crate::kv::dispatch::Extension;
use crate::kv::error::CommandError;
use crate::kv::introspection;
use crate::node::backend::Backend;
use crate::node::clients::Origin;
use crate::node::effect::Effect;
use crate::node::frontend::Frontend;
use crate::node::frontend::blocked::{replicas_now, wait_aof_reply};
use crate::node::snapshots::log_export;
use crate::node::telemetry::report;
use crate::proto::args::Args;
use crate::proto::reply::Reply;
use crate::types::{ClientId, Instant};

impl Frontend {
    /// Starts a command outside a transaction, where its reply may come later.
    pub(in crate::node::frontend) fn handle_extension(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        origin: Origin,
        (extension, args): (Extension, Args<'_>),
        effects: &mut Vec<Effect>,
    ) {
        if let (Extension::Reload, Some(waiting)) = (extension, &mut self.reloads) {
            return waiting.push(origin);
        }
        if extension == Extension::ScriptKill {
            return self.handle_script_kill(backend, now, origin, effects);
        }
        if extension == Extension::WaitAof {
            let wait = general::wait_aof(args).expect("the arguments were validated");
            return self.begin_wait(backend, now, origin, wait, wait_aof_reply, effects);
        }
        if let (Extension::Sharded(_), Some(client)) =
            (extension, backend.clients.find(origin.client))
        {
            client.force_reply();
        }
        let reply = self.extension_command(backend, now, origin.client, extension, args);
        backend.replica.store().work().add(reply.held_bytes());
        backend.clients.answer(origin, reply, effects);
    }

    pub(in crate::node::frontend) fn extension_command(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        id: ClientId,
        extension: Extension,
        args: Args<'_>,
    ) -> Reply {
        match extension {
            Extension::Report => report::render(
                &backend.metrics(now, self.blocked_count()),
                args.get(2).unwrap_or_default(),
            ),
            Extension::Sharded(command) => backend.subscriptions.subscription_command(
                &backend.replica,
                &mut backend.clients,
                id,
                (command, true),
                args,
            ),
            Extension::Acl => super::acl::inspect(backend, now, id, args),
            Extension::WaitAof => wait_aof_reply(replicas_now(backend, id)),
            Extension::GetKeysAndFlags => {
                introspection::get_keys_and_flags(backend.replica.store(), args)
                    .unwrap_or_else(|error| error.reply())
            }
            Extension::RaftLog => {
                let reader = backend.clients.get(id).map_or(0, |client| client.info.id);
                log_export::read(&mut backend.replica, now, reader, args)
            }
            // No script runs beside a transaction.
            Extension::ScriptKill => CommandError::NotBusy.reply(),
            Extension::Reload | Extension::AclChange => CommandError::NotInMulti.reply(),
        }
    }
}
