//! Keeps clusters with the same name but different histories apart.
//!
//! A restore or quorum recovery starts a new lineage with a random number. An empty node adopts the
//! lineage of the member that admits it; a node with data never changes its own.

use std::collections::BTreeSet;

use super::Members;
use crate::config::Settings;
use crate::limits;
use crate::node::notices::Notices;
use crate::node::replica::Replica;
use crate::proto::hello::{Hello, HelloRefused, Refusal};
use crate::types::{ClusterId, Lineage, ServerId};

/// Which cluster of its name a server belongs to.
#[derive(Debug)]
pub struct Descent {
    pub lineage: Lineage,
    /// Servers with data of another one, that were told of in the log.
    strangers: BTreeSet<ServerId>,
}

impl Descent {
    /// As the data directory has it.
    pub fn new(lineage: Lineage) -> Descent {
        Descent { lineage, strangers: BTreeSet::new() }
    }
}

impl Members {
    /// Whether the sender's data, and ours, can be of one cluster.
    pub(super) fn check_lineage(
        &mut self,
        replica: &Replica,
        notices: &mut Notices,
        hello: &Hello,
    ) -> Result<(), HelloRefused> {
        if hello.lineage == self.descent.lineage || hello.is_blank != replica.is_blank() {
            return Ok(());
        }
        let text = lineage_text(hello, self.identity.server, self.descent.lineage);
        if !hello.is_blank {
            self.tell_stranger(notices, hello.sender, format!("refused a server: {text}"));
        }
        Err(HelloRefused { code: Refusal::Lineage, text })
    }

    /// Said once of each server in the log.
    pub(super) fn tell_stranger(&mut self, notices: &mut Notices, server: ServerId, text: String) {
        if self.descent.strangers.len() < limits::MEMBERS && self.descent.strangers.insert(server) {
            notices.push(text);
        }
    }

    /// The cluster that this server and one of that lineage are in together, once the hello is
    /// accepted.
    pub(super) fn cluster_of(
        &self,
        config: &Settings,
        lineage: Lineage,
        is_blank: bool,
    ) -> ClusterId {
        match is_blank || lineage == self.descent.lineage {
            true => self.identity.cluster,
            false => ClusterId::from_name(&config.cluster.name).of_lineage(lineage),
        }
    }

    /// A hello was accepted: if this server is blank, and the sender isn't, it belongs to the
    /// sender's cluster from now on. Returns the lineage if it is another one than before.
    pub(super) fn adopt(
        &mut self,
        replica: &Replica,
        notices: &mut Notices,
        cluster: ClusterId,
        lineage: Lineage,
    ) -> Option<Lineage> {
        if cluster == self.identity.cluster {
            return None;
        }
        assert!(replica.is_blank(), "a server with data keeps its lineage");
        self.identity.cluster = cluster;
        self.descent.lineage = lineage;
        for peer in self.known_peers.values_mut() {
            peer.cluster = cluster;
        }
        notices.push(format!(
            "belongs to the cluster's lineage {:016x} from now on, which admits it",
            lineage.0
        ));
        Some(lineage)
    }
}

/// What is said where two lineages meet; it fits [`limits::REFUSAL_BYTES`].
fn lineage_text(hello: &Hello, own: ServerId, lineage: Lineage) -> String {
    let (peer, theirs) = (hello.sender, hello.lineage);
    if hello.is_blank {
        return format!(
            "neither server {peer} nor server {own} has data, and they were admitted to different \
             lineages of the cluster"
        );
    }
    let before = match (theirs, lineage) {
        (Lineage::ZERO, _) => format!("server {peer}"),
        (_, Lineage::ZERO) => format!("server {own}"),
        _ => "one of them".to_owned(),
    };
    format!(
        "server {peer} has data of lineage {:016x}, server {own} of {:016x}: a restore lies \
         between them, and {before} belongs to the cluster before it; with an empty data \
         directory it can join the other",
        theirs.0, lineage.0
    )
}
