//! Finds commands by name, for clients, and by code, for the log.
//!
//! Both indexes are built at compile time, so a code that is used twice fails the build.
//!
//! Some commands carry others: wrappers, `MULTI` transactions and `TXN`. The `visit_` methods look
//! inside them, so that a caller can ask which keys a command names, or whether it runs a script,
//! without knowing those encodings.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use raftkv_base::limits;
use raftkv_base::types::CommandSet;
use raftkv_proto::args::Args;
use raftkv_proto::batch::{BatchCommand, NEVER_LOGGED};
use raftkv_proto::reply::{Reply, escape_echo};

use super::clauses::Clause;
use super::{Access, Execution, Flags, Group, Keys, Spec, Target, Trait, Visitor, clauses, logged};
use crate::error::CommandError;

/// Every log code is below this.
pub const CODE_LIMIT: usize = 1024;

/// The size of the hash table of names. It is kept less than half full, so that a lookup usually
/// takes one or two probes.
const SLOTS: usize = 1024;

const PREFIX_BYTES: usize = size_of::<u64>();

/// The `HELP` subcommand of every container.
pub static HELP: Spec = Spec::new("help", 2, Execution::Local)
    .marked(Trait::InScripts)
    .group(Group::Server)
    .with(&[Flags::LOADING, Flags::STALE])
    .doc("", "Show the subcommands", "");

