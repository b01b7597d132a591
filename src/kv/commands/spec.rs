//! The full declaration of a command: a [`Command`] with its help text, key access, keyspace events
//! and version.

use super::Command;
use super::dispatch::Sliced;
use super::manual::Entry;
use super::{Extension, Flags, Group, Handler, Keys, ROW};
use crate::config::NotifyFlags;
use crate::kv::error::CommandError;
use crate::kv::state::collection::Kind;
use crate::proto::args::Args;
use crate::types::CommandSet;

/// Everything that is declared about a command.
#[derive(Clone, Copy, Debug)]
pub struct Spec {
    pub command: Command,
    pub help: Entry,
    pub subcommands: &'static [Spec],
    /// Lists what it accesses, if [`Command::keys`] cannot express that.
    pub targets: Option<Targets>,
    pub events: Events,
    /// Runs it in slices, if it can take longer than a turn.
    pub sliced: Option<Sliced>,
    /// The command set version that introduced it. It is refused until that is in force.
    pub version: CommandSet,
    /// Identifies a local command that `ConnectionCommand` has no variant for.
    pub extension: Option<Extension>,
    /// The handler of a command that runs as a [`super::call::Call`].
    pub body: Option<super::call::Body>,
    /// The collection type that it belongs to.
    pub kind: Option<Kind>,
}

/// A part of the keyspace.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Target<'a> {
    Key(&'a [u8]),
    /// From the first key up to, but excluding, the second. An empty end is unbounded.
    Range(&'a [u8], &'a [u8]),
    Prefix(&'a [u8]),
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

pub type Visitor<'a, 'f> = dyn FnMut(Target<'a>, Access) + 'f;
type Targets = for<'a> fn(Args<'a>, &mut Visitor<'a, '_>);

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

impl Command {
    /// Declares a command without help text: a container, or one that exists only in the log.
    pub(super) const fn spec(self) -> Spec {
        self.replies("")
    }

    /// Declares a command and documents its reply.
    pub(super) const fn replies(self, replies: &'static str) -> Spec {
        Spec {
            command: self,
            help: Entry { name: self.name, replies, errors: "", differs: "" },
            subcommands: &[],
            targets: None,
            sliced: None,
            extension: None,
            body: None,
            kind: None,
            events: Events::DEFAULT,
            version: CommandSet::FIRST,
        }
    }
}

impl Spec {
    /// A command of the third command set that runs on the store.
    pub const fn data(name: &'static str, code: u16, arity: i32, handler: Handler) -> Spec {
        let flags =
            if matches!(handler, Handler::Write { .. }) { Flags::WRITE } else { Flags::READONLY };
        Spec {
            version: CommandSet::THIRD,
            ..Command { name, code, arity, flags, handler, ..ROW }.spec()
        }
    }

    /// A command that exists only in the log.
    pub const fn wrapper(name: &'static str, code: u16, run: Sliced) -> Spec {
        Spec::data(
            name,
            code,
            -1,
            Handler::Write { check: |_| Ok(()), apply: |_, _| Err(CommandError::Syntax) },
        )
        .sliced(run)
    }

    /// A command that the receiving node handles itself.
    pub const fn local(name: &'static str, arity: i32, extension: Extension) -> Spec {
        let handler = Handler::Connection { check: |_| Ok(()), command: Extension::COMMAND };
        let flags = Flags::NOSCRIPT.and(Flags::LOADING).and(Flags::STALE);
        Spec {
            extension: Some(extension),
            ..Command { name, arity, flags, group: Group::Server, handler, ..ROW }.spec()
        }
    }

    pub const fn doc(
        mut self,
        usage: &'static str,
        summary: &'static str,
        replies: &'static str,
    ) -> Spec {
        self.command.usage = usage;
        self.command.summary = summary;
        self.help.replies = replies;
        self
    }

    pub const fn with(mut self, flags: Flags) -> Spec {
        self.command.flags = self.command.flags.and(flags);
        self
    }

    pub const fn keys(mut self, keys: Keys) -> Spec {
        self.command.keys = keys;
        self
    }

    pub const fn of(self, kind: Kind) -> Spec {
        Spec { kind: Some(kind), ..self }
    }

    pub const fn group(mut self, group: Group) -> Spec {
        self.command.group = group;
        self
    }

    pub const fn complexity(mut self, complexity: &'static str) -> Spec {
        self.command.complexity = complexity;
        self
    }

    /// Marks a command that Redis does not have.
    pub const fn own(mut self) -> Spec {
        self.command.since = "0.1.0";
        self.differs(super::manual::NOT_IN_REDIS)
    }

    /// Documents the errors specific to this command.
    pub const fn errors(mut self, errors: &'static str) -> Spec {
        self.help.errors = errors;
        self
    }

    /// Documents how it differs from Redis.
    pub const fn differs(mut self, differs: &'static str) -> Spec {
        self.help.differs = differs;
        self
    }

    pub const fn subcommands(self, subcommands: &'static [Spec]) -> Spec {
        assert!(subcommands.len() == self.command.subcommands.len());
        Spec { subcommands, ..self }
    }

    pub const fn targets(self, targets: Targets) -> Spec {
        Spec { targets: Some(targets), ..self }
    }

    pub const fn sliced(self, sliced: Sliced) -> Spec {
        Spec { sliced: Some(sliced), ..self }
    }

    pub const fn notifies(mut self, event: &'static str, class: NotifyFlags) -> Spec {
        self.events.on_set = (event, class);
        self
    }

    pub const fn notifies_on_delete(mut self, event: &'static str) -> Spec {
        self.events.on_delete = event;
        self
    }

    pub const fn notifies_expire(mut self) -> Spec {
        self.events.expire_on_set = true;
        self
    }
}

/// The [`Command`]s of a constant list of [`Spec`]s, for [`Command::subcommands`].
macro_rules! commands_of {
    ($specs:expr) => {
        &const {
            let mut commands = [$specs[0].command; $specs.len()];
            let mut at = 1;
            while at < commands.len() {
                commands[at] = $specs[at].command;
                at += 1;
            }
            commands
        }
    };
}
pub(super) use commands_of;
