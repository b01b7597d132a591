//! `XREAD` and `XREADGROUP`.

use std::collections::BTreeMap;

use raftkv_base::limits;
use raftkv_base::limits::scaled;
use raftkv_commands::Kind::Stream;
use raftkv_commands::collections::stream::ids::{Id, format_id, parse_id};
use raftkv_commands::collections::stream::reading::Request;
use raftkv_proto::args::push_arg;

use super::claims::{Claims, Search};
use super::layout;
use super::layout::{ALL, Delivery, Extent, Group, Meta, entry_key, id_of, open_group, show};
use crate::commands::collections::blocking::Retry;
use crate::dispatch::prelude::*;
use crate::state::collection::{Collection, Pair};
use crate::state::store::Store;

/// The entries of one step.
const STEP_ENTRIES: usize = 64;
/// `CLAIM` takes at most this many entries, which is more than fit in a reply.
const CLAIMED_ENTRIES: usize = 1024 * 1024;

/// Once the store has overshot its memory limit, a consumer gets at most this many pending entries,
/// and a group this many consumers. A consumer that acknowledges its entries can still drain a queue.
const PENDING_WITHOUT_MEMORY: usize = 128;
const CONSUMERS_WITHOUT_MEMORY: usize = 1024;

const TOO_MANY_PENDING: &str = "OOM the memory limit is exceeded, and this consumer has too many \
                                pending entries; acknowledge them with XACK before it reads more";
const TOO_MANY_CONSUMERS: &str = "OOM the memory limit is exceeded, and this group has too many \
                                  consumers; use an existing name, or XGROUP DELCONSUMER";

fn lacks_memory(store: &Store) -> bool {
    store.headroom() == 0 && store.command_set().bounds_pending_entries()
}

/// Refuses a new consumer for which there is no memory.
pub(super) fn admit_consumer(
    store: &Store,
    stream: &Collection,
    group: &Group,
    name: &[u8],
) -> Outcome<()> {
    let fits = !lacks_memory(store)
        || stream.get(store, &group.consumer_key(name)).is_some()
        || group.consumers(store, stream).len() < CONSUMERS_WITHOUT_MEMORY;
    ensure(fits, TOO_MANY_CONSUMERS)
}

/// A request that is being served.
struct Reading<'a>(Request<'a>);

impl<'a> std::ops::Deref for Reading<'a> {
    type Target = Request<'a>;

    fn deref(&self) -> &Request<'a> {
        &self.0
    }
}

impl<'a> Reading<'a> {
    /// Opens a stream, and finds the ID after which to read.
    fn open(&self, call: &Call<'_>, at: usize) -> Outcome<(Open<'a>, Option<Group>, Id)> {
        let (stream, group) = match self.reader {
            Some((name, _)) => open_group(call, self.keys[at], name)
                .map(|(stream, group)| (stream, Some(group)))?,
            None => (call.open(self.keys[at], Stream)?, None),
        };
        let last = || Meta::of(call.store(), &stream).last;
        let after = match (self.ids[at], &group) {
            (b">", Some(group)) => group.last,
            (b">", None) => {
                return Err("ERR The > ID can be specified only when calling XREADGROUP".into());
            }
            (b"$", None) => last(),
            (b"$", Some(_)) => {
                return Err("ERR The $ ID is meaningless in the context of XREADGROUP".into());
            }
            (b"+", None) => layout::entries(call.store(), &stream, 0, Id::MAX)
                .next_back()
                .map_or_else(last, |rank| id_of(stream.at(call.store(), rank).0) - 1),
            (id, _) => parse_id(id, 0)?,
        };
        Ok((stream, group, after))
    }

    /// Checks every stream in order, and returns the ID after which each is read. This cannot pause,
    /// and opening a group costs the length of its name, so a repeated key is not opened again.
    fn starts(&self, call: &Call<'_>) -> Outcome<Vec<Id>> {
        let (mut starts, mut opened) = (Vec::new(), BTreeMap::new());
        for (at, (&key, &id)) in self.keys.iter().zip(self.ids).enumerate() {
            let symbol = matches!(id, b">" | b"$" | b"+").then_some(id);
            starts.push(match (opened.get(&(key, symbol)), symbol) {
                (Some(start), Some(_)) => *start,
                (Some(_), None) => parse_id(id, 0)?,
                (None, _) => *opened.entry((key, symbol)).or_insert(self.open(call, at)?.2),
            });
        }
        Ok(starts)
    }

