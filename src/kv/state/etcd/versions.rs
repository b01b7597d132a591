//! The versions of keys, and the list of changes that watches read.
//!
//! | Space | Key | Value |
//! |---|---|---|
//! | `ETCD_VERSIONS` | name, inverted revision | create revision, version, lease, value; empty for a deletion |
//! | `ETCD_CHANGES` | revision, number in it | the key |
//!
//! Numbers in keys are big-endian. A *name* is the key with `ff` after each zero byte, and two zero
//! bytes at its end. Names sort as their keys do, and none is a prefix of another, so a key's versions
//! are adjacent, newest first.

use bytes::Bytes;
use raftkv_base::limits;
use raftkv_etcd::KeyRange;
use raftkv_etcd::messages::KeyValue;
use raftkv_proto::varint;

use super::Head;
use crate::engine::record::RecordRef;
use crate::state::scope::{ETCD_CHANGES, ETCD_VERSIONS, PREFIX_BYTES};
use crate::state::store::{RECORD_BYTES, Store};

const REVISION_BYTES: usize = size_of::<i64>();

fn name_of(key: &[u8]) -> Vec<u8> {
    let mut name = Vec::with_capacity(key.len() + 2 + REVISION_BYTES);
    for run in key.split_inclusive(|byte| *byte == 0) {
        name.extend_from_slice(run);
        name.extend((run.last() == Some(&0)).then_some(u8::MAX));
    }
    name.extend([0, 0]);
    name
}

fn version_key(name: &[u8], revision: i64) -> Vec<u8> {
    [name, &(!revision).to_be_bytes()].concat()
}

fn memory_of(key_bytes: usize, value_bytes: usize) -> i64 {
    (RECORD_BYTES + PREFIX_BYTES + key_bytes + value_bytes) as i64
}

/// The place of a change among all changes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct Position {
    pub revision: i64,
    pub number: u32,
}

impl Position {
    pub fn start_of(revision: i64) -> Position {
        Position { revision, number: 0 }
    }

    fn key(self) -> [u8; 12] {
        let number = (self.revision as u128) << 32 | u128::from(self.number);
        *number.to_be_bytes().last_chunk().expect("it is longer")
    }

    fn of_key(key: &[u8]) -> Position {
        let number = key.iter().fold(0, |number, byte| number << 8 | u128::from(*byte));
        Position { revision: (number >> 32) as i64, number: number as u32 }
    }
}

/// A key at one revision.
#[derive(Clone, Copy, Debug)]
pub struct Version<'a> {
    name: &'a [u8],
    revision: i64,
    /// Empty if the key does not exist.
    record: &'a [u8],
}

impl<'a> Version<'a> {
    fn of(record: RecordRef<'a>) -> Version<'a> {
        let (name, revision) = record.key.split_last_chunk().expect("it ends in its revision");
        Version { name, revision: !i64::from_be_bytes(*revision), record: record.value }
    }

    pub fn exists(&self) -> bool {
        !self.record.is_empty()
    }

    pub(crate) fn key(&self) -> Bytes {
        let mut runs = self.name[..self.name.len() - 2].split_inclusive(|byte| *byte == 0);
        let mut key = runs.next().unwrap_or_default().to_vec();
        runs.for_each(|run| key.extend_from_slice(&run[1..]));
        key.into()
    }

    /// Its numbers, without the key and the value, and the value.
    pub(crate) fn parts(&self) -> (KeyValue, &'a [u8]) {
        let mut rest = self.record;
        let [create_revision, version, lease] =
            [(); 3].map(|()| varint::take(&mut rest).unwrap_or(0) as i64);
        let mod_revision = self.revision;
        (KeyValue { create_revision, mod_revision, version, lease, ..KeyValue::default() }, rest)
    }

    pub fn to_message(self) -> KeyValue {
        let (numbers, value) = self.parts();
        KeyValue { key: self.key(), value: Bytes::copy_from_slice(value), ..numbers }
    }

    /// The size of its key and value.
    pub fn bytes(&self) -> usize {
        self.name.len() + self.record.len()
    }

    fn memory(&self) -> i64 {
        memory_of(self.name.len() + REVISION_BYTES, self.record.len())
    }
}

impl Store {
    fn versions_from<'a>(&'a self, start: &[u8]) -> impl Iterator<Item = Version<'a>> + use<'a> {
        self.work().touch(0);
        self.internals(ETCD_VERSIONS, start).map(Version::of)
    }

