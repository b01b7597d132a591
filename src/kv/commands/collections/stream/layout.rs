//! A stream as the entries of one collection. Names inside a key are prefixed with their length.
//!
//! IDs and other numbers are big-endian.
//!
//! | key | value |
//! |---|---|
//! | `META` | last ID, highest deleted ID, entries added |
//! | `ENTRY`, ID | fields and values, each prefixed with its length |
//! | `GROUP`, group | entries read, a zero byte if it has the `BY_TIME` index, last delivered ID |
//! | `IN_GROUP`, group, `CONSUMER`, consumer | when it was last seen and last active |
//! | `IN_GROUP`, group, `DELIVERY`, ID | time, count, consumer |
//! | `IN_GROUP`, group, `BY_CONSUMER`, consumer, ID | nothing: it indexes a consumer's deliveries |
//! | `IN_GROUP`, group, `RELEASED`, ID | nothing: it indexes the deliveries without a consumer |
//! | `IN_GROUP`, group, `BY_TIME`, time + 2^63, ID | nothing: it indexes the deliveries for `CLAIM` |
//! | `PRODUCERS`, ... | see `producers.rs` |

use std::ops::Range;

use byteorder::{BigEndian, ByteOrder as _};
use raftkv_base::limits;
use raftkv_commands::Kind;
use raftkv_commands::collections::stream::ids::{Id, format_id, parse_id};
use raftkv_proto::reply::escape_echo;
use raftkv_proto::varint;
pub(crate) use raftkv_proto::varint::{pack, unpack};
use smallvec::SmallVec;

use crate::dispatch::Output;
use crate::dispatch::prelude::*;
use crate::state::collection::{Collection, Cursor, Pair};
use crate::state::store::Store;

const META: u8 = 0;
const ENTRY: u8 = 1;
const GROUP: u8 = 2;
const IN_GROUP: u8 = 3;
pub(super) const PRODUCERS: u8 = 4;

const CONSUMER: u8 = 0;
const DELIVERY: u8 = 1;
const BY_CONSUMER: u8 = 2;
const RELEASED: u8 = 3;
const BY_TIME: u8 = 4;

const ID_BYTES: usize = size_of::<Id>();
const NUMBER_BYTES: usize = size_of::<i64>();

/// Only `META` precedes the entries.
pub(crate) const FIRST_ENTRY_RANK: usize = 1;

/// The inclusive form of a range's bound.
pub(crate) fn parse_bound(word: &[u8], is_end: bool) -> Outcome<Id> {
    match (word, is_end) {
        (b"-", _) => Ok(0),
        (b"+", _) => Ok(Id::MAX),
        ([b'(', id @ ..], false) => {
            Ok(parse_id(id, 0)?.checked_add(1).ok_or("ERR invalid start ID for the interval")?)
        }
        ([b'(', id @ ..], true) => Ok(parse_id(id, u64::MAX)?
            .checked_sub(1)
            .ok_or("ERR invalid end ID for the interval")?),
        _ => parse_id(word, if is_end { u64::MAX } else { 0 }),
    }
}

/// An ID as a reply.
pub(crate) fn show(id: Id) -> Reply {
    Reply::Bulk(format_id(id).into())
}

/// The ID that ends a key or a value.
pub(crate) fn id_of(key: &[u8]) -> Id {
    BigEndian::read_u128(&key[key.len() - ID_BYTES..])
}

/// A key or a value that a command builds. With usual names it needs no allocation.
pub(crate) type Built = SmallVec<u8, 80>;

#[inline(always)]
fn joined<const N: usize>(parts: [&[u8]; N]) -> Built {
    let mut built = Built::new();
    parts.into_iter().for_each(|part| built.extend_from_slice_copy(part));
    built
}

fn with_id(prefix: &[u8], id: Id) -> Built {
    joined([prefix, &id.to_be_bytes()])
}

