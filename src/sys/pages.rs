//! The server's global allocator, which keeps store pages and large I/O buffers off the C heap.
//!
//! Fixed-size record and index pages make up most of a node's memory. On the C heap they would be
//! interleaved with log entries and buffers and pin the space those free. Here they have their own
//! address range and are released page by page. Large I/O buffers come from [`super::huge_pages`],
//! and everything else from the C allocator. Linking the library does not install this allocator.
#![allow(unsafe_code, reason = "allocators are an unsafe interface")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::ptr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::huge_pages;
use crate::limits::STORE_PAGE_BYTES;

/// The pages in a group, which is one word of each bitmap.
const GROUP_PAGES: usize = u64::BITS as usize;

const GROUP_BYTES: usize = GROUP_PAGES * STORE_PAGE_BYTES;

/// The maximum number of groups. Unused ones cost only address space.
const GROUPS: usize = 16 * 1024;
const SPACE_BYTES: usize = GROUPS * GROUP_BYTES;

/// The free pages kept in memory, so that a store that grows and shrinks avoids system calls.
const KEPT_PAGES: usize = 64;

/// The global allocator that gives store pages and large I/O buffers their own address ranges.
#[derive(Debug)]
pub struct StorePages;

static SPACE: Mutex<Space> = Mutex::new(Space::new());

/// The range's base address, readable without the lock; 0 until it is mapped.
static BASE: AtomicUsize = AtomicUsize::new(0);

/// The pages, and which of them are free.
struct Space {
    /// Whether reserving the address space has been attempted.
    is_initialized: bool,
    /// No group before this one has a free page.
    first_free_group: usize,
    /// The groups before this one are readable and writable.
    usable: usize,
    /// By group: a bit for each page in use.
    used: [u64; GROUPS],
    /// Per group, a bit for each page that is backed by memory. The other pages read as zeros.
    held: [u64; GROUPS],
    /// The number of free pages that are backed by memory.
    kept: usize,
}

impl Space {
    const fn new() -> Space {
        let (used, held) = ([0; GROUPS], [0; GROUPS]);
        Space { is_initialized: false, first_free_group: 0, usable: 0, used, held, kept: 0 }
    }

    /// Takes the first free page, and returns its address and whether it is zeroed. `None` if the
    /// range is full or could not be reserved.
    fn take(&mut self) -> Option<(usize, bool)> {
        let base = self.base()?;
        while *self.used.get(self.first_free_group)? == u64::MAX {
            self.first_free_group += 1;
        }
        let group = self.first_free_group;
        if group == self.usable {
            // SAFETY: `group` indexes `used`, so it lies within the reserved space.
            unsafe { make_usable(base + group * GROUP_BYTES, GROUP_BYTES) }.then_some(())?;
            self.usable += 1;
        }
        let page = self.used[group].trailing_ones() as usize;
        let bit = 1 << page;
        let is_zero = self.held[group] & bit == 0;
        self.kept -= usize::from(!is_zero);
        self.used[group] |= bit;
        self.held[group] |= bit;
        let address = base + group * GROUP_BYTES + page * STORE_PAGE_BYTES;
        if is_zero {
            populate(address);
        }
        Some((address, is_zero))
    }

    /// Frees a page.
    ///
    /// # Safety
    /// `address` came from [`Space::take`], and the page is no longer used.
    unsafe fn give(&mut self, address: usize) {
        let number = (address - BASE.load(Ordering::Relaxed)) / STORE_PAGE_BYTES;
        let (group, bit) = (number / GROUP_PAGES, 1 << (number % GROUP_PAGES));
        self.used[group] &= !bit;
        self.first_free_group = self.first_free_group.min(group);
        // SAFETY: the caller has given up this page of our mapping.
        if self.kept >= KEPT_PAGES && unsafe { release(address, STORE_PAGE_BYTES) } {
            self.held[group] &= !bit;
        } else {
            self.kept += 1;
        }
    }

