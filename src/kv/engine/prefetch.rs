//! Cache prefetching. A lookup in a large store is a chain of cache misses, so the lookups of a
//! batch are prefetched together, one link of the chain at a time.

const LINE_BYTES: usize = 64;

/// Starts loading the cache lines that `data` occupies, and does not wait for them.
#[inline(always)]
pub(super) fn prefetch<T: ?Sized>(data: &T) {
    let start = std::ptr::from_ref(data).cast::<u8>();
    let (mut line, end) =
        (start.map_addr(|at| at & !(LINE_BYTES - 1)), start.wrapping_add(size_of_val(data)));
    // A collection's page has about twelve lines.
    while line.wrapping_add(3 * LINE_BYTES) < end {
        for ahead in 0..4 {
            raftkv_base::cpu::prefetch_line(line.wrapping_add(ahead * LINE_BYTES));
        }
        line = line.wrapping_add(4 * LINE_BYTES);
    }
    while line < end {
        raftkv_base::cpu::prefetch_line(line);
        line = line.wrapping_add(LINE_BYTES);
    }
}
