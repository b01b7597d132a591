//! Physically contiguous buffers for large direct reads and writes.
//!
//! Direct I/O has a cost for each scattered 4 KiB page of a buffer; a 2 MiB huge page is one
//! contiguous range. Unless [`super::pages`] is the global allocator, these buffers are ordinary
//! allocations.
#![allow(unsafe_code, reason = "allocators are an unsafe interface")]

use std::alloc::Layout;
use std::cell::Cell;
use std::ptr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::pages::{make_usable, release, reserve};

/// What the kernel calls a huge page, on most machines.
const HUGE_BYTES: usize = 2 * 1024 * 1024;

/// Buffers at once: for a write of the log, one of zeros, and those of two snapshots, an own one and one
/// that is received. Who asks for one more is given memory like any other.
const BUFFERS: usize = 4;

thread_local! {
    /// Whether what this thread allocates now is to be such a buffer.
    static IS_WANTED: Cell<bool> = const { Cell::new(false) };
}

static BUFFERS_USED: Mutex<Used> = Mutex::new(Used { is_asked: false, used: 0, held: 0 });

/// Where the buffers begin, for who has no lock; 0 as long as there are none.
static BEGINS: AtomicUsize = AtomicUsize::new(0);

/// A bit for each buffer.
struct Used {
    /// Whether the system was asked for the address space.
    is_asked: bool,
    used: u8,
    /// Those that hold memory.
    held: u8,
}

impl Used {
    fn begins(&mut self) -> Option<usize> {
        if !self.is_asked {
            self.is_asked = true;
            let begins = reserve(BUFFERS * HUGE_BYTES, HUGE_BYTES);
            // SAFETY: exactly this range was just reserved.
            if let Some(begins) =
                begins.filter(|at| unsafe { make_usable(*at, BUFFERS * HUGE_BYTES) })
            {
                ask_for_huge_pages(begins);
                BEGINS.store(begins, Ordering::Relaxed);
            }
        }
        Some(BEGINS.load(Ordering::Relaxed)).filter(|begins| *begins != 0)
    }
}

/// Where the system has none, these are pages like any others.
fn ask_for_huge_pages(begins: usize) {
    #[cfg(target_os = "linux")]
    {
        let space = ptr::with_exposed_provenance_mut(begins);
        // SAFETY: the space is ours, and nobody uses it yet.
        unsafe { libc::madvise(space, BUFFERS * HUGE_BYTES, libc::MADV_HUGEPAGE) };
    }
    #[cfg(not(target_os = "linux"))]
    let _ = begins;
}

/// An empty vector with room for so many bytes, in one piece if there is one that is free and long
/// enough.
pub(crate) fn with_capacity(bytes: usize) -> Vec<u8> {
    IS_WANTED.set(bytes <= HUGE_BYTES);
    let memory = Vec::with_capacity(bytes);
    IS_WANTED.set(false);
    memory
}

/// Whether what is being allocated is to be one of these buffers.
pub(super) fn is_wanted(layout: Layout) -> bool {
    IS_WANTED.get() && layout.size() <= HUGE_BYTES && layout.align() <= HUGE_BYTES
}

/// Takes a buffer of 2 MiB, one that holds memory if there is any. What is in it is of no meaning. None
/// where all are in use, or the system gives no address space.
pub(super) fn take() -> Option<*mut u8> {
    let mut buffers = buffers();
    let begins = buffers.begins()?;
    let free = (0..BUFFERS).filter(|place| buffers.used & 1 << place == 0);
    let place = free.min_by_key(|place| buffers.held & 1 << place == 0)?;
    buffers.used |= 1 << place;
    buffers.held |= 1 << place;
    Some(ptr::with_exposed_provenance_mut(begins + place * HUGE_BYTES))
}

/// Takes a buffer back. Its memory stays, to be used again, until [`give_back`].
///
/// # Safety
/// `buffer` came from [`take`], and is no longer used.
pub(super) unsafe fn give(buffer: *mut u8) {
    let place = (buffer.addr() - BEGINS.load(Ordering::Relaxed)) / HUGE_BYTES;
    buffers().used &= !(1 << place);
}

/// Whether it was given out by [`take`].
pub(super) fn is_ours(piece: *mut u8) -> bool {
    let begins = BEGINS.load(Ordering::Relaxed);
    begins != 0 && (begins..begins + BUFFERS * HUGE_BYTES).contains(&piece.addr())
}

/// Has the system take back the memory of all that is not in use but the first, which the next write
/// takes: to find and clear a huge page would hold it up. Whether there is one in use, which may go
/// another time.
pub(super) fn give_back() -> bool {
    let mut buffers = buffers();
    for place in 1..BUFFERS {
        let (bit, address) = (1 << place, BEGINS.load(Ordering::Relaxed) + place * HUGE_BYTES);
        // SAFETY: a held buffer is mapped, and an unused one cannot be taken while we hold the lock.
        if buffers.held & !buffers.used & bit != 0 && unsafe { release(address, HUGE_BYTES) } {
            buffers.held &= !bit;
        }
    }
    buffers.used != 0
}

fn buffers() -> MutexGuard<'static, Used> {
    BUFFERS_USED.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_are_apart_and_taken_again() {
        let taken: Vec<*mut u8> = (0..BUFFERS).filter_map(|_| take()).collect();
        assert_eq!(taken.len(), BUFFERS);
        assert!(take().is_none(), "all are in use");
        for (buffer, number) in taken.iter().zip(1..) {
            assert!(is_ours(*buffer) && buffer.addr().is_multiple_of(HUGE_BYTES));
            // SAFETY: it is ours, and so long.
            unsafe { buffer.write_bytes(number, HUGE_BYTES) };
        }
        // SAFETY: it was taken above.
        unsafe { give(taken[2]) };
        assert!(give_back(), "there are others in use");
        for (buffer, number) in taken.iter().zip(1..).filter(|(_, number)| *number != 3) {
            // SAFETY: it was filled, and is still ours.
            let bytes = unsafe { std::slice::from_raw_parts(*buffer, HUGE_BYTES) };
            assert!(bytes.iter().all(|byte| *byte == number), "what is in use stays as it is");
        }
        assert_eq!(take(), Some(taken[2]));
        taken.into_iter().for_each(|buffer| unsafe { give(buffer) });
        assert!(!give_back());
        let buffers = buffers();
        assert_eq!((buffers.used, buffers.held), (0, 1), "the first one keeps its memory");
    }
}
