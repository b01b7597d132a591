//! The command table as releases 0.1.0 and 0.2.0 exported it, derived from the server's own.

use std::collections::BTreeMap;
use std::sync::LazyLock;

pub use super::connection_command::ConnectionCommand;
use crate::kv::dispatch::{self, Call, Executor, HELP, Spec, Stop, Trait, logged};
pub use crate::kv::dispatch::{CODE_LIMIT, Check, Flags, Group, Keys, NEVER_LOGGED, ReadContext};
use crate::kv::engine::work::Until;
use crate::kv::error::CommandError;
use crate::kv::state::store::Store;
use crate::kv::table::{SPECS, TABLE};
use crate::proto::args::Args;
use crate::proto::batch::ACL_CODE;
use crate::proto::reply::Reply;

/// A command. The fields mean what they do in Redis's `COMMAND INFO` and `COMMAND DOCS`.
#[derive(Clone, Copy, Debug)]
pub struct Command {
    pub name: &'static str,
    /// Identifies the command in the log; [`NEVER_LOGGED`] for a local one.
    pub code: u16,
    pub arity: i32,
    pub flags: Flags,
    pub keys: Keys,
    pub group: Group,
    pub since: &'static str,
    pub complexity: &'static str,
    pub summary: &'static str,
    pub usage: &'static str,
    pub tips: &'static [&'static str],
    pub subcommands: &'static [Command],
    pub handler: Handler,
}

type Apply = fn(&mut WriteContext<'_>, Args<'_>) -> Result<Reply, CommandError>;

/// What runs a command. Each function runs it to its end.
#[derive(Clone, Copy, Debug)]
pub enum Handler {
    Write { check: Check, apply: Apply },
    Read { check: Check, run: fn(&ReadContext<'_>, Args<'_>) -> Result<Reply, CommandError> },
    Connection { check: Check, command: ConnectionCommand },
    Container,
}

/// What a write works on. It happens at the time of the store's clock.
#[derive(Debug)]
pub struct WriteContext<'a> {
    pub store: &'a mut Store,
}

impl Command {
    /// Its group in `COMMAND DOCS`. Unlike `group`, this distinguishes the collection types.
    pub fn group_name(&self) -> &'static str {
        let spec = TABLE.with_subcommands().find(|spec| spec.name == self.name);
        spec.map_or(self.group.name(), Spec::group_name)
    }

    pub fn is_write(&self) -> bool {
        matches!(self.handler, Handler::Write { .. })
    }

    /// Whether it can make the store grow, with these arguments.
    pub fn grows(&self, args: Args<'_>) -> bool {
        TABLE.grows(&self.spec(), args)
    }

    /// Whether it accepts `count` arguments, the name included.
    pub fn takes(&self, count: usize) -> bool {
        self.spec().takes(count)
    }

    /// The declaration with this value's fields, which a program may have set itself.
    pub(super) fn spec(&self) -> Spec {
        let declared = TABLE.by_code(self.code).or_else(|| TABLE.find(self.name.as_bytes()));
        let mut spec = *declared.unwrap_or(&HELP);
        (spec.name, spec.code, spec.arity) = (self.name, self.code, self.arity);
        (spec.flags, spec.keys) = (self.flags, self.keys);
        spec
    }

    pub(super) fn of(spec: &Spec) -> &'static Command {
        static BY_NAME: LazyLock<BTreeMap<&str, &Command>> = LazyLock::new(|| {
            let mut by_name = BTreeMap::new();
            // A container precedes its subcommands, so these are found in its slice.
            for spec in SPECS.iter().copied().chain([&HELP]) {
                let command = by_name.entry(spec.name);
                let command: &Command = command.or_insert_with(|| &*Box::leak(derive(spec).into()));
                by_name.extend(command.subcommands.iter().map(|inner| (inner.name, inner)));
            }
            by_name
        });
        BY_NAME[spec.name]
    }
}

