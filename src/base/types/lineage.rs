//! What a lineage's number says about the origin of its cluster.
//!
//! The number says whether its cluster has replaced or copied another, and holds a hash of that one.
//! For a cluster from before command set 10, this is the only record of its
//! [`Ancestry`](super::Ancestry). The layouts, from the highest bit:
//!
//! ```text
//! bootstrapped   b007ed   40 random bits
//! successor      5c       28 bits: line      8 bits: generation   20 random bits
//! copy           c0       28 bits: origin    28 random bits
//! ```
//!
//! A successor results from a takeover. Its line is a hash of the first lineage that was taken over,
//! and its generation counts the takeovers since. A copy results from a restore or a change of all
//! addresses. It starts a new line, so a takeover of a copy never replaces the original.
//!
//! Releases up to 0.7.0 drew all 64 bits at random for both. The chance that such a number appears to
//! be related to a given cluster is below one in 2^35.

use super::{ClusterId, Lineage, Revision, WallClock, fnv};
use crate::limits;

const BOOTSTRAPPED: u64 = 0x00b0_07ed;
const SUCCESSOR: u64 = 0x5c;
const COPY: u64 = 0xc0;

const fn low_bits(number: u64, count: u32) -> u64 {
    number & ((1 << count) - 1)
}

const fn tag_of(number: u64) -> u64 {
    fnv(number, &number.to_be_bytes()) >> 36
}

impl Revision {
    /// The revision after which a cluster continues that takes this data at the time `now`. `None` if
    /// that would overflow.
    pub fn after_copy(self, now: WallClock) -> Option<Revision> {
        let by_clock = now.0.checked_mul(limits::RESTORE_REVISIONS_A_MS);
        let later = by_clock.filter(|by_clock| *by_clock > self.0);
        later.or(self.0.checked_add(limits::RESTORE_REVISIONS)).map(Revision)
    }
}

impl Lineage {
    /// The identity that a bootstrapped cluster derives from a random `seed`.
    pub const fn bootstrapped(seed: u64) -> Lineage {
        Lineage(BOOTSTRAPPED << 40 | seed >> 24)
    }

    /// The lineage of a cluster that takes over from this one.
    #[must_use]
    pub fn successor(self, random: u64) -> Lineage {
        let (line, generation) = self.succession();
        let generation = u64::from(generation.saturating_add(1));
        Lineage(SUCCESSOR << 56 | line << 28 | generation << 20 | low_bits(random, 20))
    }

    /// The lineage of a copy of the cluster with this [fingerprint](Lineage::fingerprint).
    pub fn copy_of(origin: u64, random: u64) -> Lineage {
        Lineage(COPY << 56 | tag_of(origin) << 28 | low_bits(random, 28))
    }

    /// Whether [`Lineage::copy_of`] has made this lineage from that random number.
    pub fn is_copy_with(self, random: u64) -> bool {
        self.is_copy() && low_bits(self.0 ^ random, 28) == 0
    }

    /// Identifies the cluster with this lineage and name by a number that its backups have too.
    pub fn fingerprint(self, name: &str) -> u64 {
        match self.is_bootstrapped() {
            true => self.0,
            false => ClusterId::from_name(name).of_lineage(self).0,
        }
    }

    /// Whether a bootstrap started this lineage. A cluster acquires it while running, so unlike the
    /// lineage of a restore it does not change the [`ClusterId`] in messages and files.
    pub const fn is_bootstrapped(self) -> bool {
        self.0 >> 40 == BOOTSTRAPPED
    }

    /// Whether this lineage began with the data of another.
    pub const fn is_restored(self) -> bool {
        self.0 != 0 && !self.is_bootstrapped()
    }

    pub const fn is_successor(self) -> bool {
        self.0 >> 56 == SUCCESSOR
    }

    pub const fn is_copy(self) -> bool {
        self.0 >> 56 == COPY
    }

