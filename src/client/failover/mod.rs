//! Failover for the clients of a cluster, without I/O: which node to connect to, how long to pause,
//! which session number a write gets, and which unanswered commands may be sent again.
//!
//! # The rule
//!
//! When a connection breaks, a command in flight may or may not have run. Such a command is sent
//! again only if it is repeatable, like a read, or under its original session number, which the
//! cluster executes once. If neither settles it, its result is [`ClientError::InDoubt`]. A write
//! that may have run is never reported as not executed.
//!
//! # Driving the machine
//!
//! A [`Failover`] stands for one connection and its queue of commands. The *driver* owns the
//! socket, the clock, the timeouts for connecting and for a reply, and the bytes of the commands.
//! It reports each event, and then executes what [`Failover::poll`] returns. Nothing blocks, so one
//! thread can drive many machines. `Client` is a blocking driver. Here node `a` dies under a write:
//!
//! | the driver calls | `poll` then returns |
//! |---|---|
//! | `submit(INCR n)` | `Connect(a)` |
//! | `connected()` | `OpenSession` |
//! | `reply(5)` | `Send` the INCR as number 1 of session 5 |
//! | `connection_lost(..)` | `Wait` for 10 ms, and after that `Connect(b)` |
//! | `connected()` | `Send` the INCR as number 1 of session 5 |
//! | `reply(1)` | `Deliver(Ok(1))`; if the first copy had run, this is its cached reply |
//!
//! # States
//!
//! ```text
//!             no connection   +----------------+  connected, or failed within a round
//!          +----------------> |   Connecting   | ---------------------------------------> Ready
//!          |                  +----------------+  failed, and the round has ended ------> Paused
//!          |  a write, and    +----------------+  a session ID, or no support for them
//!          +----------------> | OpeningSession | ---------------------------------------> Ready
//!          |  no session      +----------------+  refused or lost ----------------------> Paused
//!  Ready --+
//!    ^     |  one command     +----------------+  a result, or a new number is needed
//!    |     +----------------> | AwaitingReply  | ---------------------------------------> Ready
//!    |     |                  +----------------+  refused, lost or in doubt ------------> Paused
//!    |     |  a pipeline      +----------------+  all replies have arrived or are lost
//!    |     +----------------> | AwaitingWindow | ---------------------------------------> Ready
//!    |                        +----------------+
//!    +------ time passes ---- Paused
//! ```
//!
//! If a pause would outlast the command's retry timeout, the machine delivers an error instead and
//! is `Ready`. Results are delivered in the order of submission. Commands of a window that need
//! another attempt are sent one at a time, so they take the same path as a single command.
//!
//! | file | job |
//! |---|---|
//! | `machine` | The states above, the inputs and the outputs. |
//! | `pending` | The rule: what each answer means for one command. |
//! | `pipeline` | What the order of a pipeline forbids in addition. |
//! | `command`, `answer`, `classify` | Classify commands, replies and errors. The proxy shares the last. |
//! | `session`, `block` | Session numbers; the MULTI and WATCH state that dies with a connection. |
//! | `endpoints`, `backoff` | The choice of node, and the pauses. Streams use these on their own. |
//! | `lock` | The commands and the deadlines of a lock. |
//! | `bulk` | When a load of many pipelines stops. |
//! | `transfer` | The frames of a large command, and a node's time for it. The proxy shares both. |

mod answer;
mod backoff;
mod block;
mod bulk;
mod classify;
mod command;
mod endpoints;
mod error;
pub(crate) mod following;
mod lock;
mod machine;
mod pending;
mod pipeline;
mod session;
#[cfg(test)]
mod tests;
mod transfer;

pub use backoff::Backoff;
pub(crate) use block::Block;
pub use bulk::{BulkLoad, LoadEnd};
pub use classify::{ErrorClass, is_size_refusal};
pub use command::{Command, is_repeatable, overtaken};
pub use endpoints::{Endpoints, Next, is_endpoint};
pub use error::{ClientError, Doubt, ErrorReply, LinkError, Outcome};
pub use lock::{LOCK_TTLS, Lock, LockError, LockTimes};
pub use machine::{Action, Failover, Policy};
pub use transfer::encode_request;
