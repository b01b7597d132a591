//! Raft consensus as in Ongaro's dissertation, with pre-vote and check-quorum. This crate does no
//! I/O and reads no clock. Section numbers (§) refer to the dissertation.
//!
//! One [`Raft`] is one node's consensus state. Its caller uses it in this order:
//!
//! 1. [`Raft::new`] starts it from a [`Setup`], which has what the disk held.
//! 2. [`Raft::receive`], [`Raft::tick`], [`Raft::propose`] and [`Raft::persisted`] pass in messages,
//!    time, new entries and completed writes. Handling an input only changes state.
//! 3. At the end of each turn (one event loop iteration), [`Raft::flush`] derives one disk write and
//!    each peer's messages from that state, as [`Action`]s. A turn with a hundred inputs therefore
//!    costs one write and one message per peer.
//! 4. The caller applies the entries up to [`Raft::commit_index`].
//!
//! For example, on the leader of three nodes:
//!
//! ```text
//! propose(a), propose(b)     the log has the entries 7 and 8
//! flush                      Persist 7 and 8; Send them to nodes 2 and 3
//! persisted                  the leader has them on disk
//! receive(node 2 has 8)      a majority has them: the commit index is 8
//! ```
//!
//! [`membership`] has the members and their quorums, and [`change`] has the changes to them.
//!
//! Suggested order for reading the source:
//!
//! 1. `membership` (quorums), `log` (entries) and `durability` (which entries are on disk).
//! 2. `server` (the state and role changes) and `election`.
//! 3. `replication` (the leader's side), `append` (the follower's side) and `progress` (the
//!    leader's view of one follower).
//! 4. `snapshot` (compaction, and receiving a snapshot), then `install`, `sending` and `flow`
//!    (sending one).
//! 5. `read` (linearizable reads), `announce` (earlier commits on followers), `silence` (failure
//!    detection), `transfer` (leadership transfer), `disk_space` (full disks), `repair` (damaged
//!    disks), `change` and `catch_up` (membership changes), and `clock` (the cluster clock).
#![warn(unreachable_pub)]
#![cfg_attr(test, allow(unreachable_pub))]

mod announce;
mod append;
mod catch_up;
pub mod change;
mod clock;
mod commit_delay;
mod contradicted;
mod disk_space;
mod durability;
mod election;
mod fetch;
mod flow;
mod halted;
mod install;
mod leader_loss;
mod log;
pub mod membership;
mod progress;
mod read;
mod readers;
mod repair;
mod replication;
mod sending;
mod server;
mod silence;
mod snapshot;
mod successor;
#[cfg(test)]
mod tests;
mod transfer;

pub use server::{Action, InitialMember, Raft, RoleName, Setup};
pub use snapshot::{Snapshot, SnapshotChunk};
