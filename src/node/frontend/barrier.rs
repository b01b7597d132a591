//! Read barriers: commands that depend on this node's state wait until that state is current.
//!
//! A node decides some things on its local state, which may lack changes that another node has
//! acknowledged. For example, a follower acknowledges `ACL SETUSER alice`, and alice then logs in on a
//! node that has not applied that entry. A refusal would be wrong. The command is therefore parked
//! while the node gets a read index (dissertation §6.4) and applies it, and is decided after that.
//! The barrier covers the commands that were parked with it, because they arrived before it began.
//!
//! [`Frontend::gate`] lists the commands that wait. Each costs one round trip to the leader. Nothing
//! is logged, and no acknowledgement waits for a lagging node.

use std::collections::VecDeque;

use super::local::acl;
use super::pipeline::Call;
use super::{Frontend, access};
use crate::kv::dispatch::{ConnectionCommand, Extension, Flags, Spec};
use crate::kv::table::TABLE;
use crate::node::backend::Backend;
use crate::node::clients::{Barrier, Client, Confirmation, Login};
use crate::node::effect::Effect;
use crate::node::replica::Replica;
use crate::node::replies::{loading, not_done};
use crate::proto::batch::changes_users;
use crate::proto::message::GrowthRefusal;
use crate::proto::reply::Reply;
use crate::testing::bugs::{Mutation, is_on};
use crate::types::{ClientId, CommandSet, Instant, LogIndex};

/// Why a command waits for a barrier, which determines what happens if there is none to be had.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Reason {
    /// The local state decides whether it is refused. Without a quorum, or during a long script, that
    /// decision stands.
    Refusal,
    /// Its result must reflect acknowledged changes. Without a quorum, it runs on the local state.
    Freshness,
    /// It must not run on an outdated state. Without a quorum, it fails as a read does.
    Safety,
}

/// What to do with a command.
pub(super) enum Gate {
    /// Route it. `is_permitted` means that it has passed the permission check.
    Open {
        is_permitted: bool,
    },
    Wait(Reason),
    Refuse(Reply),
}

/// A client that waits for a barrier.
#[derive(Debug)]
struct Waiter {
    client: ClientId,
    barrier: u64,
    /// `None` if no command is parked, and the barrier only confirms a login.
    reason: Option<Reason>,
}

/// The clients that wait for a barrier, in the order of the barriers.
#[derive(Default, Debug)]
pub struct Barriers(VecDeque<Waiter>);

impl Frontend {
    /// Decides whether a command must wait for a barrier.
    #[inline]
    pub(super) fn gate(&self, backend: &Backend, id: ClientId, call: Call<'_>) -> Gate {
        let Some(client) = backend.clients.get(id).filter(|client| !client.closing) else {
            return Gate::Open { is_permitted: false };
        };
        let is_permitted = client.login != Login::Rejected && access::is_unprotected(backend)
            || access::check(backend, client, call).is_ok();
        let is_usual = is_permitted
            && call.0.is_data()
            && backend.replica.has_newest_command_set()
            && backend.growth_refusal().is_none();
        match is_usual {
            true => Gate::Open { is_permitted },
            false => self.gate_unusual(backend, client, call, is_permitted),
        }
    }

    #[inline(never)]
    fn gate_unusual(
        &self,
        backend: &Backend,
        client: &Client,
        call @ (command, args): Call<'_>,
        is_permitted: bool,
    ) -> Gate {
        let barrier = client.parked.barrier.map(|(barrier, _)| barrier);
        let has_passed = matches!(barrier, Some(Barrier::Passed(_)));
        let is_exec = command.local() == Some(ConnectionCommand::Exec);
        let writes = command.is_write() || is_exec && client.block.writes();
        // Earlier command sets cannot check an unconfirmed login in the log.
        let needs_confirmation = writes
            && client.is_unconfirmed()
            && backend.replica.machine().command_set() < CommandSet::FIFTH;
        let changes_cluster = command.local() == Some(ConnectionCommand::RaftAdmin)
            && !leads_with_current_users(&backend.replica);
        let lacks_memory = || {
            backend.growth_refusal_for(client) == Some(GrowthRefusal::Memory)
                && !is_on(Mutation::OomIgnoresPipeline)
                && (TABLE.grows(command, args) || is_exec && client.block.grows())
        };
        let reason = if !is_permitted || access::is_failing_login(backend, call) {
            // A rejected HTTP login is checked again only by a barrier of its own.
            (!has_passed || client.login == Login::Rejected && client.is_unconfirmed())
                .then_some(Reason::Refusal)
        } else if needs_confirmation || client.is_unconfirmed() && acl::is_change(call) {
            Some(Reason::Safety)
        } else if command.flags.contains(Flags::ADMIN) && client.is_unconfirmed()
            || changes_cluster && !has_passed
        {
            // Nothing checks the rights to these commands later.
            Some(Reason::Refusal)
        } else if has_passed {
            // The connection's own earlier writes may free memory.
            (client.writing > 0 && lacks_memory()).then_some(Reason::Refusal)
        } else if acl::is_change(call) || depends_on_command_set(backend, client, call) {
            Some(Reason::Safety)
        } else if lacks_memory() {
            Some(Reason::Refusal)
        } else if subscribes(command) {
            (!is_on(Mutation::SubscribesAtOnce)).then_some(Reason::Freshness)
        } else {
            (command.extension() == Some(Extension::Acl) && acl::shows_users(args))
                .then_some(Reason::Freshness)
        };
        let is_over = matches!(barrier, Some(Barrier::Abandoned | Barrier::Failed));
        let percent = backend.snapshots.loading_percent();
        match (reason, percent) {
            (Some(Reason::Safety), Some(percent)) => Gate::Refuse(loading(percent)),
            (Some(Reason::Safety), None) if barrier == Some(Barrier::Failed) => {
                Gate::Refuse(not_done(super::decision_timeout(backend)))
            }
            (Some(Reason::Safety), None) => Gate::Wait(Reason::Safety),
            (Some(reason), None) if !is_over && !self.abandons(backend, reason) => {
                Gate::Wait(reason)
            }
            _ => Gate::Open { is_permitted },
        }
    }

