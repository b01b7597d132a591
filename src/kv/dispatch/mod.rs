//! What a command is, how it is found, and how it runs.
//!
//! A [`Spec`] declares a command. A [`Table`] finds specs by name and by log code. An [`Executor`]
//! runs a handler with a [`Call`] as its context. This module knows no particular handler: the
//! executor is given the table.

pub mod args;
mod call;
mod categories;
pub mod clauses;
mod executor;
pub mod help;
mod local;
pub mod logged;
mod output;
mod signature;
mod spec;
mod table;

pub use call::{Call, Job, Open, Outcome, Resume, SYNTAX, Stop, WRONG_TYPE};
pub use executor::{Executor, ReadContext, prefetch_keys, string_at};
pub(crate) use local::Extension;
pub use local::{ClientCommand, ClusterCommand, ConnectionCommand, ServerCommand};
pub use output::{Output, format_double};
pub use signature::{Flags, Group, Keys};
pub use spec::{
    Access, Channels, Check, Events, Expansion, Handler, Run, Spec, Target, Trait, Visitor, Wait,
};
pub use table::{CODE_LIMIT, HELP, Table, flatten};

pub use crate::proto::batch::NEVER_LOGGED;

/// What a file of commands needs.
pub mod prelude {
    pub use super::Handler::{Container, Local, Read, Write};
    pub use super::args::{ArgSlice, at_least, counted_keys, ensure, integer, is, operand};
    pub use super::{
        Access, Call, Expansion, Flags, Group, Keys, Open, Outcome, SYNTAX, Spec, Stop, Target,
        Trait, Visitor, help, string_at,
    };
    pub use crate::kv::error::CommandError;
    pub use crate::proto::args::Args;
    pub use crate::proto::reply::Reply;
    use crate::types::CommandSet;

    /// The command set of release 0.1.0.
    pub const SET_1: CommandSet = CommandSet::FIRST;
    /// The command set that added collections, scripts, databases and users.
    pub const SET_3: CommandSet = CommandSet::THIRD;
    /// The command set of release 0.3.0.
    pub const SET_4: CommandSet = CommandSet::FOURTH;
    /// The command set of release 0.4.0.
    pub const SET_5: CommandSet = CommandSet::FIFTH;
}
