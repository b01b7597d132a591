//! An encoded reply in a session's cache.
//!
//! Every node caches the reply to each numbered command, and drops it a moment later. The usual replies
//! to writes therefore need no allocation, and no reply is read again to find out its size.

use std::sync::Arc;

use bytes::Bytes;
use raftkv_base::limits;
use raftkv_base::types::CommandSet;
use raftkv_proto::kept_reply::{
    bound_errors, decode_reply, decode_shared_reply, stable_size_of_encoded,
};
use raftkv_proto::reply::Reply;

/// The bytes that fit into a [`Cached`] without making it larger.
const INLINE_BYTES: usize = 21;

/// The `size` of a small reply is what it counts towards the limits, without its overhead.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Cached {
    /// It is empty in place of a large reply that was not kept.
    Inline {
        length: u8,
        bytes: [u8; INLINE_BYTES],
        size: u8,
    },
    Small {
        bytes: Box<[u8]>,
        size: u32,
    },
    Large(Arc<LargeReply>),
}

/// A reply whose memory is shared with the command's client, and among the copies of its session.
#[derive(Eq, Debug)]
pub(super) struct LargeReply {
    pub(super) chunks: Vec<Bytes>,
    /// Its stable size. A snapshot stores it in the upper half of the reply's length, which is zero
    /// for every other reply.
    pub(super) size: usize,
}

impl PartialEq for LargeReply {
    fn eq(&self, other: &LargeReply) -> bool {
        self.size == other.size && self.chunks.concat() == other.chunks.concat()
    }
}

impl Cached {
    /// Takes a small reply out of `encoded`, which keeps its allocation if the reply needs none.
    #[inline]
    pub(super) fn take(encoded: &mut Vec<u8>, set: CommandSet) -> Cached {
        // Command set 1 counts every byte.
        let is_stable = set.has_stable_reply_sizes();
        let size = if is_stable { stable_size_of_encoded(encoded) } else { encoded.len() };
        let mut bytes = [0; INLINE_BYTES];
        if let (Some(start), Ok(size)) = (bytes.get_mut(..encoded.len()), u8::try_from(size)) {
            start.copy_from_slice(encoded);
            return Cached::Inline { length: encoded.drain(..).len() as u8, bytes, size };
        }
        let bytes = std::mem::take(encoded).into();
        // A session must fit into one section of a snapshot.
        let bytes = if is_stable { bound_errors(bytes) } else { bytes };
        // A size that does not fit exceeds every limit either way.
        Cached::Small { bytes, size: size.try_into().unwrap_or(u32::MAX) }
    }

    /// The encoding of a small reply. That of a large one is in its chunks.
    pub(super) fn small_bytes(&self) -> &[u8] {
        match self {
            Cached::Inline { length, bytes, .. } => &bytes[..usize::from(*length)],
            Cached::Small { bytes, .. } => bytes,
            Cached::Large(_) => &[],
        }
    }

    /// What it counts towards the limits on small replies, and towards those on large ones.
    #[inline]
    pub(super) fn costs(&self) -> (usize, usize) {
        match self {
            Cached::Inline { size, .. } => (usize::from(*size) + limits::SESSION_REPLY_COST, 0),
            Cached::Small { size, .. } => (*size as usize + limits::SESSION_REPLY_COST, 0),
            Cached::Large(reply) => (0, reply.size),
        }
    }

    pub(super) fn decode(&self) -> Option<Reply> {
        match self {
            Cached::Large(reply) => {
                let whole = reply.chunks.concat().into();
                decode_shared_reply(&whole, &whole)
            }
            small => decode_reply(small.small_bytes()),
        }
    }
}
