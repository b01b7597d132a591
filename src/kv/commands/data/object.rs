//! Value introspection: TYPE, OBJECT, MEMORY USAGE.
//!
//! All values are strings. Access time and frequency are not tracked; querying them is an error.

use crate::kv::commands::server::general;
use crate::kv::commands::{
    Command, Flags, Group, Handler, Keys, ROW, ReadContext, Spec, collections, commands_of,
};
use crate::kv::error::CommandError;
use crate::proto::args::Args;
use crate::proto::integer::parse_integer;
use crate::proto::reply::Reply;

const OBJECT: Command = Command {
    arity: 3,
    flags: Flags::READONLY,
    keys: Keys::of_subcommand(&["RO"]),
    since: "2.2.3",
    usage: "key",
    tips: &["nondeterministic_output"],
    ..ROW
};

pub(in crate::kv) const COMMANDS: &[Spec] = &[
    Command {
        name: "type",
        code: 43,
        arity: 2,
        flags: Flags::READONLY.and(Flags::FAST),
        keys: Keys::one(&["RO"]),
        summary: "Determine the type stored at key",
        usage: "key",
        handler: Handler::Read { check: |_| Ok(()), run: type_of },
        ..ROW
    }
    .replies("`string`, `hash`, `list`, `set`, `zset`, `stream` or `none`."),
    Command {
        name: "object",
        arity: -2,
        flags: Flags::NONE,
        keys: Keys::NONE,
        complexity: "Depends on subcommand.",
        summary: "A container for object introspection commands",
        usage: "",
        tips: &[],
        subcommands: commands_of!(OBJECT_SUBCOMMANDS),
        ..OBJECT
    }
    .spec()
    .subcommands(OBJECT_SUBCOMMANDS),
    Command {
        name: "memory",
        arity: -2,
        since: "4.0.0",
        complexity: "Depends on subcommand.",
        summary: "A container for memory diagnostics commands",
        subcommands: commands_of!(MEMORY_SUBCOMMANDS),
        ..ROW
    }
    .spec()
    .subcommands(MEMORY_SUBCOMMANDS),
];

const OBJECT_SUBCOMMANDS: &[Spec] = &[
    Command {
        name: "object|encoding",
        code: 44,
        summary: "Inspect the internal encoding of a Redis object",
        handler: Handler::Read { check: |_| Ok(()), run: encoding },
        ..OBJECT
    }
    .replies("Redis's name for the encoding, such as `embstr` or `listpack`, or nil.")
    .differs("Approximates the encoding that Redis would use."),
    Command {
        name: "object|refcount",
        code: 45,
        summary: "Get the number of references to the value of the key",
        handler: Handler::Read { check: |_| Ok(()), run: refcount },
        ..OBJECT
    }
    .replies("1 or nil.")
    .differs("Values are never shared."),
    Command {
        name: "object|idletime",
        code: 59,
        summary: "Unsupported: access times are not tracked",
        handler: Handler::Read {
            check: |_| Ok(()),
            run: |context, args| nil_or(context, args, CommandError::IdleTime),
        },
        ..OBJECT
    }
    .replies("Nil if the key does not exist.")
    .errors("`ERR access times of keys are not tracked`")
    .differs("Returns an error for any existing key."),
    Command {
        name: "object|freq",
        code: 60,
        summary: "Unsupported: access frequency is not tracked",
        handler: Handler::Read {
            check: |_| Ok(()),
            run: |context, args| nil_or(context, args, CommandError::Frequency),
        },
        ..OBJECT
    }
    .replies("Nil if the key does not exist.")
    .errors("The error Redis returns when no LFU policy is selected.")
    .differs("Returns an error for any existing key."),
];

const MEMORY_SUBCOMMANDS: &[Spec] = &[USAGE, general::MEMORY_DOCTOR, general::MEMORY_STATS];

const USAGE: Spec = Command {
    name: "memory|usage",
    code: 46,
    group: Group::Server,
    arity: -3,
    flags: Flags::READONLY,
    keys: Keys::of_subcommand(&["RO"]),
    since: "4.0.0",
    summary: "Estimate the memory usage of a key",
    usage: "key [SAMPLES count]",
    handler: Handler::Read { check: |args| check_usage(args), run: usage },
    ..ROW
}
.replies("Bytes, or nil.")
.errors("`ERR syntax error`")
.differs("SAMPLES is ignored.");

fn type_of(context: &ReadContext<'_>, args: Args<'_>) -> Result<Reply, CommandError> {
    let is_there = context.store.contains(args.get(1).unwrap_or_default());
    Ok(Reply::Simple(if is_there {
        collections::type_name(context.store, args.get(1).unwrap_or_default())
    } else {
        "none"
    }))
}

/// The longest string that Redis keeps in one block with its header.
const EMBSTR_BYTES: usize = 44;

/// What Redis would call the way in which it keeps such a value.
fn encoding(context: &ReadContext<'_>, args: Args<'_>) -> Result<Reply, CommandError> {
    if let Some(name) = collections::encoding(context.store, args.get(2).unwrap_or_default()) {
        return Ok(Reply::Word(name));
    }
    let item = context.store.get(args.get(2).unwrap_or_default());
    Ok(item.map_or(Reply::Nil, |item| {
        Reply::Word(match item.value {
            value if parse_integer(value).is_some() => "int",
            value if value.len() <= EMBSTR_BYTES => "embstr",
            _ => "raw",
        })
    }))
}

fn refcount(context: &ReadContext<'_>, args: Args<'_>) -> Result<Reply, CommandError> {
    let is_there = context.store.contains(args.get(2).unwrap_or_default());
    Ok(if is_there { Reply::Integer(1) } else { Reply::Nil })
}

/// What isn't kept is refused only of a key that is there, as in Redis.
fn nil_or(
    context: &ReadContext<'_>,
    args: Args<'_>,
    refusal: CommandError,
) -> Result<Reply, CommandError> {
    let is_there = context.store.contains(args.get(2).unwrap_or_default());
    if is_there { Err(refusal) } else { Ok(Reply::Nil) }
}

fn check_usage(args: Args<'_>) -> Result<(), CommandError> {
    let mut words = args.iter().skip(3);
    while let Some(word) = words.next() {
        let count = words.next().filter(|_| word.eq_ignore_ascii_case(b"samples"));
        let count = parse_integer(count.ok_or(CommandError::Syntax)?);
        if count.ok_or(CommandError::NotAnInteger)? < 0 {
            return Err(CommandError::Syntax);
        }
    }
    Ok(())
}

fn usage(context: &ReadContext<'_>, args: Args<'_>) -> Result<Reply, CommandError> {
    let bytes = context.store.bytes_of(args.get(2).unwrap_or_default());
    Ok(bytes
        .map(|bytes| {
            bytes + collections::estimated_bytes(context.store, args.get(2).unwrap_or_default())
        })
        .map_or(Reply::Nil, Reply::count))
}
