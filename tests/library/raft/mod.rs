//! In-memory clusters with a virtual clock and a network that drops, delays and duplicates
//! messages: elections, snapshots and membership changes.
//!
//! See `raft_paper` for single-node rules and `cluster` for real processes.

mod cluster;
mod hellos;
mod membership;
mod membership_links;
mod membership_storm;
mod silence;
mod snapshots;
mod support;
