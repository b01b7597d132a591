//! `SCRIPT KILL` stops the script on this node or, if there is none, the one on the leader.

use std::collections::BTreeMap;

use super::Frontend;
use crate::kv::error::CommandError;
use crate::kv::script::Halt;
use crate::node::backend::Backend;
use crate::node::clients::Clients;
use crate::node::clients::Origin;
use crate::node::effect::Effect;
use crate::node::notes;
use crate::proto::reply::Reply;
use crate::types::{Instant, ServerId};

/// The commands that wait for the leader's answer, by the number of their note.
#[derive(Debug, Default)]
pub struct Kills {
    asked: BTreeMap<u64, (Origin, Instant)>,
}

impl Kills {
    pub fn deadline(&self) -> Instant {
        self.asked.values().next().map_or(Instant::NEVER, |(_, until)| *until)
    }

    pub fn time_out(&mut self, backend: &mut Backend, now: Instant, effects: &mut Vec<Effect>) {
        while let Some(first) = self.asked.first_entry().filter(|first| first.get().1 <= now) {
            let text =
                "INDOUBT the leader did not answer; its script may or may not have been killed";
            backend.clients.answer(first.remove().0, Reply::Error(text.into()), effects);
        }
    }
}

fn reply(has_killed: bool) -> Reply {
    if has_killed { Reply::OK } else { CommandError::NotBusy.reply() }
}

impl Frontend {
    /// Whether a script on this node has started and not ended.
    pub fn runs_script(&self, backend: &Backend) -> bool {
        backend.replica.is_running_script()
            || self.has_long_read() && backend.replica.store().scripts.has_script()
    }

    fn kill_own_script(&self, backend: &Backend) -> bool {
        let runs_script = self.runs_script(backend);
        if runs_script {
            backend.replica.store().scripts.stop(Halt::Killed);
        }
        runs_script
    }

    pub(super) fn handle_script_kill(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        origin: Origin,
        effects: &mut Vec<Effect>,
    ) {
        let has_killed = self.kill_own_script(backend);
        // A leader of an earlier release would not answer.
        let asked = backend.replica.raft().leader().filter(|id| *id != backend.replica.id());
        match asked.filter(|_| {
            !has_killed && (self.busy.holds_writes() || backend.replica.has_fourth_set())
        }) {
            None => backend.clients.answer(origin, reply(has_killed), effects),
            Some(leader) => {
                // Unique across restarts too, so that a late answer matches no other command.
                let last = self.kills.asked.keys().next_back().map_or(0, |last| last + 1);
                let number = last.max(backend.replica.estimate(now).0 << 16);
                let until = now.after(backend.config.client.request_timeout);
                self.kills.asked.insert(number, (origin, until));
                notes::send(backend, leader, &[b"kill", &number.to_le_bytes()], effects);
            }
        }
    }

    pub fn kill_requested(
        &mut self,
        backend: &Backend,
        from: ServerId,
        number: &[u8],
        effects: &mut Vec<Effect>,
    ) {
        let has_killed = self.kill_own_script(backend);
        notes::send(backend, from, &[b"killed", number, &[u8::from(has_killed)]], effects);
    }

    pub fn kill_answered(
        &mut self,
        clients: &mut Clients,
        number: &[u8],
        has_killed: bool,
        effects: &mut Vec<Effect>,
    ) {
        let number = number.try_into().map_or(0, u64::from_le_bytes);
        if let Some((origin, _)) = self.kills.asked.remove(&number) {
            clients.answer(origin, reply(has_killed), effects);
        }
    }
}
