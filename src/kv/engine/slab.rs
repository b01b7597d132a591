//! Slab allocator for records (Bonwick, "The Slab Allocator", 1994).
//!
//! A page holds slots of one size and is released when all are free. A small record costs its
//! length rounded up by about 1/32, with no allocator header. Records too large for a page are
//! allocated separately. `packed.rs` defines the slot layout.

mod compaction;

use byteorder::{ByteOrder, LittleEndian};
use raftkv_base::limits;
use raftkv_base::types::{ClusterTime, Revision};

use self::compaction::FreeSlots;
use super::holes::Holes;
use super::large_values::LargeValues;
use super::packed;
use super::prefetch::prefetch;
use super::record::{Record, RecordRef, untagged};

const PAGE_BYTES: usize = limits::STORE_PAGE_BYTES;

/// A handle is a page number and a slot number. These bits suffice for a page of the smallest
/// slots.
const SLOT_BITS: u32 = 11;
const SHORTEST_BYTES: usize = PAGE_BYTES >> SLOT_BITS;

/// Larger records are allocated separately, because a page of few slots would waste its tail.
const SMALL_BYTES: usize = 2048;

/// Slot sizes are multiples of four bytes up to this size, of eight up to twice this size, and so
/// on. That keeps rounding small relative to a record, and limits the number of size classes, each
/// of which may have a partly filled page.
const FINE_BYTES: usize = 256;
const FINE_STEP_BYTES: usize = 4;
const CLASSES: usize = class_of(SMALL_BYTES) + 1;

/// The page limit, 32 GiB in total. Beyond it, small records are allocated separately too.
const PAGES: usize = 1 << (31 - SLOT_BITS);

const SPARE_PAGES: usize = 4;

/// See [`Slab::overwrite_for_now`]. It holds a few fields of a hash.
const TRIAL_SPARE_BYTES: usize = 128;

/// Set in the handle of a separately allocated record.
const STANDALONE: u32 = 1 << 31;

/// Ends a page's free list.
const NO_SLOT: u16 = u16::MAX;

/// Identifies a record until it is freed or a change moves it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Handle(pub(crate) u32);

/// The place of a record's value, which gives access to it without decoding the record again. It is
/// valid until the record is freed or overwritten.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Span {
    pub(crate) handle: Handle,
    /// The value's offset in its page, if the record is in a slot.
    start: u16,
    /// Whether the hash index has led to the record at its first try.
    pub(super) is_indexed: bool,
    pub(crate) bytes: usize,
}

/// The storage of all records.
#[derive(Clone, Default, Debug)]
pub(crate) struct Slab {
    /// Kept apart from `states`, because a lookup needs nothing else.
    pages: Vec<Page>,
    states: Vec<PageState>,
    /// The numbers of released pages.
    vacant: Vec<u32>,
    /// For each size class, the pages that have a free slot.
    partial_pages: Vec<Vec<u32>>,
    /// For each size class, the free slots in those pages.
    free: Vec<FreeSlots>,
    /// The sum of the whole pages in `free`.
    surplus_pages: usize,
    /// The last pages that became empty. A record that keeps changing its size, such as the end of
    /// a queue, would otherwise allocate and release a page on every write.
    spare: Vec<Box<[u8; PAGE_BYTES]>>,
    standalone: Vec<Option<Standalone>>,
    standalone_count: usize,
    /// May still list entries that compaction has removed from the end of `standalone`.
    vacant_standalone: Vec<u32>,
    /// Slots hold a revision's distance from this one, which usually fits 32 bits. It is chosen so that
    /// the first record's revision is in the middle of that range.
    base: u64,
    pub(super) holes: Holes,
    pub(super) large: LargeValues,
}

#[derive(Clone, Debug)]
struct Page {
    /// `None` if the page was released.
    bytes: Option<Box<[u8; PAGE_BYTES]>>,
    /// The slot size in bytes.
    slot: u16,
}

