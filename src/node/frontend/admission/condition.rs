//! Summaries of a node and a connection, which let a command skip the checks for rare states.
//!
//! No data command changes either of them while it is routed. They are therefore taken once for many
//! commands, and again after each local command, such as `AUTH` or `CONFIG SET`.

use raftkv_base::types::ClientId;
use raftkv_config::Redirect;
use raftkv_proto::message::GrowthRefusal;

use crate::assembly::backend::Backend;
use crate::clients::Client;
use crate::frontend::access;

/// The states of a node in which it may refuse or delay a command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Condition {
    pub(crate) is_halted: bool,
    /// It has not applied the entry that made it a member since it started.
    pub(crate) may_be_joining: bool,
    /// The active command set lacks some commands.
    pub(crate) lacks_commands: bool,
    /// It accepts only the writes of a live migration.
    pub(crate) is_mirror: bool,
    /// It has one of the reasons in `backend/refusals.rs`.
    pub(crate) refuses_data: bool,
    /// It is loading a snapshot, replaying a long log, or cannot store new entries.
    pub(crate) is_behind: bool,
    /// Some client's subscriptions are changing over several turns.
    pub(crate) changes_subscriptions: bool,
    pub(crate) growth_refusal: Option<GrowthRefusal>,
}

impl Condition {
    #[inline]
    pub(crate) fn of(backend: &Backend, was_admitted: bool) -> Condition {
        let Backend { replica, subscriptions, .. } = backend;
        Condition {
            is_halted: backend.is_halted(),
            may_be_joining: !was_admitted,
            lacks_commands: !replica.accepts_every_command(),
            is_mirror: replica.outline().is_mirror(),
            refuses_data: backend.refusal().is_some(),
            is_behind: backend.is_loading()
                || backend.is_replay_long()
                || replica.raft().is_left_behind(),
            changes_subscriptions: subscriptions.has_unfinished_changes(),
            growth_refusal: backend.growth_refusal(),
        }
    }
}

/// The modes of a connection in which some of its commands are refused.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Modes {
    /// Its commands need permission.
    pub(crate) is_checked: bool,
    /// It has permission for all of them.
    pub(crate) may_do_anything: bool,
    /// It has a subscription, a watch or a monitor.
    pub(crate) listens: bool,
    /// It wants to be redirected to the leader, which is another node.
    pub(crate) is_redirected: bool,
}

impl Modes {
    #[inline]
    pub(crate) fn of(backend: &Backend, id: ClientId, client: &Client) -> Modes {
        let is_moved = backend.config.client.redirect == Redirect::Moved;
        let is_checked = !access::is_unchecked(backend, client);
        Modes {
            is_checked,
            may_do_anything: !is_checked || access::may_do_anything(backend, client),
            listens: backend.subscriptions.has(id),
            is_redirected: (is_moved || client.settings.takes_redirects)
                && !client.is_http
                && !client.is_proxied
                && !backend.replica.raft().is_leader()
                && backend.fenced_for().is_none(),
        }
    }
}
