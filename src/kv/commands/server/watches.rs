//! KWATCH, KUNWATCH and KREAD: declarations, parsing and event format.
//!
//! As in etcd, a watcher receives every change after a revision, in order, and is notified if some
//! have already left [`crate::kv::state::history`].

use crate::kv::dispatch::prelude::*;
use crate::kv::state::history::{Change, ChangeKind, Detail};
use crate::limits;
use crate::proto::integer::parse_integer;
use crate::proto::reply::{push_bulk, push_count, push_number};
use crate::types::Revision;

pub(in crate::kv) const COMMANDS: &[Spec] = &[
    Spec::new("kwatch", -2, Node)
        .marked(Trait::NotInTransactions)
        .marked(Trait::WhileSubscribed)
        .check(|args| parse(args).map(drop))
        .group(Group::PubSub)
        .with(&[Flags::NOSCRIPT, Flags::STALE])
        .targets(|args, visit| visit(Target::Prefix(args.get(1).unwrap_or_default()), Access::Read))
        .marked(Trait::WatchesKeys)
        .doc(
            "prefix [FROM revision]",
            "Stream changes to keys with a prefix, in order, starting from a revision",
            "The starting revision, then the changes after it. In RESP2 each is an array: \
             `kwatch`, the prefix, the event (`set`, `append`, `expire`, `persist`, `del`, \
             `expired`, `clear`, `update` for a collection, `progress`, `compacted`), the revision \
             and, depending on the event, key, value and deadline in milliseconds.",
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
            "prefix revision [COUNT count] [BLOCK milliseconds]",
            "Read the changes to keys with a prefix after a revision, or wait for one",
            "The revision to pass to the next call, and an array of changes, which is empty after \
             a timeout. Each change has the fields of a `KWATCH` event from the event's name on.",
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
    let mut read = ChangeRead { prefix, after, count: limits::READ_CHANGES, block_ms: None };
    while let Some(option) = words.next() {
        match option {
            _ if is(option, "count") => read.count = parse_unsigned(words.next())? as usize,
            _ if is(option, "block") => read.block_ms = Some(parse_unsigned(words.next())?),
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
    let from = match words.next() {
        None => None,
        Some(word) if word.eq_ignore_ascii_case(b"from") => {
            Some(Revision(parse_unsigned(words.next())?))
        }
        Some(_) => return Err(CommandError::Syntax),
    };
    match words.next() {
        None => Ok(Watch { prefix, from }),
        Some(_) => Err(CommandError::Syntax),
    }
}

/// Appends the header of an event as a RESP3 push. The RESP2 form differs only in its first byte;
/// see [`as_arrays`].
fn begin(out: &mut Vec<u8>, count: usize, prefix: &[u8], event: &[u8], revision: Revision) {
    push_count(out, b'>', count);
    push_bulk(out, b"kwatch");
    push_bulk(out, prefix);
    push_bulk(out, event);
    push_number(out, revision.signed());
}

/// The name of a change's event, and its key, value and deadline as far as it has them.
type Event<'a> = (&'static [u8], Option<&'a [u8]>, Option<&'a [u8]>, Option<i64>);

fn event<'a>(change: &Change<'a>) -> Event<'a> {
    let deadline = change.deadline.map(|time| i64::try_from(time.0).unwrap_or(i64::MAX));
    let (name, value): (&[u8], _) = match (change.kind, deadline) {
        (ChangeKind::Set, _) => (b"set", Some(change.value)),
        (ChangeKind::Appended, _) => (b"append", Some(change.value)),
        (ChangeKind::Deadline, Some(_)) => (b"expire", None),
        (ChangeKind::Deadline, None) => (b"persist", None),
        (ChangeKind::Deleted, _) => (b"del", None),
        (ChangeKind::Expired, _) => (b"expired", None),
        (ChangeKind::Cleared, _) => return (b"clear", None, None, None),
        (ChangeKind::Message, _) => unreachable!("watchers receive only key changes"),
    };
    (name, Some(change.key), value, deadline)
}

/// Appends the event that reports `change` to a watcher of `prefix`.
pub fn push_change(out: &mut Vec<u8>, prefix: &[u8], change: &Change<'_>) {
    let (name, key, value, deadline) = event(change);
    let texts = key.into_iter().chain(value);
    begin(out, 4 + texts.clone().count() + deadline.iter().count(), prefix, name, change.revision);
    texts.for_each(|text| push_bulk(out, text));
    deadline.into_iter().for_each(|deadline| push_number(out, deadline));
}

