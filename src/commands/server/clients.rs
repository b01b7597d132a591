//! Declares `CLIENT LIST`, `KILL`, `PAUSE`, `REPLY`, `UNBLOCK` and related subcommands.

use std::collections::BTreeSet;

use raftkv_base::limits;
use raftkv_base::types::ServerId;
use raftkv_proto::integer::parse_integer;
use raftkv_proto::reply::escape_echo;

use crate::prelude::*;
use crate::server::general::timeout_ms;

pub(crate) const LIST: Spec = Spec::new("client|list", -2, Node)
    .check(|args| list(args).map(drop))
    .marked(Trait::IgnoresStore)
    .marked(Trait::AwaitsEarlier)
    .group(Group::Connection)
    .with(&[Flags::LOCAL, Flags::ADMIN])
    .doc(
        "[TYPE normal | master | replica | pubsub] [ID client-id ...] [NODE id | SELF | ALL]",
        "Get the list of client connections",
        "A line for each connection.",
    )
    .complexity("O(N) where N is the number of client connections")
    .since("2.4.0")
    .tips(&["nondeterministic_output"])
    .errors("`ERR Unknown client type '...'`, `ERR Invalid client ID`")
    .differs("Covers this node or [all nodes](COMPATIBILITY.md#clients-of-other-nodes). `qbuf-free`, `argv-mem`, `rbs`, `rbp` and `obl` are 0.");

pub(crate) const KILL: Spec = Spec::new("client|kill", -3, Node)
    .marked(Trait::Audited)
    .marked(Trait::IgnoresStore)
    .check(|args| kill(args).map(drop))
    .group(Group::Connection)
    .with(&[Flags::LOCAL, Flags::ADMIN])
    .doc(
        "ip:port | [ID client-id] [TYPE type] [USER username] [ADDR ip:port] [LADDR ip:port] \
         [IP ip] [NAME name] [SKIPME yes | no] [MAXAGE seconds] [NODE id | SELF | ALL]",
        "Kill the connection of a client",
        "`OK` for the address form, otherwise the number of connections closed.",
    )
    .complexity("O(N) where N is the number of client connections")
    .since("2.4.0")
    .errors(
        "`ERR No such client`, `ERR No such user '...'`, `ERR client-id should be greater than 0`",
    )
    .differs("Covers the same nodes as CLIENT LIST. A write already sent may still be applied.");

pub(crate) const PAUSE: Spec = Spec::new("client|pause", -3, Node)
    .marked(Trait::Audited)
    .marked(Trait::DelaysLater)
    .marked(Trait::IgnoresStore)
    .check(|args| pause(args).map(drop))
    .group(Group::Connection)
    .with(&[Flags::LOCAL, Flags::ADMIN])
    .doc(
        "timeout [WRITE | ALL] [NODE SELF]",
        "Hold the cluster's writes, or all commands of this node's clients, for some time",
        help::OK,
    )
    .since("3.0.0")
    .errors("`ERR timeout is negative`, `ERR CLIENT PAUSE mode must be WRITE or ALL`")
    .differs(
        "`WRITE` needs a majority, lasts through elections and extends leases; it is refused in a \
         transaction. `ALL` and `NODE SELF` affect only this node's clients. Keys continue to expire. A packet that contains a write \
         is held in full. `AUTH`, `SELECT`, `RAFT REPORT` and `CLIENT UNPAUSE` are not held.",
    );

pub(crate) const UNPAUSE: Spec = Spec::new("client|unpause", 2, Node)
    .marked(Trait::Audited)
    .marked(Trait::Probes)
    .marked(Trait::IgnoresStore)
    .group(Group::Connection)
    .with(&[Flags::LOCAL, Flags::ADMIN])
    .doc("", "Resume processing of clients that were paused", help::OK)
    .complexity("O(N) where N is the number of paused clients")
    .since("6.2.0")
    .differs("It also runs during an ALL pause.");

pub(crate) const REPLY: Spec = Spec::new("client|reply", 3, Node)
    .marked(Trait::NotInTransactions)
    .check(|args| reply_mode(args).map(drop))
    .group(Group::Connection)
    .with(&[Flags::LOCAL])
    .doc(
        "ON | OFF | SKIP",
        "Instruct the server whether to reply to commands",
        "`OK` for ON, nothing for OFF and SKIP.",
    )
    .since("3.2.0")
    .errors("`ERR syntax error`");

pub(crate) const UNBLOCK: Spec = Spec::new("client|unblock", -3, Node)
    .check(|args| unblock(args).map(drop))
    .group(Group::Connection)
    .with(&[Flags::LOCAL, Flags::ADMIN])
    .doc(
        "client-id [TIMEOUT | ERROR]",
        "Unblock a client that is waiting in a blocking command",
        "1 if the client was blocked, otherwise 0.",
    )
    .complexity("O(log N) where N is the number of client connections")
    .since("5.0.0")
    .errors("`ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR`")
    .differs("Covers the same nodes as CLIENT LIST.");

