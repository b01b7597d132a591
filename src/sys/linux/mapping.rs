//! Anonymous memory mappings; see mmap(2) and madvise(2).
#![allow(unsafe_code, reason = "memory mapping is an unsafe interface")]

use std::ptr;

/// Advice that does not change a range's contents.
pub(super) enum Advice {
    HugePages,
    NoHugePages,
    /// Fault the pages in with one call, because they are about to be written.
    Populate,
}

/// Reserves aligned address space. It is mapped inaccessible, because strict overcommit accounting
/// (`vm.overcommit_memory=2`) would otherwise charge for all of it.
pub(super) fn reserve(bytes: usize, alignment: usize) -> Option<usize> {
    let (length, anywhere) = (bytes.checked_add(alignment)?, ptr::null_mut());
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

/// Returns a range's memory to the operating system, and reports whether that worked.
///
/// # Safety
/// The range is page-aligned, lies within a mapping from [`reserve`], and holds no live data.
pub(super) unsafe fn release(address: usize, bytes: usize) -> bool {
    let pages = ptr::with_exposed_provenance_mut(address);
    // SAFETY: the caller owns the range and no longer uses it.
    unsafe { libc::madvise(pages, bytes, libc::MADV_DONTNEED) == 0 }
}

/// Like [`release`], but the range reads as zeros afterwards even if its pages are locked.
///
/// # Safety
/// As for [`release`], and the range is writable.
pub(super) unsafe fn clear(address: usize, bytes: usize) {
    // SAFETY: the caller owns the range and no longer uses it.
    unsafe {
        if !release(address, bytes) {
            ptr::with_exposed_provenance_mut::<u8>(address).write_bytes(0, bytes);
        }
    }
}

/// Passes advice to the kernel, which is free to reject it.
pub(super) fn advise(address: usize, bytes: usize, advice: Advice) {
    let advice = match advice {
        Advice::HugePages => libc::MADV_HUGEPAGE,
        Advice::NoHugePages => libc::MADV_NOHUGEPAGE,
        Advice::Populate => libc::MADV_POPULATE_WRITE,
    };
    // SAFETY: none of these changes the contents of memory.
    unsafe { libc::madvise(ptr::with_exposed_provenance_mut(address), bytes, advice) };
}
