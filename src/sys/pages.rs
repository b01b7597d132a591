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

/// Pages that are looked at together: a bit each.
const GROUP_PAGES: usize = u64::BITS as usize;

const GROUP_BYTES: usize = GROUP_PAGES * STORE_PAGE_BYTES;

/// Groups at most: address space alone, which costs nothing.
const GROUPS: usize = 16 * 1024;
const SPACE_BYTES: usize = GROUPS * GROUP_BYTES;

/// Free pages that are kept, so that a store which grows and shrinks does not ask the system each
/// time.
const KEPT_PAGES: usize = 64;

/// See the file's head.
#[derive(Debug)]
pub struct StorePages;

static SPACE: Mutex<Space> = Mutex::new(Space::new());

/// Where the space begins, for who has no lock; 0 as long as there is none.
static BEGINS: AtomicUsize = AtomicUsize::new(0);

/// The pages, and which of them are free.
struct Space {
    /// Whether the system was asked for the address space.
    is_asked: bool,
    /// No group before this one has a free page.
    roomy: usize,
    /// The groups before this one are memory that we may use.
    usable: usize,
    /// By group: a bit for each page in use.
    used: [u64; GROUPS],
    /// By group: a bit for each page that holds memory. One that doesn't is all zeros.
    held: [u64; GROUPS],
    /// Pages that hold memory and are free.
    kept: usize,
}

impl Space {
    const fn new() -> Space {
        let (used, held) = ([0; GROUPS], [0; GROUPS]);
        Space { is_asked: false, roomy: 0, usable: 0, used, held, kept: 0 }
    }

    /// Takes a page, the first one that is free; whether it is all zeros. None where there is no
    /// space left, or never was.
    fn take(&mut self) -> Option<(usize, bool)> {
        let begins = self.begins()?;
        while *self.used.get(self.roomy)? == u64::MAX {
            self.roomy += 1;
        }
        let group = self.roomy;
        if group == self.usable {
            // SAFETY: `group` indexes `used`, so it lies within the reserved space.
            unsafe { make_usable(begins + group * GROUP_BYTES, GROUP_BYTES) }.then_some(())?;
            self.usable += 1;
        }
        let page = self.used[group].trailing_ones() as usize;
        let bit = 1 << page;
        let is_zero = self.held[group] & bit == 0;
        self.kept -= usize::from(!is_zero);
        self.used[group] |= bit;
        self.held[group] |= bit;
        let address = begins + group * GROUP_BYTES + page * STORE_PAGE_BYTES;
        if is_zero {
            populate(address);
        }
        Some((address, is_zero))
    }

    /// Gives a page back that was taken.
    ///
    /// # Safety
    /// `address` came from [`Space::take`], and the page is no longer used.
    unsafe fn give(&mut self, address: usize) {
        let number = (address - BEGINS.load(Ordering::Relaxed)) / STORE_PAGE_BYTES;
        let (group, bit) = (number / GROUP_PAGES, 1 << (number % GROUP_PAGES));
        self.used[group] &= !bit;
        self.roomy = self.roomy.min(group);
        // SAFETY: the caller has given up this page of our mapping.
        if self.kept >= KEPT_PAGES && unsafe { release(address, STORE_PAGE_BYTES) } {
            self.held[group] &= !bit;
        } else {
            self.kept += 1;
        }
    }

    /// Where the pages begin. The system is asked for them once.
    fn begins(&mut self) -> Option<usize> {
        if !self.is_asked {
            self.is_asked = true;
            // Where the system's own pages are longer, a page of ours could not go back alone.
            // SAFETY: it only looks.
            let system_bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) };
            let is_whole = usize::try_from(system_bytes)
                .is_ok_and(|bytes| bytes > 0 && STORE_PAGE_BYTES.is_multiple_of(bytes));
            let begins = is_whole.then(|| reserve(SPACE_BYTES, STORE_PAGE_BYTES)).flatten();
            BEGINS.store(begins.unwrap_or(0), Ordering::Relaxed);
        }
        Some(BEGINS.load(Ordering::Relaxed)).filter(|begins| *begins != 0)
    }
}

/// Has the system give a page its memory at once: all of it is about to be written, and would be
/// asked for in eight pieces.
fn populate(address: usize) {
    #[cfg(target_os = "linux")]
    {
        let page = ptr::with_exposed_provenance_mut(address);
        // SAFETY: the page is ours. Where the system doesn't know this, writing does it.
        unsafe { libc::madvise(page, STORE_PAGE_BYTES, libc::MADV_POPULATE_WRITE) };
    }
    #[cfg(not(target_os = "linux"))]
    let _ = address;
}

