//! What a node adds to a handshake with another cluster, and to its status for proxies and clients.
//!
//! ```text
//! count u8, lineage u64 ..., count u8, place u64 ...
//! ```

use raftkv_base::meeting::Place;
use raftkv_base::types::{Ancestry, Lineage};

/// The facts about a cluster that [`raftkv_base::meeting`] needs.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Introduction {
    pub ancestry: Ancestry,
    /// Where it has members with data. Only the first 255 are sent.
    pub places: Vec<Place>,
}

impl Introduction {
    /// What is known about a cluster that has sent none.
    pub fn of_lineage(lineage: Lineage) -> Introduction {
        Introduction { ancestry: Ancestry::new([lineage]), places: Vec::new() }
    }

    /// The introduction in the last field of a reply to `PROXY STATUS`, if that has a valid one.
    pub fn of_status(lineage: Lineage, field: Option<&[u8]>) -> Introduction {
        let sent = field.and_then(Introduction::decode).filter(|it| it.ancestry.own() == lineage);
        sent.unwrap_or_else(|| Introduction::of_lineage(lineage))
    }

    pub fn encode(&self, out: &mut Vec<u8>) {
        push_list(self.ancestry.lineages().iter().map(|it| it.0), out);
        push_list(self.places.iter().map(|it| it.0), out);
    }

    /// Returns `None` unless `bytes` are exactly one introduction.
    pub fn decode(mut bytes: &[u8]) -> Option<Introduction> {
        let lineages = take_list(&mut bytes)?;
        let ancestry = Ancestry::new(lineages.clone().map(Lineage));
        let places = take_list(&mut bytes)?.map(Place).collect();
        let is_whole = bytes.is_empty() && ancestry.lineages().len() == lineages.len();
        is_whole.then_some(Introduction { ancestry, places })
    }
}

fn push_list(numbers: impl ExactSizeIterator<Item = u64>, out: &mut Vec<u8>) {
    let numbers = numbers.take(u8::MAX.into());
    out.push(numbers.len() as u8);
    out.extend(numbers.flat_map(u64::to_le_bytes));
}

fn take_list<'a>(
    bytes: &mut &'a [u8],
) -> Option<impl ExactSizeIterator<Item = u64> + Clone + use<'a>> {
    let count = usize::from(*bytes.split_off_first()?);
    let (numbers, _) = bytes.split_off(..8 * count)?.as_chunks();
    Some(numbers.iter().copied().map(u64::from_le_bytes))
}