/// An element of KREAD's reply. Like a collection's contents, a large value is left out.
pub(crate) fn change_reply(change: &Change<'_>, detail: Detail) -> Reply {
    let is_update = detail.is_large || detail.is_special && change.kind == ChangeKind::Set;
    let (name, key, value, deadline) =
        if is_update { (&b"update"[..], Some(change.key), None, None) } else { event(change) };
    let head = [Reply::bulk(name), Reply::Integer(change.revision.signed())];
    let texts = key.into_iter().chain(value).map(Reply::bulk);
    Reply::Array(head.into_iter().chain(texts).chain(deadline.map(Reply::Integer)).collect())
}

/// The reply to a command that needs changes up to `floor`, which were discarded.
pub(crate) fn compacted_error(floor: Revision) -> Reply {
    let text = format!(
        "COMPACTED {floor} changes up to this revision were discarded: read the keys again and \
         watch from their revision"
    );
    Reply::Error(text.into())
}

/// Appends the event for a changed collection. Its contents are not sent.
pub(crate) fn push_update(out: &mut Vec<u8>, prefix: &[u8], change: &Change<'_>) {
    begin(out, 5, prefix, b"update", change.revision);
    push_bulk(out, change.key);
}

/// Appends a progress event: all changes up to `revision` have been sent.
pub fn push_progress(out: &mut Vec<u8>, prefix: &[u8], revision: Revision) {
    begin(out, 4, prefix, b"progress", revision);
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::args::push_arg;
    use crate::types::ClusterTime;

    fn parsed(line: &str) -> Result<(Vec<u8>, Option<u64>), CommandError> {
        let mut bytes = Vec::new();
        let words: Vec<&str> = line.split(' ').collect();
        words.iter().for_each(|word| push_arg(&mut bytes, word.as_bytes()));
        let watch = parse(Args::new(words.len() as u32, &bytes))?;
        Ok((watch.prefix.to_vec(), watch.from.map(|from| from.0)))
    }

    #[test]
    fn parse_accepts_prefix_and_optional_revision() {
        assert_eq!(parsed("KWATCH user:"), Ok((b"user:".to_vec(), None)));
        assert_eq!(parsed("KWATCH a from 7"), Ok((b"a".to_vec(), Some(7))));
        assert_eq!(parsed("KWATCH a FROM"), Err(CommandError::Syntax));
        assert_eq!(parsed("KWATCH a TO 7"), Err(CommandError::Syntax));
        assert_eq!(parsed("KWATCH a FROM 7 8"), Err(CommandError::Syntax));
        assert_eq!(parsed("KWATCH a FROM -1"), Err(CommandError::NotAnInteger));
        let long = "k".repeat(limits::KEY_BYTES + 1);
        assert_eq!(parsed(&format!("KWATCH {long}")), Err(CommandError::KeyTooLong));
    }

    #[test]
    fn push_change_encodes_each_kind() {
        let change = |kind, value, deadline: Option<u64>| Change {
            revision: Revision(5),
            kind,
            command: 1,
            key: b"k1",
            value,
            deadline: deadline.map(ClusterTime),
        };
        let told = |change: &Change<'_>| {
            let mut out = Vec::new();
            push_change(&mut out, b"k", change);
            String::from_utf8(out).unwrap().replace("\r\n", " ")
        };
        let head = "$6 kwatch $1 k";
        let cases = [
            (change(ChangeKind::Set, b"v", None), format!(">6 {head} $3 set :5 $2 k1 $1 v ")),
            (change(ChangeKind::Set, b"v", Some(9)), format!(">7 {head} $3 set :5 $2 k1 $1 v :9 ")),
            (
                change(ChangeKind::Appended, b"v", None),
                format!(">6 {head} $6 append :5 $2 k1 $1 v "),
            ),
            (
                change(ChangeKind::Deadline, b"", Some(9)),
                format!(">6 {head} $6 expire :5 $2 k1 :9 "),
            ),
            (change(ChangeKind::Deadline, b"", None), format!(">5 {head} $7 persist :5 $2 k1 ")),
            (change(ChangeKind::Deleted, b"", None), format!(">5 {head} $3 del :5 $2 k1 ")),
            (change(ChangeKind::Expired, b"", None), format!(">5 {head} $7 expired :5 $2 k1 ")),
            (change(ChangeKind::Cleared, b"", None), format!(">4 {head} $5 clear :5 ")),
        ];
        for (change, expected) in cases {
            assert_eq!(told(&change), expected);
        }
    }
}