/// The key of the entry with this ID.
pub(crate) fn entry_key(id: Id) -> [u8; 1 + ID_BYTES] {
    let mut key = [ENTRY; 1 + ID_BYTES];
    BigEndian::write_u128(&mut key[1..], id);
    key
}

fn id_range(
    store: &Store,
    stream: &Collection,
    prefix: &[u8],
    first: Id,
    last: Id,
) -> Range<usize> {
    let (start, (end, found)) =
        (stream.seek(store, &with_id(prefix, first)).0, stream.seek(store, &with_id(prefix, last)));
    start..start.max(end + usize::from(found.is_some()))
}

/// The ranks of the entries from `first` to `last`, both included.
pub(crate) fn entries(store: &Store, stream: &Collection, first: Id, last: Id) -> Range<usize> {
    let start = match first {
        0 => FIRST_ENTRY_RANK.min(stream.count()),
        _ => stream.seek(store, &entry_key(first)).0,
    };
    let (end, found) = stream.seek(store, &entry_key(last));
    start..start.max(end + usize::from(found.is_some()))
}

/// Adds an entry whose ID is above all others, and returns the number of entries.
pub(crate) fn append(store: &mut Store, stream: &mut Collection, id: Id, packed: &[u8]) -> usize {
    stream.insert(store, (&entry_key(id), packed), &[GROUP]) + 1 - FIRST_ENTRY_RANK
}

/// The number of entries.
pub(crate) fn length(store: &Store, stream: &Collection) -> usize {
    stream.seek(store, &[GROUP]).0.saturating_sub(FIRST_ENTRY_RANK)
}

/// The ranks of the entries with higher IDs.
pub(crate) fn entries_after(store: &Store, stream: &Collection, id: Id) -> Range<usize> {
    id.checked_add(1).map_or(0..0, |first| entries(store, stream, first, Id::MAX))
}

/// An entry's fields and values, as replies.
pub(crate) fn fields(packed: &[u8]) -> impl Iterator<Item = Reply> {
    unpack(packed).map(Reply::bulk)
}

/// An entry as `[ID, [field, value, ...]]`.
pub(crate) fn show_entry((key, value): Pair<'_>) -> Reply {
    Reply::Array(vec![show(id_of(key)), Reply::Array(fields(value).collect())])
}

/// Outputs what [`show_entry`] returns, with one copy of the fields instead of two.
pub(crate) fn push_entry(out: &mut Output, (key, value): Pair<'_>) {
    out.nested(2, |out| {
        out.push(&show(id_of(key)));
        out.nested(unpack(value).count(), |out| unpack(value).for_each(|item| out.bulk(item)));
    });
}

/// What a stream remembers even when it has no entries.
#[derive(Default, Clone, Copy)]
pub(crate) struct Meta {
    pub(crate) last: Id,
    pub(crate) max_deleted: Id,
    pub(crate) added: i64,
}

impl Meta {
    /// Reads it; all zero for a new stream.
    pub(crate) fn of(store: &Store, stream: &Collection) -> Meta {
        Meta::decode(stream.get(store, &[META]))
    }

    /// Reads it, with the cursor for [`Meta::put_at`].
    #[inline(always)]
    pub(crate) fn locate(store: &Store, stream: &Collection) -> (Cursor, Meta) {
        let (cursor, value) = stream.locate(store, &[META]);
        (cursor, Meta::decode(value))
    }

    fn decode(value: Option<&[u8]>) -> Meta {
        value.map_or(Meta::default(), |value| Meta {
            last: id_of(&value[..ID_BYTES]),
            max_deleted: id_of(&value[..2 * ID_BYTES]),
            added: BigEndian::read_i64(&value[2 * ID_BYTES..]),
        })
    }

    /// Writes it, which creates the stream.
    pub(crate) fn put(self, store: &mut Store, stream: &mut Collection) {
        let (cursor, _) = stream.locate(store, &[META]);
        self.put_at(store, stream, &cursor);
    }

