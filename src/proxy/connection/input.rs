//! Decodes a client's input into its queue of commands.

use std::collections::VecDeque;

use raftkv_base::limits;
use raftkv_base::limits::{Sizes, scaled};
use raftkv_base::testing::recount;
use raftkv_base::types::Instant;
use raftkv_proto::frame::{FrameKind, PREFACE, PREFACE_BYTE, encode_frame};
use raftkv_proto::hello::{HelloRefused, Refusal};
use raftkv_proto::reply::{Protocol, Reply};
use raftkv_proto::resp::{Decoded, RequestDecoder};

use super::{Closure, Connection, Shared};
use crate::request::{Class, Command, Request};

#[derive(Default, Debug)]
pub(super) struct Input {
    decoder: RequestDecoder,
    /// What has arrived while the queue was full, in chunks. This takes less memory than commands.
    undecoded: VecDeque<Vec<u8>>,
    undecoded_bytes: usize,
    /// When the last bytes arrived, or else when the client connected.
    pub(crate) arrived: Instant,
    /// When the client closed its sending side, which may be long before that end is read.
    pub(crate) closed_at: Option<Instant>,
    pub(crate) has_begun: bool,
    /// The client has sent more while it had unanswered commands, so it may write before it reads.
    pub(crate) has_overlapped: bool,
    /// All further input is discarded, for example because the proxy stops.
    pub(crate) is_cut: bool,
    /// The client has closed its sending side.
    pub(crate) is_ended: bool,
    /// Its socket has failed too, so its replies are discarded.
    pub(crate) is_gone: bool,
    /// The queue ends with `QUIT` or a protocol error, after which nothing may run.
    is_finished: bool,
}

impl Input {
    pub(crate) fn new(now: Instant) -> Input {
        Input { arrived: now, ..Input::default() }
    }

    /// Cuts the input before everything that has not been decoded.
    pub(crate) fn discard(&mut self) {
        (self.decoder, self.undecoded, self.undecoded_bytes) = Default::default();
        self.is_cut = true;
    }

    /// Passes on the commands that have not been decoded yet, and keeps them.
    pub(crate) fn peek(&self, mut visit: impl FnMut(Request)) {
        if self.undecoded.is_empty() {
            return;
        }
        let mut decoder = self.decoder.clone();
        for mut rest in self.undecoded.iter().map(Vec::as_slice) {
            while !rest.is_empty() {
                let mut bytes = Vec::new();
                let (consumed, decoded) = decoder.decode(rest, &mut bytes);
                rest = &rest[consumed..];
                match decoded {
                    Decoded::Command { count } => {
                        visit(Request::new(Command { count, bytes }, self.arrived))
                    }
                    Decoded::Incomplete => break,
                    Decoded::Refused(_) => {}
                    Decoded::Closed(_) => return,
                }
            }
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.undecoded_bytes + self.decoder.held_bytes()
    }

    /// The size of the incomplete command.
    pub(crate) fn command_bytes(&self) -> usize {
        self.decoder.held_bytes()
    }

    /// When an incomplete command counts as stalled, unless more of it arrives.
    pub(crate) fn stalls_at(&self) -> Instant {
        if self.bytes() > 0 { self.arrived.after(limits::PROXY_STALL) } else { Instant::NEVER }
    }

    /// Whether the client sends faster than the cluster answers.
    pub(crate) fn is_backed_up(&self) -> bool {
        self.undecoded_bytes > scaled(limits::PROXY_OUTPUT_BYTES)
    }

    /// Whether it is backed up, and may still grow while the cluster does not answer.
    pub(crate) fn may_read_ahead(&self) -> bool {
        self.is_backed_up() && self.undecoded_bytes < scaled(limits::PROXY_READ_AHEAD_BYTES)
    }

    pub(crate) fn recount(&self) {
        let bytes = self.undecoded.iter().map(Vec::len).sum();
        recount::same("the size of the undecoded input", self.undecoded_bytes, bytes);
    }
}

fn encode(reply: Option<Reply>) -> Vec<u8> {
    let mut bytes = Vec::new();
    reply.inspect(|reply| reply.encode(Protocol::Resp2, &mut bytes));
    bytes
}

/// The handshake for `rkv-cli` and the Rust client, which have sessions of their own.
fn refuse_frames() -> Vec<u8> {
    let text = "this is raftkvd proxy, which speaks only RESP; connect to the nodes, or use --text";
    let (refused, mut bytes) =
        (HelloRefused { code: Refusal::Role, text: text.to_owned() }, PREFACE.to_vec());
    encode_frame(FrameKind::HelloRefused, 0, &mut bytes, |out| refused.encode(out));
    bytes
}

impl Connection {
    pub(super) fn receive_from_client(&mut self, shared: &mut Shared, bytes: &[u8]) {
        self.input.has_overlapped |= !self.queue.is_empty() || self.input.is_cut;
        if self.input.is_cut {
            return;
        }
        self.end_pipeline(shared.now);
        self.input.arrived = shared.now;
        let is_first = !std::mem::replace(&mut self.input.has_begun, true);
        if is_first && bytes.first() == Some(&PREFACE_BYTE) {
            self.output = refuse_frames();
            return self.close(
                shared,
                Closure::Because("it uses the framed protocol, which only nodes serve"),
            );
        }
        let used = if self.input.undecoded.is_empty() { self.decode(shared, bytes) } else { 0 };
        if used < bytes.len() {
            self.input.undecoded_bytes += bytes.len() - used;
            self.input.undecoded.push_back(bytes[used..].to_vec());
        }
    }

