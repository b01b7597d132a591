//! A connection's subscriptions and watches, and how far each has been delivered.
//!
//! Every push of messages comes with the cursor after it, and every event of a watch has its
//! revision. A new link continues from there, so the client misses nothing and gets nothing twice.

use std::collections::{BTreeMap, BTreeSet};

use raftkv_base::limits;
use raftkv_base::limits::scaled;
use raftkv_base::testing::bugs::{Mutation, is_on};
use raftkv_base::types::Revision;
use raftkv_commands::server::watches::{as_arrays, parse, push_compacted};
use raftkv_proto::proxy::Cursor;
use raftkv_proto::reply_decoder::Value;

use super::answer::{integer, values};
use super::request::{Command, Request};

const SUBSCRIBE: [&str; 3] = ["subscribe", "psubscribe", "ssubscribe"];
const UNSUBSCRIBE: [&str; 3] = ["unsubscribe", "punsubscribe", "sunsubscribe"];
const SHARDED: usize = 2;

/// The most names in one repeated `SUBSCRIBE`.
const NAMES: usize = 1024;

#[derive(Default, Debug)]
pub(super) struct Listening {
    /// For each command in [`SUBSCRIBE`], its names and the cursor at which each started.
    names: [BTreeMap<Vec<u8>, Cursor>; 3],
    /// The client has all messages up to here. Shard channels have the second cursor.
    delivered: [Cursor; 2],
    /// By prefix.
    watches: BTreeMap<Vec<u8>, Watch>,
}

#[derive(Default, Debug)]
struct Watch {
    database: u8,
    /// The last revision that the client has got.
    last: Revision,
    shows_commits: bool,
}

impl Listening {
    pub(crate) fn is_empty(&self) -> bool {
        self.watches.is_empty() && !self.has_subscriptions()
    }

    pub(crate) fn has_subscriptions(&self) -> bool {
        self.names.iter().any(|names| !names.is_empty())
    }

    /// Whether the client gets the invalidations of a connection that redirects them by client ID.
    pub(crate) fn receives_invalidations(&self) -> bool {
        self.names[0].contains_key(&b"__redis__:invalidate"[..])
    }

    /// Records a command that has succeeded. `start` is the cursor that came with its reply.
    /// Returns `false` if the result cannot be repeated.
    pub(crate) fn record(
        &mut self,
        request: &Request,
        reply: &[u8],
        start: Cursor,
        database: u8,
    ) -> bool {
        let (name, operands) = (request.name(), request.command.args().skip(1));
        if let Some(kind) = SUBSCRIBE.iter().position(|it| *it == name) {
            operands.iter().for_each(|it| _ = self.names[kind].entry(it.to_vec()).or_insert(start));
        } else if let Some(kind) = UNSUBSCRIBE.iter().position(|it| *it == name) {
            operands.iter().for_each(|it| _ = self.names[kind].remove(it));
            if operands.is_empty() {
                self.names[kind].clear();
            }
        } else if name == "kwatch" {
            let prefix = operands.get(0).unwrap_or_default().to_vec();
            let last = Revision(integer(reply).unwrap_or_default() as u64);
            let shows_commits = parse(request.command.args()).is_ok_and(|it| it.shows_commits);
            // An event does not name its database, so two watches of one prefix are ambiguous.
            let before = self.watches.insert(prefix, Watch { database, last, shows_commits });
            return before.is_none_or(|other| other.database == database);
        } else if name == "kunwatch" {
            let named: BTreeSet<&[u8]> = operands.iter().collect();
            self.watches.retain(|prefix, Watch { database: own, .. }| {
                !(operands.is_empty() || *own == database && named.contains(prefix.as_slice()))
            });
        }
        true
    }

    pub(crate) fn messages_delivered(&mut self, is_sharded: bool, cursor: Cursor) {
        let delivered = &mut self.delivered[usize::from(is_sharded)];
        *delivered = cursor.max(*delivered);
    }

    pub(crate) fn changes_delivered(&mut self, revision: Revision) {
        self.watches.values_mut().for_each(|watch| watch.last = revision.max(watch.last));
    }

