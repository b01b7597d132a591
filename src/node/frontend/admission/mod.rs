//! Decides what happens to a client's next command. It changes nothing; `dispatch.rs` acts on the
//! [`Verdict`].
//!
//! The order of the checks decides which error a client sees if several apply. A command first waits
//! for whatever could change the verdict, such as a read barrier ([`barriers`]). Then come the checks
//! that Redis makes before it queues a command in a transaction, such as permissions and
//! redirections. A command that is not queued must also pass those on this node's data, such as
//! loading and the memory limit.

mod barriers;
mod condition;

pub(crate) use barriers::is_watch;
pub(crate) use condition::{Condition, Modes};
use raftkv_base::limits;
use raftkv_base::limits::{Sizes, scaled};
use raftkv_base::testing::{Mark, reached};
use raftkv_base::types::ClientId;
use raftkv_commands::error::CommandError;
use raftkv_commands::server::connection::ReadMode;
use raftkv_commands::{CommandArgs, Flags, TABLE, Trait};
use raftkv_config::Redirect;
use raftkv_kv::acl::Denial;
use raftkv_kv::commands::data::mirror;
use raftkv_kv::commands::server::cluster::key_slot;
use raftkv_proto::message::GrowthRefusal;
use raftkv_proto::reply::Reply;
use raftkv_replica::refusal;

use super::access;
use super::data::DataPath;
use super::resolved::Resolved;
use super::waiting::barrier::Reason;
use crate::assembly::backend::Backend;
use crate::clients::{Client, Obstacle};
use crate::replies::{left_behind, split_address};

pub(crate) enum Verdict {
    /// This node runs it.
    Local,
    /// It takes the data path.
    Data,
    /// It joins the open transaction.
    Queue,
    /// It is parked, together with the later commands of its connection.
    Wait(Wait),
    Refuse(Refusal),
}

#[derive(Clone, Copy)]
pub(crate) enum Wait {
    For(Obstacle),
    Barrier(Reason),
}

pub(crate) enum Refusal {
    /// The user lacks a permission or, with `None`, has not logged in.
    Denied(Option<Denial>),
    /// The connection or the cluster cannot use this command now.
    Invalid(CommandError),
    Error(Reply),
    /// The request is no valid command, and has an error of its own.
    Unresolved,
}

/// Everything that the verdict on one connection's next command depends on.
#[derive(Clone, Copy)]
pub(crate) struct Admission<'a> {
    pub(crate) backend: &'a Backend,
    pub(crate) data: &'a DataPath,
    pub(crate) condition: &'a Condition,
    pub(crate) id: ClientId,
    pub(crate) client: &'a Client,
    pub(crate) modes: Modes,
}

