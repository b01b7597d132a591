//! Decides what a node, a proxy or a client does when it meets a cluster other than its own.
//!
//! Two kinds of facts decide. The ancestries say how the clusters are related, and the addresses say
//! which one is where its users look for it. A takeover is the operator's decision to replace a
//! cluster, so that cluster stops. A copy may be a rehearsal, so it counts only if it has taken the
//! place of most of the original. Being restored or newer is never a reason by itself.
//!
//! `tests/library/meetings.rs` runs every short sequence of an operator's procedures against this.

use crate::types::{Ancestry, Kinship, Lineage, ServerId, fnv};

/// A hash of an address and of the member that has it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Place(pub u64);

impl Place {
    pub fn of_peer(id: ServerId, address: &str) -> Place {
        Place(fnv(!id.0, address.to_ascii_lowercase().as_bytes()))
    }

    /// Clients know addresses, but no IDs.
    pub fn of_endpoint(address: &str) -> Place {
        Place::of_peer(ServerId::ZERO, address)
    }
}

/// Whether a cluster serves, as far as one of its nodes knows.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Standing {
    #[default]
    Unavailable,
    Serving,
    Fenced,
}

/// At how many of some addresses the other cluster was found.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Share {
    found: usize,
    total: usize,
}

impl FromIterator<bool> for Share {
    fn from_iter<T: IntoIterator<Item = bool>>(is_found: T) -> Share {
        is_found.into_iter().fold(Share::default(), |Share { found, total }, is_found| Share {
            found: found + usize::from(is_found),
            total: total + 1,
        })
    }
}

impl Share {
    pub fn is_most(self) -> bool {
        2 * self.found > self.total
    }

    fn is_all(self) -> bool {
        self.found > 0 && self.found == self.total
    }
}

/// How the other cluster's membership lists a node's address.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum Claim {
    #[default]
    None,
    /// It has only added a member there, perhaps by a typing mistake.
    Added,
    /// It has had a member with data there.
    Admitted,
}

/// What a node with data knows.
#[derive(Clone, Copy, Debug, Default)]
pub struct Member<'a> {
    /// The name of both clusters.
    pub name: &'a str,
    pub claim: Claim,
    /// Which of its cluster's voters are at the places of the other cluster's admitted members.
    pub claimed_voters: Share,
    /// Whether the other cluster runs in the place of one of this cluster's members.
    pub has_lost_member: bool,
    /// Whether the other cluster runs at an address in this node's configuration, and this node has no
    /// connection to most of those.
    pub is_listed: bool,
    /// Whether it is the only voter.
    pub is_alone: bool,
    /// Whether its cluster has bootstrapped, and has had no write and no change of members since.
    pub is_unused: bool,
    /// The cluster to which the operator has told its own not to yield.
    pub unfenced_from: Lineage,
    /// That of the other cluster.
    pub standing: Standing,
}

/// The party that meets another cluster, with what it knows besides the ancestries.
#[derive(Clone, Copy, Debug)]
pub enum Party<'a> {
    Member(Member<'a>),
    /// A node without data, which the other cluster has dialled.
    Empty {
        /// Whether that cluster runs at an address in the node's configuration, or has had this node.
        is_expected: bool,
        /// Whether the configuration has the caller's ID, or another cluster may still be expected.
        is_in_doubt: bool,
    },
    /// A proxy or a client, whose own cluster does not answer. Its ancestry is empty at the start.
    Client {
        /// Where the other cluster serves, among the last known voters' addresses.
        voters: Share,
        /// The cluster to which the operator has told the other not to yield.
        unfenced_from: Lineage,
    },
}

/// What follows from a meeting.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Decision {
    /// The party stays with its own cluster, or waits for one.
    Stay,
    /// The same, but only the operator can tell which cluster is the real one, so `status` fails.
    Report,
    /// The node serves nothing while the other cluster is there.
    Pause,
    /// The node's cluster fences itself.
    Yield,
    /// The party joins or uses the other cluster.
    Follow,
}

/// Whether `other` proves that the cluster `own` was replaced, and the operator has not overruled that.
pub fn is_replaced(own: &Ancestry, other: &Ancestry, unfenced_from: Lineage) -> bool {
    matches!(own.kinship(other, ""), Kinship::Replaced { .. })
        && !other.lineages().contains(&unfenced_from)
}

/// Decides a meeting with the cluster `other`.
pub fn decide(party: Party<'_>, own: &Ancestry, other: &Ancestry) -> Decision {
    let follow_if = |is_so| if is_so { Decision::Follow } else { Decision::Stay };
    match party {
        Party::Member(member) if other.lineages().contains(&member.unfenced_from) => Decision::Stay,
        Party::Member(member) => decide_for_member(member, own.kinship(other, member.name), own),
        // Only a restore invites nodes that no operator has added.
        Party::Empty { is_expected, is_in_doubt } => {
            follow_if(!other.own().is_restored() || is_expected || !is_in_doubt)
        }
        Party::Client { voters, unfenced_from } => follow_if(match own.kinship(other, "") {
            Kinship::Same | Kinship::Replaced { is_copied: false } => true,
            Kinship::Successor => own.lineages().contains(&unfenced_from),
            _ if own.lineages().first() == Some(&unfenced_from) => true,
            Kinship::Stranger if !other.has_copy() => own.own() == Lineage::ZERO || voters.is_all(),
            _ => voters.is_most(),
        }),
    }
}

fn decide_for_member(member: Member<'_>, kinship: Kinship, own: &Ancestry) -> Decision {
    let Member { claim, standing, is_unused, is_alone, .. } = member;
    let is_wanted_here = claim == Claim::Admitted && standing == Standing::Serving;
    // Such a cluster has probably started by mistake, on the empty disks of the other's members.
    let is_misplaced = claim == Claim::Admitted && member.claimed_voters.is_most();
    match kinship {
        Kinship::Replaced { .. } if member.has_lost_member => Decision::Yield,
        Kinship::Same | Kinship::Replaced { .. } | Kinship::Successor | Kinship::Origin => {
            Decision::Stay
        }
        _ if standing == Standing::Fenced => Decision::Stay,
        _ if is_wanted_here && (is_misplaced || kinship == Kinship::Copy) => Decision::Yield,
        Kinship::Copy | Kinship::Sibling if is_wanted_here || is_alone && member.is_listed => {
            Decision::Pause
        }
        // It may be the rehearsal of a backup from before the other cluster, or from elsewhere.
        _ if own.has_copy() && is_wanted_here && member.claimed_voters.found > 0 => Decision::Pause,
        _ if own.own().is_restored() => Decision::Stay,
        // A node of the other cluster in a member's place is itself the one that does not belong.
        _ if is_misplaced && !member.has_lost_member || is_alone && claim > Claim::None => {
            match is_unused {
                true => Decision::Pause,
                false => Decision::Report,
            }
        }
        _ if is_unused && is_alone && member.is_listed => Decision::Pause,
        _ => Decision::Stay,
    }
}
