//! Runs one server turn: delivers pending messages, checks invariants and executes effects.
//!
//! Mid-turn kills and dropped or duplicated frames are injected here.

use std::time::Duration;

use bytes::Bytes;
use raftkv_base::limits;
use raftkv_base::types::{Instant, LogIndex, ServerId};
use raftkv_node::Effect;
use raftkv_proto::entry::HardState;
use raftkv_proto::message::Message;
use rand::RngExt;

use super::drive::State;
use super::network::{Host, StreamId};
use super::process::{Output, PendingInput, Process, Stage};
use super::server::MidTurnPause;
use super::{Event, World};
use crate::checkers::rules::Rules;
use crate::story::Story;

/// This many consecutive idle turns, less than a millisecond apart, count as a busy loop.
const IDLE_TURNS: u32 = 1000;

/// The duration of a turn in which a script uses up the budget.
const SCRIPT_TURN: Duration = Duration::from_millis(4);

impl World {
    /// Runs one turn of a node, or resumes a paused one.
    pub(crate) fn turn(&mut self, id: ServerId) {
        let now = self.now;
        let server = self.servers.get_mut(&id).expect("the node exists");
        if server.turn_at != Some(now) {
            return;
        }
        server.turn_at = None;
        let Some(process) = server.process.as_mut() else {
            return;
        };
        if server.paused_until > now {
            return self.wake(id, now);
        }
        let local = server.clock.local(now);
        let mut stage = process.stage.take();
        if stage.is_none() {
            process.poll(local, std::mem::take(&mut server.pending));
            if self.pauses_at(id, Stage::Polled) {
                return;
            }
        }
        if stage.is_none_or(|stage| stage == Stage::Polled) {
            let Some(read) = self.supervise(id, |it, pending| it.read_inputs(local, pending))
            else {
                return;
            };
            if let Err(error) = read {
                return self.die(id, &error);
            }
            stage = Some(Stage::Heard);
            if self.pauses_at(id, Stage::Heard) {
                return;
            }
        }
        if stage == Some(Stage::Heard) {
            let wall = self.servers[&id].clock.wall(now);
            if self.supervise(id, |process, _| process.process_inputs(local, wall)).is_none() {
                return;
            }
            self.check_decisions(id);
            if self.pauses_at(id, Stage::Decided) {
                return;
            }
        }
        self.execute_effects(id);
    }

    /// Pauses the node at this stage of its turn if a pause is due, and returns whether it did.
    fn pauses_at(&mut self, id: ServerId, stage: Stage) -> bool {
        let settings = &self.script.settings;
        let (pm, most) = (settings.stumble_pm, settings.stumble_ms.max(1));
        let server = self.servers.get_mut(&id).expect("the node exists");
        let process = server.process.as_mut().expect("the node is running during its turn");
        let is_awaited = |planned: &mut MidTurnPause| {
            planned.stage == stage && (stage != Stage::Polled || process.has_peer_data())
        };
        let planned = server.mid_turn_pause.take_if(is_awaited);
        let pause = match &planned {
            Some(planned) => planned.pause,
            None if pm == 0 || self.is_healing => return false,
            None if self.random.random_range(0..1000) >= pm => return false,
            None => Duration::from_micros(self.random.random_range(1..=most * 1000)),
        };
        process.stage = Some(stage);
        server.busy_until = self.now.after(pause);
        self.count_fault("stands-still-in-turn");
        self.trace(|| format!("n{id} stands still for {pause:?}: {stage:?}"));
        for (delay, fault) in planned.into_iter().flat_map(|planned| planned.meanwhile) {
            self.schedule(delay, Event::Inject { fault });
        }
        self.wake(id, self.now);
        true
    }