    /// Records the events of watches among the pushes in `payload`. Returns `false` if the node
    /// has ended a watch that `can_move` to another node. A node sends that event by itself.
    pub(crate) fn pushed(&mut self, payload: &[u8], can_move: bool) -> bool {
        if self.watches.is_empty() || is_on(Mutation::ProxyRepeatsEvents) {
            return true;
        }
        for value in values(payload) {
            let (Value::Push(parts) | Value::Array(parts)) = value else { continue };
            let [
                Value::Bulk(label),
                Value::Bulk(prefix),
                Value::Bulk(event),
                Value::Integer(revision),
                ..,
            ] = &parts[..]
            else {
                continue;
            };
            match self.watches.get_mut(prefix).filter(|_| label == b"kwatch") {
                Some(_) if event == b"compacted" && can_move => return false,
                Some(_) if event == b"compacted" => _ = self.watches.remove(prefix),
                Some(Watch { last, .. }) => *last = Revision(*revision as u64).max(*last),
                None => {}
            }
        }
        true
    }

    /// Ends the watches that need changes up to `floor`, and appends their last events to `output`.
    pub(crate) fn end_watches_before(
        &mut self,
        floor: Revision,
        is_resp3: bool,
        output: &mut Vec<u8>,
    ) {
        self.watches.retain(|prefix, Watch { last, .. }| {
            if *last < floor {
                let start = output.len();
                push_compacted(output, prefix, floor);
                if !is_resp3 {
                    as_arrays(output, &[start]);
                }
            }
            *last >= floor
        });
    }

    /// The commands that repeat the watches and subscriptions on a link in `database`.
    pub(crate) fn replay(&self, database: u8, commands: &mut Vec<Command>) {
        let select = |database: u8| Command::new([b"SELECT", database.to_string().as_bytes()]);
        for (prefix, Watch { database: own, last, shows_commits }) in &self.watches {
            commands.extend((*own != database).then(|| select(*own)));
            let from = last.to_string();
            let watch = [b"KWATCH", &prefix[..], b"FROM", from.as_bytes()].into_iter();
            commands.push(Command::new(watch.chain(shows_commits.then_some(&b"COMMITS"[..]))));
            commands.extend((*own != database).then(|| select(database)));
        }
        for (command, names) in SUBSCRIBE.iter().zip(&self.names) {
            let names: Vec<&[u8]> = names.keys().map(|name| &name[..]).collect();
            let subscribe = |names: &[&[u8]]| {
                Command::new([command.as_bytes()].into_iter().chain(names.iter().copied()))
            };
            // Each command must stay within the size that a node accepts.
            let longest = names.iter().map(|name| name.len()).fold(1, usize::max);
            let count = (scaled(limits::VALUE_BYTES) / longest).clamp(1, NAMES);
            commands.extend(names.chunks(count).map(subscribe));
        }
    }

    /// The `PROXY RESUME` that follows [`Listening::replay`]. It has the cursor that most
    /// subscriptions share, and names the others, so that it stays short.
    pub(crate) fn resume(&self, has_lost_watch: bool) -> Command {
        let cursors = |kind: usize| {
            let delivered = self.delivered[usize::from(kind == SHARDED)];
            self.names[kind].iter().map(move |(name, start)| (name, delivered.max(*start)))
        };
        let mut counts = [BTreeMap::new(), BTreeMap::new()];
        for kind in 0..SUBSCRIBE.len() {
            let counts = &mut counts[usize::from(kind == SHARDED)];
            cursors(kind).for_each(|(_, cursor)| *counts.entry(cursor).or_insert(0usize) += 1);
        }
        let shared = counts
            .map(|counts| counts.into_iter().max_by_key(|(_, count)| *count).unwrap_or_default().0);
        let mut args =
            vec![b"PROXY".to_vec(), b"RESUME".to_vec(), vec![b'0' + u8::from(has_lost_watch)]];
        args.extend(shared.map(|cursor| cursor.encode().to_vec()));
        for (kind, command) in SUBSCRIBE.into_iter().enumerate() {
            let shared = shared[usize::from(kind == SHARDED)];
            for (name, cursor) in cursors(kind).filter(|(_, cursor)| *cursor != shared) {
                args.extend([command.into(), name.clone(), cursor.encode().to_vec()]);
            }
        }
        Command::new(args.iter().map(|arg| &arg[..]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_watches_before_the_floor_end() {
        let (mut listening, mut output) = (Listening::default(), Vec::new());
        let at = |revision| Watch { last: Revision(revision), ..Watch::default() };
        listening.watches.extend([(b"a".to_vec(), at(99)), (b"b".to_vec(), at(100))]);
        listening.end_watches_before(Revision(100), true, &mut output);
        assert_eq!(output, b">4\r\n$6\r\nkwatch\r\n$1\r\na\r\n$9\r\ncompacted\r\n:100\r\n");
        assert!(listening.watches.keys().eq([b"b"]));
    }
}
