//! What running scripts need besides the replicated state: limits, usage and recorded outcomes.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes};
use raftkv_base::limits;
use raftkv_base::types::Revision;
use raftkv_commands::Scope;
use raftkv_proto::reply::Reply;

use super::admin_calls::AdminCall;
use super::reads::Reads;
use super::script_times::ScriptTimes;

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

/// A node's settings for scripts. The node owns them and lends them to each command, so that they
/// are not part of the state that a snapshot replaces.
#[derive(Debug, Clone, Copy)]
pub struct ScriptSettings {
    pub limits: Limits,
    pub timer: Timer,
    /// Whether a client of this node is in `MONITOR`.
    pub is_monitored: bool,
}

/// What a script has done that the node which ran it reports.
#[derive(Debug, Clone)]
pub enum Activity {
    /// A call, for `MONITOR`: its database, and the number and the encoding of its arguments.
    Call(u8, u32, Vec<u8>),
    /// A call that the user may not make, for `ACL LOG`.
    Denied { user: Arc<str>, reason: &'static str, object: String },
}

/// A script's call that only the node can answer, such as `INFO`. The script pauses meanwhile.
#[derive(Debug, Clone)]
pub enum Question {
    /// The number and the encoding of its arguments, and the script's scope.
    Asked(u32, Vec<u8>, Scope),
    Answered(Reply),
}

impl Default for ScriptSettings {
    fn default() -> ScriptSettings {
        ScriptSettings {
            limits: Limits {
                time: limits::SCRIPT_TIME,
                memory_bytes: limits::SCRIPT_MEMORY_BYTES,
                effects_bytes: limits::SCRIPT_EFFECTS_BYTES,
            },
            timer: Timer::Steps(Duration::from_micros(1)),
            is_monitored: false,
        }
    }
}

/// Why the running command's scripts must have no effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Halt {
    Time,
    /// A library's top level has run for too long.
    LoadTime,
    Memory,
    Effects,
    DiskFull,
    Killed,
}

/// What the scripts of the running command have used.
#[derive(Debug, Default, Clone, Copy)]
pub struct Usage {
    pub(crate) has_script: bool,
    pub time: Duration,
    pub(crate) stop: Option<Halt>,
}

/// Growth that the leader refuses at present, with the error for it.
#[derive(Debug, Clone)]
pub struct Refusal {
    pub is_disk_full: bool,
    pub reply: Reply,
}

/// The state of a trial run that scripts add their outcomes to.
#[derive(Debug, Clone)]
pub(crate) struct Recording {
    pub(crate) outcomes: Outcomes,
    /// The limit on `outcomes`.
    pub(crate) budget_bytes: usize,
    pub(crate) refusal: Option<Refusal>,
    /// The error that the next script gets without running.
    pub(crate) forced_error: Option<String>,
    /// A reply of fewer bytes goes to `unlogged_reply` instead of `outcomes`.
    pub(crate) unlogged_reply_bytes: usize,
    pub(crate) unlogged_reply: Option<Bytes>,
    /// For the simulator: the value of [`Environment::last_cached`] for each script, last first.
    pub(crate) cache_hints: Vec<Revision>,
}

/// What the outcomes of one command have done on a state in which their scripts did not run.
#[derive(Debug, Default, Clone)]
pub(crate) struct Unchecked {
    pub(crate) scripts: usize,
    /// The code, the encoded arguments and the reply of each of their writes.
    pub(crate) writes: Vec<(u16, Bytes, Reply)>,
}

/// What the scripts of the running command need besides the replicated state.
#[derive(Debug, Clone, Default)]
pub struct Environment {
    /// Only [`Environment::begin_command`] sets this, for the duration of one command.
    settings: Cell<ScriptSettings>,
    pub usage: Cell<Usage>,
    pub(crate) recording: Option<Recording>,
    /// The outcomes that are still to be replayed.
    pub(crate) outcomes: Bytes,
    /// The size of the outcomes that were logged in parts before the running entry.
    pub(crate) staged_bytes: usize,
    /// The digest of the state before the running entry, and before its parts if it has any.
    pub(crate) base: u64,
    /// If this is set, an outcome applies to any state. Only `kv/salvage.rs` sets it.
    pub(crate) unchecked: Option<Unchecked>,
    /// When `EVAL` last added a script to the cache. Only a hint, so it is not replicated.
    pub(crate) last_cached: Revision,
    /// That of the scripts which have ended in this turn.
    pub activity: RefCell<Vec<Activity>>,
    /// What the scripts of the last command have read, if its client tracks its reads.
    pub reads: RefCell<Reads>,
    pub question: RefCell<Option<Question>>,
    pub times: RefCell<ScriptTimes>,
    /// Those of the running entry that the gateway has not taken yet.
    pub admin_calls: RefCell<Vec<AdminCall>>,
}

impl Environment {
    /// Starts an entry with the outcomes that were logged before it in parts.
    pub(crate) fn begin_entry(&mut self, base: u64, outcomes: Bytes) {
        (self.base, self.staged_bytes, self.outcomes) = (base, outcomes.len(), outcomes);
        self.admin_calls.get_mut().clear();
        self.forget_reads();
    }

    /// Starts the budget that the scripts of a command or transaction share.
    #[inline]
    pub fn begin_command(&self, settings: &ScriptSettings) {
        self.settings.set(*settings);
        self.usage.take();
        self.forget_reads();
    }

