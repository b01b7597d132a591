//! Finds the problems that remain after a takeover, a restore or a move.

use raftkv_base::meeting::is_replaced;
use raftkv_base::types::{Ancestry, Lineage};
use raftkv_proto::unready::Unready;

use super::Findings;
use super::members::Cluster;
use super::remedy::{command, remedy};

/// Reports a fence, a refusal or a rival. These outweigh any other problem, so this runs first.
pub(super) fn run(cluster: &Cluster<'_>, found: &mut Findings) {
    let own = cluster.view.lineage.as_deref().unwrap_or("LINEAGE");
    if let Some(successor) = &cluster.view.fenced_for {
        let message = format!("this cluster is fenced in favour of lineage {successor}");
        let [ours, theirs] = [own, successor].map(|it| Ancestry::new(Lineage::parse(it)));
        let cause = match is_replaced(&ours, &theirs, Lineage::ZERO) {
            true => "that cluster has taken over from this one",
            false => "compare the two, because either may have the newer data",
        };
        let action = remedy![
            cause,
            ". To keep this cluster, stop or fence the other, and then run ",
            cluster.command(format!("RAFT UNFENCE {own}")),
            ". To keep the other, first save this one with ",
            cluster.command("snapshot save FILE --stale"),
            ", and then let its nodes join the other with empty data directories; see \
             docs/REGIONS.md"
        ];
        found.problem("cluster_fenced", None, message, action);
    } else if let Some((code, error)) = refusal(cluster) {
        let text = error.strip_prefix("CLUSTERDOWN ").unwrap_or(error);
        let (cause, action) = text.split_once("; ").unwrap_or((text, ""));
        found.problem(code, None, format!("node {} reports: {cause}", cluster.view.id), action);
    } else if let Some(rival) = cluster.reports().find_map(|report| report.rival.as_deref()) {
        let message = format!(
            "lineage {rival} runs beside this cluster, which has lineage {own}, so the two may \
             grant the same lock"
        );
        let is_restored = |lineage| Lineage::parse(lineage).is_some_and(Lineage::is_restored);
        // Only the old cluster gets a command that fences it when it is pasted.
        let choice = match (is_restored(own), is_restored(rival)) {
            (true, false) => remedy![
                "this cluster was recovered or restored from the other; to keep this one, stop the \
                 other, or run ",
                command(format!("RAFT FENCE {rival} {own}")),
                " on one of its nodes"
            ],
            (false, true) => remedy![
                "the other cluster was recovered or restored from this one; if that was a mistake \
                 or a test, stop it; if it has taken over, stop this one, or fence it with ",
                cluster.command(format!("RAFT FENCE {own} {rival}"))
            ],
            _ => remedy![
                "decide which has the data to keep; stop the other, or run ",
                command("RAFT FENCE ITS_LINEAGE KEPT_LINEAGE"),
                " on one of its nodes"
            ],
        };
        found.problem("rival_cluster", None, message, remedy![choice, "; see docs/REGIONS.md"]);
    }
}

/// The problem's code and the health error, if the best informed node serves nothing until the operator
/// completes a restore or a move.
fn refusal<'a>(cluster: &Cluster<'a>) -> Option<(&'static str, &'a str)> {
    let code = match cluster.view.unready()? {
        Unready::Misplaced => "address_mismatch",
        Unready::Founding => "restore_waiting",
        _ => return None,
    };
    Some((code, cluster.view.health_error.as_deref()?))
}

/// Whether the cluster serves no data for one of these reasons.
pub(super) fn is_refusing(cluster: &Cluster<'_>) -> bool {
    cluster.view.fenced_for.is_some() || refusal(cluster).is_some()
}

/// Whether [`run`] has reported a problem.
pub(super) fn is_reported(cluster: &Cluster<'_>) -> bool {
    is_refusing(cluster) || cluster.reports().any(|report| report.rival.is_some())
}
