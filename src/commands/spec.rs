//! The declaration of a command.
//!
//! Every property that differs between commands is a field of [`Spec`], so that no other code has
//! to test a command's name. A spec is built at compile time: [`Spec::new`] takes the name, the
//! arity and the [`Execution`], and builder methods change the remaining fields from their defaults.

use raftkv_base::types::{CommandSet, LeaseId};
use raftkv_proto::args::Args;
use raftkv_proto::batch::NEVER_LOGGED;
use raftkv_proto::notify::NotifyFlags;

use super::args::ArgSlice;
use super::{Flags, Group, Keys, help};
use crate::Kind;
use crate::error::CommandError;

/// Finds errors in the arguments before the command is queued or logged. The argument count has
/// been checked already.
pub(crate) type Check = fn(Args<'_>) -> Result<(), CommandError>;

/// A command and its arguments, which start with its name.
pub type CommandArgs<'a> = (&'static Spec, Args<'a>);

/// A user name and a password, if the arguments have them.
pub type Credentials<'a> = Option<[&'a [u8]; 2]>;

/// Where a command runs. Its handler is listed under its name in the crate that runs it.
#[derive(Clone, Copy, Debug)]
pub enum Execution {
    /// The command changes the store, so it goes through the log. The number is its code there,
    /// which must never change or be reused. The command is refused until its command set is
    /// active.
    Write(u16, CommandSet),
    /// Reads the store. It has a code too, because a transaction can take it into the log.
    Read(u16, CommandSet),
    /// The receiving node answers it from its store, its settings or the connection's. The handler
    /// is in `kv/commands`.
    Local,
    /// The same for a command that needs more of the node. The handler is in `node/frontend/local`.
    Node,
    /// Only its subcommands can run.
    Container,
}

/// The little that a declaration may ask of the store, to find the permissions that a command needs.
pub trait StoreView {
    /// The active command set.
    fn command_set(&self) -> CommandSet;

    /// The keys that are attached to a live lease, in order, each with its database.
    fn lease_keys(&self, lease: LeaseId) -> Box<dyn Iterator<Item = (u8, &[u8])> + '_>;
}

/// A property that Redis has no flag for.
#[derive(Clone, Copy, Debug)]
pub enum Trait {
    /// `keys` does not find all its keys, so a cluster client must ask `COMMAND GETKEYS`.
    MovableKeys,
    /// Its reply has removed elements, so a transaction never drops the reply for its size.
    Pops,
    /// It adds elements to its first key, for which a blocked client may be waiting.
    Pushes,
    /// It gives values another name or database.
    MovesKeys,
    /// It is a string command, and yet its reply differs between RESP2 and RESP3.
    RepliesWithFloats,
    /// It runs or loads a script, so the leader logs an outcome for it.
    RunsScript,
    /// Its handler calls `Executor::require_store` before it uses the store, as those of
    /// the collection types do, so invalid arguments can be refused before the log.
    ParsesFirst,
    /// A local command that scripts may call.
    InScripts,
    /// The command is `KEYS`. If there are many keys, the node lists them over several turns, and
    /// runs other commands meanwhile.
    ListsKeys,
    /// Its arguments are command names. It is refused if it has more of them than there are
    /// commands.
    NamesCommands,
    /// It opens or closes a session, which every user who can write may do.
    ManagesSessions,
    /// Its operand is a session, which must belong to the user.
    NamesSession,
    /// Without the option `LEASE`, it needs no permission beyond its key.
    TakesLease,
    /// It delivers keys and values as messages, so it is in `@read` and not in `@pubsub`.
    WatchesKeys,
    /// It accepts sets and sorted sets too, and is in their categories.
    Sorts,
    /// It is in `@hyperloglog` and not in `@string`.
    HyperLogLog,
    /// It is in `@geo` and not in `@sortedset`.
    Geo,
    /// It waits, but not for data: it is in `@blocking`.
    Waits,
    /// The node's log records who has run it.
    Audited,
    /// It creates something of which the cluster holds a limited number, such as a lease.
    Allocates,
    /// It reads or changes the keys of every database.
    AllDatabases,
    /// It needs no permission.
    Unrestricted,
    /// The HTTP API uses it internally, and there it needs no permission.
    UnrestrictedOverHttp,
    /// The HTTP API uses it to get a key, and there it needs the permission of `GET`.
    GetOverHttp,
    /// It runs only after all earlier commands of its connection have been answered.
    AwaitsEarlier,
    /// It belongs to etcd's API, whose keys are in no database and are shown to no monitor.
    Etcd,

