//! Access to the pages of collections. An edit looks each page up once and then uses its span,
//! which stays valid until that page is replaced or removed.

use smallvec::SmallVec;

use super::Store;
use crate::engine::record::NEVER;
use crate::engine::slab::Span;
use crate::state::scope;
use crate::state::scope::{PAGES, PREFIX_BYTES};

/// One step of a copy ends once it has this size.
const COPY_BYTES: usize = 32 * 1024;

/// The size of a collection's ID.
pub(super) const ID_BYTES: usize = size_of::<u64>();
const NUMBER_OFFSET: usize = PREFIX_BYTES + ID_BYTES;
const PAGE_KEY_BYTES: usize = NUMBER_OFFSET + size_of::<u64>();

/// A page's collection and its number.
#[derive(Clone, Copy)]
pub(crate) struct PageKey {
    collection: u64,
    number: u64,
}

impl PageKey {
    pub(crate) fn new(collection: u64, number: u64) -> PageKey {
        PageKey { collection, number }
    }

    /// The stored key: the prefix of the `PAGES` space, the collection's ID (little-endian, as in
    /// its root) and the page number (big-endian).
    #[inline(always)]
    fn stored(self) -> [u8; PAGE_KEY_BYTES] {
        let mut key = [0; PAGE_KEY_BYTES];
        key[..PREFIX_BYTES].copy_from_slice(&scope::prefix(PAGES));
        key[PREFIX_BYTES..NUMBER_OFFSET].copy_from_slice(&self.collection.to_le_bytes());
        key[NUMBER_OFFSET..].copy_from_slice(&self.number.to_be_bytes());
        key
    }
}

impl Store {
    /// Looks up a page, which must exist, and returns its stored bytes too. If `is_scanned`, they
    /// are prefetched.
    #[inline(always)]
    pub(crate) fn find_page(&self, key: PageKey, is_scanned: bool) -> (Span, &[u8]) {
        self.work.touch(0);
        let found = self.records.find(&key.stored(), is_scanned);
        let (record, page) = found.expect("a node's children exist");
        (page, record.value)
    }

    /// The page's stored bytes, including its padding.
    #[inline(always)]
    pub(crate) fn page_bytes(&self, page: Span) -> &[u8] {
        self.records.value(page)
    }

    /// Creates or replaces a page. Uses a revision, but adds nothing to the change history.
    pub(crate) fn put_page(&mut self, key: PageKey, value: &[u8]) {
        self.work.touch(value.len());
        self.put(&key.stored(), value, NEVER, 0);
    }

    /// Copies the first pages from `start` on to the collection `target`, and returns their
    /// numbers. It returns none only if the collection of `start` has no further page.
    pub(crate) fn copy_pages_from(&mut self, start: PageKey, target: u64) -> Vec<u64> {
        let start = start.stored();
        let (mut numbers, mut sizes, mut values) = (Vec::new(), Vec::new(), Vec::new());
        let mut pages = self.records.iter_from(&start);
        while values.len() < COPY_BYTES
            && let Some(page) = pages.next()
            && let Some(number) = page.key.strip_prefix(&start[..NUMBER_OFFSET])
        {
            numbers.push(u64::from_be_bytes(number.try_into().expect("it has eight bytes")));
            sizes.push(page.value.len());
            values.extend_from_slice(page.value);
        }
        drop(pages);
        let mut rest = &values[..];
        for (number, size) in numbers.iter().zip(sizes) {
            let value = rest.split_off(..size).expect("each page was copied");
            self.put_page(PageKey::new(target, *number), value);
        }
        numbers
    }

    /// Removes a page without using a revision.
    pub(crate) fn remove_page(&mut self, key: PageKey) {
        self.work.touch(0);
        self.remove(&key.stored());
    }

    /// Removes the first `limit` pages of the collection with this ID, and returns their number.
    pub(super) fn remove_pages(&mut self, id: &[u8], limit: usize) -> usize {
        let handles = self.records.unlink_prefix(&scope::qualify(PAGES, id), limit);
        for handle in &handles {
            self.work.touch(0);
            let key = SmallVec::<u8, PAGE_KEY_BYTES>::from(self.records.at(*handle).key);
            let deadline = self.release(&key, *handle);
            self.move_deadline(&key, deadline, NEVER);
        }
        handles.len()
    }

    /// [`Store::put_page`] for a page that was looked up.
    pub(crate) fn replace_page(&mut self, (key, page): (PageKey, Span), value: &[u8]) {
        self.work.touch(value.len());
        self.records.keep_indexed(page);
        let key = key.stored();
        self.replace(page.handle, self.next_record(&key, value, NEVER, 0));
    }

    /// Has the effect of [`Store::replace_page`] with the bytes that `edit` makes of the present ones.
    /// They are copied only if a savepoint, a snapshot or a comparison needs the old ones.
    #[inline(always)]
    pub(crate) fn edit_page(&mut self, (key, page): (PageKey, Span), edit: impl Fn(&mut [u8])) {
        let next = self.revision.next();
        if self.prepare_edit(page) && self.records.set_revision(page, next) {
            self.work.touch(page.bytes);
            self.revision = next;
            edit(self.records.value_mut(page));
        } else {
            self.edit_copy_of_page((key, page), &edit);
        }
    }

    #[cold]
    fn edit_copy_of_page(&mut self, (key, page): (PageKey, Span), edit: &dyn Fn(&mut [u8])) {
        let mut value = self.page_bytes(page).to_vec();
        edit(&mut value);
        self.replace_page((key, page), &value);
    }
}
