//! Finds the problems that remain after one cluster has taken over from another.

use super::Findings;
use super::members::Cluster;

/// Reports a fence or a rival. Both outweigh any other problem, so this runs first.
pub(super) fn run(cluster: &Cluster<'_>, found: &mut Findings) {
    let own = cluster.view.lineage.as_deref().unwrap_or("LINEAGE");
    if let Some(successor) = &cluster.view.fenced_for {
        let message =
            format!("this cluster is fenced, because lineage {successor} has replaced it");
        let action = format!(
            "send clients to that cluster, and let these nodes join it with empty data \
             directories; only if it has stopped or is fenced, {} makes this one serve again; see \
             docs/REGIONS.md",
            cluster.command(&format!("RAFT UNFENCE {own}"))
        );
        found.problem("cluster_fenced", None, message, action);
    } else if let Some(rival) = cluster.reports().find_map(|report| report.rival.as_ref()) {
        let message = format!(
            "lineage {rival} serves beside this cluster, which has lineage {own}, so the two can \
             grant the same lock"
        );
        let action = format!(
            "decide which has the data to keep, and stop or fence the other: to keep this one, run \
             `RAFT FENCE {rival} {own}` on a node of the other; to keep the other, {}; see \
             docs/REGIONS.md",
            cluster.command(&format!("RAFT FENCE {own} {rival}"))
        );
        found.problem("rival_cluster", None, message, action);
    }
}
