//! The events and replies of `KWATCH` and `KREAD`.
//!
//! As in etcd, a watcher receives every change after a revision, in order, and is notified if some
//! have already left [`crate::state::history`].

use raftkv_base::types::Revision;
use raftkv_commands::server::watches::begin;
#[cfg(test)]
use raftkv_commands::server::watches::parse;
use raftkv_proto::reply::{push_bulk, push_number};

use crate::dispatch::prelude::*;
use crate::state::history::{Change, ChangeKind, Detail};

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
pub fn change_reply(change: &Change<'_>, detail: Detail) -> Reply {
    let is_update = detail.is_large || detail.is_special && change.kind == ChangeKind::Set;
    let (name, key, value, deadline) =
        if is_update { (&b"update"[..], Some(change.key), None, None) } else { event(change) };
    let head = [Reply::bulk(name), Reply::Integer(change.revision.signed())];
    let texts = key.into_iter().chain(value).map(Reply::bulk);
    Reply::Array(head.into_iter().chain(texts).chain(deadline.map(Reply::Integer)).collect())
}

/// The reply to a command that needs changes up to `floor`, which were discarded.
pub fn compacted_error(floor: Revision) -> Reply {
    let text = format!(
        "COMPACTED {floor} changes up to this revision were discarded: read the keys again and \
         watch from their revision"
    );
    Reply::Error(text.into())
}

/// Appends the event for a changed collection. Its contents are not sent.
pub fn push_update(out: &mut Vec<u8>, prefix: &[u8], change: &Change<'_>) {
    begin(out, 5, prefix, b"update", change.revision);
    push_bulk(out, change.key);
}

/// Appends a commit event: the changes so far give the keys as they were at `revision`.
pub fn push_commit(out: &mut Vec<u8>, prefix: &[u8], revision: Revision) {
    begin(out, 4, prefix, b"commit", revision);
}

/// The same as an element of KREAD's reply.
pub fn commit_reply(revision: Revision) -> Reply {
    Reply::Array(vec![Reply::bulk(b"commit"), Reply::Integer(revision.signed())])
}

/// Appends a progress event: all changes up to `revision` have been sent.
pub fn push_progress(out: &mut Vec<u8>, prefix: &[u8], revision: Revision) {
    begin(out, 4, prefix, b"progress", revision);
}

#[cfg(test)]
mod tests {
    use raftkv_base::limits;
    use raftkv_base::types::ClusterTime;
    use raftkv_proto::args::push_arg;

    use super::*;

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
