//! Declarations and parsers for RAFT and the Redis commands that client libraries need to connect.
//!
//! The node handles these commands itself. They never enter the log, so they have no log code.

use super::{clients, export, general, membership, tracking};
use crate::kv::dispatch::prelude::*;
use crate::kv::dispatch::{ConnectionCommand as C, Extension, Handler::Extended};
use crate::kv::glob;
use crate::limits;
use crate::proto::integer::parse_integer;
use crate::proto::reply::{Protocol, escape_echo};

pub(in crate::kv) const COMMANDS: &[Spec] = &[
    Spec::new("ping", -1, Local(C::Ping))
        .check(check_ping)
        .group(Group::Connection)
        .with(&[Flags::FAST])
        .marked(Trait::InScripts)
        .marked(Trait::UnrestrictedOverHttp)
        .doc("[message]", "Ping the server", "`PONG`, or the message.")
        .tips(&["request_policy:all_shards", "response_policy:all_succeeded"])
        .differs("Succeeds even without a leader. Use RAFT HEALTH to check write availability."),
    Spec::new("echo", 2, Local(C::Echo))
        .group(Group::Connection)
        .with(&[Flags::LOADING, Flags::STALE, Flags::FAST])
        .marked(Trait::InScripts)
        .doc("message", "Echo the given string", "The message."),
    Spec::new("quit", -1, Local(C::Quit))
        .group(Group::Connection)
        .with(&[Flags::LOCAL, Flags::FAST, Flags::NO_AUTH, Flags::ALLOW_BUSY])
        .doc("", "Close the connection", "`OK`, and the connection is closed."),
    Spec::new("select", 2, Local(C::Select))
        .check(check_select)
        .group(Group::Connection)
        .with(&[Flags::LOADING, Flags::STALE, Flags::FAST])
        .marked(Trait::InScripts)
        .newer_form(SET_3, |args| args.get(1) != Some(b"0"))
        .doc("index", "Change the selected database for the current connection", help::OK)
        .errors("`ERR DB index is out of range`")
        .differs("There are always 16 databases, numbered 0 to 15."),
    Spec::new("hello", -1, Local(C::Hello))
        .check(|args| hello(args).map(drop))
        .group(Group::Connection)
        .with(&[Flags::LOCAL, Flags::FAST, Flags::NO_AUTH, Flags::ALLOW_BUSY])
        .doc(
            "[protover [AUTH username password] [SETNAME clientname]]",
            "Handshake with Redis",
            "A map that describes the server.",
        )
        .since("6.0.0")
        .errors(
            "`NOPROTO unsupported protocol version`, `WRONGPASS ...`, `ERR Syntax error in HELLO \
             option '...'`",
        )
        .differs("AUTH checks the ACL users, which are replicated to all nodes."),
    Spec::new("command", -1, Local(C::Command))
        .group(Group::Server)
        .with(&[Flags::LOADING, Flags::STALE, Flags::CATEGORY_CONNECTION])
        .subcommands(COMMAND_SUBCOMMANDS)
        .doc("", "Get array of Redis command details", "An array of each command's fields.")
        .complexity("O(N) where N is the total number of Redis commands")
        .since("2.8.13")
        .tips(&["nondeterministic_output_order"]),
    Spec::new("client", -2, Container)
        .group(Group::Connection)
        .subcommands(CLIENT_SUBCOMMANDS)
        .doc("", "A container for client connection commands", "")
        .since("2.4.0"),
    Spec::new("info", -1, Local(C::Info))
        .group(Group::Server)
        .with(&[Flags::LOADING, Flags::STALE, Flags::CATEGORY_DANGEROUS])
        .doc(
            "[section ...]",
            "Get information and statistics about the server",
            "Text in sections.",
        )
        .tips(&["nondeterministic_output", "request_policy:all_shards", "response_policy:special"])
        .differs(
            "Includes only the fields that apply to raftkv, plus a `raft` section. `latencystats` \
             reports each command's p50, p99 and p99.9 as upper bounds of its LATENCY HISTOGRAM \
             buckets.",
        ),
    Spec::new("config", -2, Container)
        .group(Group::Server)
        .subcommands(CONFIG_SUBCOMMANDS)
        .doc("", "A container for server configuration commands", "")
        .since("2.0.0"),
    Spec::new("role", 1, Local(C::Role))
        .group(Group::Server)
        .with(&[Flags::LOCAL, Flags::FAST, Flags::CATEGORY_ADMIN, Flags::CATEGORY_DANGEROUS])
        .doc(
            "",
            "Return the role of the instance in the context of replication",
            "As in Redis, with the leader as master and the other members as replicas.",
        )
        .since("2.8.12")
        .differs("The offset is a log index."),
    Spec::new("readonly", 1, Local(C::ReadOnly))
        .group(Group::Cluster)
        .with(&[Flags::LOADING, Flags::STALE, Flags::FAST, Flags::CATEGORY_CONNECTION])
        .doc(
            "",
            "Enable stale local reads on this connection; writes are still allowed",
            "`OK`; the connection now reads this node's local state.",
        )
        .since("3.0.0")
        .differs("Writes are still allowed."),
    Spec::new("readwrite", 1, Local(C::ReadWrite))
        .group(Group::Cluster)
        .with(&[Flags::LOADING, Flags::STALE, Flags::FAST, Flags::CATEGORY_CONNECTION])
        .doc(
            "",
            "Restore linearizable reads on this connection",
            "`OK`; reads are linearizable again.",
        )
        .since("3.0.0"),
    Spec::new("raft", -2, Container)
        .group(Group::Raft)
        .subcommands(RAFT_SUBCOMMANDS)
        .doc("", "A container for Raft commands", "")
        .since("0.1.0"),
];

