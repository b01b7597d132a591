//! The incremental parser of client requests: RESP arrays of bulk strings and inline commands, in
//! any mix.
//!
//! It follows Redis 7's `processMultibulkBuffer` and `processInlineBuffer`, including their error
//! texts, but also validates each CRLF. It allocates only for received bytes, never based on a
//! declared length, and examines each byte a fixed number of times, however the input is split.

use raftkv_base::limits;
use raftkv_base::limits::{Sizes, scaled};

use super::args::{Args, push_arg};
use super::inline::split_line;
use super::integer::parse_integer;
use super::reply::{OVER_LARGE_MEMORY, Reply, escape_echo};

/// What [`RequestDecoder::decode`] found.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Decoded {
    /// No complete command. All input was consumed, and the decoder has buffered what it needs.
    Incomplete,
    /// A command: its arguments were appended to `out`, in the form of [`Args`].
    Command {
        /// How many arguments, the name included; at least 1.
        count: u32,
    },
    /// A command was refused and skipped. The connection stays open.
    Refused(Refusal),
    /// A protocol error. The connection must be closed after the error's reply.
    Closed(ProtocolError),
}

/// Why a command is refused without closing the connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Refusal {
    /// Its arguments are longer than [`limits::COMMAND_BYTES`] altogether.
    CommandTooLarge,
}

impl Refusal {
    /// The error that the client gets.
    pub fn reply(self) -> Reply {
        match self {
            Refusal::CommandTooLarge => {
                let limit = scaled(limits::COMMAND_BYTES);
                Reply::Error(format!("ERR command is larger than {limit} bytes").into())
            }
        }
    }
}

/// Why a connection is closed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ProtocolError {
    /// The count after `*` is not a number, or exceeds [`limits::ARGS`].
    InvalidMultibulkLength,
    /// The length after `$` is not a number, is negative, or exceeds [`limits::VALUE_BYTES`].
    InvalidBulkLength,
    /// An argument starts with this byte instead of `$`.
    ExpectedDollar(u8),
    /// An argument is not followed by CRLF.
    ExpectedBulkEnd,
    /// A `*` line is too long.
    TooBigCountLine,
    /// A `$` line is too long.
    TooBigBulkLine,
    /// An inline command longer than [`limits::INLINE_BYTES`].
    TooBigInline,
    /// An inline command whose quotes don't match.
    UnbalancedQuotes,
    /// An inline command with a zero byte. Redis would wait for the end of such a line forever.
    ZeroByte,
    /// An HTTP request, possibly from a web page that attacks the server. Nothing after it may run,
    /// and it gets no reply.
    Http,
    /// The first byte cannot start a command, as in a TLS handshake. There is no reply.
    NotText,
}

impl ProtocolError {
    /// The error that the client gets before the connection closes, if any.
    pub fn reply(self) -> Option<Reply> {
        let text = match self {
            ProtocolError::InvalidMultibulkLength => "invalid multibulk length",
            ProtocolError::InvalidBulkLength => "invalid bulk length",
            ProtocolError::ExpectedDollar(byte) => {
                let shown = escape_echo(&[byte], limits::ECHO_BYTES);
                let text = format!("ERR Protocol error: expected '$', got '{shown}'");
                return Some(Reply::Error(text.into()));
            }
            ProtocolError::ExpectedBulkEnd => "expected CRLF after bulk",
            ProtocolError::TooBigCountLine => "too big mbulk count string",
            ProtocolError::TooBigBulkLine => "too big bulk count string",
            ProtocolError::TooBigInline => "too big inline request (at most 65536 bytes)",
            ProtocolError::UnbalancedQuotes => "unbalanced quotes in request",
            ProtocolError::ZeroByte => "zero byte in inline request",
            ProtocolError::Http | ProtocolError::NotText => return None,
        };
        Some(Reply::Error(format!("ERR Protocol error: {text}").into()))
    }
}

/// The decoder's position in the stream.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
enum State {
    /// Before the first byte of a command.
    #[default]
    Start,
    /// After this many bytes of a byte order mark, which an editor puts at the start of a file.
    Mark(usize),
    /// In an inline command.
    Inline,
    /// In the `*` line.
    Count,
    /// In or before the `$` line of an argument.
    BulkLine,
    /// In an argument, with `left` bytes remaining.
    Bulk { left: usize },
    /// Before the CRLF that follows an argument, or before its LF if `cr` is set.
    BulkEnd { cr: bool },
    /// After an error. All further input is dropped.
    Closed,
}

