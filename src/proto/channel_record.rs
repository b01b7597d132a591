//! The records that a frame of kind [`Channels`](super::frame::FrameKind::Channels) carries.
//!
//! A record is `kind u8 | channel u64 | number u32`, little-endian. A data record continues with that
//! many bytes. [`channels`](super::channels) has the rules for sending them.

use crate::frame::FrameError;

/// The proxy chooses a channel's ID. No two open channels of a connection have the same.
pub type ChannelId = u64;

pub(crate) const HEAD_BYTES: usize = 13;

/// What happens on one channel.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Signal<'a> {
    /// The proxy opens it, and proposes a window of this many bytes.
    Open(u32),
    /// The next bytes of its stream, which is that of a framed client's own connection.
    Data(&'a [u8]),
    /// The receiver of this record may send so many more bytes.
    Credit(u32),
    /// The sender has no more data, but still reads.
    End,
    /// The sender has forgotten the channel. Its data is still to be read.
    Close,
    /// The sender has forgotten the channel, and its unread data is to be dropped.
    Reset,
    /// The node has not opened it, because it has too many clients.
    Full,
}

/// One message on a shared connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Record<'a> {
    /// It concerns one channel.
    Channel(ChannelId, Signal<'a>),
    /// The proxy asks for a receipt.
    Ping,
    /// The node has read new bytes.
    Receipt,
    /// The node's TLS settings have changed, so further channels need a new connection.
    Retire,
}

/// Why a shared connection is closed. This is always the sender's fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ChannelError {
    /// A frame is invalid.
    #[error("{0}")]
    Frame(#[from] FrameError),
    /// A frame or a record is invalid here.
    #[error("malformed or unexpected record on a shared connection")]
    Malformed,
    /// The sender has ignored the flow control.
    #[error("a channel has exceeded its credit")]
    OverCredit,
}

impl<'a> Record<'a> {
    /// Appends its encoding.
    #[inline]
    pub fn encode(self, out: &mut Vec<u8>) {
        let (kind, channel, number, data): (u8, _, _, &[u8]) = match self {
            Record::Channel(id, Signal::Open(window)) => (1, id, window, &[]),
            Record::Channel(id, Signal::Data(data)) => (2, id, data.len() as u32, data),
            Record::Channel(id, Signal::Credit(bytes)) => (3, id, bytes, &[]),
            Record::Channel(id, Signal::End) => (4, id, 0, &[]),
            Record::Channel(id, Signal::Close) => (5, id, 0, &[]),
            Record::Channel(id, Signal::Reset) => (6, id, 0, &[]),
            Record::Ping => (7, 0, 0, &[]),
            Record::Receipt => (8, 0, 0, &[]),
            Record::Retire => (9, 0, 0, &[]),
            Record::Channel(id, Signal::Full) => (10, id, 0, &[]),
        };
        let mut head = [kind; HEAD_BYTES];
        head[1..9].copy_from_slice(&channel.to_le_bytes());
        head[9..].copy_from_slice(&number.to_le_bytes());
        out.extend_from_slice(&head);
        out.extend_from_slice(data);
    }

    /// Takes the next record from a frame's payload, or returns `None` at its end.
    #[inline]
    pub fn take(payload: &mut &'a [u8]) -> Result<Option<Record<'a>>, ChannelError> {
        if payload.is_empty() {
            return Ok(None);
        }
        Record::take_next(payload).map(Some).ok_or(ChannelError::Malformed)
    }

    #[inline]
    fn take_next(payload: &mut &'a [u8]) -> Option<Record<'a>> {
        let (&kind, rest) = payload.split_first()?;
        let (channel, rest) = rest.split_first_chunk()?;
        let (number, rest) = rest.split_first_chunk()?;
        let (channel, number) = (u64::from_le_bytes(*channel), u32::from_le_bytes(*number));
        *payload = rest;
        let signal = match kind {
            1 => Signal::Open(number),
            2 => Signal::Data(payload.split_off(..number as usize)?),
            3 => Signal::Credit(number),
            4 => Signal::End,
            5 => Signal::Close,
            6 => Signal::Reset,
            7 => return Some(Record::Ping),
            8 => return Some(Record::Receipt),
            9 => return Some(Record::Retire),
            10 => Signal::Full,
            _ => return None,
        };
        Some(Record::Channel(channel, signal))
    }
}
