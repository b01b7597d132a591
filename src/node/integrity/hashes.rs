//! The hashes that the members have computed of their contents, and what follows from them.
//!
//! Only hashes of the same log index are compared, so a member that was down, lagged or installed a
//! snapshot merely has no result. A member is named only if a majority of the voters share another
//! hash. The finding lasts until a later comparison includes that member, or until it gets a new
//! data directory: a restart may reload the wrong data from the member's own snapshot. The other
//! members therefore remind a named member of its hashes.

use crate::compact::{VecMap, VecSet};
use crate::limits;
use crate::node::telemetry::metrics::ContentsVerdict;
use crate::raft::membership::Membership;
use crate::types::{Incarnation, LogIndex, ServerId};

/// The last results of one data directory.
type Results = VecMap<LogIndex, u64>;

#[derive(Debug, Default)]
pub struct Hashes(VecMap<ServerId, (Incarnation, Results)>);

impl Hashes {
    pub fn record(&mut self, id: ServerId, incarnation: Incarnation, index: LogIndex, hash: u64) {
        let (known, results) = self.0.entry(id).or_default();
        if std::mem::replace(known, incarnation) != incarnation {
            results.clear();
        }
        results.insert(index, hash);
        // A member that misses comparisons is still judged by the last ones that included it.
        let last = |(_, results): &(_, Results)| -> Vec<LogIndex> {
            results.keys().rev().take(limits::COMPARE_RESULTS).copied().collect()
        };
        let kept: VecSet<_> = self.0.values().flat_map(last).collect();
        for (_, results) in self.0.values_mut() {
            results.retain(|index, _| kept.contains(index));
        }
    }

    pub fn of(&self, id: ServerId) -> impl DoubleEndedIterator<Item = (LogIndex, u64)> {
        let results = self.0.get(&id).into_iter().flat_map(|(_, results)| results);
        results.map(|(index, hash)| (*index, *hash))
    }

    /// The payload of a note with a member's results: its incarnation, then each index and hash.
    pub fn encode(&self, id: ServerId) -> Option<Vec<u8>> {
        let (incarnation, _) = self.0.get(&id)?;
        let results = self.of(id).flat_map(|(index, hash)| [index.0, hash]);
        Some([incarnation.0].into_iter().chain(results).flat_map(u64::to_le_bytes).collect())
    }

    /// Records the results of the member `from`. A reminder adds only those that are missing, because
    /// this node may have hashed the same index again since its restart.
    pub fn receive(
        &mut self,
        membership: &Membership,
        from: ServerId,
        note: &[u8],
        is_reminder: bool,
    ) {
        self.0.retain(|id, _| membership.member(*id).is_some());
        let Some((incarnation, results)) = note.as_chunks().0.split_first() else { return };
        let incarnation = Incarnation(u64::from_le_bytes(*incarnation));
        if membership.member(from).is_some_and(|member| member.incarnation == incarnation) {
            for [index, hash] in results.as_chunks().0.iter().map(|it| it.map(u64::from_le_bytes)) {
                if !is_reminder || self.of(from).all(|(known, _)| known.0 != index) {
                    self.record(from, incarnation, LogIndex(index), hash);
                }
            }
        }
    }

    /// Judges each member by its newest result for which another member has one too.
    pub fn judge(&self, membership: &Membership) -> ContentsVerdict {
        let members: VecMap<ServerId, &Results> = (membership.members().iter())
            .filter_map(|member| {
                let (incarnation, results) = self.0.get(&member.id)?;
                (*incarnation == member.incarnation).then_some((member.id, results))
            })
            .collect();
        let at = |index: LogIndex| members.values().filter_map(move |results| results.get(&index));
        let mut verdict = ContentsVerdict::default();
        for (id, results) in &members {
            let Some((index, own)) = results.iter().rev().find(|(it, _)| at(**it).count() > 1)
            else {
                continue;
            };
            let has_majority = |hash: &&u64| {
                membership.is_quorum(|voter| {
                    members.get(&voter).is_some_and(|results| results.get(index) == Some(hash))
                })
            };
            if *index > verdict.index {
                (verdict.index, verdict.equal) = (*index, Vec::new());
            }
            match at(*index).find(has_majority) {
                Some(hash) if hash != own => verdict.differing.push(*id),
                None if at(*index).any(|hash| hash != own) => verdict.undecided.push(*id),
                _ if *index == verdict.index => verdict.equal.push(*id),
                _ => {}
            }
        }
        verdict
    }
}