    /// Decodes waiting input, as far as the queue has space.
    pub(super) fn decode_more(&mut self, shared: &mut Shared) {
        while self.queue.len() <= limits::PROXY_WINDOW
            && let Some(mut chunk) = self.input.undecoded.pop_front()
        {
            let used = self.decode(shared, &chunk);
            self.input.undecoded_bytes -= used;
            if used < chunk.len() {
                chunk.drain(..used);
                return self.input.undecoded.push_front(chunk);
            }
        }
    }

    /// The limits for the next command, or `None` while they depend on an unanswered login. A login
    /// is sent alone, so waiting for it delays nothing.
    fn next_sizes(&self, shared: &Shared) -> Option<Sizes> {
        let logs_in = |request: &Request| matches!(request.name(), "auth" | "hello");
        match shared.cluster.needs_login {
            _ if self.setup.has_login() => Some(Sizes::largest()),
            Some(false) => Some(Sizes::largest()),
            // The command may be valid, and no client can have logged in yet.
            None if !shared.cluster.was_reached() => Some(Sizes::largest()),
            Some(true) if self.queue.back().is_some_and(logs_in) => None,
            _ => Some(Sizes::basic()),
        }
    }

    /// Returns how many of the bytes it has consumed.
    fn decode(&mut self, shared: &mut Shared, bytes: &[u8]) -> usize {
        let (mut used, now) = (0, self.input.arrived);
        while used < bytes.len() && !self.input.is_finished {
            if self.queue.len() >= limits::PROXY_QUEUE
                || self.queue_bytes > scaled(limits::PROXY_QUEUE_BYTES)
            {
                return used;
            }
            let Some(sizes) = self.next_sizes(shared) else { return used };
            self.input.decoder.set_sizes(sizes);
            let mut args = shared.spare_buffers.take();
            let (consumed, decoded) = self.input.decoder.decode(&bytes[used..], &mut args);
            used += consumed;
            let mut request = match decoded {
                Decoded::Incomplete => break,
                Decoded::Command { count } => self.screen(shared, Command { count, bytes: args }),
                Decoded::Refused(why) => {
                    Request::refused(&encode(Some(self.input.decoder.explain(why))), now)
                }
                Decoded::Closed(error) => Request::fatal(&encode(error.reply()), now),
            };
            request.digest = self.pipeline.add(&request);
            shared.counters.commands += 1;
            self.input.is_finished = request.own_class == Class::Last;
            self.queue_bytes += request.command.cost();
            self.writes += usize::from(request.is_write());
            self.queue.push_back(request);
        }
        if self.input.decoder.held_bytes() == 0 {
            self.input.decoder.release();
        }
        bytes.len()
    }
}
