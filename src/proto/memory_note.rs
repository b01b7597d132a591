//! A leader's decisions about memory, which it logs so that every replica refuses the same commands
//! and evicts the same keys.
//!
//! Each is the payload of an otherwise empty entry, beside those of [`super::clock_note`] and
//! [`super::part`]: a tag, and then its fields. Numbers are little-endian. The limit exists from
//! command set 4, and the others from 7.

use bytes::{Buf, Bytes};

use super::admin::{decode_args, encode_args};
use super::args::Args;
use super::entry::{Entry, EntryKind};
use crate::config::CacheKeys;
use crate::types::Revision;

const LIMIT: u8 = 4;
const CACHE_KEYS: u8 = 7;
const EVICTION: u8 = 8;

#[derive(Debug)]
pub enum MemoryNote<'a> {
    /// The memory limit in bytes; 0 means none. From command set 7, `default` is present when the
    /// lowest default limit of any voter changes.
    Limit { bytes: u64, default: Option<u64> },
    /// The keys that may be evicted from now on.
    CacheKeys(CacheKeys),
    /// Deletes these stored keys, except those that have changed since the leader chose them.
    Eviction { chosen_at: Revision, keys: Args<'a> },
}

impl MemoryNote<'_> {
    pub fn encode(&self) -> Bytes {
        let parts: &[&[u8]] = match self {
            Self::Limit { bytes, default: None } => &[&[LIMIT], &bytes.to_le_bytes()],
            Self::Limit { bytes, default: Some(default) } => {
                &[&[LIMIT], &bytes.to_le_bytes(), &default.to_le_bytes()]
            }
            Self::CacheKeys(keys) => &[&[CACHE_KEYS], &keys.encode()],
            Self::Eviction { chosen_at, keys } => {
                &[&[EVICTION], &chosen_at.0.to_le_bytes(), &encode_args(*keys)]
            }
        };
        parts.concat().into()
    }

    #[inline]
    pub fn of(entry: &Entry) -> Option<MemoryNote<'_>> {
        (entry.kind == EntryKind::Empty).then(|| MemoryNote::decode(&entry.payload))?
    }

    fn decode(mut fields: &[u8]) -> Option<MemoryNote<'_>> {
        match fields.try_get_u8().ok()? {
            LIMIT => {
                let (bytes, default) =
                    (fields.try_get_u64_le().ok()?, fields.try_get_u64_le().ok());
                fields.is_empty().then_some(MemoryNote::Limit { bytes, default })
            }
            CACHE_KEYS => CacheKeys::decode(fields).map(MemoryNote::CacheKeys),
            EVICTION => {
                let chosen_at = Revision(fields.try_get_u64_le().ok()?);
                Some(MemoryNote::Eviction { chosen_at, keys: decode_args(fields)? })
            }
            _ => None,
        }
    }
}
