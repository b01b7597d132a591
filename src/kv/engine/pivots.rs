//! SCAN page boundaries: a sample of keys, chosen by hash, that is the same on every node.
//!
//! A page ends before a pivot and the cursor is that pivot's hash, so any node can resume a scan
//! without per-client state. Deleted pivots are remembered for a while; otherwise a scan over
//! short-lived keys would keep restarting. Pivots are derived from the keys and are not in
//! snapshots. An unknown pivot restarts the scan.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::slab::Handle;
use crate::limits;

/// One key in so many is a pivot.
const KEYS_PER_PIVOT: u64 = 32;

/// So many pivots are given back together.
const PIECE: usize = 32;

/// The pivots by their cursor. Keys with one hash are none while there are several of them, so that it
/// doesn't matter which came first: with 59 bits that takes a client who looks for them.
#[derive(Clone, Default, Debug)]
pub(in crate::kv) struct Pivots {
    places: BTreeMap<u64, Handle>,
    /// Where the keys are that share their cursor with others.
    shared: BTreeMap<u64, BTreeSet<Handle>>,
    gone: Gone,
}

/// The last pivots that went, by their cursor.
#[derive(Clone, Default, Debug)]
struct Gone {
    keys: BTreeMap<u64, Box<[u8]>>,
    /// Their cursors, oldest first.
    cursors: VecDeque<u64>,
    bytes: usize,
}

/// What one of them counts beside its key.
const GONE_BYTES: usize = 64;

impl Gone {
    fn push(&mut self, cursor: u64, key: &[u8]) {
        self.bytes += key.len();
        match self.keys.insert(cursor, key.into()) {
            // It had come again, and is forgotten as early as it would have been.
            Some(before) => self.bytes -= before.len(),
            None => {
                self.bytes += GONE_BYTES;
                self.cursors.push_back(cursor);
            }
        }
        while self.bytes > limits::GONE_PIVOTS_BYTES
            && let Some(oldest) = self.cursors.pop_front()
        {
            let key = self.keys.remove(&oldest).expect("each cursor has its key");
            self.bytes -= GONE_BYTES + key.len();
        }
    }
}

impl Pivots {
    /// A key came.
    pub(in crate::kv) fn insert(&mut self, key: &[u8], place: Handle) {
        let Some(cursor) = sampled(key) else { return };
        if let Some(shared) = self.shared.get_mut(&cursor) {
            shared.insert(place);
        } else if let Some(other) = self.places.insert(cursor, place) {
            self.places.remove(&cursor);
            self.shared.insert(cursor, BTreeSet::from([place, other]));
        }
    }

    /// A key went.
    pub(in crate::kv) fn remove(&mut self, key: &[u8], place: Handle) {
        let Some(cursor) = sampled(key) else { return };
        if self.place_of(cursor) == Some(place) {
            self.places.remove(&cursor);
            self.gone.push(cursor, key);
        } else if let Some(shared) = self.shared.get_mut(&cursor) {
            shared.remove(&place);
            if shared.len() == 1 {
                self.places.extend(shared.pop_first().map(|last| (cursor, last)));
                self.shared.remove(&cursor);
            }
        }
    }

    /// A key is elsewhere.
    pub(in crate::kv) fn replace(&mut self, key: &[u8], before: Handle, after: Handle) {
        let Some(cursor) = sampled(key) else { return };
        if self.place_of(cursor) == Some(before) {
            self.places.insert(cursor, after);
        } else if let Some(shared) = self.shared.get_mut(&cursor)
            && shared.remove(&before)
        {
            shared.insert(after);
        }
    }

    /// Takes everything apart, in pieces of bounded size; each says how many bytes it was.
    pub(in crate::kv) fn into_chunks(self) -> impl Iterator<Item = usize> + Send + 'static {
        let mut places = self.places.into_iter();
        std::iter::from_fn(move || {
            let count = places.by_ref().take(PIECE).count();
            (count > 0).then_some(count * size_of::<(u64, Handle)>())
        })
    }

    /// The key that a cursor stood for, if it went not long ago.
    pub(in crate::kv) fn gone(&self, cursor: u64) -> Option<&[u8]> {
        self.gone.keys.get(&cursor).map(|key| &**key)
    }

    /// Where the key is that a cursor stands for.
    pub(in crate::kv) fn place_of(&self, cursor: u64) -> Option<Handle> {
        self.places.get(&cursor).copied()
    }
}

/// Clients written in JavaScript make a number of it, which is exact up to here. Redis's are small.
const MOST_CURSOR: u64 = (1 << 53) - 1;

/// The cursor of a key that the sample takes. Part of what nodes of different versions agree on:
/// a scan may begin on one and go on on another.
pub(in crate::kv) fn sampled(key: &[u8]) -> Option<u64> {
    let hash = hash(key);
    let cursor = (hash / KEYS_PER_PIVOT) & MOST_CURSOR;
    (hash.is_multiple_of(KEYS_PER_PIVOT) && cursor != 0).then_some(cursor)
}