    /// The range's base address. The first call reserves it.
    fn base(&mut self) -> Option<usize> {
        if !self.is_initialized {
            self.is_initialized = true;
            // With larger system pages, our pages could not be released individually.
            // SAFETY: `sysconf` has no side effects.
            let system_bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) };
            let is_whole = usize::try_from(system_bytes)
                .is_ok_and(|bytes| bytes > 0 && STORE_PAGE_BYTES.is_multiple_of(bytes));
            let base = is_whole.then(|| reserve(SPACE_BYTES, STORE_PAGE_BYTES)).flatten();
            BASE.store(base.unwrap_or(0), Ordering::Relaxed);
        }
        Some(BASE.load(Ordering::Relaxed)).filter(|base| *base != 0)
    }
}

/// Faults in a whole page at once. It is about to be written, which would otherwise take eight
/// faults.
fn populate(address: usize) {
    #[cfg(target_os = "linux")]
    {
        let page = ptr::with_exposed_provenance_mut(address);
        // SAFETY: the page is ours. On a kernel without this advice, the writes fault it in.
        unsafe { libc::madvise(page, STORE_PAGE_BYTES, libc::MADV_POPULATE_WRITE) };
    }
    #[cfg(not(target_os = "linux"))]
    let _ = address;
}

/// Returns a range's memory to the operating system, and reports whether that worked.
///
/// # Safety
/// The range is page-aligned, lies within a mapping from [`reserve`], and holds no live data.
pub(super) unsafe fn release(address: usize, bytes: usize) -> bool {
    let pages = ptr::with_exposed_provenance_mut(address);
    // SAFETY: the caller owns the range and no longer uses it.
    unsafe { libc::madvise(pages, bytes, libc::MADV_DONTNEED) == 0 }
}

/// Reserves aligned address space. It is mapped inaccessible, because strict overcommit accounting
/// (`vm.overcommit_memory=2`) would otherwise charge for all of it.
pub(super) fn reserve(bytes: usize, alignment: usize) -> Option<usize> {
    let (length, anywhere) = (bytes + alignment, ptr::null_mut());
    let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;
    // SAFETY: a new mapping at an address that the kernel chooses affects no existing memory.
    let at = unsafe { libc::mmap(anywhere, length, libc::PROT_NONE, flags, -1, 0) };
    (at != libc::MAP_FAILED).then(|| at.expose_provenance().next_multiple_of(alignment))
}

/// Makes reserved address space readable and writable. Returns false if the system lacks memory.
///
/// # Safety
/// The range lies within a mapping from [`reserve`].
pub(super) unsafe fn make_usable(address: usize, bytes: usize) -> bool {
    let space = ptr::with_exposed_provenance_mut(address);
    // SAFETY: the caller has reserved the range.
    unsafe { libc::mprotect(space, bytes, libc::PROT_READ | libc::PROT_WRITE) == 0 }
}

fn space() -> MutexGuard<'static, Space> {
    SPACE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Whether this allocation is a store page.
fn is_page(layout: Layout) -> bool {
    layout.size() == STORE_PAGE_BYTES && layout.align() <= STORE_PAGE_BYTES
}

/// Whether `pointer` came from [`Space::take`].
fn is_ours(pointer: *mut u8) -> bool {
    let base = BASE.load(Ordering::Relaxed);
    base != 0 && (base..base + SPACE_BYTES).contains(&pointer.addr())
}

