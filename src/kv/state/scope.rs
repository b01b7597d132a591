//! Numbered databases and internal records, as ranges of one ordered key space.
//!
//! A key of database 0 is stored as it is. Any other is stored as `MARK`, the number of its space
//! and the key. So is a key of database 0 that starts with `MARK`; that keeps their order.

use std::borrow::Cow;

use raftkv_base::limits;

const MARK: [u8; 8] = [0xff; 8];
pub(crate) const PREFIX_BYTES: usize = MARK.len() + 1;

/// The inner pages of collections.
pub(crate) const PAGES: u8 = limits::DATABASES;
/// Deleted collections whose pages are not freed yet.
pub(crate) const GARBAGE: u8 = PAGES + 1;
/// The spaces from this one to `BACKUP` survive `FLUSHALL`.
pub const USERS: u8 = PAGES + 2;
pub(crate) const SESSION_OWNERS: u8 = PAGES + 3;
pub(crate) const SCRIPTS: u8 = PAGES + 4;
/// The scripts that `EVAL` has cached. From command set 4.
pub(crate) const EVALUATED_SCRIPTS: u8 = PAGES + 5;
/// Function libraries, and the functions that they register. From command set 4.
pub(crate) const LIBRARIES: u8 = PAGES + 6;
pub(crate) const FUNCTIONS: u8 = PAGES + 7;
/// One record with an empty key: the position of a live import. From command set 4.
pub const MIRROR: u8 = PAGES + 8;
/// One record with an empty key: the Unix time in milliseconds, little-endian, up to which a
/// continuous backup is complete. From command set 4. From 5, the time of its last gap may follow.
pub(crate) const BACKUP: u8 = PAGES + 9;
/// The key of a second record there: how many milliseconds that backup was behind when it reported.
/// From command set 10.
pub(crate) const BACKUP_LAG: &[u8] = b"backup-lag";
/// The records that outlast a live import. Their keys are not empty, so they can share a space with
/// the backup's record. From command set 5.
pub(crate) const MIRROR_RESULT: u8 = BACKUP;
/// The settings that are replicated, by their names. They share that space too. From command set 6.
pub(crate) const SETTINGS: u8 = BACKUP;
/// The hashes that have field deadlines. From command set 4.
pub(crate) const FIELD_DEADLINES: u8 = PAGES + 10;
/// The spaces of etcd's API, which `state/etcd` describes. From command set 10.
pub(crate) const ETCD_HEAD: u8 = PAGES + 11;
pub(crate) const ETCD_VERSIONS: u8 = PAGES + 12;
pub(crate) const ETCD_CHANGES: u8 = PAGES + 13;
pub(crate) const ETCD_DATES: u8 = PAGES + 14;
pub(crate) const ETCD_LEASES: u8 = PAGES + 15;
pub(crate) const ETCD_DEADLINES: u8 = PAGES + 16;
pub(crate) const ETCD_LEASE_KEYS: u8 = PAGES + 17;
pub(crate) const SPACES: usize = ETCD_LEASE_KEYS as usize + 1;

#[inline]
pub(crate) fn is_marked(key: &[u8]) -> bool {
    key.first_chunk() == Some(&MARK)
}

/// The stored form of a key.
#[inline]
pub fn qualify(space: u8, key: &[u8]) -> Cow<'_, [u8]> {
    if space == 0 && !is_marked(key) { key.into() } else { marked(space, key).into() }
}

#[cold]
fn marked(space: u8, key: &[u8]) -> Vec<u8> {
    [&prefix(space), key].concat()
}

/// What the stored keys of a space start with.
pub fn prefix(space: u8) -> [u8; PREFIX_BYTES] {
    std::array::from_fn(|at| MARK.get(at).copied().unwrap_or(space))
}

/// The inverse of [`qualify`].
#[inline]
pub fn split(stored: &[u8]) -> (u8, &[u8]) {
    match stored.split_first_chunk() {
        Some((&MARK, [space, key @ ..])) => (*space, key),
        _ => (0, stored),
    }
}
