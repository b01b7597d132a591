//! Carries many byte streams, called channels, on one connection between a proxy and a node.
//!
//! Each of the proxy's clients has a channel. One read and one write then serve all the clients of a
//! turn. Two rules keep them from delaying each other:
//!
//! - A sender needs *credit* from the receiver. The receiver can therefore always read the connection,
//!   and throttles a single channel by withholding its credit.
//! - At most one chunk of bulk data waits for the socket, and the channels that have more take turns.
//!   A short message is added at once, so it waits for that chunk and for nothing else.
//!
//! Both ends have a [`Multiplexer`], and the node's is inside an [`Acceptor`]. Neither keeps any
//! channel's data: the owner of a channel keeps what has not been accepted yet, and accounts for it.

use std::collections::{BTreeMap, VecDeque};

use raftkv_base::limits;
use raftkv_base::limits::scaled;
use raftkv_base::types::Instant;

use crate::channel_record::{ChannelError, ChannelId, HEAD_BYTES, Record, Signal};
use crate::frame::{FrameDecoder, FrameKind, HEADER_BYTES, PREFACE, encode_frame, write_header};
use crate::hello::Hello;

/// A frame of this size gets no further record. The receiver checks a whole frame before it uses any
/// of it, and copies one that spans two reads.
const FULL_FRAME_BYTES: usize = 16 * 1024;
const LARGEST_FRAME_BYTES: usize = FULL_FRAME_BYTES + HEAD_BYTES + limits::CHANNEL_CHUNK_BYTES;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Wait {
    Nothing,
    Credit,
    /// It is in the queue of channels that wait for space.
    Space,
}

#[derive(Debug)]
struct Channel<T> {
    owner: T,
    /// What this end may still send, and what the other may.
    credit: usize,
    granted: usize,
    wait: Wait,
    /// The last round in which it has sent something, and how much that was.
    round: u64,
    round_bytes: usize,
}

/// One end of a shared connection. Each open channel has an owner of type `T`.
#[derive(Debug)]
pub struct Multiplexer<T> {
    channels: BTreeMap<ChannelId, Channel<T>>,
    output: Vec<u8>,
    /// Where the frame starts that further records join.
    frame_start: Option<usize>,
    /// The output that has been taken, and that the socket has not accepted.
    backlog: usize,
    /// Counts how often the socket has made space for bulk data.
    round: u64,
    /// The most channels that were open at once in this round.
    most_channels: usize,
    waiting: VecDeque<ChannelId>,
    /// The channel that has last left that queue, and so may go ahead of it.
    turn: Option<ChannelId>,
}

impl<T> Default for Multiplexer<T> {
    fn default() -> Multiplexer<T> {
        let (channels, output, frame_start, backlog, round, most_channels, waiting, turn) =
            Default::default();
        Multiplexer { channels, output, frame_start, backlog, round, most_channels, waiting, turn }
    }
}

impl<T: Copy> Multiplexer<T> {
    /// Adds a channel. The proxy then sends [`Signal::Open`] for it.
    pub fn insert(&mut self, id: ChannelId, owner: T) {
        let credit = scaled(limits::CHANNEL_FIRST_CREDIT_BYTES);
        let (wait, round, round_bytes) = (Wait::Nothing, self.round, 0);
        self.channels
            .insert(id, Channel { owner, credit, granted: credit, wait, round, round_bytes });
        self.most_channels = self.most_channels.max(self.channels.len());
    }

    /// Forgets a channel, and sends [`Signal::Close`] or [`Signal::Reset`] if it was open.
    pub fn remove(&mut self, id: ChannelId, signal: Signal<'_>) {
        if self.forget(id).is_some() {
            self.push(Record::Channel(id, signal));
        }
    }

    fn forget(&mut self, id: ChannelId) -> Option<T> {
        let channel = self.channels.remove(&id)?;
        // Clients that come and go must not fill the queue while the socket is full.
        if self.waiting.len() > 2 * self.channels.len() {
            self.waiting.retain(|id| self.channels.contains_key(id));
        }
        Some(channel.owner)
    }

    /// Whether no channel is open.
    pub fn is_empty(&self) -> bool {
        self.channels.is_empty()
    }

    /// The open channels and their owners.
    pub fn channels(&self) -> impl Iterator<Item = (ChannelId, T)> {
        self.channels.iter().map(|(id, channel)| (*id, channel.owner))
    }

    /// Appends a record to the output. Data goes through [`Multiplexer::send`] instead.
    #[inline]
    pub fn push(&mut self, record: Record<'_>) {
        if self.frame_start.is_none_or(|start| self.output.len() - start >= FULL_FRAME_BYTES) {
            self.end_frame();
            self.frame_start = Some(self.output.len());
            self.output.reserve(scaled(limits::CHANNEL_LIGHT_BYTES));
            self.output.extend_from_slice(&[0; HEADER_BYTES]);
        }
        record.encode(&mut self.output);
    }

