//! Decides which commands must wait for a read barrier before they are routed.
//!
//! A permitted data command usually needs none, because the log or its read index orders it anyway.
//! A command waits if this node would decide it on its local state, and an acknowledged change
//! could alter that decision: a refusal for permissions, memory or the command set, a change of
//! users, members or the stored keyspace events, the start or end of a subscription, and `WATCH`.
//! `waiting/barrier.rs` explains the mechanism.

use raftkv_base::testing::bugs::{Mutation, is_on};
use raftkv_base::types::LogIndex;
use raftkv_commands::server::config::sets_keyspace_events;
use raftkv_commands::server::connection::ReadMode;
use raftkv_commands::server::watches;
use raftkv_commands::{Channels, CommandArgs, Flags, Spec, TABLE, Trait};
use raftkv_proto::batch::changes_users;
use raftkv_proto::message::GrowthRefusal;
use raftkv_replica::Replica;

use super::{Admission, Refusal, Verdict, Wait};
use crate::clients::{Barrier, Login};
use crate::frontend::access;
use crate::frontend::waiting::barrier::Reason;
use crate::replies::{loading, not_done};

impl Admission<'_> {
    /// The verdict on a command that needs a current state, unless this node has one.
    #[inline(never)]
    pub(super) fn await_barrier(
        self,
        call: CommandArgs<'_>,
        is_permitted: bool,
        shortage: Option<GrowthRefusal>,
    ) -> Option<Verdict> {
        let Admission { backend, client, .. } = self;
        let refuse = |reply| Some(Verdict::Refuse(Refusal::Error(reply)));
        if self.condition.is_halted
            && needs_current_state(call)
            && let Some(why) = backend.halt()
        {
            return refuse(why.reply());
        }
        let reason = self.find_reason(call, is_permitted, shortage)?;
        let barrier = client.barrier.map(|(barrier, _)| barrier);
        let percent = backend.loading_percent();
        // A subscription waits for the replay instead. Libraries would not repeat a refused one.
        if matches!(reason, Reason::Safety | Reason::Watch)
            && backend.is_replay_long()
            && let Some(percent) = percent.or(backend.replay_percent())
        {
            return refuse(loading(percent));
        }
        match (reason, percent, barrier) {
            (Reason::Safety, Some(percent), _) => refuse(loading(percent)),
            (Reason::Safety, _, Some(Barrier::Failed)) => {
                refuse(not_done(backend.decision_timeout()))
            }
            (Reason::Safety, ..) => Some(Verdict::Wait(Wait::Barrier(reason))),
            (_, Some(_), _) | (_, _, Some(Barrier::Abandoned | Barrier::Failed)) => None,
            _ => (!reason.is_waived(self.data, backend))
                .then_some(Verdict::Wait(Wait::Barrier(reason))),
        }
    }

    fn find_reason(
        self,
        call @ (command, args): CommandArgs<'_>,
        is_permitted: bool,
        shortage: Option<GrowthRefusal>,
    ) -> Option<Reason> {
        let Admission { backend, id, client, .. } = self;
        let has_passed = matches!(client.barrier, Some((Barrier::Passed(_), _)));
        let changes_cluster =
            command.has(Trait::ChangesMembership) && !leads_with_current_users(&backend.replica);
        let lacks_memory = || {
            shortage == Some(GrowthRefusal::Memory)
                && !is_on(Mutation::OomIgnoresPipeline)
                && (TABLE.grows(command, args)
                    || command.has(Trait::RunsTransaction) && client.block.grows())
        };
        if !is_permitted || access::is_failing_login(backend, id, call) {
            // HTTP requests log in one by one. If that login was rejected, an earlier request's barrier
            // has not checked it again, so it needs its own.
            (!has_passed || client.login == Login::Rejected && client.is_unconfirmed())
                .then_some(Reason::Refusal)
        } else if client.is_unconfirmed() && command.is_user_change(args) {
            Some(Reason::Safety)
        } else if !has_passed && sets_keyspace_events(command, args) {
            Some(Reason::Freshness)
        } else if command.flags.contains(Flags::ADMIN) && client.is_unconfirmed()
            || changes_cluster && !has_passed
        {
            // These commands are not logged, so this is the only check of their permissions.
            Some(Reason::Refusal)
        } else if command.has(Trait::Unsubscribes) {
            // The connection's own earlier writes may publish messages.
            let waits =
                backend.subscriptions.is_subscriber(id) && (!has_passed || client.writing > 0);
            let runs_during_scripts = command.flags.contains(Flags::ALLOW_BUSY);
            waits.then_some(if runs_during_scripts { Reason::Delivery } else { Reason::Freshness })
        } else if starts_listening(call) && client.writing > 0 {
            // It must not receive the messages of the connection's own earlier writes.
            Some(Reason::Freshness)
        } else if has_passed {
            // The connection's own earlier writes may free memory.
            (client.writing > 0 && lacks_memory()).then_some(Reason::Refusal)
        } else if command.is_user_change(args) || backend.replica.not_yet(command, args).is_some() {
            Some(Reason::Safety)
        } else if lacks_memory() {
            Some(Reason::Refusal)
        } else if is_watch(command) {
            // A proxy repeats a watch with the revisions at which it started.
            (client.block.queued().is_none() && client.block.carried.is_none())
                .then_some(Reason::Watch)
        } else if starts_listening(call) {
            (!is_on(Mutation::SubscribesAtOnce)).then_some(Reason::Freshness)
        } else if command.name == "kwatch" {
            // A revision that a current node has not reached is from another cluster.
            let from = watches::parse(args).ok().and_then(|watch| watch.from);
            (from > Some(backend.replica.outline().committed_revision()))
                .then_some(Reason::Freshness)
        } else if command.has(Trait::ShowsKeys) {
            (client.settings.read_mode != ReadMode::Stale).then_some(Reason::Safety)
        } else if command.has(Trait::Resumes) {
            // A replaying node serves stale reads, but a listener cannot resume before its cursor.
            let reads_stale =
                client.settings.read_mode == ReadMode::Stale && !backend.subscriptions.has(id);
            (!reads_stale || !backend.is_replay_long()).then_some(Reason::Freshness)
        } else {
            command.has(Trait::ShowsUsers).then_some(Reason::Freshness)
        }
    }
}

