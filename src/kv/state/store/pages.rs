//! Access to the pages of collections. An edit looks each page up once and then uses its handle,
//! which stays valid until that page is written or removed.

use super::Store;
use crate::kv::engine::record::NEVER;
use crate::kv::engine::slab::Handle;
use crate::kv::state::scope::{self, PAGES, PREFIX_BYTES};

/// The stored key of a page.
#[derive(Clone, Copy)]
pub(in crate::kv) struct PageKey([u8; PREFIX_BYTES + 16]);

impl PageKey {
    pub fn new(collection: u64, number: u64) -> PageKey {
        let mut key = [0; PREFIX_BYTES + 16];
        key[..PREFIX_BYTES].copy_from_slice(&scope::prefix(PAGES));
        key[PREFIX_BYTES..][..8].copy_from_slice(&collection.to_le_bytes());
        key[PREFIX_BYTES + 8..].copy_from_slice(&number.to_be_bytes());
        PageKey(key)
    }
}

/// A page that was looked up.
#[derive(Clone, Copy)]
pub(in crate::kv) struct Page {
    pub key: PageKey,
    place: Handle,
}

impl Store {
    pub(in crate::kv) fn find_page(&self, key: PageKey) -> Page {
        self.work.touch(0);
        Page { key, place: self.records.find_whole(&key.0).expect("a node's children exist") }
    }

    pub(in crate::kv) fn page_bytes(&self, page: Page) -> &[u8] {
        self.records.at(page.place).value
    }

    pub(in crate::kv) fn put_page(&mut self, key: PageKey, value: &[u8]) {
        self.work.touch(value.len());
        self.put(&key.0, value, NEVER, 0);
    }

    pub(in crate::kv) fn remove_page(&mut self, key: PageKey) {
        self.work.touch(0);
        self.remove(&key.0);
    }

    /// Has the effect of `put_page` with some of the page's bytes replaced.
    pub(in crate::kv) fn patch_page(&mut self, page: Page, offset: usize, patch: &[u8]) {
        self.remember(&page.key.0);
        let (record, next) = (self.records.at(page.place), self.revision.next());
        self.work.touch(record.value.len());
        if !self.is_captured(record) && self.records.patch(page.place, offset, patch, next) {
            self.revision = next;
            return;
        }
        let mut value = self.page_bytes(page).to_vec();
        value[offset..][..patch.len()].copy_from_slice(patch);
        self.put(&page.key.0, &value, NEVER, 0);
    }
}
