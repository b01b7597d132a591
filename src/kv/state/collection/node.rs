//! The encoding of a collection's nodes, and the search within one.
//!
//! A node is a sequence of entries. An entry is the key's length and the value's length as varints,
//! then the key and the value. In an inner node, an entry's key is a lower bound for its child, and
//! its value is a child reference: the child's page number, then the number of elements under it,
//! both little-endian. The count ends the entry, so it can be patched in place.
//!
//! Entries vary in size, so a search is a linear scan, and a command spends more time in it than
//! anywhere else in the tree. The loops here therefore read as little of each entry as they can.

use byteorder::{ByteOrder as _, LittleEndian};
use raftkv_proto::varint;

/// A node larger than this is split, if it has enough entries.
pub(super) const NODE_BYTES: usize = 768;
const NUMBER_BYTES: usize = 8;
pub(super) const COUNT_BYTES: usize = 6;
const CHILD_BYTES: usize = NUMBER_BYTES + COUNT_BYTES;
/// A varint below this value is a single byte.
const SHORT_VARINT_END: u8 = 0x80;

/// An entry's key and value.
pub(crate) type Pair<'a> = (&'a [u8], &'a [u8]);

/// The lengths of the first entry's key and value, and the node from that key on.
#[inline(always)]
fn lengths(entries: &[u8]) -> Option<(usize, usize, &[u8])> {
    Some(match entries {
        [key, value, rest @ ..] if key | value < SHORT_VARINT_END => {
            (usize::from(*key), usize::from(*value), rest)
        }
        mut rest => (varint::take(&mut rest)?, varint::take(&mut rest)?, rest),
    })
}

/// An iterator over the remaining entries of a node.
#[derive(Clone, Copy, Default)]
pub(super) struct Entries<'a>(pub &'a [u8]);

impl<'a> Iterator for Entries<'a> {
    type Item = Pair<'a>;

    #[inline(always)]
    fn next(&mut self) -> Option<Pair<'a>> {
        let (key, value, rest) = lengths(self.0)?;
        let entry;
        (entry, self.0) = rest.split_at(key + value);
        Some(entry.split_at(key))
    }
}

/// The offset after each entry of a node.
pub(super) fn ends(node: &[u8]) -> impl Iterator<Item = usize> {
    let mut rest = Entries(node);
    std::iter::from_fn(move || rest.next().map(|_| node.len() - rest.0.len()))
}

/// The offset of the entry that ends at `end`.
pub(super) fn start_of(node: &[u8], end: usize) -> usize {
    ends(node).take_while(|other| *other < end).last().unwrap_or(0)
}

/// Appends an entry.
#[inline]
pub(super) fn push_entry(node: &mut Vec<u8>, (key, value): Pair<'_>) {
    varint::push(node, key.len());
    varint::push(node, value.len());
    node.extend_from_slice(key);
    node.extend_from_slice(value);
}

/// Decodes a child reference into its page number and element count.
#[inline(always)]
pub(super) fn child(value: &[u8]) -> (u64, usize) {
    (LittleEndian::read_u64(value), count_ending(value))
}

/// The element count in the child reference that ends `bytes`.
#[inline(always)]
fn count_ending(bytes: &[u8]) -> usize {
    let word = u64::from_le_bytes(*bytes.last_chunk().expect("a child reference ends there"));
    (word >> (8 * (size_of::<u64>() - COUNT_BYTES))) as usize
}

/// Appends an inner node's entry: the child's lower bound and a reference to it.
pub(super) fn push_child(node: &mut Vec<u8>, bound: &[u8], number: u64, count: usize) {
    let reference = u128::from(number) | (count as u128) << (8 * NUMBER_BYTES);
    push_entry(node, (bound, &reference.to_le_bytes()[..CHILD_BYTES]));
}

/// The number of elements in or under a node.
pub(super) fn elements(node: &[u8], height: u8) -> usize {
    match height {
        0 => Entries(node).count(),
        _ => Entries(node).map(|(_, value)| count_ending(value)).sum(),
    }
}

/// Compares two keys. Most comparisons end within a few words, where a loop beats `memcmp`.
#[inline(always)]
pub(super) fn is_less(mut left: &[u8], mut right: &[u8]) -> bool {
    while let (Some((first, left_rest)), Some((second, right_rest))) =
        (left.split_first_chunk(), right.split_first_chunk())
    {
        if first != second {
            return u64::from_be_bytes(*first) < u64::from_be_bytes(*second);
        }
        (left, right) = (left_rest, right_rest);
    }
    left.iter()
        .zip(right)
        .find(|(left, right)| left != right)
        .map_or(left.len() < right.len(), |(left, right)| left < right)
}

/// The first eight bytes of a key as an integer. A short key is padded with zeros, so a lower head
/// means a lower key, and equal heads mean nothing.
#[inline(always)]
pub(super) fn head_of(key: &[u8]) -> u64 {
    let padded = || key.iter().rev().fold(0, |head, byte| head >> 8 | u64::from(*byte) << 56);
    key.first_chunk().map_or_else(padded, |head| u64::from_be_bytes(*head))
}

/// A position in the tree, by key or by rank.
#[derive(Clone, Copy)]
pub(super) enum At<'a> {
    Key(&'a [u8]),
    Rank(usize),
}

/// The child of an inner node that holds a position.
#[derive(Clone, Copy)]
pub(super) struct Child {
    pub(crate) number: u64,
    /// The elements under it.
    pub(crate) count: usize,
    /// The elements under the children before it.
    pub(crate) before: usize,
    /// The offset after its entry.
    pub(crate) end: usize,
}

