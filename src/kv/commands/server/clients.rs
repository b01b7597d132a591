//! Declarations and parsers for CLIENT LIST, KILL, PAUSE, REPLY, UNBLOCK and related subcommands.
//!
//! They follow Redis 7, affect only the receiving node's clients and never enter the log.

use std::collections::BTreeSet;

use super::connection::{ADMIN, NOSCRIPT_LOADING_STALE};
use super::general::timeout_ms;
use crate::kv::commands::{Command, ConnectionCommand, Group, Handler, ROW, Spec, manual};
use crate::kv::error::CommandError;
use crate::limits;
use crate::proto::args::Args;
use crate::proto::integer::parse_integer;
use crate::proto::reply::escape_echo;

/// Which of them it is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClientCommand {
    /// `CLIENT LIST [TYPE type | ID id ...]`: see [`list`].
    List,
    /// `CLIENT KILL ...`: see [`kill`].
    Kill,
    /// `CLIENT PAUSE timeout [WRITE | ALL]`: see [`pause`].
    Pause,
    /// `CLIENT UNPAUSE`
    Unpause,
    /// `CLIENT REPLY ON | OFF | SKIP`: see [`reply_mode`].
    Reply,
    /// `CLIENT UNBLOCK id [TIMEOUT | ERROR]`: see [`unblock`].
    Unblock,
    /// `CLIENT NO-EVICT`, `CLIENT NO-TOUCH`: nothing is evicted here, and no use is noted.
    Nothing,
    /// `CLIENT GETREDIR`
    GetRedir,
    /// `CLIENT TRACKINGINFO`
    TrackingInfo,
    /// `CLIENT CAPA capability ...`: see [`redirects`].
    Capa,
}

const fn row(
    name: &'static str,
    check: crate::kv::commands::Check,
    command: ClientCommand,
) -> Command {
    Command {
        name,
        group: Group::Connection,
        flags: ADMIN,
        handler: Handler::Connection { check, command: ConnectionCommand::Client(command) },
        ..ROW
    }
}

/// `CLIENT LIST`
pub(in crate::kv) const LIST: Spec = Command {
    arity: -2,
    since: "2.4.0",
    complexity: "O(N) where N is the number of client connections",
    summary: "Get the list of client connections",
    usage: "[TYPE normal | master | replica | pubsub] [ID client-id ...]",
    tips: &["nondeterministic_output"],
    ..row("client|list", |args| list(args).map(drop), ClientCommand::List)
}
.replies("A line for each connection.")
.errors("`ERR Unknown client type '...'`, `ERR Invalid client ID`")
.differs("Lists this node's clients, with only the fields that apply to raftkv.");

/// `CLIENT KILL`
pub(in crate::kv) const KILL: Spec = Command {
    arity: -3,
    since: "2.4.0",
    complexity: "O(N) where N is the number of client connections",
    summary: "Kill the connection of a client",
    usage: "ip:port | [ID client-id] [TYPE type] [USER username] [ADDR ip:port] [LADDR ip:port] \
            [SKIPME yes | no]",
    ..row("client|kill", |args| kill(args).map(drop), ClientCommand::Kill)
}
.replies("`OK` for the address form, otherwise the number of connections closed.")
.errors(
    "`ERR No such client`, `ERR No such user '...'`, `ERR client-id should be greater than \
         0`",
)
.differs("Affects only this node's clients. A write already sent may still be applied.");

/// `CLIENT PAUSE`
pub(in crate::kv) const PAUSE: Spec = Command {
    arity: -3,
    since: "3.0.0",
    summary: "Stop processing commands from clients of this node for some time",
    usage: "timeout [WRITE | ALL]",
    ..row("client|pause", |args| pause(args).map(drop), ClientCommand::Pause)
}
.replies(manual::OK)
.errors("`ERR timeout is negative`, `ERR CLIENT PAUSE mode must be WRITE or ALL`")
.differs(
    "Affects only this node's clients; keys continue to expire. A packet that contains a write \
         is held in full.",
);

/// `CLIENT UNPAUSE`
pub(in crate::kv) const UNPAUSE: Spec = Command {
    arity: 2,
    since: "6.2.0",
    complexity: "O(N) where N is the number of paused clients",
    summary: "Resume processing of clients that were paused",
    ..row("client|unpause", |_| Ok(()), ClientCommand::Unpause)
}
.replies(manual::OK)
.differs("An ALL pause also blocks this command, as in Redis.");

/// `CLIENT REPLY`
pub(in crate::kv) const REPLY: Spec = Command {
    arity: 3,
    flags: NOSCRIPT_LOADING_STALE,
    since: "3.2.0",
    summary: "Instruct the server whether to reply to commands",
    usage: "ON | OFF | SKIP",
    ..row("client|reply", |args| reply_mode(args).map(drop), ClientCommand::Reply)
}
.replies("`OK` for ON, nothing for OFF and SKIP.")
.errors("`ERR syntax error`");

