//! Notices another cluster that serves beside this one, after a restore or a quorum recovery.
//!
//! The old cluster still lists the recovered node as its member, and dials it. Each side learns from
//! those refused handshakes whether the other serves. A hello cannot grow, because a node
//! refuses trailing bytes, so this uses what the protocol already has:
//!
//! - The refusal's text ends with the refusing cluster's lineage and [`Standing`].
//! - A node that has been refused by a restored cluster names the receiver in its next hellos only
//!   while its own cluster serves.
//!
//! A node's first hello always names the receiver, so a rival counts only once it has lasted.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::limits;
use crate::proto::hello::Hello;
use crate::types::{Instant, Lineage, ServerId};

/// How long another cluster must have served before it is reported.
const CONFIRMATION: Duration = Duration::from_secs(1);

/// Whether a cluster serves, as far as one of its nodes knows.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Standing {
    #[default]
    Unavailable,
    Serving,
    Fenced,
}

impl Standing {
    fn text(self) -> &'static str {
        match self {
            Standing::Unavailable => "is unavailable",
            Standing::Serving => "is serving",
            Standing::Fenced => "is fenced",
        }
    }

    /// The end of a refusal's text.
    pub fn suffix(self, lineage: Lineage) -> String {
        format!("; {} {}", lineage.hex(), self.text())
    }

    /// The inverse of [`Standing::suffix`]. Other refusals have none.
    fn parse(refusal: &str) -> Option<(Lineage, Standing)> {
        let (lineage, text) = refusal.rsplit_once("; ")?.1.split_once(' ')?;
        let all = [Standing::Unavailable, Standing::Serving, Standing::Fenced];
        Some((Lineage::parse(lineage)?, all.into_iter().find(|it| it.text() == text)?))
    }
}

/// The first and the last time of an unbroken series of signs that a cluster serves.
#[derive(Clone, Copy, Debug)]
struct Seen {
    first: Instant,
    last: Instant,
}

/// What refused handshakes have shown about other clusters. [`Rivals::review`] forgets old signs.
#[derive(Debug, Default)]
pub struct Rivals {
    pub own: Standing,
    /// The clusters that serve, each with the node that has dialled this one, or with zero if the
    /// sign was a refusal.
    serving: BTreeMap<(Lineage, ServerId), Seen>,
    /// When each member's address last led to a restored cluster.
    replaced_members: BTreeMap<ServerId, Instant>,
    /// The cluster that was last seen fenced, unless it has served since.
    fenced: Option<Lineage>,
    /// The rival that is reported.
    current: Option<Lineage>,
}

impl Rivals {
    /// This node, whose cluster was restored, refuses the hello of another cluster.
    pub fn note_hello(&mut self, now: Instant, hello: &Hello) {
        let key = (hello.lineage, hello.sender);
        if hello.receiver == ServerId::ZERO {
            self.serving.remove(&key);
        } else {
            self.note_serving(now, key);
        }
    }

    /// Another cluster has refused this node's hello to `peer`. Returns whether it is fenced.
    pub fn note_refusal(&mut self, now: Instant, peer: Option<ServerId>, text: &str) -> bool {
        let Some((lineage, standing)) = Standing::parse(text) else { return false };
        self.replaced_members.extend(peer.filter(|_| lineage.is_restored()).map(|id| (id, now)));
        match standing {
            Standing::Serving => {
                self.fenced.take_if(|fenced| *fenced == lineage);
                self.note_serving(now, (lineage, ServerId::ZERO));
            }
            Standing::Fenced => self.fenced = Some(lineage),
            // A restarted node does not know of a fence before it has applied its log.
            Standing::Unavailable => {}
        }
        self.is_fenced(lineage)
    }

    fn note_serving(&mut self, now: Instant, key: (Lineage, ServerId)) {
        if self.serving.len() < limits::MEMBERS || self.serving.contains_key(&key) {
            self.serving.entry(key).or_insert(Seen { first: now, last: now }).last = now;
        }
    }

    pub fn is_fenced(&self, lineage: Lineage) -> bool {
        self.fenced == Some(lineage)
    }

    /// The receiver to name in a hello to `peer`.
    pub fn receiver(&self, peer: ServerId) -> ServerId {
        let is_named = self.own == Standing::Serving || !self.replaced_members.contains_key(&peer);
        if is_named { peer } else { ServerId::ZERO }
    }

    /// Another cluster that serves. A fenced cluster has no rival.
    pub fn current(&self) -> Option<Lineage> {
        self.current
    }

    /// Records this cluster's standing. Returns a rival that has just been confirmed.
    pub fn review(&mut self, now: Instant, own: Standing) -> Option<Lineage> {
        self.own = own;
        self.serving.retain(|_, seen| now.since(seen.last) < limits::STRAY_LAPSE);
        self.replaced_members.retain(|_, at| now.since(*at) < limits::STRAY_LAPSE);
        let confirmed = self.serving.iter().find(|(_, it)| it.last.since(it.first) >= CONFIRMATION);
        let rival = confirmed.map(|((lineage, _), _)| *lineage).filter(|_| own != Standing::Fenced);
        let earlier = std::mem::replace(&mut self.current, rival);
        rival.filter(|_| rival != earlier)
    }
}