    /// Like [`Meta::put`], if the stream has not changed since [`Meta::locate`].
    pub(crate) fn put_at(self, store: &mut Store, stream: &mut Collection, cursor: &Cursor) {
        let mut value = [0; 2 * ID_BYTES + NUMBER_BYTES];
        BigEndian::write_u128_into(&[self.last, self.max_deleted], &mut value[..2 * ID_BYTES]);
        BigEndian::write_i64(&mut value[2 * ID_BYTES..], self.added);
        stream.put_at(store, cursor, (&[META], &value));
    }
}

/// What determines how many entries a group has read.
pub(crate) struct Extent {
    pub(crate) meta: Meta,
    pub(crate) length: i64,
    pub(crate) first: Id,
}

impl Extent {
    /// Reads it from a stream that exists.
    pub(crate) fn of(store: &Store, stream: &Collection) -> Extent {
        let length = length(store, stream);
        // One search finds both, unless a leaf ends between them.
        let mut start = stream.iter(store, 0..FIRST_ENTRY_RANK + length.min(1), false);
        Extent {
            meta: Meta::decode(start.next().map(|(_, value)| value)),
            length: length as i64,
            first: start.next().map_or(0, |(key, _)| id_of(key)),
        }
    }

    /// The ranks of the entries.
    pub(crate) fn entries(&self) -> Range<usize> {
        FIRST_ENTRY_RANK..FIRST_ENTRY_RANK + self.length as usize
    }

    /// [`Group::all`] with one search fewer, because the groups follow the entries.
    pub(crate) fn groups(&self, store: &Store, stream: &Collection) -> Range<usize> {
        self.entries().end..stream.seek(store, &[IN_GROUP]).0
    }

    fn has_gaps_from(&self, id: Id) -> bool {
        self.length > 0 && self.meta.max_deleted >= self.first.max(id)
    }

    /// The group's count of read entries, unless unread ones may have been trimmed or deleted.
    pub(crate) fn counted(&self, group: &Group) -> Option<i64> {
        group.entries_read.filter(|_| group.last >= self.first && !self.has_gaps_from(group.last))
    }

    /// How many entries were ever added up to `id`, if deletions leave that known.
    pub(crate) fn position(&self, id: Id) -> Option<i64> {
        let Meta { last, added, .. } = self.meta;
        if added == 0 || id == last || self.length == 0 && id < last {
            return Some(added);
        }
        (id <= self.first && !self.has_gaps_from(0))
            .then(|| added - self.length + i64::from(id == self.first))
    }
}

/// A pending entry: when it was last delivered, how often, and to which consumer.
pub(crate) struct Delivery {
    pub(crate) time: i64,
    pub(crate) count: i64,
    pub(crate) consumer: Vec<u8>,
}

impl Delivery {
    fn decode(value: &[u8]) -> Delivery {
        Delivery {
            time: delivery_time(value),
            count: BigEndian::read_i64(&value[NUMBER_BYTES..]),
            consumer: value[2 * NUMBER_BYTES..].to_vec(),
        }
    }

    /// An entry that `XNACK` has released belongs to no consumer. Its time is negative, and orders
    /// it among the others that were released.
    pub(crate) fn released(store: &mut Store, count: i64) -> Delivery {
        let time = i64::MIN + store.take_revision().signed();
        Delivery { time, count, consumer: Vec::new() }
    }

    /// A delivery from a payload or an import. Neither can express a released entry, so there it
    /// has the time 0 and a consumer without a name. `times` are those of that consumer.
    pub(crate) fn imported(
        store: &mut Store,
        time: i64,
        count: i64,
        (consumer, times): (&[u8], [i64; 2]),
    ) -> Delivery {
        let is_released = consumer.is_empty() && (time == 0 || times == STAND_IN_TIMES);
        match is_released && store.command_set().has_released_deliveries() {
            true => Delivery::released(store, count),
            false => Delivery { time, count, consumer: consumer.to_vec() },
        }
    }

