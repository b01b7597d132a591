//! Declarations and parsers for RAFT and the Redis commands that client libraries need to connect.
//!
//! The node handles these commands itself. They never enter the log, so they have no log code.

use super::{clients, export, general, membership, tracking};
use crate::kv::commands::{
    Command, ConnectionCommand, Extension, Flags, Group, Handler, ROW, Spec, commands_of, manual,
};
use crate::kv::error::CommandError;
use crate::limits;
use crate::proto::args::Args;
use crate::proto::integer::parse_integer;
use crate::proto::reply::{Protocol, escape_echo};

pub(in crate::kv) const LOADING_STALE: Flags = Flags::LOADING.and(Flags::STALE);
const LOADING_STALE_FAST: Flags = LOADING_STALE.and(Flags::FAST);
pub(in crate::kv) const NOSCRIPT_LOADING_STALE: Flags = LOADING_STALE.and(Flags::NOSCRIPT);
pub(in crate::kv) const ADMIN: Flags = NOSCRIPT_LOADING_STALE.and(Flags::ADMIN);
/// What may be sent at any moment of a connection's life.
const ALWAYS: Flags =
    NOSCRIPT_LOADING_STALE.and(Flags::FAST).and(Flags::NO_AUTH).and(Flags::ALLOW_BUSY);

/// A command whose arguments are always right once their number is.
const fn plain(command: ConnectionCommand) -> Handler {
    Handler::Connection { check: |_| Ok(()), command }
}

const CONNECTION: Command = Command { group: Group::Connection, ..ROW };
const SERVER: Command = Command { group: Group::Server, flags: LOADING_STALE, ..ROW };
const CLIENT: Command = Command { flags: NOSCRIPT_LOADING_STALE, arity: 2, ..CONNECTION };
const COMMAND: Command = Command { flags: LOADING_STALE.and(Flags::CATEGORY_CONNECTION), ..SERVER };
const RAFT: Command =
    Command { group: Group::Raft, flags: NOSCRIPT_LOADING_STALE, arity: 2, since: "0.1.0", ..ROW };