/// `CLIENT UNBLOCK`
pub(in crate::kv) const UNBLOCK: Spec = Command {
    arity: -3,
    since: "5.0.0",
    complexity: "O(log N) where N is the number of client connections",
    summary: "Unblock a client that is waiting in a blocking command",
    usage: "client-id [TIMEOUT | ERROR]",
    ..row("client|unblock", |args| unblock(args).map(drop), ClientCommand::Unblock)
}
.replies("1 if the client was blocked, otherwise 0.")
.errors("`ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR`")
.differs("Affects only this node's clients.");

/// `CLIENT NO-EVICT`
pub(in crate::kv) const NO_EVICT: Spec = Command {
    arity: 3,
    since: "7.0.0",
    summary: "Set client eviction mode for the current connection; has no effect",
    usage: "ON | OFF",
    ..row("client|no-evict", check_switch, ClientCommand::Nothing)
}
.replies(manual::OK)
.errors("`ERR syntax error`")
.differs("Nothing is evicted.");

/// `CLIENT NO-TOUCH`
pub(in crate::kv) const NO_TOUCH: Spec = Command {
    arity: 3,
    flags: NOSCRIPT_LOADING_STALE,
    since: "7.2.0",
    summary: "Set whether this connection updates key access times; has no effect",
    usage: "ON | OFF",
    ..row("client|no-touch", check_switch, ClientCommand::Nothing)
}
.replies(manual::OK)
.errors("`ERR syntax error`")
.differs("Access times are not tracked.");

/// `CLIENT GETREDIR`
pub(in crate::kv) const GETREDIR: Spec = Command {
    arity: 2,
    flags: NOSCRIPT_LOADING_STALE,
    since: "6.0.0",
    summary: "Get tracking notifications redirection client ID if any",
    ..row("client|getredir", |_| Ok(()), ClientCommand::GetRedir)
}
.replies(
    "The ID of the client that receives invalidations; 0 if not redirected, -1 if tracking is \
         off.",
);

/// `CLIENT TRACKINGINFO`
pub(in crate::kv) const TRACKINGINFO: Spec = Command {
    arity: 2,
    flags: NOSCRIPT_LOADING_STALE,
    since: "6.2.0",
    summary: "Return information about server assisted client side caching for the connection",
    ..row("client|trackinginfo", |_| Ok(()), ClientCommand::TrackingInfo)
}
.replies("A map of flags, redirection and prefixes.");

/// `CLIENT CAPA`
pub(in crate::kv) const CAPA: Spec = Command {
    arity: -3,
    flags: NOSCRIPT_LOADING_STALE,
    since: "0.1.0",
    summary: "Declare client capabilities; redirect enables redirection to the leader",
    usage: "capability [capability ...]",
    ..row("client|capa", |_| Ok(()), ClientCommand::Capa)
}
.replies(manual::OK)
.differs(
    "A Valkey command. With `redirect`, a non-leader returns `REDIRECT host:port` for this \
         connection's key commands; after READONLY, only for writes.",
);

/// Whether a CLIENT CAPA names `redirect`. What is unknown is passed over, as in Valkey.
pub fn redirects(args: Args<'_>) -> bool {
    args.iter().skip(2).any(|word| is(word, b"redirect"))
}

fn is(word: &[u8], name: &[u8]) -> bool {
    word.eq_ignore_ascii_case(name)
}

fn check_switch(args: Args<'_>) -> Result<(), CommandError> {
    let word = args.get(2).unwrap_or_default();
    if is(word, b"on") || is(word, b"off") { Ok(()) } else { Err(CommandError::Syntax) }
}

/// Redis's kinds of clients.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClientKind {
    /// All but those that have subscribed to something.
    Normal,
    /// What isn't there: nodes are not each other's clients.
    Peer,
    /// Those that have subscribed to something.
    PubSub,
}

fn kind(word: &[u8]) -> Result<ClientKind, CommandError> {
    if is(word, b"normal") {
        Ok(ClientKind::Normal)
    } else if is(word, b"master") || is(word, b"replica") || is(word, b"slave") {
        Ok(ClientKind::Peer)
    } else if is(word, b"pubsub") {
        Ok(ClientKind::PubSub)
    } else {
        Err(CommandError::ClientType(escape_echo(word, limits::ECHO_BYTES)))
    }
}

/// Whom CLIENT LIST shows.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum List {
    /// Everybody.
    All,
    /// Those of a kind.
    Kind(ClientKind),
    /// Those with these numbers.
    Ids(BTreeSet<u64>),
}

