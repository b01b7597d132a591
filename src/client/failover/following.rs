//! Keeps a client with its cluster when another one answers at some of its endpoints.

use std::collections::BTreeMap;

use raftkv_base::meeting::{Decision, Party, Share, decide, is_replaced};
use raftkv_base::types::{Ancestry, Lineage};

/// The cluster that a client has used, and what it has found at its endpoints.
#[derive(Default, Debug)]
pub(crate) struct Following {
    own: Ancestry,
    /// Each endpoint's latest lineage, and whether the client's cluster has ever answered there.
    found: BTreeMap<String, (Lineage, bool)>,
}

impl Following {
    /// Whether [`Following::admit`] needs more than this lineage from a node.
    pub(crate) fn needs_status(&self, lineage: Lineage) -> bool {
        let own = self.own.own();
        ![Lineage::ZERO, own].contains(&lineage) && (lineage.is_restored() || own.is_restored())
    }

    /// Decides whether to use the node at `endpoint`, which is one of `endpoints`. The first cluster that
    /// answers is the client's. The error says why the node must not be used.
    pub(crate) fn admit(
        &mut self,
        (endpoint, endpoints): (&str, &[String]),
        other: Ancestry,
        unfenced_from: Lineage,
    ) -> Result<(), String> {
        let (own, lineage) = (self.own.own(), other.own());
        if lineage == Lineage::ZERO {
            return Ok(());
        }
        self.found.entry(endpoint.to_owned()).or_default().0 = lineage;
        if ![Lineage::ZERO, lineage].contains(&own) {
            self.check_move(endpoints, &other, unfenced_from)?;
            self.found.values_mut().for_each(|(_, was_own)| *was_own = false);
        }
        if own != lineage {
            self.own = other;
        }
        self.found.insert(endpoint.to_owned(), (lineage, true));
        Ok(())
    }

    /// A client does not know the voters. They are among its endpoints, or are those that it has used.
    fn check_move(
        &self,
        endpoints: &[String],
        other: &Ancestry,
        unfenced_from: Lineage,
    ) -> Result<(), String> {
        let is_other = |found: &(Lineage, bool)| found.0 == other.own();
        let listed: Share =
            endpoints.iter().map(|it| self.found.get(it).is_some_and(is_other)).collect();
        let used: Share = self.found.values().filter(|it| it.1).map(is_other).collect();
        let follows = |voters| {
            decide(Party::Client { voters, unfenced_from }, &self.own, other) == Decision::Follow
        };
        let own = self.own.own().hex();
        match follows(listed) || follows(used) {
            true => Ok(()),
            false if is_replaced(other, &self.own, unfenced_from) => {
                Err(format!("lineage {own} has taken over from this server's cluster"))
            }
            false => Err(format!(
                "this server belongs to another cluster than the client has used, which has lineage \
                 {own}; to move to it, restart the client with only its endpoints"
            )),
        }
    }
}