pub(in crate::kv) const COMMANDS: &[Spec] = &[
    Command {
        name: "ping",
        arity: -1,
        flags: Flags::FAST,
        summary: "Ping the server",
        usage: "[message]",
        tips: &["request_policy:all_shards", "response_policy:all_succeeded"],
        handler: Handler::Connection { check: check_ping, command: ConnectionCommand::Ping },
        ..CONNECTION
    }
    .replies("`PONG`, or the message.")
    .differs("Succeeds even without a leader. Use RAFT HEALTH to check write availability."),
    Command {
        name: "echo",
        arity: 2,
        flags: LOADING_STALE_FAST,
        summary: "Echo the given string",
        usage: "message",
        handler: plain(ConnectionCommand::Echo),
        ..CONNECTION
    }
    .replies("The message."),
    Command {
        name: "quit",
        arity: -1,
        flags: ALWAYS,
        summary: "Close the connection",
        handler: plain(ConnectionCommand::Quit),
        ..CONNECTION
    }
    .replies("`OK`, and the connection is closed."),
    Command {
        name: "select",
        arity: 2,
        flags: LOADING_STALE_FAST,
        summary: "Change the selected database for the current connection",
        usage: "index",
        handler: Handler::Connection { check: check_select, command: ConnectionCommand::Select },
        ..CONNECTION
    }
    .replies(manual::OK)
    .errors("`ERR DB index is out of range`")
    .differs("There are always 16 databases, numbered 0 to 15."),
    Command {
        name: "hello",
        arity: -1,
        flags: ALWAYS,
        since: "6.0.0",
        summary: "Handshake with Redis",
        usage: "[protover [AUTH username password] [SETNAME clientname]]",
        handler: Handler::Connection {
            check: |args| hello(args).map(drop),
            command: ConnectionCommand::Hello,
        },
        ..CONNECTION
    }
    .replies("A map that describes the server.")
    .errors(
        "`NOPROTO unsupported protocol version`, `WRONGPASS ...`, `ERR Syntax error in HELLO \
         option '...'`",
    )
    .differs("AUTH checks the ACL users, which are replicated to all nodes."),
    Command {
        name: "command",
        arity: -1,
        since: "2.8.13",
        complexity: "O(N) where N is the total number of Redis commands",
        summary: "Get array of Redis command details",
        tips: &["nondeterministic_output_order"],
        subcommands: commands_of!(COMMAND_SUBCOMMANDS),
        handler: plain(ConnectionCommand::Command),
        ..COMMAND
    }
    .replies("An array of each command's fields.")
    .subcommands(COMMAND_SUBCOMMANDS),
    Command {
        name: "client",
        arity: -2,
        flags: Flags::NONE,
        since: "2.4.0",
        complexity: "Depends on subcommand.",
        summary: "A container for client connection commands",
        subcommands: commands_of!(CLIENT_SUBCOMMANDS),
        group: Group::Connection,
        ..ROW
    }
    .spec()
    .subcommands(CLIENT_SUBCOMMANDS),
    Command {
        name: "info",
        arity: -1,
        flags: LOADING_STALE.and(Flags::CATEGORY_DANGEROUS),
        summary: "Get information and statistics about the server",
        usage: "[section ...]",
        tips: &["nondeterministic_output", "request_policy:all_shards", "response_policy:special"],
        handler: plain(ConnectionCommand::Info),
        ..SERVER
    }
    .replies("Text in sections.")
    .differs(
        "Includes only the fields that apply to raftkv, plus a `raft` section. `latencystats` \
         reports each command's p50, p99 and p99.9 as upper bounds of its LATENCY HISTOGRAM \
         buckets.",
    ),
    Command {
        name: "config",
        arity: -2,
        flags: Flags::NONE,
        since: "2.0.0",
        complexity: "Depends on subcommand.",
        summary: "A container for server configuration commands",
        subcommands: commands_of!(CONFIG_SUBCOMMANDS),
        ..SERVER
    }
    .spec()
    .subcommands(CONFIG_SUBCOMMANDS),
    Command {
        name: "role",
        flags: NOSCRIPT_LOADING_STALE
            .and(Flags::FAST)
            .and(Flags::CATEGORY_ADMIN)
            .and(Flags::CATEGORY_DANGEROUS),
        since: "2.8.12",
        summary: "Return the role of the instance in the context of replication",
        handler: plain(ConnectionCommand::Role),
        ..SERVER
    }
    .replies("As in Redis, with the leader as master and the other members as replicas.")
    .differs("The offset is a log index."),
    Command {
        name: "readonly",
        flags: LOADING_STALE_FAST.and(Flags::CATEGORY_CONNECTION),
        group: Group::Cluster,
        since: "3.0.0",
        summary: "Enable stale local reads on this connection; writes are still allowed",
        handler: plain(ConnectionCommand::ReadOnly),
        ..ROW
    }
    .replies("`OK`; the connection now reads this node's local state.")
    .differs("Writes are still allowed."),
    Command {
        name: "readwrite",
        flags: LOADING_STALE_FAST.and(Flags::CATEGORY_CONNECTION),
        group: Group::Cluster,
        since: "3.0.0",
        summary: "Restore linearizable reads on this connection",
        handler: plain(ConnectionCommand::ReadWrite),
        ..ROW
    }
    .replies("`OK`; reads are linearizable again."),
    Command {
        name: "raft",
        arity: -2,
        flags: Flags::NONE,
        complexity: "Depends on subcommand.",
        summary: "A container for Raft commands",
        subcommands: commands_of!(RAFT_SUBCOMMANDS),
        ..RAFT
    }
    .spec()
    .subcommands(RAFT_SUBCOMMANDS),
];