/// A page's allocation state. Slots are numbered from the start of the page.
#[derive(Clone, Copy, Debug)]
struct PageState {
    used: u16,
    /// The head of the free list. Each freed slot starts with the number of the next.
    freed: u16,
    /// The first slot that has never been used.
    fresh: u16,
    /// The total number of slots.
    slots: u16,
    /// The page's index in `partial_pages`, if it has a free slot.
    index: u32,
}

#[derive(Clone, Debug)]
struct Standalone {
    key: Box<[u8]>,
    record: Record,
}

impl Slab {
    #[inline]
    fn relative(&self, revision: Revision) -> Revision {
        Revision(revision.0.wrapping_sub(self.base))
    }

    /// Stores a record.
    pub(crate) fn put(&mut self, record: RecordRef<'_>) -> Handle {
        self.put_with_spare(record, 0)
    }

    fn put_with_spare(&mut self, record: RecordRef<'_>, spare_bytes: usize) -> Handle {
        if self.pages.is_empty() {
            self.base = untagged(record.revision).0.saturating_sub(1 << 31);
        }
        let stored = RecordRef { revision: self.relative(record.revision), ..record };
        let length = packed::length(&stored);
        if length <= SMALL_BYTES
            && let Some(handle) = self.take_slot(class_of(SMALL_BYTES.min(length + spare_bytes)))
        {
            let Location::Slot(page, slot) = location_of(handle) else {
                unreachable!("a slot is in a page");
            };
            packed::write(self.slot_mut(page, slot), &stored);
            return handle;
        }
        self.put_standalone(record.key.into(), record.to_record())
    }

    /// Stores a record in the memory that its value already has.
    pub(super) fn put_standalone(&mut self, key: Box<[u8]>, record: Record) -> Handle {
        self.holes.note_allocated(key.len());
        self.holes.note_allocated(record.value.capacity());
        self.large.resize(&key, 0, record.value.len());
        self.add_standalone(Standalone { key, record })
    }

    /// The key of a record.
    #[inline]
    pub(crate) fn key(&self, handle: Handle) -> &[u8] {
        match location_of(handle) {
            Location::Slot(page, slot) => packed::key(self.at_slot(page, slot)),
            Location::Standalone(index) => {
                &self.standalone[index].as_ref().expect("the handle is valid").key
            }
        }
    }

