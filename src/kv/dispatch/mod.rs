//! Runs commands on the store.
//!
//! When a client sends `SADD s a b`:
//!
//! 1. The node that receives it finds the command's declaration by name, and checks the arguments.
//! 2. The command is a write, so it goes into the log under the code 136. If it needs a database, a
//!    user or a session, it is wrapped with them.
//! 3. Every node that applies the entry finds the declaration and the `Handler` by that code, and an
//!    [`Executor`] calls the handler with a `Call`, which gives it the store.
//!
//! A plain read is not logged. The node that received it runs its handler on the local store.
//! Replicas agree because a log code never changes its meaning and handlers are deterministic.
//!
//! All commands run on the event loop's thread, so a long one must pause when the turn's work
//! budget is spent, and continue in a later turn. Each uninterrupted run is called a *slice*. The
//! cost is that such a handler must be written so that it can be called again; `call.rs` has the
//! rules.
//!
//! This module does not depend on any handler. `kv/handlers.rs` collects them.

pub mod audience;
mod call;
mod executor;
mod handler;
mod local;
mod output;
mod running;
pub mod sizes;

pub use audience::Audience;
pub(crate) use audience::Nobody;
pub use call::Resume;
pub(crate) use call::{Call, Job, Open};
pub(crate) use executor::string_at;
pub use executor::{Executor, ReadContext, prefetch_keys};
pub(crate) use handler::{Handler, Handlers, Need, Run};
pub use local::{ConnectionSettings, LocalCall, RunLocal};
pub(crate) use local::{do_nothing, list_subcommands};
#[cfg(feature = "lua")]
pub(crate) use output::with_double;
pub(crate) use output::{Output, format_double};
pub(crate) use running::with_tasks;
pub use running::{Maintenance, Task, during};

/// The imports that a file of handlers usually needs.
pub(crate) mod prelude {
    pub(crate) use raftkv_commands::args::{ArgSlice, at_least, ensure, integer, is, operand};
    pub(crate) use raftkv_commands::error::CommandError;
    pub(crate) use raftkv_commands::{
        Access, Flags, Group, Keys, Outcome, SYNTAX, Spec, Stop, TABLE, Target, Trait,
    };
    pub(crate) use raftkv_proto::args::Args;
    pub(crate) use raftkv_proto::reply::Reply;

    pub(crate) use super::{
        Call, Handler, LocalCall, Need, Open, do_nothing, list_subcommands, sizes, string_at,
    };
}
