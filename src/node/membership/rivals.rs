//! Collects what handshakes show about other clusters, for [`raftkv_base::meeting`] to decide on.
//!
//! A cluster dials its members' addresses, so it soon meets a cluster that runs at one of them. Each
//! side learns from those refused handshakes what the other is:
//!
//! - A refusal has the refusing cluster's [`Introduction`]. The next hellos to that address answer it.
//! - The refusal's text ends with the refusing cluster's lineage and [`Standing`].
//! - A node that has been refused by another cluster names the receiver in its next hellos only while
//!   its own cluster serves. It does so until it has read a refusal, so only a series of hellos counts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raftkv_base::limits;
use raftkv_base::meeting::{Claim, Standing};
use raftkv_base::types::{Identity, Incarnation, Instant, Lineage, Nonce, ServerId};
use raftkv_proto::hello::{Hello, PeerRefusal, Refusal};
use raftkv_proto::introduction::Introduction;

/// How long another cluster must have been seen to serve, and how often.
const CONFIRMATION: (Duration, u32) = (Duration::from_millis(500), 3);

const STANDINGS: [(Standing, &str); 3] = [
    (Standing::Unavailable, "is unavailable"),
    (Standing::Serving, "is serving"),
    (Standing::Fenced, "is fenced"),
];

/// The end of a refusal's text.
pub(super) fn suffix(lineage: Lineage, standing: Standing) -> String {
    let (_, text) = STANDINGS.iter().find(|it| it.0 == standing).expect("all are listed");
    format!("; {} {text}", lineage.hex())
}

/// The inverse of [`suffix`]. Other refusals have none.
fn parse_suffix(refusal: &str) -> Option<(Lineage, Standing)> {
    let (lineage, text) = refusal.rsplit_once("; ")?.1.split_once(' ')?;
    Some((Lineage::parse(lineage)?, STANDINGS.iter().find(|it| it.1 == text)?.0))
}

/// The first and the last time of an unbroken series of signs that a cluster serves.
#[derive(Clone, Copy, Debug)]
struct Seen {
    first: Instant,
    last: Instant,
    count: u32,
}

impl Seen {
    fn is_confirmed(&self) -> bool {
        self.last.since(self.first) >= CONFIRMATION.0 && self.count >= CONFIRMATION.1
    }
}

/// Something that a handshake shows about another cluster. It lapses unless it is repeated.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Sign {
    /// It has dialled this node.
    Called,
    Claims(Claim),
    /// It has admitted a member with this node's ID and address, and another data directory.
    ClaimsId,
    /// It has answered this node's hello.
    Answered,
    /// One of its nodes has the ID or the address of a node in this node's configuration.
    Listed,
    /// The same for a member of this node's cluster.
    InMembersPlace,
}

/// Another cluster that this node has met recently.
#[derive(Debug)]
pub(super) struct Met {
    pub(super) introduction: Introduction,
    pub(super) since: Instant,
    /// Its node that has last dialled this one.
    pub(super) caller: ServerId,
    signs: BTreeMap<Sign, Instant>,
}

impl Met {
    pub(super) fn note(&mut self, now: Instant, sign: Sign, is_so: bool) {
        self.signs.extend(is_so.then_some((sign, now)));
    }

    pub(super) fn has(&self, sign: Sign) -> bool {
        self.signs.contains_key(&sign)
    }

    pub(super) fn claim(&self) -> Claim {
        let claims = [Claim::Admitted, Claim::Added];
        claims.into_iter().find(|it| self.has(Sign::Claims(*it))).unwrap_or_default()
    }
}

/// What handshakes have shown about other clusters.
#[derive(Debug, Default)]
pub(crate) struct Rivals {
    pub(crate) own: Standing,
    /// By lineage, which is zero if a refusal has not named it.
    pub(super) met: BTreeMap<Lineage, Met>,
    /// The clusters that serve, each with the process that has dialled this one, or with zero if the
    /// sign was a refusal.
    serving: BTreeMap<(Lineage, Nonce), Seen>,
    /// The members whose address has led to another cluster since they were last connected.
    replaced_members: BTreeSet<ServerId>,
    /// When such an address has last answered with an introduction.
    introduced: BTreeMap<ServerId, Instant>,
    /// The cluster that was last seen fenced, unless it has served since.
    fenced: Option<Lineage>,
    /// The rival that is reported.
    current: Option<Lineage>,
    /// The cluster to which this one must yield.
    prevailing: Option<Lineage>,
    /// The cluster to which it need not yield, because the operator has lifted that fence.
    pub(super) overruled: Option<Lineage>,
}

impl Rivals {
    /// The record of a cluster, unless this node has met too many.
    pub(super) fn meet(
        &mut self,
        now: Instant,
        lineage: Lineage,
        introduction: Option<&Introduction>,
    ) -> Option<&mut Met> {
        self.forget_old_signs(now);
        if self.met.len() >= limits::MEMBERS && !self.met.contains_key(&lineage) {
            return None;
        }
        let met = self.met.entry(lineage).or_insert_with(|| Met {
            introduction: Introduction::of_lineage(lineage),
            since: now,
            caller: ServerId::ZERO,
            signs: BTreeMap::new(),
        });
        // A node that has not caught up knows less of the ancestry than its peers.
        let known = met.introduction.ancestry.lineages().len();
        if let Some(new) = introduction
            && new.ancestry.own() == lineage
            && new.ancestry.lineages().len() >= known
        {
            met.introduction.clone_from(new);
        }
        Some(met)
    }

