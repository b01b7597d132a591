//! What a leader can log in an entry of the kind `Empty`, which carries no client's command.
//!
//! These are facts and decisions that every replica must share. A payload is a tag byte and the
//! fields, whose numbers are little-endian. One that cannot be decoded has no effect.

use bytes::{Buf, Bytes};
use raftkv_base::types::{ClusterTime, Lineage, Revision};

use super::admin::{decode_args, encode_args};
use super::args::Args;
use super::entry::{Entry, EntryKind};
use crate::cache_keys::CacheKeys;

const LEADER_LAST_SEEN: u8 = 1;
const WALL_OFFSET: u8 = 2;
const PART: u8 = 3;
const MEMORY_LIMIT: u8 = 4;
const LEADER_OFFSET: u8 = 5;
const COMPARISON: u8 = 6;
const CACHE_KEYS: u8 = 7;
const EVICTION: u8 = 8;
const PASSWORD_REQUIRED: u8 = 9;
const FENCE: u8 = 10;
const LINEAGE: u8 = 11;
const PAUSE: u8 = 12;

#[derive(Debug)]
pub enum EmptyPayload<'a> {
    /// In a term's first entry: the previous leader was serving until this time. From command set 2.
    LeaderLastSeen(ClusterTime),
    /// The cluster clock is this many milliseconds ahead of a majority's wall clocks. From set 2.
    WallOffset(i64),
    /// From set 4.
    Part(Part<'a>),
    /// The memory limit in bytes; 0 means none. From set 4. From set 7, `default` is present when
    /// the lowest default limit of any voter changes.
    MemoryLimit { bytes: u64, default: Option<u64> },
    /// The cluster clock minus the leader's wall clock, in milliseconds. A leader logs it while the
    /// cluster clock lags, so that the clock does not jump ahead when it is reset from wall clocks
    /// after a full restart. From set 5.
    LeaderOffset(i64),
    /// Nodes hash their contents at this entry, in order to compare them. A node takes part in a
    /// requested comparison even if it has turned off the periodic ones. From set 6.
    Comparison { is_requested: bool },
    /// The keys that may be evicted from now on. From set 7.
    CacheKeys(CacheKeys),
    /// Deletes these stored keys, except those that have changed since the leader chose them. From
    /// set 7.
    Eviction { chosen_at: Revision, keys: Args<'a> },
    /// Every voter has `auth.password_file`. If the default user takes its password from there, it
    /// now needs one on a node without that file too. From set 9.
    PasswordRequired,
    /// Fences the cluster in favour of this one, unless the operator has lifted that fence before.
    /// From set 9.
    Fence(Lineage),
    /// The later entries are from this lineage, which is not a bootstrapped one. From set 10.
    Lineage(Lineage),
    /// Leaders append no batch until this time, and leases do not age. From set 10.
    Pause(ClusterTime),
}

/// A part of script outcomes that are too large for their batch's entry, and are logged before it.
#[derive(Debug, Clone, Copy)]
pub struct Part<'a> {
    /// The offset of `bytes` in the outcomes, and the outcomes' total length.
    pub offset: u64,
    pub total: u64,
    pub bytes: &'a [u8],
}

impl EmptyPayload<'_> {
    /// The payload of `entry`, if it is of that kind and has one.
    #[inline]
    pub fn of(entry: &Entry) -> Option<EmptyPayload<'_>> {
        (entry.kind == EntryKind::Empty).then(|| EmptyPayload::decode(&entry.payload))?
    }

    pub fn encode(&self) -> Bytes {
        let fields: &[&[u8]] = match self {
            Self::LeaderLastSeen(time) => &[&[LEADER_LAST_SEEN], &time.0.to_le_bytes()],
            Self::WallOffset(ms) => &[&[WALL_OFFSET], &ms.to_le_bytes()],
            Self::Part(Part { offset, total, bytes }) => {
                &[&[PART], &offset.to_le_bytes(), &total.to_le_bytes(), bytes]
            }
            Self::MemoryLimit { bytes, default: None } => &[&[MEMORY_LIMIT], &bytes.to_le_bytes()],
            Self::MemoryLimit { bytes, default: Some(default) } => {
                &[&[MEMORY_LIMIT], &bytes.to_le_bytes(), &default.to_le_bytes()]
            }
            Self::LeaderOffset(ms) => &[&[LEADER_OFFSET], &ms.to_le_bytes()],
            Self::Comparison { is_requested } => &[&[COMPARISON, u8::from(*is_requested)]],
            Self::PasswordRequired => &[&[PASSWORD_REQUIRED]],
            Self::Fence(other) => &[&[FENCE], &other.0.to_le_bytes()],
            Self::Lineage(own) => &[&[LINEAGE], &own.0.to_le_bytes()],
            Self::Pause(until) => &[&[PAUSE], &until.0.to_le_bytes()],
            Self::CacheKeys(keys) => &[&[CACHE_KEYS], &keys.encode()],
            Self::Eviction { chosen_at, keys } => {
                &[&[EVICTION], &chosen_at.0.to_le_bytes(), &encode_args(*keys)]
            }
        };
        fields.concat().into()
    }

    fn decode(mut fields: &[u8]) -> Option<EmptyPayload<'_>> {
        let tag = fields.try_get_u8().ok()?;
        let mut number = || fields.try_get_u64_le().ok();
        let payload = match tag {
            LEADER_LAST_SEEN => EmptyPayload::LeaderLastSeen(ClusterTime(number()?)),
            WALL_OFFSET => EmptyPayload::WallOffset(number()?.cast_signed()),
            PART => {
                let (offset, total) = (number()?, number()?);
                return Some(EmptyPayload::Part(Part { offset, total, bytes: fields }));
            }
            MEMORY_LIMIT => EmptyPayload::MemoryLimit { bytes: number()?, default: number() },
            LEADER_OFFSET => EmptyPayload::LeaderOffset(number()?.cast_signed()),
            COMPARISON => EmptyPayload::Comparison { is_requested: fields.try_get_u8().ok()? != 0 },
            PASSWORD_REQUIRED => EmptyPayload::PasswordRequired,
            FENCE => EmptyPayload::Fence(Lineage(number()?)),
            LINEAGE => EmptyPayload::Lineage(Lineage(number()?)),
            PAUSE => EmptyPayload::Pause(ClusterTime(number()?)),
            CACHE_KEYS => return CacheKeys::decode(fields).map(EmptyPayload::CacheKeys),
            EVICTION => {
                let chosen_at = Revision(number()?);
                return Some(EmptyPayload::Eviction { chosen_at, keys: decode_args(fields)? });
            }
            _ => return None,
        };
        fields.is_empty().then_some(payload)
    }
}

impl Part<'_> {
    #[inline]
    pub fn of(entry: &Entry) -> Option<Part<'_>> {
        if let Some(EmptyPayload::Part(part)) = EmptyPayload::of(entry) { Some(part) } else { None }
    }

    /// The start of a payload, to which the part's bytes are appended.
    pub fn header(offset: usize, total: usize) -> Vec<u8> {
        let part = Part { offset: offset as u64, total: total as u64, bytes: &[] };
        EmptyPayload::Part(part).encode().into()
    }
}