    fn end_frame(&mut self) {
        if let Some(start) = self.frame_start.take() {
            write_header(FrameKind::Channels, 0, &mut self.output[start..]);
        }
    }

    /// The space for bulk data.
    fn space(&self) -> usize {
        scaled(limits::CHANNEL_CHUNK_BYTES).saturating_sub(self.output.len() + self.backlog)
    }

    /// Sends the start of `bytes`, and returns how many it has accepted. If that is not all of them,
    /// [`Multiplexer::next_writer`] says when to try again. The data of a closed channel is dropped.
    #[inline]
    pub fn send(&mut self, id: ChannelId, bytes: &[u8]) -> usize {
        let space = if self.waiting.is_empty() || self.turn == Some(id) { self.space() } else { 0 };
        let Some(channel) = self.channels.get_mut(&id) else { return bytes.len() };
        if std::mem::replace(&mut channel.round, self.round) != self.round {
            channel.round_bytes = 0;
        }
        let is_light = channel.round_bytes + bytes.len() <= scaled(limits::CHANNEL_LIGHT_BYTES);
        let count = channel.credit.min(if is_light { bytes.len() } else { space.min(bytes.len()) });
        channel.credit -= count;
        channel.round_bytes += count;
        if count < bytes.len() {
            self.wait(id);
        }
        if count > 0 {
            self.push(Record::Channel(id, Signal::Data(&bytes[..count])));
        }
        count
    }

    /// Makes [`Multiplexer::next_writer`] return the channel once it can send more.
    pub fn wait(&mut self, id: ChannelId) {
        self.turn.take_if(|turn| *turn == id);
        match self.channels.get_mut(&id) {
            Some(Channel { wait: Wait::Space, .. }) | None => {}
            Some(Channel { credit: 0, wait, .. }) => *wait = Wait::Credit,
            Some(channel) => {
                channel.wait = Wait::Space;
                self.waiting.push_back(id);
            }
        }
    }

    /// Whether [`Multiplexer::next_writer`] has anything to do.
    pub fn has_writer(&self) -> bool {
        !self.waiting.is_empty() && self.space() > scaled(limits::CHANNEL_CHUNK_BYTES) / 2
    }

    /// The channel whose turn it is to send, while there is space. Its owner must do that at once.
    pub fn next_writer(&mut self) -> Option<(ChannelId, T)> {
        self.turn = None;
        while self.has_writer() {
            let id = self.waiting.pop_front()?;
            if let Some(channel) = self.channels.get_mut(&id) {
                (channel.wait, self.turn) = (Wait::Nothing, Some(id));
                return Some((id, channel.owner));
            }
        }
        None
    }

    /// Lets the other end fill a window, of which `held_bytes` have arrived and are unread. To save
    /// records, this waits until a quarter of the window is free.
    #[inline]
    pub fn grant(&mut self, id: ChannelId, window_bytes: usize, held_bytes: usize) {
        let Some(channel) = self.channels.get_mut(&id) else { return };
        let free_bytes = window_bytes.saturating_sub(held_bytes + channel.granted);
        if free_bytes >= window_bytes / 4 {
            channel.granted += free_bytes;
            self.push(Record::Channel(id, Signal::Credit(free_bytes as u32)));
        }
    }

    /// Accounts for a signal from the other end. Returns the channel's owner if that must act on it. A
    /// signal for an unknown channel has crossed the one that closed it.
    #[inline]
    pub fn receive(
        &mut self,
        id: ChannelId,
        signal: Signal<'_>,
    ) -> Result<Option<T>, ChannelError> {
        let Some(channel) = self.channels.get_mut(&id) else { return Ok(None) };
        match signal {
            Signal::Open(_) => Err(ChannelError::Malformed),
            Signal::Data(data) => {
                let left = channel.granted.checked_sub(data.len());
                channel.granted = left.ok_or(ChannelError::OverCredit)?;
                Ok(Some(channel.owner))
            }
            Signal::Credit(bytes) => {
                channel.credit = channel.credit.saturating_add(bytes as usize);
                if channel.wait == Wait::Credit {
                    self.wait(id);
                }
                Ok(None)
            }
            Signal::End => Ok(Some(channel.owner)),
            Signal::Close | Signal::Reset | Signal::Full => Ok(self.forget(id)),
        }
    }

    /// Whether any output has not been taken.
    pub fn has_output(&self) -> bool {
        !self.output.is_empty()
    }

    /// Offers the output to a socket. `write` returns how many bytes that has accepted.
    pub fn write_output<E>(
        &mut self,
        write: impl FnOnce(&[u8]) -> Result<usize, E>,
    ) -> Result<(), E> {
        self.end_frame();
        let count = write(&self.output)?;
        self.output.drain(..count);
        if self.output.is_empty() {
            self.output.shrink_to(2 * scaled(limits::CHANNEL_CHUNK_BYTES));
        }
        self.set_backlog(self.backlog);
        Ok(())
    }

