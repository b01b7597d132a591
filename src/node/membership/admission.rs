//! This node's standing in the cluster, and the peers that it connects to and accepts messages
//! from.

use std::collections::BTreeMap;

use super::Members;
use crate::config::{NodeConfig, Settings};
use crate::node::notices::Notices;
use crate::node::replica::Replica;
use crate::node::status::{Peer, PeersStamp};
use crate::proto::message::{Envelope, Message};
use crate::raft::membership::Member;
use crate::testing::{Mutation, is_on};
use crate::types::{Incarnation, Instant, LogIndex, ServerId};

/// What this node has found out about its place among the others, and who they are.
#[derive(Default, Debug)]
pub struct Admission {
    /// Why it takes part in nothing.
    pub recovering_reason: Option<String>,
    /// Whether its directory was found out as an old copy while it runs: no admission helps until
    /// its files were set aside.
    pub is_old_copy: bool,
    /// Since when its hellos are refused because another process runs on its directory.
    pub in_use_since: Option<Instant>,
    /// Whether the log says already that somebody doesn't let it in; until somebody does.
    pub is_outcast: bool,
    /// The newest membership, by its index, of a server that knows this node on its directory.
    pub named_as_of: LogIndex,
    /// The newest one of a member that this node knows, and that knows it on no directory.
    pub unnamed_as_of: LogIndex,
    /// Whether somebody knows this node on another directory, though its own log names this one.
    pub is_doubted: bool,
    /// Who knew a later membership than this node, and its index.
    pub guests: BTreeMap<ServerId, LogIndex>,
    /// Peers that are to show that they live, as their directory's next process has come, and since when.
    pub asked_for_life: BTreeMap<ServerId, Instant>,
    /// Whether its own addresses were compared with those that the cluster knows.
    is_located: bool,
}

impl Admission {
    /// A connection with a peer stands.
    pub fn is_let_in(&mut self, peer: ServerId) {
        self.asked_for_life.remove(&peer);
        self.is_outcast = false;
        self.in_use_since = None;
    }
}

impl Members {
    /// See [`Node::peers`](crate::node::Node::peers).
    pub fn peers(&self, config: &Settings, replica: &Replica) -> Vec<Peer> {
        let own = self.identity.server;
        let membership = replica.raft().membership();
        if membership.is_empty() {
            // Whoever is to join knows nobody's id: it is dialled, or asks at the addresses that
            // it was given. Whoever is to found dials everyone: it may be a member that lost its
            // disk and runs on another machine, whom nobody would look for there.
            let nodes = config.cluster.nodes.iter().filter(|_| config.join.is_empty());
            let others = nodes.filter(|node| node.id != own);
            let peer =
                |node: &NodeConfig| Peer { id: node.id, address: node.peer.clone(), dial: true };
            return others.map(peer).collect();
        }
        let dials_everyone = self.dials_everyone(replica);
        let peer = |member: &Member| Peer {
            id: member.id,
            address: member.peer.clone(),
            dial: own < member.id || !member.is_met() || dials_everyone,
        };
        let concerned = replica.raft().concerned().into_iter().filter(|member| member.id != own);
        let mut peers: Vec<Peer> = concerned.map(peer).collect();
        // Who has left is told so over the connection that it has.
        let leaving = replica.raft().farewells().into_iter();
        let leaving =
            leaving.filter(|id| !replica.raft().concerned().iter().any(|one| one.id == *id));
        let leaving: Vec<ServerId> = leaving.collect();
        peers.extend(leaving.into_iter().map(|id| Peer {
            id,
            address: String::new(),
            dial: false,
        }));
        peers
    }

    /// A member that was away may know nobody who is there, or not where or on which directory: it
    /// can't dial whom it has to hear. So whoever leads dials everyone, and as long as nobody does,
    /// everyone does: a candidate may need the vote of a member that has never heard of it. So may
    /// one that has left, and doesn't know that this is committed: nobody else may hold that entry.
    fn dials_everyone(&self, replica: &Replica) -> bool {
        let may_lead = replica.raft().leader().is_none_or(|leader| leader == self.identity.server);
        may_lead && (!replica.was_removed() || replica.raft().may_campaign())
    }