/// A limit that a length line exceeds. The command is refused at once and the connection stays
/// open, because client libraries resend a whole pipeline after a disconnect.
#[derive(Clone, Copy, Debug)]
enum Exceeded {
    Value,
    Args,
    /// See [`RequestDecoder::refuse_for_memory`].
    Memory,
}

/// The longest argument that is skipped. As in Redis, a longer one is a protocol error.
const SKIPPED_BYTES: usize = 512 * 1024 * 1024;

const _: () = assert!(limits::INLINE_BYTES == 65536, "an error message names it");

/// The parser of one connection's input.
#[derive(Clone, Default, Debug)]
pub struct RequestDecoder {
    state: State,
    /// The received part of an incomplete line.
    line: Vec<u8>,
    /// The arguments received so far of an incomplete command.
    pending: Vec<u8>,
    /// The array's total and remaining argument counts.
    count: u32,
    left: u32,
    /// Bytes that the arguments take in their encoded form, or `usize::MAX` once the command is
    /// refused.
    command_bytes: usize,
    /// Whether one of the arguments exceeds [`limits::VALUE_BYTES`].
    has_large_value: bool,
    /// `None` for the basic sizes, with errors that name no setting.
    sizes: Option<Sizes>,
    /// Set while the rest of a command that was already refused is skipped.
    exceeded: Option<Exceeded>,
}

/// The result of one step: continue (`None`), return a result, or fail.
type Step = Result<Option<Decoded>, ProtocolError>;

const CONTINUE: Step = Ok(None);
const WAIT: Step = Ok(Some(Decoded::Incomplete));

/// The input and how far it was read.
struct Input<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl<'a> Input<'a> {
    fn rest(&self) -> &'a [u8] {
        &self.bytes[self.at..]
    }

    fn take(&mut self, length: usize) -> &'a [u8] {
        let taken = &self.bytes[self.at..self.at + length];
        self.at += length;
        taken
    }
}

/// The output buffer. The command's arguments begin at `start`.
struct Target<'a> {
    bytes: &'a mut Vec<u8>,
    start: usize,
}

/// The fast path: a valid array that has arrived whole. Returns its length and argument count.
/// Anything else, including every error, is left to the state machine.
#[inline]
fn decode_whole_array(input: &[u8], out: &mut Vec<u8>) -> Option<(usize, u32)> {
    // The wire form is longer than the encoded one, so a command in this window is within limits.
    let window = &input[..input.len().min(scaled(limits::VALUE_BYTES))];
    let mut rest = window;
    let count = take_length(b'*', &mut rest).filter(|count| (1..=limits::ARGS).contains(count))?;
    for _ in 0..count {
        let length = take_length(b'$', &mut rest)?;
        let (argument, [b'\r', b'\n', after @ ..]) = rest.split_at_checked(length)? else {
            return None;
        };
        push_arg(out, argument);
        rest = after;
    }
    Some((window.len() - rest.len(), count as u32))
}

const _: () = assert!(limits::VALUE_BYTES <= limits::COMMAND_BYTES);

/// Takes a line of `marker` and a number of up to seven digits without leading zeros.
#[inline(always)]
fn take_length(marker: u8, input: &mut &[u8]) -> Option<usize> {
    let (mut length, mut rest) = match *input {
        [first, digit @ b'0'..=b'9', rest @ ..] if *first == marker => {
            (usize::from(digit - b'0'), rest)
        }
        _ => return None,
    };
    loop {
        match rest {
            [b'\r', b'\n', after @ ..] => {
                *input = after;
                return Some(length);
            }
            [digit @ b'0'..=b'9', after @ ..] if (1..1_000_000).contains(&length) => {
                (length, rest) = (length * 10 + usize::from(digit - b'0'), after);
            }
            _ => return None,
        }
    }
}

impl RequestDecoder {
    /// Frees its unused buffer space, for a caller with many idle decoders.
    pub fn release(&mut self) {
        self.pending.shrink_to_fit();
    }

    /// A decoder at the start of a connection, or after its preface.
    pub fn new() -> RequestDecoder {
        RequestDecoder::default()
    }

    /// A decoder for the largest commands that any cluster accepts.
    pub fn for_large_commands() -> RequestDecoder {
        RequestDecoder { sizes: Some(Sizes::largest()), ..RequestDecoder::default() }
    }

    /// Sets the limits for the following arguments.
    pub fn set_sizes(&mut self, sizes: Sizes) {
        self.sizes = Some(sizes);
    }

