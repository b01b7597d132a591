//! Finds the problems that remain after one cluster has taken over from another.

use super::Findings;
use super::members::Cluster;
use crate::types::Lineage;

/// Reports a fence or a rival. Both outweigh any other problem, so this runs first.
pub(super) fn run(cluster: &Cluster<'_>, found: &mut Findings) {
    let own = cluster.view.lineage.as_deref().unwrap_or("LINEAGE");
    if let Some(successor) = &cluster.view.fenced_for {
        let message = format!("this cluster is fenced in favour of lineage {successor}");
        let action = format!(
            "send clients to that cluster, and let these nodes join it with empty data \
             directories; to keep this cluster instead, stop or fence the other, and then run {}; \
             see docs/REGIONS.md",
            cluster.command(&format!("RAFT UNFENCE {own}"))
        );
        found.problem("cluster_fenced", None, message, action);
    } else if let Some(rival) = cluster.reports().find_map(|report| report.rival.as_deref()) {
        let message = format!(
            "lineage {rival} runs beside this cluster, which has lineage {own}, so the two may \
             grant the same lock"
        );
        let is_restored = |lineage| Lineage::parse(lineage).is_some_and(Lineage::is_restored);
        // Only the old cluster gets a command that fences it when it is pasted.
        let remedy = match (is_restored(own), is_restored(rival)) {
            (true, false) => format!(
                "this cluster was recovered or restored from the other; to keep this one, stop the \
                 other, or run `RAFT FENCE {rival} {own}` on one of its nodes"
            ),
            (false, true) => format!(
                "the other cluster was recovered or restored from this one; if that was a mistake \
                 or a test, stop it; if it has taken over, stop this one, or fence it with {}",
                cluster.command(&format!("RAFT FENCE {own} {rival}"))
            ),
            _ => "decide which has the data to keep; stop the other, or run `RAFT FENCE \
                  ITS_LINEAGE KEPT_LINEAGE` on one of its nodes"
                .to_owned(),
        };
        found.problem("rival_cluster", None, message, remedy + "; see docs/REGIONS.md");
    }
}

/// Whether [`run`] has reported a problem.
pub(super) fn is_reported(cluster: &Cluster<'_>) -> bool {
    cluster.view.fenced_for.is_some() || cluster.reports().any(|report| report.rival.is_some())
}
