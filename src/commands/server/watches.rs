//! Declares `KWATCH`, `KUNWATCH` and `KREAD`.

use raftkv_base::limits;
use raftkv_base::types::Revision;
use raftkv_proto::integer::parse_integer;
use raftkv_proto::reply::{push_bulk, push_count, push_number};

use crate::prelude::*;

pub(crate) const COMMANDS: &[Spec] = &[
    Spec::new("kwatch", -2, Node)
        .marked(Trait::NotInTransactions)
        .marked(Trait::WhileSubscribed)
        .check(|args| parse(args).map(drop))
        .group(Group::PubSub)
        .with(&[Flags::NOSCRIPT, Flags::STALE])
        .targets(|args, visit| visit(Target::Prefix(args.get(1).unwrap_or_default()), Access::Read))
        .marked(Trait::WatchesKeys)
        .doc(
            "prefix [FROM revision] [COMMITS]",
            "Stream changes to keys with a prefix, in order, starting from a revision",
            "The starting revision, then the changes after it. In RESP2 each is an array: \
             `kwatch`, the prefix, the event (`set`, `append`, `expire`, `persist`, `del`, \
             `expired`, `clear`, `update` for a collection, `progress`, `compacted`), the revision \
             and, depending on the event, key, value and deadline in milliseconds. With `COMMITS`, \
             the event `commit` follows the last change of each command, transaction or script.",
        )
        .since("0.1.0")
        .errors(
            "`COMPACTED revision ...`: changes up to that revision were discarded; `CLUSTERDOWN \
             ...`: this node receives no updates because it was removed or lost its disk; `ERR too \
             many watches on this node`, `... for this client`: at most 16,384",
        )
        .differs(
            "Not in Redis. Each change is delivered once, in order. To resume on any node, pass \
             the last revision received to `FROM`. A node sends `progress` after five seconds \
             without a change, unless it has lost contact with the cluster and may be stale; after \
             a longer silence, switch nodes. In RESP2 the connection accepts only subscriber \
             commands and KUNWATCH.",
        ),
    Spec::new("kunwatch", -1, Node)
        .marked(Trait::NotInTransactions)
        .marked(Trait::WhileSubscribed)
        .group(Group::PubSub)
        .with(&[Flags::NOSCRIPT, Flags::STALE])
        .marked(Trait::WatchesKeys)
        .doc(
            "[prefix ...]",
            "Cancel this connection's watches on the given prefixes, or all of them",
            "The number of watches cancelled.",
        )
        .own(),
    Spec::new("kread", -3, Node)
        .marked(Trait::NotInTransactions)
        .marked(Trait::AwaitsEarlier)
        .marked(Trait::Waits)
        .marked(Trait::ShowsKeys)
        .check(|args| parse_read(args).map(drop))
        .group(Group::PubSub)
        .with(&[Flags::NOSCRIPT, Flags::STALE])
        .targets(|args, visit| visit(Target::Prefix(args.get(1).unwrap_or_default()), Access::Read))
        .marked(Trait::WatchesKeys)
        .doc(
            "prefix revision [COUNT count] [BLOCK milliseconds] [COMMITS]",
            "Read the changes to keys with a prefix after a revision, or wait for one",
            "The revision to pass to the next call, and an array of changes, which is empty after \
             a timeout. Each change has the fields of a `KWATCH` event from the event's name on. \
             With `COMMITS`, a `commit` follows each command, transaction or script, and also ends a \
             reply without changes.",
        )
        .since("0.8.0")
        .errors("`COMPACTED revision ...`: changes up to that revision were discarded")
        .differs(
            "Not in Redis. It keeps no state on the connection, so it works through any pool, \
             proxy or node. A reply has at most `count` changes (1,000 by default), and may have \
             fewer although more exist. `BLOCK 0` waits without limit. A node that stops replies \
             early, and one without a quorum fails as for any read. A value of more than about \
             8 MiB is reported as `update`, without the value.",
        ),
];

