//! Finds the commands that can add far more data than they carry, such as `COPY`.
//!
//! Checking the memory limit before such a command does not bound it, and a replica cannot stop it
//! halfway. A leader therefore runs it in a trial first, and refuses it whole if it does not fit.

use super::trial::visit_nested;
use crate::kv::commands::by_code;
use crate::kv::commands::call::is;
use crate::limits;
use crate::proto::batch::{ACL_CODE, BatchCommand, commands_of};
use crate::proto::integer::parse_integer;

/// Codes below this belong to commands that store at most one value each.
const COPY: u16 = 42;

/// Every pending entry repeats its group's and its consumer's name.
const LONG_NAME_BYTES: usize = 256;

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
        let mut candidates = commands_of(payload).filter(|command| command.code >= COPY);
        let mut growth = Growth::Small;
        // Users cannot change in a trial. Gateways send such a change in a batch of its own.
        let changes_users = candidates.any(|command| {
            growth = growth.and(Growth::of(command));
            command.code == ACL_CODE
        });
        if changes_users { Growth::Small } else { growth }
    }

    fn and(self, other: Growth) -> Growth {
        if self.min(other) > Growth::Small { Growth::Unbounded } else { self.max(other) }
    }

    fn of(command: BatchCommand<'_>) -> Growth {
        let (mut growth, mut padding) = (Growth::Small, 0u64);
        visit_nested(command, &mut |BatchCommand { code, args }| {
            let offset = || args.get(2).and_then(parse_integer).unwrap_or(0).unsigned_abs();
            let has_long_name = || args.iter().skip(2).any(|word| word.len() > LONG_NAME_BYTES);
            match by_code(code).map_or("", |command| command.name) {
                "setrange" => padding = padding.saturating_add(offset()),
                "setbit" => padding = padding.saturating_add(offset() / 8),
                "sort" if args.iter().any(|word| is(word, "store")) => growth = Growth::Unbounded,
                "xreadgroup" | "xclaim" | "xautoclaim" if has_long_name() => {
                    growth = Growth::Unbounded
                }
                name if name == "copy" || name.ends_with("store") => {
                    growth = growth.and(Growth::OneCopy)
                }
                _ => {}
            }
        });
        if padding > limits::MEMORY_OVERSHOOT_BYTES { Growth::Unbounded } else { growth }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::commands::{all, lookup};

    #[test]
    fn no_command_below_copy_stores_another_keys_value() {
        assert_eq!(lookup(b"copy").unwrap().code, COPY);
        assert!(all().all(|command| command.code >= COPY || !command.name.ends_with("store")));
    }
}