// SAFETY: pages and large buffers are allocated and freed under a lock, have one owner at a time,
// and are aligned to their size. Everything else goes to the system allocator, which only ever
// receives its own pointers.
unsafe impl GlobalAlloc for StorePages {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if huge_pages::is_wanted(layout)
            && let Some(buffer) = huge_pages::take()
        {
            return buffer;
        }
        if is_page(layout)
            && let Some((page, _)) = space().take()
        {
            return ptr::with_exposed_provenance_mut(page);
        }
        // SAFETY: the caller's promise is passed on.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        if is_page(layout)
            && let Some((page, is_zero)) = space().take()
        {
            let page = ptr::with_exposed_provenance_mut(page);
            if !is_zero {
                // SAFETY: the page is whole and was just taken.
                unsafe { ptr::write_bytes(page, 0, STORE_PAGE_BYTES) };
            }
            return page;
        }
        // SAFETY: the caller's promise is passed on.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        if is_ours(pointer) {
            // SAFETY: it is one of our pages, and the caller is done with it.
            return unsafe { space().give(pointer.addr()) };
        }
        if huge_pages::is_ours(pointer) {
            // SAFETY: it is one of our buffers, and the caller is done with it.
            return unsafe { huge_pages::give(pointer) };
        }
        // SAFETY: the caller's promise is passed on; any other pointer came from `System`.
        unsafe { System.dealloc(pointer, layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, new_bytes: usize) -> *mut u8 {
        if !is_ours(pointer) && !huge_pages::is_ours(pointer) {
            // SAFETY: as above. An allocation that grows to a page's size stays with `System`.
            return unsafe { System.realloc(pointer, layout, new_bytes) };
        }
        // SAFETY: the caller promises that a layout of the new length is sound.
        let layout_after = unsafe { Layout::from_size_align_unchecked(new_bytes, layout.align()) };
        // SAFETY: the same; the new length is not 0.
        let moved = unsafe { self.alloc(layout_after) };
        if !moved.is_null() {
            // SAFETY: both allocations are this long and are disjoint; the old one is freed once.
            unsafe {
                ptr::copy_nonoverlapping(pointer, moved, layout.size().min(new_bytes));
                self.dealloc(pointer, layout);
            }
        }
        moved
    }
}

const _: () = assert!(STORE_PAGE_BYTES.is_power_of_two());

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: Layout = match Layout::from_size_align(STORE_PAGE_BYTES, 64) {
        Ok(layout) => layout,
        Err(_) => panic!("a page has a layout"),
    };

    /// Takes zeroed pages, and fills each with its number.
    fn take(numbers: std::ops::Range<u8>) -> Vec<*mut u8> {
        let filled = numbers.map(|number| {
            // SAFETY: the layout is not empty.
            let page = unsafe { StorePages.alloc_zeroed(PAGE) };
            assert!(is_ours(page) && page.addr().is_multiple_of(STORE_PAGE_BYTES));
            assert!(bytes(page).iter().all(|byte| *byte == 0));
            // SAFETY: the page is whole and ours.
            unsafe { page.write_bytes(number, STORE_PAGE_BYTES) };
            page
        });
        filled.collect()
    }

    fn bytes(page: *mut u8) -> &'static [u8] {
        // SAFETY: the tests look at pages that they hold.
        unsafe { std::slice::from_raw_parts(page, STORE_PAGE_BYTES) }
    }

    fn give(page: *mut u8) {
        // SAFETY: it was taken with this layout, and is given back once.
        unsafe { StorePages.dealloc(page, PAGE) };
    }

    #[test]
    fn pages_are_disjoint_zeroed_and_reused() {
        // Enough pages that some are released to the system.
        let pages = take(0..200);
        assert!(pages.iter().zip(0..).all(|(page, n)| bytes(*page).iter().all(|byte| *byte == n)));
        pages.iter().step_by(2).for_each(|page| give(*page));
        let again = take(200..250);
        for (page, number) in pages.iter().zip(0..).skip(1).step_by(2) {
            assert!(bytes(*page).iter().all(|byte| *byte == number));
        }
        assert!(again.iter().all(|page| pages.contains(page)), "the first free ones are taken");
        pages.iter().skip(1).step_by(2).chain(&again).for_each(|page| give(*page));
        {
            let space = space();
            assert!(space.used.iter().all(|used| *used == 0));
            let held: u32 = space.held.iter().map(|held| held.count_ones()).sum();
            assert_eq!((space.kept, held as usize), (KEPT_PAGES, KEPT_PAGES));
        }
        // A page that grows moves to the system allocator with its contents.
        let page = take(7..8)[0];
        let twice = Layout::from_size_align(2 * STORE_PAGE_BYTES, 64).unwrap();
        // SAFETY: the layouts match the allocations.
        unsafe {
            let grown = StorePages.realloc(page, PAGE, twice.size());
            assert!(!is_ours(grown) && bytes(grown).iter().all(|byte| *byte == 7));
            StorePages.dealloc(grown, twice);
        }
        assert!(space().used.iter().all(|used| *used == 0));
    }
}