/// A parsed KREAD command.
pub struct ChangeRead<'a> {
    /// The prefix of the keys.
    pub prefix: &'a [u8],
    /// Only later changes are wanted.
    pub after: Revision,
    /// The most changes in the reply.
    pub count: usize,
    /// How long to wait for a change, where 0 means no limit.
    pub block_ms: Option<u64>,
    /// Whether the reply shows where commands end.
    pub shows_commits: bool,
}

fn parse_unsigned(word: Option<&[u8]>) -> Result<u64, CommandError> {
    let number = parse_integer(word.ok_or(CommandError::Syntax)?);
    number.and_then(|number| u64::try_from(number).ok()).ok_or(CommandError::NotAnInteger)
}

/// Parses KREAD.
///
/// # Errors
/// Fails on an unknown option, an invalid number or a prefix longer than the key size limit.
pub fn parse_read(args: Args<'_>) -> Result<ChangeRead<'_>, CommandError> {
    let mut words = args.iter().skip(1);
    let prefix = words.next().ok_or(CommandError::WrongArity("kread"))?;
    if prefix.len() > limits::KEY_BYTES {
        return Err(CommandError::KeyTooLong);
    }
    let after = Revision(parse_unsigned(words.next())?);
    let count = limits::READ_CHANGES;
    let mut read = ChangeRead { prefix, after, count, block_ms: None, shows_commits: false };
    while let Some(option) = words.next() {
        match option {
            _ if is(option, "count") => read.count = parse_unsigned(words.next())? as usize,
            _ if is(option, "block") => read.block_ms = Some(parse_unsigned(words.next())?),
            _ if is(option, "commits") => read.shows_commits = true,
            _ => return Err(CommandError::Syntax),
        }
    }
    if read.count > 0 { Ok(read) } else { Err(CommandError::Syntax) }
}

/// A parsed KWATCH command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Watch<'a> {
    /// The prefix of the watched keys.
    pub prefix: &'a [u8],
    /// Send the changes after this revision. `None` means the current revision.
    pub from: Option<Revision>,
    /// Whether events show where commands end.
    pub shows_commits: bool,
}

/// Parses KWATCH.
///
/// # Errors
/// Fails on an unknown option, an invalid revision or a prefix longer than the key size limit.
pub fn parse(args: Args<'_>) -> Result<Watch<'_>, CommandError> {
    let mut words = args.iter().skip(1);
    let prefix = words.next().ok_or(CommandError::WrongArity("kwatch"))?;
    if prefix.len() > limits::KEY_BYTES {
        return Err(CommandError::KeyTooLong);
    }
    let mut watch = Watch { prefix, from: None, shows_commits: false };
    while let Some(option) = words.next() {
        match option {
            _ if is(option, "from") => watch.from = Some(Revision(parse_unsigned(words.next())?)),
            _ if is(option, "commits") => watch.shows_commits = true,
            _ => return Err(CommandError::Syntax),
        }
    }
    Ok(watch)
}

/// Appends the header of an event as a RESP3 push. The RESP2 form differs only in its first byte;
/// see [`as_arrays`].
pub fn begin(out: &mut Vec<u8>, count: usize, prefix: &[u8], event: &[u8], revision: Revision) {
    push_count(out, b'>', count);
    push_bulk(out, b"kwatch");
    push_bulk(out, prefix);
    push_bulk(out, event);
    push_number(out, revision.signed());
}

/// Appends the final event of a watch that missed changes: those up to `floor` were discarded.
pub fn push_compacted(out: &mut Vec<u8>, prefix: &[u8], floor: Revision) {
    begin(out, 4, prefix, b"compacted", floor);
}

/// Converts the RESP3 pushes at the offsets `starts` to RESP2 arrays.
pub fn as_arrays(messages: &mut [u8], starts: &[usize]) {
    for start in starts {
        assert_eq!(messages[*start], b'>', "expected the start of a push message");
        messages[*start] = b'*';
    }
}
