//! The context of a local command, which the receiving node answers without the log.
//!
//! Many local commands need only their arguments, their connection's settings, the configuration or
//! the store. Their handlers get a [`LocalCall`], and stand beside their declarations like those of
//! data commands:
//!
//! ```text
//! Spec::new("client|getname", 2, Local(get_name))
//!
//! fn get_name(call: &mut LocalCall<'_>, _: Args<'_>) -> Outcome { ... call.connection.name ... }
//! ```
//!
//! A command that needs Raft, other connections or a later reply is declared with
//! [`Handler::Node`](super::Handler::Node), because `kv` knows nothing of these. Its properties are
//! still declared in `kv/commands`, and `node/frontend/local` has its handler.

use super::{Outcome, Table};
use crate::config::{NotifyFlags, Settings};
use crate::kv::state::store::Store;
use crate::proto::args::Args;
use crate::proto::reply::Reply;
use crate::types::ClusterTime;

/// The handler of a local command. The arguments start with the command's name, and have passed its
/// check. It must not pause.
pub type RunLocal = fn(&mut LocalCall<'_>, Args<'_>) -> Outcome;

/// What the handler of a local command can see and change.
pub struct LocalCall<'a> {
    pub table: &'static Table,
    /// This node's copy, which may lack acknowledged writes.
    pub store: &'a Store,
    pub config: &'a Settings,
    /// The limit in force, which can be lower than this node's own.
    pub memory_limit: u64,
    /// The events that this node publishes, which can be more than its own.
    pub keyspace_events: NotifyFlags,
    pub connection: &'a mut ConnectionSettings,
    /// The number that `CLIENT ID` returns.
    pub client_id: u64,
    /// The user that the connection is logged in as.
    pub user: &'a str,
    pub unix_time: ClusterTime,
}

/// The settings that a client chooses for its own connection.
#[derive(Debug, Default)]
pub struct ConnectionSettings {
    /// `SELECT`
    pub database: u8,
    /// `CLIENT READMODE`
    pub read_mode: ReadMode,
    /// `CLIENT CAPA redirect`: the client follows redirections to the leader.
    pub takes_redirects: bool,
    /// `CLIENT NO-EVICT` and `CLIENT NO-TOUCH`, which only show in `CLIENT LIST`.
    pub is_no_evict: bool,
    pub is_no_touch: bool,
    /// `CLIENT SETNAME`
    pub name: String,
    /// `CLIENT SETINFO LIB-NAME`
    pub library_name: String,
    /// `CLIENT SETINFO LIB-VER`
    pub library_version: String,
}

/// The consistency level of a connection's reads.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum ReadMode {
    /// A read sees every write that was acknowledged before it was sent.
    #[default]
    Linearizable,
    /// Linearizable, provided that the leader's lease holds and clock drift stays within its bound.
    Lease,
    /// Reads this node's local state, which may be out of date.
    Stale,
}

/// The handler of a command that is accepted and has no effect.
pub fn do_nothing(_: &mut LocalCall<'_>, _: Args<'_>) -> Outcome {
    Ok(Reply::OK)
}

/// The handler of every `HELP` subcommand.
pub fn list_subcommands(call: &mut LocalCall<'_>, args: Args<'_>) -> Outcome {
    Ok(call.table.help(args))
}
