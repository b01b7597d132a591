//! A whole node as a deterministic state machine: replication, membership and clients, without I/O.
//!
//! A *driver* owns the sockets, the disk and the clock. The server's event loop is one driver, and
//! the simulator is the other, so both run the same node.
//!
//! 1. [`Node::new`] takes the settings, what storage has recovered, and an [`Environment`].
//! 2. [`Node::handle`] takes the time and one [`Input`], and appends [`Effect`]s to a list. It
//!    cannot fail. [`Input::EndOfTurn`] ends each *turn*, which is one iteration of the event loop.
//! 3. The driver executes the effects in order and unconditionally, and reports their results as
//!    further inputs. The node withholds whatever must wait for the disk.
//!
//! For example, a client sends `SET a 1` to the leader of three nodes:
//!
//! ```text
//! inputs                                     effects
//! Requests (SET a 1), EndOfTurn              Persist (the entry), Send (to each follower)
//! Persisted, EndOfTurn                       none: one copy is not a majority
//! Receive (a follower has it), EndOfTurn     Reply (OK)
//! ```
//!
//! The driver collects a turn's commands in [`Requests`]. Between inputs, it may ask the queries in
//! `assembly/queries.rs`, such as [`Node::status`], [`Node::peers`] and [`Node::read_allowance`].
//! Of those, only [`Node::judge_hello`] changes the node.
//!
//! Two modules are exported for the tools. [`diagnosis`] judges a cluster by its nodes' reports, and
//! [`placement`] checks a member's configuration against the membership.
//!
//! # Inside
//!
//! The state belongs to components with private fields, which borrow their collaborators as
//! arguments. Raft and the store are in `raftkv-replica`. Each of these uses only those before it:
//! `clients`, `telemetry`, `membership`, `snapshots`, `integrity`, `subscriptions`, the `Backend`
//! that holds them, and `frontend`, which takes a command from its arrival to its reply.
//!
//! `assembly` builds the [`Node`], routes its inputs and sequences a turn. Only it sees all of the
//! `Backend`. The frontend sees seven fields, and reaches the rest through methods such as those in
//! `assembly/backend/availability.rs` and `operations.rs`.
#![warn(unreachable_pub)]
// Only a build with the simulator has every caller, so only that build can tell what is unused.
#![cfg_attr(not(feature = "testing"), allow(dead_code, unreachable_pub))]

mod assembly;
mod auth;
mod clients;
mod compaction;
mod contacts;
pub mod diagnosis;
mod effect;
mod facts;
mod frontend;
mod integrity;
mod membership;
mod priority;
mod replies;
mod requests;
mod shutdown;
mod snapshots;
mod status;
mod subscriptions;
mod telemetry;
mod trace;

pub use assembly::Node;
pub use assembly::environment::Environment;
pub use assembly::input::Input;
pub use clients::Traffic;
pub use effect::Effect;
pub use facts::{ClientInfo, Facts};
pub use membership::former::FormerMembers;
pub use membership::{Verdict, placement};
pub use requests::{HttpContext, HttpCredentials, Request, Requests};
pub use status::{Peer, PeersStamp, Role, Status};
pub use telemetry::events::Pause;
pub use telemetry::metrics::{HostMetrics, PeerTraffic};
pub use trace::Trace;
