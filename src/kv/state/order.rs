//! The order in which a small hash or set lists its members.
//!
//! Redis promises no order, but it stores a small collection as an array, and libraries rely on the
//! result: a set of integers is sorted, and anything else is in the order of insertion. The tree of
//! a collection is ordered by the hashes of its members. So while a collection is within Redis's
//! default limits, its root also has each member's position in the listing. That costs one byte per
//! member, or two above 256 members, and lookups do not use it.
//!
//! As in Redis, a collection that has exceeded a limit never gets its order back.

use byteorder::{ByteOrder as _, LittleEndian};
use raftkv_commands::Kind;
use raftkv_proto::integer::parse_integer;

use super::collection::{Collection, Pair};
use super::store::{RootHeader, Store};

/// `hash-max-listpack-entries` and `set-max-intset-entries`
const FIELDS_OR_INTEGERS: usize = 512;
/// `set-max-listpack-entries` and `zset-max-listpack-entries`
pub(crate) const MEMBERS: usize = 128;
/// The limit on a name or a value: `hash-max-listpack-value` and its equivalents.
pub(crate) const ELEMENT_BYTES: usize = 64;

/// Up to this many members, a position takes one byte.
const NARROW_MEMBERS: usize = 1 << u8::BITS;

/// The discriminants are the values of [`RootHeader::ORDER`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Order {
    /// Another type, or a collection from before command set 5. While it is small, it is listed
    /// sorted by name.
    None = 0,
    /// A set of integers.
    Numeric = 0x10,
    /// The root has the position in the listing of the member at each rank.
    Positions = 0x20,
    /// It has exceeded a limit, and is listed in the order of its tree.
    Outgrown = 0x30,
}

/// The name in the key of a member's entry, which starts with the name's hash.
pub(crate) fn name(key: &[u8]) -> &[u8] {
    &key[size_of::<u32>()..]
}

/// The size of each position, given the number of members or the size of all their positions.
#[inline]
fn width(members_or_bytes: usize) -> usize {
    if members_or_bytes > NARROW_MEMBERS { 2 } else { 1 }
}

fn decode(positions: &[u8]) -> Vec<u16> {
    match width(positions.len()) {
        1 => positions.iter().copied().map(u16::from).collect(),
        _ => positions.as_chunks().0.iter().copied().map(u16::from_le_bytes).collect(),
    }
}

/// Applies `change` to each of the encoded positions.
#[inline]
fn shift(positions: &mut [u8], change: impl Fn(u16) -> u16) {
    if width(positions.len()) == 1 {
        return positions.iter_mut().for_each(|it| *it = change((*it).into()) as u8);
    }
    let wide = positions.as_chunks_mut().0.iter_mut();
    wide.for_each(|it| *it = change(u16::from_le_bytes(*it)).to_le_bytes());
}

/// Given the position of each item, returns the item at each position, and vice versa.
fn inverse(permutation: &[u16]) -> Vec<u16> {
    let mut inverse = vec![0; permutation.len()];
    (0..).zip(permutation).for_each(|(from, to)| inverse[usize::from(*to)] = from);
    inverse
}

/// The ranks of integers in ascending order. Any other member comes last.
fn sort_numerically<'a>(entries: impl Iterator<Item = Pair<'a>>) -> Vec<u16> {
    let value = |(key, _): Pair<'_>| parse_integer(name(key)).map_or(i128::MAX, i128::from);
    let mut ranked: Vec<(i128, u16)> = entries.map(value).zip(0..).collect();
    ranked.sort_unstable();
    ranked.into_iter().map(|(_, rank)| rank).collect()
}

impl Order {
    /// The order of an empty collection.
    pub(crate) fn new(kind: Kind) -> Order {
        match kind {
            Kind::Hash => Order::Positions,
            Kind::Set => Order::Numeric,
            _ => Order::None,
        }
    }

    /// Whether the collection is listed in Redis's order.
    #[inline]
    pub(crate) fn is_kept(self) -> bool {
        matches!(self, Order::Numeric | Order::Positions)
    }

    /// The order of a root with this tag.
    #[inline]
    pub(crate) fn of_tag(tag: u8) -> Order {
        [Order::None, Order::Numeric, Order::Positions, Order::Outgrown]
            [usize::from((tag & RootHeader::ORDER) >> RootHeader::ORDER.trailing_zeros())]
    }

    /// Its bits in a root's tag.
    #[inline]
    pub(crate) fn tag(self) -> u8 {
        self as u8
    }

    /// The bytes that it takes in a root with this many members.
    #[inline]
    pub(crate) fn bytes(self, members: usize) -> usize {
        if self == Order::Positions { members * width(members) } else { 0 }
    }
}

impl Collection {
    /// The ranks of the members in Redis's order, if the collection has one.
    pub(crate) fn ordered_ranks(&self, store: &Store) -> Option<Vec<u16>> {
        match self.order {
            Order::None | Order::Outgrown => None,
            Order::Numeric => {
                Some(sort_numerically(self.iter(store, 0..self.stored_fields(), false)))
            }
            Order::Positions => Some(inverse(&decode(self.positions(store)))),
        }
    }