    /// A key's newest version up to `revision`, which may be a deletion.
    pub fn etcd_version(&self, key: &[u8], revision: i64) -> Option<Version<'_>> {
        let name = name_of(key);
        self.versions_from(&version_key(&name, revision)).next().filter(|it| it.name == name)
    }

    /// The keys of a range as they were at `revision`. It includes those that did not exist then, so
    /// that the work for each item is bounded.
    pub(crate) fn etcd_range<'a>(
        &'a self,
        range: &KeyRange,
        revision: i64,
    ) -> impl Iterator<Item = Version<'a>> + use<'a> {
        let one = range.is_one_key().then(|| self.etcd_version(&range.start, revision));
        let mut versions =
            one.is_none().then(|| self.versions_from(&name_of(&range.start)).peekable());
        let end = range.end().map(|end| name_of(end));
        one.flatten().into_iter().chain(std::iter::from_fn(move || {
            let versions = versions.as_mut()?;
            let newest = versions.next_if(|it| end.as_deref().is_none_or(|end| it.name < end))?;
            let (name, mut found) = (newest.name, newest);
            self.work().add(limits::PASSED_WORK + name.len());
            if newest.revision > revision {
                *versions = self.versions_from(&version_key(name, revision)).peekable();
                let missing = Version { record: &[], ..newest };
                found = versions.next_if(|it| it.name == name).unwrap_or(missing);
            }
            if (0..4).all(|_| versions.next_if(|it| it.name == name).is_some()) {
                *versions = self.versions_from(&version_key(name, 0)).peekable();
            }
            Some(found)
        }))
    }

    /// The changes from a position on, each with its key. The last ones may be unpublished.
    pub fn etcd_changes(&self, from: Position) -> impl Iterator<Item = (Position, &[u8])> {
        self.work().touch(0);
        self.internals(ETCD_CHANGES, &from.key()).map(|record| {
            self.work().add(limits::PASSED_WORK + record.value.len());
            (Position::of_key(record.key), record.value)
        })
    }

    /// Puts a key with a value and a lease in the next revision, or deletes a key that exists.
    pub(crate) fn write_etcd(&mut self, head: &mut Head, key: &[u8], new: Option<(&[u8], i64)>) {
        let revision = head.revision + 1;
        let old = self.etcd_version(key, revision).filter(Version::exists);
        let (before, _) = old.as_ref().map(Version::parts).unwrap_or_default();
        head.live_bytes -= old.as_ref().map_or(0, Version::memory);
        head.keys += i64::from(new.is_some()) - i64::from(old.is_some());
        let created = if old.is_some() { before.create_revision } else { revision };

        let (name, mut record) = (name_of(key), Vec::new());
        if let Some((value, lease)) = new {
            record.reserve(value.len() + 24);
            for number in [created, before.version + 1, lease] {
                varint::push(&mut record, number as usize);
            }
            record.extend_from_slice(value);
        }
        let memory = Version { name: &name, revision, record: &record }.memory();
        let position = Position { revision, number: head.open_changes as u32 }.key();
        self.set_internal(ETCD_VERSIONS, &version_key(&name, revision), Some(&record));
        self.set_internal(ETCD_CHANGES, &position, Some(key));
        self.move_etcd_key(key, before.lease, new.map_or(0, |(_, lease)| lease));
        head.live_bytes += if new.is_some() { memory } else { 0 };
        head.bytes += memory + memory_of(position.len(), key.len());
        head.open_changes += 1;
    }

    /// Frees the version that a change has replaced. Before the compacted revision, no watch needs the
    /// change itself any more.
    pub(super) fn sweep_etcd_change(&mut self, head: &mut Head, position: Position, key: &[u8]) {
        let is_unneeded = position.revision < head.compacted;
        let name = name_of(key);
        let own = self.versions_from(&version_key(&name, position.revision));
        let freed = own.take(2).take_while(|it| it.name == name);
        let freed =
            freed.filter(|it| it.revision < position.revision || is_unneeded && !it.exists());
        for (revision, memory) in Vec::from_iter(freed.map(|it| (it.revision, it.memory()))) {
            self.set_internal(ETCD_VERSIONS, &version_key(&name, revision), None);
            head.bytes -= memory;
        }
        if is_unneeded {
            self.set_internal(ETCD_CHANGES, &position.key(), None);
            head.bytes -= memory_of(position.key().len(), key.len());
        }
    }
}
