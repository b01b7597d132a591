//! Idempotent producers: `XADD ... IDMP`, `XCFGSET` and `XIDMPRECORD`.
//!
//! A stream remembers which entry each producer's recent *idempotent IDs* have added, so that a
//! repeated `XADD` returns that entry and adds none. All keys start with [`PRODUCERS`]:
//!
//! | key | value |
//! |---|---|
//! | `STATE` | the fields of [`State`] |
//! | `BY_NAME`, producer, idempotent ID | the time, the entry's ID |
//! | `BY_PRODUCER`, producer, time, idempotent ID | nothing: it finds a producer's oldest |
//! | `BY_AGE`, time, producer, idempotent ID | nothing: it finds the oldest of all |
//!
//! The time at which an ID was recorded has the form of an entry ID, and is usually that of its
//! entry. Later `XADD` commands remove the expired ones.

use std::ops::Range;

use byteorder::{BigEndian, ByteOrder as _};
use raftkv_base::limits;
use raftkv_commands::Kind::Stream;
use raftkv_commands::collections::stream::ids::{Id, parse_id};

use super::layout::{PRODUCERS, entry_key, id_of, pack, unpack};
use crate::dispatch::prelude::*;
use crate::state::collection::Collection;
use crate::state::store::Store;

const STATE: [u8; 2] = [PRODUCERS, 0];
const BY_NAME: [u8; 2] = [PRODUCERS, 1];
const BY_PRODUCER: [u8; 2] = [PRODUCERS, 2];
const BY_AGE: [u8; 2] = [PRODUCERS, 3];

/// The expired IDs that recording one removes. It is above one, so that removal keeps up.
const SWEPT_IDS: usize = 4;

#[derive(Clone, Copy, PartialEq)]
struct State {
    duration_s: i64,
    ids_per_producer: i64,
    producers: i64,
    added: i64,
    duplicates: i64,
}

impl State {
    /// Redis's defaults.
    const NEW: State =
        State { duration_s: 100, ids_per_producer: 100, producers: 0, added: 0, duplicates: 0 };

    fn of(store: &Store, stream: &Collection) -> Option<State> {
        let mut numbers = [0; 5];
        BigEndian::read_i64_into(stream.get(store, &STATE)?, &mut numbers);
        let [duration_s, ids_per_producer, producers, added, duplicates] = numbers;
        Some(State { duration_s, ids_per_producer, producers, added, duplicates })
    }

    fn put(self, store: &mut Store, stream: &mut Collection) {
        let State { duration_s, ids_per_producer, producers, added, duplicates } = self;
        let numbers = [duration_s, ids_per_producer, producers, added, duplicates];
        stream.put(store, &STATE, numbers.map(i64::to_be_bytes).as_flattened());
    }

    fn has_expired(&self, store: &Store, time: Id) -> bool {
        (time >> u64::BITS) + self.duration_s as u128 * 1000
            <= store.unix_time(store.clock()).into()
    }
}

/// The ranks of the entries from `section` to the end of the stream.
fn ranks_from(store: &Store, stream: &Collection, section: [u8; 2]) -> Range<usize> {
    stream.seek(store, &section).0..stream.count()
}

/// A producer, and one of its idempotent IDs.
#[derive(Clone)]
pub(crate) struct Token {
    pub(crate) producer: Vec<u8>,
    pub(crate) name: Vec<u8>,
}

impl Token {
    /// The ID that `IDMPAUTO` derives from an entry's fields and values, whatever their order.
    pub(crate) fn name_of(items: ArgSlice<'_>) -> Vec<u8> {
        let hashes = items.chunks(2).map(|pair| xxhash_rust::xxh3::xxh3_128(&pack(pair)));
        hashes.fold(0, u128::wrapping_add).to_be_bytes().into()
    }

    pub(crate) fn check(&self) -> Outcome<()> {
        let is_short = self.producer.len().max(self.name.len()) <= limits::KEY_BYTES;
        ensure(is_short, "ERR a producer ID or an idempotent ID has at most 65536 bytes")
    }

    fn own_prefix(&self) -> Vec<u8> {
        [&BY_PRODUCER[..], &pack([&self.producer])].concat()
    }

    /// Its keys in `BY_NAME`, `BY_PRODUCER` and `BY_AGE`, if it was recorded at `time`.
    fn keys(&self, time: Id) -> [Vec<u8>; 3] {
        let (both, time) = (pack([&self.producer, &self.name]), time.to_be_bytes());
        [
            [&BY_NAME[..], &both].concat(),
            [&self.own_prefix()[..], &time, &self.name].concat(),
            [&BY_AGE[..], &time, &both].concat(),
        ]
    }

    /// The ranks of its producer's entries in `BY_PRODUCER`.
    fn siblings(&self, store: &Store, stream: &Collection) -> Range<usize> {
        let mut end = self.own_prefix();
        while end.pop_if(|last| *last == u8::MAX).is_some() {}
        *end.last_mut().expect("the prefix starts with a lower byte") += 1;
        stream.seek(store, &self.own_prefix()).0..stream.seek(store, &end).0
    }

    /// When it was recorded, and the entry that it has added.
    fn find(&self, store: &Store, stream: &Collection) -> Option<(Id, Id)> {
        let value = stream.get(store, &self.keys(0)[0])?;
        Some((id_of(&value[..size_of::<Id>()]), id_of(value)))
    }

    fn forget(&self, store: &mut Store, stream: &mut Collection, state: &mut State) {
        if let Some((time, _)) = self.find(store, stream) {
            self.keys(time).iter().for_each(|key| _ = stream.remove(store, key));
            state.producers -= i64::from(self.siblings(store, stream).is_empty());
        }
    }

