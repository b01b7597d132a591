//! A request after its command has been looked up, and the properties that decide when it may be
//! routed.

use crate::kv::commands::data::session;
use crate::kv::dispatch::{Flags, Spec, Task, Trait, during};
use crate::kv::error::CommandError;
use crate::kv::table::TABLE;
use crate::node::backend::Backend;
use crate::node::panics::Panics;
use crate::node::requests::{Request, Requests};
use crate::proto::args::Args;
use crate::proto::frame::SessionMark;

pub enum Resolved<'a> {
    Command(&'static Spec, Args<'a>),
    InSession(SessionMark, &'static Spec, Args<'a>),
    /// The command is unknown, or its arguments are invalid.
    Invalid(CommandError, Args<'a>),
    /// The same or a similar command has made this node panic.
    Panicked(Option<SessionMark>, &'static Spec),
    /// The decoder has skipped the command, for example because it is too large.
    Refused(&'a str),
    /// The decoder cannot continue, so the connection closes after this error.
    Malformed(&'a str),
}

#[inline]
pub fn resolve<'a>(batch: &'a Requests, position: usize, panics: &Panics) -> Resolved<'a> {
    let (_, request) = batch.get(position).expect("a run lies within its batch");
    let found = |mark: Option<SessionMark>, args| {
        if !panics.is_empty()
            && let Some(command) = during(Task::Serve(args), || find_panicked(panics, args))
        {
            return Resolved::Panicked(mark, command);
        }
        match (during(Task::Serve(args), || TABLE.resolve(args)), mark) {
            (Ok(command), Some(mark)) => Resolved::InSession(mark, command, args),
            (Ok(command), None) => Resolved::Command(command, args),
            (Err(error), _) => Resolved::Invalid(error, args),
        }
    };
    match request {
        Request::InSession(mark, args) => found(Some(mark), args),
        Request::Command(args) => match session::parse_do(args) {
            Some((mark, inner)) => found(Some(mark), inner),
            None => found(None, args),
        },
        Request::Refused(error) => Resolved::Refused(error),
        Request::Malformed(error) => Resolved::Malformed(error),
    }
}

/// The command, if it must be refused because of a panic. `MULTI` never is, because the commands
/// after it would then run one by one.
#[cold]
fn find_panicked(panics: &Panics, args: Args<'_>) -> Option<&'static Spec> {
    let command = panics.forbids_request(args).then(|| TABLE.named(args).ok())??;
    (!command.has(Trait::OpensTransaction)).then_some(command)
}

impl Resolved<'_> {
    /// What a panic while it is routed is attributed to.
    #[inline]
    pub fn task(&self) -> Task<'_> {
        Task::Serve(match self {
            Resolved::Command(_, args)
            | Resolved::InSession(_, _, args)
            | Resolved::Invalid(_, args) => *args,
            _ => Args::new(0, &[]),
        })
    }

    #[inline]
    pub fn command(&self) -> Option<&'static Spec> {
        match self {
            Resolved::Command(command, _) | Resolved::InSession(_, command, _) => Some(command),
            _ => None,
        }
    }

    #[inline]
    pub fn has(&self, wanted: Trait) -> bool {
        self.command().is_some_and(|command| command.has(wanted))
    }

    /// Whether a proxy has numbered it. It then goes through the log even if it only reads.
    #[inline]
    pub fn is_numbered_by_proxy(&self) -> bool {
        matches!(self, Resolved::InSession(mark, ..) if mark.session.is_pooled())
    }

    /// Whether it is a write that may make the store grow.
    pub fn grows(&self) -> bool {
        match self {
            Resolved::Command(command, args) | Resolved::InSession(_, command, args) => {
                command.is_write() && TABLE.grows(command, *args)
            }
            _ => false,
        }
    }

    /// Whether it is a local command that needs the store, or some of the turn's work budget.
    #[inline]
    pub fn needs_budget(&self) -> bool {
        self.command().is_some_and(|command| {
            !command.is_data()
                && (command.has(Trait::ReadsRevisions) || !command.flags.contains(Flags::FAST))
        })
    }

    /// Whether it can be answered although the store is hidden.
    pub fn ignores_store(&self, backend: &Backend) -> bool {
        self.has(Trait::IgnoresStore)
            || self.has(Trait::ShowsTotals) && !backend.replica.is_mid_entry()
    }

    /// Whether the commands after it can be judged only once it has been routed. It may block or
    /// pause the connection, or end its transaction, as an `EXEC` with arguments does.
    #[inline]
    pub fn affects_later(&self) -> bool {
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
