//! Keeps clusters with the same name but different histories apart.
//!
//! Every cluster has a random lineage. A restore or quorum recovery creates one; a bootstrapped
//! cluster derives one from its log when command set 2 comes into force, and is zero until then. An
//! empty node adopts the lineage of the member that admits it.

use std::collections::BTreeSet;

use raftkv_base::limits;
use raftkv_base::meeting::Standing;
use raftkv_base::types::{Ancestry, ClusterId, Instant, Lineage, ServerId};
use raftkv_config::Settings;
use raftkv_proto::hello::{Hello, PeerRefusal, Refusal};
use raftkv_replica::{CLUSTER_MISMATCH, Notices, Replica};

use super::{Members, rivals};

/// Starts the text of a refusal between two nodes that both have no data.
const BOTH_BLANK: &str = "neither server";

/// What is wrong with a node that was added to a cluster and refuses it, and how to fix that.
pub(crate) const STRAY: &str = "has formed a cluster of its own, probably because it was started without \
                         `join`; stop it, move its data directory away, and start it with --join";

/// This node's lineage, and the mismatches that it has seen.
#[derive(Debug)]
pub(crate) struct LineageState {
    pub(crate) lineage: Lineage,
    /// Starts with that lineage, unless it is zero.
    ancestry: Ancestry,
    /// The nodes of another lineage that have been logged.
    foreign_nodes: BTreeSet<ServerId>,
}

impl LineageState {
    /// Starts with the lineage stored in the data directory.
    pub(crate) fn new(lineage: Lineage) -> LineageState {
        LineageState { lineage, ancestry: Ancestry::new([lineage]), foreign_nodes: BTreeSet::new() }
    }
}

impl Members {
    pub(crate) fn ancestry(&self) -> &Ancestry {
        &self.lineage_state.ancestry
    }

    /// Checks that the sender's data and this node's can belong to one cluster.
    pub(super) fn check_lineage(
        &mut self,
        config: &Settings,
        replica: &Replica,
        notices: &mut Notices,
        now: Instant,
        hello: &Hello,
    ) -> Result<(), PeerRefusal> {
        let (own, is_shared) = (self.lineage(), self.may_share_history(replica, hello));
        let is_invitation = replica.is_blank() && !hello.is_blank && hello.lineage != own;
        if is_invitation || !is_shared && !hello.is_blank {
            self.note_stranger(config, replica, now, hello);
        }
        match is_shared {
            true if is_invitation => return self.check_invitation(notices, now, hello),
            true => return Ok(()),
            false => {}
        }
        let text = lineage_text(hello, self.identity.server, own, self.rivals.own);
        if !hello.is_blank {
            self.rivals.note_refused_hello(now, hello);
            let notice = format!("{CLUSTER_MISMATCH}: refused a server: {text}");
            self.log_mismatch(notices, hello.sender, notice);
        }
        Err(PeerRefusal::new(Refusal::Lineage, text))
    }

    fn may_share_history(&self, replica: &Replica, hello: &Hello) -> bool {
        let (own, theirs) = (self.lineage_state.lineage, hello.lineage);
        let raft = replica.raft();
        let is_restored = own.is_restored() || theirs.is_restored();
        let is_undecided = !is_restored && (own == Lineage::ZERO || theirs == Lineage::ZERO);
        match (replica.is_blank(), hello.is_blank) {
            _ if own == theirs => true,
            (false, true) => true,
            (true, true) => !is_restored,
            // An empty node must not be fed by two clusters at once.
            (true, false) if own.is_restored() => {
                // Another restore must not take it from the cluster that it is joining.
                !self.known_peers.keys().any(|id| *id != hello.sender && raft.has_link(*id))
            }
            (true, false) => {
                is_restored || is_undecided || !self.known_peers.keys().any(|id| raft.has_link(*id))
            }
            // One side has not applied the entry that gives the identity. Incarnations are random,
            // so knowing the other side's proves a common history.
            (false, false) => {
                let member = raft.membership().member(hello.sender);
                let met = self.known_peers.get(&hello.sender).map(|known| known.incarnation);
                let knows_sender = [member.map(|member| member.incarnation), met]
                    .contains(&Some(hello.sender_incarnation));
                // A node without an identity relies on the incarnation checks that follow.
                let is_invited =
                    own == Lineage::ZERO || member.is_some_and(|member| !member.has_incarnation());
                is_undecided
                    && (knows_sender
                        || is_invited
                        || hello.receiver_incarnation == self.identity.incarnation)
            }
        }
    }

    /// Adopts the ancestry that the log or a snapshot records, and with it the identity of a
    /// bootstrapped cluster.
    #[inline]
    pub(crate) fn adopt_ancestry(&mut self, recorded: &Ancestry) {
        let state = &mut self.lineage_state;
        if recorded.own().is_bootstrapped() && !state.lineage.is_restored() {
            state.lineage = recorded.own();
        }
        if state.ancestry != *recorded && recorded.own() != Lineage::ZERO {
            state.ancestry = recorded.of_descendant(state.lineage);
        }
    }