pub(crate) const NO_EVICT: Spec = Spec::new("client|no-evict", 3, Local)
    .check(check_switch)
    .group(Group::Connection)
    .with(&[Flags::LOCAL, Flags::ADMIN])
    .doc("ON | OFF", "Set client eviction mode for the current connection; has no effect", help::OK)
    .since("7.0.0")
    .errors("`ERR syntax error`")
    .differs("It has no effect.");

pub(crate) const NO_TOUCH: Spec = Spec::new("client|no-touch", 3, Local)
    .check(check_switch)
    .group(Group::Connection)
    .with(&[Flags::LOCAL])
    .doc(
        "ON | OFF",
        "Set whether this connection updates key access times; has no effect",
        help::OK,
    )
    .since("7.2.0")
    .errors("`ERR syntax error`")
    .differs("Every read of a key in `limits.cache_keys` delays its eviction.");

pub(crate) const GETREDIR: Spec = Spec::new("client|getredir", 2, Node)
    .group(Group::Connection)
    .with(&[Flags::LOCAL])
    .doc(
        "",
        "Get tracking notifications redirection client ID if any",
        "The ID of the client that receives invalidations; 0 if not redirected, -1 if tracking is \
         off.",
    )
    .since("6.0.0");

pub(crate) const TRACKINGINFO: Spec = Spec::new("client|trackinginfo", 2, Node)
    .group(Group::Connection)
    .with(&[Flags::LOCAL])
    .doc(
        "",
        "Return information about server assisted client side caching for the connection",
        "A map of flags, redirection and prefixes.",
    )
    .since("6.2.0");

pub(crate) const CAPA: Spec = Spec::new("client|capa", -3, Local)
    .group(Group::Connection)
    .with(&[Flags::LOCAL])
    .doc(
        "capability [capability ...]",
        "Declare client capabilities; redirect enables redirection to the leader",
        help::OK,
    )
    .since("0.1.0")
    .differs(
        "A Valkey command. With `redirect`, a non-leader returns `REDIRECT host:port` for this \
         connection's key commands; after READONLY, only for writes.",
    );

fn check_switch(args: Args<'_>) -> Result<(), CommandError> {
    let word = args.get(2).unwrap_or_default();
    if is(word, "on") || is(word, "off") { Ok(()) } else { Err(CommandError::Syntax) }
}

/// Redis's client types.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClientKind {
    /// A client without subscriptions.
    Normal,
    /// A master or replica. Matches no client, because nodes do not connect to each other as
    /// clients.
    Peer,
    /// A client with at least one subscription.
    PubSub,
}

fn kind(word: &[u8]) -> Result<ClientKind, CommandError> {
    if is(word, "normal") {
        Ok(ClientKind::Normal)
    } else if is(word, "master") || is(word, "replica") || is(word, "slave") {
        Ok(ClientKind::Peer)
    } else if is(word, "pubsub") {
        Ok(ClientKind::PubSub)
    } else {
        Err(CommandError::ClientType(escape_echo(word, limits::ECHO_BYTES)))
    }
}

/// The nodes whose clients a command covers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Nodes {
    Own,
    All,
    One(ServerId),
}

/// Splits the final filter `NODE` from CLIENT LIST or KILL.
pub fn split_nodes(args: Args<'_>) -> Result<(Args<'_>, Option<Nodes>), CommandError> {
    let at = args.len().saturating_sub(2).max(2);
    let (Some(name), Some(value)) = (args.get(at), args.get(at + 1)) else {
        return Ok((args, None));
    };
    let nodes = match parse_integer(value) {
        _ if !is(name, "node") => return Ok((args, None)),
        _ if is(value, "self") => Nodes::Own,
        _ if is(value, "all") => Nodes::All,
        Some(id @ 1..) => Nodes::One(ServerId(id as u64)),
        _ => return Err(CommandError::Syntax),
    };
    Ok((args.first(at).expect("it has more arguments"), Some(nodes)))
}

/// The filter of CLIENT LIST.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum List {
    /// All clients.
    All,
    /// Clients of one type.
    Kind(ClientKind),
    /// Clients with these IDs.
    Ids(BTreeSet<u64>),
}

/// Parses CLIENT LIST.
///
/// # Errors
/// Fails on an unknown filter or an invalid filter value.
pub fn list(args: Args<'_>) -> Result<List, CommandError> {
    let (args, _) = split_nodes(args)?;
    match (args.len(), args.get(2), args.get(3)) {
        (2, ..) => Ok(List::All),
        (4, Some(word), Some(name)) if is(word, "type") => kind(name).map(List::Kind),
        (_, Some(word), Some(_)) if is(word, "id") => {
            // As in Redis, an ID below 1 matches no client but is not an error.
            let id = |word| parse_integer(word).ok_or(CommandError::ClientId);
            let ids: Result<Vec<i64>, _> = args.iter().skip(3).map(id).collect();
            Ok(List::Ids(ids?.into_iter().filter_map(|id| u64::try_from(id).ok()).collect()))
        }
        _ => Err(CommandError::Syntax),
    }
}

