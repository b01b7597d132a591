//! The logged result of one script, and its replay. A *field* is a varint length and that many bytes.
//!
//! ```text
//! outcome = field(field(state u64 | cache change u8 | reply) | write ...)
//! write   = field(scope u8 | command code u16 | argument count u32 | arguments)
//! ```
//!
//! The state is a [`StateId`]. An outcome that is empty, or that was recorded on another state,
//! replays as an error and has no effect.

use bytes::{Buf, Bytes};
use raftkv_base::limits;
use raftkv_base::limits::scaled;
use raftkv_commands::{Scope, TABLE};
use raftkv_proto::admin::decode_args;
use raftkv_proto::args::Args;
use raftkv_proto::batch::BatchCommand;
use raftkv_proto::kept_reply::{decode_shared_reply, encode_reply_head};
use raftkv_proto::reply::Reply;
use raftkv_proto::varint;

use super::cache::Change;
use crate::dispatch::{Executor, Resume};
use crate::state::buffer;
use crate::state::digest::fold;
use crate::state::scripts::{Environment, Outcomes};
use crate::state::store::Store;

/// A larger write or reply is copied in chunks of this size, over several turns if necessary.
pub(super) const COPY_BYTES: usize = 1024 * 1024;

/// Stands for a reply that only the leader has. No script returns it, because even a script's nil
/// is a [`Reply::Encoded`].
pub(super) const OMITTED_REPLY: Reply = Reply::NilArray;

/// Puts back a reply that the log omits, unless applying the script has resulted in an error.
#[inline]
pub fn restore_reply(applied: &mut Reply, unlogged: Option<&Bytes>) {
    if let Some(encoded) = unlogged
        && *applied == OMITTED_REPLY
    {
        *applied = Reply::Encoded(encoded.clone());
    }
}

/// Identifies the state in which a script starts.
///
/// Before command set 5 it is the store's revision, which two different states can share. From then
/// on it also covers the digest of every earlier entry and of its results.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct StateId(u64);

impl StateId {
    pub(crate) fn of(store: &Store) -> StateId {
        StateId(match store.command_set().ties_outcomes_to_digest() {
            true => fold(store.scripts.base, store.revision().0),
            false => store.revision().0,
        })
    }
}

/// Appends the outcome of a script that started in `state`.
pub(super) fn push(
    outcomes: &mut Outcomes,
    state: StateId,
    change: Change,
    reply: &Reply,
    writes: Vec<u8>,
) {
    let head = outcomes.tail(reply.ready_bytes() + writes.len());
    let start = head.len();
    head.extend(state.0.to_le_bytes());
    head.push(change as u8);
    let reply = encode_reply_head(reply, head);
    // The lengths of the two fields precede what has been written.
    let (mut lengths, inner) = ([0; 2 * varint::MOST_BYTES], head.len() - start + reply.len());
    let outer = varint::write(&mut lengths, 0, inner) + inner + writes.len();
    let middle = varint::write(&mut lengths, 0, outer);
    let (end, written) = (varint::write(&mut lengths, middle, inner), start..head.len());
    head.extend_from_slice(&lengths[..end]);
    head.copy_within(written, start + end);
    head[start..][..end].copy_from_slice(&lengths[..end]);
    outcomes.push(reply);
    outcomes.push(buffer::finish(writes));
}

pub(super) fn push_write(writes: &mut Vec<u8>, scope: Scope, code: u16, args: Args<'_>) {
    push_write_head(writes, scope, code, args);
    writes.extend_from_slice(args.encoded());
}

/// The part of a write that precedes its encoded arguments.
pub(super) fn push_write_head(writes: &mut Vec<u8>, scope: Scope, code: u16, args: Args<'_>) {
    // The writes of most scripts fit, and so take one allocation instead of several.
    writes.reserve(if writes.is_empty() { 1024 } else { 0 });
    let ([a, b], [c, d, e, f]) = (code.to_le_bytes(), (args.len() as u32).to_le_bytes());
    let head = [scope.to_byte(), a, b, c, d, e, f];
    varint::push(writes, head.len() + args.encoded().len());
    writes.extend_from_slice(&head);
}

/// Splits off the next field.
fn field<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = varint::take(bytes)?;
    bytes.split_off(..length)
}

/// What a script has done, apart from its change to the script cache.
#[derive(Debug, PartialEq)]
pub struct Effects {
    pub reply: Reply,
    /// Its encoded writes.
    pub writes: Bytes,
}