/// Eight bytes a step, each mixed in by a multiplication, and the length at the end.
fn hash(key: &[u8]) -> u64 {
    let (words, rest) = key.as_chunks();
    let mut hash = words.iter().fold(0, |hash, word| mix(hash ^ u64::from_le_bytes(*word)));
    if !rest.is_empty() {
        let last = rest.iter().rev().fold(0, |last, byte| last << 8 | u64::from(*byte));
        hash = mix(hash ^ last);
    }
    mix(hash ^ key.len() as u64)
}

/// The finisher of SplitMix64 (Steele, Lea, Flood, *Fast splittable pseudorandom number
/// generators*, 2014).
pub(in crate::kv) fn mix(word: u64) -> u64 {
    let word = word.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ (word >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Pivots {
        /// The cursor of a key, if that is found at this place.
        fn cursor_of(&self, key: &[u8], place: Handle) -> Option<u64> {
            sampled(key).filter(|cursor| self.place_of(*cursor) == Some(place))
        }
    }

    #[test]
    fn hash_is_what_other_versions_come_to() {
        let hashes: [(&[u8], u64); 5] = [
            (b"", 0xe220_a839_7b1d_cdaf),
            (b"a", 0x1218_42d0_0719_760b),
            (b"12345678", 0x3e8e_c462_dc9a_15b3),
            (b"bench:000000123456", 0x85a7_b9ad_9b47_2551),
            (&[0xff; 23], 0xa940_45ad_07b5_9e3f),
        ];
        hashes.iter().for_each(|(key, expected)| assert_eq!(hash(key), *expected, "{key:?}"));
    }

    #[test]
    fn pivots_are_one_key_in_so_many() {
        let mut pivots = Pivots::default();
        let keys: Vec<_> =
            (0..32_000).map(|number| (format!("key:{number}"), Handle(number))).collect();
        keys.iter().for_each(|(key, place)| pivots.insert(key.as_bytes(), *place));
        let count = pivots.places.len();
        assert!((900..1100).contains(&count), "{count}");
        assert_eq!(pivots.clone().into_chunks().count(), count.div_ceil(PIECE));
        let mut seen = 0;
        for (key, place) in &keys {
            let (key, moved) = (key.as_bytes(), Handle(place.0 + 40_000));
            let cursor = pivots.cursor_of(key, *place);
            pivots.replace(key, *place, moved);
            assert_eq!(pivots.cursor_of(key, moved), cursor);
            if let Some(cursor) = cursor {
                seen += 1;
                assert_eq!(pivots.place_of(cursor), Some(moved));
                assert_eq!(pivots.cursor_of(key, *place), None, "it is there no more");
            }
            pivots.remove(key, *place);
            assert_eq!(pivots.cursor_of(key, moved), cursor, "another record's key stays");
            pivots.remove(key, moved);
        }
        assert_eq!((seen, pivots.places.len()), (count, 0));
    }

    #[test]
    fn keys_of_one_hash_are_pivots_one_at_a_time_whichever_came_first() {
        let one: &[u8] = b"bbbbbbbb00000002";
        let other: &[u8] = b"aaaaaaaa\x0c\x8d\x13\xc4P\xf7\x91\x35";
        let cursor = sampled(one).unwrap();
        assert_eq!(sampled(other), Some(cursor));
        for [first, second] in [[one, other], [other, one]] {
            let mut pivots = Pivots::default();
            pivots.insert(first, Handle(1));
            assert_eq!(pivots.place_of(cursor), Some(Handle(1)));
            pivots.insert(second, Handle(2));
            assert_eq!(pivots.place_of(cursor), None);
            pivots.replace(second, Handle(2), Handle(3));
            pivots.remove(first, Handle(1));
            assert_eq!(pivots.place_of(cursor), Some(Handle(3)));
            pivots.remove(second, Handle(3));
            assert!(pivots.places.is_empty() && pivots.shared.is_empty());
        }
    }

    #[test]
    fn gone_pivots_are_remembered_up_to_a_bound() {
        let mut pivots = Pivots::default();
        let keys = (0..).map(|number| format!("key:{number:060}"));
        let mut sampled = keys.filter_map(|key| Some((sampled(key.as_bytes())?, key)));
        let most = limits::GONE_PIVOTS_BYTES / (GONE_BYTES + 64);
        let gone: Vec<(u64, String)> = sampled.by_ref().take(most + 10).collect();
        for (cursor, key) in &gone {
            let key = key.as_bytes();
            // Some come twice, and go twice.
            for _ in 0..1 + cursor % 2 {
                pivots.insert(key, Handle(1));
                pivots.remove(key, Handle(1));
            }
            assert_eq!(pivots.gone(*cursor), Some(key));
            assert!(pivots.gone.bytes <= limits::GONE_PIVOTS_BYTES);
        }
        let is_known = |(cursor, _): &&(u64, String)| pivots.gone(*cursor).is_some();
        assert_eq!(gone.iter().filter(is_known).count(), most);
        assert!(pivots.gone(gone[0].0).is_none(), "the oldest ones are forgotten");
    }
}