    /// See [`Node::peers_stamp`](crate::node::Node::peers_stamp).
    pub fn peers_stamp(&self, replica: &Replica) -> PeersStamp {
        PeersStamp {
            membership: replica.raft().membership_index(),
            committed: replica.raft().committed_membership_index(),
            dials_everyone: self.dials_everyone(replica),
            concerned: replica.raft().concerned().len() + replica.raft().farewells().len(),
        }
    }

    /// See [`Node::asks_to_join`](crate::node::Node::asks_to_join).
    pub fn asks_to_join<'a>(&self, config: &'a Settings, replica: &Replica) -> &'a [String] {
        if replica.raft().membership().is_empty() { &config.join } else { &[] }
    }

    /// Whether it has left by a membership that it lacks, as a member has said; and no leader is there
    /// that would bring it up to date. Where another entry was committed in that one's place, it hasn't.
    pub(super) fn was_removed_while_away(&self, replica: &Replica) -> bool {
        let known = replica.raft().membership_index().max(replica.raft().commit_index());
        self.admission.unnamed_as_of > known && replica.raft().leader().is_none()
    }

    /// Says so where the cluster knows this server at other addresses than its file has: then nobody
    /// finds it there.
    fn compare_addresses(&mut self, config: &Settings, replica: &Replica, notices: &mut Notices) {
        let id = self.identity.server;
        let own = config.cluster.nodes.iter().find(|node| node.id == id);
        let Some((own, member)) = own.zip(replica.raft().membership().member(id)) else {
            return;
        };
        if (&own.peer, &own.client) != (&member.peer, &member.client) {
            let http = own.http.as_ref().map(|address| format!(" {address}")).unwrap_or_default();
            let text = format!(
                "the membership lists this server at peer {}, client {}, but its configuration \
                 has peer {}, client {}; run RAFT MOVE {id} {} {}{http} to update the membership",
                member.peer, member.client, own.peer, own.client, own.peer, own.client
            );
            notices.push(text);
        }
    }

    /// Whether it is no member, and nobody has told it of one that leads.
    pub fn is_outside(&self, config: &Settings, replica: &Replica) -> bool {
        let is_none = replica.raft().leader().is_none();
        is_none && (replica.was_removed() || !self.asks_to_join(config, replica).is_empty())
    }

    /// Whether it is no member by its log only because that has not come to the entry by which
    /// somebody knows it: a newcomer reads the log of the time before it.
    pub fn is_brought_up(&self, replica: &Replica) -> bool {
        replica.was_removed() && self.admission.named_as_of > replica.raft().membership_index()
    }

    /// A leader replicates to a data directory only once it is admitted: a message of that kind,
    /// meant for ours, is how a server that lost its disk learns that it may take part again.
    pub fn note_admission(
        &mut self,
        replica: &mut Replica,
        notices: &mut Notices,
        from: ServerId,
        message: &Message,
    ) {
        self.admission.asked_for_life.remove(&from);
        if matches!(message, Message::AppendEntries(_) | Message::InstallSnapshot(_)) {
            let named = self.admission.guests.get(&from).copied().unwrap_or_default();
            self.admission.named_as_of = self.admission.named_as_of.max(named);
            self.admitted_again(replica, notices);
        }
    }

    /// Somebody knows this server on this data directory.
    pub(super) fn admitted_again(&mut self, replica: &mut Replica, notices: &mut Notices) {
        if replica.raft().is_recovering() && !self.admission.is_old_copy {
            replica.raft_mut().take_part_again();
            self.admission.recovering_reason = None;
            notices.push("this node was admitted again on its new data directory".to_owned());
        }
    }

    /// Mail for someone else: another cluster, another server, another data directory.
    pub fn is_for_us(&self, replica: &Replica, envelope: Envelope, message: &Message) -> bool {
        let identity = &self.identity;
        let is_sound = envelope.cluster == identity.cluster
            && envelope.to == identity.server
            && envelope.from != identity.server;
        let is_of_these_directories = envelope.to_incarnation == identity.incarnation
            && self.incarnation_of_sender(replica, envelope.from, message)
                == Some(envelope.from_incarnation);
        is_sound && (is_of_these_directories || is_on(Mutation::LostDiskTakesPart))
    }

    /// The data directory that a message of `peer` has to come from. A guest may lead us to the
    /// membership that we lack, and may be voted for: a server takes entries from a leader, and
    /// votes for a candidate, that its own membership doesn't name (§4.1); it is the candidate's
    /// membership that says whose votes count. A guest gives no vote, and nothing else that we
    /// would count as a member's.
    ///
    /// Two directories of one id can't both be elected, even in a term in which we vote for both:
    /// the newer one is a voter only after the older one's demotion was committed, and of any
    /// majority that could elect the older one somebody has that entry, which the older one lacks.
    fn incarnation_of_sender(
        &self,
        replica: &Replica,
        peer: ServerId,
        message: &Message,
    ) -> Option<Incarnation> {
        let is_a_guests = matches!(
            message,
            Message::AppendEntries(_) | Message::InstallSnapshot(_) | Message::RequestVote(_)
        );
        let guest =
            replica.raft().link(peer).filter(|_| is_a_guests && self.is_guest(replica, peer));
        guest.or_else(|| replica.raft().incarnation_of(peer))
    }

    /// The data directory that what is sent to `peer` is meant for.
    pub(super) fn incarnation_of_receiver(
        &self,
        replica: &Replica,
        peer: ServerId,
    ) -> Option<Incarnation> {
        let guest = replica.raft().link(peer).filter(|_| self.is_guest(replica, peer));
        guest.or_else(|| replica.raft().incarnation_of(peer))
    }

    /// Whether this node is a member on this data directory, by its own log or by what a server has
    /// said, and neither is older than the membership at `index`, by which it isn't. A member that
    /// lags may know an older directory, and whoever was just admitted has not got so far in the
    /// log; a directory that is used again after another one took its place has an older log. Who
    /// leads, has a leader, or is linked with a majority is admitted whatever anybody says.
    pub(super) fn is_admitted_as_of(&self, replica: &Replica, index: LogIndex) -> bool {
        let member = replica.raft().membership().member(self.identity.server);
        let is_own = member.is_some_and(|one| one.incarnation == self.identity.incarnation);
        let is_up_to_date = replica.raft().membership_index() >= index
            || replica.raft().leader().is_some()
            || self.is_linked_with_majority(replica);
        let named_as_of = self.admission.named_as_of;
        let is_named = named_as_of > LogIndex::ZERO && named_as_of >= index;
        is_named || (is_own && is_up_to_date)
    }

    /// Whether this node is a majority of its membership together with those that it is linked with
    /// on their directories. Had another directory taken the place of this one, a majority without
    /// this node would know, and somebody of any such group would not have let it in.
    fn is_linked_with_majority(&self, replica: &Replica) -> bool {
        let (own, membership) = (self.identity.server, replica.raft().membership());
        let is_linked = |id: ServerId| {
            let member = membership.member(id).filter(|member| member.is_met());
            member.is_some_and(|member| replica.raft().link(id) == Some(member.incarnation))
        };
        membership.is_quorum(|id| id == own || is_linked(id))
    }

    /// Compares this node's configured and replicated addresses once its log has caught up.
    pub fn check_own_addresses(
        &mut self,
        config: &Settings,
        replica: &Replica,
        notices: &mut Notices,
        now: Instant,
    ) {
        let is_current = replica.raft().staleness(now) < config.raft.election_timeout.0;
        if is_current && replica.raft().leader().is_some() && !self.admission.is_located {
            self.admission.is_located = true;
            self.compare_addresses(config, replica, notices);
        }
    }
}
