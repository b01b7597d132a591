//! Tells [`decide`] what this node knows about itself and the clusters that it has met, and keeps the
//! result.

use raftkv_base::limits;
use raftkv_base::meeting::{Claim, Decision, Member, Party, Place, Standing, decide};
use raftkv_base::types::{Instant, Kinship, LogIndex, ServerId};
use raftkv_config::Settings;
use raftkv_proto::entry::EntryKind;
use raftkv_proto::hello::{Hello, PeerRefusal, Refusal};
use raftkv_proto::introduction::Introduction;
use raftkv_replica::{CLUSTER_MISMATCH, Notices, Replica};

use super::rivals::{Met, Sign};
use super::{Members, STRAY};

/// What the last review of the other clusters has found.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Meetings {
    /// The node of another cluster that counts this one as its member, although this one belongs to a
    /// cluster that has bootstrapped. That happens if a node is started without `join`.
    pub(crate) claimed_by: Option<ServerId>,
    /// Whether this node must not serve for that reason.
    pub(crate) is_claimed: bool,
    /// Whether it must not or cannot serve, because its peers belong to another cluster.
    pub(crate) has_foreign_peers: bool,
}

impl Members {
    /// What this node tells another cluster.
    pub(super) fn introduction(&self, replica: &Replica) -> Introduction {
        let admitted =
            replica.raft().membership().members().iter().filter(|it| it.has_incarnation());
        let places = admitted.map(|it| Place::of_peer(it.id, &it.peer)).collect();
        Introduction { ancestry: self.ancestry().clone(), places }
    }

    /// What it tells a proxy or a client. A successor also stands for the lost nodes in its configuration.
    pub(crate) fn introduction_to_clients(
        &self,
        config: &Settings,
        replica: &Replica,
    ) -> Introduction {
        let admitted =
            replica.raft().membership().members().iter().filter(|it| it.has_incarnation());
        let lost = config.cluster.nodes.iter().filter(|_| self.lineage().is_successor());
        let addresses = admitted.map(|it| &it.client).chain(lost.map(|it| &it.client));
        let places = addresses.map(|it| Place::of_endpoint(it)).collect();
        Introduction { ancestry: self.ancestry().clone(), places }
    }

    /// Records the hello of a node that has another cluster's data.
    pub(super) fn note_stranger(
        &mut self,
        config: &Settings,
        replica: &Replica,
        now: Instant,
        hello: &Hello,
    ) {
        let Some(met) = self.rivals.note_hello(now, self.identity, hello) else { return };
        met.note(now, Sign::Listed, config.cluster.nodes.iter().any(|it| it.id == hello.sender));
        // Without the record, a takeover of another branch could pass for this cluster's successor.
        let has_told_all = hello.introduction.is_some() || !hello.command_set.records_ancestry();
        met.note(now, Sign::InMembersPlace, has_told_all && replica.member(hello.sender).is_some());
    }

    /// See [`Node::note_answer`](crate::Node::note_answer).
    pub(crate) fn note_answer(&mut self, replica: &Replica, now: Instant, hello: &Hello) {
        if replica.is_blank()
            && !hello.is_blank
            && let Some(met) = self.rivals.meet(now, hello.lineage, None)
        {
            met.note(now, Sign::Answered, true);
        }
    }

    /// Checks that this empty node may join the cluster of a sender that has data.
    pub(super) fn check_invitation(
        &mut self,
        notices: &mut Notices,
        now: Instant,
        hello: &Hello,
    ) -> Result<(), PeerRefusal> {
        let Some(met) = self.rivals.met.get(&hello.lineage) else { return Ok(()) };
        let is_expected = |met: &Met| met.has(Sign::Answered) || met.claim() == Claim::Admitted;
        let has_waited = now.since(met.since) >= limits::SOLO_BOOTSTRAP_DELAY;
        let is_in_doubt =
            met.has(Sign::Listed) || !has_waited || self.rivals.met.values().any(is_expected);
        let party = Party::Empty { is_expected: is_expected(met), is_in_doubt };
        let other = &met.introduction.ancestry;
        if decide(party, self.ancestry(), other) == Decision::Follow {
            return Ok(());
        }
        let text = format!(
            "server {} has no data, and has not found lineage {} at an address in its configuration; \
             if it should join that cluster, start it with --join and that cluster's peer address",
            self.identity.server,
            hello.lineage.hex()
        );
        if has_waited {
            self.log_mismatch(notices, hello.sender, format!("{CLUSTER_MISMATCH}: {text}"));
        }
        Err(PeerRefusal::new(Refusal::Unknown, text))
    }