/// Has the system take back what free pages of ours hold; whether it did.
///
/// # Safety
/// The range is page-aligned, lies within a mapping from [`reserve`], and holds no live data.
pub(super) unsafe fn release(address: usize, bytes: usize) -> bool {
    let pages = ptr::with_exposed_provenance_mut(address);
    // SAFETY: the callers give what is theirs, and not in use.
    unsafe { libc::madvise(pages, bytes, libc::MADV_DONTNEED) == 0 }
}

/// Address space of so many bytes, aligned to `alignment`, and nothing yet that could be used: a system
/// that promises no more memory than it has (`vm.overcommit_memory=2`) would count all of it.
pub(super) fn reserve(bytes: usize, alignment: usize) -> Option<usize> {
    let (length, anywhere) = (bytes + alignment, ptr::null_mut());
    let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;
    // SAFETY: a new mapping, at no address in particular, takes nothing from anyone.
    let at = unsafe { libc::mmap(anywhere, length, libc::PROT_NONE, flags, -1, 0) };
    (at != libc::MAP_FAILED).then(|| at.expose_provenance().next_multiple_of(alignment))
}

/// Makes memory of reserved address space; whether the system has so much.
///
/// # Safety
/// The range lies within a mapping from [`reserve`].
pub(super) unsafe fn make_usable(address: usize, bytes: usize) -> bool {
    let space = ptr::with_exposed_provenance_mut(address);
    // SAFETY: the callers give what they have reserved.
    unsafe { libc::mprotect(space, bytes, libc::PROT_READ | libc::PROT_WRITE) == 0 }
}

fn space() -> MutexGuard<'static, Space> {
    SPACE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Whether this is one of the pieces that are kept apart.
fn is_page(layout: Layout) -> bool {
    layout.size() == STORE_PAGE_BYTES && layout.align() <= STORE_PAGE_BYTES
}

/// Whether it was given out by [`Space::take`].
fn is_ours(piece: *mut u8) -> bool {
    let begins = BEGINS.load(Ordering::Relaxed);
    begins != 0 && (begins..begins + SPACE_BYTES).contains(&piece.addr())
}

// SAFETY: pages and large buffers are taken once and given back once, under a lock, and are aligned to
// their length; all else is the system allocator's, who is told of nothing that it has not given out.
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

    unsafe fn dealloc(&self, piece: *mut u8, layout: Layout) {
        if is_ours(piece) {
            // SAFETY: it is one of our pages, and the caller is done with it.
            return unsafe { space().give(piece.addr()) };
        }
        if huge_pages::is_ours(piece) {
            // SAFETY: it is one of our buffers, and the caller is done with it.
            return unsafe { huge_pages::give(piece) };
        }
        // SAFETY: the caller's promise is passed on; what is not ours came from there.
        unsafe { System.dealloc(piece, layout) }
    }

    unsafe fn realloc(&self, piece: *mut u8, layout: Layout, new_bytes: usize) -> *mut u8 {
        if !is_ours(piece) && !huge_pages::is_ours(piece) {
            // SAFETY: as above. A piece that becomes as long as a page stays where it is.
            return unsafe { System.realloc(piece, layout, new_bytes) };
        }
        // SAFETY: the caller promises that a layout of the new length is sound.
        let layout_after = unsafe { Layout::from_size_align_unchecked(new_bytes, layout.align()) };
        // SAFETY: the same; the new length is not 0.
        let moved = unsafe { self.alloc(layout_after) };
        if !moved.is_null() {
            // SAFETY: both are at least so long, and are two pieces; the old one is given back once.
            unsafe {
                ptr::copy_nonoverlapping(piece, moved, layout.size().min(new_bytes));
                self.dealloc(piece, layout);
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
    fn pages_are_apart_zeroed_and_used_again() {
        // So many that some go back.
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
        // A page that becomes longer leaves, and its bytes go along.
        let page = take(7..8)[0];
        let twice = Layout::from_size_align(2 * STORE_PAGE_BYTES, 64).unwrap();
        // SAFETY: the layouts are those that the pieces have.
        unsafe {
            let grown = StorePages.realloc(page, PAGE, twice.size());
            assert!(!is_ours(grown) && bytes(grown).iter().all(|byte| *byte == 7));
            StorePages.dealloc(grown, twice);
        }
        assert!(space().used.iter().all(|used| *used == 0));
    }
}