const COMMAND_SUBCOMMANDS: &[Spec] = &[
    Command {
        name: "command|info",
        arity: -2,
        since: "2.8.13",
        complexity: "O(N) where N is the number of commands to look up",
        summary: "Get array of specific Redis command details, or all when no argument is given.",
        usage: "[command-name ...]",
        tips: &["nondeterministic_output_order"],
        handler: Handler::Connection {
            check: crate::kv::commands::introspection::check_names,
            command: ConnectionCommand::CommandInfo,
        },
        ..COMMAND
    }
    .replies("An array of each command's fields, with nil for unknown commands.")
    .errors("`ERR too many command names`"),
    Command {
        name: "command|getkeys",
        arity: -4,
        since: "2.8.13",
        complexity: "O(N) where N is the number of arguments to the command",
        summary: "Extract keys given a full Redis command",
        usage: "command [arg ...]",
        handler: plain(ConnectionCommand::CommandGetKeys),
        ..COMMAND
    }
    .replies("An array of keys.")
    .errors("`ERR Invalid command specified`, `ERR The command has no key arguments`"),
    Command {
        name: "command|count",
        arity: 2,
        since: "2.8.13",
        summary: "Get total number of Redis commands",
        handler: plain(ConnectionCommand::CommandCount),
        ..COMMAND
    }
    .replies("The number of commands."),
    Command {
        name: "command|list",
        arity: -2,
        since: "7.0.0",
        complexity: "O(N) where N is the total number of Redis commands",
        summary: "Get an array of Redis command names",
        usage: "[FILTERBY ACLCAT category | FILTERBY PATTERN pattern]",
        tips: &["nondeterministic_output_order"],
        handler: Handler::Connection {
            check: crate::kv::commands::introspection::check_list,
            command: ConnectionCommand::CommandList,
        },
        ..COMMAND
    }
    .replies("An array of names.")
    .errors("`ERR syntax error`, `ERR the pattern is longer than 1024 bytes`"),
    Command {
        name: "command|docs",
        arity: -2,
        since: "7.0.0",
        complexity: "O(N) where N is the number of commands to look up",
        summary: "Get array of specific Redis command documentation",
        usage: "[command-name ...]",
        tips: &["nondeterministic_output_order"],
        handler: Handler::Connection {
            check: crate::kv::commands::introspection::check_names,
            command: ConnectionCommand::CommandDocs,
        },
        ..COMMAND
    }
    .replies("A map from names to documentation.")
    .errors("`ERR too many command names`")
    .differs("A bracketed group is shown as one argument."),
];

const CONFIG_SUBCOMMANDS: &[Spec] = &[
    Command {
        name: "config|get",
        arity: -3,
        flags: ADMIN,
        since: "2.0.0",
        complexity: "O(N) when N is the number of configuration parameters provided",
        summary: "Get the values of configuration parameters",
        usage: "parameter [parameter ...]",
        handler: Handler::Connection {
            check: |args| match args.encoded().len() <= limits::ADMIN_BYTES {
                true => Ok(()),
                false => Err(CommandError::RequestTooLong),
            },
            command: ConnectionCommand::ConfigGet,
        },
        ..SERVER
    }
    .replies("A map of parameters.")
    .errors("`ERR the request is longer than 8192 bytes`")
    .differs(
        "Of Redis's parameters, only the few that clients and test harnesses request are \
         supported.",
    ),
    general::CONFIG_SET,
    general::CONFIG_RESETSTAT,
    general::CONFIG_REWRITE,
    Spec::local("config|reload", 2, Extension::Reload)
        .with(Flags::ADMIN)
        .doc(
            "",
            "Reload this node's configuration and certificates",
            "A map of the `applied` keys and those with `restart_required`.",
        )
        .errors("`ERR ...` with the problem; nothing is changed.")
        .own(),
];

const CLIENT_SUBCOMMANDS: &[Spec] = &[
    Command {
        name: "client|id",
        since: "5.0.0",
        summary: "Returns the client ID for the current connection",
        handler: plain(ConnectionCommand::ClientId),
        ..CLIENT
    }
    .replies("The connection ID.")
    .differs("IDs are local to each node."),
    Command {
        name: "client|setname",
        arity: 3,
        since: "2.6.9",
        summary: "Set the current connection name",
        usage: "connection-name",
        handler: Handler::Connection {
            check: |args| check_name(args.get(2).unwrap_or_default(), "Client names"),
            command: ConnectionCommand::ClientSetName,
        },
        ..CLIENT
    }
    .replies(manual::OK)
    .errors("`ERR Client names cannot contain spaces, newlines or special characters.`"),
    Command {
        name: "client|getname",
        since: "2.6.9",
        summary: "Get the current connection name",
        handler: plain(ConnectionCommand::ClientGetName),
        ..CLIENT
    }
    .replies("The name or nil."),
    Command {
        name: "client|setinfo",
        arity: 4,
        since: "7.2.0",
        summary: "Set client or connection specific info",
        usage: "LIB-NAME libname | LIB-VER libver",
        handler: Handler::Connection {
            check: |args| client_attribute(args).map(drop),
            command: ConnectionCommand::ClientSetInfo,
        },
        ..CLIENT
    }
    .replies(manual::OK)
    .errors("`ERR Unrecognized option '...'`"),
    Command {
        name: "client|info",
        since: "6.2.0",
        summary: "Returns information about the current client connection.",
        tips: &["nondeterministic_output"],
        handler: plain(ConnectionCommand::ClientInfo),
        ..CLIENT
    }
    .replies("The connection's line of CLIENT LIST."),
    clients::LIST,
    clients::KILL,
    clients::PAUSE,
    clients::UNPAUSE,
    clients::REPLY,
    clients::UNBLOCK,
    clients::NO_EVICT,
    clients::NO_TOUCH,
    clients::GETREDIR,
    clients::TRACKINGINFO,
    clients::CAPA,
    Command {
        name: "client|readmode",
        arity: 3,
        since: "0.1.0",
        summary: "Set this connection's read mode",
        usage: "linearizable | lease | stale",
        handler: Handler::Connection {
            check: |args| read_mode(args).map(drop),
            command: ConnectionCommand::ClientReadMode,
        },
        ..CLIENT
    }
    .replies(manual::OK)
    .errors(
        "`ERR read mode must be one of linearizable, lease, stale`, and `ERR lease reads are \
         off: ...` without `raft.lease = true`",
    )
    .differs(manual::NOT_IN_REDIS),
    tracking::TRACKING,
    tracking::CACHING,
];