    /// Runs a step of a turn. Returns `None` if the process has ended with an injected panic. A
    /// supervisor then restarts it.
    fn supervise<T>(
        &mut self,
        id: ServerId,
        step: impl FnOnce(&mut Process, &mut Vec<PendingInput>) -> T,
    ) -> Option<T> {
        let server = self.servers.get_mut(&id).expect("the node exists");
        let process = server.process.as_mut().expect("the node is running during its turn");
        if server.has_panicking_commands {
            raftkv_base::testing::panics::arm(true);
            let result = raftkv_backup::panics::catch(|| step(process, &mut server.pending));
            raftkv_base::testing::panics::arm(false);
            let Err(caught) = result else { return result.ok() };
            assert!(caught.location.contains("testing/panics.rs"), "n{id}: {caught}");
            server.panics.add(caught.site);
            caught.similar.into_iter().for_each(|similar| server.panics.widen(similar));
            self.count_fault("panic");
            self.kill(id);
            let delay = Duration::from_millis(self.random.random_range(20..1000));
            self.schedule(delay, Event::Start { server: id });
            return None;
        }
        Some(step(process, &mut server.pending))
    }

    fn check_decisions(&mut self, id: ServerId) {
        let now = self.now;
        let server = self.servers.get_mut(&id).expect("the node exists");
        let process = server.process.as_mut().expect("the node is running during its turn");
        // These effects are not steps at which a process is killed.
        process.effects.retain(|effect| {
            match effect {
                Effect::SavePanics { panics } => server.panics = panics.saved(),
                Effect::SaveCopiedAt { index } => server.copied_at = *index,
                Effect::Stop => process.is_asked_to_stop = true,
                Effect::Log { .. } => {}
                _ => return true,
            }
            false
        });
        server.met.extend(process.met.drain(..));
        server.is_repairing = process.storage.is_repairing();
        self.checkers.omissions.extend(process.node.take_omissions());
        if let Some(role) = self.checkers.after_turn(now, id, &process.node) {
            let term = process.node.status().current_term;
            self.story.tell(now, || format!("n{id} is {}, term {term}", role.name()));
        }
        for effect in &process.effects {
            let takes_part = matches!(effect, Effect::Send { .. } | Effect::Persist { .. });
            let is_lost = process.node.has_lost_files();
            assert!(!takes_part || !is_lost, "fail-stop: n{id} takes part without its files");
            if let Effect::Send { packet } = effect {
                self.checkers.sends(id, packet);
            }
            if let Effect::RemoveLog { .. } = effect {
                self.checkers.may_find_damage.insert(id);
            }
            trace_vote(&mut self.story, now, id, effect);
        }
        let applied = process.node.last_applied();
        for client in process.answered() {
            let client = self.clients.iter().find(|other| other.stream == Some(client));
            Rules::answers(id, applied, client.map_or(LogIndex::ZERO, |client| client.floor));
        }
        process.is_busy |= !process.effects.is_empty();
        let raises = self.script.settings.upgrades > 0 && process.node.is_raising_command_set();
        for (name, times) in std::mem::take(&mut process.fault_counts) {
            *self.fault_counts.entry(name).or_default() += times;
        }
        if raises && !self.is_healing {
            self.check_hold(id);
            self.add_outdated_spare(id);
        }
    }

