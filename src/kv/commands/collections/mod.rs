//! Hashes, lists, sets, sorted sets and streams, and what commands on any key need to know of them.

pub(crate) mod algebra;
pub mod blocking;
pub(crate) mod dump;
pub(crate) mod field_access;
pub(crate) mod field_expiry;
pub(crate) mod geo;
pub(crate) mod hash;
pub(crate) mod list;
mod members;
pub(crate) mod set;
pub(crate) mod sort;
pub(crate) mod sorted_ranges;
pub(crate) mod sorted_set;
pub(crate) mod stream;
pub(super) mod syntax;

use raftkv_commands::Kind;

use crate::dispatch::format_double;
use crate::dispatch::prelude::*;
use crate::state::collection::{Collection, kind_of};
use crate::state::order::Order;
use crate::state::store::Store;

const PREVIEW_ROWS: usize = 100;
const PREVIEW_BYTES: usize = 64 * 1024;

fn peek(store: &Store, key: &[u8]) -> Option<Collection> {
    let root = store.has_collections().then(|| store.find_root(&store.locate(key)))??;
    Some(Collection::open(root))
}

/// The ranks of the entries that are the collection's elements, in their order.
fn elements(store: &Store, tree: &Collection) -> std::ops::Range<usize> {
    match tree.kind {
        Kind::SortedSet => tree.count() / 2..tree.count(),
        Kind::Stream => stream::layout::entries(store, tree, 0, u128::MAX),
        _ => 0..tree.stored_fields(),
    }
}

fn length(call: &mut Call<'_>, args: Args<'_>, kind: Kind) -> Outcome {
    let args = &call.operands(args)?[..];
    Ok(Reply::count(match kind {
        Kind::Stream => elements(call.store(), &*call.open(args[0], kind)?).len(),
        Kind::SortedSet => call.count_entries(args[0], kind)? / 2,
        _ => call.count_entries(args[0], kind)?,
    }))
}

/// The type of an existing key.
pub(crate) fn type_name(store: &Store, key: &[u8]) -> &'static str {
    store.root(key).map_or("string", |root| kind_of(root).name())
}

/// The closest Redis encoding.
pub(crate) fn encoding(store: &Store, key: &[u8]) -> Option<&'static str> {
    let tree = peek(store, key)?;
    let is_compact = match tree.kind {
        _ if !store.command_set().keeps_compact_order() => elements(store, &tree).len() <= 128,
        Kind::List | Kind::Stream => tree.count() <= 128,
        Kind::Hash | Kind::Set => tree.order.is_kept(),
        Kind::SortedSet => members::compact_listing(store, &tree).is_some(),
    };
    Some(match tree.kind {
        Kind::Stream => "stream",
        Kind::Set if tree.order == Order::Numeric => "intset",
        Kind::Hash if is_compact && tree.expiring.fields > 0 => "listpackex",
        _ if is_compact => "listpack",
        Kind::List => "quicklist",
        Kind::SortedSet => "skiplist",
        Kind::Hash | Kind::Set => "hashtable",
    })
}

/// Extrapolated from a sample of the entries.
pub(crate) fn estimated_bytes(store: &Store, key: &[u8]) -> usize {
    const SAMPLES: usize = 16;
    let Some(tree) = peek(store, key) else { return 0 };
    // Adjacent entries need one search. An older command set must give the result that it gave.
    let adjacent =
        if store.command_set().samples_adjacent_entries() && tree.count() > 256 { 4 } else { 1 };
    let rank = |sample| (sample - sample % adjacent) * tree.count() / SAMPLES + sample % adjacent;
    let samples = (0..SAMPLES).map(|sample| tree.at(store, rank(sample)));
    samples.map(|(key, value)| 2 + key.len() + value.len()).sum::<usize>() * tree.count() / SAMPLES
}

/// The memory of a collection's pages, and how many were measured. The result for a very large one is
/// an estimate, because measuring all its pages would delay other clients.
pub(crate) fn measured_bytes(store: &Store, key: &[u8]) -> (usize, usize) {
    const MOST_PAGES: usize = 100_000;
    let Some(tree) = peek(store, key) else { return (0, 0) };
    let sizes = tree.page_sizes(store).take(MOST_PAGES);
    match sizes.fold((0, 0), |(bytes, pages), size| (bytes + size, pages + 1)) {
        (bytes, MOST_PAGES) => {
            (estimated_bytes(store, key).min(store.used_bytes()).max(bytes), MOST_PAGES)
        }
        exact => exact,
    }
}

/// A collection's type, length and first elements.
pub fn preview(store: &Store, key: &[u8], with_rows: bool) -> Option<(&'static str, usize, Reply)> {
    let (tree, mut bytes) = (peek(store, key)?, 0);
    let ranks = elements(store, &tree);
    let rows = tree.iter(store, ranks.clone(), false).take(PREVIEW_ROWS);
    let rows = rows.filter(|(key, _)| !tree.is_expired(store, key)).take_while(|(key, value)| {
        let is_within_budget = bytes < PREVIEW_BYTES;
        bytes += key.len() + value.len();
        is_within_budget
    });
    let rows = rows.map(|(key, value)| {
        Reply::Array(match tree.kind {
            Kind::Hash => vec![Reply::bulk(members::name(key)), Reply::bulk(value)],
            Kind::List => vec![Reply::bulk(value)],
            Kind::Set => vec![Reply::bulk(members::name(key))],
            Kind::SortedSet => {
                let (member, score) = sorted_set::split(key);
                vec![Reply::bulk(member), Reply::Bulk(format_double(score).into())]
            }
            Kind::Stream => [stream::layout::show(stream::layout::id_of(key))]
                .into_iter()
                .chain(stream::layout::fields(value))
                .collect(),
        })
    });
    Some((
        tree.kind.name(),
        ranks.len() - tree.expired_fields(store),
        if with_rows { Reply::Array(rows.collect()) } else { Reply::Nil },
    ))
}
