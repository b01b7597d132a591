//! Declarations and parsers for TIME, WAIT, CONFIG SET, DEBUG, SHUTDOWN, SLOWLOG and similar.
//!
//! They follow Redis 7 as far as it applies to a replicated string store, and never enter the log.

use super::connection::{ADMIN, LOADING_STALE, NOSCRIPT_LOADING_STALE};
use crate::kv::commands::{
    Command, ConnectionCommand, Extension, Flags, Group, Handler, ROW, Spec, commands_of, manual,
};
use crate::kv::error::CommandError;
use crate::kv::script::commands as script;
use crate::limits;
use crate::proto::args::Args;
use crate::proto::integer::parse_integer;

/// Which of them it is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ServerCommand {
    /// `TIME`
    Time,
    /// `WAIT numreplicas timeout`: see [`wait`].
    Wait,
    /// `AUTH [username] password`
    Auth,
    /// `RESET`
    Reset,
    /// `CONFIG SET parameter value ...`
    ConfigSet,
    /// `CONFIG RESETSTAT`
    ConfigResetStat,
    /// `CONFIG REWRITE`
    ConfigRewrite,
    /// `DEBUG subcommand ...`: see [`debug`].
    Debug,
    /// `SHUTDOWN`
    Shutdown,
    /// `LASTSAVE`
    LastSave,
    /// `BGSAVE`
    BackgroundSave,
    /// `SAVE`
    Save,
    /// `SWAPDB 0 0`, `FUNCTION FLUSH`, `SCRIPT FLUSH`: there is nothing to do.
    Nothing,
    /// `FUNCTION LIST`: there are none.
    NoFunctions,
    /// `FUNCTION STATS`
    FunctionStats,
    /// `SCRIPT EXISTS sha1 ...`: none does.
    ScriptExists,
    /// `SLOWLOG GET [count]`
    SlowlogGet,
    /// `SLOWLOG LEN`
    SlowlogLen,
    /// `SLOWLOG RESET`
    SlowlogReset,
    /// `LATENCY LATEST`
    LatencyLatest,
    /// `LATENCY HISTORY event`
    LatencyHistory,
    /// `LATENCY RESET [event ...]`
    LatencyReset,
    /// `LATENCY DOCTOR`
    LatencyDoctor,
    /// `LATENCY HISTOGRAM [command ...]`
    LatencyHistogram,
    /// `MEMORY DOCTOR`
    MemoryDoctor,
    /// `MEMORY STATS`
    MemoryStats,
}

/// A command that needs no look at its arguments.
pub(in crate::kv) const fn plain(command: ServerCommand) -> Handler {
    checked(|_| Ok(()), command)
}

pub(in crate::kv) const fn checked(
    check: crate::kv::commands::Check,
    command: ServerCommand,
) -> Handler {
    Handler::Connection { check, command: ConnectionCommand::Server(command) }
}

const SERVER: Command = Command { group: Group::Server, flags: LOADING_STALE, ..ROW };
const SCRIPTING: Command =
    Command { group: Group::Scripting, flags: Flags::NOSCRIPT, arity: 2, ..ROW };
const SLOWLOG: Command = Command { flags: ADMIN, arity: 2, since: "2.2.12", ..SERVER };

