//! Reads the events of watchers from the stored changes.

use raftkv_base::limits;
use raftkv_base::limits::scaled;
use raftkv_etcd::messages::{Event, WatchCreateRequest, WatchResponse, event_kind, filter};
use raftkv_etcd::{KeyRange, Message};
use raftkv_kv::engine::work::Until;
use raftkv_kv::state::etcd::{Head, Position, Version};
use raftkv_kv::state::store::Store;

/// Everything that decides a watcher's next events.
#[derive(Clone, PartialEq, Debug)]
pub(super) struct Cursor {
    /// It has been sent all its events before this change.
    pub(super) next: Position,
    /// The compacted revision at its start. A later compaction ends it only by freeing what it needs.
    pub(super) compacted: i64,
    pub(super) range: KeyRange,
    skips_puts: bool,
    skips_deletions: bool,
    wants_previous: bool,
}

impl Cursor {
    pub(super) fn new(
        range: KeyRange,
        request: &WatchCreateRequest,
        next: Position,
        compacted: i64,
    ) -> Cursor {
        let [skips_puts, skips_deletions] =
            [filter::NOPUT, filter::NODELETE].map(|it| request.filters.contains(&it));
        Cursor {
            next,
            compacted,
            range,
            skips_puts,
            skips_deletions,
            wants_previous: request.prev_kv,
        }
    }
}

/// Reads for one turn. Watchers of the same keys usually follow each other, and then share one read.
pub(super) struct Reader<'a> {
    store: &'a Store,
    pub(super) head: Head,
    until: Until,
    /// The cursor of the last read, where that read has ended, and its events.
    last: Option<(Cursor, Position)>,
    events: Vec<u8>,
}

impl<'a> Reader<'a> {
    pub(super) fn new(store: &'a Store, head: Head, until: Until) -> Reader<'a> {
        Reader { store, head, until, last: None, events: Vec::new() }
    }

    /// Advances a cursor, and returns its events as they are encoded in a response.
    pub(super) fn read(&mut self, cursor: &mut Cursor) -> &[u8] {
        cursor.next = match &self.last {
            Some((last, end)) if last == cursor => *end,
            _ => {
                let (events, end) = self.events_of(cursor);
                self.events = WatchResponse { events, ..WatchResponse::default() }.encode_to_vec();
                self.last = Some((cursor.clone(), end));
                end
            }
        };
        self.store.work().add(limits::LOOKUP_WORK + self.events.len());
        &self.events
    }

    /// The next events, and the change after them. It stops within a revision only for a long one.
    fn events_of(&self, cursor: &Cursor) -> (Vec<Event>, Position) {
        let (store, last, from) = (self.store, self.head.revision, cursor.next);
        let (mut events, mut bytes) = (Vec::new(), 0);
        let long_until = store.work().until(limits::TURN_WORK);
        for (at, key) in store.etcd_changes(from).take_while(|(at, _)| at.revision <= last) {
            let most = scaled(limits::ETCD_EVENT_BYTES);
            let stops = match at.number {
                0 => from.number > 0 || bytes >= most || store.work().is_over(self.until),
                _ => bytes >= 4 * most || store.work().is_over(long_until),
            };
            if stops && at > from {
                return (events, at);
            }
            if cursor.range.contains(key)
                && let Some(event) = self.event(cursor, at.revision, key)
            {
                bytes += event.encoded_len();
                events.push(event);
            }
        }
        (events, from.max(Position::start_of(last + 1)))
    }

    fn event(&self, cursor: &Cursor, revision: i64, key: &[u8]) -> Option<Event> {
        let version = self.store.etcd_version(key, revision).expect("a change has its version");
        let (kind, is_skipped) = match version.exists() {
            true => (event_kind::PUT, cursor.skips_puts),
            false => (event_kind::DELETE, cursor.skips_deletions),
        };
        if is_skipped {
            return None;
        }
        let has_previous =
            cursor.wants_previous && revision > cursor.compacted.max(self.head.swept_through);
        let previous = has_previous.then(|| self.store.etcd_version(key, revision - 1)).flatten();
        let prev_kv = previous.filter(Version::exists).map(Version::to_message);
        Some(Event { kind, kv: Some(version.to_message()), prev_kv })
    }
}
