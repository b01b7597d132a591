//! A command's signature and handler. The fields mean what they do in Redis's `COMMAND INFO`.

use super::ConnectionCommand;
use super::data::txn;
use crate::kv::error::CommandError;
use crate::kv::rng::Luck;
use crate::kv::state::store::Store;
use crate::proto::args::Args;
use crate::proto::reply::Reply;
use crate::types::ClusterTime;

/// One row of the table.
#[derive(Clone, Copy, Debug)]
pub struct Command {
    /// In lower case; a subcommand's is `container|name`.
    pub name: &'static str,
    /// What stands for the command in the log, forever: never change one, never use one again.
    /// [`NEVER_LOGGED`] for what a connection's own node answers.
    pub code: u16,
    /// How many arguments, the name included; negative: at least so many.
    pub arity: i32,
    /// What Redis shows of it, and what we decide by.
    pub flags: Flags,
    /// Where its keys are.
    pub keys: Keys,
    /// Redis's group of it.
    pub group: Group,
    /// The version of Redis, or for our own commands of raftkv, that brought it.
    pub since: &'static str,
    /// Its cost, for `COMMAND DOCS`.
    pub complexity: &'static str,
    /// One line for people.
    pub summary: &'static str,
    /// Its arguments, for people: `key value [EX seconds]`.
    pub usage: &'static str,
    /// Redis's hints for proxies.
    pub tips: &'static [&'static str],
    /// The rows of its subcommands.
    pub subcommands: &'static [Command],
    /// What runs it.
    pub handler: Handler,
}

/// The code of commands that never travel in a batch.
pub const NEVER_LOGGED: u16 = 0;

/// A row with nothing in it, for the rows that write only what differs.
pub(super) const ROW: Command = Command {
    name: "",
    code: NEVER_LOGGED,
    arity: 1,
    flags: Flags::NONE,
    keys: Keys::NONE,
    group: Group::Generic,
    since: "1.0.0",
    complexity: "O(1)",
    summary: "",
    usage: "",
    tips: &[],
    subcommands: &[],
    handler: Handler::Container,
};

/// Finds every error that does not depend on the store, so that such a command never reaches the
/// log. The number of arguments was checked before.
pub type Check = fn(Args<'_>) -> Result<(), CommandError>;

/// What runs a command.
#[derive(Clone, Copy, Debug)]
pub enum Handler {
    /// Changes the store: goes through the log.
    Write {
        /// Refuses what is wrong by itself.
        check: Check,
        /// Carries it out. Deterministic: the same store and arguments give the same on every node.
        apply: fn(&mut WriteContext<'_>, Args<'_>) -> Result<Reply, CommandError>,
    },
    /// Reads the store.
    Read {
        /// Refuses what is wrong by itself.
        check: Check,
        /// Makes the reply.
        run: fn(&ReadContext<'_>, Args<'_>) -> Result<Reply, CommandError>,
    },
    /// About the connection or the node: the node answers by itself.
    Connection {
        /// Refuses what is wrong by itself.
        check: Check,
        /// Which one it is.
        command: ConnectionCommand,
    },
    /// Only its subcommands can be run. [`resolve`] never returns such a row.
    Container,
}

/// What a write command works on. The time that it happens at is the store's clock.
#[derive(Debug)]
pub struct WriteContext<'a> {
    /// The store, its clock at the time of the entry that is applied.
    pub store: &'a mut Store,
}

/// What a read command works on.
#[derive(Debug)]
pub struct ReadContext<'a> {
    /// The store. Who is dead is decided by its clock alone.
    pub store: &'a Store,
    /// This node's estimate of the cluster clock, not below the store's: what a time to live is
    /// counted from.
    pub now: ClusterTime,
    /// Random numbers, for what has several right answers.
    pub luck: &'a Luck,
    /// Whether it stands in the log, in a transaction: what it finds then must be the same on every
    /// node, whatever else one remembers.
    pub is_logged: bool,
}

/// Properties of a command. Those that Redis shows come in the order in which it shows them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Flags(u32);

impl Flags {
    /// None.
    pub const NONE: Flags = Flags(0);
    /// Changes the store.
    pub const WRITE: Flags = Flags(1);
    /// Only reads the store.
    pub const READONLY: Flags = Flags(1 << 1);
    /// May make the store grow: refused when memory or disk is short.
    pub const DENYOOM: Flags = Flags(1 << 2);
    /// For administrators.
    pub const ADMIN: Flags = Flags(1 << 3);
    /// Not for scripts.
    pub const NOSCRIPT: Flags = Flags(1 << 4);
    /// Answered while the node still recovers.
    pub const LOADING: Flags = Flags(1 << 5);
    /// Answered without a leader.
    pub const STALE: Flags = Flags(1 << 6);
    /// Constant or logarithmic time.
    pub const FAST: Flags = Flags(1 << 7);
    /// Answered without authentication.
    pub const NO_AUTH: Flags = Flags(1 << 8);
    /// Answered while a script runs.
    pub const ALLOW_BUSY: Flags = Flags(1 << 9);
    /// Not in the log of slow commands.
    pub const SKIP_SLOWLOG: Flags = Flags(1 << 10);
    /// About messages between clients.
    pub const PUBSUB: Flags = Flags(1 << 11);

