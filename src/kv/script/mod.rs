//! Lua scripts and functions. The log carries their effects, so only a leader ever runs one that can write.
//!
//! The leader runs each batch that contains a script on the state to which it will be applied, and
//! rolls back (see `trial`). It records an *outcome* per script: the writes and the reply. Applying
//! the batch then replays the outcomes. Both take as many turns as they need.

pub(super) mod cache;
pub(in crate::kv) mod commands;
mod drive;
pub(in crate::kv) mod functions;
mod host;
#[cfg(feature = "lua")]
mod lua;
pub(super) mod outcome;
mod shebang;

pub use outcome::restore_reply;

pub use crate::kv::state::scripts::{Halt, Limits, Outcomes, Refusal, Timer};

#[cfg(not(feature = "lua"))]
#[allow(dead_code)]
mod lua {
    use super::Halt;
    use super::host::{Request, Script};
    use crate::proto::reply::Reply;

    pub enum Event {
        Step,
        Pause,
        Call(Request),
        Exceeded(Halt),
        Done(Result<Reply, String>),
    }

    #[derive(Debug)]
    pub struct Run;
    pub type Ticket = Run;

    impl Run {
        pub fn new(_: &Script<'_>) -> Run {
            Run
        }

        pub fn resume(&mut self, _: std::time::Duration) -> Event {
            Event::Done(Err("ERR this server was built without the lua feature".to_owned()))
        }

        pub fn answer(&self, _: Reply) {}

        pub fn stop(&self) {}

        pub fn park(self) -> Ticket {
            self
        }

        pub fn take(&self) -> Option<Run> {
            Some(Run)
        }
    }
}
