//! Assembles the components into a [`Node`], routes its inputs and sequences its turns.
//!
//! Only this module sees all components. The frontend is outside it, and so is limited to the part of
//! [`Backend`] that is visible to the whole crate.

mod apply;
pub(crate) mod backend;
pub(crate) mod environment;
mod housekeeping;
pub(crate) mod input;
#[cfg(feature = "testing")]
mod inspection;
mod lost_files;
mod queries;
mod recount;
mod routing;
mod timers;
mod turn;

use backend::Backend;
use backend::repairs::Repairs;
use raftkv_base::testing::recount::Schedule;
use raftkv_base::types::{Instant, LogIndex, ServerId, Term};
use raftkv_config::Settings;
use raftkv_proto::entry::Recovered;
use raftkv_raft::{Action, InitialMember, Raft, Setup};
use raftkv_replica::{Notices, Replica, recovered_command_set, recovered_wall_offset};

use crate::clients::Clients;
use crate::frontend::Frontend;
use crate::membership::Members;
use crate::shutdown::Stopping;
use crate::snapshots::{Snapshots, log_tail_bytes, snapshot_of};
use crate::subscriptions::Subscriptions;
use crate::telemetry::Telemetry;
use crate::{Environment, auth, compaction, integrity};

/// One node of the cluster.
#[derive(Debug)]
pub struct Node {
    frontend: Frontend,
    backend: Backend,
    stopping: Stopping,
    /// The term and leader that pending requests were sent to.
    followed: (Term, Option<ServerId>),
    /// Reused buffer for Raft's output.
    actions: Vec<Action>,
    compactor: compaction::Compactor,
    recounts: Schedule,
    /// When the search for the largest keys continues.
    size_keys_at: Instant,
    /// The index in the last `Effect::SaveCopiedAt`.
    saved_copied_at: LogIndex,
}

impl Node {
    /// A node that starts from what its data directory holds.
    pub fn new(
        config: &Settings,
        recovered: Recovered,
        environment: Environment,
        now: Instant,
    ) -> Node {
        let Environment { seed, prefix, copied_at, .. } = environment;
        let initial_member = |node: &raftkv_config::NodeConfig| InitialMember {
            id: node.id,
            peer: node.peer.clone(),
            client: node.client.clone(),
            http: node.http.clone().unwrap_or_default(),
        };
        // Don't bootstrap when joining a cluster, awaiting a restore or after losing persistent
        // state. Otherwise a cluster whose disks are all corrupt would bootstrap an empty one.
        let has_lost_state =
            recovered.recovering.is_some() || recovered.damage.unrepaired.is_some();
        let awaits_restore = config.awaits_restore || recovered.lineage.is_restored();
        let may_bootstrap = config.join.is_empty() && !awaits_restore && !has_lost_state;
        let initial_members = config.cluster.nodes.iter().filter(|_| may_bootstrap);
        let identity = recovered.identity;
        let mut snapshots = Snapshots::new(recovered.snapshot.as_ref());
        let markers = prefix.as_ref().map_or(&[][..], |prefix| &prefix.markers);
        let wall_offset = recovered_wall_offset(&recovered, markers);
        let command_set = recovered_command_set(&recovered, markers);
        let mut auth = auth::Auth::new(&recovered, markers);
        auth.entropy = environment.entropy;
        let saved_set = recovered.snapshot.as_ref().map(|(header, _)| header.command_set);
        let saved_ancestry = recovered.snapshot.as_ref().map(|(header, _)| header.known_ancestry());
        let snapshot = recovered.snapshot.map(|(header, bytes)| snapshot_of(&header, bytes));
        let (repair_target, pending) = recovered.damage.unrepaired.unzip();
        let is_new_copy = recovered.lineage.is_copy() && recovered.hard_state.voted_for.is_none();
        let setup = Setup {
            id: identity.server,
            incarnation: identity.incarnation,
            config: config.raft.clone(),
            founders: initial_members.map(initial_member).collect(),
            hard_state: recovered.hard_state,
            snapshot,
            log_tail_bytes: log_tail_bytes(config),
            entries: recovered.entries,
            committed: recovered.committed,
            repair_target,
            seed,
            prefix,
        };
        let mut replica = Replica::new(Raft::new(setup, now), environment.known_command_set);
        replica.raft_mut().clock.recover_offset(wall_offset.0, wall_offset.1);
        replica.expect_command_set(command_set);
        if is_new_copy || replica.raft().membership().members().len() > 1 {
            replica.raft_mut().await_members(now.after(raftkv_base::limits::SOLO_BOOTSTRAP_DELAY));
        }
        if config.is_standalone
            && may_bootstrap
            && raftkv_proto::address::is_loopback(&config.own().peer)
        {
            replica.raft_mut().bootstrap_at_once(now);
        }
        // A snapshot from a newer release may have sections that this one cannot load.
        replica.note_in_force(saved_set.unwrap_or_default());
        snapshots.note_log_bytes(replica.raft().log().total_bytes() as u64);
        let mut members = Members::new(identity, recovered.lineage, recovered.known_peers);
        members.adopt_ancestry(&saved_ancestry.unwrap_or_default());
        members.await_former(config, &mut replica, environment.former_members);
        if let Some(reason) = recovered.recovering {
            members.lost_disk(&mut replica, now, reason);
        }
        replica.configure_scripts(config);
        replica.set_script_timer(environment.script_timer);
        if environment.records_omissions {
            replica.record_omissions();
        }
        let mut notices = Notices::default();
        replica.recall_panics(environment.panics, &mut notices);
        let mut backend = Backend {
            config: config.clone(),
            replica,
            members,
            snapshots,
            scrubber: integrity::Scrubber::new(now),
            comparison: Default::default(),
            subscriptions: Subscriptions::default(),
            clients: Clients::new(config),
            telemetry: Telemetry::new(now, config, seed),
            notices,
            auth,
            contacts: Default::default(),
            priorities: Default::default(),
            health: Default::default(),
            repairs: Repairs { done: recovered.damage.repaired, pending, ..Repairs::default() },
            replay: Default::default(),
            memory: Default::default(),
            shortages: Default::default(),
            large_data: Default::default(),
        };
        backend.contacts.machine = environment.machine;
        if copied_at > LogIndex::ZERO {
            backend.mark_copied(copied_at);
        }
        let mut frontend = Frontend::new(config, identity.boot, seed);
        frontend.process.reloads = environment.can_reload.then(Vec::new);
        if let Some(bytes) = environment.unsplit_bytes {
            frontend.data.uploader.unsplit_bytes = bytes;
        }
        Node {
            frontend,
            backend,
            stopping: Stopping::default(),
            followed: (Term::ZERO, None),
            actions: Vec::new(),
            compactor: Default::default(),
            recounts: Schedule::default(),
            size_keys_at: Instant::NEVER,
            saved_copied_at: copied_at,
        }
    }
}