    /// The size that an incomplete command has declared so far, or 0 if it is within the basic
    /// sizes.
    #[inline]
    pub fn large_bytes(&self) -> usize {
        let is_large = self.has_large_value || self.command_bytes > scaled(limits::COMMAND_BYTES);
        if is_large && !self.is_refused() { self.command_bytes } else { 0 }
    }

    /// Frees the incomplete large command and skips the rest of it. The caller must answer it.
    pub fn refuse_for_memory(&mut self) {
        assert!(self.large_bytes() > 0, "a large command is arriving");
        self.exceeded = Some(Exceeded::Memory);
        self.command_bytes = usize::MAX;
        self.pending = Vec::new();
    }

    /// Forgets the current command, so that the next byte starts another.
    pub fn restart(&mut self) {
        *self = RequestDecoder { sizes: self.sizes, ..RequestDecoder::default() };
    }

    /// The number of buffered bytes of an incomplete command.
    pub fn held_bytes(&self) -> usize {
        self.line.len() + self.pending.len()
    }

    /// Reads up to the end of the next command. Returns how much of `input` it consumed and what it
    /// found; call it again with the rest until it is [`Decoded::Incomplete`], which consumes all.
    /// `out` is appended to for [`Decoded::Command`] only. If it is empty, it takes over the
    /// buffer of a long command without a copy.
    pub fn decode(&mut self, input: &[u8], out: &mut Vec<u8>) -> (usize, Decoded) {
        if self.state == State::Start {
            let start = out.len();
            match decode_whole_array(input, out) {
                Some((consumed, count)) => return (consumed, Decoded::Command { count }),
                None => out.truncate(start),
            }
        }
        let mut input = Input { bytes: input, at: 0 };
        if self.pending.is_empty() {
            // The common case: write the arguments directly to `out`, copying them only once.
            let start = out.len();
            let decoded = self.advance(&mut input, &mut Target { bytes: out, start });
            match decoded {
                Decoded::Command { .. } => {}
                Decoded::Incomplete => {
                    self.pending.extend_from_slice(&out[start..]);
                    out.truncate(start);
                }
                Decoded::Refused(_) | Decoded::Closed(_) => out.truncate(start),
            }
            return (input.at, decoded);
        }
        let mut pending = std::mem::take(&mut self.pending);
        let decoded = self.advance(&mut input, &mut Target { bytes: &mut pending, start: 0 });
        match decoded {
            Decoded::Command { .. }
                if out.is_empty() && pending.len() > scaled(limits::COPIED_COMMAND_BYTES) =>
            {
                *out = pending;
            }
            Decoded::Command { .. } => out.extend_from_slice(&pending),
            // Keep nothing of a skipped command, not even its buffer.
            Decoded::Incomplete if self.is_refused() => {}
            Decoded::Incomplete => self.pending = pending,
            Decoded::Refused(_) | Decoded::Closed(_) => {}
        }
        (input.at, decoded)
    }

    fn advance(&mut self, input: &mut Input<'_>, target: &mut Target<'_>) -> Decoded {
        loop {
            let step = match self.state {
                State::Start => self.start(input),
                State::Mark(seen) => self.mark(seen, input),
                State::Inline => self.inline(input, target),
                State::Count => self.count_line(input),
                State::BulkLine => self.bulk_line(input, target),
                State::Bulk { left } => self.bulk(left, input, target),
                State::BulkEnd { cr } => self.bulk_end(cr, input),
                State::Closed => {
                    input.at = input.bytes.len();
                    WAIT
                }
            };
            match step {
                Ok(None) => {}
                Ok(Some(decoded)) => return decoded,
                Err(error) => {
                    *self = RequestDecoder { state: State::Closed, ..RequestDecoder::default() };
                    return Decoded::Closed(error);
                }
            }
        }
    }

    fn start(&mut self, input: &mut Input<'_>) -> Step {
        match input.rest().first() {
            None => WAIT,
            Some(b'*') => {
                input.at += 1;
                self.state = State::Count;
                CONTINUE
            }
            Some(0xef) => self.mark(0, input),
            // A terminal sends ESC for an arrow key. The highest bytes start UTF-8 or UTF-16 text.
            Some(b' '..=b'~' | b'\t'..=b'\r' | 0x1b | 0xc2..) => {
                self.state = State::Inline;
                CONTINUE
            }
            Some(_) => Err(ProtocolError::NotText),
        }
    }