const COMMAND_SUBCOMMANDS: &[Spec] = &[
    Spec::new("command|info", -2, Local(C::CommandInfo))
        .group(Group::Server)
        .with(&[Flags::LOADING, Flags::STALE, Flags::CATEGORY_CONNECTION])
        .marked(Trait::NamesCommands)
        .doc(
            "[command-name ...]",
            "Get array of specific Redis command details, or all when no argument is given.",
            "An array of each command's fields, with nil for unknown commands.",
        )
        .complexity("O(N) where N is the number of commands to look up")
        .since("2.8.13")
        .tips(&["nondeterministic_output_order"])
        .errors("`ERR too many command names`"),
    Spec::new("command|getkeys", -4, Local(C::CommandGetKeys))
        .group(Group::Server)
        .with(&[Flags::LOADING, Flags::STALE, Flags::CATEGORY_CONNECTION])
        .doc("command [arg ...]", "Extract keys given a full Redis command", "An array of keys.")
        .complexity("O(N) where N is the number of arguments to the command")
        .since("2.8.13")
        .errors("`ERR Invalid command specified`, `ERR The command has no key arguments`"),
    Spec::new("command|getkeysandflags", -3, Extended(Extension::GetKeysAndFlags))
        .group(Group::Server)
        .with(&[Flags::LOADING, Flags::STALE, Flags::CATEGORY_CONNECTION])
        .doc(
            "command [arg ...]",
            "Extract keys and their access flags",
            "A key and its flags per key.",
        )
        .complexity("O(N) where N is the number of arguments to the command")
        .since("7.0.0")
        .errors("`ERR Invalid command specified`, `ERR The command has no key arguments`"),
    Spec::new("command|count", 2, Local(C::CommandCount))
        .group(Group::Server)
        .with(&[Flags::LOADING, Flags::STALE, Flags::CATEGORY_CONNECTION])
        .doc("", "Get total number of Redis commands", "The number of commands.")
        .since("2.8.13"),
    Spec::new("command|list", -2, Local(C::CommandList))
        .check(check_command_list)
        .group(Group::Server)
        .with(&[Flags::LOADING, Flags::STALE, Flags::CATEGORY_CONNECTION])
        .doc(
            "[FILTERBY ACLCAT category | FILTERBY PATTERN pattern]",
            "Get an array of Redis command names",
            "An array of names.",
        )
        .complexity("O(N) where N is the total number of Redis commands")
        .since("7.0.0")
        .tips(&["nondeterministic_output_order"])
        .errors("`ERR syntax error`, `ERR the pattern is longer than 1024 bytes`"),
    Spec::new("command|docs", -2, Local(C::CommandDocs))
        .group(Group::Server)
        .with(&[Flags::LOADING, Flags::STALE, Flags::CATEGORY_CONNECTION])
        .marked(Trait::NamesCommands)
        .doc(
            "[command-name ...]",
            "Get array of specific Redis command documentation",
            "A map from names to documentation.",
        )
        .complexity("O(N) where N is the number of commands to look up")
        .since("7.0.0")
        .tips(&["nondeterministic_output_order"])
        .errors("`ERR too many command names`")
        .differs("A bracketed group is shown as one argument."),
];

