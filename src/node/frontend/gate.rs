//! Decides which commands must wait for a read barrier before they are routed.
//!
//! A permitted data command usually needs none, because the log or its read index orders it anyway.
//! A command waits if this node would decide it on its local state, and an acknowledged change
//! could alter that decision: a refusal for permissions, memory or the command set, a change of
//! users, members or the stored keyspace events, the start or end of a subscription, and `WATCH`.
//! `waiting/barrier.rs` explains the mechanism.

use super::access;
use super::data::DataPath;
use super::waiting::barrier::Reason;
use crate::kv::commands::server::config::sets_keyspace_events;
use crate::kv::commands::server::watches;
use crate::kv::dispatch::{Channels, CommandArgs, Flags, ReadMode, Spec, Trait};
use crate::kv::table::TABLE;
use crate::limits::Sizes;
use crate::node::backend::Backend;
use crate::node::clients::{Barrier, Client, Login};
use crate::node::replica::Replica;
use crate::node::replies::{loading, not_done};
use crate::proto::batch::changes_users;
use crate::proto::message::GrowthRefusal;
use crate::proto::reply::Reply;
use crate::testing::bugs::{Mutation, is_on};
use crate::types::{ClientId, LogIndex};

/// What to do with a command.
pub enum Gate {
    /// Route it. `is_permitted` means that it has passed the permission check.
    Open {
        is_permitted: bool,
    },
    Wait(Reason),
    Refuse(Reply),
}

/// Decides whether a command must wait for a barrier.
#[inline]
pub fn gate(data: &DataPath, backend: &Backend, id: ClientId, call: CommandArgs<'_>) -> Gate {
    let Some(client) = backend.clients.get(id).filter(|client| !client.closing) else {
        return Gate::Open { is_permitted: false };
    };
    if backend.is_halted()
        && needs_current_state(call)
        && let Some(why) = backend.halt()
    {
        return Gate::Refuse(why.reply());
    }
    let is_permitted =
        access::is_unchecked(backend, id) || access::check(backend, client, call).is_ok();
    let is_usual = is_permitted
        && call.0.is_data()
        && backend.replica.accepts_every_command()
        && backend.growth_refusal().is_none();
    match is_usual {
        true => Gate::Open { is_permitted },
        false => gate_unusual(data, backend, (id, client), call, is_permitted),
    }
}