    pub(crate) fn is_released(&self) -> bool {
        self.time < 0
    }

    /// The time as Redis reports it.
    pub(crate) fn shown_time(&self) -> i64 {
        self.time.max(0)
    }

    /// Whether it has been idle for `min_idle` milliseconds. A released entry always has.
    pub(crate) fn is_idle(&self, now: i64, min_idle: i64) -> bool {
        is_idle_since(self.time, now, min_idle)
    }
}

/// [`Delivery::is_idle`] for a delivery with this time.
pub(crate) fn is_idle_since(time: i64, now: i64, min_idle: i64) -> bool {
    time < 0 || (now - time).max(0) >= min_idle
}

/// The time in the value of a delivery.
pub(crate) fn delivery_time(value: &[u8]) -> i64 {
    BigEndian::read_i64(value)
}

/// The time and the ID in a key from [`Group::by_time`].
pub(crate) fn time_and_id(key: &[u8]) -> (i64, Id) {
    (BigEndian::read_i64(&key[key.len() - ID_BYTES - NUMBER_BYTES..]) ^ i64::MIN, id_of(key))
}

/// The times of the consumer that stands for the released entries in a payload or an import.
pub(crate) const STAND_IN_TIMES: [i64; 2] = [0, -1];

/// A consumer group. `last` is the last ID delivered to it.
pub(crate) struct Group {
    pub(crate) name: Vec<u8>,
    pub(crate) last: Id,
    pub(crate) entries_read: Option<i64>,
    /// Whether its deliveries are indexed by time. The index slows every delivery down, so it is
    /// built only when the group first uses `CLAIM`.
    pub(crate) has_time_index: bool,
}

impl Group {
    /// The key of the group with this name.
    pub(crate) fn key(name: &[u8]) -> Built {
        joined([&[GROUP], name])
    }

    /// Reads a group from its entry.
    pub(crate) fn decode((key, value): Pair<'_>) -> Group {
        Group {
            name: key[1..].to_vec(),
            last: id_of(value),
            entries_read: Some(BigEndian::read_i64(value)).filter(|count| *count >= 0),
            has_time_index: value.len() > NUMBER_BYTES + ID_BYTES,
        }
    }

    /// The group with this name.
    pub(crate) fn find(store: &Store, stream: &Collection, name: &[u8]) -> Option<Group> {
        let key = Group::key(name);
        Some(Group::decode((&key, stream.get(store, &key)?)))
    }

    /// The ranks of all groups.
    pub(crate) fn all(store: &Store, stream: &Collection) -> Range<usize> {
        stream.seek(store, &[GROUP]).0..stream.seek(store, &[IN_GROUP]).0
    }

    /// Writes its position, which creates the group.
    pub(crate) fn put(&self, store: &mut Store, stream: &mut Collection) {
        let read = self.entries_read.unwrap_or(-1).to_be_bytes();
        let flag = &[0][..usize::from(self.has_time_index)];
        stream.put(
            store,
            &Group::key(&self.name),
            &joined([&read, flag, &self.last.to_be_bytes()]),
        );
    }

    fn inner(&self, section: u8, rest: &[u8]) -> Built {
        let mut head = [IN_GROUP; 1 + varint::MOST_BYTES];
        let end = varint::write(&mut head, 1, self.name.len());
        joined([&head[..end], &self.name, &[section], rest])
    }

    /// The ranks of its consumers.
    pub(crate) fn consumers(&self, store: &Store, stream: &Collection) -> Range<usize> {
        self.before(store, stream, DELIVERY)
    }

    /// The numbers of its consumers and of its deliveries, which follow them.
    pub(crate) fn counts(&self, store: &Store, stream: &Collection) -> [usize; 2] {
        let [start, middle, end] =
            [CONSUMER, DELIVERY, BY_CONSUMER].map(|it| stream.seek(store, &self.inner(it, b"")).0);
        [middle - start, end - middle]
    }

