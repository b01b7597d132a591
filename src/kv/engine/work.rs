//! How much commands have looked through and copied: by it a turn of the loop is bounded, and a
//! transaction.
//!
//! Arguments say little of what a command costs: `BITCOUNT a` looks through 8 MiB. So the store counts,
//! in bytes, about a nanosecond each, the values that are looked up and given, and
//! [`limits::LOOKUP_WORK`] for each key. The same commands on the same state count the same on every
//! node. Called by `store.rs` and whoever does more than the store sees.

use std::cell::Cell;

use crate::limits;

/// What was done since the store was made.
#[derive(Clone, Default, Debug)]
pub struct Work {
    done: Cell<u64>,
}

impl Work {
    /// A key was looked up or written, and so many bytes with it.
    pub(in crate::kv) fn touch(&self, bytes: usize) {
        self.add(limits::LOOKUP_WORK + bytes);
    }

    /// So many bytes more were looked through or copied.
    pub fn add(&self, bytes: usize) {
        self.done.set(self.done.get() + bytes as u64);
    }

    /// The end of what may be done from here on, where that is `most` bytes.
    pub fn until(&self, most: u64) -> Until {
        Until(self.done.get().saturating_add(most))
    }

    /// Whether that end was reached.
    pub fn is_over(&self, until: Until) -> bool {
        self.done.get() >= until.0
    }
}

/// How far a turn or a transaction may go.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Until(u64);

#[cfg(test)]
mod tests {
    use crate::kv::state::store::Store;

    #[test]
    fn store_counts_the_bytes_of_values() {
        let mut store = Store::new();
        let large = vec![b'x'; 100_000];
        let until = store.work().until(1_000_000);
        store.set(b"a", &large, None);
        for _ in 0..8 {
            store.get(b"a");
        }
        assert!(!store.work().is_over(until));
        store.get(b"a");
        assert!(store.work().is_over(until));
    }
}
