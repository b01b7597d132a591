//! Lets the simulator check that trials see the right state.
//!
//! Just before a committed command is applied, the simulator runs its scripts again under a
//! savepoint, and compares their effects with those that the leader logged. A difference means that
//! the leader's trial ran on another state than the log produces.

use bytes::Bytes;
use raftkv_base::types::Revision;
use raftkv_commands::error::OUT_OF_MEMORY;
use raftkv_commands::logged::Logged;
use raftkv_proto::batch::BatchCommand;
use raftkv_proto::reply::Reply;

use crate::engine::work::Until;
use crate::machine::StateMachine;
pub(crate) use crate::script::outcome::Effects;
use crate::script::outcome::refreshes;
use crate::state::scripts::{Outcomes, Recording, Refusal, ScriptSettings};

impl StateMachine {
    /// The logged effects of the scripts in `command`, which must be the next to be executed.
    pub fn logged_effects(&self, command: BatchCommand<'_>) -> Vec<Effects> {
        Effects::all_of(self.logged_outcomes(command))
    }

    fn logged_outcomes(&self, command: BatchCommand<'_>) -> Bytes {
        match Logged::decode(command) {
            Logged::Resolved { outcomes, .. } => Bytes::copy_from_slice(outcomes),
            _ => self.store.scripts.outcomes.clone(),
        }
    }

    /// Runs the scripts in `command`, which the log has as `logged`, and rolls them back. Returns
    /// their effects, or the error of a script that exceeded a limit. `lacks_memory` means that a
    /// memory limit refuses its writes.
    pub fn rerun(
        &mut self,
        mut command: BatchCommand<'_>,
        logged: BatchCommand<'_>,
        settings: &ScriptSettings,
        lacks_memory: bool,
    ) -> Result<Vec<Effects>, String> {
        // Marking a script as used takes a revision, and the leader's own hint decides whether to.
        let mut cache_hints: Vec<_> = refreshes(self.logged_outcomes(logged))
            .map(|is_marked| Revision(if is_marked { u64::MAX } else { 0 }))
            .collect();
        cache_hints.reverse();
        if let Logged::Resolved { inner, .. } = Logged::decode(command) {
            command = inner;
        }
        let refusal = Refusal { is_disk_full: false, reply: Reply::Error(OUT_OF_MEMORY.into()) };
        let saved = self.store.scripts.clone();
        self.store.scripts.recording = Some(Recording {
            outcomes: Outcomes::default(),
            budget_bytes: settings.limits.effects_bytes,
            refusal: lacks_memory.then_some(refusal),
            forced_error: None,
            unlogged_reply_bytes: 0,
            unlogged_reply: None,
            cache_hints,
        });
        self.store.scripts.begin_command(settings);
        self.store.open_savepoint();
        self.execute(command);
        self.store.roll_back(Until::UNLIMITED);
        let scripts = std::mem::replace(&mut self.store.scripts, saved);
        if let Some(error) = scripts.stop_error() {
            return Err(error);
        }
        let encoded = scripts.recording.expect("set above").outcomes.take(usize::MAX);
        Ok(Effects::all_of(encoded.into()))
    }
}