const CONFIG_SUBCOMMANDS: &[Spec] = &[
    Spec::new("config|get", -3, Local(C::ConfigGet))
        .check(|args| match args.encoded().len() <= limits::ADMIN_BYTES {
            true => Ok(()),
            false => Err(CommandError::RequestTooLong),
        })
        .group(Group::Server)
        .with(&[Flags::LOCAL, Flags::ADMIN])
        .doc(
            "parameter [parameter ...]",
            "Get the values of configuration parameters",
            "A map of parameters.",
        )
        .complexity("O(N) when N is the number of configuration parameters provided")
        .since("2.0.0")
        .errors("`ERR the request is longer than 8192 bytes`")
        .differs(
            "Of Redis's parameters, only the few that clients and test harnesses request are \
             supported.",
        ),
    general::CONFIG_SET,
    general::CONFIG_RESETSTAT,
    general::CONFIG_REWRITE,
    Spec::new("config|reload", 2, Extended(Extension::Reload))
        .group(Group::Server)
        .with(&[Flags::LOCAL, Flags::ADMIN])
        .doc(
            "",
            "Reload this node's configuration and certificates",
            "A map of the `applied` keys and those with `restart_required`.",
        )
        .errors("`ERR ...` with the problem; nothing is changed.")
        .own(),
];

const CLIENT_SUBCOMMANDS: &[Spec] = &[
    Spec::new("client|id", 2, Local(C::ClientId))
        .group(Group::Connection)
        .with(&[Flags::LOCAL])
        .doc("", "Returns the client ID for the current connection", "The connection ID.")
        .since("5.0.0")
        .differs("IDs are local to each node."),
    Spec::new("client|setname", 3, Local(C::ClientSetName))
        .check(|args| check_name(args.get(2).unwrap_or_default(), "Client names"))
        .group(Group::Connection)
        .with(&[Flags::LOCAL])
        .doc("connection-name", "Set the current connection name", help::OK)
        .since("2.6.9")
        .errors("`ERR Client names cannot contain spaces, newlines or special characters.`"),
    Spec::new("client|getname", 2, Local(C::ClientGetName))
        .group(Group::Connection)
        .with(&[Flags::LOCAL])
        .doc("", "Get the current connection name", "The name or nil.")
        .since("2.6.9"),
    Spec::new("client|setinfo", 4, Local(C::ClientSetInfo))
        .check(|args| client_attribute(args).map(drop))
        .group(Group::Connection)
        .with(&[Flags::LOCAL])
        .doc(
            "LIB-NAME libname | LIB-VER libver",
            "Set client or connection specific info",
            help::OK,
        )
        .since("7.2.0")
        .errors("`ERR Unrecognized option '...'`"),
    Spec::new("client|info", 2, Local(C::ClientInfo))
        .group(Group::Connection)
        .with(&[Flags::LOCAL])
        .doc(
            "",
            "Returns information about the current client connection.",
            "The connection's line of CLIENT LIST.",
        )
        .since("6.2.0")
        .tips(&["nondeterministic_output"]),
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
    Spec::new("client|readmode", 3, Local(C::ClientReadMode))
        .check(|args| read_mode(args).map(drop))
        .group(Group::Connection)
        .with(&[Flags::LOCAL])
        .doc("linearizable | lease | stale", "Set this connection's read mode", help::OK)
        .errors(
            "`ERR read mode must be one of linearizable, lease, stale`, and `ERR lease reads are \
             off: ...` without `raft.lease = true`",
        )
        .own(),
    tracking::TRACKING,
    tracking::CACHING,
];

