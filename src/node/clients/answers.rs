//! Opens a reply slot for each command, and fills it.

use std::borrow::Cow;

use raftkv_base::limits;
use raftkv_base::limits::scaled;
use raftkv_base::types::{ClientId, LogIndex};
use raftkv_commands::resend::invites_resend;
use raftkv_commands::{CommandArgs, Spec, Trait};
use raftkv_proto::proxy::{EXECUTED, Note};
use raftkv_proto::reply::{Protocol, Reply};

use super::super::effect::Effect;
use super::super::replies::SILENCE;
use super::outbox::Slot;
use super::state::Barrier;
use super::{Clients, Origin, retries};

impl Clients {
    /// Reserves the next slot in a client's reply order, and records the command if it is valid.
    /// Also returns the read index of the barrier that the command has passed, if any.
    #[inline(always)]
    pub(crate) fn open_slot(
        &mut self,
        id: ClientId,
        call: Option<CommandArgs<'_>>,
    ) -> (Origin, Option<LogIndex>) {
        let command = call.map(|(command, _)| command);
        if let Some(command) = command {
            self.stats.of(command).calls += 1;
        }
        let client = self.find(id).expect("only a connected client's commands are routed");
        let mut passed = None;
        if let Some((barrier, count)) = client.barrier {
            client.barrier = (count > 1).then(|| (barrier, count - 1));
            passed = if let Barrier::Passed(index) = barrier { Some(index) } else { None };
        }
        if let Some(call) = call {
            client.profile.last_command = call.0.name;
            client.block.note_keys(call);
        }
        let slot = client.outbox.next_slot();
        let is_silent = client.is_silent | std::mem::take(&mut client.skips_next);
        let protocol = client.protocol;
        let command = Slot::Command {
            protocol,
            reply: None,
            is_silent,
            is_listing: false,
            is_write: false,
            held_bytes: 0,
            command,
        };
        client.outbox.slots.push_back(command);
        let origin = Origin { client: id, slot, scope: client.scope() };
        if let Some(call) = call.filter(|(command, args)| command.is_audited(*args)) {
            self.audit(origin, call);
        }
        (origin, passed)
    }

    /// Whether the client still waits for this reply. If not, the read need not be evaluated.
    pub(crate) fn awaits(&self, origin: Origin) -> bool {
        self.get(origin.client).is_some_and(|client| !client.outbox.is_cut_off)
    }

    /// Answers a command, unless its client is gone, and releases the replies that are now in
    /// order.
    ///
    /// A client that exceeds its output limit is closed here: one packet of short reads can ask for
    /// more memory than exists, and the driver only sees replies after all have been built.
    pub(crate) fn answer(&mut self, origin: Origin, mut reply: Reply, effects: &mut Vec<Effect>) {
        if origin.scope.is_chained && self.takes_back(origin, &reply, effects) {
            return;
        }
        let (turn, now) = (self.turn, self.now);
        if let Reply::Error(error) = &mut reply {
            self.finish_error(origin, error);
        }
        self.audit.answered(origin, &reply);
        let guarded = self.get(origin.client).and_then(|client| client.guarded_exec);
        if guarded.is_some_and(|exec| exec.slot == origin.slot) {
            self.settle_guard(origin.client, &mut reply);
        }
        let bytes = reply.held_bytes();
        let has_exemption =
            bytes > scaled(limits::LARGE_REPLY_BYTES) && self.exempt_reply(origin, bytes);
        let Some(client) = self.find(origin.client) else {
            return self.forget_write_of_departed(origin, &reply);
        };
        // This holds for a client that was cut off too: its waiter stays until the attempt ends.
        if client.is_attempt(origin) {
            return self.attempts.push((origin.client, reply));
        }
        if client.outbox.is_cut_off {
            return;
        }
        if client.outbox.left_in != turn {
            (client.outbox.left_in, client.outbox.left_bytes) = (turn, 0);
            client.burst.waiting_since = now;
        }
        if client.outbox.held_bytes + client.outbox.left_bytes > scaled(limits::CLIENT_OUTPUT_BYTES)
        {
            self.cut_off(origin.client, effects);
            return;
        }
        let is_next = origin.slot == client.outbox.first_slot;
        let Some(Slot::Command {
            protocol,
            reply: answer @ None,
            is_silent,
            is_listing,
            is_write,
            held_bytes,
            ..
        }) = client.outbox.slot(origin)
        else {
            panic!("exactly-once: a command has one reply");
        };
        let is_unexecuted = *is_write && retries::retried_message(&reply).is_some();
        let (protocol, has_listed) = (*protocol, *is_listing);
        let bytes = if *is_silent || has_exemption { 0 } else { bytes };
        if *is_silent {
            reply = SILENCE;
        }
        if is_next {
            client.outbox.slots.pop_front();
            client.outbox.note_left(bytes);
            effects.push(Effect::Reply { client: origin.client, protocol, reply });
            client.outbox.release(origin.client, effects);
        } else {
            (*answer, *held_bytes) = (Some(reply), bytes);
            client.outbox.held_bytes += bytes;
        }
        client.profile.commands += 1;
        client.close_if_done(origin.client, effects);
        if has_listed {
            self.read_done(origin.client);
        }
        if is_unexecuted {
            self.forget_write(origin);
        }
    }