/// The filters of CLIENT KILL. A client must match all that are given.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Kill<'a> {
    /// Whether this is the address-only form, which replies `OK` or an error.
    pub is_old_form: bool,
    /// The client ID.
    pub id: Option<u64>,
    /// The client type.
    pub kind: Option<ClientKind>,
    /// The client's address, as CLIENT LIST shows it.
    pub address: Option<&'a [u8]>,
    /// The local address that the client is connected to.
    pub local_address: Option<&'a [u8]>,
    /// Whether the calling client may be killed too.
    pub includes_self: bool,
}

/// Parses CLIENT KILL.
///
/// # Errors
/// Fails on an unknown filter or an invalid filter value.
pub fn kill(args: Args<'_>) -> Result<Kill<'_>, CommandError> {
    let (args, _) = split_nodes(args)?;
    if args.len() == 3 {
        let address = args.get(2);
        return Ok(Kill { is_old_form: true, address, includes_self: true, ..Kill::default() });
    }
    let mut kill = Kill::default();
    let mut words = args.iter().skip(2);
    while let Some(filter) = words.next() {
        let value = words.next().ok_or(CommandError::Syntax)?;
        if is(filter, "id") {
            let id = parse_integer(value).and_then(|id| u64::try_from(id).ok());
            kill.id = Some(id.filter(|id| *id > 0).ok_or(CommandError::ClientIdPositive)?);
        } else if is(filter, "type") {
            kill.kind = Some(kind(value)?);
        } else if is(filter, "addr") {
            kill.address = Some(value);
        } else if is(filter, "laddr") {
            kill.local_address = Some(value);
        } else if ["user", "maxage", "ip", "name"].iter().any(|name| is(filter, name)) {
            // The node checks and applies these, because `Kill` has no fields for them.
        } else if is(filter, "skipme") && is(value, "yes") {
            kill.includes_self = false;
        } else if is(filter, "skipme") && is(value, "no") {
            kill.includes_self = true;
        } else {
            return Err(CommandError::Syntax);
        }
    }
    Ok(kill)
}

/// The mode of CLIENT PAUSE.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Paused {
    /// Pauses clients that send a write.
    Writes,
    /// Pauses all clients.
    All,
}

/// Parses CLIENT PAUSE into a duration in milliseconds and a mode.
///
/// # Errors
/// Fails on an invalid timeout or mode.
pub fn pause(args: Args<'_>) -> Result<Pause, CommandError> {
    let is_own = args.len() > 4 && matches!(split_nodes(args), Ok((_, Some(Nodes::Own))));
    let mode = match (args.len() - 2 * usize::from(is_own), args.get(3)) {
        (3, _) => Paused::All,
        (4, Some(word)) if is(word, "all") => Paused::All,
        (4, Some(word)) if is(word, "write") => Paused::Writes,
        (4, _) => return Err(CommandError::PauseMode),
        _ => return Err(CommandError::subcommand_syntax(args, "CLIENT")),
    };
    let ms = timeout_ms(args.get(2).and_then(parse_integer))?;
    Ok(Pause { ms, mode, covers_cluster: mode == Paused::Writes && !is_own })
}

/// What CLIENT PAUSE asks for.
#[derive(Clone, Copy, Debug)]
pub struct Pause {
    pub ms: u64,
    pub mode: Paused,
    pub covers_cluster: bool,
}

/// Which replies a connection gets.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum ReplyMode {
    /// Send all replies.
    #[default]
    On,
    /// Send no replies.
    Off,
    /// Skip the reply to the next command.
    Skip,
}

/// Parses CLIENT REPLY.
///
/// # Errors
/// Fails unless the mode is ON, OFF or SKIP.
pub fn reply_mode(args: Args<'_>) -> Result<ReplyMode, CommandError> {
    let word = args.get(2).unwrap_or_default();
    if is(word, "on") {
        Ok(ReplyMode::On)
    } else if is(word, "off") {
        Ok(ReplyMode::Off)
    } else if is(word, "skip") {
        Ok(ReplyMode::Skip)
    } else {
        Err(CommandError::Syntax)
    }
}

/// Parses CLIENT UNBLOCK into the client ID and whether to unblock with an error.
///
/// # Errors
/// Fails on an invalid ID or reason.
pub fn unblock(args: Args<'_>) -> Result<(i64, bool), CommandError> {
    let is_error = match (args.len(), args.get(3)) {
        (3, _) => false,
        (4, Some(word)) if is(word, "timeout") => false,
        (4, Some(word)) if is(word, "error") => true,
        (4, _) => return Err(CommandError::UnblockReason),
        _ => return Err(CommandError::subcommand_syntax(args, "CLIENT")),
    };
    let id = args.get(2).and_then(parse_integer).ok_or(CommandError::NotAnInteger)?;
    Ok((id, is_error))
}
