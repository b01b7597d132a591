//! Joins the command declarations into one table, indexed at compile time by name and by log code.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use super::Extension;
use super::collections;
use super::data::{
    bits, compare, counters, expiry, get_and_modify, keys, lcs, lease, object, range, rename, scan,
    session, strings, substrings, transaction, txn,
};
use super::server::{cluster, connection, general, latency, monitor, pubsub, watches};
use super::{Access, Command, Handler, Keys, NEVER_LOGGED, Spec, Target, Visitor};
use crate::kv::error::CommandError;
use crate::kv::script;
use crate::limits;
use crate::proto::args::Args;

/// The commands that clients can name, in the order that `COMMAND` lists them.
static NAMED: &[&[Spec]] = &[
    strings::COMMANDS,
    get_and_modify::COMMANDS,
    substrings::COMMANDS,
    bits::COMMANDS,
    lcs::COMMANDS,
    counters::COMMANDS,
    compare::COMMANDS,
    keys::COMMANDS,
    rename::COMMANDS,
    super::data::swap::COMMANDS,
    scan::COMMANDS,
    range::COMMANDS,
    script::commands::COMMANDS,
    collections::hash::COMMANDS,
    collections::list::COMMANDS,
    collections::set::COMMANDS,
    collections::sorted_set::COMMANDS,
    collections::sorted_ranges::COMMANDS,
    collections::algebra::COMMANDS,
    collections::sort::COMMANDS,
    collections::stream::COMMANDS,
    super::data::conditional::COMMANDS,
    super::data::describe::COMMANDS,
    object::COMMANDS,
    expiry::COMMANDS,
    lease::COMMANDS,
    transaction::COMMANDS,
    txn::COMMANDS,
    watches::COMMANDS,
    pubsub::COMMANDS,
    monitor::COMMANDS,
    connection::COMMANDS,
    general::COMMANDS,
    latency::COMMANDS,
    cluster::COMMANDS,
    super::server::acl::COMMANDS,
    session::COMMANDS,
];

/// Commands that exist only in the log.
static INTERNAL: &[&[Spec]] = &[
    transaction::INTERNAL,
    session::INTERNAL,
    script::commands::INTERNAL,
    super::data::scoped::INTERNAL,
    super::server::acl::INTERNAL,
];

const SPEC_COUNT: usize = flatten(INTERNAL, &mut [], flatten(NAMED, &mut [], 0));

/// Every command and subcommand.
pub(super) static SPECS: [&Spec; SPEC_COUNT] = {
    let mut specs = [&NAMED[0][0]; SPEC_COUNT];
    let named = flatten(NAMED, &mut specs, 0);
    flatten(INTERNAL, &mut specs, named);
    specs
};

/// Stores the specs of `groups` in `out` from `count` on, as far as they fit. Returns the new count.
const fn flatten(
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

/// Slots of the name index: a power of two, and more than twice the commands, so that a search
/// ends after a step or two.
const SLOTS: usize = 1024;

/// Codes are below this; the table by code is that long.
pub const CODE_LIMIT: usize = 256;

/// A hash table with open addressing.
static BY_NAME: [Option<&Command>; SLOTS] = {
    let (mut slots, mut used, mut groups) = ([None; SLOTS], 0, NAMED);
    while let [group, later @ ..] = groups {
        let mut specs = *group;
        while let [spec, rest @ ..] = specs {
            let mut slot = hash(spec.command.name.as_bytes());
            while slots[slot].is_some() {
                slot = (slot + 1) % SLOTS;
            }
            slots[slot] = Some(&spec.command);
            used += 1;
            specs = rest;
        }
        groups = later;
    }
    assert!(used * 2 < SLOTS, "the index is too full: double SLOTS");
    slots
};

static BY_CODE: [Option<&Spec>; CODE_LIMIT] = {
    let (mut by_code, mut specs) = ([None; CODE_LIMIT], &SPECS as &[&Spec]);
    while let [spec, rest @ ..] = specs {
        let Command { code, handler, .. } = spec.command;
        let is_logged = matches!(handler, Handler::Write { .. } | Handler::Read { .. });
        assert!(is_logged == (code != NEVER_LOGGED), "only data commands have a code");
        if is_logged {
            assert!(by_code[code as usize].is_none(), "a code is used twice");
            by_code[code as usize] = Some(*spec);
        }
        specs = rest;
    }
    by_code
};

pub(crate) fn spec_by_code(code: u16) -> Option<&'static Spec> {
    *BY_CODE.get(usize::from(code))?
}

pub(crate) fn spec_of(command: &Command) -> Option<&'static Spec> {
    spec_by_code(command.code)
        .or_else(|| SPECS.iter().copied().find(|spec| spec.command.name == command.name))
}

pub(crate) fn extension(command: &Command) -> Option<Extension> {
    match command.handler {
        Handler::Connection { command: Extension::COMMAND, .. } => spec_of(command)?.extension,
        _ => None,
    }
}

