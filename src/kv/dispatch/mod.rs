//! Declares commands, finds them, and runs them.
//!
//! Each command is one constant [`Spec`], which names its handler and lists its properties:
//!
//! ```text
//! Spec::new("sadd", -3, Write(136, SET_3, add))    name, arity, log code, command set, handler
//!     .of(Set)                                     the type of its key
//!     .with(&[Flags::DENYOOM, Flags::FAST])        Redis's flags
//!     .keys(Keys::INSERTS)                         where its keys are and how it uses them
//! ```
//!
//! When a client sends `SADD s a b`:
//!
//! 1. The node that receives it finds the spec by name and checks the arguments
//!    ([`Table::resolve`]).
//! 2. The command is a write, so it goes into the log under the code 136. If it needs a database, a
//!    user or a session, it is wrapped with them (`logged.rs`).
//! 3. Every node that applies the entry finds the spec by that code, and an [`Executor`] calls
//!    `add` with a [`Call`], which gives it the store.
//!
//! A plain read is not logged. The node that received it runs its handler on the local store.
//!
//! Permission checks, `COMMAND INFO`, memory checks and keyspace notifications all read the same
//! spec, so they cannot disagree about a command. Replicas agree because a log code never changes
//! its meaning and handlers are deterministic.
//!
//! All commands run on the event loop's thread, so a long one must pause when the turn's work
//! budget is spent, and continue in a later turn. Each uninterrupted run is called a *slice*. The
//! cost is that such a handler must be written so that it can be called again; `call.rs` has the
//! rules.
//!
//! This module does not depend on any handler. `kv/table.rs` collects the specs into the [`Table`].

pub mod args;
pub mod audience;
mod call;
mod categories;
pub mod clauses;
mod executor;
pub mod help;
mod local;
pub mod logged;
mod output;
mod running;
mod signature;
pub mod sizes;
mod spec;
mod table;

pub use audience::{Audience, Nobody};
pub use call::{Call, Job, Open, Outcome, Resume, SYNTAX, Stop, WRONG_TYPE};
pub use executor::{Executor, ReadContext, prefetch_keys, string_at};
pub use local::{ConnectionSettings, LocalCall, ReadMode, RunLocal, do_nothing, list_subcommands};
pub use output::{Output, format_double};
pub use running::{Maintenance, Task, during, with_tasks};
pub use signature::{Flags, Group, Keys};
pub use spec::{
    Access, Channels, Check, CommandArgs, Credentials, Events, Expansion, Handler, Need, Run, Spec,
    Target, Trait, Visitor, Wait,
};
pub use table::{CODE_LIMIT, HELP, Table, flatten};

pub use crate::proto::batch::NEVER_LOGGED;

/// The imports that a file which declares commands usually needs.
pub mod prelude {
    pub use super::Handler::{Container, Local, Node, Read, Write};
    pub use super::args::{ArgSlice, at_least, counted_keys, ensure, integer, is, operand};
    pub use super::{
        Access, Call, Expansion, Flags, Group, Keys, LocalCall, Need, Open, Outcome, SYNTAX, Spec,
        Stop, Target, Trait, Visitor, do_nothing, help, list_subcommands, sizes, string_at,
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
    /// The command set of release 0.5.0.
    pub const SET_6: CommandSet = CommandSet::SIXTH;
    /// The command set of release 0.6.0.
    pub const SET_7: CommandSet = CommandSet::SEVENTH;
    pub const SET_8: CommandSet = CommandSet::EIGHTH;
}