    /// Whether this cluster has taken over from `other`, directly or through further takeovers.
    pub(super) fn succeeds(self, other: Lineage) -> bool {
        let [own, theirs] = [self, other].map(Lineage::succession);
        other != Lineage::ZERO && own.0 == theirs.0 && own.1 > theirs.1
    }

    /// Whether this cluster has taken over from `other`, or is a copy of it. Both have this name.
    pub(super) fn comes_from(self, other: Lineage, name: &str) -> bool {
        self.succeeds(other) || self.is_copy() && self.tag() == tag_of(other.fingerprint(name))
    }

    /// Whether both clusters name the same one as the source of their data.
    pub(super) fn has_same_source(self, other: Lineage) -> bool {
        [self, other].iter().all(|it| it.is_copy() || it.is_successor())
            && self.tag() == other.tag()
    }

    /// The revision after which a cluster starts that bootstraps under command set 9. It is random, so
    /// that the IDs and watch positions of an earlier cluster at the same addresses mean nothing to it.
    pub const fn random_revision(self) -> Revision {
        Revision(low_bits(self.0, 30))
    }

    /// The same for later command sets. It follows the clock, so it is above the earlier cluster's.
    pub fn first_revision(self, now: WallClock) -> Revision {
        let ms = now.0.saturating_sub(limits::FIRST_REVISION_EPOCH_MS);
        let by_clock = ms.saturating_mul(limits::FIRST_REVISIONS_A_MS).min(limits::FIRST_REVISION);
        Revision(by_clock + low_bits(self.0, 10)).max(self.random_revision())
    }

    fn tag(self) -> u64 {
        low_bits(self.0 >> 28, 28)
    }

    /// The line of takeovers, and this cluster's generation in it.
    fn succession(self) -> (u64, u8) {
        if self.is_successor() { (self.tag(), (self.0 >> 20) as u8) } else { (tag_of(self.0), 0) }
    }

    /// The form that operators see.
    pub fn hex(self) -> String {
        format!("{:016x}", self.0)
    }

    /// The inverse of [`Lineage::hex`]. Zero is not the lineage of any one cluster.
    pub fn parse(text: &str) -> Option<Lineage> {
        let mut bytes = [0; 8];
        hex::decode_to_slice(text, &mut bytes).ok()?;
        Some(Lineage(u64::from_be_bytes(bytes))).filter(|lineage| *lineage != Lineage::ZERO)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn first_revision_follows_the_clock_and_fits_a_lua_number() {
        let at = |seed, ms| Lineage::bootstrapped(seed).first_revision(WallClock(ms)).0;
        let today = 1_800_000_000_000;
        assert!(at(0, today + 1000) > at(u64::MAX, today) + 190_000);
        assert!(at(u64::MAX, u64::MAX) < 10u64.pow(14) - 10u64.pow(12));
        assert_ne!(at(1 << 40, 0), at(2 << 40, 0), "a wrong clock leaves it random");
    }

    proptest! {
        #[test]
        fn only_a_takeover_succeeds_and_a_copy_names_its_origin([seed, a, b] in any::<[u64; 3]>()) {
            let copy_of = |origin: Lineage, random| Lineage::copy_of(origin.fingerprint("main"), random);
            let stranger = Lineage::bootstrapped(!seed);
            for first in [Lineage::bootstrapped(seed), copy_of(stranger.successor(a), b), Lineage(seed >> 8 | 1)] {
                let (second, copy) = (first.successor(a), copy_of(first, a));
                let third = second.successor(b);
                prop_assert!(second.succeeds(first) && third.succeeds(first) && third.succeeds(second));
                for other in [first, copy, copy.successor(b), stranger.successor(b)] {
                    prop_assert!(!other.succeeds(first) && !other.succeeds(second));
                }
                prop_assert!(!second.succeeds(first.successor(b)));
                prop_assert!(copy.comes_from(first, "main") && !copy.comes_from(copy_of(first, b), "main"));
                prop_assert!(copy_of(third, b).comes_from(third, "main"));
                prop_assert!(!first.comes_from(copy, "main") && !copy.comes_from(stranger, "main"));
            }
        }
    }
}
