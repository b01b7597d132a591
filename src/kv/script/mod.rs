//! Lua scripts. The log carries their effects, so only a leader ever runs one that can write.
//!
//! The leader tries each batch that contains a script on the state to which it will be applied, and
//! rolls back ([`Trial`]). It records an *outcome* per script: the writes and the reply. Applying
//! the batch then replays the outcomes.

pub(in crate::kv) mod commands;
mod host;
#[cfg(feature = "lua")]
mod lua;
mod trial;

use std::collections::VecDeque;
use std::time::Duration;

use crate::proto::reply::Reply;

pub use trial::{Trial, has_script, has_scripts};

#[derive(Debug, Clone, Copy)]
#[cfg_attr(not(feature = "lua"), allow(dead_code))]
pub struct Limits {
    pub time: Duration,
    pub memory_bytes: usize,
    /// A monotonic clock. Without one, time is estimated from the steps taken.
    pub clock: Option<fn() -> Duration>,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            time: crate::limits::SCRIPT_TIME,
            memory_bytes: crate::limits::SCRIPT_MEMORY_BYTES,
            clock: None,
        }
    }
}

/// What the scripts of the running command need besides the replicated state.
#[derive(Debug, Default, Clone)]
pub struct Environment {
    pub limits: Limits,
    /// During a trial, the bytes that the log entry still has room for.
    room: Option<usize>,
    /// During a trial, the error for a script that would start to add data.
    refusal: Option<Reply>,
    /// Recorded by a trial, or still to be replayed.
    outcomes: VecDeque<Vec<u8>>,
}

#[cfg(not(feature = "lua"))]
mod lua {
    use super::host::{Host, Script};

    pub fn run(_: &mut Host<'_, '_>, _: &Script<'_>) -> Result<super::Reply, String> {
        Err("ERR this server was built without the lua feature".to_owned())
    }
}