/// Whether this node leads and has applied every change of users in its log. If it has been deposed
/// without knowing, it cannot commit a membership change either.
fn leads_with_current_users(replica: &Replica) -> bool {
    let log = replica.raft().log();
    let mut unapplied = (replica.last_applied().0 + 1..=log.last_index().0).map(LogIndex);
    replica.raft().is_leader()
        && unapplied.all(|index| log.entry(index).is_some_and(|entry| !changes_users(entry)))
}

/// Whether a halted node refuses the command. Its users may be out of date for a long time, so it
/// does not change the membership or serve the log either.
fn needs_current_state((command, args): CommandArgs<'_>) -> bool {
    command.is_data()
        || command.has(Trait::ShowsKeys)
        || subscribes(command)
        || command.is_user_change(args)
        || command.has(Trait::ChangesMembership)
        || command.name == "raft|log"
}

pub(crate) fn is_watch(command: &Spec) -> bool {
    command.name == "watch"
}

/// Whether it asks for the messages or changes from now on.
fn starts_listening((command, args): CommandArgs<'_>) -> bool {
    subscribes(command)
        || command.name == "kwatch" && watches::parse(args).is_ok_and(|watch| watch.from.is_none())
}

fn subscribes(command: &Spec) -> bool {
    use Channels::{Subscribe, SubscribePattern, SubscribeShard};
    matches!(command.channels, Some(Subscribe | SubscribePattern | SubscribeShard))
}