    /// Reads a record.
    #[inline]
    pub(crate) fn record(&self, handle: Handle) -> RecordRef<'_> {
        self.locate(handle).0
    }

    /// Reads a record, and the place of its value.
    #[inline(always)]
    pub(crate) fn locate(&self, handle: Handle) -> (RecordRef<'_>, Span) {
        let (record, start) = match location_of(handle) {
            Location::Slot(page, slot) => {
                let (stored, offset) = packed::read(self.at_slot(page, slot));
                let revision = Revision(stored.revision.0.wrapping_add(self.base));
                let start = slot * usize::from(self.pages[page].slot) + offset;
                (RecordRef { revision, ..stored }, start as u16)
            }
            Location::Standalone(index) => {
                let standalone = self.standalone[index].as_ref().expect("the handle is valid");
                (standalone.record.with_key(&standalone.key), 0)
            }
        };
        (record, Span { handle, start, is_indexed: false, bytes: record.value.len() })
    }

    #[inline(always)]
    pub(crate) fn value(&self, span: Span) -> &[u8] {
        match location_of(span.handle) {
            Location::Slot(page, _) => &self.at_slot(page, 0)[span.start.into()..][..span.bytes],
            Location::Standalone(index) => {
                &self.standalone[index].as_ref().expect("the handle is valid").record.value
            }
        }
    }

    #[inline(always)]
    pub(crate) fn value_mut(&mut self, span: Span) -> &mut [u8] {
        match location_of(span.handle) {
            Location::Slot(page, _) => {
                let page = self.pages[page].bytes.as_deref_mut();
                &mut page.expect("a record's page is allocated")[span.start.into()..][..span.bytes]
            }
            Location::Standalone(index) => {
                &mut self.standalone[index].as_mut().expect("the handle is valid").record.value
            }
        }
    }

    /// Returns `false` and changes nothing if the record would change its length.
    #[inline(always)]
    pub(crate) fn set_revision(&mut self, handle: Handle, revision: Revision) -> bool {
        match location_of(handle) {
            Location::Slot(page, slot) => {
                let revision = self.relative(revision);
                packed::set_revision(self.slot_mut(page, slot), revision)
            }
            Location::Standalone(index) => {
                let standalone = self.standalone[index].as_mut().expect("the handle is valid");
                standalone.record.revision = revision;
                true
            }
        }
    }

    /// Prefetches up to `bytes` from the start of a record.
    #[inline(always)]
    pub(crate) fn prefetch(&self, handle: Handle, bytes: usize) {
        match location_of(handle) {
            Location::Slot(page, slot) => {
                let bytes = usize::from(self.pages[page].slot).min(bytes);
                prefetch(&self.at_slot(page, slot)[..bytes]);
            }
            Location::Standalone(index) => prefetch(&self.standalone[index]),
        }
    }

    /// Replaces a record with one of the same key. If that needs another slot, returns the new
    /// handle and leaves the old record for the caller to free.
    pub(crate) fn overwrite(&mut self, handle: Handle, record: RecordRef<'_>) -> Option<Handle> {
        let stored = RecordRef { revision: self.relative(record.revision), ..record };
        let length = packed::length(&stored);
        match location_of(handle) {
            Location::Slot(page, slot) => {
                let bytes = self.slot_mut(page, slot);
                // A length within the finest step of the slot size is always in this class.
                if bytes.len().wrapping_sub(length) < FINE_STEP_BYTES
                    || length <= SMALL_BYTES && slot_bytes(class_of(length)) == bytes.len()
                {
                    packed::overwrite(bytes, &stored);
                    return None;
                }
            }
            Location::Standalone(index) if length > SMALL_BYTES => {
                self.edit_standalone(index, |old| {
                    (old.revision, old.deadline) = (record.revision, record.deadline);
                    old.overwrite(record.value);
                });
                return None;
            }
            Location::Standalone(_) => {}
        }
        Some(self.put(record))
    }

    /// Like [`overwrite`](Slab::overwrite), but keeps any slot that is large enough, and takes one with
    /// space to grow. Each move costs a search of the tree, and a trial changes the same few records
    /// again and again. Its rollback overwrites them, which gives them the right slots again.
    pub(crate) fn overwrite_for_now(
        &mut self,
        handle: Handle,
        record: RecordRef<'_>,
    ) -> Option<Handle> {
        let Location::Slot(page, slot) = location_of(handle) else {
            return self.overwrite(handle, record);
        };
        let stored = RecordRef { revision: self.relative(record.revision), ..record };
        let bytes = self.slot_mut(page, slot);
        if packed::length(&stored) > bytes.len() {
            return Some(self.put_with_spare(record, TRIAL_SPARE_BYTES));
        }
        packed::overwrite(bytes, &stored);
        None
    }

    /// Appends to a record's value. May move it, like [`overwrite`](Slab::overwrite).
    pub(crate) fn append(
        &mut self,
        handle: Handle,
        tail: &[u8],
        revision: Revision,
    ) -> Option<Handle> {
        if let Location::Standalone(index) = location_of(handle) {
            self.edit_standalone(index, |record| {
                record.revision = revision;
                record.reserve(record.value.len() + tail.len());
                record.value.extend_from_slice(tail);
            });
            return None;
        }
        let RecordRef { key, value, deadline, .. } = self.record(handle);
        let (key, value) = (key.to_vec(), [value, tail].concat());
        self.overwrite(handle, RecordRef { key: &key, value: &value, revision, deadline })
    }

    /// Writes `patch` into a record's value in place, padding a shorter value with zeros. Returns
    /// `false` and changes nothing if a record in a slot would change its length.
    pub(crate) fn patch(
        &mut self,
        handle: Handle,
        offset: usize,
        patch: &[u8],
        revision: Revision,
    ) -> bool {
        let index = match location_of(handle) {
            Location::Standalone(index) => index,
            Location::Slot(page, slot) => {
                let revision = self.relative(revision);
                return packed::patch(self.slot_mut(page, slot), offset, patch, revision);
            }
        };
        self.edit_standalone(index, |record| {
            let end = offset + patch.len();
            record.revision = revision;
            record.reserve(end);
            record.value.resize(record.value.len().max(end), 0);
            record.value[offset..end].copy_from_slice(patch);
        });
        true
    }

    /// Changes a record's deadline. May move it, like [`overwrite`](Slab::overwrite).
    pub(crate) fn set_deadline(
        &mut self,
        handle: Handle,
        revision: Revision,
        deadline: ClusterTime,
    ) -> Option<Handle> {
        if let Location::Standalone(index) = location_of(handle) {
            self.edit_standalone(index, |record| {
                (record.revision, record.deadline) = (revision, deadline)
            });
            return None;
        }
        let RecordRef { key, value, .. } = self.record(handle);
        let (key, value) = (key.to_vec(), value.to_vec());
        self.overwrite(handle, RecordRef { key: &key, value: &value, revision, deadline })
    }

    /// Frees a record.
    pub(crate) fn free(&mut self, handle: Handle) {
        match location_of(handle) {
            Location::Slot(page, slot) => self.free_slot(page, slot),
            Location::Standalone(index) => drop(self.take_standalone(index)),
        }
    }

    /// Removes and returns a record. A standalone value is moved, not copied.
    pub(crate) fn take(&mut self, handle: Handle) -> Record {
        match location_of(handle) {
            Location::Slot(page, slot) => {
                let record = self.record(handle).to_record();
                self.free_slot(page, slot);
                record
            }
            Location::Standalone(index) => self.take_standalone(index).record,
        }
    }

    /// Returns the contents of a record that is about to be overwritten. A standalone value is
    /// moved out, not copied.
    pub(crate) fn take_value(&mut self, handle: Handle) -> Record {
        match location_of(handle) {
            Location::Slot(..) => self.record(handle).to_record(),
            Location::Standalone(index) => self.edit_standalone(index, Record::take),
        }
    }

    /// Frees the slab in bounded chunks, yielding the size of each.
    pub(crate) fn into_chunks(self) -> impl Iterator<Item = usize> + Send + 'static {
        let pages = self.pages.into_iter().filter_map(|page| page.bytes).map(|page| page.len());
        let standalone =
            self.standalone.into_iter().flatten().map(|standalone| standalone.record.value.len());
        pages.chain(standalone)
    }

    /// Heap memory in bytes.
    #[cfg(test)]
    pub(crate) fn heap_bytes(&self) -> usize {
        use super::record::malloc_bytes;
        let pages = self.pages.iter().filter(|page| page.bytes.is_some()).count();
        let standalone = self.standalone.iter().flatten().map(|standalone| {
            malloc_bytes(standalone.key.len()) + malloc_bytes(standalone.record.value.capacity())
        });
        let lists = self.pages.capacity() * size_of::<Page>()
            + self.states.capacity() * size_of::<PageState>()
            + self.standalone.capacity() * size_of::<Option<Standalone>>();
        pages * malloc_bytes(PAGE_BYTES) + standalone.sum::<usize>() + lists
    }

    /// Allocates a slot of this class. Returns `None` at the page limit.
    fn take_slot(&mut self, class: usize) -> Option<Handle> {
        if self.partial_pages.is_empty() {
            self.partial_pages.resize(CLASSES, Vec::new());
            self.free.resize(CLASSES, FreeSlots::default());
        }
        let page = match self.partial_pages[class].last() {
            Some(page) => *page as usize,
            None => self.add_page(class)?,
        };
        let PageState { freed, fresh, slots, .. } = self.states[page];
        let free = &mut self.free[class];
        if free.rest == 0 {
            *free = FreeSlots { pages: free.pages - 1, rest: slots };
            self.surplus_pages -= 1;
        }
        free.rest -= 1;
        let slot = if freed == NO_SLOT {
            self.states[page].fresh += 1;
            fresh
        } else {
            let next = LittleEndian::read_u16(self.slot_mut(page, freed.into()));
            self.states[page].freed = next;
            freed
        };
        self.states[page].used += 1;
        if !self.states[page].has_free_slot() {
            let last = self.partial_pages[class].pop();
            assert_eq!(last, Some(page as u32), "slots come from the last page in the list");
        }
        Some(Handle((page as u32) << SLOT_BITS | u32::from(slot)))
    }

    fn add_page(&mut self, class: usize) -> Option<usize> {
        let page = match self.vacant.pop() {
            Some(page) => page as usize,
            None if self.pages.len() < PAGES => {
                self.pages.push(Page { bytes: None, slot: 0 });
                self.states.push(PageState { used: 0, freed: 0, fresh: 0, slots: 0, index: 0 });
                self.pages.len() - 1
            }
            None => return None,
        };
        let bytes = self.spare.pop().unwrap_or_else(|| {
            let bytes = vec![0; PAGE_BYTES].into_boxed_slice();
            bytes.try_into().expect("the vector has a page's length")
        });
        let slot = slot_bytes(class);
        self.pages[page] = Page { bytes: Some(bytes), slot: slot as u16 };
        let (slots, index) = ((PAGE_BYTES / slot) as u16, self.partial_pages[class].len() as u32);
        self.states[page] = PageState { used: 0, freed: NO_SLOT, fresh: 0, slots, index };
        self.partial_pages[class].push(page as u32);
        self.free[class].pages += 1;
        self.surplus_pages += 1;
        Some(page)
    }

    fn free_slot(&mut self, page: usize, slot: usize) {
        let state = self.states[page];
        LittleEndian::write_u16(self.slot_mut(page, slot), state.freed);
        let class = class_of(self.pages[page].slot.into());
        let (partial_pages, free) = (&mut self.partial_pages[class], &mut self.free[class]);
        free.rest += 1;
        if free.rest == state.slots {
            *free = FreeSlots { pages: free.pages + 1, rest: 0 };
            self.surplus_pages += 1;
        }
        let now = &mut self.states[page];
        (now.freed, now.used) = (slot as u16, state.used - 1);
        if !state.has_free_slot() {
            now.index = partial_pages.len() as u32;
            partial_pages.push(page as u32);
        }
        if now.used == 0 {
            free.pages -= 1;
            self.surplus_pages -= 1;
            let index = now.index as usize;
            partial_pages.swap_remove(index);
            if let Some(moved) = partial_pages.get(index) {
                self.states[*moved as usize].index = index as u32;
            }
            let bytes = self.pages[page].bytes.take();
            self.spare.extend(bytes.filter(|_| self.spare.len() < SPARE_PAGES));
            self.vacant.push(page as u32);
        }
    }

    fn add_standalone(&mut self, standalone: Standalone) -> Handle {
        let entries = self.standalone.len() as u32;
        let vacant = std::iter::from_fn(|| self.vacant_standalone.pop()).find(|at| *at < entries);
        let index = vacant.unwrap_or_else(|| {
            self.standalone.push(None);
            entries
        });
        assert!(index < STANDALONE, "too many standalone records for a handle");
        self.standalone[index as usize] = Some(standalone);
        self.standalone_count += 1;
        Handle(STANDALONE | index)
    }

    fn take_standalone(&mut self, index: usize) -> Standalone {
        self.vacant_standalone.push(index as u32);
        self.standalone_count -= 1;
        let standalone = self.standalone[index].take().expect("the handle is valid");
        self.holes.note_freed(standalone.key.len());
        self.holes.note_freed(standalone.record.value.capacity());
        self.large.resize(&standalone.key, standalone.record.value.len(), 0);
        standalone
    }

    fn edit_standalone<T>(&mut self, index: usize, edit: impl FnOnce(&mut Record) -> T) -> T {
        let Standalone { key, record } =
            self.standalone[index].as_mut().expect("the handle is valid");
        let (before, length) = (record.value.capacity(), record.value.len());
        let result = edit(record);
        self.large.resize(key, length, record.value.len());
        if record.value.capacity() != before {
            self.holes.note_freed(before);
            self.holes.note_allocated(record.value.capacity());
        }
        result
    }

    /// A page's bytes from the start of a slot on.
    #[inline(always)]
    fn at_slot(&self, page: usize, slot: usize) -> &[u8] {
        let Page { bytes, slot: slot_bytes } = &self.pages[page];
        let bytes = bytes.as_deref().expect("a record's page is allocated");
        &bytes[slot * usize::from(*slot_bytes)..]
    }

    #[inline(always)]
    fn slot_mut(&mut self, page: usize, slot: usize) -> &mut [u8] {
        let Page { bytes, slot: slot_bytes } = &mut self.pages[page];
        let bytes = bytes.as_deref_mut().expect("a record's page is allocated");
        let slot_bytes = usize::from(*slot_bytes);
        &mut bytes[slot * slot_bytes..][..slot_bytes]
    }
}

