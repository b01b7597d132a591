//! A best-effort hash index from keys to record handles.
//!
//! A tree lookup costs about five cache misses; this costs one. Linear hashing (Litwin, VLDB 1980)
//! adds one bucket at a time, so no command waits for a full rehash. A bucket is one cache line and
//! overflow is not indexed, so deliberate collisions cost only a tree lookup. The index stores no
//! keys, and its order is never observable.

use raftkv_base::limits;

use super::prefetch::prefetch;
use super::slab::Handle;

/// A bucket's capacity, and the average load at which the table grows. About a tenth of new keys
/// find their bucket full. Writing an unindexed key indexes it, so the long-run share is lower.
const BUCKET_RECORDS: usize = 10;
const RECORDS_PER_BUCKET: usize = 6;

/// A tag is the 16 bits of a record's hash from this bit up. A large table splits buckets by these
/// bits without reading any record. The bits not yet used for that distinguish a bucket's records.
const TAG_SHIFT: u32 = 12;
const MAX_BUCKETS: usize = 1 << (TAG_SHIFT + u16::BITS);

/// Buckets are allocated in segments of this many, so existing buckets never move.
const SEGMENT_BUCKETS: usize = limits::STORE_PAGE_BYTES / size_of::<Bucket>();

#[derive(Clone, Copy, Debug)]
#[repr(align(64))]
struct Bucket {
    handles: [Handle; BUCKET_RECORDS],
    tags: [u16; BUCKET_RECORDS],
    count: u8,
}

const EMPTY: Bucket =
    Bucket { handles: [Handle(0); BUCKET_RECORDS], tags: [0; BUCKET_RECORDS], count: 0 };

/// The hash table.
#[derive(Clone, Default, Debug)]
pub(crate) struct Index {
    segments: Vec<Box<[Bucket; SEGMENT_BUCKETS]>>,
    buckets: usize,
    /// The bits of a hash that select a bucket: `buckets` rounded up to a power of two, less one.
    mask: usize,
}

impl Index {
    /// The indexed record with this hash that satisfies `is_match`, if any.
    #[inline(always)]
    pub(crate) fn find(&self, hash: u64, is_match: impl Fn(Handle) -> bool) -> Option<Handle> {
        if self.buckets == 0 {
            return None;
        }
        let bucket = self.bucket(self.bucket_of(hash));
        bucket.with_tag(tag(hash)).find(|handle| is_match(*handle))
    }

    #[inline]
    pub(crate) fn prefetch(&self, hash: u64) {
        if self.buckets > 0 {
            prefetch(self.bucket(self.bucket_of(hash)));
        }
    }

    /// A record that probably has this hash.
    #[inline(always)]
    pub(crate) fn guess(&self, hash: u64) -> Option<Handle> {
        self.find(hash, |_| true)
    }

    /// Adds a record, evicting another if its bucket is full. `records` is the store's total.
    pub(crate) fn insert(
        &mut self,
        hash: u64,
        handle: Handle,
        records: usize,
        hash_of: impl Fn(Handle) -> u64,
    ) {
        if self.buckets * RECORDS_PER_BUCKET < records && self.buckets < MAX_BUCKETS {
            self.grow(hash_of);
        }
        let position = self.bucket_of(hash);
        let bucket = self.bucket_mut(position);
        // Evict, so that a key that is written often does not stay unindexed.
        if usize::from(bucket.count) == BUCKET_RECORDS {
            bucket.remove(bucket.handles[(hash >> 32) as usize % BUCKET_RECORDS]);
        }
        bucket.push(tag(hash), handle);
    }

    /// Removes a record that is about to be deleted or moved. `records` is the remaining total.
    pub(crate) fn remove(&mut self, hash: u64, handle: Handle, records: usize) {
        if self.buckets == 0 {
            return;
        }
        let position = self.bucket_of(hash);
        self.bucket_mut(position).remove(handle);
        if self.buckets * RECORDS_PER_BUCKET > 4 * records.max(RECORDS_PER_BUCKET) {
            self.shrink();
        }
    }