    /// Whether a command that waits for this reason is decided on the local state now.
    fn abandons(&self, backend: &Backend, reason: Reason) -> bool {
        match reason {
            Reason::Safety => false,
            Reason::Freshness => backend.health.is_out_of_service(),
            Reason::Refusal => self.skips_barriers(backend) || is_on(Mutation::RefusesAtOnce),
        }
    }

    /// Whether refusals stand without a barrier. That includes the time of a long script, during
    /// which no reads are answered. Writes have been held back for a while by then, so this node has
    /// had time to apply the earlier ones.
    pub fn skips_barriers(&self, backend: &Backend) -> bool {
        backend.health.is_out_of_service()
            || backend.snapshots.is_loading()
            || self.busy.holds_writes()
    }

    /// Starts a barrier for the first `count` commands of a client, which the caller parks.
    pub(super) fn await_barrier(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        id: ClientId,
        (reason, count): (Reason, usize),
    ) {
        if let Some(client) = backend.clients.find(id) {
            client.parked.barrier = Some((Barrier::Pending, count));
            self.begin_barrier(client, now, id, Some(reason));
        }
    }

    /// Starts to confirm the logins that need it, so that they outlast a later change of passwords.
    pub(super) fn confirm_logins(&mut self, backend: &mut Backend, now: Instant) {
        if backend.health.is_out_of_service() {
            return;
        }
        while let Some(id) = backend.clients.logins.pop_first() {
            if let Some(client) = backend.clients.find(id).filter(|it| it.is_unconfirmed()) {
                self.begin_barrier(client, now, id, None);
            }
        }
    }

    fn begin_barrier(
        &mut self,
        client: &mut Client,
        now: Instant,
        id: ClientId,
        reason: Option<Reason>,
    ) {
        let barrier = self.reads.begin_barrier(now);
        if let Some(credentials) = &mut client.credentials
            && credentials.confirmation == Confirmation::Needed
        {
            credentials.confirmation = Confirmation::Awaits(barrier);
        }
        self.barriers.0.push_back(Waiter { client: id, barrier, reason });
    }

    /// Whether a `SUBSCRIBE` may be waiting for its barrier.
    #[inline]
    pub fn has_barriers(&self) -> bool {
        !self.barriers.0.is_empty()
    }

    /// Releases the clients whose barriers have ended, or that wait no longer.
    #[inline]
    pub(super) fn release_barriers(&mut self, backend: &mut Backend, effects: &mut Vec<Effect>) {
        if self.has_barriers() || self.reads.has_ended_barrier() {
            self.release_waiters(backend, effects);
        }
    }

    #[inline(never)]
    fn release_waiters(&mut self, backend: &mut Backend, effects: &mut Vec<Effect>) {
        while let Some((ended, outcome)) = self.reads.take_ended_barrier() {
            let count = self.barriers.0.partition_point(|waiter| waiter.barrier <= ended);
            for Waiter { client, barrier, reason } in self.barriers.0.drain(..count) {
                if outcome == Barrier::Failed {
                    backend.clients.note_login(client);
                } else if !is_on(Mutation::LoginIsNotConfirmed) {
                    access::confirm(backend, client, barrier, effects);
                }
                if reason.is_some() {
                    release(backend, client, outcome);
                }
            }
        }
        if !self.barriers.0.is_empty() && self.abandons(backend, Reason::Refusal) {
            let mut waiters = std::mem::take(&mut self.barriers.0);
            for waiter in &mut waiters {
                if waiter.reason.take_if(|reason| self.abandons(backend, *reason)).is_some() {
                    release(backend, waiter.client, Barrier::Abandoned);
                }
            }
            self.barriers.0 = waiters;
        }
    }
}

fn release(backend: &mut Backend, id: ClientId, outcome: Barrier) {
    if let Some((barrier, _)) = backend.clients.find(id).and_then(|it| it.parked.barrier.as_mut()) {
        *barrier = outcome;
        backend.clients.unpark(id);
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

fn subscribes(command: &Spec) -> bool {
    use ConnectionCommand::{PSubscribe, Subscribe};
    matches!(command.local(), Some(Subscribe | PSubscribe))
        || command.extension() == Some(Extension::Sharded(Subscribe))
}

/// Whether a newer command set, which this node may not have applied yet, would change what happens
/// to the command. A restarted node begins with the set of its snapshot, or with the first.
fn depends_on_command_set(backend: &Backend, client: &Client, (command, args): Call<'_>) -> bool {
    let (replica, in_force) = (&backend.replica, backend.replica.machine().command_set());
    let is_exempt_read = client.is_http && !command.is_write();
    let is_exec = command.local() == Some(ConnectionCommand::Exec);
    let is_in_transaction = client.block.queued().is_some() && (is_exec || command.is_data());
    !replica.has_newest_command_set()
        && (replica.not_yet(command, args).is_some() && !is_exempt_read
            || client.database > 0 && in_force < CommandSet::THIRD
            || is_exec && client.block.absent_keys().next().is_some()
            || is_in_transaction && in_force < replica.logged_command_set())
}