impl Span {
    #[inline(always)]
    pub(super) fn indexed(self) -> Span {
        Span { is_indexed: true, ..self }
    }
}

impl PageState {
    fn has_free_slot(self) -> bool {
        self.freed != NO_SLOT || self.fresh < self.slots
    }
}

enum Location {
    /// A page, and a slot in it.
    Slot(usize, usize),
    Standalone(usize),
}

#[inline(always)]
fn location_of(handle: Handle) -> Location {
    let index = (handle.0 & !STANDALONE) as usize;
    match handle.0 & STANDALONE {
        0 => Location::Slot(index >> SLOT_BITS, index % (1 << SLOT_BITS)),
        _ => Location::Standalone(index),
    }
}

/// The size class for a record of this length.
const fn class_of(bytes: usize) -> usize {
    let bytes = if bytes < SHORTEST_BYTES { SHORTEST_BYTES } else { bytes };
    if bytes <= FINE_BYTES {
        return bytes.div_ceil(FINE_STEP_BYTES);
    }
    // Each doubling has half as many classes as the range up to `FINE_BYTES`.
    let doublings = (bytes - 1).ilog2() - FINE_BYTES.ilog2();
    let half = FINE_BYTES / FINE_STEP_BYTES / 2;
    let step = (2 * FINE_STEP_BYTES) << doublings;
    doublings as usize * half + bytes.div_ceil(step) + half
}

/// The length of a class's slots.
const fn slot_bytes(class: usize) -> usize {
    let fine = FINE_BYTES / FINE_STEP_BYTES;
    if class <= fine {
        return class * FINE_STEP_BYTES;
    }
    let half = fine / 2;
    let doublings = (class - fine - 1) / half;
    (class - half - doublings * half) * ((2 * FINE_STEP_BYTES) << doublings)
}

const _: () = assert!(PAGE_BYTES / SHORTEST_BYTES <= 1 << SLOT_BITS);
const _: () = assert!(PAGE_BYTES <= u16::MAX as usize);
const _: () = assert!((1 << SLOT_BITS) < NO_SLOT as usize);
const _: () = assert!(slot_bytes(CLASSES - 1) == SMALL_BYTES);
const _: () = assert!(size_of::<Page>() == 16);

#[cfg(test)]
#[path = "slab_tests.rs"]
mod tests;