pub(in crate::kv) const COMMANDS: &[Spec] = &[
    Command {
        name: "time",
        flags: LOADING_STALE.and(Flags::FAST),
        since: "2.6.0",
        summary: "Return this node's view of the cluster time",
        tips: &["nondeterministic_output"],
        handler: plain(ServerCommand::Time),
        ..SERVER
    }
    .replies("An array of seconds and microseconds.")
    .differs("Returns the time that the cluster has agreed on, at millisecond resolution."),
    Command {
        name: "wait",
        arity: 3,
        flags: Flags::NOSCRIPT.and(Flags::CATEGORY_CONNECTION),
        since: "3.0.0",
        summary: "Wait until this connection's last write is durable on N other nodes",
        usage: "numreplicas timeout",
        tips: &["request_policy:all_shards", "response_policy:agg_min"],
        handler: checked(|args| wait(args).map(drop), ServerCommand::Wait),
        ..ROW
    }
    .replies(
        "The number of nodes, excluding the leader, known to have this connection's last write on \
         disk (or the leader's whole log, if the connection has not written).",
    )
    .errors("`ERR timeout is not an integer or out of range`, `ERR timeout is negative`")
    .differs(
        "Writes are durable on a majority before they are acknowledged, so WAIT is needed only for \
         more copies. Any node accepts it. The leader's count is exact. A follower reports only \
         the majority it knows of; if more is requested, it replies after the full timeout, or \
         immediately if the timeout is 0.",
    ),
    Command {
        name: "auth",
        arity: -2,
        flags: NOSCRIPT_LOADING_STALE.and(Flags::FAST).and(Flags::NO_AUTH).and(Flags::ALLOW_BUSY),
        group: Group::Connection,
        complexity: "O(N) where N is the number of passwords defined for the user",
        summary: "Authenticate to the server",
        usage: "[username] password",
        handler: checked(check_auth, ServerCommand::Auth),
        ..ROW
    }
    .replies(manual::OK)
    .errors(
        "`ERR AUTH <password> called without any password configured for the default user. \
         ...`, `WRONGPASS ...`",
    )
    .differs("Users and passwords set with ACL SETUSER are replicated to all nodes."),
    Command {
        name: "reset",
        flags: NOSCRIPT_LOADING_STALE.and(Flags::FAST).and(Flags::NO_AUTH).and(Flags::ALLOW_BUSY),
        group: Group::Connection,
        since: "6.2.0",
        summary: "Reset the connection",
        handler: plain(ServerCommand::Reset),
        ..ROW
    }
    .replies("`RESET`.")
    .differs("Also cancels watches, subscriptions and tracking."),
    Command {
        name: "shutdown",
        arity: -1,
        flags: ADMIN.and(Flags::ALLOW_BUSY),
        complexity: "O(1), plus the time to transfer leadership",
        summary: "Transfer leadership, finish in-flight requests and stop this node",
        usage: "[NOSAVE | SAVE] [NOW] [FORCE] [ABORT]",
        handler: checked(check_shutdown, ServerCommand::Shutdown),
        ..SERVER
    }
    .replies("None: the connection is closed.")
    .errors("`ERR No shutdown in progress.`, `ERR syntax error`")
    .differs(
        "The node transfers leadership, finishes in-flight requests and exits. Options are ignored \
         because nothing needs saving.",
    ),
    Command {
        name: "lastsave",
        flags: LOADING_STALE
            .and(Flags::FAST)
            .and(Flags::CATEGORY_ADMIN)
            .and(Flags::CATEGORY_DANGEROUS),
        summary: "Return the time of the last snapshot that this process has completed",
        tips: &["nondeterministic_output"],
        handler: plain(ServerCommand::LastSave),
        ..SERVER
    }
    .replies("Unix time of this process's last snapshot, 0 if it took none."),
    Command {
        name: "save",
        flags: Flags::ADMIN.and(Flags::NOSCRIPT),
        complexity: "O(N) where N is the number of keys",
        summary: "Take a snapshot on this node and wait until it is durable",
        handler: plain(ServerCommand::Save),
        ..SERVER
    }
    .replies("`OK`, once the snapshot is durable.")
    .errors("`ERR a snapshot at index ... is already in progress`")
    .differs(
        "Snapshots this node without blocking other clients. Write durability does not depend on \
         it.",
    ),
    Command {
        name: "bgsave",
        arity: -1,
        flags: Flags::ADMIN.and(Flags::NOSCRIPT),
        summary: "Start a snapshot on this node, like RAFT SNAPSHOT",
        usage: "[SCHEDULE]",
        handler: checked(check_save, ServerCommand::BackgroundSave),
        ..SERVER
    }
    .replies("`Background saving started`.")
    .errors("`ERR a snapshot at index ... is already in progress`")
    .differs("Like SAVE, but replies immediately."),
    Command {
        name: "debug",
        arity: -2,
        flags: ADMIN,
        complexity: "Depends on subcommand.",
        summary: "Testing commands; requires client.debug_commands",
        usage: "subcommand [argument ...]",
        handler: plain(ServerCommand::Debug),
        ..SERVER
    }
    .replies("Depends on the subcommand: SLEEP, PROTOCOL, ERROR, LOG, SET-ACTIVE-EXPIRE.")
    .errors("`ERR DEBUG command not allowed. ...`")
    .differs(
        "Requires `client.debug_commands`. SLEEP blocks this node's clients, but Raft keeps \
         running. SET-ACTIVE-EXPIRE has no effect because the log drives expiry.",
    ),
    Command {
        name: "slowlog",
        flags: Flags::NONE,
        arity: -2,
        complexity: "Depends on subcommand.",
        summary: "A container for slow log commands",
        subcommands: commands_of!(SLOWLOG_SUBCOMMANDS),
        ..SLOWLOG
    }
    .spec()
    .subcommands(SLOWLOG_SUBCOMMANDS),
    Command {
        name: "function",
        flags: Flags::NONE,
        arity: -2,
        since: "7.0.0",
        complexity: "Depends on subcommand.",
        summary: "A container for function commands; functions are unsupported",
        subcommands: commands_of!(FUNCTION_SUBCOMMANDS),
        ..SCRIPTING
    }
    .spec()
    .subcommands(FUNCTION_SUBCOMMANDS),
    Command {
        name: "script",
        flags: Flags::NONE,
        arity: -2,
        since: "2.6.0",
        complexity: "Depends on subcommand.",
        summary: "A container for Lua script management commands",
        subcommands: commands_of!(SCRIPT_SUBCOMMANDS),
        ..SCRIPTING
    }
    .spec()
    .subcommands(SCRIPT_SUBCOMMANDS),
];