#[inline(never)]
fn gate_unusual(
    data: &DataPath,
    backend: &Backend,
    (id, client): (ClientId, &Client),
    call @ (command, args): CommandArgs<'_>,
    is_permitted: bool,
) -> Gate {
    let barrier = client.barrier.map(|(barrier, _)| barrier);
    let has_passed = matches!(barrier, Some(Barrier::Passed(_)));
    let is_exec = command.has(Trait::RunsTransaction);
    let changes_cluster =
        command.has(Trait::ChangesMembership) && !leads_with_current_users(&backend.replica);
    let has_cluster_view = backend.has_cluster_view(id);
    let lacks_memory = || {
        backend.growth_refusal_of(client, call) == Some(GrowthRefusal::Memory)
            && !is_on(Mutation::OomIgnoresPipeline)
            && (TABLE.grows(command, args) || is_exec && client.block.grows())
    };
    let reason = if !is_permitted || access::is_failing_login(backend, id, call) {
        // HTTP requests log in one by one. If that login was rejected, an earlier request's barrier
        // has not checked it again, so it needs its own.
        (!has_passed || client.login == Login::Rejected && client.is_unconfirmed())
            .then_some(Reason::Refusal)
    } else if client.is_unconfirmed() && command.is_user_change(args) {
        Some(Reason::Safety)
    } else if !has_passed && has_cluster_view && sets_keyspace_events(command, args) {
        Some(Reason::Freshness)
    } else if command.flags.contains(Flags::ADMIN) && client.is_unconfirmed()
        || changes_cluster && !has_passed
    {
        // These commands are not logged, so this is the only check of their permissions.
        Some(Reason::Refusal)
    } else if command.has(Trait::Unsubscribes) {
        // The connection's own earlier writes may publish messages.
        let waits = backend.subscriptions.is_subscriber(id) && (!has_passed || client.writing > 0);
        let runs_during_scripts = command.flags.contains(Flags::ALLOW_BUSY);
        waits.then_some(if runs_during_scripts { Reason::Delivery } else { Reason::Freshness })
    } else if has_passed {
        // The connection's own earlier writes may free memory.
        (client.writing > 0 && lacks_memory()).then_some(Reason::Refusal)
    } else if command.is_user_change(args) || backend.replica.not_yet(command, args).is_some() {
        Some(Reason::Safety)
    } else if lacks_memory() {
        Some(Reason::Refusal)
    } else if is_watch(command) {
        // A proxy repeats a watch with the revisions at which it started.
        (client.block.queued().is_none() && client.block.carried.is_none()).then_some(Reason::Watch)
    } else if subscribes(command) {
        (!is_on(Mutation::SubscribesAtOnce)).then_some(Reason::Freshness)
    } else if command.name == "kwatch" {
        // A revision that a current node has not reached is from another cluster.
        let from = watches::parse(args).ok().and_then(|watch| watch.from);
        (from > Some(backend.replica.store().committed_revision())).then_some(Reason::Freshness)
    } else if command.has(Trait::ShowsKeys) {
        (client.settings.read_mode != ReadMode::Stale).then_some(Reason::Safety)
    } else if command.has(Trait::Resumes) {
        // A replaying node serves stale reads, but a listener cannot resume before its cursor.
        let reads_stale =
            client.settings.read_mode == ReadMode::Stale && !backend.subscriptions.has(id);
        (!reads_stale || !backend.replay.is_long()).then_some(Reason::Freshness)
    } else {
        command.has(Trait::ShowsUsers).then_some(Reason::Freshness)
    };
    let is_over = matches!(barrier, Some(Barrier::Abandoned | Barrier::Failed));
    let percent = backend.snapshots.loading_percent();
    // A subscription waits for the replay instead. Libraries would not repeat a refused one.
    if matches!(reason, Some(Reason::Safety | Reason::Watch))
        && backend.replay.is_long()
        && let Some(percent) = percent.or(backend.replay_percent())
    {
        return Gate::Refuse(loading(percent));
    }
    match (reason, percent) {
        (Some(Reason::Safety), Some(percent)) => Gate::Refuse(loading(percent)),
        (Some(Reason::Safety), None) if barrier == Some(Barrier::Failed) => {
            Gate::Refuse(not_done(backend.decision_timeout()))
        }
        (Some(Reason::Safety), None) => Gate::Wait(Reason::Safety),
        (Some(reason), None) if !is_over && !reason.is_waived(data, backend) => Gate::Wait(reason),
        _ => Gate::Open { is_permitted },
    }
}

/// Whether a command that ends subscriptions has passed its barrier, but must still wait for the
/// delivery of the messages before it.
pub fn awaits_messages(backend: &mut Backend, id: ClientId) -> bool {
    let is_visible = backend.has_visible_state();
    let Some(client) = backend.clients.find(id) else { return false };
    let Some((Barrier::Passed(index), _)) = client.barrier else { return false };
    if !is_visible || !backend.subscriptions.is_subscriber(id) {
        return false;
    }
    // All commands that need the same entries share one position, so that later messages cannot
    // prolong the wait.
    let (index, history) = (index.max(client.last_write), backend.replica.store().history());
    let kept = client.unsubscribes_at.filter(|(needed, _)| *needed == index);
    let (_, end) = *client.unsubscribes_at.insert(kept.unwrap_or((index, history.end())));
    backend.subscriptions.delivered_to(id, history) < end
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

pub fn is_watch(command: &Spec) -> bool {
    command.name == "watch"
}

fn subscribes(command: &Spec) -> bool {
    use Channels::{Subscribe, SubscribePattern, SubscribeShard};
    matches!(command.channels, Some(Subscribe | SubscribePattern | SubscribeShard))
}

/// The error for a command that this node has decoded, but that exceeds the cluster's limits. A
/// command that carries no data has the basic limits, because nothing bounds the copies of it.
#[cold]
pub fn size_error(backend: &Backend, (command, args): CommandArgs<'_>) -> Option<String> {
    let exceeds = |sizes: Sizes| match args.iter().any(|arg| arg.len() > sizes.value_bytes) {
        true => Some(sizes.value_error()),
        false => (args.encoded().len() > sizes.command_bytes).then(|| sizes.command_error()),
    };
    if command.is_data() && !command.flags.contains(Flags::BLOCKING) {
        return exceeds(backend.replica.store().sizes());
    }
    // No setting raises these limits, so the error must not suggest one.
    exceeds(Sizes::basic()).map(|error| error.replace(Sizes::basic().remedy(), ""))
}