/// Reads a CLIENT LIST.
///
/// # Errors
/// A filter that is unknown, or whose value is.
pub fn list(args: Args<'_>) -> Result<List, CommandError> {
    match (args.len(), args.get(2), args.get(3)) {
        (2, ..) => Ok(List::All),
        (4, Some(word), Some(name)) if is(word, b"type") => kind(name).map(List::Kind),
        (_, Some(word), Some(_)) if is(word, b"id") => {
            // Nobody has a number below 1; asking for one is no error, as in Redis.
            let id = |word| parse_integer(word).ok_or(CommandError::ClientId);
            let ids: Result<Vec<i64>, _> = args.iter().skip(3).map(id).collect();
            Ok(List::Ids(ids?.into_iter().filter_map(|id| u64::try_from(id).ok()).collect()))
        }
        _ => Err(CommandError::Syntax),
    }
}

/// Whom CLIENT KILL ends: who fits all that is given.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Kill<'a> {
    /// The form with an address alone, whose answer is `OK` or an error.
    pub is_old_form: bool,
    /// The number.
    pub id: Option<u64>,
    /// The kind.
    pub kind: Option<ClientKind>,
    /// The address, as CLIENT LIST shows it.
    pub address: Option<&'a [u8]>,
    /// The address that it is connected to.
    pub local_address: Option<&'a [u8]>,
    /// Whether who asks is meant too.
    pub includes_self: bool,
}

/// Reads a CLIENT KILL.
///
/// # Errors
/// A filter that is unknown, or whose value is.
pub fn kill(args: Args<'_>) -> Result<Kill<'_>, CommandError> {
    if args.len() == 3 {
        let address = args.get(2);
        return Ok(Kill { is_old_form: true, address, includes_self: true, ..Kill::default() });
    }
    let mut kill = Kill::default();
    let mut words = args.iter().skip(2);
    while let Some(filter) = words.next() {
        let value = words.next().ok_or(CommandError::Syntax)?;
        if is(filter, b"id") {
            let id = parse_integer(value).and_then(|id| u64::try_from(id).ok());
            kill.id = Some(id.filter(|id| *id > 0).ok_or(CommandError::ClientIdPositive)?);
        } else if is(filter, b"type") {
            kill.kind = Some(kind(value)?);
        } else if is(filter, b"addr") {
            kill.address = Some(value);
        } else if is(filter, b"laddr") {
            kill.local_address = Some(value);
        } else if is(filter, b"user") {
            // The node applies this filter, because it knows the users.
        } else if is(filter, b"skipme") && is(value, b"yes") {
            kill.includes_self = false;
        } else if is(filter, b"skipme") && is(value, b"no") {
            kill.includes_self = true;
        } else {
            return Err(CommandError::Syntax);
        }
    }
    Ok(kill)
}

/// Whom CLIENT PAUSE holds.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Paused {
    /// Whoever sends a write.
    Writes,
    /// Everybody.
    All,
}

/// Reads a CLIENT PAUSE: for how many milliseconds, and whom.
///
/// # Errors
/// A time that is none, or a mode.
pub fn pause(args: Args<'_>) -> Result<(u64, Paused), CommandError> {
    let whom = match (args.len(), args.get(3)) {
        (3, _) => Paused::All,
        (4, Some(word)) if is(word, b"all") => Paused::All,
        (4, Some(word)) if is(word, b"write") => Paused::Writes,
        (4, _) => return Err(CommandError::PauseMode),
        _ => return Err(CommandError::subcommand_syntax(args, "CLIENT")),
    };
    Ok((timeout_ms(args.get(2).and_then(parse_integer))?, whom))
}

/// Which replies a connection gets.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum ReplyMode {
    /// All.
    #[default]
    On,
    /// None.
    Off,
    /// All but that to the next command.
    Skip,
}

/// Reads a CLIENT REPLY.
///
/// # Errors
/// Any other word.
pub fn reply_mode(args: Args<'_>) -> Result<ReplyMode, CommandError> {
    let word = args.get(2).unwrap_or_default();
    if is(word, b"on") {
        Ok(ReplyMode::On)
    } else if is(word, b"off") {
        Ok(ReplyMode::Off)
    } else if is(word, b"skip") {
        Ok(ReplyMode::Skip)
    } else {
        Err(CommandError::Syntax)
    }
}

/// Reads a CLIENT UNBLOCK: whom, and whether with an error.
///
/// # Errors
/// An id that is none, or another word.
pub fn unblock(args: Args<'_>) -> Result<(i64, bool), CommandError> {
    let is_error = match (args.len(), args.get(3)) {
        (3, _) => false,
        (4, Some(word)) if is(word, b"timeout") => false,
        (4, Some(word)) if is(word, b"error") => true,
        (4, _) => return Err(CommandError::UnblockReason),
        _ => return Err(CommandError::subcommand_syntax(args, "CLIENT")),
    };
    let id = args.get(2).and_then(parse_integer).ok_or(CommandError::NotAnInteger)?;
    Ok((id, is_error))
}
