//! The replicated script cache.
//!
//! A script from `SCRIPT LOAD` stays until `SCRIPT FLUSH`. Those from `EVAL` have a bounded space of
//! their own, from which the least recently used are evicted. Before command set 4 both kinds share
//! the first space, and the oldest are evicted.

use raftkv_base::limits;
use smallvec::SmallVec;

use crate::state::scope::{EVALUATED_SCRIPTS, SCRIPTS};
use crate::state::store::Store;

pub(crate) static SHA1: &ring::digest::Algorithm = &ring::digest::SHA1_FOR_LEGACY_USE_ONLY;

/// The length of a digest, which is in hexadecimal.
pub(crate) const DIGEST_BYTES: usize = 40;

/// A digest, or nothing for a command that has none.
pub(crate) type Digest = SmallVec<u8, DIGEST_BYTES>;

const CACHED_SCRIPTS: usize = 2048;
const CACHED_BYTES: usize = 16 * 1024 * 1024;

/// What an outcome does to the cache. The numbers are logged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Change {
    None = 0,
    /// Adds the command's source.
    Add = 1,
    /// Marks a script from `EVAL` as used. From command set 4.
    Refresh = 2,
}

pub(crate) fn digest(source: &[u8]) -> String {
    hex::encode(ring::digest::digest(SHA1, source))
}

pub(crate) fn source<'a>(store: &'a Store, digest: &[u8]) -> Option<&'a [u8]> {
    store.internal(SCRIPTS, digest).or_else(|| store.internal(EVALUATED_SCRIPTS, digest))
}

/// The change for a script that has compiled. The leader decides it.
pub(crate) fn change_for(store: &Store, digest: &[u8], is_load: bool) -> Change {
    if store.internal(SCRIPTS, digest).is_some() {
        return Change::None;
    }
    match store.internal_revision(EVALUATED_SCRIPTS, digest).filter(|_| !is_load) {
        None => Change::Add,
        Some(revision) if revision < store.scripts.last_cached => Change::Refresh,
        Some(_) => Change::None,
    }
}

/// Whether loaded scripts take so much that another one counts as growth.
pub(crate) fn is_full(store: &Store) -> bool {
    store.command_set().keeps_loaded_scripts() && exceeds_bounds(store, SCRIPTS)
}

pub(crate) fn add(store: &mut Store, source: &[u8], is_load: bool) {
    let digest = digest(source);
    let is_split = store.command_set().keeps_loaded_scripts();
    let space = if is_split && !is_load { EVALUATED_SCRIPTS } else { SCRIPTS };
    store.set_internal(space, digest.as_bytes(), Some(source));
    if is_split && is_load {
        return store.set_internal(EVALUATED_SCRIPTS, digest.as_bytes(), None);
    }
    store.scripts.last_cached = store.revision();
    while exceeds_bounds(store, space) {
        let oldest = store.internals(space, b"").min_by_key(|script| script.revision);
        let oldest = oldest.expect("the cache is full").key.to_vec();
        store.set_internal(space, &oldest, None);
    }
}

pub(crate) fn refresh(store: &mut Store, digest: &[u8]) {
    if let Some(source) = store.internal(EVALUATED_SCRIPTS, digest).map(Vec::from) {
        store.set_internal(EVALUATED_SCRIPTS, digest, Some(&source));
    }
}

/// Rebuilds the hint that decides which scripts are marked as used, after a snapshot was loaded.
/// The newest revision may be that of a script that was only used, which costs one more mark each.
pub(crate) fn finish_restore(store: &mut Store) {
    if store.command_set().keeps_loaded_scripts() {
        let revisions = store.internals(EVALUATED_SCRIPTS, b"").map(|script| script.revision);
        store.scripts.last_cached = revisions.max().unwrap_or_default();
    }
}

pub(crate) fn clear(store: &mut Store) {
    for space in [SCRIPTS, EVALUATED_SCRIPTS] {
        store.remove_internal(space, b"", usize::MAX);
    }
}

fn exceeds_bounds(store: &Store, space: u8) -> bool {
    let count = store.count_in(space).0;
    store.work().add(count.min(CACHED_SCRIPTS) * limits::PASSED_WORK);
    count > CACHED_SCRIPTS
        || store.internals(space, b"").map(|script| script.value.len()).sum::<usize>()
            > CACHED_BYTES
}