impl At<'_> {
    /// Finds the position in a leaf of `count` entries. Returns its offset and the number of
    /// entries before it.
    #[inline(always)]
    pub(crate) fn in_leaf(self, leaf: &[u8], count: usize) -> (usize, usize) {
        match self {
            At::Key(key) => skip_keys_below(leaf, key),
            At::Rank(0) => (0, 0),
            At::Rank(rank) if rank >= count => (leaf.len(), count),
            At::Rank(rank) => skip_entries(leaf, rank),
        }
    }

    /// Finds the position in an inner node above `count` elements. A rank becomes relative to the
    /// child.
    #[inline(always)]
    pub(crate) fn in_inner(&mut self, node: &[u8], count: usize) -> Child {
        let (end, through) = match *self {
            At::Key(key) => pass_bounds_up_to(node, key),
            // The last child's count ends the node, so the back of a queue needs no scan.
            At::Rank(rank) if rank + count_ending(node) >= count => (node.len(), count),
            At::Rank(rank) => {
                pass_children(node, |_, before| before <= rank, |_, before| before <= rank)
            }
        };
        let (number, count) = child(&node[end - CHILD_BYTES..end]);
        if let At::Rank(rank) = self {
            *rank -= through - count;
        }
        Child { number, count, before: through - count, end }
    }
}

/// The size and the number of a leaf's first `count` entries, or of all if it has fewer.
#[inline]
pub(super) fn skip_entries(leaf: &[u8], count: usize) -> (usize, usize) {
    skip_while::<2>(leaf, |_, before| before < count, |_, before| before < count)
}

/// The size and the number of a leaf's entries whose keys are below `key`.
#[inline(never)]
pub(super) fn skip_keys_below(leaf: &[u8], key: &[u8]) -> (usize, usize) {
    let head = head_of(key);
    skip_while::<10>(leaf, |start, _| starts_below(start, head), |other, _| is_less(other, key))
}

#[inline(never)]
fn pass_bounds_up_to(node: &[u8], key: &[u8]) -> (usize, usize) {
    let head = head_of(key);
    pass_children(node, |start, _| starts_below(start, head), |bound, _| !is_less(key, bound))
}

/// Whether the key that starts `bytes` certainly has a head below `head`. Whatever follows a short
/// key can only raise its head, so this needs neither the key's length nor any padding.
#[inline(always)]
fn starts_below(bytes: &[u8], head: u64) -> bool {
    bytes.first_chunk().is_some_and(|word| u64::from_be_bytes(*word) < head)
}

/// The `N` bytes at an offset. With 32 bits its end cannot overflow, which saves a check per entry.
#[inline(always)]
fn window<const N: usize>(node: &[u8], at: u32) -> Option<&[u8; N]> {
    node.get(at as usize..at as usize + N)?.first_chunk()
}

/// Skips a leaf's entries while `is_earlier` holds for their keys and the numbers of entries before
/// them. Returns the size and the number of those skipped.
///
/// `is_certain` implies `is_earlier`. It sees only what follows the lengths in an entry's first `N`
/// bytes, and so passes most entries with a single bounds check.
#[inline(always)]
fn skip_while<const N: usize>(
    leaf: &[u8],
    is_certain: impl Fn(&[u8], usize) -> bool,
    is_earlier: impl Fn(&[u8], usize) -> bool,
) -> (usize, usize) {
    let (mut at, mut before) = (0, 0);
    loop {
        while let Some([key, value, start @ ..]) = window::<N>(leaf, at).map(|it| &it[..])
            && u16::from_ne_bytes([*key, *value]) & u16::from_ne_bytes([SHORT_VARINT_END; 2]) == 0
            && is_certain(start, before)
        {
            (at, before) = (at + 2 + u32::from(*key) + u32::from(*value), before + 1);
        }
        match lengths(&leaf[at as usize..]) {
            Some((key, value, rest)) if is_earlier(&rest[..key], before) => {
                (at, before) = ((leaf.len() - rest.len() + key + value) as u32, before + 1);
            }
            _ => return (at as usize, before),
        }
    }
}

/// Like [`skip_while`] for an inner node, but counts elements, and always passes the first child.
#[inline(always)]
fn pass_children(
    node: &[u8],
    is_certain: impl Fn(&[u8], usize) -> bool,
    is_reached: impl Fn(&[u8], usize) -> bool,
) -> (usize, usize) {
    const WORD: usize = size_of::<u64>();
    // The offset of the last word of a passed entry, which has its count.
    let last_word =
        |bound: usize, rest: &[u8]| (node.len() - rest.len() + bound + CHILD_BYTES - WORD) as u32;
    let (bound, _, rest) = lengths(node).expect("no inner node is empty");
    let (mut at, mut through) = (last_word(bound, rest), 0);
    loop {
        while let Some(bytes) = window::<{ 2 * WORD + 2 }>(node, at)
            && let (passed, [bound @ ..SHORT_VARINT_END, _, start @ ..]) = bytes.split_at(WORD)
            && is_certain(start, through + count_ending(passed))
        {
            through += count_ending(passed);
            at += 2 + u32::from(*bound) + CHILD_BYTES as u32;
        }
        let (passed, later) = node.split_at(at as usize + WORD);
        through += count_ending(passed);
        match lengths(later) {
            Some((bound, _, rest)) if is_reached(&rest[..bound], through) => {
                at = last_word(bound, rest)
            }
            _ => return (passed.len(), through),
        }
    }
}
