//! A request after its command has been looked up, and the properties that decide when it may be
//! routed.

use raftkv_commands::collections::blocking::with_wait;
use raftkv_commands::data::session;
use raftkv_commands::error::CommandError;
use raftkv_commands::{CommandArgs, Flags, Spec, TABLE, Trait};
use raftkv_kv::dispatch::{Task, during};
use raftkv_proto::args::Args;
use raftkv_proto::frame::SessionMark;
use raftkv_replica::{Panics, Replica};

use crate::clients::Client;
use crate::requests::{Request, Requests};

pub(crate) enum Resolved<'a> {
    /// A valid command, with its number if it is in a session.
    Command(CommandArgs<'a>, Option<SessionMark>),
    /// The command is unknown, or its arguments are invalid.
    Invalid(CommandError, Args<'a>),
    /// The same or a similar command has made this node panic.
    Panicked(Option<SessionMark>, &'static Spec),
    /// The decoder has skipped the command, for example because it is too large.
    Refused(&'a str),
    /// The decoder cannot continue, so the connection closes after this error.
    Malformed(&'a str),
}

#[inline(always)]
pub(crate) fn resolve<'a>(batch: &'a Requests, position: usize, panics: &Panics) -> Resolved<'a> {
    let (_, request) = batch.get(position).expect("a run lies within its batch");
    let (mark, args) = match request {
        Request::InSession(mark, args) => (Some(mark), args),
        Request::Command(args) => {
            session::parse_do(args).map_or((None, args), |(mark, inner)| (Some(mark), inner))
        }
        Request::Refused(error) => return Resolved::Refused(error),
        Request::Malformed(error) => return Resolved::Malformed(error),
    };
    if !panics.is_empty()
        && let Some(command) = during(Task::Serve(args), || find_panicked(panics, args))
    {
        return Resolved::Panicked(mark, command);
    }
    match during(Task::Serve(args), || TABLE.resolve(args)) {
        Ok(command) => Resolved::Command((command, args), mark),
        Err(error) => Resolved::Invalid(error, args),
    }
}

/// The command, if it must be refused because of a panic. `MULTI` never is, because the commands
/// after it would then run one by one.
#[cold]
fn find_panicked(panics: &Panics, args: Args<'_>) -> Option<&'static Spec> {
    let command = panics.forbids_request(args).then(|| TABLE.named(args).ok())??;
    (!command.has(Trait::OpensTransaction)).then_some(command)
}

impl<'a> Resolved<'a> {
    /// Whether it is a blocking pop that a proxy has sent while an earlier number was unanswered.
    pub(crate) fn must_be_chained(&self, client: &Client) -> bool {
        let Resolved::Command((command, args), Some(mark)) = *self else { return false };
        client.is_proxied
            && mark.session.is_pooled()
            && mark.awaited < mark.number
            && command.is_write()
            && with_wait(command, args, |_| ()).is_some()
    }

    /// What a panic while it is routed is attributed to.
    #[inline]
    pub(crate) fn task(&self) -> Task<'_> {
        Task::Serve(match self {
            Resolved::Command((_, args), _) | Resolved::Invalid(_, args) => *args,
            _ => Args::new(0, &[]),
        })
    }

    #[inline]
    pub(crate) fn call(&self) -> Option<CommandArgs<'a>> {
        if let Resolved::Command(call, _) = self { Some(*call) } else { None }
    }

    #[inline]
    pub(crate) fn command(&self) -> Option<&'static Spec> {
        self.call().map(|(command, _)| command)
    }

    #[inline]
    pub(crate) fn mark(&self) -> Option<SessionMark> {
        if let Resolved::Command(_, mark) = self { *mark } else { None }
    }

    /// The command of an invalid request, if it exists and takes that many arguments.
    pub(crate) fn invalid_call(&self) -> Option<CommandArgs<'a>> {
        let Resolved::Invalid(_, args) = *self else { return None };
        Some((TABLE.named(args).ok().filter(|command| command.takes(args.len()))?, args))
    }

    #[inline]
    pub(crate) fn has(&self, wanted: Trait) -> bool {
        self.command().is_some_and(|command| command.has(wanted))
    }

    /// Whether a proxy has numbered it. It then goes through the log even if it only reads.
    #[inline]
    pub(crate) fn is_numbered_by_proxy(&self) -> bool {
        self.mark().is_some_and(|mark| mark.session.is_pooled())
    }

    /// Whether it is a write that may make the store grow.
    pub(crate) fn grows(&self) -> bool {
        self.call().is_some_and(|(command, args)| command.is_write() && TABLE.grows(command, args))
    }

    /// Whether it is a local command that needs the store, or some of the turn's work budget.
    #[inline]
    pub(crate) fn needs_budget(&self) -> bool {
        self.command().is_some_and(|command| {
            !command.is_data()
                && (command.has(Trait::ReadsRevisions) || !command.flags.contains(Flags::FAST))
        })
    }

    /// Whether it can be answered although the store is hidden.
    pub(crate) fn ignores_store(&self, replica: &Replica) -> bool {
        self.has(Trait::IgnoresStore) || self.has(Trait::ShowsTotals) && !replica.is_mid_entry()
    }

    /// Whether the commands after it can be judged only once it has been routed. It may block or
    /// pause the connection, or end its transaction, as an `EXEC` with arguments does.
    #[inline]
    pub(crate) fn affects_later(&self) -> bool {
        matches!(
            self,
            Resolved::Invalid(CommandError::WrongArity("exec"), _) | Resolved::Panicked(..)
        ) || self.command().is_some_and(|command| {
            command.has(Trait::DelaysLater)
                || command.has(Trait::ListsKeys)
                || command.has(Trait::Waits)
                || command.flags.contains(Flags::BLOCKING)
        })
    }
}