    fn mark(&mut self, seen: usize, input: &mut Input<'_>) -> Step {
        const MARK: &[u8] = "\u{feff}".as_bytes();
        let Some(byte) = input.rest().first() else { return WAIT };
        if *byte == MARK[seen] {
            input.at += 1;
            self.state = if seen + 1 == MARK.len() { State::Start } else { State::Mark(seen + 1) };
        } else {
            (self.line, self.state) = (MARK[..seen].to_vec(), State::Inline);
        }
        CONTINUE
    }

    fn inline(&mut self, input: &mut Input<'_>, target: &mut Target<'_>) -> Step {
        let Some(line) = self.take_line(input, ProtocolError::TooBigInline)? else {
            return WAIT;
        };
        let line = line.as_slice(&self.line);
        if line.contains(&0) {
            return Err(ProtocolError::ZeroByte);
        }
        let line = line.strip_suffix(b"\r").unwrap_or(line);
        let count = split_line(line, target.bytes).map_err(|_| ProtocolError::UnbalancedQuotes)?;
        self.line = Vec::new();
        self.state = State::Start;
        if count == 0 {
            return CONTINUE;
        }
        if is_http(Args::new(count, &target.bytes[target.start..])) {
            return Err(ProtocolError::Http);
        }
        Ok(Some(Decoded::Command { count }))
    }

    fn count_line(&mut self, input: &mut Input<'_>) -> Step {
        let Some(line) = self.take_line(input, ProtocolError::TooBigCountLine)? else {
            return WAIT;
        };
        let digits = line.as_slice(&self.line).strip_suffix(b"\r");
        let count = digits.and_then(parse_integer).ok_or(ProtocolError::InvalidMultibulkLength)?;
        self.line = Vec::new();
        if count <= 0 {
            self.state = State::Start;
            return CONTINUE;
        }
        self.count = u32::try_from(count)
            .ok()
            .filter(|count| i32::try_from(*count).is_ok())
            .ok_or(ProtocolError::InvalidMultibulkLength)?;
        self.left = self.count;
        self.state = State::BulkLine;
        if self.count as usize > limits::ARGS {
            return self.refuse_now(Exceeded::Args);
        }
        CONTINUE
    }

    /// Reads an argument's `$` line, and also the argument if all of it has arrived.
    fn bulk_line(&mut self, input: &mut Input<'_>, target: &mut Target<'_>) -> Step {
        let Some(line) = self.take_line(input, ProtocolError::TooBigBulkLine)? else {
            return WAIT;
        };
        let (first, rest) = match line.as_slice(&self.line) {
            [] => (b'\n', &[][..]),
            [first, rest @ ..] => (*first, rest),
        };
        if first != b'$' {
            return Err(ProtocolError::ExpectedDollar(first));
        }
        let length = rest
            .strip_suffix(b"\r")
            .and_then(parse_integer)
            .and_then(|length| usize::try_from(length).ok())
            .filter(|length| *length <= SKIPPED_BYTES)
            .ok_or(ProtocolError::InvalidBulkLength)?;
        self.line = Vec::new();
        if length > self.sizes.unwrap_or_default().value_bytes && self.exceeded.is_none() {
            self.state = State::Bulk { left: length };
            return self.refuse_now(Exceeded::Value);
        }
        self.count_bytes(length, target);
        if !self.is_refused() {
            if let [b'\r', b'\n', ..] = input.rest().get(length..).unwrap_or_default() {
                push_arg(target.bytes, input.take(length));
                input.at += 2;
                return self.end_of_argument();
            }
            let length = u32::try_from(length).expect("a value is far below 4 GiB");
            target.bytes.extend_from_slice(&length.to_le_bytes());
        }
        self.state = State::Bulk { left: length };
        CONTINUE
    }

    fn bulk(&mut self, left: usize, input: &mut Input<'_>, target: &mut Target<'_>) -> Step {
        let taken = input.take(left.min(input.rest().len()));
        if !self.is_refused() {
            target.bytes.extend_from_slice(taken);
        }
        let left = left - taken.len();
        if left > 0 {
            self.state = State::Bulk { left };
            return WAIT;
        }
        self.state = State::BulkEnd { cr: false };
        CONTINUE
    }

    fn bulk_end(&mut self, cr: bool, input: &mut Input<'_>) -> Step {
        let Some(byte) = input.rest().first() else {
            return WAIT;
        };
        if *byte != if cr { b'\n' } else { b'\r' } {
            return Err(ProtocolError::ExpectedBulkEnd);
        }
        input.at += 1;
        if !cr {
            self.state = State::BulkEnd { cr: true };
            return CONTINUE;
        }
        self.end_of_argument()
    }

