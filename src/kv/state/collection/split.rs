//! Writes a node as pages, and splits it if it is too large for one.

use super::Collection;
use super::node::{Entries, NODE_BYTES, elements, ends, push_child};
use crate::state::store::{PageKey, Store};

/// Pages are padded to a multiple of this, so that most writes stay in their slot.
const PADDING_BYTES: usize = 64;
/// Garbage records removed for each page that is added. Freeing thus outpaces allocation, however
/// fast collections are replaced.
pub(super) const SWEEP_PER_PAGE: usize = 2;

/// How a split shares the entries of a node.
#[derive(Clone, Copy)]
pub(super) enum Fill {
    /// In halves, which leaves space for later entries anywhere.
    Evenly,
    /// In full pages and a last one with the rest, for a collection that grows at its end.
    FromLeft,
    /// The reverse, for one that grows at its start.
    FromRight,
}

/// The fewest entries that a split leaves in a full page or in a half. With two in an inner node,
/// the tree stays shallow however long its keys are.
fn fewest_entries(height: u8) -> usize {
    if height == 0 { 1 } else { 2 }
}

/// Whether a node exceeds [`NODE_BYTES`] and has enough entries to be split.
#[inline(always)]
pub(super) fn is_oversized(node: &[u8], height: u8) -> bool {
    node.len() > NODE_BYTES && Entries(node).nth(2 * fewest_entries(height) - 1).is_some()
}

impl Fill {
    /// The offset at which an oversized node is cut in two.
    fn cut(self, node: &[u8], height: u8) -> usize {
        let after = |entries: usize| ends(node).nth(entries - 1).expect("the node is oversized");
        let fewest = fewest_entries(height);
        match self {
            Fill::Evenly => after(Entries(node).count() / 2),
            Fill::FromLeft => {
                let fitting = ends(node).take_while(|end| *end <= NODE_BYTES).last();
                fitting.unwrap_or(0).max(after(fewest))
            }
            Fill::FromRight => {
                let ends: Vec<_> = ends(node).collect();
                let fitting = ends.partition_point(|end| node.len() - end > NODE_BYTES);
                ends[fitting.min(ends.len() - 1 - fewest)]
            }
        }
    }
}

/// The usual size of the page for a node of this size.
pub(super) fn page_size(node_bytes: usize) -> usize {
    (node_bytes + 1).next_multiple_of(PADDING_BYTES)
}

/// The shortest lower bound for the leaf `right` that is above the keys of the leaf `left`.
pub(super) fn separator<'a>(left: &[u8], right: &'a [u8]) -> &'a [u8] {
    let (first, _) = Entries(right).next().expect("no leaf is empty");
    // The keys of a list are empty, which saves the scan.
    if first.is_empty() {
        return first;
    }
    let (last, _) = Entries(left).last().expect("no leaf is empty");
    let shared = last.iter().zip(first).take_while(|(left, right)| left == right).count();
    &first[..first.len().min(shared + 1)]
}

/// The lower bound of a node's first page, and that page's number if it has one already.
pub(super) type FirstPage<'a> = (&'a [u8], Option<u64>);

impl Collection {
    /// Writes the node that fills a buffer from `start` on as pages that fit, and appends their
    /// entries to `parent`.
    pub(super) fn write_split(
        &self,
        store: &mut Store,
        (mut buffer, start): (Vec<u8>, usize),
        (height, fill): (u8, Fill),
        first: FirstPage<'_>,
        parent: &mut Vec<u8>,
    ) {
        buffer.reserve_exact(PADDING_BYTES);
        buffer.extend_from_slice(&[0; PADDING_BYTES]);
        let pages = self.write_pages(store, &mut buffer[start..], (height, fill), first, parent);
        store.sweep_pages(SWEEP_PER_PAGE * pages);
    }

    /// [`Collection::write_split`] for a buffer with a node and [`PADDING_BYTES`] further bytes.
    /// Those hold a page's padding while it is written, so that only the store copies the entries.
    /// Returns the number of pages.
    fn write_pages(
        &self,
        store: &mut Store,
        buffer: &mut [u8],
        (height, fill): (u8, Fill),
        (bound, number): FirstPage<'_>,
        parent: &mut Vec<u8>,
    ) -> usize {
        let length = buffer.len() - PADDING_BYTES;
        let node = &buffer[..length];
        if !is_oversized(node, height) {
            let number = number.unwrap_or_else(|| store.take_revision().0);
            push_child(parent, bound, number, elements(node, height));
            let size = page_size(length);
            let mut padding = [(size - length) as u8; PADDING_BYTES];
            buffer[length..].swap_with_slice(&mut padding);
            store.put_page(PageKey::new(self.id, number), &buffer[..size]);
            buffer[length..].swap_with_slice(&mut padding);
            return 1;
        }
        let cut = fill.cut(node, height);
        let middle = match height {
            0 => separator(&node[..cut], &node[cut..]).to_vec(),
            _ => Entries(&node[cut..]).next().expect("it has several entries").0.to_vec(),
        };
        let left = &mut buffer[..cut + PADDING_BYTES];
        self.write_pages(store, left, (height, fill), (bound, number), parent)
            + self.write_pages(store, &mut buffer[cut..], (height, fill), (&middle, None), parent)
    }
}
