//! Builds a value from an untrusted payload, an element at a time.
//!
//! It accepts only what commands could have built, because they rely on that.

use std::collections::BTreeMap;

use raftkv_base::limits;
use raftkv_base::types::ClusterTime;
use raftkv_commands::Kind;
use raftkv_commands::collections::stream::ids::Id;
use raftkv_proto::rdb::{Decoder, Element, Error, Type, tag};

use crate::commands::collections::stream::layout;
use crate::commands::collections::stream::layout::{Delivery, Extent, Group, Meta};
use crate::commands::collections::{members, sorted_set};
use crate::dispatch::prelude::*;
use crate::state::collection::{Batch, Collection, Run};
use crate::state::order::Order;
use crate::state::store::Store;

const BAD_FORMAT: &str = "ERR Bad data format";

pub(crate) enum Value {
    String(Vec<u8>),
    Collection(Collection),
}

pub(crate) struct Importer {
    decoder: Decoder,
    /// How much of the payload has been read.
    offset: usize,
    value: Value,
    /// The last elements of a list, which are not in `value` yet.
    tail: Run,
    /// The same for the members of a hash, set or sorted set.
    batch: Batch,
    /// The number of those that have been read. A batch cannot report a repeated member, but the
    /// collection then has fewer.
    members: usize,
    stream: StreamProgress,
}

#[derive(Default)]
struct StreamProgress {
    last_entry: Id,
    /// The format has no counts of entries read, so they are estimated.
    is_first_format: bool,
    group: Option<Group>,
    consumer: Vec<u8>,
    /// When that consumer was last seen and last active.
    times: [i64; 2],
    /// The group's pending entries that have no consumer yet, with their delivery times and counts.
    unowned: BTreeMap<Id, (i64, i64)>,
}

fn refusal(store: &Store, error: Error) -> Stop {
    match error {
        Error::TooLarge => {
            let (mib, remedy) = (store.sizes().value_bytes >> 20, sizes::value_remedy(store));
            format!("ERR the payload has a string of more than {mib} MiB{remedy}").into()
        }
        Error::Unsupported(tag) => {
            format!("{BAD_FORMAT}: raftkv does not support values of type {tag}").into()
        }
        _ => BAD_FORMAT.into(),
    }
}

fn check_size(store: &Store, bytes: &[u8]) -> Outcome<()> {
    let fits = bytes.len() <= store.sizes().value_bytes;
    if fits { Ok(()) } else { Err(refusal(store, Error::TooLarge)) }
}

impl Importer {
    /// `body` is a payload without its footer.
    pub(crate) fn new(store: &Store, body: &[u8], version: u16) -> Outcome<Importer> {
        let (set, sizes) = (store.command_set(), store.sizes());
        // A string that is too long is refused before it is decompressed.
        let is_string = set.has_large_values() && body.first() == Some(&tag::STRING);
        let max_bytes = if is_string { sizes.value_bytes } else { sizes.command_bytes };
        let decoder = Decoder::new(*body.first().ok_or(BAD_FORMAT)?, version, max_bytes, set)
            .map_err(|error| refusal(store, error))?;
        let collection = |kind| Value::Collection(Collection::new(kind));
        let value = match decoder.value_type() {
            Type::String => Value::String(Vec::new()),
            Type::List => collection(Kind::List),
            // Integers in a listpack are not sorted.
            Type::Set if body[0] == tag::SET_LISTPACK && set.keeps_compact_order() => {
                let mut tree = Collection::new(Kind::Set);
                tree.order = Order::Positions;
                Value::Collection(tree)
            }
            Type::Set => collection(Kind::Set),
            Type::SortedSet => collection(Kind::SortedSet),
            Type::Hash => collection(Kind::Hash),
            Type::Stream => collection(Kind::Stream),
        };
        let stream =
            StreamProgress { is_first_format: body[0] == tag::STREAM_1, ..Default::default() };
        let (tail, batch) = Default::default();
        Ok(Importer { decoder, offset: 1, value, tail, batch, members: 0, stream })
    }

    /// Takes the next step, and returns whether there was one. A failure leaves nothing behind.
    pub(crate) fn advance(&mut self, store: &mut Store, body: &[u8]) -> Outcome<bool> {
        let result = self.try_advance(store, body);
        if let (Err(_), Value::Collection(tree)) = (&result, &self.value) {
            tree.discard(store);
        }
        result
    }

    /// The value, which the caller must store or discard.
    pub(crate) fn finish(self) -> Value {
        self.value
    }

