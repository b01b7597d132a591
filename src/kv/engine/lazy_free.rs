//! The lazy-free queue: releases a bounded amount of memory per turn.
//!
//! Freeing ten million records at once would block the node for a second. Flushed or replaced
//! state, abandoned snapshots and large deleted values are queued here instead. The queue is not
//! part of the replicated state.

use std::fmt;

use super::records::Records;
use crate::limits;

/// Gives back one record, or what else goes with a key, and says how many bytes that were beside
/// the place of it.
type Heap = Box<dyn Iterator<Item = usize> + Send>;

/// What one snapshot that is given up and one FLUSHALL leave behind: so many heaps.
const CROWD: usize = 6;

/// Records whose memory is not yet given back.
#[derive(Default)]
pub(in crate::kv) struct Graveyard {
    heaps: Vec<Heap>,
    /// Large values that left one by one, and what they take.
    values: Vec<Vec<u8>>,
    value_bytes: usize,
}

impl Clone for Graveyard {
    /// A copy of a store has nothing to give back.
    fn clone(&self) -> Graveyard {
        Graveyard::default()
    }
}

impl fmt::Debug for Graveyard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Graveyard").field("heaps", &self.heaps.len()).finish()
    }
}

impl Graveyard {
    /// Takes a collection, each element of which gives back so many `bytes`.
    pub fn bury<T>(&mut self, dead: T, bytes: impl Fn(T::Item) -> usize + Send + 'static)
    where
        T: IntoIterator<IntoIter: ExactSizeIterator + Send + 'static>,
    {
        let dead = dead.into_iter();
        if dead.len() > 0 {
            self.heaps.push(Box::new(dead.map(bytes)));
        }
    }

    /// Takes records; they go in pieces of some KiB, each with many of them, and large values one by
    /// one. A piece counts as a key.
    pub fn bury_records(&mut self, records: Records) {
        if records.len() > 0 {
            self.heaps.push(Box::new(records.into_pieces()));
        }
    }

    /// Takes what gives back its memory piece by piece, and says how many bytes each was.
    pub fn bury_pieces(&mut self, pieces: impl Iterator<Item = usize> + Send + 'static) {
        let mut pieces = pieces.peekable();
        if pieces.peek().is_some() {
            self.heaps.push(Box::new(pieces));
        }
    }

    /// Takes a value, if it is a large one: the memory of others is given back at once.
    pub fn bury_value(&mut self, value: Vec<u8>) {
        if value.len() >= limits::BURIED_VALUE_BYTES {
            self.value_bytes += value.len();
            self.values.push(value);
        }
    }

    /// Takes all that another one holds.
    pub fn take_over(&mut self, mut other: Graveyard) {
        self.heaps.append(&mut other.heaps);
        self.values.append(&mut other.values);
        self.value_bytes += other.value_bytes;
    }

    /// Whether nothing is left.
    pub fn is_empty(&self) -> bool {
        self.heaps.is_empty() && self.values.is_empty()
    }

    /// Whether more is here than a snapshot and a FLUSHALL leave behind. Nothing is applied then:
    /// else who fills and empties a store faster than its memory is given back would have all of it.
    pub fn is_crowded(&self) -> bool {
        self.heaps.len() > CROWD || self.value_bytes > limits::BURIED_BYTES
    }

    /// Gives back the next slice: at most [`limits::DISCARD_KEYS`] keys and, but for the last one,
    /// [`limits::DISCARD_BYTES`] of values.
    pub fn free_slice(&mut self) {
        let (mut keys, mut bytes) = (limits::DISCARD_KEYS, limits::DISCARD_BYTES);
        while keys > 0
            && bytes > 0
            && let Some(value) = self.values.pop()
        {
            self.value_bytes -= value.len();
            (keys, bytes) = (keys - 1, bytes.saturating_sub(value.len()));
        }
        while let Some(heap) = self.heaps.last_mut() {
            while keys > 0 && bytes > 0 {
                let Some(freed) = heap.next() else { break };
                (keys, bytes) = (keys - 1, bytes.saturating_sub(freed));
            }
            if keys == 0 || bytes == 0 {
                return;
            }
            self.heaps.pop();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::state::store::Store;
    use crate::types::ClusterTime;

    fn slices(graveyard: &mut Graveyard) -> usize {
        let mut slices = 0;
        while !graveyard.is_empty() {
            graveyard.free_slice();
            slices += 1;
        }
        slices
    }

    #[test]
    fn free_slice_is_bounded_in_keys_and_in_bytes() {
        let mut graveyard = Graveyard::default();
        graveyard.bury(Vec::<u8>::new(), |_| 1);
        assert!(graveyard.is_empty(), "there is nothing to give back");
        graveyard.bury(vec![0_u8; 3 * limits::DISCARD_KEYS + 1], |_| 1);
        assert_eq!(slices(&mut graveyard), 4);
        let value_bytes = 10 * limits::DISCARD_BYTES / limits::DISCARD_KEYS;
        graveyard.bury(vec![0_u8; limits::DISCARD_KEYS], move |_| value_bytes);
        assert_eq!(slices(&mut graveyard), 10);
    }

    #[test]
    fn large_values_are_given_back_in_slices_and_small_ones_at_once() {
        let mut graveyard = Graveyard::default();
        graveyard.bury_value(vec![0; limits::BURIED_VALUE_BYTES - 1]);
        assert!(graveyard.is_empty());
        let count = limits::BURIED_BYTES / limits::VALUE_BYTES;
        (0..count).for_each(|_| graveyard.bury_value(vec![0; limits::VALUE_BYTES]));
        assert!(!graveyard.is_crowded());
        graveyard.bury_value(vec![0; limits::BURIED_VALUE_BYTES]);
        assert!(graveyard.is_crowded());
        // The last one of a slice may go beyond it.
        let each = limits::DISCARD_BYTES / limits::VALUE_BYTES;
        assert_eq!((slices(&mut graveyard), graveyard.is_crowded()), (count / each, false));
    }

    #[test]
    fn a_store_buries_large_values_however_they_leave_it() {
        let ways: [fn(&mut Store); 3] = [
            |store| assert!(store.delete(b"a")),
            |store| assert!(store.set(b"a", b"small", None).0 > 0),
            |store| {
                store.advance_clock(ClusterTime(9));
                assert_eq!(store.expire_due(9), 1);
            },
        ];
        let mut store = Store::new();
        for leaves in ways {
            store.set(b"a", &vec![0; limits::BURIED_VALUE_BYTES], Some(ClusterTime(9)));
            assert!(store.graveyard().is_empty());
            leaves(&mut store);
            assert!(!store.graveyard().is_empty());
            store.free_slice();
        }
    }

    #[test]
    fn free_slice_comes_to_every_heap() {
        let mut graveyard = Graveyard::default();
        let count = limits::DISCARD_KEYS;
        (0..CROWD).for_each(|_| graveyard.bury(vec![0_u8; count], |_| 1));
        assert!(!graveyard.is_crowded());
        let mut other = Graveyard::default();
        other.bury(vec![0_u8; count], |_| 1);
        graveyard.take_over(other);
        assert!(graveyard.is_crowded());
        assert_eq!(slices(&mut graveyard), CROWD + 2);
    }
}
