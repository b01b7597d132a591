//! The hash with which Lua interns strings. Lua's own takes a step for each byte.

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::suspend;

/// The bytes between two pauses.
const CHUNK: usize = 8 * 1024;

/// Declared in lua.h.
///
/// # Safety
/// `text` has this many bytes, which do not change while the fiber is suspended.
// SAFETY: no other symbol has this name.
#[unsafe(no_mangle)]
unsafe extern "C" fn raftkv_hash(text: *const u8, bytes: usize) -> u32 {
    // SAFETY: the caller guarantees it.
    let text = unsafe { std::slice::from_raw_parts(text, bytes) };
    (if bytes < CHUNK { xxh3_64(text) } else { hash_with_pauses(text) }) as u32
}

#[cold]
fn hash_with_pauses(text: &[u8]) -> u64 {
    let add = |hash, chunk: &[u8]| {
        suspend();
        xxh3_64_with_seed(chunk, hash)
    };
    text.chunks(CHUNK).fold(0, add)
}
