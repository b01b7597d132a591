//! Which nodes may connect, what role this node has, and commands that change the membership.

mod admin;
mod admission;
mod dry_run;
pub(crate) mod former;
mod handshake;
mod lineage;
mod meetings;
pub mod placement;
mod rivals;
mod versions;

use std::collections::BTreeMap;
use std::time::Duration;

use admin::Requested;
use admission::Admission;
pub(crate) use dry_run::loopback_warnings;
use former::FormerMembers;
pub use handshake::Verdict;
use lineage::LineageState;
pub(super) use lineage::STRAY;
use meetings::Meetings;
use raftkv_base::limits;
use raftkv_base::types::{Identity, Instant, Lineage, ServerId};
use raftkv_config::Settings;
use raftkv_proto::message::{Envelope, Message, Packet};
use raftkv_replica::{Queue, Replica, queue};
use rivals::Rivals;
use versions::Versions;

use super::clients::Clients;
use super::effect::Effect;
/// This node's identity and its relations with other nodes.
#[derive(Debug)]
pub(crate) struct Members {
    identity: Identity,
    lineage_state: LineageState,
    pub(crate) rivals: Rivals,
    pub(crate) meetings: Meetings,
    former: FormerMembers,
    /// The newest process of every peer that this data directory has met.
    known_peers: BTreeMap<ServerId, Identity>,
    admission: Admission,
    versions: Versions,
    /// Membership commands in progress.
    requested: Requested,
    /// Forwarded membership commands that could not be decoded.
    malformed_requests: u64,
}

impl Members {
    pub(crate) fn new(identity: Identity, lineage: Lineage, known_peers: Vec<Identity>) -> Members {
        Members {
            identity,
            lineage_state: LineageState::new(lineage),
            rivals: Rivals::default(),
            meetings: Meetings::default(),
            former: FormerMembers::default(),
            known_peers: known_peers.into_iter().map(|peer| (peer.server, peer)).collect(),
            admission: Admission::default(),
            versions: Versions::default(),
            requested: Requested::new(identity.boot),
            malformed_requests: 0,
        }
    }

    pub(crate) fn identity(&self) -> Identity {
        self.identity
    }

    pub(crate) fn lineage(&self) -> Lineage {
        self.lineage_state.lineage
    }

    pub(crate) fn malformed_requests(&self) -> u64 {
        self.malformed_requests
    }

    /// Whether no client is waiting for a membership command.
    pub(crate) fn is_idle(&self) -> bool {
        self.requested.is_idle()
    }

    /// Whether `peer` was recently seen on a data directory other than the admitted one.
    pub(crate) fn is_stray(&self, now: Instant, peer: ServerId) -> bool {
        self.requested.is_stray(now, peer)
    }

    /// Why the node at a member's address is not that member, as `RAFT NODES` shows it.
    pub(crate) fn wrong_node(&self, now: Instant, peer: ServerId) -> Option<&'static str> {
        self.admission.wrong_node(now, peer)
    }

    /// A handshake with `peer` has completed.
    pub(crate) fn peer_up(&mut self, peer: ServerId) {
        self.requested.forget_stray(peer);
        self.admission.note_connected(peer);
        self.rivals.note_connected(peer);
    }

    /// When a membership command times out or must be resent.
    pub(crate) fn deadline(&self, config: &Settings) -> Instant {
        self.requested.deadline(config.client.request_timeout, config.resend_after())
    }

    /// Answers the membership commands that are older than `timeout`.
    pub(crate) fn time_out(
        &mut self,
        clients: &mut Clients,
        now: Instant,
        timeout: Duration,
        effects: &mut Vec<Effect>,
    ) {
        self.requested.time_out(now, timeout, clients, effects);
    }

    pub(crate) fn queues(&self) -> [Queue; 3] {
        let (own, held, answers) = self.requested.held();
        [
            queue("ADMIN_REQUESTS", own, limits::ADMIN_REQUESTS),
            queue("ADMIN_REQUESTS (leader)", held, limits::ADMIN_REQUESTS),
            queue("ADMIN_ANSWERS", answers, limits::ADMIN_ANSWERS),
        ]
    }

    pub(crate) fn send(
        &self,
        replica: &Replica,
        to: ServerId,
        message: Message,
        effects: &mut Vec<Effect>,
    ) {
        assert_ne!(to, self.identity.server, "the node never sends to itself");
        // A peer with no known data directory has never connected, so it is unreachable.
        let Some(to_incarnation) = self.incarnation_of_receiver(replica, to) else {
            return;
        };
        let envelope = Envelope {
            cluster: self.identity.cluster,
            from: self.identity.server,
            from_incarnation: self.identity.incarnation,
            to,
            to_incarnation,
        };
        effects.push(Effect::Send { packet: Packet { envelope, message } });
    }
}
