//! Access to the pages of collections. An edit looks each page up once and then uses its handle,
//! which stays valid until that page is written or removed.

use super::Store;
use crate::kv::engine::record::NEVER;
use crate::kv::engine::slab::Handle;
use crate::kv::state::scope::{self, PAGES, PREFIX_BYTES};

/// The size of a collection's ID.
pub(super) const ID_BYTES: usize = size_of::<u64>();
const NUMBER_OFFSET: usize = PREFIX_BYTES + ID_BYTES;
const PAGE_KEY_BYTES: usize = NUMBER_OFFSET + size_of::<u64>();

/// The stored key of a page: the prefix of the `PAGES` space, the collection's ID (little-endian,
/// as in its root) and the page number (big-endian).
#[derive(Clone, Copy)]
pub(in crate::kv) struct PageKey([u8; PAGE_KEY_BYTES]);

impl PageKey {
    pub fn new(collection: u64, number: u64) -> PageKey {
        let mut key = [0; PAGE_KEY_BYTES];
        key[..PREFIX_BYTES].copy_from_slice(&scope::prefix(PAGES));
        key[PREFIX_BYTES..NUMBER_OFFSET].copy_from_slice(&collection.to_le_bytes());
        key[NUMBER_OFFSET..].copy_from_slice(&number.to_be_bytes());
        PageKey(key)
    }
}

/// A page that was looked up.
#[derive(Clone, Copy)]
pub(in crate::kv) struct Page {
    pub key: PageKey,
    handle: Handle,
}

impl Store {
    /// Looks up a page, which must exist, and prefetches all of it.
    pub(in crate::kv) fn find_page(&self, key: PageKey) -> Page {
        self.work.touch(0);
        Page { key, handle: self.records.find_whole(&key.0).expect("a node's children exist") }
    }

    /// The page's stored bytes, including its padding.
    pub(in crate::kv) fn page_bytes(&self, page: Page) -> &[u8] {
        self.records.at(page.handle).value
    }

    /// Creates or replaces a page. Uses a revision, but adds nothing to the change history.
    pub(in crate::kv) fn put_page(&mut self, key: PageKey, value: &[u8]) {
        self.work.touch(value.len());
        self.put(&key.0, value, NEVER, 0);
    }

    /// Copies the first page at or after `start` to the collection `target`, and returns its
    /// number. Returns `None` if the collection of `start` has no further page.
    pub(in crate::kv) fn copy_page_from(&mut self, start: PageKey, target: u64) -> Option<u64> {
        let page = self.records.iter_from(&start.0).next()?;
        let number = page.key.strip_prefix(&start.0[..NUMBER_OFFSET])?;
        let number = u64::from_be_bytes(number.try_into().expect("a page number has eight bytes"));
        let value = page.value.to_vec();
        self.put_page(PageKey::new(target, number), &value);
        Some(number)
    }

    /// Removes a page without using a revision.
    pub(in crate::kv) fn remove_page(&mut self, key: PageKey) {
        self.work.touch(0);
        self.remove(&key.0);
    }

    /// Has the effect of `put_page` with some of the page's bytes replaced.
    pub(in crate::kv) fn patch_page(&mut self, page: Page, offset: usize, patch: &[u8]) {
        self.remember(page.handle);
        let (record, next) = (self.records.at(page.handle), self.revision.next());
        self.work.touch(record.value.len());
        if self.may_patch(record) && self.records.patch(page.handle, offset, patch, next) {
            self.revision = next;
            return;
        }
        let mut value = self.page_bytes(page).to_vec();
        value[offset..][..patch.len()].copy_from_slice(patch);
        self.put(&page.key.0, &value, NEVER, 0);
    }
}
