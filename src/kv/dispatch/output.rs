//! Builds a reply with many items, such as that of `LRANGE`.
//!
//! An [`Output`] encodes each item into one buffer as it is added, in the client's protocol. That
//! avoids an allocation for each item, and lets a handler check the size of its reply as it grows.

use core::fmt::NumBuffer;

use raftkv_base::limits;
use raftkv_commands::Outcome;
use raftkv_proto::reply::{Protocol, Reply, push_bulk, push_count};

use super::sizes::ReplyLimit;
use crate::state::store::Store;

/// A command that pops many elements stops once its reply exceeds this size. A reply that was too
/// large to send would lose the elements that it had removed.
const POP_BYTES: usize = 16 * 1024 * 1024;

/// The encoded items of an array, set or map, without the header that gives their number.
#[derive(Debug, Default, Clone)]
pub(crate) struct Output {
    pub(crate) is_resp3: bool,
    pub(crate) count: usize,
    /// Raises the limit of [`Output::check_size`].
    extra_bytes: usize,
    bytes: Vec<u8>,
}

impl Output {
    #[inline]
    pub(crate) fn new(is_resp3: bool, extra_bytes: usize) -> Output {
        Output { is_resp3, extra_bytes, ..Output::default() }
    }

    pub(crate) fn bulk(&mut self, bytes: &[u8]) {
        // Also reserve space for a score. After one large member, adding the score would otherwise
        // double the buffer.
        self.bytes.reserve(bytes.len() + 64);
        self.count += 1;
        push_bulk(&mut self.bytes, bytes);
    }

    pub(crate) fn push(&mut self, reply: &Reply) {
        self.count += 1;
        reply
            .encode(if self.is_resp3 { Protocol::Resp3 } else { Protocol::Resp2 }, &mut self.bytes);
    }

    /// Adds an array of `length` items, which counts as one item here. `write` must add exactly
    /// that many.
    pub(crate) fn nested(&mut self, length: usize, write: impl FnOnce(&mut Output)) {
        push_count(&mut self.bytes, b'*', length);
        write(self);
        self.count = self.count + 1 - length;
    }

    /// Adds two items, or one array of both if `is_nested`.
    pub(crate) fn pair(&mut self, first: &[u8], second: &Reply, is_nested: bool) {
        let write = |out: &mut Output| {
            out.bulk(first);
            out.push(second);
        };
        if is_nested { self.nested(2, write) } else { write(self) }
    }

    /// A float in the client's protocol.
    pub(crate) fn double(&self, value: f64) -> Reply {
        with_double(value, |text| match self.is_resp3 {
            true => Reply::Encoded([",", text, "\r\n"].concat().into()),
            false => Reply::bulk(text.as_bytes()),
        })
    }

    /// Whether a command that removes what it returns should stop.
    pub(crate) fn is_full(&self) -> bool {
        self.bytes.len() > POP_BYTES
    }

    /// Fails if the reply is too large to send.
    #[inline]
    pub(crate) fn check_size(&self, store: &Store) -> Outcome<()> {
        const LIMIT: ReplyLimit = ReplyLimit {
            basic_bytes: limits::CLIENT_OUTPUT_BYTES,
            error: ["ERR the reply exceeds", "; read it in ranges or with a scan"],
        };
        LIMIT.check(store, self.bytes.len().saturating_sub(self.extra_bytes), self.count == 1)
    }

    /// Takes the items as an array.
    pub(crate) fn array(&mut self) -> Reply {
        Reply::Items {
            count: std::mem::take(&mut self.count),
            encoded: std::mem::take(&mut self.bytes).into(),
        }
    }

    /// Takes the items as a set, which is an array in RESP2.
    pub(crate) fn set(&mut self) -> Reply {
        self.aggregate(b'~', self.count)
    }

    /// Takes the items as a map of alternating keys and values, which is an array in RESP2.
    pub(crate) fn map(&mut self) -> Reply {
        self.aggregate(b'%', self.count / 2)
    }

    fn aggregate(&mut self, marker: u8, count: usize) -> Reply {
        if !self.is_resp3 {
            return self.array();
        }
        let mut head = Vec::new();
        push_count(&mut head, marker, count);
        self.bytes.splice(..0, head);
        self.single()
    }

    /// The only item, or nil.
    pub(crate) fn single(&mut self) -> Reply {
        if self.bytes.is_empty() {
            Reply::Nil
        } else {
            Reply::Encoded(std::mem::take(&mut self.bytes).into())
        }
    }
}

/// Formats a float as Redis does: with the fewest digits that parse back to the same value, and
/// with an exponent only for very large or small values.
pub(crate) fn format_double(value: f64) -> String {
    with_double(value, str::to_owned)
}

/// Passes the text of [`format_double`] to `read`. An integer needs no allocation.
#[inline]
pub(crate) fn with_double<T>(value: f64, read: impl FnOnce(&str) -> T) -> T {
    match value as i64 {
        integer if integer as f64 == value && value.abs() <= (i64::MAX / 2) as f64 => {
            read(integer.format_into(&mut NumBuffer::new()))
        }
        _ => read(&format_other_double(value)),
    }
}

fn format_other_double(value: f64) -> String {
    let scientific = format!("{value:e}");
    let Some((mantissa, exponent)) = scientific.split_once('e') else {
        return scientific.to_lowercase();
    };
    let exponent: i32 = exponent.parse().expect("just formatted");
    let scale = exponent + 1 - mantissa.bytes().filter(u8::is_ascii_digit).count() as i32;
    if (-6..8).contains(&scale) || exponent.abs() < 4 {
        value.to_string()
    } else {
        format!("{mantissa}e{exponent:+}")
    }
}