    /// The ranks of its consumers and deliveries.
    pub(crate) fn contents(&self, store: &Store, stream: &Collection) -> Range<usize> {
        self.before(store, stream, BY_TIME + 1)
    }

    fn before(&self, store: &Store, stream: &Collection, section: u8) -> Range<usize> {
        stream.seek(store, &self.inner(CONSUMER, b"")).0
            ..stream.seek(store, &self.inner(section, b"")).0
    }

    /// The key of one of its consumers.
    pub(crate) fn consumer_key(&self, consumer: &[u8]) -> Built {
        self.inner(CONSUMER, consumer)
    }

    /// A consumer's name, and when it was last seen and last active.
    pub(crate) fn consumer<'a>(&self, (key, value): Pair<'a>) -> (&'a [u8], [i64; 2]) {
        (
            &key[self.inner(CONSUMER, b"").len()..],
            [0, NUMBER_BYTES].map(|at| BigEndian::read_i64(&value[at..])),
        )
    }

    /// Returns whether the consumer is new.
    pub(crate) fn touch(
        &self,
        call: &mut Call<'_>,
        stream: &mut Collection,
        consumer: &[u8],
        is_active: bool,
    ) -> bool {
        let (key, now) = (self.consumer_key(consumer), call.unix_ms() as i64);
        let active = if is_active {
            now
        } else {
            stream.get(call.store(), &key).map_or(-1, |value| self.consumer((&key, value)).1[1])
        };
        self.put_consumer(call.store_mut(), stream, consumer, [now, active])
    }

    /// Writes when a consumer was last seen and last active. Returns whether it is new.
    pub(crate) fn put_consumer(
        &self,
        store: &mut Store,
        stream: &mut Collection,
        consumer: &[u8],
        times: [i64; 2],
    ) -> bool {
        stream.put(store, &self.consumer_key(consumer), times.map(i64::to_be_bytes).as_flattened())
    }

    /// Like [`Group::put_consumer`], but leaves out the stand-in for the released entries.
    pub(crate) fn import_consumer(
        &self,
        store: &mut Store,
        stream: &mut Collection,
        consumer: &[u8],
        times: [i64; 2],
    ) {
        if !consumer.is_empty()
            || times != STAND_IN_TIMES
            || !store.command_set().has_released_deliveries()
        {
            self.put_consumer(store, stream, consumer, times);
        }
    }

    /// Ranks whose keys end in the IDs of the released entries.
    pub(crate) fn released(&self, store: &Store, stream: &Collection) -> Range<usize> {
        id_range(store, stream, &self.inner(RELEASED, b""), 0, Id::MAX)
    }

    /// The key of a delivery in the index by time.
    pub(crate) fn time_key(&self, time: i64, id: Id) -> Built {
        with_id(&self.inner(BY_TIME, &(time ^ i64::MIN).to_be_bytes()), id)
    }

    /// The ranks of the index by time, oldest first. It may lack deliveries of deleted entries.
    pub(crate) fn by_time(&self, store: &Store, stream: &Collection) -> Range<usize> {
        let [start, end] =
            [BY_TIME, BY_TIME + 1].map(|it| stream.seek(store, &self.inner(it, b"")).0);
        start..end
    }

    fn pending_prefix(&self, consumer: Option<&[u8]>) -> Built {
        match consumer {
            Some(consumer) => self.inner(BY_CONSUMER, &pack([consumer])),
            None => self.inner(DELIVERY, b""),
        }
    }

    /// Ranks whose keys end in the pending IDs of the group or of one consumer.
    pub(crate) fn pending(
        &self,
        store: &Store,
        stream: &Collection,
        consumer: Option<&[u8]>,
        [first, last]: [Id; 2],
    ) -> Range<usize> {
        id_range(store, stream, &self.pending_prefix(consumer), first, last)
    }

    /// The delivery of an entry, if it is pending.
    pub(crate) fn delivery(&self, store: &Store, stream: &Collection, id: Id) -> Option<Delivery> {
        stream.get(store, &with_id(&self.pending_prefix(None), id)).map(Delivery::decode)
    }

    /// The delivery at a rank from [`Group::pending`].
    pub(crate) fn pending_at(
        &self,
        store: &Store,
        stream: &Collection,
        rank: usize,
    ) -> (Id, Delivery) {
        let id = id_of(stream.at(store, rank).0);
        (id, self.delivery(store, stream, id).expect("a pending ID has a delivery"))
    }

    /// Ends some of the oldest deliveries to a consumer that has any, and returns their number.
    pub(crate) fn end_some_deliveries(
        &self,
        store: &mut Store,
        stream: &mut Collection,
        consumer: &[u8],
    ) -> usize {
        const WINDOW: usize = 256;
        let own = self.pending(store, stream, Some(consumer), ALL);
        let ids = stream.iter(store, own.clone(), false).map(|(key, _)| id_of(key));
        let ids: Vec<_> = ids.take(WINDOW).collect();
        stream.remove_all_at(store, own.start, ids.len());
        for id in ids.iter().filter(|_| self.has_time_index) {
            let delivery = self.delivery(store, stream, *id).expect("a pending ID has a delivery");
            stream.remove(store, &self.time_key(delivery.time, *id));
        }
        let spanned = self.pending(store, stream, None, [ids[0], ids[ids.len() - 1]]);
        if spanned.len() == ids.len() {
            stream.remove_all_at(store, spanned.start, ids.len());
        } else {
            let prefix = self.pending_prefix(None);
            ids.iter().for_each(|id| _ = stream.remove(store, &with_id(&prefix, *id)));
        }
        ids.len()
    }

    /// Replaces or ends a delivery, and returns whether there was one.
    pub(crate) fn set_delivery(
        &self,
        store: &mut Store,
        stream: &mut Collection,
        id: Id,
        new: Option<Delivery>,
    ) -> bool {
        let key = with_id(&self.pending_prefix(None), id);
        let index_key = |delivery: &Delivery| match delivery.is_released() {
            true => with_id(&self.inner(RELEASED, b""), id),
            false => with_id(&self.pending_prefix(Some(&delivery.consumer)), id),
        };
        let old = stream.get(store, &key).map(Delivery::decode);
        let existed = old.as_ref().is_some_and(|old| stream.remove(store, &index_key(old)));
        if self.has_time_index {
            old.inspect(|old| _ = stream.remove(store, &self.time_key(old.time, id)));
            new.as_ref().inspect(|new| _ = stream.put(store, &self.time_key(new.time, id), b""));
        }
        if let Some(new @ Delivery { time, count, consumer }) = &new {
            stream.put(store, &key, &joined([&time.to_be_bytes(), &count.to_be_bytes(), consumer]));
            stream.put(store, &index_key(new), b"");
        } else {
            stream.remove(store, &key);
        }
        existed
    }
}

/// Every ID.
pub(crate) const ALL: [Id; 2] = [0, Id::MAX];

/// Opens a stream with one of its groups. Redis words the error differently per command.
pub(crate) fn open_group<'a>(
    call: &Call<'_>,
    key: &'a [u8],
    name: &[u8],
) -> Outcome<(Open<'a>, Group)> {
    let stream = call.open(key, Kind::Stream)?;
    if let Some(group) = Group::find(call.store(), &stream, name) {
        return Ok((stream, group));
    }
    let [key, name] = [key, name].map(|word| escape_echo(word, limits::ECHO_BYTES));
    let is_read = call.spec.flags.contains(Flags::BLOCKING);
    let suffix = if is_read { " in XREADGROUP with GROUP option" } else { "" };
    let is_subcommand = call.spec.short_name() != call.spec.name;
    Err(match is_subcommand {
        true => format!("NOGROUP No such consumer group '{name}' for key name '{key}'"),
        false => format!("NOGROUP No such key '{key}' or consumer group '{name}'{suffix}"),
    }
    .into())
}
