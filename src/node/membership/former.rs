//! Keeps the initial members of a cluster that has grown from bootstrapping a second, empty one.
//!
//! A bootstrap needs every configured node, but a configuration may omit the members that were added
//! later. The driver therefore notes those outside the data directory. An empty node with such a note
//! takes part in a bootstrap only once each of them has shown that it has no data either.

use raftkv_base::types::ServerId;
use raftkv_config::Settings;
use raftkv_proto::hello::Hello;
use raftkv_replica::Replica;

use super::Members;

/// The members that an earlier process of this node has noted.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct FormerMembers {
    /// Each one's ID and peer address.
    pub members: Vec<(ServerId, String)>,
    /// The command that removes the note.
    pub removal: String,
}

impl FormerMembers {
    pub(super) fn addresses(&self) -> Vec<String> {
        self.members.iter().map(|(_, address)| address.clone()).collect()
    }
}

impl Members {
    /// Holds the bootstrap for those of these members that the configuration omits.
    pub(crate) fn await_former(
        &mut self,
        config: &Settings,
        replica: &mut Replica,
        former: FormerMembers,
    ) {
        self.former = former;
        let may_bootstrap = replica.raft().is_bootstrapping();
        self.former.members.retain(|(id, _)| may_bootstrap && !is_listed(config, *id));
        replica.raft_mut().hold_bootstrap(!self.former.members.is_empty());
    }

    pub(super) fn note_former(&mut self, replica: &mut Replica, hello: &Hello) {
        self.former.members.retain(|(id, _)| *id != hello.sender || !hello.is_blank);
        replica.raft_mut().hold_bootstrap(!self.former.members.is_empty());
    }

    /// Why the cluster does not bootstrap yet.
    pub(crate) fn bootstrap_problem(&self, replica: &Replica) -> Option<String> {
        let FormerMembers { members, removal } = &self.former;
        if members.is_empty()
            || !replica.raft().is_bootstrapping()
            || replica.raft().is_recovering()
        {
            return replica.raft().bootstrap_problem();
        }
        let members: Vec<_> =
            members.iter().map(|(id, peer)| format!("node {id} at {peer}")).collect();
        Some(format!(
            "this node has no data, but its cluster also had {}, which its configuration omits; start \
             those nodes. To start a new, empty cluster without them, run `{removal}` and restart \
             this node",
            members.join(", ")
        ))
    }
}

/// See [`Node::unlisted_members`](crate::Node::unlisted_members).
pub(crate) fn unlisted_members(
    config: &Settings,
    replica: &Replica,
) -> Option<Vec<(ServerId, String)>> {
    let members = replica.raft().membership().members();
    let is_member = replica.member(replica.id()).is_some();
    let unlisted =
        members.iter().filter(|it| is_member && it.has_incarnation() && !is_listed(config, it.id));
    (!members.is_empty()).then(|| unlisted.map(|it| (it.id, it.peer.clone())).collect())
}

fn is_listed(config: &Settings, id: ServerId) -> bool {
    config.cluster.nodes.iter().any(|node| node.id == id)
}
