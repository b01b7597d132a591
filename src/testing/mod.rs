//! Checks on the tests themselves: mutations, which break a correctness rule on purpose, and
//! coverage marks on rare branches.
//!
//! Both sit in the real code path but need the cargo feature `testing`, which `cargo test` enables
//! and shipped builds do not. Without it, [`is_on`] is constant and [`reached`] is empty. Their
//! state is per thread, like a simulated run.

pub(crate) mod defect;
pub mod mark;
pub mod mutation;

pub(crate) use defect::{Defect, has_defect};
pub use mark::{Mark, reached};
pub use mutation::{Mutation, is_on};
