//! The simulator: several unchanged nodes, codecs and logs in one thread, from one seed.
//!
//! In reading order: [`script`] (what a run is made of), [`swarm`] (a seed becomes one), [`world`]
//! (and its [`agenda`]) of [`server`]s, whose [`lives`] have [`turns`] of a [`process`] on [`link`]
//! (its connections' bytes); [`network`], [`disk`] on [`media`] of [`content`], [`clients`] in their
//! [`traffic`], [`watchers`], [`visitors`], [`faults`] and [`operators`] (planned by [`turnover`],
//! [`sieges`] and [`outages`]), at the end [`only_copy`], or a test's own hands on a [`cluster`]; then what judges: [`checkers`]
//! with [`rules`], [`history`], [`linearizability`]; and what tells: [`story`], [`shrink`]. Called by
//! `rkv-sim` and tests. Contains no second implementation of anything that it tests.

mod checkers;
mod cluster;
mod faults;
pub mod linearizability;
#[cfg(feature = "testing")]
pub mod mutants;
mod run;
pub mod script;
pub mod shrink;
pub mod story;
pub mod swarm;
mod workload;
mod world;

pub use cluster::{Cluster, Connection};
pub use run::{Failure, INVARIANTS, Outcome, STRIKES, run, run_seed, tell};
pub use world::World;