    // The remaining properties are for local commands.
    /// It may block or pause its connection, so the commands after it are routed separately.
    DelaysLater,
    /// It is fast, but reads revisions, and so must wait while a trial run hides the store.
    ReadsRevisions,
    /// It is answered even while the store is hidden. This is for health checks, and for what a
    /// client needs to connect, to find the leader, and to find and stop a script or its client.
    IgnoresStore,
    /// It shows only the store's totals. A trial run does not change these, so it is answered
    /// during one, but it waits for an entry that is half applied.
    ShowsTotals,
    /// `MULTI`
    OpensTransaction,
    /// `EXEC`
    RunsTransaction,
    /// It ends a transaction without running it.
    DiscardsTransaction,
    /// It runs immediately even after `MULTI`.
    NeverQueued,
    /// It is refused after `MULTI`, because its reply is late, absent or followed by pushes.
    NotInTransactions,
    /// It is allowed on a RESP2 connection that has subscriptions.
    WhileSubscribed,
    /// It does not use up a `CLIENT CACHING`, which then applies to the next command.
    KeepsCachingChoice,
    /// It makes the node send changes or commands to the client, although it is not in `@pubsub`.
    Listens,
    /// The leader executes it, and it changes the members or the leader.
    ChangesMembership,
    /// It reports on the users, so it waits until this node has applied their latest changes.
    ShowsUsers,
    /// It reads keys, so it is in `@read`, and needs a read index as a data command does.
    ShowsKeys,
    /// It is answered without a login, although Redis's `no_auth` flag is not shown for it.
    NeedsNoLogin,
    /// It continues a connection from another node, so it waits until this node has caught up.
    Resumes,
    /// `CLIENT PAUSE` does not hold it: a proxy checks the node with it, or an operator needs it to
    /// find and end the pause.
    Probes,
    /// It ends subscriptions, so it waits until the client has every acknowledged message.
    Unsubscribes,
}

/// A part of the keyspace.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Target<'a> {
    Key(&'a [u8]),
    /// From the first key up to, but excluding, the second. An empty end is unbounded.
    Range(&'a [u8], &'a [u8]),
    Prefix(&'a [u8]),
}

impl Target<'_> {
    pub const EVERYTHING: Target<'static> = Target::Prefix(b"");

    /// The first key that it can include.
    pub fn start(&self) -> &[u8] {
        let (Target::Key(key) | Target::Range(key, _) | Target::Prefix(key)) = self;
        key
    }
}

/// How a command uses a [`Target`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Access {
    /// Learns at most whether the key exists, its type and its size.
    Metadata,
    Read,
    Write,
    ReadWrite,
}

impl Access {
    /// From the flags of a Redis key specification.
    pub fn from_key_flags(flags: &[&str]) -> Access {
        match (flags.contains(&"RO"), flags.contains(&"access")) {
            (true, true) => Access::Read,
            (true, false) => Access::Metadata,
            (false, true) => Access::ReadWrite,
            (false, false) => Access::Write,
        }
    }
}