    /// Records the hello of a node with another cluster's data. `own` is this node.
    pub(super) fn note_hello(
        &mut self,
        now: Instant,
        own: Identity,
        hello: &Hello,
    ) -> Option<&mut Met> {
        let met = self.meet(now, hello.lineage, hello.introduction.as_ref())?;
        let is_admitted = hello.receiver_incarnation != Incarnation::ZERO;
        met.caller = hello.sender;
        met.note(now, Sign::Called, true);
        met.note(now, Sign::Claims(Claim::Admitted), is_admitted);
        met.note(now, Sign::Claims(Claim::Added), hello.receiver == own.server);
        met.note(
            now,
            Sign::ClaimsId,
            is_admitted
                && hello.receiver_incarnation != own.incarnation
                && [own.server, ServerId::ZERO].contains(&hello.receiver),
        );
        Some(met)
    }

    /// Records whether the sender's cluster serves. Only a hello that is refused for its lineage shows
    /// that, because no other answer makes the sender stop naming this node.
    pub(super) fn note_refused_hello(&mut self, now: Instant, hello: &Hello) {
        let key = (hello.lineage, hello.nonce);
        match hello.receiver {
            ServerId::ZERO => drop(self.serving.remove(&key)),
            _ => self.note_serving(now, key),
        }
    }

    /// Records that another cluster has refused this node's hello to `peer`, or to an address whose ID
    /// this node does not know.
    pub(super) fn note_refusal(
        &mut self,
        now: Instant,
        peer: Option<ServerId>,
        refused: &PeerRefusal,
    ) {
        let (suffix, introduction) = (parse_suffix(&refused.text), refused.introduction.as_ref());
        if let Some(peer) = peer
            && refused.code == Refusal::Lineage
            && self.replaced_members.len() < limits::KNOWN_PEERS
        {
            self.replaced_members.insert(peer);
            self.introduced.extend(introduction.map(|_| (peer, now)));
        }
        match suffix {
            Some((lineage, Standing::Serving)) => {
                self.fenced.take_if(|fenced| *fenced == lineage);
                self.note_serving(now, (lineage, Nonce::ZERO));
            }
            Some((lineage, Standing::Fenced)) => {
                self.fenced = Some(lineage);
                self.serving.retain(|(it, _), _| *it != lineage);
            }
            // A restarted node does not know of a fence before it has applied its log.
            Some((_, Standing::Unavailable)) | None => {}
        }
        let lineage = introduction.map(|it| it.ancestry.own()).or(suffix.map(|it| it.0));
        if let Some(met) = self.meet(now, lineage.unwrap_or_default(), introduction) {
            met.note(now, Sign::Answered, true);
            met.note(now, Sign::Listed, true);
            met.note(now, Sign::InMembersPlace, peer.is_some());
        }
    }

    fn note_serving(&mut self, now: Instant, key: (Lineage, Nonce)) {
        self.forget_old_signs(now);
        if self.serving.len() < limits::MEMBERS || self.serving.contains_key(&key) {
            let seen = self.serving.entry(key).or_insert(Seen { first: now, last: now, count: 0 });
            (seen.last, seen.count) = (now, seen.count.saturating_add(1));
        }
    }

    pub(super) fn forget_old_signs(&mut self, now: Instant) {
        let is_recent = |at: Instant| now.since(at) < limits::STRAY_LAPSE;
        self.serving.retain(|_, seen| is_recent(seen.last));
        self.introduced.retain(|_, at| is_recent(*at));
        self.met.retain(|_, met| {
            met.signs.retain(|_, at| is_recent(*at));
            !met.signs.is_empty()
        });
    }

    pub(crate) fn note_connected(&mut self, peer: ServerId) {
        self.replaced_members.remove(&peer);
        self.introduced.remove(&peer);
    }

    /// Makes this node refuse data commands in favour of `other` until the operator overrules that.
    pub(crate) fn yield_to(&mut self, other: Lineage) {
        if self.overruled != Some(other) {
            self.prevailing = Some(other);
        }
    }

    /// Records the cluster that `RAFT UNFENCE` has last overruled.
    pub(crate) fn overrule(&mut self, other: Option<Lineage>) {
        self.overruled = other;
        self.prevailing.take_if(|it| Some(*it) == other);
    }

    #[inline]
    pub(crate) fn prevailing(&self) -> Option<Lineage> {
        self.prevailing
    }

    pub(super) fn standing_of(&self, lineage: Lineage) -> Standing {
        let mut serving = self.serving.iter().filter(|((it, _), _)| *it == lineage);
        match self.fenced == Some(lineage) {
            _ if serving.any(|(_, seen)| seen.is_confirmed()) => Standing::Serving,
            true => Standing::Fenced,
            false => Standing::Unavailable,
        }
    }

    /// The receiver to name in a hello to `peer`.
    pub(super) fn receiver(&self, peer: ServerId) -> ServerId {
        let is_named = self.own == Standing::Serving || !self.replaced_members.contains(&peer);
        if is_named { peer } else { ServerId::ZERO }
    }

    /// Whether a hello to `peer` should have an introduction.
    pub(super) fn is_introduced(&self, peer: ServerId) -> bool {
        self.introduced.contains_key(&peer)
    }

    /// Another cluster that serves. A fenced cluster has no rival.
    pub(crate) fn current(&self) -> Option<Lineage> {
        self.current
    }

    /// Records this cluster's standing. Returns a rival that has just been confirmed. Two bootstrapped
    /// clusters share no data, so they are no rivals.
    pub(crate) fn review(&mut self, lineage: Lineage, own: Standing) -> Option<Lineage> {
        self.own = own;
        let confirmed = self.serving.iter().filter(|(_, it)| it.is_confirmed());
        let rival = confirmed.map(|((other, _), _)| *other).find(|other| {
            *other != lineage
                && own != Standing::Fenced
                && (lineage.is_restored() || other.is_restored())
        });
        let earlier = std::mem::replace(&mut self.current, rival);
        rival.filter(|_| rival != earlier)
    }
}