const SLOWLOG_SUBCOMMANDS: &[Spec] = &[
    Command {
        name: "slowlog|get",
        arity: -2,
        complexity: "O(N) where N is the number of entries returned",
        summary: "Get the slow log's entries, timed from arrival to reply",
        usage: "[count]",
        tips: &["request_policy:all_nodes", "nondeterministic_output"],
        handler: checked(|args| slowlog_count(args).map(drop), ServerCommand::SlowlogGet),
        ..SLOWLOG
    }
    .replies("An array of entries: ID, Unix time, microseconds, arguments, address, name.")
    .errors("`ERR count should be greater than or equal to -1`")
    .differs(
        "Commands are timed from arrival to reply, including replication and disk writes on a \
         majority. Node-local commands are not logged.",
    ),
    Command {
        name: "slowlog|len",
        summary: "Get the slow log's length",
        tips: &["request_policy:all_nodes", "response_policy:agg_sum", "nondeterministic_output"],
        handler: plain(ServerCommand::SlowlogLen),
        ..SLOWLOG
    }
    .replies("The number of entries.")
    .differs(manual::PER_NODE),
    Command {
        name: "slowlog|reset",
        complexity: "O(N) where N is the number of entries in the slowlog",
        summary: "Clear all entries from the slow log",
        tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
        handler: plain(ServerCommand::SlowlogReset),
        ..SLOWLOG
    }
    .replies(manual::OK)
    .differs(manual::PER_NODE),
];

const FUNCTION_SUBCOMMANDS: &[Spec] = &[
    Command {
        name: "function|flush",
        flags: SCRIPTING.flags.and(Flags::CATEGORY_WRITE),
        arity: -2,
        since: "7.0.0",
        summary: "Delete all functions; has no effect",
        usage: "[ASYNC | SYNC]",
        tips: &["request_policy:all_shards", "response_policy:all_succeeded"],
        handler: checked(check_function_flush, ServerCommand::Nothing),
        ..SCRIPTING
    }
    .replies(manual::OK)
    .errors("`ERR FUNCTION FLUSH only supports SYNC|ASYNC option`")
    .differs("Functions are unsupported; the command is accepted because test harnesses send it."),
    Command {
        name: "function|list",
        arity: -2,
        since: "7.0.0",
        summary: "List all functions; always empty",
        usage: "[LIBRARYNAME library-name-pattern] [WITHCODE]",
        tips: &["nondeterministic_output_order"],
        handler: plain(ServerCommand::NoFunctions),
        ..SCRIPTING
    }
    .replies("An empty array.")
    .differs("Functions are unsupported."),
    Command {
        name: "function|stats",
        since: "7.0.0",
        flags: Flags::NOSCRIPT.and(Flags::ALLOW_BUSY),
        summary: "Report that no function is running",
        tips: &["nondeterministic_output", "request_policy:all_shards", "response_policy:special"],
        handler: plain(ServerCommand::FunctionStats),
        ..SCRIPTING
    }
    .replies("A map.")
    .differs("Functions are unsupported."),
    Command {
        name: "function|kill",
        since: "7.0.0",
        flags: Flags::NOSCRIPT.and(Flags::ALLOW_BUSY),
        summary: "Always fails: no function is running",
        handler: checked(|_| Err(CommandError::NotBusy), ServerCommand::Nothing),
        ..SCRIPTING
    }
    .replies("")
    .errors("`NOTBUSY No scripts in execution right now.`")
    .differs("Functions are unsupported."),
];