impl Effects {
    /// Its writes, up to the first malformed one.
    pub(crate) fn commands(&self) -> impl Iterator<Item = BatchCommand<'_>> {
        let mut rest = &self.writes[..];
        std::iter::from_fn(move || {
            let (&[_, low, high], packed) = field(&mut rest)?.split_first_chunk()?;
            Some(BatchCommand { code: u16::from_le_bytes([low, high]), args: decode_args(packed)? })
        })
    }

    /// Decodes outcomes up to the first malformed one.
    pub(crate) fn all_of(mut outcomes: Bytes) -> Vec<Effects> {
        let next = || Replay::decode(&mut outcomes).map(|(_, replay)| replay);
        std::iter::from_fn(next)
            .map(|Replay { reply, writes, .. }| Effects { reply, writes })
            .collect()
    }
}

/// Whether each of the outcomes marks its script as used.
pub(crate) fn refreshes(mut outcomes: Bytes) -> impl Iterator<Item = bool> {
    std::iter::from_fn(move || Some(Replay::decode(&mut outcomes)?.1.change == Change::Refresh))
}

/// An outcome that is being applied.
#[derive(Debug)]
pub(super) struct Replay {
    pub(crate) change: Change,
    pub(crate) reply: Reply,
    writes: Bytes,
    /// The progress of the first of `writes`.
    resume: Resume,
    /// The start of a long reply, while it is copied. A client that reads slowly holds the reply's
    /// memory, which therefore must not be part of much larger outcomes.
    copy: Option<Vec<u8>>,
    /// The work of decoding a short reply, until it is charged. Large outcomes can have thousands.
    copied_bytes: usize,
}

impl Replay {
    /// Takes the next outcome. `None` if there is none, or if it was recorded on another state.
    pub(crate) fn take(scripts: &mut Environment, state: StateId) -> Option<Replay> {
        let (recorded, mut replay) = Replay::decode(&mut scripts.outcomes)?;
        if scripts.staged_bytes > scaled(limits::COPIED_REPLY_BYTES) {
            match replay.reply.ready_bytes() {
                copied if copied <= scaled(limits::SESSION_REPLY_BYTES) => {
                    replay.copied_bytes = copied
                }
                shared if shared >= scripts.staged_bytes / 2 => {}
                shared => replay.copy = Some(Vec::with_capacity(shared)),
            }
        }
        if let Some(unchecked) = &mut scripts.unchecked {
            unchecked.scripts += 1;
            return Some(replay);
        }
        debug_assert!(
            recorded == state,
            "state-machine-safety: a script was tried on another state"
        );
        (recorded == state).then_some(replay)
    }

    fn decode(outcomes: &mut Bytes) -> Option<(StateId, Replay)> {
        let mut all = std::mem::take(outcomes);
        let mut later = &all[..];
        let mut writes = field(&mut later)?;
        let (recorded, [change, reply @ ..]) = field(&mut writes)?.split_first_chunk()? else {
            return None;
        };
        let (state, end) = (StateId(u64::from_le_bytes(*recorded)), all.len() - later.len());
        let change = match change {
            1 => Change::Add,
            2 => Change::Refresh,
            _ => Change::None,
        };
        let (reply, start) = (decode_shared_reply(&all, reply)?, end - writes.len());
        *outcomes = all.split_off(end);
        all.advance(start);
        let replay =
            Replay { change, reply, writes: all, resume: None, copy: None, copied_bytes: 0 };
        Some((state, replay))
    }

    /// Applies writes until the budget is spent. Returns whether all are done; `None` if malformed.
    pub(crate) fn advance(&mut self, executor: &mut Executor<'_>) -> Option<bool> {
        executor.store().work().add(std::mem::take(&mut self.copied_bytes));
        if let (Some(copy), Reply::Encoded(reply)) = (&mut self.copy, &mut self.reply) {
            for chunk in reply[copy.len()..].chunks(COPY_BYTES) {
                copy.extend_from_slice(chunk);
                executor.store().work().add(chunk.len());
                if executor.is_spent() {
                    return Some(false);
                }
            }
            *reply = self.copy.take()?.into();
        }
        while !self.writes.is_empty() {
            let mut later = &self.writes[..];
            let (&[scope, low, high], packed) = field(&mut later)?.split_first_chunk()?;
            let spec = TABLE.by_code(u16::from_le_bytes([low, high]))?;
            let args = decode_args(packed)?;
            let outer = executor.store().enter(Scope::from_byte(scope));
            let reply = executor.nested().run_inside(spec, args, &mut self.resume);
            executor.store().enter(outer);
            let Some(reply) = reply else { return Some(false) };
            if let Some(unchecked) = &mut executor.store_mut().scripts.unchecked {
                unchecked.writes.push((spec.code, self.writes.slice_ref(packed), reply));
            }
            // Some commands, such as PUBLISH, touch no key.
            executor.store().work().add(limits::PASSED_WORK + packed.len() / 8);
            self.writes.advance(self.writes.len() - later.len());
            if executor.is_spent() {
                break;
            }
        }
        Some(self.writes.is_empty())
    }
}
