//! Notices another cluster that has this one's data, and decides whether this one must yield to it.
//!
//! A cluster yields, by fencing itself, in three cases:
//!
//! - It meets its successor. The operator has decided to replace it.
//! - It is a copy, and its origin serves and has a member in the place of one of its nodes. A minority
//!   of old nodes does not count, so a forgotten machine cannot stop a restored cluster.
//! - It is a node that has bootstrapped alone where another cluster has a member.
//!
//! The other cluster still dials its member's address. Each side learns from those refused handshakes
//! whether the other serves. A hello cannot grow, because a node refuses trailing bytes, so this uses
//! what the protocol already has:
//!
//! - The refusal's text ends with the refusing cluster's lineage and [`Standing`].
//! - A node that has been refused by a restored cluster names the receiver in its next hellos only
//!   while its own cluster serves. Its first hello always does, so only a second one counts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::limits;
use crate::proto::hello::Hello;
use crate::types::{Instant, Lineage, Nonce, ServerId};

/// How long another cluster must have served before it is reported. Most yield before that.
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
    pub(super) fn parse(refusal: &str) -> Option<(Lineage, Standing)> {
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
    /// The clusters that serve, each with the process that has dialled this one, or with zero if the
    /// sign was a refusal.
    serving: BTreeMap<(Lineage, Nonce), Seen>,
    /// The members whose address has led to a restored cluster since they were last connected.
    replaced_members: BTreeSet<ServerId>,
    /// The cluster that was last seen fenced, unless it has served since.
    fenced: Option<Lineage>,
    /// The rival that is reported.
    current: Option<Lineage>,
    /// The cluster to which this one must yield.
    prevailing: Option<Lineage>,
    /// The cluster to which it need not yield, because the operator has lifted that fence.
    overruled: Option<Lineage>,
}

impl Rivals {
    /// This node, whose cluster was restored, refuses the hello of another cluster. Returns whether
    /// that shows that the other cluster serves.
    pub fn note_hello(&mut self, now: Instant, hello: &Hello) -> bool {
        let key = (hello.lineage, hello.nonce);
        if hello.receiver == ServerId::ZERO {
            self.serving.remove(&key);
            return false;
        }
        let is_repeated = self.serving.contains_key(&key);
        self.note_serving(now, key);
        is_repeated
    }

    /// Another cluster has refused this node's hello to `peer`.
    pub fn note_refusal(
        &mut self,
        now: Instant,
        peer: Option<ServerId>,
        (lineage, standing): (Lineage, Standing),
    ) {
        if lineage.is_restored() && self.replaced_members.len() < limits::KNOWN_PEERS {
            self.replaced_members.extend(peer);
        }
        match standing {
            Standing::Serving => {
                self.fenced.take_if(|fenced| *fenced == lineage);
                self.note_serving(now, (lineage, Nonce::ZERO));
            }
            Standing::Fenced => self.fenced = Some(lineage),
            // A restarted node does not know of a fence before it has applied its log.
            Standing::Unavailable => {}
        }
    }

    fn note_serving(&mut self, now: Instant, key: (Lineage, Nonce)) {
        if self.serving.len() < limits::MEMBERS || self.serving.contains_key(&key) {
            self.serving.entry(key).or_insert(Seen { first: now, last: now }).last = now;
        }
    }

    pub fn note_connected(&mut self, peer: ServerId) {
        self.replaced_members.remove(&peer);
    }

    /// Makes this node refuse data commands in favour of `other` until the operator overrules that.
    pub fn yield_to(&mut self, other: Lineage) {
        if self.overruled != Some(other) {
            self.prevailing = Some(other);
        }
    }

    /// Records the cluster that `RAFT UNFENCE` has last overruled.
    pub fn overrule(&mut self, other: Option<Lineage>) {
        self.overruled = other;
        self.prevailing.take_if(|it| Some(*it) == other);
    }

    #[inline]
    pub fn prevailing(&self) -> Option<Lineage> {
        self.prevailing
    }

    pub fn is_fenced(&self, lineage: Lineage) -> bool {
        self.fenced == Some(lineage)
    }

    /// The receiver to name in a hello to `peer`.
    pub fn receiver(&self, peer: ServerId) -> ServerId {
        let is_named = self.own == Standing::Serving || !self.replaced_members.contains(&peer);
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
        let confirmed = self.serving.iter().find(|(_, it)| it.last.since(it.first) >= CONFIRMATION);
        let rival = confirmed.map(|((lineage, _), _)| *lineage).filter(|_| own != Standing::Fenced);
        let earlier = std::mem::replace(&mut self.current, rival);
        rival.filter(|_| rival != earlier)
    }
}
