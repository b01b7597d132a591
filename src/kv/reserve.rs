//! The writes that a full store still admits, so that coordination continues.
//!
//! A write that grows nothing runs, such as the extension of a lock, unless it is logged in parts.
//! A small new lock may exceed the limit by a bounded amount. `SET NX` with a short TTL gets less
//! of that reserve than `ACQUIRE` and leases do, so an application that creates many such keys
//! cannot use it up. Nor can what a full store still accepts: cached replies do not count, and for
//! `ACQUIRE` and leases, neither do TTLs.
//!
//! The log decides, from the replicated state. A gateway asks the same question of its own state,
//! so that it need not log a write that would be refused.

use raftkv_base::limits;
use raftkv_base::limits::scaled;
use raftkv_commands::{Scope, Spec, TABLE, clauses, logged};
use raftkv_proto::args::Args;

use super::dispatch::Need;
use super::state::store::Store;

/// Whether a `DENYOOM` command may run in `database`, although the store has reached `limit`.
#[cold]
pub fn admits(store: &Store, limit: u64, database: u8, spec: &Spec, args: Args<'_>) -> bool {
    let bytes = args.encoded().len();
    // The parts of a longer command take memory themselves.
    if !store.command_set().has_lock_reserve() || bytes > scaled(limits::UNSPLIT_COMMAND_BYTES) {
        return false;
    }
    let (reserve, ttl_bytes) = match store
        .within(Scope { database, ..store.scope() }, || need(store, spec, args))
    {
        Need::Nothing => return true,
        Need::Lock => {
            (limits::overshoot(limit) + scaled(limits::LOCK_RESERVE_BYTES), store.deadline_bytes())
        }
        Need::PossibleLock => (limits::overshoot(limit) / 2, 0),
        Need::Memory => return false,
    };
    let used_bytes = match store.command_set().guards_lock_reserve() {
        true => store.used_bytes() - store.sessions().bytes() - ttl_bytes,
        false => store.charged_bytes(),
    };
    bytes <= limits::LOCK_COMMAND_BYTES && (used_bytes as u64) < limit.saturating_add(reserve)
}

fn need(store: &Store, spec: &Spec, args: Args<'_>) -> Need {
    if spec.code != logged::TXN {
        return if TABLE.grows(spec, args) {
            crate::HANDLERS.need(store, spec, args)
        } else {
            Need::Nothing
        };
    }
    let (mut writes, mut most) = (0, Need::Nothing);
    for (_, args) in clauses::branches(args) {
        let Ok(spec) = TABLE.resolve_branch(args) else { return Need::Memory };
        writes += usize::from(spec.is_write());
        most = most.max(need(store, spec, args));
    }
    // One write can make another grow the store, for example by deleting its key first.
    if writes > 1 { most.max(Need::Lock) } else { most }
}
