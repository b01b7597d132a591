//! The clusters from which a cluster comes, and how two clusters are related.
//!
//! From command set 10, a cluster's log, snapshots and backups record its ancestry. A lineage from
//! before that set has no record, and its own bits name one earlier cluster; see `lineage.rs`.

use super::Lineage;
use crate::limits;

/// A cluster's lineage, and then those from which it comes, newest first. Each has replaced the next
/// if it is a [successor](Lineage::is_successor), and has otherwise copied it.
#[derive(Clone, PartialEq, Eq, Hash, Default, Debug)]
pub struct Ancestry(Vec<Lineage>);

/// What one cluster is to another.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kinship {
    Same,
    /// It was replaced by the other, or with `is_copied`, by a cluster that the other has copied.
    Replaced {
        is_copied: bool,
    },
    /// It has replaced the other, or has copied a cluster that did.
    Successor,
    /// It has copied a history that the other continues.
    Copy,
    /// It continues a history that the other has copied.
    Origin,
    /// Both have copied one history, or both have taken over from it.
    Sibling,
    Stranger,
}

impl Ancestry {
    /// Keeps the newest [`limits::ANCESTRY`] of these lineages, and none that is zero.
    pub fn new(newest_first: impl IntoIterator<Item = Lineage>) -> Ancestry {
        let known = newest_first.into_iter().filter(|it| *it != Lineage::ZERO);
        Ancestry(known.take(limits::ANCESTRY).collect())
    }

    pub fn lineages(&self) -> &[Lineage] {
        &self.0
    }

    /// The cluster's own lineage, or zero if it has none yet.
    pub fn own(&self) -> Lineage {
        self.0.first().copied().unwrap_or_default()
    }

    /// The ancestry of the cluster with this lineage and this cluster's data.
    #[must_use]
    pub fn of_descendant(&self, lineage: Lineage) -> Ancestry {
        // A record that lacks the replaced cluster must not blame the takeover on an earlier one.
        let is_child = lineage.is_copy() || lineage.succeeds(self.own());
        match self.own() == lineage {
            true => self.clone(),
            false => {
                let earlier = self.0.iter().copied().filter(|_| is_child);
                Ancestry::new([lineage].into_iter().chain(earlier))
            }
        }
    }

    /// Whether the data has ever been restored or cloned, so that the cluster may be a rehearsal.
    pub fn has_copy(&self) -> bool {
        has_copy(&self.0)
    }

    /// What this cluster is to `other`. Their `name` is needed only to recognise an unrecorded copy of
    /// a restored cluster, which otherwise counts as a stranger.
    pub fn kinship(&self, other: &Ancestry, name: &str) -> Kinship {
        let Some((own, theirs)) = self.fork(other, name) else { return Kinship::Stranger };
        let begins_with_takeover = |steps: &[Lineage]| steps.last().map(|it| it.is_successor());
        match (begins_with_takeover(own), begins_with_takeover(theirs)) {
            (None, None) => Kinship::Same,
            (None, Some(true)) => Kinship::Replaced { is_copied: has_copy(theirs) },
            (Some(true), None) => Kinship::Successor,
            _ if has_copy(own) == has_copy(theirs) => Kinship::Sibling,
            _ if has_copy(own) => Kinship::Copy,
            _ => Kinship::Origin,
        }
    }

    /// The lineages of each side since their last common one. The records come first, because the bits
    /// cannot tell the branches of a line of takeovers apart.
    fn fork<'a>(
        &'a self,
        other: &'a Ancestry,
        name: &str,
    ) -> Option<(&'a [Lineage], &'a [Lineage])> {
        let (own, theirs) = (&self.0[..], &other.0[..]);
        let find = |is_match: &dyn Fn(Lineage, Lineage) -> bool, (own_extra, their_extra)| {
            let mut pairs = (0..own.len()).flat_map(|a| (0..theirs.len()).map(move |b| (a, b)));
            let (a, b) = pairs.find(|(a, b)| is_match(own[*a], theirs[*b]))?;
            Some((&own[..a + own_extra], &theirs[..b + their_extra]))
        };
        find(&|a, b| a == b, (0, 0))
            .or_else(|| find(&|a, b| a.comes_from(b, name), (1, 0)))
            .or_else(|| find(&|a, b| b.comes_from(a, name), (0, 1)))
            .or_else(|| find(&Lineage::has_same_source, (1, 1)))
    }
}

fn has_copy(lineages: &[Lineage]) -> bool {
    lineages.iter().any(|it| it.is_copy())
}
