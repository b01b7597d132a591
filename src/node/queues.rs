//! How full every queue of a node is, beside what it may hold.
//!
//! The bounds are those of `limits.rs`; what happens at each is written there. Read by the
//! simulator's checker *bounded* after every turn. Changes nothing.

use crate::limits;

/// Bytes of commands that one turn takes in at most: the turn's own bound is looked at before each
/// command, and a command may be large.
pub(super) const TURN_AT_MOST: usize = limits::TURN_BYTES + limits::COMMAND_BYTES;

/// A queue.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Queue {
    /// Its bound's name in `limits.rs`.
    pub name: &'static str,
    /// What it holds, in items or bytes.
    pub held: usize,
    /// What it may hold.
    pub most: usize,
}

pub(super) fn queue(name: &'static str, held: usize, most: usize) -> Queue {
    Queue { name, held, most }
}
