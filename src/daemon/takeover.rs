//! The decision that `recover-quorum` and `recover-panic` share: whether a node may replace its cluster.

use std::io::ErrorKind;

use anyhow::{Result, ensure};
use raftkv::client::{Client, LinkError, Wire};
use raftkv::config::Settings;
use raftkv::node::placement;
use raftkv::raft::membership::{Member, Membership};
use raftkv::types::Lineage;

use super::health;
use super::snapshot::restore::random;

/// Fails if a majority of the cluster answers. `counts_itself` means that this node could still vote.
pub fn refuse_beside_majority(
    config: &Settings,
    (lineage, members): (Lineage, &Membership),
    counts_itself: bool,
) -> Result<()> {
    let answers = |member: &&Member| match health::open(
        config,
        Client::builder(),
        &member.client,
        Wire::Frames,
    ) {
        Ok(node) => node.lineage() == Some(lineage.0),
        // A node that turns this client away is running all the same.
        Err(error) => match error.downcast_ref() {
            Some(LinkError::Io(error)) => error.kind() == ErrorKind::InvalidData,
            other => matches!(other, Some(LinkError::Refused(_) | LinkError::Frame(_))),
        },
    };
    let others = members.members().iter().filter(|it| it.id != config.id && !it.is_learner());
    let running: Vec<_> = others.filter(answers).collect();
    let votes = |id| running.iter().any(|it| it.id == id) || counts_itself && id == config.id;
    let names: Vec<_> =
        running.iter().map(|it| format!("node {} at {}", it.id, it.client)).collect();
    ensure!(
        running.is_empty() || !members.is_quorum(votes),
        "the cluster has not lost its majority, because these voters answer: {}; nothing was \
         changed. Start this node again, or stop them if you mean to replace or move their cluster",
        names.join(", ")
    );
    Ok(())
}

/// The lineage of the new cluster. A directory at another address than its member's is only a copy, so
/// the original cluster will not yield to it.
pub fn next_lineage(config: &Settings, (old, members): (Lineage, &Membership)) -> Result<Lineage> {
    Ok(match placement::is_listed(config, members) {
        true => old.successor(random()?),
        false => Lineage::copy_of(old.fingerprint(&config.cluster.name), random()?),
    })
}