const SCRIPT_SUBCOMMANDS: &[Spec] = &[
    script::LOAD,
    script::EXISTS,
    script::FLUSH,
    Spec {
        extension: Some(Extension::ScriptKill),
        ..Command {
            name: "script|kill",
            since: "2.6.0",
            flags: Flags::NOSCRIPT.and(Flags::ALLOW_BUSY),
            summary: "Stop the script that runs on this node or on the leader",
            handler: plain(ServerCommand::Nothing),
            ..SCRIPTING
        }
        .replies(manual::OK)
        .errors("`NOTBUSY No scripts in execution right now.`")
        .differs("Also stops a script that has written, which then has no effect.")
    },
];

/// `CONFIG SET`
pub(in crate::kv) const CONFIG_SET: Spec = Command {
    name: "config|set",
    arity: -4,
    flags: ADMIN,
    since: "2.0.0",
    complexity: "O(N) when N is the number of configuration parameters provided",
    summary: "Set parameters on this node until it restarts",
    usage: "parameter value [parameter value ...]",
    tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
    handler: checked(
        |args| match args.len() % 2 {
            0 => Ok(()),
            _ => Err(CommandError::Syntax),
        },
        ServerCommand::ConfigSet,
    ),
    ..SERVER
}
.replies(manual::OK)
.errors(
    "`ERR Unknown option or number of arguments for CONFIG SET - '...'`, `ERR CONFIG SET \
         failed (possibly related to argument '...') - ...`",
)
.differs(
    "Changes apply to this node until it restarts. `maxmemory`, `notify-keyspace-events`, \
         `slowlog-log-slower-than`, `slowlog-max-len`, `latency-monitor-threshold`, `timeout` and \
         `maxclients` can change; `maxclients` cannot exceed its startup value. A client is \
         subject to both the leader's `maxmemory` and its own node's, so set it on every node. \
         Other parameters accept only their current value.",
);

/// `CONFIG RESETSTAT`
pub(in crate::kv) const CONFIG_RESETSTAT: Spec = Command {
    name: "config|resetstat",
    arity: 2,
    flags: ADMIN,
    since: "2.0.0",
    summary: "Reset the INFO stats counters and raft_longest_turn_us",
    tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
    handler: plain(ServerCommand::ConfigResetStat),
    ..SERVER
}
.replies(manual::OK)
.differs(manual::PER_NODE);

/// `CONFIG REWRITE`
pub(in crate::kv) const CONFIG_REWRITE: Spec = Command {
    name: "config|rewrite",
    arity: 2,
    flags: ADMIN,
    since: "2.8.0",
    summary: "Unsupported: the server never rewrites node.toml",
    handler: checked(|_| Err(CommandError::NoRewrite), ServerCommand::ConfigRewrite),
    ..SERVER
}
.replies("")
.errors("`ERR node.toml is never written by the server: ...`")
.differs("Always fails.");

/// `MEMORY DOCTOR`
pub(in crate::kv) const MEMORY_DOCTOR: Spec = Command {
    name: "memory|doctor",
    arity: 2,
    flags: Flags::NONE,
    since: "4.0.0",
    summary: "Outputs memory problems report",
    tips: &["nondeterministic_output", "request_policy:all_shards", "response_policy:special"],
    handler: plain(ServerCommand::MemoryDoctor),
    ..SERVER
}
.replies("A human-readable report.")
.differs(manual::PER_NODE);

/// `MEMORY STATS`
pub(in crate::kv) const MEMORY_STATS: Spec = Command {
    name: "memory|stats",
    arity: 2,
    flags: Flags::NONE,
    since: "4.0.0",
    summary: "Show memory usage details",
    tips: &["nondeterministic_output", "request_policy:all_shards", "response_policy:special"],
    handler: plain(ServerCommand::MemoryStats),
    ..SERVER
}
.replies("A map of statistics.")
.differs("Includes only a few of Redis's fields.");

fn is(word: &[u8], name: &[u8]) -> bool {
    word.eq_ignore_ascii_case(name)
}

/// What a WAIT asks for: how many other nodes, and for how many milliseconds at most, 0 for ever.
///
/// # Errors
/// A number that is none, or below 0.
pub fn wait(args: Args<'_>) -> Result<(usize, u64), CommandError> {
    let number = |at| args.get(at).and_then(parse_integer);
    let replicas = number(1).ok_or(CommandError::NotAnInteger)?;
    let replicas = usize::try_from(replicas).unwrap_or(0);
    Ok((replicas, timeout_ms(number(2))?))
}