    /// Outside a transaction or script, the client can wait for data.
    pub(crate) const BLOCKING: Flags = Flags(1 << 12);
    /// In the category `@admin` without being flagged so, as Redis has it for ROLE.
    pub const CATEGORY_ADMIN: Flags = Flags(1 << 16);
    /// In the category `@dangerous`.
    pub const CATEGORY_DANGEROUS: Flags = Flags(1 << 17);
    /// In the category `@keyspace`; every command of [`Group::Generic`] is.
    pub const CATEGORY_KEYSPACE: Flags = Flags(1 << 18);
    /// In the category `@connection`; every command of [`Group::Connection`] is.
    pub const CATEGORY_CONNECTION: Flags = Flags(1 << 19);
    /// In the category `@write` without being a write here.
    pub(crate) const CATEGORY_WRITE: Flags = Flags(1 << 20);

    /// These flags and those.
    #[must_use]
    pub const fn and(self, other: Flags) -> Flags {
        Flags(self.0 | other.0)
    }

    /// Whether all of `other` are there.
    pub const fn contains(self, other: Flags) -> bool {
        self.0 & other.0 == other.0
    }
}

/// Where a command's keys are, in Redis's terms.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Keys {
    /// The first key's position, 0 for none.
    pub first: usize,
    /// The last key's position; negative: counted from the end, -1 being the last argument.
    pub last: i32,
    /// From one key to the next.
    pub step: usize,
    /// What is done with them, in the words of Redis's key specifications.
    pub access: &'static [&'static str],
    /// What is done with the second of two keys, where that is something else; empty: the same.
    pub second: &'static [&'static str],
}

impl Keys {
    /// No keys.
    pub const NONE: Keys = Keys { first: 0, last: 0, step: 0, access: &[], second: &[] };

    /// One key, the first argument.
    pub const fn one(access: &'static [&'static str]) -> Keys {
        Keys { first: 1, last: 1, ..Keys::all(1, access) }
    }

    /// Every argument, or every second one.
    pub const fn all(step: usize, access: &'static [&'static str]) -> Keys {
        Keys { first: 1, last: -1, step, access, second: &[] }
    }

    /// Two keys, the first two arguments.
    pub const fn two(access: &'static [&'static str], second: &'static [&'static str]) -> Keys {
        Keys { first: 1, last: 2, step: 1, access, second }
    }

    /// One key, behind the name of a subcommand.
    pub const fn of_subcommand(access: &'static [&'static str]) -> Keys {
        Keys { first: 2, last: 2, ..Keys::all(1, access) }
    }

    /// The keys among `args`, in order.
    #[inline]
    pub fn of<'a>(self, args: Args<'a>) -> impl Iterator<Item = &'a [u8]> {
        let last = match usize::try_from(self.last) {
            Ok(last) => last,
            Err(_) => args.len().saturating_sub(self.last.unsigned_abs() as usize),
        };
        let (mut rest, mut position, mut next) = (args.iter(), 0, self.first);
        std::iter::from_fn(move || {
            if next == 0 || next > last {
                return None;
            }
            let key = rest.nth(next - position);
            (position, next) = (next + 1, next + self.step.max(1));
            key
        })
    }
}

/// Redis's group of a command; ours are in [`Group::Raft`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Group {
    /// Keys of any type.
    Generic,
    /// Strings.
    String,
    /// Strings as rows of bits.
    Bitmap,
    /// The connection.
    Connection,
    /// The server.
    Server,
    /// Transactions.
    Transactions,
    /// Messages and changes that a connection is told.
    PubSub,
    /// Scripts and functions.
    Scripting,
    /// Redis Sentinel.
    Sentinel,
    /// Redis's cluster mode.
    Cluster,
    /// Consensus.
    Raft,
}

impl Group {
    /// Its name in `COMMAND DOCS`.
    pub fn name(self) -> &'static str {
        match self {
            Group::Generic => "generic",
            Group::String => "string",
            Group::Bitmap => "bitmap",
            Group::Connection => "connection",
            Group::Server => "server",
            Group::Transactions => "transactions",
            Group::PubSub => "pubsub",
            Group::Scripting => "scripting",
            Group::Sentinel => "sentinel",
            Group::Cluster => "cluster",
            Group::Raft => "raft",
        }
    }
}

impl Command {
    /// Whether it changes the store, and so goes through the log.
    pub fn is_write(&self) -> bool {
        matches!(self.handler, Handler::Write { .. })
    }

    /// Whether it may make the store grow, with these arguments.
    pub fn grows(&self, args: Args<'_>) -> bool {
        self.flags.contains(Flags::DENYOOM) && (self.code != txn::CODE || txn::grows(args))
    }

    /// Whether `count` arguments, the name included, are what it takes.
    pub fn takes(&self, count: usize) -> bool {
        let wanted = self.arity.unsigned_abs() as usize;
        if self.arity < 0 { count >= wanted } else { count == wanted }
    }
}
