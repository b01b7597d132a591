//! What a blocking command waits for.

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

/// The consumer group that the command reads for; empty if it has none.
pub fn group<'a>(command: &Command, args: Args<'a>) -> &'a [u8] {
    if command.name != "xreadgroup" {
        return b"";
    }
    let mut words = args.iter().skip_while(|word| !word.eq_ignore_ascii_case(b"group"));
    words.nth(1).unwrap_or_default()
}

/// The type that the command waits for.
pub fn kind(command: &Command) -> Kind {
    commands::spec_by_code(command.code).and_then(|spec| spec.kind).expect("it belongs to a type")
}

/// How many clients that wait with this command `key` could serve now.
pub fn available(store: &Store, key: &[u8], command: &Command, args: Args<'_>) -> usize {
    let kind = kind(command);
    let tree = peek(store, key).filter(|tree| tree.kind == kind).unwrap_or(Collection::new(kind));
    if kind != Kind::Stream {
        return members::count(&tree);
    }
    let words: Vec<_> = args.iter().skip(1).collect();
    let request = Request::parse(command.name, &words).unwrap_or_default();
    (0..request.keys.len())
        .filter(|at| request.keys[*at] == key)
        .map(|at| request.available(store, at, &tree))
        .max()
        .unwrap_or(0)
}