    /// How many more entries of a stream may be read, as far as memory is concerned.
    fn affordable(&self, store: &Store, stream: &Collection, group: &Group, at: usize) -> usize {
        if self.skips_ack || self.ids[at] != b">" || !lacks_memory(store) {
            return usize::MAX;
        }
        let consumer = self.reader.map(|(_, consumer)| consumer);
        PENDING_WITHOUT_MEMORY.saturating_sub(group.pending(store, stream, consumer, ALL).len())
    }

    /// Refuses a read that would add a pending entry or a consumer for which there is no memory.
    fn check_memory(&self, call: &Call<'_>) -> Outcome<()> {
        let store = call.store();
        let Some((_, consumer)) = self.reader.filter(|_| lacks_memory(store)) else {
            return Ok(());
        };
        let positions = (0..self.keys.len()).map(|at| ((self.keys[at], self.ids[at] == b">"), at));
        for at in positions.collect::<BTreeMap<_, _>>().into_values() {
            let (stream, Some(group), after) = self.open(call, at)? else { continue };
            admit_consumer(store, &stream, &group, consumer)?;
            let has_entries = !layout::entries_after(store, &stream, after).is_empty();
            ensure(
                !has_entries || self.affordable(store, &stream, &group, at) > 0,
                TOO_MANY_PENDING,
            )?;
        }
        Ok(())
    }

    /// Does some more of `CLAIM` for one stream, and returns whether that is done. It first finds
    /// the entries that have been idle for longest, and then outputs and takes them.
    fn claim(&self, call: &mut Call<'_>, at: usize, min_idle: i64) -> Outcome<bool> {
        let (mut stream, Some(group), _) = self.open(call, at)? else { return Ok(true) };
        let (now, claims) = (call.unix_ms() as i64, call.job.state::<Claims>());
        if !claims.is_searched {
            let search = Search { now, min_idle, count: self.count.min(CLAIMED_ENTRIES) };
            claims.search(call.executor.store_mut(), &mut stream, group, search);
            call.save_unwatched(&mut stream, "");
            return Ok(false);
        }
        for _ in 0..STEP_ENTRIES {
            let next = call.job.state::<Claims>().idle.pop_first();
            let Some((_, id)) = next.filter(|_| !call.job.out.is_full()) else { break };
            let (key, (store, out)) = (entry_key(id), call.io());
            let old = group.delivery(store, &stream, id).expect("it was pending");
            let entry = (&key[..], stream.get(store, &key).expect("it existed"));
            out.push(&show_claimed(entry, (now - old.shown_time()).max(0), old.count));
            let consumer = self.reader.unwrap_or_default().1.to_vec();
            let new = Delivery { time: now, count: old.count.saturating_add(1), consumer };
            group.set_delivery(call.store_mut(), &mut stream, id, Some(new));
        }
        call.save_unwatched(&mut stream, "");
        Ok(call.job.out.is_full() || call.job.state::<Claims>().idle.is_empty())
    }

