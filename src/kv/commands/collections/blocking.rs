//! What a blocking command waits for.

use std::collections::BTreeMap;
use std::time::Duration;

use raftkv_commands::Kind;
use raftkv_commands::collections::blocking::with_wait;
pub use raftkv_commands::collections::stream::ids::Id as StreamId;
use raftkv_commands::collections::stream::reading::Request;
use raftkv_proto::admin::{decode_args, encode_args};

use super::stream::layout::Group;
use super::stream::{claims, layout};
use super::{members, peek};
use crate::commands::data::lock;
use crate::commands::data::lock::Holder;
use crate::dispatch::prelude::*;
use crate::state::collection::Collection;
use crate::state::store::Store;

/// Whether a blocking write would find what it waits for, or fail. A key that exists counts.
pub fn may_end_wait(store: &Store, spec: &Spec, args: Args<'_>) -> bool {
    let is_ready = |key: &&[u8]| match spec.kind {
        Some(_) => store.contains(key),
        None => !lock::is_held_by_another(store, args),
    };
    with_wait(spec, args, |wait| wait.keys.iter().any(is_ready)) == Some(true)
}

/// The result of a blocking stream read that found nothing: the arguments to wait with, in which
/// `$` has become an ID. It travels as a [`Reply::Text`], which no blocking command otherwise
/// returns, because the released [`Reply`] cannot gain a variant.
pub struct Retry<'a>(pub Args<'a>);

impl<'a> Retry<'a> {
    /// Its form as the handler's result.
    pub fn into_reply(self) -> Reply {
        Reply::Text(encode_args(self.0))
    }

    /// The inverse, for the result of a blocking command.
    pub fn of(reply: &'a Reply) -> Option<Retry<'a>> {
        if let Reply::Text(encoded) = reply { decode_args(encoded).map(Retry) } else { None }
    }
}

/// Which waiters a change of a collection may make servable.
pub enum Wakes {
    Nobody,
    /// The consumers of the group with this name.
    Group(Vec<u8>),
    Anybody,
}

impl Wakes {
    /// The event `name` with the group that it concerns. Notifications show only the name.
    pub(super) fn group_event(name: &str, group: &[u8]) -> String {
        format!("{name} {}", hex::encode(group))
    }

    /// For an event in the history, which starts with the letter of its class. A new group wakes
    /// nobody, because the removal of an earlier group of that name has woken its consumers.
    pub fn of(event: &[u8]) -> Wakes {
        let mut parts = event[1..].split(|byte| *byte == b' ');
        match (parts.next().unwrap_or_default(), parts.next().map(hex::decode)) {
            (_, Some(Ok(group))) => Wakes::Group(group),
            (b"xgroup-create" | b"xgroup-createconsumer" | b"xgroup-delconsumer", _)
            | (b"xdel" | b"xtrim" | b"xsetid", _) => Wakes::Nobody,
            _ => Wakes::Anybody,
        }
    }
}

/// What a waiting command needs, parsed once.
#[derive(Debug)]
pub struct Wanted {
    /// The type of the collection. A lock has none.
    pub kind: Option<Kind>,
    /// The identity under which `ACQUIRE` would hold its lock.
    pub holder: Option<Holder>,
    /// The consumer group of `XREADGROUP`.
    pub group: Option<Vec<u8>>,
    /// For `XREAD`, the ID after which each stream is read.
    positions: BTreeMap<Vec<u8>, StreamId>,
    /// The idle time of `CLAIM`, in milliseconds.
    min_idle: Option<i64>,
}

impl Wanted {
    /// The need of a blocking command with valid arguments.
    pub fn of(spec: &Spec, args: Args<'_>, database: u8) -> Wanted {
        let kind = spec.kind;
        if kind != Some(Kind::Stream) {
            let holder = kind.is_none().then(|| Holder::requested(args, database)).flatten();
            return Wanted {
                kind,
                holder,
                group: None,
                positions: BTreeMap::new(),
                min_idle: None,
            };
        }
        let words: Vec<_> = args.iter().skip(1).collect();
        let request = Request::parse(&words, spec.is_write()).unwrap_or_default();
        Wanted {
            kind,
            holder: None,
            group: request.group().map(Vec::from),
            positions: request.positions(),
            min_idle: request.min_idle,
        }
    }

    /// The ID after which `XREAD` reads `key`. It is 0 for the other commands.
    pub fn position(&self, key: &[u8]) -> StreamId {
        self.positions.get(key).filter(|_| self.group.is_none()).copied().unwrap_or(0)
    }

    /// How often to call [`Wanted::may_claim`], if time alone can make the command servable. No
    /// change of a stream announces that an entry has become idle.
    pub fn poll_interval(&self) -> Option<Duration> {
        self.min_idle.map(|ms| Duration::from_millis((ms as u64 / 4).clamp(100, 1000)))
    }

    /// Whether the stream `key` may have an entry to claim at this Unix time.
    pub fn may_claim(&self, store: &Store, key: &[u8], now_ms: u64) -> bool {
        let search = || {
            let stream = peek(store, key).filter(|tree| tree.kind == Kind::Stream)?;
            let group = Group::find(store, &stream, self.group.as_ref()?)?;
            Some(claims::may_find(store, &stream, &group, now_ms as i64, self.min_idle?))
        };
        search() == Some(true)
    }

    /// How many clients with this need `key` could serve now. A missing group wakes all of them,
    /// with an error.
    pub fn available(&self, store: &Store, key: &[u8]) -> usize {
        let Some(kind) = self.kind else { return lock::is_unheld(store, key).into() };
        let tree = peek(store, key).filter(|tree| tree.kind == kind);
        let tree = tree.unwrap_or(Collection::new(kind));
        let unread = |after| layout::entries_after(store, &tree, after).len();
        match (&self.group, self.positions.get(key)) {
            _ if kind != Kind::Stream => members::count(&tree),
            (Some(group), _) => {
                Group::find(store, &tree, group).map_or(usize::MAX, |group| unread(group.last))
            }
            (None, after) => after.map_or(0, |after| unread(*after).saturating_mul(usize::MAX)),
        }
    }
}