const RAFT_SUBCOMMANDS: &[Spec] = &[
    Spec::new("raft|info", 2, Local(C::RaftInfo))
        .group(Group::Raft)
        .with(&[Flags::LOCAL])
        .doc("", "Show this node's Raft state as name:value lines", "`name:value` lines.")
        .own(),
    Spec::new("raft|nodes", 2, Local(C::RaftNodes))
        .group(Group::Raft)
        .with(&[Flags::LOCAL])
        .doc("", "List the cluster members, one per line", "A line for each member.")
        .own(),
    Spec::new("raft|health", 2, Local(C::RaftHealth))
        .group(Group::Raft)
        .with(&[Flags::LOCAL])
        .marked(Trait::Unrestricted)
        .doc(
            "",
            "Check whether this node can serve a linearizable write now",
            "`OK` if this node can serve a linearizable write now.",
        )
        .errors("`CLUSTERDOWN ...`, `LOADING ...`, `MISCONF ...` or `OOM ...`, with the reason.")
        .own(),
    Spec::new("raft|report", 3, Extended(Extension::Report))
        .group(Group::Raft)
        .with(&[Flags::LOCAL])
        .doc(
            "METRICS | STATS | STATUS | CLUSTER",
            "Get this node's metrics or state",
            "The body of the HTTP route `/metrics`, `/stats`, `/status` or `/cluster/info`.",
        )
        .own(),
    Spec::new("raft|snapshot", 2, Local(C::RaftSnapshot))
        .group(Group::Raft)
        .with(&[Flags::LOCAL, Flags::CATEGORY_ADMIN, Flags::CATEGORY_DANGEROUS])
        .doc(
            "",
            "Start a snapshot on this node so that its log can be compacted",
            "`OK` once the snapshot has started.",
        )
        .errors("`ERR a snapshot at index ... is already in progress`")
        .own(),
    export::EXPORT,
    export::LOG,
    export::BACKED_UP,
    membership::ADD,
    membership::REMOVE,
    membership::PROMOTE,
    membership::REPLACE,
    membership::MOVE,
    membership::TRANSFER,
];

/// Checks the filter of `COMMAND LIST`. `MODULE` is valid, and matches nothing.
fn check_command_list(args: Args<'_>) -> Result<(), CommandError> {
    let mut operands = args.iter().skip(2);
    let is_filter = |by| ["aclcat", "pattern", "module"].iter().any(|name| is(by, name));
    match (operands.next(), operands.next(), operands.next(), operands.next()) {
        (None, ..) => Ok(()),
        (Some(keyword), Some(by), Some(_), None) if is(keyword, "filterby") && is_filter(by) => {
            glob::check(args.iter().skip(4))
        }
        _ => Err(CommandError::Syntax),
    }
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

/// A parsed HELLO command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Hello<'a> {
    /// The protocol to use, starting with this command's reply. `None` keeps the current one.
    pub protocol: Option<Protocol>,
    /// The connection's new name. An empty name clears it.
    pub name: Option<&'a [u8]>,
}

/// Parses HELLO. The AUTH option is accepted, but its credentials are not checked here.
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

/// Rejects a name that would break the line format of CLIENT LIST.
fn check_name(name: &[u8], what: &'static str) -> Result<(), CommandError> {
    let printable = name.iter().all(|byte| (b'!'..=b'~').contains(byte));
    if printable { Ok(()) } else { Err(CommandError::ClientName(what)) }
}

/// An attribute set by CLIENT SETINFO.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClientAttribute<'a> {
    /// The client library's name.
    LibraryName(&'a [u8]),
    /// The client library's version.
    LibraryVersion(&'a [u8]),
}

/// Parses CLIENT SETINFO.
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

/// Parses CLIENT READMODE.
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