    #[inline]
    fn forget_reads(&self) {
        if !self.reads.borrow().is_empty() {
            self.reads.take();
        }
    }

    /// Takes the node's reply to the last question, once there is one.
    pub(crate) fn take_answer(&self) -> Option<Reply> {
        match self.question.borrow_mut().take_if(|it| matches!(it, Question::Answered(_)))? {
            Question::Answered(reply) => Some(reply),
            Question::Asked(..) => None,
        }
    }

    pub(crate) fn limits(&self) -> Limits {
        self.settings.get().limits
    }

    pub(crate) fn timer(&self) -> Timer {
        self.settings.get().timer
    }

    pub(crate) fn is_monitored(&self) -> bool {
        self.settings.get().is_monitored
    }

    /// Whether the last command that began has started a script.
    pub fn has_script(&self) -> bool {
        self.usage.get().has_script
    }

    /// Stops the running command's scripts, unless something else already has.
    pub fn stop(&self, reason: Halt) {
        self.usage.update(|usage| Usage { stop: usage.stop.or(Some(reason)), ..usage });
    }

    pub fn is_stopped(&self) -> bool {
        self.usage.get().stop.is_some()
    }

    pub(crate) fn refusal(&self) -> Option<&Refusal> {
        self.recording.as_ref()?.refusal.as_ref()
    }

    /// The error of a command whose scripts were stopped.
    #[inline]
    pub(crate) fn stop_error(&self) -> Option<String> {
        self.usage.get().stop.map(|reason| self.error_for(reason))
    }

    fn error_for(&self, reason: Halt) -> String {
        let Limits { time, memory_bytes, effects_bytes } = self.limits();
        let budget_bytes =
            self.recording.as_ref().map_or(effects_bytes, |recording| recording.budget_bytes);
        let limit = match (reason, self.refusal()) {
            (Halt::Killed, _) => {
                return "ERR Script killed by user with SCRIPT KILL; it had no effect".into();
            }
            (Halt::LoadTime, _) => {
                return "ERR Error registering functions: FUNCTION LOAD timeout".into();
            }
            (Halt::Time, _) => format!("scripts.time_limit_ms ({})", time.as_millis()),
            (Halt::Memory, _) => format!("scripts.max_memory ({memory_bytes} bytes)"),
            (_, Some(Refusal { is_disk_full: true, reply: Reply::Error(text) })) => {
                return text.to_string();
            }
            _ if budget_bytes < effects_bytes => {
                "the output limit (15 MiB until every node is upgraded)".to_owned()
            }
            _ => format!("the output limit (scripts.max_effects, {effects_bytes} bytes)"),
        };
        format!("ERR the script exceeded {limit} and had no effect")
    }
}

/// Bytes are copied into the last chunk of [`Outcomes`] while that stays within this size.
const JOINED_BYTES: usize = 4096;

/// Encoded outcomes. They stay in chunks, because one copy of a large one would block the loop.
#[derive(Debug, Default, Clone)]
pub struct Outcomes {
    chunks: VecDeque<Bytes>,
    /// The size of `chunks`.
    bytes: usize,
    /// The bytes that follow them. Most outcomes are only here.
    tail: Vec<u8>,
}

impl Outcomes {
    pub fn len(&self) -> usize {
        self.bytes + self.tail.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The buffer to which a few bytes can be appended. It has space for `later_bytes` more, unless
    /// those are many.
    pub(crate) fn tail(&mut self, later_bytes: usize) -> &mut Vec<u8> {
        self.tail.reserve(64 + if later_bytes < JOINED_BYTES { later_bytes } else { 0 });
        &mut self.tail
    }

    pub(crate) fn push(&mut self, chunk: impl AsRef<[u8]> + Into<Bytes>) {
        if self.tail.len() + chunk.as_ref().len() <= JOINED_BYTES {
            return self.tail.extend_from_slice(chunk.as_ref());
        }
        self.close_tail();
        self.push_chunk(chunk.into());
    }

    fn close_tail(&mut self) {
        let tail = std::mem::take(&mut self.tail);
        self.push_chunk(tail.into());
    }

    fn push_chunk(&mut self, chunk: Bytes) {
        self.bytes += chunk.len();
        self.chunks.extend(Some(chunk).filter(|chunk| !chunk.is_empty()));
    }

    /// Removes the first `count` bytes, or all if there are fewer.
    pub(crate) fn take(&mut self, count: usize) -> Vec<u8> {
        if self.bytes == 0 && count >= self.tail.len() {
            return std::mem::take(&mut self.tail);
        }
        let mut out = Vec::new();
        self.drain_into(count, &mut out);
        out
    }

    /// Like [`Outcomes::take`], but appends them to `out`.
    pub fn drain_into(&mut self, count: usize, out: &mut Vec<u8>) {
        self.close_tail();
        let left = self.bytes.saturating_sub(count);
        out.reserve(self.bytes - left);
        while self.bytes > left {
            let chunk = self.chunks.front_mut().expect("bytes counts the chunks");
            let taken = chunk.len().min(self.bytes - left);
            out.extend_from_slice(&chunk[..taken]);
            chunk.advance(taken);
            self.bytes -= taken;
            if chunk.is_empty() {
                self.chunks.pop_front();
            }
        }
    }
}
