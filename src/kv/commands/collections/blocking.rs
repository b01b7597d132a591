//! What a blocking command waits for.

use std::collections::BTreeMap;

use super::stream::layout::{self, Group, Id};
use super::stream::reading::Request;
use super::{members, peek, syntax};
use crate::kv::commands::call::is;
use crate::kv::commands::{self, Command};
use crate::kv::state::collection::{Collection, Kind};
use crate::kv::state::store::Store;
use crate::proto::args::Args;
use crate::proto::integer::parse_integer;

/// The keys and the timeout in milliseconds, where 0 means none. `None` if the command does not
/// wait, which includes invalid ones.
pub fn awaited(command: &Command, args: Args<'_>) -> Option<(Vec<Vec<u8>>, u64)> {
    let words: Vec<_> = args.iter().skip(1).collect();
    let (last, others) = words.split_last()?;
    let (keys, timeout) = match command.name {
        "xread" | "xreadgroup" => Request::parse(command.name, &words)
            .map(|request| (request.keys, request.block_ms))
            .ok()?,
        "blmpop" | "bzmpop" => (
            words[2..].get(..parse_integer(words[1])? as usize)?,
            syntax::timeout_ms(words[0]).ok(),
        ),
        "blmove" | "brpoplpush" => (&words[..1], syntax::timeout_ms(last).ok()),
        _ => (others, syntax::timeout_ms(last).ok()),
    };
    Some((keys.iter().map(|key| key.to_vec()).collect(), timeout?))
}

/// Whether an attempt on empty keys would do nothing but miss, so that the client can join their
/// queues without one. [`awaited`] must have accepted the command.
pub fn only_misses(command: &Command, args: Args<'_>) -> bool {
    let words: Vec<_> = args.iter().skip(1).collect();
    let is_one_of = |word: &[u8], names: [&str; 2]| names.iter().any(|name| is(word, name));
    let ends = if command.name == "bzmpop" { ["min", "max"] } else { ["left", "right"] };
    match command.name {
        "blpop" | "brpop" | "bzpopmin" | "bzpopmax" | "brpoplpush" => true,
        "blmove" => words[2..4].iter().all(|word| is_one_of(word, ends)),
        "blmpop" | "bzmpop" => {
            let keys = parse_integer(words[1]).filter(|keys| *keys > 0);
            match keys.and_then(|keys| words.get(2 + keys as usize..)) {
                Some([end]) => is_one_of(end, ends),
                Some([end, option, count]) => {
                    is_one_of(end, ends) && is(option, "count") && parse_integer(count) > Some(0)
                }
                _ => false,
            }
        }
        _ => false,
    }
}

/// What a waiting command needs, parsed once.
#[derive(Debug)]
pub struct Wanted {
    pub kind: Kind,
    /// The consumer group of `XREADGROUP`.
    pub group: Option<Vec<u8>>,
    /// For `XREAD`, the ID after which each stream is read.
    positions: BTreeMap<Vec<u8>, Id>,
}

impl Wanted {
    pub fn of(command: &Command, args: Args<'_>) -> Wanted {
        let spec = commands::spec_by_code(command.code);
        let kind = spec.and_then(|spec| spec.kind).expect("it belongs to a type");
        if kind != Kind::Stream {
            return Wanted { kind, group: None, positions: BTreeMap::new() };
        }
        let words: Vec<_> = args.iter().skip(1).collect();
        let request = Request::parse(command.name, &words).unwrap_or_default();
        Wanted { kind, group: request.group().map(Vec::from), positions: request.positions() }
    }

    /// How many clients with this need `key` could serve now. A missing group wakes all of them, with
    /// an error.
    pub fn available(&self, store: &Store, key: &[u8]) -> usize {
        let tree = peek(store, key).filter(|tree| tree.kind == self.kind);
        let tree = tree.unwrap_or(Collection::new(self.kind));
        let unread = |after| layout::entries_after(store, &tree, after).len();
        match (&self.group, self.positions.get(key)) {
            _ if self.kind != Kind::Stream => members::count(&tree),
            (Some(group), _) => {
                Group::find(store, &tree, group).map_or(usize::MAX, |group| unread(group.last))
            }
            (None, after) => after.map_or(0, |after| unread(*after).saturating_mul(usize::MAX)),
        }
    }
}