    fn try_advance(&mut self, store: &mut Store, body: &[u8]) -> Outcome<bool> {
        if let Value::Collection(tree) = &mut self.value {
            if self.batch.is_due(false) {
                self.batch.apply_some(store, tree);
                return Ok(true);
            }
            while tree.kind == Kind::List
                && let Some(item) = self.decoder.next_packed().map_err(|it| refusal(store, it))?
            {
                if append(store, tree, &mut self.tail, &item)? {
                    return Ok(true);
                }
            }
        }
        let mut rest = &body[self.offset..];
        let element = self.decoder.next(&mut rest).map_err(|error| refusal(store, error))?;
        self.offset = body.len() - rest.len();
        store.work().add(limits::PASSED_WORK);
        if let (None, Value::Collection(list)) = (&element, &mut self.value)
            && self.tail.count() > 0
        {
            list.insert_run(store, list.count(), std::mem::take(&mut self.tail));
        }
        match (element, &mut self.value) {
            // The decoder reports the end again in the next call.
            (None, Value::Collection(tree)) if self.batch.is_due(true) => {
                self.batch.apply_some(store, tree)
            }
            (None, value) => {
                let is_short = matches!(value, Value::Collection(tree)
                    if tree.count() == 0 || members::count(tree) < self.members);
                ensure(rest.is_empty() && !is_short && self.stream.unowned.is_empty(), BAD_FORMAT)?;
                return Ok(false);
            }
            (Some(Element::Progress(bytes)), _) => store.work().add(bytes),
            (Some(Element::Bytes(bytes)), Value::String(value)) => {
                check_size(store, &bytes)?;
                *value = bytes;
            }
            (Some(Element::Bytes(bytes)), Value::Collection(list)) if list.kind == Kind::List => {
                append(store, list, &mut self.tail, &bytes)?;
            }
            (Some(element), Value::Collection(tree)) if tree.kind == Kind::Stream => {
                self.stream.add(store, tree, element)?
            }
            (Some(element), Value::Collection(tree)) => {
                self.members += 1;
                ensure(add(store, tree, &mut self.batch, element)?, BAD_FORMAT)?
            }
            _ => return Err(BAD_FORMAT.into()),
        }
        Ok(true)
    }
}

/// Adds an element to the tail of a list, and returns whether the tail was full and is now in it.
#[inline]
fn append(store: &mut Store, list: &mut Collection, tail: &mut Run, bytes: &[u8]) -> Outcome<bool> {
    check_size(store, bytes)?;
    store.work().add(limits::PASSED_WORK + bytes.len());
    let is_full = tail.push(store, (b"", bytes));
    if is_full {
        list.insert_run(store, list.count(), std::mem::take(tail));
    }
    Ok(is_full)
}

/// Returns `false` if the element is known to be a repetition.
fn add(
    store: &mut Store,
    tree: &mut Collection,
    batch: &mut Batch,
    element: Element,
) -> Outcome<bool> {
    let (Element::Bytes(name) | Element::Scored(name, _) | Element::Field(name, ..)) = &element
    else {
        return Ok(false);
    };
    check_size(store, name)?;
    store.work().add(name.len());
    match &element {
        Element::Scored(_, score) => {
            // A repeated member must fail after the same writes on every node.
            let is_checked = !store.command_set().sorts_bulk_edits();
            if is_checked && sorted_set::score_of(store, tree, name).is_some() {
                return Ok(false);
            }
            sorted_set::insert(store, tree, batch, (name, *score));
            Ok(true)
        }
        Element::Field(_, value, unix_ms) => {
            check_size(store, value)?;
            store.work().add(value.len());
            let key = members::key(name);
            let is_new = batch.put(store, tree, (&key, value));
            let deadline = unix_ms.map(|ms| ClusterTime(store.cluster_time(ms).max(0) as u64));
            tree.set_field_deadline(store, &key, deadline);
            // The payload has the fields in their order already.
            if deadline.is_some() && tree.order.is_kept() {
                tree.place(store, tree.seek(store, &key).0, usize::MAX);
            }
            Ok(is_new)
        }
        _ => Ok(batch.put(store, tree, (&members::key(name), b""))),
    }
}

impl StreamProgress {
    fn add(&mut self, store: &mut Store, stream: &mut Collection, element: Element) -> Outcome<()> {
        let is_valid = match (element, &self.group) {
            (Element::Entry(id, items), _) => {
                items.iter().try_for_each(|item| check_size(store, item))?;
                let packed = layout::pack(&items);
                store.work().add(packed.len() + items.len() * limits::PASSED_WORK);
                stream.put(store, &layout::entry_key(id), &packed);
                std::mem::replace(&mut self.last_entry, id) < id
            }
            (Element::StreamState { last, max_deleted, added }, _) => {
                Meta { last, max_deleted, added }.put(store, stream);
                self.last_entry <= last
            }
            (Element::Group { name, last, entries_read }, _) => {
                raftkv_commands::collections::stream::ids::check_name(&name)?;
                let estimate =
                    self.is_first_format.then(|| Extent::of(store, stream).position(last));
                let entries_read = estimate.unwrap_or(entries_read);
                let is_new = Group::find(store, stream, &name).is_none();
                let group = Group { name, last, entries_read, has_time_index: false };
                self.group.insert(group).put(store, stream);
                is_new && self.unowned.is_empty()
            }
            (Element::Pending(id, time, count), _) => {
                self.unowned.insert(id, (time, count)).is_none()
            }
            (Element::Consumer(name, seen, active), Some(group)) => {
                raftkv_commands::collections::stream::ids::check_name(&name)?;
                group.import_consumer(store, stream, &name, [seen, active]);
                (self.consumer, self.times) = (name, [seen, active]);
                true
            }
            (Element::Owned(id), Some(group)) => {
                let (time, count) = self.unowned.remove(&id).ok_or(BAD_FORMAT)?;
                let delivery = Delivery::imported(store, time, count, (&self.consumer, self.times));
                group.set_delivery(store, stream, id, Some(delivery));
                true
            }
            (element, _) => matches!(element, Element::Omitted(_)),
        };
        ensure(is_valid, BAD_FORMAT)
    }
}
