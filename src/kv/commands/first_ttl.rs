//! Keeps the TTLs that existing keys and fields get from taking a full store far beyond its limit.

use raftkv_base::limits;
use raftkv_base::types::ClusterTime;
use raftkv_commands::Outcome;

use crate::state::store::{Item, Store};

const TOO_MANY_DEADLINES: &str = "OOM the memory limit is exceeded, and a new TTL takes memory too; \
                                  delete some keys, or wait for others to expire";

/// A key that was written within so many revisions may be waiting for the second half of that write.
const RECENT_REVISIONS: u64 = 4096;

/// Fails if a key's first TTL, which takes memory, would use up the reserve for locks. A TTL frees memory
/// in the end, so a store at its limit accepts some.
#[inline]
pub(super) fn admit_deadline(store: &Store, item: &Item<'_>, deadline: ClusterTime) -> Outcome<()> {
    let is_recent = store.revision().0.saturating_sub(item.revision.0) < RECENT_REVISIONS;
    let is_refused = lacks_space_for_deadline(store, item.value.len(), is_recent)
        && item.deadline.is_none()
        && deadline > store.clock();
    if is_refused { Err(TOO_MANY_DEADLINES.into()) } else { Ok(()) }
}

/// The same for the first TTL of a hash field.
pub(super) fn admit_field_deadline(store: &Store, is_first: impl Fn() -> bool) -> Outcome<()> {
    let is_refused = lacks_space_for_deadline(store, 0, false) && is_first();
    if is_refused { Err(TOO_MANY_DEADLINES.into()) } else { Ok(()) }
}

#[inline]
fn lacks_space_for_deadline(store: &Store, value_bytes: usize, is_recent: bool) -> bool {
    let (limit, used_bytes) =
        (store.memory_limit, store.charged_bytes().saturating_sub(value_bytes));
    let allowance = limits::overshoot(limit) / 8 * if is_recent { 3 } else { 2 };
    limit > 0
        && used_bytes as u64 >= limit.saturating_add(allowance)
        && store.command_set().bounds_new_deadlines()
        && !store.is_mirror()
}