const RAFT_SUBCOMMANDS: &[Spec] = &[
    Command {
        name: "raft|info",
        summary: "Show this node's Raft state as name:value lines",
        handler: plain(ConnectionCommand::RaftInfo),
        ..RAFT
    }
    .replies("`name:value` lines.")
    .differs(manual::NOT_IN_REDIS),
    Command {
        name: "raft|nodes",
        summary: "List the cluster members, one per line",
        handler: plain(ConnectionCommand::RaftNodes),
        ..RAFT
    }
    .replies("A line for each member.")
    .differs(manual::NOT_IN_REDIS),
    Command {
        name: "raft|health",
        summary: "Check whether this node can serve a linearizable write now",
        handler: plain(ConnectionCommand::RaftHealth),
        ..RAFT
    }
    .replies("`OK` if this node can serve a linearizable write now.")
    .errors("`CLUSTERDOWN ...`, `LOADING ...`, `MISCONF ...` or `OOM ...`, with the reason.")
    .differs(manual::NOT_IN_REDIS),
    Spec::local("raft|report", 3, Extension::Report)
        .group(Group::Raft)
        .doc(
            "METRICS | STATS | STATUS | CLUSTER",
            "Get this node's metrics or state",
            "The body of the HTTP route `/metrics`, `/stats`, `/status` or `/cluster/info`.",
        )
        .own(),
    Command {
        name: "raft|snapshot",
        flags: RAFT.flags.and(Flags::CATEGORY_ADMIN).and(Flags::CATEGORY_DANGEROUS),
        summary: "Start a snapshot on this node so that its log can be compacted",
        handler: plain(ConnectionCommand::RaftSnapshot),
        ..RAFT
    }
    .replies("`OK` once the snapshot has started.")
    .errors("`ERR a snapshot at index ... is already in progress`")
    .differs(manual::NOT_IN_REDIS),
    export::EXPORT,
    membership::ADD,
    membership::REMOVE,
    membership::PROMOTE,
    membership::REPLACE,
    membership::MOVE,
    membership::TRANSFER,
];

/// `HELP` of every command with subcommands; in no list of them.
static HELP: Command = Command {
    name: "help",
    arity: 2,
    summary: "Show the subcommands",
    handler: plain(ConnectionCommand::Help),
    ..SERVER
};

/// The row of a command's subcommand, in whatever case it is written.
pub(in crate::kv) fn subcommand(
    command: &'static Command,
    word: &[u8],
) -> Result<&'static Command, CommandError> {
    if word.eq_ignore_ascii_case(b"help") {
        return Ok(&HELP);
    }
    let wanted = |row: &&Command| subcommand_name(row).as_bytes().eq_ignore_ascii_case(word);
    command.subcommands.iter().find(wanted).ok_or_else(|| CommandError::UnknownSubcommand {
        name: escape_echo(word, limits::ECHO_BYTES),
        command: command.name,
    })
}

/// A subcommand's own name: what stands behind `container|`.
pub(in crate::kv) fn subcommand_name(row: &Command) -> &'static str {
    row.name.split_once('|').map_or(row.name, |(_, name)| name)
}

fn check_ping(args: Args<'_>) -> Result<(), CommandError> {
    if args.len() <= 2 { Ok(()) } else { Err(CommandError::WrongCount("ping")) }
}

