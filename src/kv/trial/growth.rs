//! Finds the commands that can add far more data than they carry, such as `COPY`.
//!
//! Checking the memory limit before such a command does not bound it, and a replica cannot stop it
//! halfway. A leader therefore runs it in a trial first, and refuses it whole if it does not fit.

use crate::kv::dispatch::Expansion;
use crate::kv::table::TABLE;
use crate::limits;
use crate::proto::batch::{ACL_CODE, BatchCommand, commands_of};

/// How much a batch can grow the store beyond the limit.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Growth {
    /// By about its own size, or one value.
    Small,
    /// By at most [`Growth::COPY_FACTOR`] times the present size.
    OneCopy,
    Unbounded,
}

impl Growth {
    /// A set that is stored as a sorted set grows the most.
    pub const COPY_FACTOR: u64 = 8;

    #[inline]
    pub fn of_batch(payload: &[u8]) -> Growth {
        let mut growth = Growth::Small;
        // Users cannot change in a trial. Gateways send such a change in a batch of its own.
        let changes_users = commands_of(payload).any(|command| {
            if TABLE.may_contain(command.code, |spec| spec.expansion.is_some()) {
                growth = growth.and(Growth::of(command));
            }
            command.code == ACL_CODE
        });
        if changes_users { Growth::Small } else { growth }
    }

    fn and(self, other: Growth) -> Growth {
        if self.min(other) > Growth::Small { Growth::Unbounded } else { self.max(other) }
    }

    fn of(command: BatchCommand<'_>) -> Growth {
        let (mut growth, mut padding) = (Growth::Small, 0u64);
        TABLE.visit_sent(command, &mut |spec, args| match spec
            .expansion
            .map_or(Expansion::None, |expansion| expansion(args))
        {
            Expansion::None => {}
            Expansion::Padding(bytes) => padding = padding.saturating_add(bytes),
            Expansion::Copy => growth = growth.and(Growth::OneCopy),
            Expansion::Unbounded => growth = Growth::Unbounded,
        });
        if padding > limits::MEMORY_OVERSHOOT_BYTES { Growth::Unbounded } else { growth }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_that_stores_a_result_declares_its_expansion() {
        let mut storing = TABLE.all().filter(|spec| spec.usage.contains("destination"));
        // Moving an element adds nothing.
        let moves = ["smove", "lmove", "blmove", "rpoplpush", "brpoplpush"];
        assert!(storing.all(|spec| spec.expansion.is_some() || moves.contains(&spec.name)));
    }
}