/// Visits every key, range and prefix that a command may access with these arguments.
pub(crate) fn visit_targets<'a>(command: &Command, args: Args<'a>, visit: &mut Visitor<'a, '_>) {
    if let Some(targets) = spec_of(command).and_then(|spec| spec.targets) {
        return targets(args, visit);
    }
    let Keys { access, second, .. } = command.keys;
    for (position, key) in command.keys.of(args).enumerate() {
        let flags = if position == 1 && !second.is_empty() { second } else { access };
        visit(Target::Key(key), Access::from_key_flags(flags));
    }
}

/// Every command, without subcommands, in the table's order.
pub fn all() -> impl Iterator<Item = &'static Command> {
    NAMED.iter().copied().flatten().map(|spec| &spec.command)
}

/// The command of this name, in whatever case it is written.
pub fn lookup(name: &[u8]) -> Option<&'static Command> {
    let mut slot = hash(name);
    while let Some(command) = BY_NAME[slot] {
        if command.name.as_bytes().eq_ignore_ascii_case(name) {
            return Some(command);
        }
        slot = (slot + 1) % SLOTS;
    }
    None
}

/// The command that has this code in the log.
pub fn by_code(code: u16) -> Option<&'static Command> {
    spec_by_code(code).map(|spec| &spec.command)
}

/// The row of the command, or subcommand, that these words name.
///
/// # Errors
/// There is none.
pub fn named(args: Args<'_>) -> Result<&'static Command, CommandError> {
    let mut words = args.iter();
    let name = words.next().unwrap_or_default();
    let command = lookup(name).ok_or_else(|| CommandError::unknown_command(args))?;
    match words.next().filter(|_| !command.subcommands.is_empty()) {
        Some(word) => connection::subcommand(command, word),
        None => Ok(command),
    }
}

/// All containers share one `HELP` command, but an error names it `container|help`.
#[cold]
pub(in crate::kv) fn full_name(command: &Command, args: Args<'_>) -> &'static str {
    static NAMES: LazyLock<BTreeMap<&str, String>> =
        LazyLock::new(|| all().map(|row| (row.name, format!("{}|help", row.name))).collect());
    let container = args.get(0).and_then(lookup).filter(|_| command.name == "help");
    container.and_then(|row| NAMES.get(row.name)).map_or(command.name, String::as_str)
}

/// Finds what a client asks for, and every error that can be known without the store: the command
/// or subcommand, the number of its arguments, then what its own check says.
pub fn resolve(args: Args<'_>) -> Result<&'static Command, CommandError> {
    let command = named(args)?;
    if args.len() > limits::LOCAL_COMMAND_ARGS
        && (command.code == NEVER_LOGGED || args.len() > limits::ARGS)
    {
        return Err(CommandError::TooManyArguments(args.len()));
    }
    if !command.takes(args.len()) {
        return Err(CommandError::WrongArity(full_name(command, args)));
    }
    if command.keys.of(args).any(|key| key.len() > limits::KEY_BYTES) {
        return Err(CommandError::KeyTooLong);
    }
    match command.handler {
        Handler::Write { check, .. }
        | Handler::Read { check, .. }
        | Handler::Connection { check, .. } => check(args)?,
        Handler::Container => return Err(CommandError::WrongArity(command.name)),
    }
    Ok(command)
}

/// FNV-1a over the first bytes of the name in lower case. Bounded, because a name comes from
/// outside and may be 8 MiB long.
const fn hash(name: &[u8]) -> usize {
    let mut hash: u32 = 0x811c_9dc5;
    let mut at = 0;
    while at < name.len() && at < 16 {
        hash ^= (name[at] | 0x20) as u32;
        hash = hash.wrapping_mul(0x0100_0193);
        at += 1;
    }
    (hash ^ (hash >> 16)) as usize % SLOTS
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::args::push_arg;

    #[track_caller]
    fn assert_targets(line: &str, expected: &[(Target<'_>, Access)]) {
        let mut bytes = Vec::new();
        line.split(' ').for_each(|word| push_arg(&mut bytes, word.as_bytes()));
        let args = Args::new(line.split(' ').count() as u32, &bytes);
        let mut found = Vec::new();
        visit_targets(resolve(args).unwrap(), args, &mut |target, access| {
            found.push((target, access))
        });
        assert_eq!(found, expected);
    }

    #[test]
    fn commands_declare_the_keys_and_ranges_they_access() {
        use Access::{Read, ReadWrite, Write};
        use Target::{Key, Prefix, Range};
        assert_targets("COPY a b", &[(Key(b"a"), Read), (Key(b"b"), Write)]);
        assert_targets("KRANGE a b LIMIT 1", &[(Range(b"a", b"b"), Read)]);
        assert_targets("KWATCH a FROM 1", &[(Prefix(b"a"), Read)]);
        assert_targets(
            "TXN IF EXISTS a THEN 2 INCR b ELSE 3 KDEL c d",
            &[(Key(b"a"), Read), (Key(b"b"), ReadWrite), (Range(b"c", b"d"), Write)],
        );
    }
}