    fn execute_effects(&mut self, id: ServerId) {
        let World { servers, random, script, response_log, network, .. } = self;
        let server = servers.get_mut(&id).expect("the node exists");
        let process = server.process.as_mut().expect("the node is running during its turn");
        let settings = &script.settings;
        let is_calm = self.is_healing;
        let mut copies = Vec::new();
        let mut lost = 0;
        let kill_after = server.kill_after;
        let bounds = |kib: u64, usual: usize| match kib {
            _ if is_calm => usual,
            0 => usual,
            kib => kib as usize * 1024,
        };
        process.peer_output_bytes = bounds(settings.peer_output_kib, limits::PEER_OUTPUT_BYTES);
        if settings.odd_pc > 0 {
            // Within the usual budget, a client that does not read is only paused, never evicted.
            let usual = limits::scaled(limits::CLIENT_BUFFERS_BYTES);
            process.ledger.budget_bytes = bounds(settings.peer_output_kib, usual);
        }
        let kernel_bytes = bounds(settings.kernel_kib, usize::MAX);
        process.set_send_space(|stream| {
            if kernel_bytes == usize::MAX {
                return kernel_bytes;
            }
            let end = network.end_of(stream, Host::Server(id));
            kernel_bytes - end.map_or(0, |end| network.pending_bytes(stream, end)).min(kernel_bytes)
        });
        process.set_shared_space(|stream| network.shared_space(stream, 1));
        let had_failed = server.disk.with(|state| state.has_failed());
        let outputs_before = process.output_count();
        let executed = process.execute_effects(kill_after, |packet, frame| {
            let mut chance = |pm: u64| pm > 0 && random.random_range(0..1000) < pm;
            if is_calm {
                return false;
            }
            response_log.keep(packet, frame);
            if chance(settings.copy_pm) {
                let is_late = chance(settings.hours_pm);
                copies.push((packet.envelope.to, Bytes::copy_from_slice(frame), is_late));
            }
            let is_lost = chance(settings.frame_loss_pm);
            lost += u64::from(is_lost);
            is_lost
        });
        if lost > 0 {
            *self.fault_counts.entry("lost-frame").or_default() += lost;
        }
        let is_silent = !had_failed || process.output_count() == outputs_before;
        assert!(is_silent, "fail-stop: n{id} sends output after its disk failed");
        let (outputs, has_submitted) = (process.take_outputs(), process.has_submitted);
        let waiting = process.waits_writable();
        for (name, times) in std::mem::take(&mut process.fault_counts) {
            *self.fault_counts.entry(name).or_default() += times;
        }
        let was_busy = process.is_busy || process.has_worked();
        let has_applied = process.has_applied();
        for (to, frame, is_late) in copies {
            self.copy(id, to, frame, is_late);
        }
        for output in outputs {
            self.output(id, output);
        }
        for stream in waiting {
            let end = self.network.end_of(stream, Host::Server(id));
            if end.is_some_and(|end| !self.network.await_writable(stream, end)) {
                self.deliver(id, PendingInput::Writable(stream));
            }
        }
        if let Err(error) = executed {
            return self.die(id, &error);
        }
        let has_failed = |state: &mut State| state.has_failed() || state.has_crashed();
        assert!(
            !self.servers[&id].disk.with(has_failed),
            "fail-stop: n{id} keeps running after its disk failed"
        );
        if let Some(kill_after) = kill_after {
            if !has_submitted {
                self.count_fault("killed-before-write");
            }
            if has_applied && !has_submitted {
                self.count_fault("killed-behind-applying");
            }
            self.trace(|| format!("n{id} is killed in its turn, behind {kill_after} steps of it"));
            self.kill(id);
        }
        self.finish_turn(id, was_busy);
    }

    /// Schedules a duplicate of a frame, to arrive out of order.
    fn copy(&mut self, from: ServerId, to: ServerId, frame: Bytes, is_late: bool) {
        let most = match is_late {
            true => 3 * 3_600_000,
            false => self.script.settings.copy_delay_ms.max(1),
        };
        let delay = Duration::from_millis(self.random.random_range(0..most));
        let is_late = delay >= Duration::from_secs(3600);
        self.schedule(delay, Event::Copy { from, to, frame, is_late });
    }

    /// Delivers a duplicate on the current connection, but only once its sender has accepted the
    /// handshake. No message can be on a connection before that.
    pub(crate) fn copy_arrives(&mut self, from: ServerId, to: ServerId, frame: Bytes) {
        let sender = self.servers[&from].process.as_ref();
        if sender.is_none_or(|process| process.has_accepted(to)) {
            self.deliver(to, PendingInput::Copy(frame));
        }
    }

