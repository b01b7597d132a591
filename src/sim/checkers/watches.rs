//! *watch-lossless*: a watcher receives every committed change under its prefix, once and in order,
//! even when it resumes on other nodes.
//!
//! etcd's robustness tests check the same property. Each notification is compared, field by field,
//! with the history of the reference store ([`super::once`]).
//!
//! *watch-atomic*: no commit event lies inside a command, transaction or script, so the changes before
//! one give a state that the store has had.

use raftkv_base::types::Revision;
use raftkv_kv::commands::server::watches::push_change;
use raftkv_kv::state::history::{Change, ChangeKind, History};
use raftkv_proto::reply_decoder::{ReplyDecoder, Value};

use super::Checkers;

/// The first change under `prefix` after a revision, or `Some(None)` if there is none. Returns
/// `None` if the history no longer reaches back that far; it retains few large values.
fn next(
    history: &History,
    prefix: &[u8],
    (after, is_read): (Revision, bool),
) -> Option<Option<(Revision, Vec<Value>)>> {
    let mut position = history.after_revision(after)?;
    let next =
        std::iter::from_fn(|| history.next_detailed(&mut position)).find(|(change, detail)| {
            match change.kind {
                ChangeKind::Message => false,
                ChangeKind::Cleared => detail.database == 0 || !detail.is_special,
                _ => detail.database == 0 && change.key.starts_with(prefix),
            }
        });
    Some(next.map(|(change, detail)| {
        let value = if detail.is_large { history.large_value(&change) } else { Some(change.value) };
        let change = Change { value: value.expect("the reference keeps large values"), ..change };
        let mut words = notification_fields(prefix, &change);
        if change.kind == ChangeKind::Set && (detail.is_special || detail.is_large && is_read) {
            // A collection's change is reported without a value, and in `KREAD` a large string's too.
            words[2] = Value::Bulk(b"update".to_vec());
            words.truncate(5);
        }
        (change.revision, words)
    }))
}

/// The fields of the notification for a change.
fn notification_fields(prefix: &[u8], change: &Change<'_>) -> Vec<Value> {
    let mut bytes = Vec::new();
    push_change(&mut bytes, prefix, change);
    match ReplyDecoder::new().decode(&mut &bytes[..]) {
        Ok(Some(Value::Push(words))) => words,
        other => panic!("{other:?} is not a push"),
    }
}

impl Checkers {
    /// Checks that a watch starts after a committed revision.
    pub(crate) fn check_watch_start(&self, after: Revision) {
        let committed = self.once.store().revision();
        assert!(after <= committed, "watch-lossless: starts after uncommitted revision {after}");
    }

    /// Checks a notification to a watcher that is current up to `after`. Returns the revision up to
    /// which it is now current, or `None` if the notification reports compaction.
    pub(crate) fn check_notification(
        &self,
        prefix: &[u8],
        (after, is_read): (Revision, bool),
        words: &[Value],
    ) -> Option<Revision> {
        let [_, _, Value::Bulk(event), Value::Integer(revision), ..] = words else {
            panic!("watch-lossless: malformed notification {words:?}");
        };
        let revision_seen = Revision(u64::try_from(*revision).expect("revisions are not negative"));
        let history = self.once.store().history();
        let expected = next(history, prefix, (after, is_read));
        match &event[..] {
            b"compacted" => {
                assert!(
                    revision_seen > after,
                    "watch-lossless: compacted to {revision_seen}, not past {after}"
                );
                None
            }
            b"progress" | b"commit" => {
                let is_inside = event == b"commit" && self.once.is_inside_command(revision_seen);
                assert!(!is_inside, "watch-atomic: a commit at {revision_seen} splits a command");
                let skips =
                    expected.flatten().is_some_and(|(revision, _)| revision <= revision_seen);
                assert!(
                    !skips && revision_seen >= after,
                    "watch-lossless: {after} to {revision_seen} has changes"
                );
                self.check_watch_start(revision_seen);
                Some(revision_seen)
            }
            _ => {
                assert!(
                    revision_seen > after,
                    "watch-lossless: received {revision_seen} after {after}"
                );
                if let Some(expected) = expected {
                    let (_, expected) = expected.unwrap_or_default();
                    assert_eq!(words, expected, "watch-lossless: wrong change after {after}");
                }
                Some(revision_seen)
            }
        }
    }

    /// Whether a watcher that is current up to `revision_seen` has every change under `prefix`.
    pub(crate) fn is_caught_up(&self, prefix: &[u8], revision_seen: Option<Revision>) -> bool {
        let history = self.once.store().history();
        revision_seen.is_some_and(|revision_seen| {
            next(history, prefix, (revision_seen, false)).is_some_and(|next| next.is_none())
        })
    }
}