impl Admission<'_> {
    #[inline(always)]
    pub(crate) fn admit(self, request: &Resolved<'_>) -> Verdict {
        let Admission { backend, condition, id, client, modes, .. } = self;
        if client.has_full_window() {
            return Verdict::Wait(Wait::For(Obstacle::EarlierCommands));
        }
        if request.needs_budget()
            && self.data.lacks_budget(&backend.replica, request.ignores_store(&backend.replica))
            || condition.changes_subscriptions && backend.subscriptions.delays(id, request.call())
        {
            return Verdict::Wait(Wait::For(Obstacle::Turn));
        }
        let Resolved::Command(call @ (command, args), mark) = request else {
            return Verdict::Refuse(self.refuse_unresolved(request));
        };
        let (call, is_data) = (*call, command.is_data());
        let permission = if modes.may_do_anything && !command.has(Trait::Etcd) {
            Ok(())
        } else {
            access::check(backend, client, call)
        };
        let shortage = condition
            .growth_refusal
            .and_then(|_| backend.growth_refusal_of(client, mark.is_some(), call));
        if (!is_data
            || permission.is_err()
            || condition.is_halted
            || condition.lacks_commands
            || condition.growth_refusal.is_some())
            && let Some(verdict) = self.await_barrier(call, permission.is_ok(), shortage)
        {
            return verdict;
        }
        if let Err(denial) = permission {
            return Verdict::Refuse(Refusal::Denied(denial));
        }
        if condition.may_be_joining
            && let Some(reply) =
                access::joining_refusal(backend, command, client.settings.read_mode)
        {
            return Verdict::Refuse(Refusal::Error(reply));
        }
        if (modes.listens || modes.is_redirected || condition.lacks_commands)
            && let Some(error) = self.find_misuse(call)
        {
            return Verdict::Refuse(Refusal::Invalid(error));
        }
        if (args.encoded().len() > scaled(limits::VALUE_BYTES)
            || condition.is_mirror
            || condition.refuses_data)
            && let Some(reply) = self.refuse_data(call)
        {
            return Verdict::Refuse(Refusal::Error(reply));
        }
        if client.block.transaction.is_some() && !command.has(Trait::NeverQueued) {
            Verdict::Queue
        } else if !is_data {
            Verdict::Local
        } else if (condition.is_behind || shortage.is_some())
            && let Some(reply) = self.refuse_now(call, shortage)
        {
            Verdict::Refuse(Refusal::Error(reply))
        } else {
            Verdict::Data
        }
    }

    /// As in Redis, a missing permission is reported before invalid arguments.
    #[cold]
    fn refuse_unresolved(self, request: &Resolved<'_>) -> Refusal {
        let Some(call) = request.invalid_call().filter(|_| self.modes.is_checked) else {
            return Refusal::Unresolved;
        };
        if let Err(denial) = access::check(self.backend, self.client, call) {
            return Refusal::Denied(denial);
        }
        let joining = || access::joining_refusal(self.backend, call.0, ReadMode::Linearizable);
        let reply = self.condition.may_be_joining.then(joining).flatten();
        reply.map_or(Refusal::Unresolved, Refusal::Error)
    }

    /// Why this connection, or a cluster with this command set, cannot use the command.
    #[inline(never)]
    fn find_misuse(self, call @ (command, args): CommandArgs<'_>) -> Option<CommandError> {
        let Backend { subscriptions, clients, replica, .. } = self.backend;
        if !command.has(Trait::WhileSubscribed) && subscriptions.listens_in_resp2(clients, self.id)
        {
            Some(CommandError::WhileSubscribed(command.name))
        } else if command.is_data() && subscriptions.monitors.has(self.id) {
            Some(CommandError::WhileMonitoring)
        } else {
            self.redirection(call).or_else(|| replica.not_yet(command, args))
        }
    }

    /// Any node serves any client, so a redirection to the leader only saves a hop. A client gets
    /// `MOVED` with `client.redirect = "moved"`, or `REDIRECT` after `CLIENT CAPA redirect`.
    fn redirection(self, call @ (command, args): CommandArgs<'_>) -> Option<CommandError> {
        if !self.modes.is_redirected || !command.is_data() || self.is_stale_read(call) {
            return None;
        }
        // A command without a key runs here, and so does any command while there is no leader.
        let key = command.keys.of(args).next()?;
        let (host, port) = split_address(&self.backend.replica.leader_member()?.client);
        // As in Redis, an IPv6 address has no brackets.
        let leader = format!("{host}:{port}");
        Some(match self.backend.config.client.redirect {
            Redirect::Moved => CommandError::Moved(key_slot(key), leader),
            _ => CommandError::Redirect(leader),
        })
    }

    /// The error for a command that is too large, or whose data this node must not serve.
    #[inline(never)]
    fn refuse_data(self, call @ (command, args): CommandArgs<'_>) -> Option<Reply> {
        if args.encoded().len() > scaled(limits::VALUE_BYTES)
            && let Some(error) = size_error(self.backend.replica.outline().sizes(), call)
        {
            Some(Reply::Error(error.into()))
        } else if self.condition.is_mirror && mirror::is_refused(command, args) {
            Some(Reply::Error(mirror::REFUSAL.into()))
        } else {
            let why = self.backend.refusal_of(command, self.is_stale_read(call))?;
            (command.is_data() || command.has(Trait::WatchesKeys)).then(|| why.reply())
        }
    }

    /// The error for a data command that this node cannot run at present.
    #[inline(never)]
    fn refuse_now(
        self,
        (command, args): CommandArgs<'_>,
        shortage: Option<GrowthRefusal>,
    ) -> Option<Reply> {
        let (replica, read_mode) = (&self.backend.replica, self.client.settings.read_mode);
        if let Some(loading) = self.backend.loading_refusal(read_mode, command.is_write()) {
            Some(loading)
        } else if replica.is_out_of_reach(read_mode, command.is_write()) {
            Some(left_behind())
        } else if TABLE.grows(command, args) {
            shortage.inspect(|_| reached(Mark::GrowthRefused)).map(refusal)
        } else {
            // A proxy holds a write until it has a session, so its client would only see a timeout.
            // While the log has any space, sessions are still needed for deletions.
            let is_futile = command.name == "proxy|open" && replica.raft().log_is_full();
            shortage.filter(|it| is_futile && *it == GrowthRefusal::Disk).map(refusal)
        }
    }

    fn is_stale_read(self, (command, _): CommandArgs<'_>) -> bool {
        self.client.settings.read_mode == ReadMode::Stale && !command.is_write()
    }
}

/// The error for a command that this node has decoded, but that exceeds the cluster's `sizes`. A
/// command that carries no data has the basic limits, because nothing bounds the copies of it.
fn size_error(sizes: Sizes, (command, args): CommandArgs<'_>) -> Option<String> {
    let exceeds = |sizes: Sizes| match args.iter().any(|arg| arg.len() > sizes.value_bytes) {
        true => Some(sizes.value_error()),
        false => (args.encoded().len() > sizes.command_bytes).then(|| sizes.command_error()),
    };
    if command.is_data() && !command.flags.contains(Flags::BLOCKING) {
        return exceeds(sizes);
    }
    // No setting raises these limits, so the error must not suggest one.
    exceeds(Sizes::basic()).map(|error| error.replace(Sizes::basic().remedy(), ""))
}