    fn output(&mut self, id: ServerId, output: Output) {
        let host = Host::Server(id);
        match output {
            Output::Dial(target) => {
                let life = self.servers[&id].life;
                let delay = self.network.draw_delay();
                self.schedule(delay, Event::Dial { from: id, target, life });
            }
            Output::Greet(stream, bytes) => self.greet(host, stream, bytes),
            Output::Send(stream, bytes) => self.send(host, stream, bytes),
            Output::Close(stream) => {
                if let Some(end) = self.network.end_of(stream, host) {
                    self.network.close(self.now, stream, end);
                }
            }
        }
    }

    fn send(&mut self, host: Host, stream: StreamId, bytes: Bytes) {
        self.hash_into_trace(self.now.0);
        self.hash_into_trace(u64::from(crc32fast::hash(&bytes)));
        if let Some(end) = self.network.end_of(stream, host) {
            self.network.send(self.now, stream, end, bytes);
        }
    }

    /// Sends a hello, which may be lost, duplicated, or delayed until after its sender has
    /// restarted.
    fn greet(&mut self, host: Host, stream: StreamId, bytes: Bytes) {
        let is_unlucky = !self.is_healing
            && self.script.settings.hello_pm > 0
            && self.random.random_range(0..1000) < self.script.settings.hello_pm;
        if !is_unlucky {
            return self.send(host, stream, bytes);
        }
        match self.random.random_range(0..3) {
            0 => self.count_fault("hello-lost"),
            1 => {
                self.count_fault("hello-twice");
                self.send(host, stream, bytes.clone());
                self.send(host, stream, bytes);
            }
            _ => {
                self.count_fault("hello-late");
                let delay = Duration::from_millis(self.random.random_range(1..8000));
                if let Some(end) = self.network.end_of(stream, host) {
                    self.network.hold_up(self.now.after(delay), stream, end);
                }
                self.send(host, stream, bytes);
            }
        }
    }

    /// Schedules the turn's disk operations and the next turn, or lets the process exit.
    fn finish_turn(&mut self, id: ServerId, was_busy: bool) {
        let now = self.now;
        let turn_us = self.random.random_range(1..=self.script.settings.turn_us.max(1));
        let server = self.servers.get_mut(&id).expect("the node exists");
        let Some(process) = server.process.as_ref() else {
            return;
        };
        let local = server.clock.local(now);
        if process.is_old_copy {
            return self.start_over(id);
        }
        if process.is_over(local) {
            return self.end(id);
        }
        let is_idle = !was_busy && now.since(server.last_turn) < Duration::from_millis(1);
        server.idle_turns = if is_idle { server.idle_turns + 1 } else { 0 };
        server.last_turn = now;
        // Input that arrived during a pause and was not read needs another poll now.
        let next = if server.pending.is_empty() { process.deadline(local) } else { local };
        let spins = server.idle_turns >= IDLE_TURNS;
        assert!(!spins, "bounded: n{id} spins: {next:?} {:?}", process.node.status());
        // Preparing a slice of memory takes about as long as a slice of a script.
        let prepares = process.node.machine().store().work().copy_memory.is_missing();
        let script =
            if process.node.runs_script() || prepares { SCRIPT_TURN } else { Duration::ZERO };
        server.busy_until =
            now.after(Duration::from_micros(turn_us) + script + server.disk.take_blocked());
        let next = server.clock.world(next);
        self.schedule_disk(id);
        self.wake(id, next);
    }
}

/// Traces a vote twice: when it is granted, and when it is durable and sent.
fn trace_vote(story: &mut Story, now: Instant, id: ServerId, effect: &Effect) {
    match effect {
        Effect::Persist { write, .. } => {
            let Some(HardState { current_term, voted_for }) = write.hard_state else { return };
            if let Some(to) = voted_for.filter(|to| *to != id) {
                story.tell(now, || {
                    format!("n{id} votes for n{to}, term {current_term} (waiting for disk)")
                });
            }
        }
        Effect::Send { packet } => {
            if let Message::Vote(vote) = &packet.message
                && vote.granted
                && !vote.pre_vote
            {
                let (to, term) = (packet.envelope.to, vote.term);
                story.tell(now, || format!("n{id} votes for n{to}, term {term}"));
            }
        }
        _ => {}
    }
}