    /// The number of indexed records.
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        (0..self.buckets).map(|position| usize::from(self.bucket(position).count)).sum()
    }

    /// Heap memory in bytes, excluding alignment padding.
    #[cfg(test)]
    pub(crate) fn heap_bytes(&self) -> usize {
        let segment = super::record::malloc_bytes(SEGMENT_BUCKETS * size_of::<Bucket>());
        self.segments.len() * segment + self.segments.capacity() * 8
    }

    /// Adds a bucket by splitting an existing one.
    fn grow(&mut self, hash_of: impl Fn(Handle) -> u64) {
        if self.buckets.is_multiple_of(SEGMENT_BUCKETS)
            && self.buckets / SEGMENT_BUCKETS == self.segments.len()
        {
            let segment = vec![EMPTY; SEGMENT_BUCKETS].into_boxed_slice();
            self.segments.push(segment.try_into().expect("the vector has a segment's length"));
        }
        let added = self.buckets;
        self.set_buckets(added + 1);
        if added == 0 {
            return;
        }
        let bit = added.ilog2();
        let split = added - (1 << bit);
        let old = std::mem::replace(self.bucket_mut(split), EMPTY);
        for (tag, handle) in old.entries() {
            let split_bit = match bit.checked_sub(TAG_SHIFT) {
                Some(tag_bit) => u64::from(tag) >> tag_bit & 1,
                None => hash_of(handle) >> bit & 1,
            };
            let position = if split_bit == 1 { added } else { split };
            self.bucket_mut(position).push(tag, handle);
        }
    }

    /// Removes the last bucket and merges its entries back, dropping those that do not fit.
    fn shrink(&mut self) {
        self.set_buckets(self.buckets - 1);
        let removed = self.buckets;
        let last = std::mem::replace(self.bucket_mut(removed), EMPTY);
        let joined = removed - (1 << removed.ilog2());
        for (tag, handle) in last.entries() {
            self.bucket_mut(joined).push(tag, handle);
        }
        if removed.is_multiple_of(SEGMENT_BUCKETS) {
            self.segments.pop();
        }
    }

    fn set_buckets(&mut self, buckets: usize) {
        (self.buckets, self.mask) = (buckets, buckets.next_power_of_two() - 1);
    }

    fn bucket_of(&self, hash: u64) -> usize {
        let position = hash as usize & self.mask;
        if position < self.buckets { position } else { position & (self.mask >> 1) }
    }

    fn bucket(&self, position: usize) -> &Bucket {
        &self.segments[position / SEGMENT_BUCKETS][position % SEGMENT_BUCKETS]
    }

    fn bucket_mut(&mut self, position: usize) -> &mut Bucket {
        &mut self.segments[position / SEGMENT_BUCKETS][position % SEGMENT_BUCKETS]
    }

    /// Frees the index in bounded chunks, yielding the size of each.
    pub(crate) fn into_chunks(self) -> impl Iterator<Item = usize> + Send + 'static {
        self.segments.into_iter().map(|segment| size_of_val(&*segment))
    }
}