    /// Whether a cluster has dialled this empty node, and has not answered at any of its addresses.
    pub(super) fn is_invited(&self) -> bool {
        self.rivals.met.values().any(|it| it.has(Sign::Called) && !it.has(Sign::Answered))
    }

    /// Decides again what follows from the clusters that this node has met.
    pub(crate) fn review_meetings(
        &mut self,
        config: &Settings,
        replica: &Replica,
        notices: &mut Notices,
        now: Instant,
    ) {
        self.rivals.forget_old_signs(now);
        let earlier = std::mem::take(&mut self.meetings);
        if self.rivals.met.is_empty() || replica.is_blank() {
            return;
        }
        let (name, membership) = (&config.cluster.name, replica.raft().membership());
        let is_ours = |id: ServerId| id == replica.id() || replica.raft().has_link(id);
        let nodes = &config.cluster.nodes;
        let has_most_nodes = 2 * nodes.iter().filter(|it| is_ours(it.id)).count() > nodes.len();
        let (mut found, mut prevailing) = (Meetings::default(), None);
        for (lineage, met) in self.rivals.met.iter().filter(|(it, _)| **it != self.lineage()) {
            let Introduction { ancestry: other, places } = &met.introduction;
            let is_claimed = |id| {
                let place = membership.member(id).map(|it| Place::of_peer(id, &it.peer));
                id == replica.id() && met.has(Sign::ClaimsId)
                    || place.is_some_and(|it| places.contains(&it))
            };
            let member = Member {
                name,
                claim: met.claim(),
                claimed_voters: membership.voters().map(is_claimed).collect(),
                has_lost_member: met.has(Sign::InMembersPlace),
                is_listed: met.has(Sign::Listed) && !has_most_nodes,
                is_alone: membership.voters().count() == 1,
                is_unused: !self.lineage().is_restored() && is_unused(replica),
                unfenced_from: self.rivals.overruled.unwrap_or_default(),
                standing: self.rivals.standing_of(*lineage),
            };
            let decision = decide(Party::Member(member), self.ancestry(), other);
            let is_claim = member.claim > Claim::None && !self.lineage().is_restored();
            let kinship = self.ancestry().kinship(other, name);
            if is_claim && decision > Decision::Stay && kinship == Kinship::Stranger {
                found.claimed_by = Some(met.caller);
            }
            found.is_claimed |= is_claim && decision == Decision::Pause;
            // This only names the cause if the node has no majority anyway.
            let is_outvoted = met.has(Sign::Answered)
                && member.is_listed
                && !membership.is_quorum(is_ours)
                && member.standing != Standing::Fenced
                && kinship != Kinship::Successor;
            found.has_foreign_peers |= is_outvoted || !is_claim && decision == Decision::Pause;
            prevailing = prevailing.or((decision == Decision::Yield).then_some(*lineage));
        }
        prevailing.into_iter().for_each(|other| self.rivals.yield_to(other));
        if let Some(caller) = found.claimed_by.filter(|_| earlier.claimed_by.is_none()) {
            notices.push(format!(
                "{CLUSTER_MISMATCH}: server {caller} of another cluster counts this node as its \
                 member; if it was meant to join that cluster, this node {STRAY}"
            ));
        }
        self.meetings = found;
    }
}

/// Whether a bootstrapped cluster has had no write and no change of members, even in the part of its
/// log that is not applied yet.
fn is_unused(replica: &Replica) -> bool {
    let (raft, applied) = (replica.raft(), replica.last_applied());
    let is_setup =
        |index| raft.log().entry(LogIndex(index)).is_some_and(|it| it.kind != EntryKind::Batch);
    raft.membership_index() == LogIndex(1)
        && !replica.machine().is_used()
        && (applied.0 + 1..=raft.log().last_index().0).all(is_setup)
}