    /// Outputs some more entries of one stream, and returns whether that stream is done.
    fn step(&self, call: &mut Call<'_>, at: usize) -> Outcome<bool> {
        let min_idle = self.min_idle.filter(|_| self.ids[at] == b">");
        if let Some(min_idle) = min_idle
            && !call.job.state::<Claims>().is_done
        {
            call.job.state::<Claims>().is_done = self.claim(call, at, min_idle)?;
            return Ok(false);
        }
        let (mut stream, group, after) = self.open(call, at)?;
        let (done, now) = (call.job.out.count, call.unix_ms() as i64);
        let affordable = group.as_ref().map(|it| self.affordable(call.store(), &stream, it, at));
        let wanted = STEP_ENTRIES.min(self.count - done).min(affordable.unwrap_or(usize::MAX));
        let (store, out) = call.io();
        let consumer = self.reader.unwrap_or_default().1;
        let is_new = self.ids[at] == b">";
        let mut ranks = match &group {
            Some(group) if !is_new => after.checked_add(1).map_or(0..0, |first| {
                group.pending(store, &stream, Some(consumer), [first, Id::MAX])
            }),
            _ => layout::entries_after(store, &stream, after),
        };
        ranks.start += if is_new { 0 } else { done };
        let mut delivered = Vec::new();
        for (key, value) in stream.iter(store, ranks, false).take(wanted) {
            let id = id_of(key);
            let value = if group.is_none() || is_new {
                Some(value)
            } else {
                stream.get(store, &entry_key(id))
            };
            match (value, min_idle) {
                (None, _) => out.push(&Reply::Array(vec![show(id), Reply::NilArray])),
                (Some(value), Some(_)) => out.push(&show_claimed((key, value), 0, 0)),
                (Some(value), None) => layout::push_entry(out, (key, value)),
            }
            delivered.extend(value.and(Some(id)));
            if out.is_full() {
                break;
            }
        }
        if let Some(mut group) = group {
            let extent = Extent::of(call.store(), &stream);
            for id in delivered {
                let earlier = if is_new {
                    0
                } else {
                    group.delivery(call.store(), &stream, id).map_or(0, |old| old.count)
                };
                if is_new {
                    let counted = extent.counted(&group);
                    (group.last, group.entries_read) =
                        (id, counted.map_or(extent.position(id), |count| count.checked_add(1)));
                }
                if !(is_new && self.skips_ack) {
                    group.set_delivery(
                        call.store_mut(),
                        &mut stream,
                        id,
                        Some(Delivery {
                            time: now,
                            count: earlier.saturating_add(1),
                            consumer: consumer.to_vec(),
                        }),
                    );
                }
            }
            group.put(call.store_mut(), &mut stream);
            let has_joined =
                group.touch(call, &mut stream, consumer, is_new && call.job.out.count > 0);
            call.save_unwatched(&mut stream, if has_joined { "xgroup-createconsumer" } else { "" });
        }
        Ok(call.job.out.count - done < STEP_ENTRIES || call.job.out.is_full())
    }
}

/// An entry as `[ID, fields, idle time, earlier deliveries]`.
fn show_claimed((key, value): Pair<'_>, idle_ms: i64, deliveries: i64) -> Reply {
    let fields = Reply::Array(layout::fields(value).collect());
    Reply::Array(vec![
        show(id_of(key)),
        fields,
        Reply::Integer(idle_ms),
        Reply::Integer(deliveries),
    ])
}

/// One attempt, which does not wait.
pub(crate) fn run(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    let request =
        Reading(Request::parse_under(call.store().command_set(), args, call.spec.is_write())?);
    let streams = 0..request.keys.len();
    if !call.job.is_resumed {
        request.starts(call)?;
        request.check_memory(call)?;
    }
    // Each step saves its own stream, and repeats until that is done.
    call.each(streams.clone(), |call, at| {
        if !request.step(call, at)? {
            call.job.left.start = at;
            return Ok(());
        }
        if request.min_idle.is_some() {
            *call.job.state() = Claims::default();
        }
        if call.job.out.count > 0 || request.reader.is_some() && request.ids[at] != b">" {
            let entries = call.job.out.array();
            call.job.total += entries.held_bytes();
            call.job.parts().extend([Reply::bulk(request.keys[at]), entries]);
            call.stop_if(call.job.total > scaled(limits::RANGE_REPLY_BYTES));
        }
        Ok(())
    })?;
    let parts = std::mem::take(call.job.parts());
    let pairs = parts.as_chunks::<2>().0.iter().cloned();
    Ok(match (pairs.len(), call.job.out.is_resp3) {
        (0, _) if call.store().scope().may_block => {
            // The command to repeat, with `$` fixed at this point of the history.
            let mut encoded = Vec::new();
            [&b"xread"[..]]
                .iter()
                .chain(&args[..args.len() - streams.len()])
                .for_each(|word| push_arg(&mut encoded, word));
            for start in request.starts(call)? {
                push_arg(&mut encoded, format_id(start).as_bytes());
            }
            Retry(Args::new(args.len() as u32 + 1, &encoded)).into_reply()
        }
        (0, _) => Reply::NilArray,
        (_, true) => Reply::Map(pairs.map(Into::into).collect()),
        (_, false) => Reply::Array(pairs.map(|pair| Reply::Array(pair.into())).collect()),
    })
}