    /// Takes all output, for a driver that buffers it and then calls [`Multiplexer::set_backlog`].
    pub fn take_output(&mut self) -> Vec<u8> {
        self.end_frame();
        let output = std::mem::take(&mut self.output);
        self.set_backlog(self.backlog);
        output
    }

    /// Records how much of the output that was taken the socket has not accepted.
    pub fn set_backlog(&mut self, bytes: usize) {
        self.backlog = bytes;
        if self.space() > 0 {
            (self.round, self.most_channels) = (self.round + 1, self.channels.len());
        }
    }
}

/// A node's end of a shared connection.
#[derive(Debug)]
pub struct Acceptor<T> {
    /// The open channels, and the output.
    pub channels: Multiplexer<T>,
    frames: FrameDecoder,
    receipt_at: Instant,
    is_retired: bool,
}

impl<T> Default for Acceptor<T> {
    fn default() -> Acceptor<T> {
        let (channels, frames, receipt_at, is_retired) = Default::default();
        Acceptor { channels, frames, receipt_at, is_retired }
    }
}

/// What a node must act on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Arrival<'a, T> {
    /// The proxy opens a channel with a window of this size. The node inserts it, or refuses it.
    Open(ChannelId, usize),
    /// An open channel has got data, has ended, or is gone.
    Signal(T, Signal<'a>),
}

impl<T: Copy> Acceptor<T> {
    /// Continues a connection after the proxy's hello, which it answers with `host`.
    pub fn new(host: &Hello, now: Instant) -> Acceptor<T> {
        let (mut channels, mut frames) = (Multiplexer::default(), FrameDecoder::new());
        channels.output.extend_from_slice(&PREFACE);
        encode_frame(FrameKind::Hello, 0, &mut channels.output, |out| host.encode(out));
        frames.decode(&mut &PREFACE[..]).expect("that is the preface");
        Acceptor { channels, frames, receipt_at: now, is_retired: false }
    }

    /// Handles the connection's next bytes.
    pub fn receive(
        &mut self,
        now: Instant,
        mut bytes: &[u8],
        mut visit: impl FnMut(&mut Multiplexer<T>, Arrival<'_, T>),
    ) -> Result<(), ChannelError> {
        let mut owes_receipt = now.since(self.receipt_at) >= limits::CHANNEL_RECEIPT_INTERVAL;
        while let Some(mut frame) = self.frames.decode(&mut bytes)? {
            if frame.kind != FrameKind::Channels {
                return Err(ChannelError::Malformed);
            }
            while let Some(record) = Record::take(&mut frame.payload)? {
                let (id, signal) = match record {
                    Record::Receipt | Record::Retire | Record::Channel(_, Signal::Full) => {
                        return Err(ChannelError::Malformed);
                    }
                    Record::Channel(id, signal) => (id, signal),
                    Record::Ping => {
                        owes_receipt = true;
                        continue;
                    }
                };
                let arrival = match (self.channels.receive(id, signal)?, signal) {
                    (Some(owner), _) => Arrival::Signal(owner, signal),
                    (None, Signal::Open(_)) if self.is_retired => {
                        self.channels.push(Record::Channel(id, Signal::Reset));
                        continue;
                    }
                    (None, Signal::Open(window)) => {
                        let least = scaled(limits::CHANNEL_FIRST_CREDIT_BYTES);
                        let most = scaled(limits::CHANNEL_WINDOW_BYTES_MAX);
                        Arrival::Open(id, (window as usize).clamp(least, most))
                    }
                    (None, _) => continue,
                };
                visit(&mut self.channels, arrival);
            }
        }
        if self.frames.pending_bytes() > LARGEST_FRAME_BYTES {
            return Err(ChannelError::Malformed);
        }
        if owes_receipt {
            self.receipt_at = now;
            self.channels.push(Record::Receipt);
        }
        Ok(())
    }

    /// Refuses all further channels, and tells the proxy so.
    pub fn retire(&mut self) {
        self.is_retired = true;
        self.channels.push(Record::Retire);
    }

    /// The size of its buffers.
    pub fn held_bytes(&self) -> usize {
        self.frames.held_bytes() + self.channels.output.capacity()
    }

    /// Whether the other end keeps causing records without reading them. Credit bounds only the data.
    pub fn is_overflowing(&self) -> bool {
        let Multiplexer { output, most_channels, .. } = &self.channels;
        output.len()
            > 4 * scaled(limits::CHANNEL_CHUNK_BYTES)
                + 2 * scaled(limits::CHANNEL_LIGHT_BYTES) * most_channels
    }
}

#[cfg(test)]
#[path = "channels_tests.rs"]
mod tests;
