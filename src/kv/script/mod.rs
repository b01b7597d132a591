//! Lua scripts. The log carries their effects, so only a leader ever runs one that can write.
//!
//! The leader runs each batch that contains a script on the state to which it will be applied, and
//! rolls back ([`Trial`]). It records an *outcome* per script: the writes and the reply. Applying
//! the batch then replays the outcomes. Both take as many turns as they need.

mod cache;
pub(in crate::kv) mod commands;
mod growth;
mod host;
#[cfg(feature = "lua")]
mod lua;
mod outcome;
mod shebang;
mod trial;

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
pub(in crate::kv) use commands::InProgress;
pub use growth::Growth;
pub use outcome::Outcomes;
pub use trial::{Attempt, Step, Trial, has_script, has_scripts, is_replayable};

use crate::limits;
use crate::proto::reply::Reply;
use crate::types::Revision;

/// The limits of one command's scripts together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    pub time: Duration,
    pub memory_bytes: usize,
    /// Writes and replies, as they are logged.
    pub effects_bytes: usize,
}

/// How the time that a script takes is measured.
#[derive(Debug, Clone, Copy)]
pub enum Timer {
    /// By a monotonic clock.
    Clock(fn() -> Duration),
    /// Deterministically: each step of the interpreter counts as this long.
    Steps(Duration),
}

/// Why the running command's scripts must have no effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stop {
    Time,
    #[cfg_attr(not(feature = "lua"), allow(dead_code))]
    Memory,
    Effects,
    DiskFull,
    Killed,
}

/// What the scripts of the running command have used.
#[derive(Debug, Default, Clone, Copy)]
struct Usage {
    has_script: bool,
    time: Duration,
    stop: Option<Stop>,
}

/// Growth that the leader refuses at present, with the error for it.
#[derive(Debug, Clone)]
pub struct Refusal {
    pub is_disk_full: bool,
    pub reply: Reply,
}

/// The state of a trial run that scripts add their outcomes to.
#[derive(Debug, Clone)]
struct Recording {
    outcomes: Outcomes,
    /// The limit on `outcomes`.
    room: usize,
    refusal: Option<Refusal>,
    /// The error that the next script gets without running.
    forced_error: Option<String>,
}

/// What the scripts of the running command need besides the replicated state.
#[derive(Debug, Clone)]
pub struct Environment {
    pub limits: Limits,
    pub timer: Timer,
    usage: Cell<Usage>,
    recording: Option<Recording>,
    /// The outcomes that are still to be replayed.
    pub(in crate::kv) outcomes: Bytes,
    /// When `EVAL` last added a script to the cache. Only a hint, so it is not replicated.
    last_cached: Revision,
}

impl Default for Environment {
    fn default() -> Environment {
        Environment {
            limits: Limits {
                time: limits::SCRIPT_TIME,
                memory_bytes: limits::SCRIPT_MEMORY_BYTES,
                effects_bytes: limits::SCRIPT_EFFECTS_BYTES,
            },
            timer: Timer::Steps(Duration::from_micros(1)),
            usage: Cell::default(),
            recording: None,
            outcomes: Bytes::new(),
            last_cached: Revision::ZERO,
        }
    }
}

impl Environment {
    /// Starts the budget that the scripts of a command or transaction share.
    #[inline]
    pub fn begin_command(&self) {
        self.usage.take();
    }

    /// Whether the last command that began has started a script.
    pub fn has_script(&self) -> bool {
        self.usage.get().has_script
    }

    /// Stops the running command's scripts, unless something else already has.
    pub fn stop(&self, reason: Stop) {
        self.usage.update(|usage| Usage { stop: usage.stop.or(Some(reason)), ..usage });
    }

    pub fn is_stopped(&self) -> bool {
        self.usage.get().stop.is_some()
    }

    fn refusal(&self) -> Option<&Refusal> {
        self.recording.as_ref()?.refusal.as_ref()
    }

    /// The error of a command whose scripts were stopped.
    fn stop_error(&self) -> Option<String> {
        let Limits { time, memory_bytes, effects_bytes } = self.limits;
        let room = self.recording.as_ref().map_or(effects_bytes, |recording| recording.room);
        let limit = match (self.usage.get().stop?, self.refusal()) {
            (Stop::Killed, _) => {
                return Some("ERR Script killed by user with SCRIPT KILL; it had no effect".into());
            }
            (Stop::Time, _) => format!("scripts.time_limit_ms ({})", time.as_millis()),
            (Stop::Memory, _) => format!("scripts.max_memory ({memory_bytes} bytes)"),
            (_, Some(Refusal { is_disk_full: true, reply: Reply::Error(text) })) => {
                return Some(text.to_string());
            }
            _ if room < effects_bytes => {
                "the output limit (15 MiB until every node is upgraded)".to_owned()
            }
            _ => format!("the output limit (scripts.max_effects, {effects_bytes} bytes)"),
        };
        Some(format!("ERR the script exceeded {limit} and had no effect"))
    }
}

#[cfg(not(feature = "lua"))]
#[allow(dead_code)]
mod lua {
    use super::host::{Request, Script};
    use super::{Reply, Stop};

    pub enum Event {
        Step,
        Pause,
        Call(Request),
        Exceeded(Stop),
        Done(Result<Reply, String>),
    }

    #[derive(Debug)]
    pub struct Run;
    pub type Ticket = Run;

    impl Run {
        pub fn new(_: &Script<'_>) -> Run {
            Run
        }

        pub fn resume(&mut self) -> Event {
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
