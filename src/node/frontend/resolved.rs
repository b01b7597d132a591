//! A request after its command has been looked up, and the properties that decide when it may be
//! routed.

use crate::kv::commands::data::session;
use crate::kv::dispatch::{Flags, Spec, Trait};
use crate::kv::error::CommandError;
use crate::kv::table::TABLE;
use crate::node::backend::Backend;
use crate::node::requests::{Request, Requests};
use crate::proto::args::Args;
use crate::proto::frame::SessionMark;

pub enum Resolved<'a> {
    Command(&'static Spec, Args<'a>),
    InSession(SessionMark, &'static Spec, Args<'a>),
    /// The command is unknown, or its arguments are invalid.
    Invalid(CommandError, Args<'a>),
    /// The decoder has skipped the command, for example because it is too large.
    Refused(&'a str),
    /// The decoder cannot continue, so the connection closes after this error.
    Malformed(&'a str),
}

#[inline]
pub fn resolve(batch: &Requests, position: usize) -> Resolved<'_> {
    let (_, request) = batch.get(position).expect("a run lies within its batch");
    let found = |mark: Option<SessionMark>, args| match (TABLE.resolve(args), mark) {
        (Ok(command), Some(mark)) => Resolved::InSession(mark, command, args),
        (Ok(command), None) => Resolved::Command(command, args),
        (Err(error), _) => Resolved::Invalid(error, args),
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

impl Resolved<'_> {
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
        matches!(self, Resolved::Invalid(CommandError::WrongArity("exec"), _))
            || self.command().is_some_and(|command| {
                command.has(Trait::DelaysLater)
                    || command.has(Trait::ListsKeys)
                    || command.has(Trait::Waits)
                    || command.flags.contains(Flags::BLOCKING)
            })
    }
}
