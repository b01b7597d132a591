//! Checks on the tests themselves: mutations, which break a correctness rule on purpose, and
//! coverage marks on rare branches.
//!
//! Both sit in the real code path but need the cargo feature `testing`, which `cargo test` enables
//! and shipped builds do not. Without it, [`bugs::is_on`] is constant and [`reached`] is empty.
//! Their state is per thread, like a simulated run.

pub mod bugs;
#[doc(hidden)]
pub mod compat;
pub mod mark;
#[cfg(feature = "testing")]
pub mod panics;
pub(crate) mod recount;
#[doc(hidden)]
pub mod steps;

// Released paths. New code imports from `bugs` instead.
#[doc(hidden)]
pub use compat::{self as mutation, Mutation, is_on};
pub use mark::{Mark, reached};