    /// Answers a read that has run. A script can return any error, so a proxy gets a note with it.
    #[inline(always)]
    pub(crate) fn answer_read(
        &mut self,
        origin: Origin,
        command: &Spec,
        mut reply: Reply,
        effects: &mut Vec<Effect>,
    ) {
        if let Reply::Error(error) = &mut reply
            && command.has(Trait::RunsScript)
            && self.is_proxied(origin.client)
        {
            self.finish_error(origin, error);
            let mut bytes = Note::ScriptError.encode();
            reply.encode(Protocol::Resp2, &mut bytes);
            reply = Reply::Encoded(bytes.into());
        }
        self.answer(origin, reply, effects);
    }

    /// Counts an error, and gives it the configured prefix.
    #[cold]
    pub(super) fn finish_error(&mut self, origin: Origin, error: &mut Cow<'static, str>) {
        if self.get(origin.client).is_some_and(|client| client.is_attempt(origin)) {
            return;
        }
        let slot = self.find(origin.client).and_then(|client| client.outbox.slot(origin));
        let command = if let Some(Slot::Command { command, .. }) = slot { *command } else { None };
        let text = error.strip_prefix(EXECUTED).unwrap_or(error);
        self.stats.count_error(command, text);
        self.note_refusal(origin.client, command, text);
        if let Some(open) = self.find(origin.client).and_then(|it| it.block.transaction.as_mut()) {
            open.invites_resend |= invites_resend(error.as_bytes());
        }
        if let Some(loading) = self.as_loading(origin.client, command, error) {
            *error = loading.into();
        }
    }

    /// One of the client's held reads was answered.
    pub(crate) fn read_done(&mut self, id: ClientId) {
        if let Some(client) = self.find(id) {
            client.reading = client.reading.checked_sub(1).expect("each held read was counted");
            self.schedule_if_free(id);
        }
    }

    /// Answers a command that leaves its batch without having been applied here.
    pub(crate) fn fail_batched(&mut self, origin: Origin, reply: Reply, effects: &mut Vec<Effect>) {
        self.leave_batch(origin.client, None);
        self.answer(origin, reply, effects);
    }

    /// One of the client's commands has left its batch, and was `applied` in this entry if at all.
    pub(crate) fn leave_batch(&mut self, id: ClientId, applied: Option<LogIndex>) {
        if let Some(client) = self.find(id) {
            client.writing = client.writing.checked_sub(1).expect("each batched command counted");
            client.last_write = applied.unwrap_or(client.last_write);
            if client.writing == 0 {
                client.scripts.clear();
                self.schedule_if_free(id);
            }
        }
    }
}