/// A time-out in milliseconds, as Redis's blocking commands and CLIENT PAUSE take it.
///
/// # Errors
/// A number that is none, or below 0.
pub(in crate::kv) fn timeout_ms(number: Option<i64>) -> Result<u64, CommandError> {
    let number = number.ok_or(CommandError::TimeoutNotAnInteger)?;
    u64::try_from(number).map_err(|_| CommandError::TimeoutNegative)
}

/// The node checks the credentials.
fn check_auth(args: Args<'_>) -> Result<(), CommandError> {
    if args.len() <= 3 { Ok(()) } else { Err(CommandError::Syntax) }
}

fn check_shutdown(args: Args<'_>) -> Result<(), CommandError> {
    let (mut saves, mut aborts) = (None, false);
    for word in args.iter().skip(1) {
        if is(word, b"save") || is(word, b"nosave") {
            let wants = is(word, b"save");
            if saves.replace(wants).is_some_and(|before| before != wants) {
                return Err(CommandError::Syntax);
            }
        } else if is(word, b"abort") {
            aborts = true;
        } else if !is(word, b"now") && !is(word, b"force") {
            return Err(CommandError::Syntax);
        }
    }
    match aborts {
        true if args.len() > 2 => Err(CommandError::Syntax),
        true => Err(CommandError::NoShutdown),
        false => Ok(()),
    }
}

fn check_save(args: Args<'_>) -> Result<(), CommandError> {
    match (args.len(), args.get(1)) {
        (1, _) => Ok(()),
        (2, Some(word)) if is(word, b"schedule") => Ok(()),
        _ => Err(CommandError::Syntax),
    }
}

fn takes_async(args: Args<'_>) -> bool {
    match (args.len(), args.get(2)) {
        (2, _) => true,
        (3, Some(word)) => is(word, b"async") || is(word, b"sync"),
        _ => false,
    }
}

fn check_function_flush(args: Args<'_>) -> Result<(), CommandError> {
    if takes_async(args) { Ok(()) } else { Err(CommandError::FlushMode("FUNCTION")) }
}

/// How many entries a SLOWLOG GET asks for: ten, unless it says; -1 for all.
///
/// # Errors
/// A number that is none, or below -1.
pub fn slowlog_count(args: Args<'_>) -> Result<usize, CommandError> {
    match (args.len(), args.get(2).and_then(parse_integer)) {
        (2, _) => Ok(limits::SLOWLOG_SHOWN),
        (3, Some(-1)) => Ok(usize::MAX),
        (3, Some(count)) => usize::try_from(count).map_err(|_| CommandError::SlowlogCount),
        (3, None) => Err(CommandError::SlowlogCount),
        _ => Err(CommandError::WrongCount("slowlog|get")),
    }
}

/// What a DEBUG asks for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Debug<'a> {
    /// `SLEEP seconds`: this node's clients are held for so many milliseconds.
    Sleep(u64),
    /// `SET-ACTIVE-EXPIRE 0|1`: there is nothing to be set, keys expire by the log.
    SetActiveExpire,
    /// `PROTOCOL type`: a reply of that type.
    Protocol(&'a [u8]),
    /// `ERROR text`
    Error(&'a [u8]),
    /// `LOG text`: a line for this node's log.
    Log(&'a [u8]),
}

/// Reads a DEBUG.
///
/// # Errors
/// A subcommand that isn't offered, or its arguments.
pub fn debug(args: Args<'_>) -> Result<Debug<'_>, CommandError> {
    let name = args.get(1).unwrap_or_default();
    let unknown = || CommandError::subcommand_syntax(args, "DEBUG");
    let argument = if args.len() == 3 { args.get(2) } else { None };
    let argument = argument.ok_or_else(unknown)?;
    if is(name, b"sleep") {
        let seconds = std::str::from_utf8(argument).ok().and_then(|text| text.parse::<f64>().ok());
        let seconds = seconds.filter(|seconds| (0.0..=limits::DEBUG_SLEEP_S).contains(seconds));
        return Ok(Debug::Sleep((seconds.ok_or(CommandError::NotAFloat)? * 1000.0) as u64));
    }
    if is(name, b"set-active-expire") {
        return Ok(Debug::SetActiveExpire);
    }
    if is(name, b"protocol") {
        return Ok(Debug::Protocol(argument));
    }
    if is(name, b"error") {
        return Ok(Debug::Error(argument));
    }
    if is(name, b"log") {
        return Ok(Debug::Log(argument));
    }
    Err(unknown())
}