fn derive(spec: &Spec) -> Command {
    let Spec { name, code, arity, flags, keys, group, since, complexity, .. } = *spec;
    let check: Check = match code == logged::TXN || spec.has(Trait::NamesCommands) {
        true => |args| TABLE.check(TABLE.named(args)?, args),
        false => spec.check,
    };
    let handler = match spec.handler {
        dispatch::Handler::Write(..) => Handler::Write { check, apply: apply_for(code) },
        dispatch::Handler::Read(logged::EXEC_READS, ..) => {
            Handler::Read { check, run: read::<{ logged::EXEC_READS }> }
        }
        dispatch::Handler::Read(..) => Handler::Read { check, run: read::<BY_NAME> },
        dispatch::Handler::Local(_) | dispatch::Handler::Node => {
            Handler::Connection { check, command: ConnectionCommand::named(name) }
        }
        dispatch::Handler::Container => Handler::Container,
    };
    let Spec { summary, usage, tips, .. } = *spec;
    let subcommands = Vec::leak(spec.subcommands.iter().map(derive).collect());
    Command {
        name,
        code,
        arity,
        flags,
        keys,
        group,
        since,
        complexity,
        summary,
        usage,
        tips,
        subcommands,
        handler,
    }
}

/// In place of a code: run the command that the arguments name.
const BY_NAME: u16 = NEVER_LOGGED;

fn apply_for(code: u16) -> Apply {
    match code {
        logged::EXEC_WRITES | logged::EXEC_GROWS => apply::<{ logged::EXEC_WRITES }>,
        logged::IN_SESSION | logged::IN_SESSION_GROWS => apply::<{ logged::IN_SESSION }>,
        logged::SCOPED | logged::SCOPED_GROWS => apply::<{ logged::SCOPED }>,
        logged::RESOLVED => apply::<{ logged::RESOLVED }>,
        ACL_CODE => apply::<ACL_CODE>,
        _ => apply::<BY_NAME>,
    }
}

fn apply<const CODE: u16>(
    context: &mut WriteContext<'_>,
    args: Args<'_>,
) -> Result<Reply, CommandError> {
    run(Executor::for_log(&TABLE, context.store, Until::UNLIMITED), CODE, args)
}

fn read<const CODE: u16>(context: &ReadContext<'_>, args: Args<'_>) -> Result<Reply, CommandError> {
    run(Executor::for_read(&TABLE, context, Until::UNLIMITED), CODE, args)
}

fn run(executor: Executor<'_>, code: u16, args: Args<'_>) -> Result<Reply, CommandError> {
    let spec = TABLE.by_code(code).map_or_else(|| TABLE.named(args), Ok)?;
    executor.store().scripts.begin_command(&Default::default());
    match Call::new(executor, spec).run_handler(args) {
        Ok(reply) => Ok(reply),
        // The commands that 0.2.0 added return their errors as replies.
        Err(Stop::Invalid(error)) if spec.version.returns_errors_as_replies() => Ok(error.reply()),
        Err(Stop::Invalid(error)) => Err(error),
        Err(Stop::Error(text)) => Ok(Reply::Error(text)),
        Err(Stop::Pause) => unreachable!("the budget is unlimited"),
    }
}

/// Every command, without subcommands, in the table's order.
pub fn all() -> impl Iterator<Item = &'static Command> {
    TABLE.all().map(Command::of)
}

/// The command of this name, in any case.
pub fn lookup(name: &[u8]) -> Option<&'static Command> {
    TABLE.lookup(name).map(Command::of)
}

/// The command that has this code in the log.
pub fn by_code(code: u16) -> Option<&'static Command> {
    TABLE.by_code(code).map(Command::of)
}

/// The command or subcommand that the arguments name.
pub fn named(args: Args<'_>) -> Result<&'static Command, CommandError> {
    TABLE.named(args).map(Command::of)
}

/// Finds the command that a client asks for, and checks its arguments.
pub fn resolve(args: Args<'_>) -> Result<&'static Command, CommandError> {
    TABLE.resolve(args).map(Command::of)
}
