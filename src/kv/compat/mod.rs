//! Paths, types and functions of earlier releases, kept so that existing programs still work. The
//! server does not use them.
#![allow(missing_docs)]

pub mod command;
mod connection_command;

use std::net::SocketAddr;

use command::Command;

pub use crate::kv::commands::data::{
    bits, compare, counters, expiry, get_and_modify as exchange, keys, lcs, lease, object, range,
    rename as moves, set, strings, substrings, txn,
};
pub use crate::kv::commands::server::{connection, export, latency, membership as admin, watches};
use crate::kv::commands::{data, server as local};
use crate::kv::dispatch::logged::{Composite, Effect, Logged, Owned};
pub use crate::kv::engine::work;
use crate::kv::machine::StateMachine;
pub use crate::kv::rng as luck;
use crate::kv::state::history::{Change, History, Position};
pub use crate::kv::state::{capture, dedup as gateways, history, leases, sessions, store};
use crate::kv::table::TABLE;
use crate::kv::versions::Build;
use crate::proto::args::Args;
use crate::proto::batch::BatchCommand;
use crate::types::{ClusterTime, CommandSet, Revision};

pub mod clients {
    pub use super::connection_command::ClientCommand;
    pub use super::local::clients::*;
}

pub mod cluster {
    pub use super::connection_command::ClusterCommand;
    pub use super::local::cluster::*;
}

pub mod server {
    pub use super::connection_command::ServerCommand;
    pub use super::local::general::*;
}

pub mod introspection {
    use super::local::introspection as own;
    use super::{Args, TABLE};
    use crate::kv::error::CommandError;
    use crate::proto::reply::Reply;

    pub fn commands() -> Reply {
        own::commands(&TABLE)
    }

    pub fn count() -> Reply {
        own::count(&TABLE)
    }

    pub fn info(args: Args<'_>) -> Reply {
        own::info(&TABLE, args)
    }

    pub fn docs(args: Args<'_>) -> Reply {
        own::docs(&TABLE, args)
    }

    pub fn list(args: Args<'_>, steps: &mut usize) -> Reply {
        own::list(&TABLE, args, steps)
    }

    pub fn help(args: Args<'_>) -> Reply {
        TABLE.help(args)
    }

    pub fn get_keys(args: Args<'_>) -> Result<Reply, CommandError> {
        own::get_keys(&TABLE, args)
    }
}

pub mod command_set {
    pub use crate::kv::versions::{Build, THIS, decode, encode};
}

pub mod in_session {
    use super::*;
    pub use crate::kv::commands::data::session::{
        REPLY_FORGOTTEN, SESSION_GAP, SESSION_OVER, parse_do,
    };
    pub use crate::kv::dispatch::logged::sent;
    use crate::proto::frame::SessionMark;

    /// A command of a session, as the log carries it.
    #[derive(Debug)]
    pub struct InSession(Owned);

    impl InSession {
        pub fn new(mark: SessionMark, command: &Command, args: Args<'_>) -> InSession {
            let inner = BatchCommand { code: command.code, args };
            InSession(Logged::InSession { mark, inner }.encode(&TABLE))
        }

        pub fn row(&self) -> &'static Command {
            Command::of(self.0.spec)
        }

        pub fn args(&self) -> Args<'_> {
            self.0.args()
        }
    }
}

pub mod monitor {
    use super::*;

    pub fn is_shown(command: &Command) -> bool {
        local::monitor::is_shown(&command.spec())
    }

    pub fn line(
        at: ClusterTime,
        address: SocketAddr,
        command: &Command,
        args: Args<'_>,
    ) -> Vec<u8> {
        local::monitor::line(0, at, address, &command.spec(), args)
    }
}

pub mod pubsub {
    use super::*;
    use crate::config::NotifyFlags;
    pub use crate::kv::commands::server::pubsub::PUBLISH;
    use crate::proto::reply::Reply;

    pub fn count_receivers(
        code: u16,
        args: Args<'_>,
        reply: &mut Reply,
        receivers: &dyn Fn(&[u8]) -> usize,
    ) {
        let receivers =
            |is_sharded, channel: &[u8]| if is_sharded { 0 } else { receivers(channel) };
        crate::kv::dispatch::audience::count_receivers(
            &TABLE,
            BatchCommand { code, args },
            reply,
            &mut &receivers,
        );
    }

    pub fn events(change: &Change<'_>) -> impl Iterator<Item = (&'static str, NotifyFlags)> {
        local::pubsub::events(&TABLE, change)
    }
}

pub mod scan {
    pub use super::data::scan::{ListedSlice, first_listed, list_slice};

    pub fn is_listing(command: &super::Command) -> bool {
        command.spec().has(crate::kv::dispatch::Trait::ListsKeys)
    }
}

pub mod tracking {
    pub use super::local::tracking::{Mode, Tracking, add_prefixes, caching, parse};
    use super::*;

    pub fn read_keys(command: &Command, args: Args<'_>, note: &mut dyn FnMut(&[u8])) {
        let spec = command.spec();
        TABLE.visit_read_keys((&spec, args), !spec.is_write(), note);
    }
}

pub mod transaction {
    pub use crate::kv::dispatch::logged::{Composite, Effect};
}

impl Build {
    pub fn needed(&self, row: &Command, args: Args<'_>) -> CommandSet {
        self.needed_by(&row.spec(), args)
    }
}

impl Composite {
    pub fn push_command(&mut self, command: &Command, args: Args<'_>) {
        self.push(BatchCommand { code: command.code, args });
    }
}

impl Effect {
    pub fn of(command: &Command, args: Args<'_>) -> Effect {
        TABLE.effect_of(&command.spec(), args)
    }

    pub fn row(self) -> &'static Command {
        Command::of(TABLE.exec(self))
    }
}

impl StateMachine {
    pub fn bury(&mut self, other: StateMachine) {
        self.free_lazily(other);
    }

    pub fn has_graveyard(&self) -> bool {
        self.has_pending_frees()
    }

    pub fn is_crowded(&self) -> bool {
        self.is_lazy_free_full()
    }
}

impl History {
    pub fn behind_revision(&self, revision: Revision) -> Option<Position> {
        self.after_revision(revision)
    }

    pub fn bytes_behind(&self, position: Position) -> usize {
        self.bytes_after(position)
    }
}