impl Bucket {
    fn entries(&self) -> impl Iterator<Item = (u16, Handle)> + '_ {
        let tags = self.tags.iter().copied();
        tags.zip(self.handles).take(usize::from(self.count))
    }

    fn with_tag(&self, tag: u16) -> impl Iterator<Item = Handle> + '_ {
        let mut left = self.tag_mask(tag);
        std::iter::from_fn(move || {
            let handle = *self.handles.get(left.trailing_zeros() as usize)?;
            left &= left - 1;
            Some(handle)
        })
    }

    /// A bitmask of the records that have this tag. Unused slots are compared too, which avoids
    /// unpredictable branches.
    fn tag_mask(&self, tag: u16) -> u16 {
        let match_bit = |position: usize| u16::from(self.tags[position] == tag) << position;
        let mask = (0..BUCKET_RECORDS).fold(0, |bits, position| bits | match_bit(position));
        mask & ((1 << self.count) - 1)
    }

    fn push(&mut self, tag: u16, handle: Handle) {
        let position = usize::from(self.count);
        if position < BUCKET_RECORDS {
            (self.tags[position], self.handles[position]) = (tag, handle);
            self.count += 1;
        }
    }

    fn remove(&mut self, handle: Handle) {
        let count = usize::from(self.count);
        if let Some(position) = self.handles[..count].iter().position(|other| *other == handle) {
            self.tags[position] = self.tags[count - 1];
            self.handles[position] = self.handles[count - 1];
            self.count -= 1;
        }
    }
}

fn tag(hash: u64) -> u16 {
    (hash >> TAG_SHIFT) as u16
}

/// No replicated state depends on this hash.
#[inline(always)]
pub(crate) fn hash(key: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64(key)
}

const _: () = assert!(size_of::<Bucket>() == 64);

#[cfg(test)]
mod tests {
    use super::*;

    /// The hash of a record whose key is its handle's number.
    fn hash_of(handle: Handle) -> u64 {
        hash(&handle.0.to_le_bytes())
    }

    fn count_indexed(index: &Index, numbers: std::ops::Range<u32>) -> usize {
        let find = |number| index.find(hash_of(Handle(number)), |handle| handle.0 == number);
        numbers.filter(|number| find(*number).is_some()).count()
    }

    /// Checks that each record is in the right bucket.
    fn check(index: &Index) {
        for position in 0..index.buckets {
            for (stored_tag, handle) in index.bucket(position).entries() {
                let hash = hash_of(handle);
                assert_eq!((index.bucket_of(hash), tag(hash)), (position, stored_tag));
            }
        }
    }

    fn filled(count: u32) -> Index {
        let mut index = Index::default();
        for number in 0..count {
            let handle = Handle(number);
            index.insert(hash_of(handle), handle, number as usize + 1, hash_of);
        }
        index
    }

    #[test]
    fn most_records_are_indexed_at_every_size() {
        for count in [1, 5, 100, 1000, 1500, 2000, 3000, 50_000] {
            let index = filled(count);
            let (known, all) = (count_indexed(&index, 0..count), count as usize);
            // On average a tenth is not indexed. With few buckets, chance can make it more.
            assert!(known * 100 >= all * 85, "{known} of {count}");
            assert_eq!(index.buckets, all.div_ceil(RECORDS_PER_BUCKET));
            check(&index);
        }
    }

    #[test]
    fn remove_drops_entries_and_frees_segments() {
        let mut index = filled(20_000);
        let segments = index.segments.len();
        for number in 0..19_900 {
            let handle = Handle(number);
            index.remove(hash_of(handle), handle, 19_999 - number as usize);
            if number % 64 == 0 {
                assert_eq!(count_indexed(&index, 0..number + 1), 0);
                check(&index);
            }
        }
        assert_eq!(count_indexed(&index, 0..19_900), 0);
        assert!(count_indexed(&index, 19_900..20_000) >= 70);
        assert_eq!(index.buckets, 4 * 100 / RECORDS_PER_BUCKET);
        assert_eq!((segments, index.segments.len()), (7, index.buckets.div_ceil(SEGMENT_BUCKETS)));
    }

    #[test]
    fn records_of_one_hash_fill_a_bucket_and_no_more() {
        let mut index = Index::default();
        for number in 0..1000 {
            index.insert(42, Handle(number), number as usize + 1, |_| 42);
        }
        let found = (0..1000).filter(|n| index.find(42, |handle| handle.0 == *n).is_some());
        assert_eq!(found.count(), BUCKET_RECORDS);
    }
}