    /// Updates an order that is kept, after a member was written. `new_rank` is its rank if it is new.
    #[inline]
    pub(super) fn order_after_put(
        &mut self,
        store: &Store,
        (key, value): Pair<'_>,
        new_rank: Option<usize>,
    ) {
        let count = self.stored_fields();
        let limit = if self.kind == Kind::Hash { FIELDS_OR_INTEGERS } else { MEMBERS };
        let fits = count <= limit && name(key).len().max(value.len()) <= ELEMENT_BYTES;
        self.order =
            match self.order {
                Order::Numeric if parse_integer(name(key)).is_some() => {
                    if count <= FIELDS_OR_INTEGERS { Order::Numeric } else { Order::Outgrown }
                }
                Order::Numeric if fits => {
                    let ranks = sort_numerically(self.iter(store, 0..count, false));
                    self.set_positions(store, &inverse(&ranks));
                    Order::Positions
                }
                Order::Positions if fits => {
                    if let Some(rank) = new_rank {
                        self.insert_position(store, rank, usize::MAX);
                    }
                    Order::Positions
                }
                _ => Order::Outgrown,
            };
    }

    /// The number of members that have a position, and the size of each position.
    fn position_shape(&self, store: &Store) -> (usize, usize) {
        let bytes = self.positions(store).len();
        if width(bytes) == 1 { (bytes, 1) } else { (bytes / 2, 2) }
    }

    fn set_positions(&mut self, store: &Store, positions: &[u16]) {
        let (old, width) = (0..self.positions(store).len(), width(positions.len()));
        let new = positions.iter().flat_map(|it| it.to_le_bytes().into_iter().take(width));
        self.splice_positions(store, old, &Vec::from_iter(new));
    }

    /// Gives a new member at `rank` a position, or the last one if that is beyond the end.
    fn insert_position(&mut self, store: &Store, rank: usize, position: usize) {
        let (members, width) = self.position_shape(store);
        let new = position.min(members) as u16;
        let make_space = |other: u16| other + u16::from(other >= new);
        if members == NARROW_MEMBERS {
            let mut all = Vec::from_iter(decode(self.positions(store)).into_iter().map(make_space));
            all.insert(rank, new);
            return self.set_positions(store, &all);
        }
        if position < members {
            shift(self.splice_positions(store, 0..0, &[]), make_space);
        }
        self.splice_positions(store, rank * width..rank * width, &new.to_le_bytes()[..width]);
    }

    /// Follows the removal of `count` entries from `rank` on, for [`Order::Positions`]. Entries that
    /// are not members have the highest ranks, and are ignored.
    pub(super) fn remove_positions(&mut self, store: &Store, rank: usize, count: usize) {
        for _ in rank..self.position_shape(store).0.min(rank + count) {
            let (members, width) = self.position_shape(store);
            let old = rank * width..(rank + 1) * width;
            let removed =
                LittleEndian::read_uint(&self.positions(store)[old.clone()], width) as u16;
            let rest = self.splice_positions(store, old, &[]);
            shift(rest, |other| other - u16::from(other > removed));
            if members == NARROW_MEMBERS + 1 {
                let all = decode(rest);
                self.set_positions(store, &all);
            }
        }
    }

    /// Moves the member at `rank` to a position, or to the end if that is beyond it.
    pub(crate) fn place(&mut self, store: &Store, rank: usize, position: usize) {
        if self.order == Order::Positions {
            self.remove_positions(store, rank, 1);
            self.insert_position(store, rank, position);
        }
    }
}

#[cfg(test)]
mod tests {
    use raftkv_base::types::CommandSet;
    use raftkv_proto::reply::Protocol;

    use crate::handlers::run_for_test;
    use crate::rng::Rng;
    use crate::state::store::Store;

    fn listed(store: &mut Store, command: &str) -> Vec<String> {
        let mut bytes = Vec::new();
        run_for_test(store, command).encode(Protocol::Resp2, &mut bytes);
        let text = String::from_utf8(bytes).unwrap();
        text.lines().filter(|line| !line.starts_with(['*', '$'])).map(str::to_owned).collect()
    }

    #[test]
    fn fields_keep_the_order_of_insertion_in_both_widths() {
        let (store, rng, mut model) = (&mut Store::new(), Rng::new(1), Vec::new());
        store.raise(CommandSet::FIFTH);
        let mut largest = 0;
        for step in 0..4000 {
            let field = format!("f{}", rng.draw() % 512);
            if rng.draw() % 4000 < step {
                run_for_test(store, &format!("HDEL h {field}"));
                model.retain(|other| *other != field);
            } else {
                run_for_test(store, &format!("HSET h {field} {step}"));
                model.extend((!model.contains(&field)).then_some(field));
            }
            largest = largest.max(model.len());
            if step % 20 == 0 {
                assert_eq!(listed(store, "HKEYS h"), model);
                assert_eq!(listed(store, "HSCAN h 0 NOVALUES")[1..], model);
            }
        }
        assert!(largest > 256 && model.len() < 256);
    }

    #[test]
    fn a_collection_from_an_earlier_command_set_stays_sorted() {
        let store = &mut Store::new();
        store.raise(CommandSet::FOURTH);
        run_for_test(store, "SADD old c a");
        store.raise(CommandSet::FIFTH);
        for command in ["SADD old b", "SADD new c a b", "COPY old copy"] {
            run_for_test(store, command);
        }
        assert_eq!(listed(store, "SMEMBERS old"), ["a", "b", "c"]);
        assert_eq!(listed(store, "SSCAN copy 0"), ["0", "a", "b", "c"]);
        assert_eq!(listed(store, "SMEMBERS new"), ["c", "a", "b"]);
    }
}