pub(in crate::kv) fn check_select(args: Args<'_>) -> Result<(), CommandError> {
    let index = args.get(1).and_then(parse_integer).ok_or(CommandError::NotAnInteger)?;
    match i32::try_from(index) {
        Err(_) => Err(CommandError::NotAnInteger32),
        Ok(index) if (0..limits::DATABASES.into()).contains(&index) => Ok(()),
        Ok(_) => Err(CommandError::DatabaseRange),
    }
}

/// What a HELLO asks for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Hello<'a> {
    /// The protocol to speak from the reply on; `None`: as before.
    pub protocol: Option<Protocol>,
    /// The connection's new name, empty for none.
    pub name: Option<&'a [u8]>,
}

/// Reads a HELLO. As in a Redis without passwords, AUTH is taken for the user `default` with any
/// password, and refused for every other.
pub fn hello(args: Args<'_>) -> Result<Hello<'_>, CommandError> {
    hello_with_credentials(args).map(|(hello, _)| hello)
}

/// A user name and a password.
pub(crate) type Credentials<'a> = Option<[&'a [u8]; 2]>;

pub(crate) fn hello_with_credentials(
    args: Args<'_>,
) -> Result<(Hello<'_>, Credentials<'_>), CommandError> {
    let mut credentials = None;
    let mut words = args.iter().skip(1);
    let mut hello = Hello { protocol: None, name: None };
    let Some(version) = words.next() else {
        return Ok((hello, credentials));
    };
    hello.protocol = match parse_integer(version) {
        None => return Err(CommandError::ProtocolNotAnInteger),
        Some(2) => Some(Protocol::Resp2),
        Some(3) => Some(Protocol::Resp3),
        Some(_) => return Err(CommandError::ProtocolUnsupported),
    };
    while let Some(word) = words.next() {
        let refused = || CommandError::HelloOption(escape_echo(word, limits::ECHO_BYTES));
        if word.eq_ignore_ascii_case(b"auth") {
            credentials =
                Some([words.next().ok_or_else(refused)?, words.next().ok_or_else(refused)?]);
        } else if word.eq_ignore_ascii_case(b"setname") {
            let name = words.next().ok_or_else(refused)?;
            check_name(name, "Client names")?;
            hello.name = Some(name);
        } else {
            return Err(refused());
        }
    }
    Ok((hello, credentials))
}

/// Refuses a name that would break the lines of CLIENT LIST.
fn check_name(name: &[u8], what: &'static str) -> Result<(), CommandError> {
    let printable = name.iter().all(|byte| (b'!'..=b'~').contains(byte));
    if printable { Ok(()) } else { Err(CommandError::ClientName(what)) }
}

/// What CLIENT SETINFO sets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClientAttribute<'a> {
    /// The client library's name.
    LibraryName(&'a [u8]),
    /// Its version.
    LibraryVersion(&'a [u8]),
}

/// Reads a CLIENT SETINFO.
pub fn client_attribute(args: Args<'_>) -> Result<ClientAttribute<'_>, CommandError> {
    let attribute = args.get(2).unwrap_or_default();
    let value = args.get(3).unwrap_or_default();
    if attribute.eq_ignore_ascii_case(b"lib-name") {
        check_name(value, "lib-name")?;
        Ok(ClientAttribute::LibraryName(value))
    } else if attribute.eq_ignore_ascii_case(b"lib-ver") {
        check_name(value, "lib-ver")?;
        Ok(ClientAttribute::LibraryVersion(value))
    } else {
        let shown = escape_echo(attribute, limits::ECHO_BYTES);
        Err(CommandError::ClientAttribute(shown))
    }
}

/// How a connection reads.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum ReadMode {
    /// A read sees every write that was acknowledged before it was sent.
    #[default]
    Linearizable,
    /// The same while the leader's lease holds and clocks keep their stated rate.
    Lease,
    /// This node's state as it is.
    Stale,
}

/// Reads a CLIENT READMODE.
pub fn read_mode(args: Args<'_>) -> Result<ReadMode, CommandError> {
    let mode = args.get(2).unwrap_or_default();
    if mode.eq_ignore_ascii_case(b"linearizable") {
        Ok(ReadMode::Linearizable)
    } else if mode.eq_ignore_ascii_case(b"lease") {
        Ok(ReadMode::Lease)
    } else if mode.eq_ignore_ascii_case(b"stale") {
        Ok(ReadMode::Stale)
    } else {
        Err(CommandError::ReadMode)
    }
}
