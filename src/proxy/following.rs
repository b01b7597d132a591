//! Chooses the one cluster that the proxy serves, when its nodes belong to several.

use raftkv_base::meeting::{Decision, Party, Place, Share, decide, is_replaced};
use raftkv_base::types::{Ancestry, Lineage};

use super::node::{Condition, Node};

/// The cluster that the proxy serves.
#[derive(Default, Debug)]
pub(super) struct Followed {
    /// Empty until one is chosen.
    pub(super) ancestry: Ancestry,
    /// The addresses of each of its last known voters. Empty if the proxy may not list them.
    pub(super) voters: Vec<Vec<String>>,
}

impl Followed {
    /// Whether a cluster that the proxy has seen proves that the cluster of `node` was replaced.
    pub(super) fn is_replaced(&self, nodes: &[Node], node: &Node) -> bool {
        let seen = nodes.iter().map(|it| &it.introduction.ancestry).chain([&self.ancestry]);
        let mut others = seen.filter(|it| it.own() != node.lineage);
        others.any(|other| is_replaced(&node.introduction.ancestry, other, node.unfenced_from))
    }

    /// Whether the proxy may move to the cluster of `node`, once its own has been away for long enough.
    pub(super) fn may_move_to(&self, nodes: &[Node], node: &Node) -> bool {
        self.decide(self.share(nodes, node), node)
    }

    /// Whether it moves there at once, because that cluster has taken over from its own.
    pub(super) fn is_succeeded_by(&self, node: &Node) -> bool {
        let other = &node.introduction.ancestry;
        is_replaced(&self.ancestry, other, Lineage::ZERO) && self.decide(Share::default(), node)
    }

    fn decide(&self, voters: Share, node: &Node) -> bool {
        let party = Party::Client { voters, unfenced_from: node.unfenced_from };
        decide(party, &self.ancestry, &node.introduction.ancestry) == Decision::Follow
    }

    /// At which of the voters' addresses the cluster of `node` serves. If they are unknown, all addresses
    /// count, and the cluster has those that it lists. Those of a cluster that it has replaced never do.
    pub(super) fn share(&self, nodes: &[Node], node: &Node) -> Share {
        let other = &node.introduction;
        let counted = nodes.iter().filter(|it| {
            !it.answers()
                || !is_replaced(&it.introduction.ancestry, &other.ancestry, it.unfenced_from)
        });
        let voters = self.voters.iter().filter_map(|names| {
            let mut of_voter = counted.clone().filter(|it| names.contains(&it.address)).peekable();
            of_voter.peek()?;
            Some(of_voter.any(|it| it.lineage == node.lineage && it.is_serving()))
        });
        let has_address = |it: &Node| match it.answers() && it.lineage != Lineage::ZERO {
            true => it.lineage == node.lineage,
            false => other.places.contains(&Place::of_endpoint(&it.address)),
        };
        match voters.clone().next() {
            Some(_) => voters.collect(),
            None => counted.map(has_address).collect(),
        }
    }

    /// The node whose cluster a proxy that has served none starts with: that of most serving nodes.
    pub(super) fn first_choice<'a>(&self, nodes: &'a [Node]) -> Option<&'a Node> {
        let unbound = Followed::default();
        let serving = nodes.iter().filter(|it| it.is_serving() && !self.is_replaced(nodes, it));
        let count = |node: &Node| serving.clone().filter(|it| it.lineage == node.lineage).count();
        let has_heard_all = nodes.iter().all(|it| it.condition != Condition::Unknown);
        serving.clone().find(|node| {
            serving.clone().all(|it| it.lineage == node.lineage || count(it) < count(node))
                && (has_heard_all || unbound.share(nodes, node).is_most())
                && unbound.may_move_to(nodes, node)
        })
    }
}