    fn end_of_argument(&mut self) -> Step {
        assert!(self.left > 0, "the array expects another argument");
        self.left -= 1;
        if self.left > 0 {
            self.state = State::BulkLine;
            return CONTINUE;
        }
        self.state = State::Start;
        let is_refused = self.is_refused();
        (self.command_bytes, self.has_large_value) = (0, false);
        if self.exceeded.take().is_some() {
            return CONTINUE;
        }
        if is_refused {
            return Ok(Some(Decoded::Refused(Refusal::CommandTooLarge)));
        }
        Ok(Some(Decoded::Command { count: self.count }))
    }

    /// Adds an argument to the command's size, and discards the buffered arguments at the limit.
    fn count_bytes(&mut self, length: usize, target: &mut Target<'_>) {
        self.has_large_value |= length > scaled(limits::VALUE_BYTES);
        self.command_bytes = self.command_bytes.saturating_add(length + size_of::<u32>());
        if self.command_bytes > self.sizes.unwrap_or_default().command_bytes {
            self.command_bytes = usize::MAX;
            target.bytes.truncate(target.start);
        }
    }

    fn is_refused(&self) -> bool {
        self.command_bytes == usize::MAX
    }

    fn refuse_now(&mut self, limit: Exceeded) -> Step {
        self.exceeded = Some(limit);
        self.command_bytes = usize::MAX;
        Ok(Some(Decoded::Refused(Refusal::CommandTooLarge)))
    }

    /// The error for the refusal that `decode` has just returned. It names the exceeded limit.
    pub fn explain(&self, refusal: Refusal) -> Reply {
        Reply::Error(match (self.exceeded, self.sizes) {
            (None, None) => return refusal.reply(),
            (None, Some(sizes)) => sizes.command_error().into(),
            (Some(Exceeded::Memory), _) => OVER_LARGE_MEMORY.into(),
            (Some(Exceeded::Value), Some(sizes)) => sizes.value_error().into(),
            (Some(Exceeded::Value), None) => {
                format!("ERR argument is larger than {} bytes", scaled(limits::VALUE_BYTES)).into()
            }
            (Some(Exceeded::Args), _) => {
                format!("ERR command has more than {} arguments", limits::ARGS).into()
            }
        })
    }

    /// The next line, without its LF; `None` if its end is still to come. `too_big` is the error
    /// for a line of more than [`limits::INLINE_BYTES`].
    fn take_line<'a>(
        &mut self,
        input: &mut Input<'a>,
        too_big: ProtocolError,
    ) -> Result<Option<Line<'a>>, ProtocolError> {
        // `line` has already been searched, so search only the new bytes.
        let available = limits::INLINE_BYTES - self.line.len();
        let rest = input.rest();
        let searched = &rest[..rest.len().min(available + 1)];
        let Some(length) = searched.iter().position(|byte| *byte == b'\n') else {
            if searched.len() > available {
                return Err(too_big);
            }
            self.line.extend_from_slice(input.take(rest.len()));
            return Ok(None);
        };
        let found = input.take(length);
        input.at += 1;
        if self.line.is_empty() {
            return Ok(Some(Line::Input(found)));
        }
        self.line.extend_from_slice(found);
        Ok(Some(Line::Held))
    }
}

/// A complete line, either in the input or assembled in the decoder's `line`.
enum Line<'a> {
    Input(&'a [u8]),
    Held,
}

impl<'a> Line<'a> {
    fn as_slice(&self, held: &'a [u8]) -> &'a [u8] {
        match self {
            Line::Input(line) => line,
            Line::Held => held,
        }
    }
}

/// Whether an inline command is a line of an HTTP request. Redis detects `POST` and `Host:`. This
/// also detects `GET path HTTP/1.x`, which is never a valid `GET` command, and the preface of HTTP/2.
fn is_http(args: Args<'_>) -> bool {
    let name = args.get(0).unwrap_or_default();
    if name.eq_ignore_ascii_case(b"post") || name.eq_ignore_ascii_case(b"host:") {
        return true;
    }
    let version: &[u8] = if name == b"PRI" { b"HTTP/2." } else { b"HTTP/1." };
    let is_request = (name == b"PRI" || name.eq_ignore_ascii_case(b"get")) && args.len() == 3;
    is_request && args.get(2).is_some_and(|word| word.starts_with(version))
}