/// All commands, indexed at compile time.
pub struct Table {
    named: &'static [&'static [Spec]],
    /// A hash table with open addressing. Each command has the [`prefix`] of its name.
    by_name: [Option<(u64, &'static Spec)>; SLOTS],
    by_code: [Option<&'static Spec>; CODE_LIMIT],
}

/// Stores the specs of `groups` and their subcommands in `out` from `count` on, as far as they fit.
/// Returns the new count.
pub(crate) const fn flatten(
    mut groups: &[&'static [Spec]],
    out: &mut [&'static Spec],
    mut count: usize,
) -> usize {
    while let [group, later @ ..] = groups {
        let mut specs = *group;
        while let [spec, rest @ ..] = specs {
            if count < out.len() {
                out[count] = spec;
            }
            count = flatten(&[spec.subcommands], out, count + 1);
            specs = rest;
        }
        groups = later;
    }
    count
}

impl Table {
    /// `named` are the commands that clients can send. `all` includes subcommands and the commands
    /// that exist only in the log.
    pub(crate) const fn new(named: &'static [&'static [Spec]], mut all: &[&'static Spec]) -> Table {
        let mut table = Table { named, by_name: [None; SLOTS], by_code: [None; CODE_LIMIT] };
        let (mut used, mut groups) = (0, named);
        while let [group, later @ ..] = groups {
            let mut specs = *group;
            while let [spec, rest @ ..] = specs {
                let prefix = prefix(spec.name.as_bytes());
                let mut slot = first_slot(prefix);
                while table.by_name[slot].is_some() {
                    slot = (slot + 1) % SLOTS;
                }
                table.by_name[slot] = Some((prefix, spec));
                (used, specs) = (used + 1, rest);
            }
            groups = later;
        }
        assert!(used * 2 < SLOTS, "the index is too full: double SLOTS");
        while let [spec, rest @ ..] = all {
            if let Execution::Write(code, ..) | Execution::Read(code, ..) = spec.execution {
                assert!(code != NEVER_LOGGED, "a data command needs a code");
                assert!(table.by_code[code as usize].is_none(), "a code is used twice");
                table.by_code[code as usize] = Some(*spec);
            }
            all = rest;
        }
        table
    }

    /// Every command, without subcommands, in the order that `COMMAND` lists them.
    pub fn all(&self) -> impl Iterator<Item = &'static Spec> + use<> {
        self.named.iter().copied().flatten()
    }

    /// Every command, each followed by its subcommands.
    pub fn with_subcommands(&self) -> impl Iterator<Item = &'static Spec> + use<> {
        self.all().flat_map(|spec| std::iter::once(spec).chain(spec.subcommands))
    }

    /// The command of this name, in any case.
    #[inline]
    pub fn lookup(&self, name: &[u8]) -> Option<&'static Spec> {
        let wanted = prefix(name);
        let mut slot = first_slot(wanted);
        while let Some((prefix, spec)) = self.by_name[slot] {
            if prefix == wanted
                && spec.name.len() == name.len()
                && (name.len() <= PREFIX_BYTES || spec.name.as_bytes().eq_ignore_ascii_case(name))
            {
                return Some(spec);
            }
            slot = (slot + 1) % SLOTS;
        }
        None
    }

    /// The command `name` or `container|name`.
    pub fn find(&self, name: &[u8]) -> Option<&'static Spec> {
        let Some(bar) = name.iter().position(|byte| *byte == b'|') else {
            return self.lookup(name);
        };
        let subcommands = self.lookup(&name[..bar])?.subcommands;
        subcommands.iter().find(|spec| spec.name.as_bytes().eq_ignore_ascii_case(name))
    }

    #[inline]
    pub fn by_code(&self, code: u16) -> Option<&'static Spec> {
        *self.by_code.get(usize::from(code))?
    }

    /// The command with a code that this build declares.
    pub fn known(&self, code: u16) -> &'static Spec {
        self.by_code(code).expect("the code is declared")
    }

    /// The command or subcommand that the arguments name.
    #[inline(always)]
    pub fn named(&self, args: Args<'_>) -> Result<&'static Spec, CommandError> {
        let mut names = args.iter();
        let spec = self.lookup(names.next().unwrap_or_default());
        let spec = spec.ok_or_else(|| CommandError::unknown_command(args))?;
        match names.next().filter(|_| !spec.subcommands.is_empty()) {
            Some(name) => subcommand(spec, name),
            None => Ok(spec),
        }
    }

    /// The name for messages and permissions, which for [`HELP`] is `container|help`.
    #[cold]
    pub fn full_name(&self, spec: &Spec, args: Args<'_>) -> &'static str {
        static NAMES: OnceLock<BTreeMap<&str, String>> = OnceLock::new();
        let names = NAMES.get_or_init(|| {
            self.all().map(|spec| (spec.name, format!("{}|help", spec.name))).collect()
        });
        let container = args.get(0).and_then(|name| self.lookup(name));
        let container = container.filter(|_| std::ptr::eq(spec, &HELP));
        container.and_then(|container| names.get(container.name)).map_or(spec.name, String::as_str)
    }

    /// `HELP` for the command named by the first argument: a usage line and a summary line for each
    /// subcommand, in Redis's layout.
    pub fn help(&self, args: Args<'_>) -> Reply {
        let name = args.get(0).unwrap_or_default();
        let Some(spec) = self.lookup(name) else {
            return CommandError::InvalidCommand.reply();
        };
        let container = spec.name.to_ascii_uppercase();
        let mut lines =
            vec![format!("{container} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:")];
        for subcommand in spec.subcommands {
            let name = subcommand.short_name().to_ascii_uppercase();
            lines.push(format!("{name} {}", subcommand.usage).trim_end().to_owned());
            lines.push(format!("    {}", subcommand.summary));
        }
        lines.extend(["HELP".to_owned(), "    Print this help.".to_owned()]);
        // Status lines, as in Redis.
        let encode = |line: String| Reply::Encoded(format!("+{line}\r\n").into());
        Reply::Array(lines.into_iter().map(encode).collect())
    }

    /// Finds the command that a client asks for, and checks its arguments.
    pub fn resolve(&self, args: Args<'_>) -> Result<&'static Spec, CommandError> {
        let spec = self.named(args)?;
        self.check_named(spec, args).map(|()| spec)
    }

    /// The checks of [`Table::resolve`], for the command that [`Table::named`] has found.
    #[inline(always)]
    pub fn check_named(&self, spec: &Spec, args: Args<'_>) -> Result<(), CommandError> {
        if args.len() > limits::LOCAL_COMMAND_ARGS && (!spec.is_data() || args.len() > limits::ARGS)
        {
            return Err(CommandError::TooManyArguments(args.len()));
        }
        if !spec.takes(args.len()) || matches!(spec.execution, Execution::Container) {
            return Err(CommandError::WrongArity(self.full_name(spec, args)));
        }
        let is_too_long = |key: &[u8]| key.len() > limits::KEY_BYTES;
        if is_too_long(args.encoded()) && spec.keys.of(args).any(is_too_long) {
            return Err(CommandError::KeyTooLong);
        }
        self.check(spec, args)
    }

    /// Runs the command's own argument check, and those checks that need to look up other commands.
    #[inline]
    pub(crate) fn check(&self, spec: &Spec, args: Args<'_>) -> Result<(), CommandError> {
        if spec.code == logged::TXN {
            return self.check_txn(args);
        }
        if spec.has(Trait::NamesCommands) && args.len() > 2 + self.with_subcommands().count() {
            return Err(CommandError::TooManyNames);
        }
        (spec.check)(args)
    }

    /// Refuses a resolved command that `Table::check` accepts only because command set 7 has
    /// larger values, if `set` is earlier.
    #[inline]
    pub fn check_under(
        &self,
        set: CommandSet,
        spec: &Spec,
        args: Args<'_>,
    ) -> Result<(), CommandError> {
        if set.has_large_values() {
            return Ok(());
        }
        let check =
            |spec: &Spec, args: Args<'_>| spec.basic_size_check.map_or(Ok(()), |check| check(args));
        if spec.code != logged::TXN {
            return check(spec, args);
        }
        clauses::branches(args).try_for_each(|(_, args)| check(self.named(args)?, args))
    }

    /// A `TXN` is refused whole unless each of its commands is valid.
    fn check_txn(&self, args: Args<'_>) -> Result<(), CommandError> {
        let mut rest = args.skip(1);
        while let (is_first, Some(clause)) =
            (rest.len() + 1 == args.len(), clauses::next(&mut rest)?)
        {
            if matches!(clause, Clause::IfMirror(_)) && !is_first {
                return Err(CommandError::Syntax);
            }
            if let Clause::Branch { command, .. } = clause
                && self.resolve_branch(command)?.has(Trait::ListsKeys)
            {
                return Err(CommandError::NotInMulti);
            }
        }
        Ok(())
    }

    /// Resolves a command in a `TXN`. A nested `TXN` is refused before its check can recurse.
    pub fn resolve_branch(&self, args: Args<'_>) -> Result<&'static Spec, CommandError> {
        if self.named(args)?.code == logged::TXN {
            return Err(CommandError::NotInMulti);
        }
        Some(self.resolve(args)?)
            .filter(|spec| spec.is_data() && !spec.has(Trait::Etcd))
            .ok_or(CommandError::NotInMulti)
    }

    /// Whether a command can make the store grow. A `TXN` that only deletes cannot.
    #[inline]
    pub fn grows(&self, spec: &Spec, args: Args<'_>) -> bool {
        let grows = |spec: &Spec| spec.flags.contains(Flags::DENYOOM);
        grows(spec)
            && (spec.code != logged::TXN
                || clauses::branches(args).any(|(_, args)| self.named(args).is_ok_and(grows)))
    }

    /// Visits every key, range and prefix that a command names.
    pub fn visit_targets<'a>(&self, spec: &Spec, args: Args<'a>, visit: &mut Visitor<'a, '_>) {
        if let Some(targets) = spec.targets {
            return targets(args, visit);
        }
        if spec.code == logged::TXN {
            return clauses::all(args).for_each(|clause| match clause {
                Clause::If(key, _) => visit(Target::Key(key), Access::Read),
                Clause::IfMirror(_) => {}
                Clause::Branch { command, .. } => {
                    if let Some(spec) = self.branch(command) {
                        self.visit_targets(spec, command, visit);
                    }
                }
            });
        }
        let Keys { access, second, .. } = spec.keys;
        for (position, key) in spec.keys.of(args).enumerate() {
            let flags = if position == 1 && !second.is_empty() { second } else { access };
            visit(Target::Key(key), Access::from_key_flags(flags));
        }
    }

    fn branch(&self, args: Args<'_>) -> Option<&'static Spec> {
        self.named(args).ok().filter(|spec| spec.code != logged::TXN)
    }

    /// Visits the commands directly inside a `MULTI` transaction or a `TXN`, whether or not they
    /// would run. Malformed ones are skipped.
    #[inline]
    pub fn visit_carried<'a>(
        &self,
        BatchCommand { code, args }: BatchCommand<'a>,
        visit: &mut dyn FnMut(&'static Spec, Args<'a>),
    ) {
        if logged::is_exec(code) {
            for inner in logged::statements(args).filter(|inner| !logged::is_exec(inner.code)) {
                self.by_code(inner.code).into_iter().for_each(|spec| visit(spec, inner.args));
            }
        } else if code == logged::TXN {
            for (_, args) in clauses::branches(args) {
                self.branch(args).into_iter().for_each(|spec| visit(spec, args));
            }
        }
    }

    /// Visits the command that the client sent, without its wrappers, and then every command that
    /// is nested in it.
    pub fn visit_sent(
        &self,
        command: BatchCommand<'_>,
        visit: &mut dyn FnMut(&'static Spec, Args<'_>),
    ) {
        let sent = logged::sent(command);
        self.by_code(sent.code).into_iter().for_each(|spec| visit(spec, sent.args));
        self.visit_carried(sent, &mut |spec, args| self.visit_sent(spec.logged(args), visit));
    }

    /// Visits the keys that client tracking records for a read, alone or in a transaction. As in
    /// Redis, the keys of writes and those that SCAN finds are not tracked. The keys that a script
    /// declares count only if `with_scripts`.
    pub fn visit_read_keys(
        &self,
        (spec, args): (&Spec, Args<'_>),
        with_scripts: bool,
        visit: &mut dyn FnMut(&[u8]),
    ) {
        self.visit_sent(spec.logged(args), &mut |spec, args| {
            let is_read = match spec.has(Trait::RunsScript) {
                true => with_scripts,
                false => spec.flags.contains(Flags::READONLY),
            };
            if is_read {
                self.visit_targets(spec, args, &mut |target, _| {
                    if let Target::Key(key) = target {
                        visit(key)
                    }
                });
            }
        });
    }

    /// A cheap filter for [`Table::visit_sent`]: if this returns `false`, no command that it visits
    /// passes `test`.
    #[inline(always)]
    pub fn may_contain(&self, command: BatchCommand<'_>, test: impl FnOnce(&Spec) -> bool) -> bool {
        let code = logged::sent(command).code;
        logged::carries_others(code) || self.by_code(code).is_some_and(test)
    }

    /// Visits each command that has run, alone or in a transaction, with its part of the reply.
    pub fn visit_replies(
        &self,
        BatchCommand { code, args }: BatchCommand<'_>,
        reply: &mut Reply,
        visit: &mut dyn FnMut(&'static Spec, Args<'_>, &mut Reply),
    ) {
        match reply {
            Reply::Array(replies) if logged::is_exec(code) => logged::statements(args)
                .zip(replies)
                .for_each(|(inner, reply)| self.visit_replies(inner, reply, visit)),
            Reply::Array(parts) if code == logged::TXN => {
                let [Reply::Integer(holds), Reply::Array(replies)] = &mut parts[..] else { return };
                let ran = clauses::branches(args).filter(|(is_then, _)| *is_then == (*holds == 1));
                for ((_, args), reply) in ran.zip(replies) {
                    self.branch(args).into_iter().for_each(|spec| visit(spec, args, reply));
                }
            }
            _ => self.by_code(code).into_iter().for_each(|spec| visit(spec, args, reply)),
        }
    }
}

fn subcommand(container: &'static Spec, name: &[u8]) -> Result<&'static Spec, CommandError> {
    let mut candidates = std::iter::once(&HELP).chain(container.subcommands);
    candidates.find(|spec| spec.short_name().as_bytes().eq_ignore_ascii_case(name)).ok_or_else(
        || CommandError::UnknownSubcommand {
            name: escape_echo(name, limits::ECHO_BYTES),
            command: container.name,
        },
    )
}

/// The first bytes of a name in lower case, as a number that one instruction compares.
#[inline]
const fn prefix(name: &[u8]) -> u64 {
    let (mut prefix, mut at) = (0, 0);
    while at < name.len() && at < PREFIX_BYTES {
        prefix = prefix << 8 | name[at].to_ascii_lowercase() as u64;
        at += 1;
    }
    prefix
}

/// Fibonacci hashing.
const fn first_slot(prefix: u64) -> usize {
    (prefix.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (u64::BITS - SLOTS.ilog2())) as usize
}