pub(crate) type Visitor<'a, 'f> = dyn FnMut(Target<'a>, Access) + 'f;
type Targets = for<'a> fn(Args<'a>, &mut Visitor<'a, '_>);
type Permissions = fn(&dyn StoreView, Args<'_>, &mut dyn FnMut(Target<'_>, Access));
type Databases = fn(&dyn StoreView, Args<'_>) -> Vec<u8>;
type Implied = fn(Args<'_>) -> Option<&'static str>;
type Predicate = fn(Args<'_>) -> bool;

/// How a command uses the channels that it names.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Channels {
    /// It publishes to its first operand.
    Publish,
    PublishShard,
    /// It subscribes to all its operands.
    Subscribe,
    SubscribeShard,
    SubscribePattern,
}

/// The keyspace notifications for a command's changes.
#[derive(Clone, Copy, Debug)]
pub struct Events {
    pub on_set: (&'static str, NotifyFlags),
    pub on_delete: &'static str,
    /// Whether setting a value with a TTL also emits `expire`.
    pub expire_on_set: bool,
}

impl Events {
    pub const DEFAULT: Events =
        Events { on_set: ("set", NotifyFlags::STRING), on_delete: "del", expire_on_set: false };
}

/// How much data a command can add beyond the size of its arguments. The leader uses this to decide
/// whether the command needs a trial; see `kv/trial/growth.rs`.
#[derive(Clone, Copy, Debug)]
pub enum Expansion {
    None,
    /// It can add up to this many bytes, as `SETRANGE` does when it pads a string with zeros.
    Padding(u64),
    /// It can store a copy of existing data.
    Copy,
    Unbounded,
}

/// What a blocking command waits for.
pub struct Wait<'a> {
    pub keys: ArgSlice<'a>,
    /// 0 means no timeout.
    pub timeout_ms: u64,
    /// Whether the command has no effect while its keys are empty. If other clients already wait on
    /// all its keys, the client can then queue after them without logging an attempt first.
    pub only_misses: bool,
}

/// Everything that is declared about a command. The builder methods describe the fields; those that
/// `COMMAND` shows mean what they do in Redis.
#[derive(Clone, Copy, Debug)]
pub struct Spec {
    /// In lower case; a subcommand's is `container|name`.
    pub name: &'static str,
    /// The number of arguments, the name included. A negative number is a minimum.
    pub arity: i32,
    pub execution: Execution,
    /// Its code in the log, or [`NEVER_LOGGED`].
    pub code: u16,
    pub version: CommandSet,
    pub(crate) check: Check,
    pub(crate) basic_size_check: Option<Check>,
    pub flags: Flags,
    traits: u64,
    pub keys: Keys,
    pub group: Group,
    pub kind: Option<Kind>,
    pub subcommands: &'static [Spec],
    pub(crate) targets: Option<Targets>,
    pub permissions: Option<Permissions>,
    pub databases: Option<Databases>,
    pub implied: Option<Implied>,
    pub channels: Option<Channels>,
    pub accepts_any_type: Option<Predicate>,
    changes_users: Option<Predicate>,
    pub credentials: Option<fn(Args<'_>) -> Credentials<'_>>,
    pub expansion: Option<fn(Args<'_>) -> Expansion>,
    pub(crate) wait: Option<fn(ArgSlice<'_>) -> Option<Wait<'_>>>,
    pub events: Events,
    pub since: &'static str,
    pub complexity: &'static str,
    pub usage: &'static str,
    pub summary: &'static str,
    pub(crate) replies: &'static str,
    pub(crate) errors: &'static str,
    pub(crate) differs: &'static str,
    pub tips: &'static [&'static str],
}

/// Builder methods that set the field of the same name.
macro_rules! setters {
    ($($(#[$doc:meta])* $field:ident: $type:ty $(=> $wrap:path)?;)*) => {$(
        $(#[$doc])*
        pub const fn $field(self, $field: $type) -> Spec {
            Spec { $field: $($wrap)?($field), ..self }
        }
    )*};
}

impl Spec {
    /// Whether it needs no permission besides its own and those on the keys in [`Spec::keys`], unless it
    /// [names a lease](Spec::may_name_lease).
    pub fn names_only_keys(&self) -> bool {
        self.targets.is_none()
            && (self.permissions.is_none() && self.databases.is_none()
                || self.has(Trait::TakesLease))
            && self.implied.is_none()
            && self.channels.is_none()
            && !crate::logged::carries_others(self.code)
    }

    /// Whether one of its options could be `LEASE`.
    #[inline]
    pub fn may_name_lease(&self, args: Args<'_>) -> bool {
        self.has(Trait::TakesLease)
            && args.len() > 3
            && args.iter().skip(3).any(|arg| arg.eq_ignore_ascii_case(b"lease"))
    }

    /// Declares a command that has no keys and no help text yet.
    pub(crate) const fn new(name: &'static str, arity: i32, execution: Execution) -> Spec {
        let (code, version, flags) = match execution {
            Execution::Write(code, version) => (code, version, Flags::WRITE),
            Execution::Read(code, version) => (code, version, Flags::READONLY),
            _ => (NEVER_LOGGED, CommandSet::FIRST, Flags::NONE),
        };
        let is_container = matches!(execution, Execution::Container);
        Spec {
            name,
            arity,
            execution,
            code,
            version,
            check: |_| Ok(()),
            basic_size_check: None,
            flags,
            traits: 0,
            keys: Keys::NONE,
            group: Group::Generic,
            kind: None,
            subcommands: &[],
            targets: None,
            permissions: None,
            databases: None,
            implied: None,
            channels: None,
            accepts_any_type: None,
            changes_users: None,
            credentials: None,
            expansion: None,
            wait: None,
            events: Events::DEFAULT,
            since: "1.0.0",
            complexity: if is_container { "Depends on subcommand." } else { "O(1)" },
            usage: "",
            summary: "",
            replies: "",
            errors: "",
            differs: "",
            tips: &[],
        }
    }

    setters! {
        /// Sets a function that rejects invalid arguments before the command is logged. Inside
        /// `MULTI` such an error is reported at `EXEC`, and inside `TXN` it refuses the whole
        /// `TXN`. In a session, the refused command does not use up its sequence number.
        check: Check;
        /// Sets the stricter `check` that applies before command set 7, while values are smaller.
        basic_size_check: Check => Some;
        /// The positions of its keys.
        keys: Keys;
        /// Its group, which implies ACL categories. A command of the string or
        /// bitmap group is refused if one of its keys holds a collection.
        group: Group;
        subcommands: &'static [Spec];
        /// Lists the keys, ranges and prefixes that it names, if `keys` cannot express them.
        targets: Targets => Some;
        /// Lists the key permissions that it needs, if they differ from what it names.
        permissions: Permissions => Some;
        /// Sets a function that names a second command whose permission is also needed, because
        /// with these arguments this command can do the same work.
        implied: Implied => Some;
        /// Finds the databases that it uses besides the selected one. The arguments may be invalid.
        databases: Databases => Some;
        channels: Channels => Some;
        /// Exempts a string command from the type check, for the arguments that pass the test.
        accepts_any_type: Predicate => Some;
        /// For a local command: the arguments that pass the test change users, so the node logs it.
        changes_users: Predicate => Some;
        /// For a command that logs in: finds the user name and the password.
        credentials: fn(Args<'_>) -> Credentials<'_> => Some;
        /// For a command that can add far more data than it carries.
        expansion: fn(Args<'_>) -> Expansion => Some;
        /// The release of Redis that introduced it, or that of raftkv if Redis lacks it.
        since: &'static str;
        complexity: &'static str;
        /// The errors that are specific to this command.
        errors: &'static str;
        /// How it differs from Redis.
        differs: &'static str;
        /// Redis's hints for proxies.
        tips: &'static [&'static str];
    }

    /// Adds flags. `WRITE` and `READONLY` follow from the [`Execution`].
    pub(crate) const fn with(mut self, mut flags: &[Flags]) -> Spec {
        while let [flag, rest @ ..] = flags {
            (self.flags, flags) = (self.flags.and(*flag), rest);
        }
        self
    }

    pub(crate) const fn marked(self, added: Trait) -> Spec {
        Spec { traits: self.traits | 1 << added as u32, ..self }
    }

    /// The collection type that it belongs to.
    pub(crate) const fn of(self, kind: Kind) -> Spec {
        Spec { kind: Some(kind), complexity: help::PER_ELEMENT, ..self }
    }

    /// Makes it wait for data outside transactions and scripts. `wait` gets the arguments after the
    /// name, and returns `None` if they are invalid or do not ask to wait.
    pub(crate) const fn blocks(self, wait: fn(ArgSlice<'_>) -> Option<Wait<'_>>) -> Spec {
        Spec { wait: Some(wait), ..self.with(&[Flags::BLOCKING]) }
    }

    /// Sets the help text: the arguments as in `key value [EX seconds]`, a one-line summary, and a
    /// description of the reply.
    pub(crate) const fn doc(
        self,
        usage: &'static str,
        summary: &'static str,
        replies: &'static str,
    ) -> Spec {
        Spec { usage, summary, replies, ..self }
    }

    /// Marks a command that Redis does not have.
    pub(crate) const fn own(self) -> Spec {
        self.since("0.1.0").differs("Not in Redis.")
    }

    /// Sets the keyspace event that is emitted when the command stores a string value.
    pub(crate) const fn notifies(mut self, event: &'static str, class: NotifyFlags) -> Spec {
        self.events.on_set = (event, class);
        self
    }

    pub(crate) const fn notifies_on_delete(mut self, event: &'static str) -> Spec {
        self.events.on_delete = event;
        self
    }

    pub(crate) const fn notifies_expire(mut self) -> Spec {
        self.events.expire_on_set = true;
        self
    }

    pub fn has(&self, wanted: Trait) -> bool {
        self.traits & 1 << wanted as u32 != 0
    }

    /// Whether the node's log records this call. `KDEL` counts only if it can empty a database.
    #[inline]
    pub fn is_audited(&self, args: Args<'_>) -> bool {
        self.has(Trait::Audited)
            && (self.name != "kdel" || self.implied.is_some_and(|implied| implied(args).is_some()))
    }

    /// Whether it changes the store, and so goes through the log.
    pub fn is_write(&self) -> bool {
        matches!(self.execution, Execution::Write(..))
    }

    /// Whether it reads or writes the store.
    pub fn is_data(&self) -> bool {
        self.code != NEVER_LOGGED
    }

    /// Whether its handler is asked for invalid arguments before it is logged. The commands of the
    /// first set have a `check` instead.
    pub fn is_prechecked(&self) -> bool {
        !self.version.is_first()
    }

    /// Whether it is a local command that changes users, with these arguments.
    pub fn is_user_change(&self, args: Args<'_>) -> bool {
        self.changes_users.is_some_and(|changes| changes(args))
    }

    /// Whether it accepts `count` arguments, the name included.
    pub fn takes(&self, count: usize) -> bool {
        let wanted = self.arity.unsigned_abs() as usize;
        if self.arity < 0 { count >= wanted } else { count == wanted }
    }

    /// The name without its container.
    pub fn short_name(&self) -> &'static str {
        self.name.split_once('|').map_or(self.name, |(_, name)| name)
    }
}
