//! The vocabulary of all other crates: identifiers, limits, command sets and the simulator's hooks.
//!
//! Start with [`types`]. Each kind of number has a newtype, so a term cannot be passed as a log
//! index. Three of them are times, and nothing here reads a clock:
//!
//! | type | meaning |
//! |---|---|
//! | [`types::Instant`] | A node's monotonic time, which its driver passes in. Timeouts use it. |
//! | [`types::WallClock`] | The host's Unix time, which may jump. |
//! | [`types::ClusterTime`] | The time that the leader stamps on entries. Keys expire by it. |
//!
//! The other modules collect what would otherwise be spread over the code that uses it:
//!
//! - [`limits`] has the shared bounds, each with what happens when it is reached.
//! - [`command_sets`] names each change to what a logged command does. All nodes must apply an
//!   entry alike, whatever their release, so a change takes effect only with a new command set.
//! - [`meeting`] decides what a node, a proxy or a client does when it meets another cluster.
//! - [`testing`] has deliberate bugs (*mutations*), coverage marks and recounts.
//! - [`cpu`] has the prefetch instruction.
//!
//! They appear throughout the server in these forms:
//!
//! ```text
//! scaled(limits::HISTORY_BYTES)      a limit that the simulator may shrink, so that runs reach it
//! set.has_spaces()                   whether the active command set has this behaviour
//! is_on(Mutation::TrialIsVisible)    whether a test has asked for this rule to be broken
//! reached(Mark::GrowthEmptied)       counts a rare branch, to prove that some test reaches it
//! ```
//!
//! Without the feature `testing`, which no shipped build has, `scaled` returns its argument, `is_on`
//! is false and `reached` does nothing.
#![warn(unreachable_pub)]

pub mod command_sets;
pub mod cpu;
pub mod limits;
pub mod meeting;
pub mod testing;
pub mod types;