    /// If it has added an entry, counts a duplicate and returns that entry's ID.
    pub(crate) fn count_duplicate(&self, store: &mut Store, stream: &mut Collection) -> Option<Id> {
        let state = State::of(store, stream)?;
        let (_, id) =
            self.find(store, stream).filter(|(time, _)| !state.has_expired(store, *time))?;
        State { duplicates: state.duplicates + 1, ..state }.put(store, stream);
        Some(id)
    }

    /// Remembers that it has added the entry `id`.
    pub(crate) fn record(&self, store: &mut Store, stream: &mut Collection, id: Id) {
        let mut state = State::of(store, stream).unwrap_or(State::NEW);
        self.forget(store, stream, &mut state);
        for _ in 0..SWEPT_IDS {
            let oldest = ranks_from(store, stream, BY_AGE).next();
            let Some(key) = oldest.map(|rank| &stream.at(store, rank).0[BY_AGE.len()..]) else {
                break;
            };
            let (time, both) = key.split_at(size_of::<Id>());
            if !state.has_expired(store, id_of(time)) {
                break;
            }
            let mut both = unpack(both).map(Vec::from);
            let (producer, name) = both.next().zip(both.next()).expect("the key has both");
            drop(both);
            Token { producer, name }.forget(store, stream, &mut state);
        }
        let siblings = self.siblings(store, stream);
        if siblings.len() as i64 >= state.ids_per_producer {
            let start = self.own_prefix().len() + size_of::<Id>();
            let name = stream.at(store, siblings.start).0[start..].to_vec();
            Token { producer: self.producer.clone(), name }.forget(store, stream, &mut state);
        }
        state.producers += i64::from(self.siblings(store, stream).is_empty());
        let time = id
            .max(raftkv_commands::collections::stream::ids::id(store.unix_time(store.clock()), 0));
        let [by_name, by_producer, by_age] = self.keys(time);
        stream.put(store, &by_name, [time, id].map(Id::to_be_bytes).as_flattened());
        stream.put(store, &by_producer, b"");
        stream.put(store, &by_age, b"");
        State { added: state.added + 1, ..state }.put(store, stream);
    }
}

/// The fields of `XINFO STREAM`. Redis 7.4 lacks them, so only a stream that uses producers has
/// them.
pub(crate) fn describe(store: &Store, stream: &Collection) -> Vec<(&'static str, Reply)> {
    let Some(state) = State::of(store, stream) else { return Vec::new() };
    let fields = [
        ("idmp-duration", state.duration_s),
        ("idmp-maxsize", state.ids_per_producer),
        ("pids-tracked", state.producers),
        ("iids-tracked", ranks_from(store, stream, BY_AGE).len() as i64),
        ("iids-added", state.added),
        ("iids-duplicates", state.duplicates),
    ];
    fields.map(|(name, value)| (name, Reply::Integer(value))).into()
}

fn existing<'a>(call: &Call<'_>, key: &'a [u8]) -> Outcome<Open<'a>> {
    let stream = call.open(key, Stream)?;
    ensure(stream.count() > 0, CommandError::NoSuchKey).and(Ok(stream))
}

/// `XCFGSET`. As in Redis, a change makes the stream forget all IDs.
pub(crate) fn configure(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    const OPTIONS: [(&str, i64, &str); 2] =
        [("IDMP-DURATION", 86_400, "seconds"), ("IDMP-MAXSIZE", 10_000, "entries")];
    let args = &call.operands(args)?[..];
    let (mut stream, mut values, mut rest) = (existing(call, args[0])?, [None; 2], &args[1..]);
    while let Some(option) = rest.split_off_first() {
        let at = OPTIONS.iter().position(|(name, ..)| is(option, name)).ok_or(SYNTAX)?;
        let ((name, highest, unit), value) = (OPTIONS[at], operand(&mut rest)?);
        ensure(values[at].is_none(), format!("ERR {name} specified multiple times"))?;
        let is_valid = (1..=highest).contains(values[at].insert(integer(value)?));
        ensure(is_valid, format!("ERR {name} must be between 1 and {highest} {unit}"))?;
    }
    ensure(values != [None; 2], "ERR At least one parameter must be specified")?;
    let old = State::of(call.store(), &stream).unwrap_or(State::NEW);
    let new = State {
        duration_s: values[0].unwrap_or(old.duration_s),
        ids_per_producer: values[1].unwrap_or(old.ids_per_producer),
        ..old
    };
    if new != old {
        let ids = ranks_from(call.store(), &stream, BY_NAME);
        call.remove_runs(&mut stream, ids, |job| (job.first, usize::MAX))?;
        State { producers: 0, ..new }.put(call.store_mut(), &mut stream);
        call.save_unwatched(&mut stream, "");
    }
    Ok(Reply::OK)
}

/// `XIDMPRECORD`
pub(crate) fn record(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    let mut stream = existing(call, args[0])?;
    let id = parse_id(args[3], 0)?;
    ensure(!args[1].is_empty(), "ERR producer ID must be non-empty")?;
    ensure(!args[2].is_empty(), "ERR idempotent ID must be non-empty")?;
    let token = Token { producer: args[1].to_vec(), name: args[2].to_vec() };
    token.check()?;
    ensure(stream.get(call.store(), &entry_key(id)).is_some(), "ERR No such message in stream")?;
    match token.find(call.store(), &stream) {
        None => token.record(call.store_mut(), &mut stream, id),
        Some((_, known)) => ensure(
            known == id,
            "ERR IID already exists for this producer with a different stream ID",
        )?,
    }
    call.save_unwatched(&mut stream, "");
    Ok(Reply::OK)
}