    /// A node that this one dialled belongs to another cluster.
    pub(super) fn note_mismatch(
        &mut self,
        replica: &Replica,
        notices: &mut Notices,
        now: Instant,
        peer: Option<ServerId>,
        refused: &PeerRefusal,
    ) {
        let text = &refused.text;
        // After a restore, empty nodes adopt the new lineage one by one and refuse each other until
        // both have. The text decides: this node may have received data since it sent its hello.
        if text.starts_with(BOTH_BLANK) {
            return;
        }
        self.rivals.note_refusal(now, peer, refused);
        let mut notice = format!("{CLUSTER_MISMATCH}: refused by a peer: {text}");
        if let Some(new) = peer.and_then(|id| replica.member(id)).filter(|it| !it.has_incarnation())
        {
            notice += &format!("; if its address is right, server {} {STRAY}", new.id);
        }
        self.log_mismatch(notices, peer.unwrap_or(ServerId::ZERO), notice);
    }

    /// The addresses to dial without knowing their node IDs. A joining node asks there for
    /// admission, and a bootstrapping one whether former members have data. A node that is its
    /// cluster's only member checks there whether its configured peers run another.
    pub(crate) fn addresses_to_probe(&self, config: &Settings, replica: &Replica) -> Vec<String> {
        match replica.raft().membership().members() {
            // Its predecessor's nodes must neither serve nor, if they are empty, bootstrap.
            [_] if self.lineage().is_successor() && !config.join.is_empty() => config.join.clone(),
            [only] if only.id == replica.id() => config
                .cluster
                .nodes
                .iter()
                .filter(|node| node.id != only.id)
                .map(|node| node.peer.clone())
                .collect(),
            [] if !config.join.is_empty() && self.is_invited() => {
                let listed = config.cluster.nodes.iter().filter(|node| node.id != replica.id());
                let listed = listed.map(|node| &node.peer).filter(|it| !config.join.contains(it));
                config.join.iter().chain(listed).cloned().collect()
            }
            [] if config.join.is_empty() => self.former.addresses(),
            _ => self.asks_to_join(config, replica).to_vec(),
        }
    }

    /// Logs a mismatch once per node.
    pub(super) fn log_mismatch(&mut self, notices: &mut Notices, server: ServerId, text: String) {
        if self.lineage_state.foreign_nodes.len() < limits::MEMBERS
            && self.lineage_state.foreign_nodes.insert(server)
        {
            notices.push(text);
        }
    }

    /// The cluster ID that this node shares with a peer of `lineage` once the handshake is
    /// accepted.
    pub(super) fn cluster_of(
        &self,
        config: &Settings,
        lineage: Lineage,
        is_blank: bool,
    ) -> ClusterId {
        match is_blank || lineage == self.lineage_state.lineage {
            true => self.identity.cluster,
            false => ClusterId::from_name(&config.cluster.name).of_lineage(lineage),
        }
    }

    /// After an accepted handshake, an empty node adopts the cluster of a sender that has data.
    /// Returns the lineage if it has changed.
    pub(super) fn adopt(
        &mut self,
        replica: &Replica,
        notices: &mut Notices,
        cluster: ClusterId,
        hello: &Hello,
    ) -> Option<Lineage> {
        let (lineage, is_sender_blank) = (hello.lineage, hello.is_blank);
        let takes_identity = replica.is_blank()
            && lineage.is_bootstrapped()
            && lineage != self.lineage_state.lineage
            && !is_sender_blank;
        if cluster == self.identity.cluster && !takes_identity {
            return None;
        }
        assert!(replica.is_blank(), "a server with data keeps its lineage");
        self.set_lineage(cluster, lineage);
        notices.push(format!(
            "adopted lineage {:016x} from the cluster that is admitting this node",
            lineage.0
        ));
        Some(lineage)
    }

    pub(crate) fn set_lineage(&mut self, cluster: ClusterId, lineage: Lineage) {
        (self.identity.cluster, self.lineage_state.lineage) = (cluster, lineage);
        self.lineage_state.ancestry = Ancestry::new([lineage]);
        self.known_peers.values_mut().for_each(|peer| peer.cluster = cluster);
    }
}

/// Describes a lineage mismatch, within [`limits::REFUSAL_BYTES`].
fn lineage_text(hello: &Hello, own: ServerId, lineage: Lineage, standing: Standing) -> String {
    let (peer, theirs) = (hello.sender, hello.lineage);
    if hello.is_blank {
        return format!(
            "{BOTH_BLANK} {peer} nor server {own} has data, and they were admitted to different \
             lineages of the cluster"
        );
    }
    let before = match (theirs.is_restored(), lineage.is_restored()) {
        (false, true) => format!("server {peer}"),
        (true, false) => format!("server {own}"),
        (true, true) => "one of them".to_owned(),
        (false, false) => {
            return format!(
                "server {peer} (lineage {:016x}) and server {own} (lineage {:016x}) belong to \
                 different clusters; check the peer addresses, or empty one data directory to let \
                 that node join the other",
                theirs.0, lineage.0
            );
        }
    };
    let text = format!(
        "server {peer} has data of lineage {:016x}, server {own} of {:016x}: the cluster was \
         restored, and {before} belongs to the old cluster; with an empty data directory it can \
         join the other",
        theirs.0, lineage.0
    );
    let suffix = rivals::suffix(lineage, standing);
    format!("{text:.0$}{suffix}", limits::REFUSAL_BYTES - suffix.len())
}
