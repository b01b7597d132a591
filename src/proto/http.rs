//! HTTP/1.x request framing (RFC 9112). `httparse` reads the head; this adds bodies and limits.

use std::mem::MaybeUninit;
use std::ops::Range;

use httparse::{Error, Status};
use raftkv_base::limits;
use raftkv_base::limits::{Sizes, scaled};

/// The request line and headers together.
pub const HEAD_BYTES: usize = 64 * 1024;
/// A body that every node accepts: a value of the basic size fits, also in base64.
pub const BODY_BYTES: usize = 16 * 1024 * 1024;
const HEADERS: usize = 100;
const CHUNK_LINE_BYTES: usize = 4096;

/// Why a request cannot be framed: the status, an error code and a message. The connection closes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Invalid(pub u16, pub &'static str, pub &'static str);

const fn malformed(message: &'static str) -> Invalid {
    Invalid(400, "malformed", message)
}

const HEAD_TOO_LARGE: Invalid =
    Invalid(431, "headers_too_large", "the request line and headers exceed 64 KiB or 100 fields");
const TARGET_TOO_LONG: Invalid = Invalid(414, "uri_too_long", "the request line exceeds 64 KiB");
const BODY_TOO_LARGE: Invalid = Invalid(413, "too_large", "the body exceeds 160 MiB");
const _: () = assert!(limits::LARGE_COMMAND_BYTES == 160 << 20, "BODY_TOO_LARGE names it");
const BODY_OVER_SETTING: Invalid = Invalid(
    413,
    "too_large",
    "the body exceeds 16 MiB, and what this node's limits.large_command_memory allows",
);
const BAD_CHUNK: Invalid = malformed("invalid chunked encoding");

/// Checks the length of a body. The largest value fits, also in base64.
fn check_body(bytes: u64, sizes: Sizes) -> Result<(), Invalid> {
    let limit = BODY_BYTES.max(sizes.command_bytes).max(sizes.value_bytes / 2 * 3);
    if bytes > scaled(limits::LARGE_COMMAND_BYTES) as u64 {
        return Err(BODY_TOO_LARGE);
    }
    if bytes > limit as u64 { Err(BODY_OVER_SETTING) } else { Ok(()) }
}

/// A request, with its body once that is complete.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Request {
    head: Vec<u8>,
    method: Range<usize>,
    target: Range<usize>,
    headers: Vec<[Range<usize>; 2]>,
    pub is_http_10: bool,
    pub body: Vec<u8>,
}

impl Request {
    pub fn method(&self) -> &[u8] {
        &self.head[self.method.clone()]
    }

    /// The authority of a target in absolute form, and the rest of the target.
    fn split_target(&self) -> (Option<&[u8]>, &[u8]) {
        let target = &self.head[self.target.clone()];
        let strip = |scheme: &[u8]| {
            let (start, rest) = target.split_at_checked(scheme.len())?;
            start.eq_ignore_ascii_case(scheme).then_some(rest)
        };
        let Some(rest) = strip(b"http://").or_else(|| strip(b"https://")) else {
            return (None, target);
        };
        let end = rest.iter().position(|byte| matches!(byte, b'/' | b'?')).unwrap_or(rest.len());
        (Some(&rest[..end]), &rest[end..])
    }

    pub fn path_and_query(&self) -> &[u8] {
        self.split_target().1
    }

    /// The host and port. A target in absolute form overrides `Host` (section 3.2.2).
    pub fn host(&self) -> Option<&[u8]> {
        self.split_target().0.or_else(|| self.header("host"))
    }

    pub fn held_bytes(&self) -> usize {
        self.head.len() + self.body.len()
    }

    pub fn headers(&self, name: &'static str) -> impl Iterator<Item = &[u8]> {
        let matching = self.headers.iter().filter(move |[field, _]| {
            field.len() == name.len()
                && self.head[field.clone()].eq_ignore_ascii_case(name.as_bytes())
        });
        matching.map(|[_, value]| &self.head[value.clone()])
    }

    pub fn header(&self, name: &'static str) -> Option<&[u8]> {
        self.headers(name).next()
    }

    /// Whether a comma-separated header contains `token`.
    pub fn lists(&self, name: &'static str, token: &str) -> bool {
        let mut tokens = self.headers(name).flat_map(|value| value.split(|byte| *byte == b','));
        tokens.any(|listed| listed.trim_ascii().eq_ignore_ascii_case(token.as_bytes()))
    }

    fn parse(input: &[u8]) -> Result<Option<Request>, Invalid> {
        let mut headers = [const { MaybeUninit::uninit() }; HEADERS];
        let mut parsed = httparse::Request::new(&mut []);
        let length = match parsed.parse_with_uninit_headers(input, &mut headers) {
            Ok(Status::Complete(length)) => length,
            Ok(Status::Partial) if input.len() < HEAD_BYTES => return Ok(None),
            Ok(Status::Partial) if !input.contains(&b'\n') => return Err(TARGET_TOO_LONG),
            Ok(Status::Partial) | Err(Error::TooManyHeaders) => return Err(HEAD_TOO_LARGE),
            Err(Error::HeaderName | Error::HeaderValue) => return Err(malformed("invalid header")),
            Err(_) => return Err(malformed("invalid request line; this port speaks HTTP/1.1")),
        };
        let range = |part: &[u8]| {
            let start = part.as_ptr().addr() - input.as_ptr().addr();
            start..start + part.len()
        };
        // httparse may return a static string for the method.
        let start = input.len() - input.trim_ascii_start().len();
        Ok(Some(Request {
            head: input[..length].to_vec(),
            method: start..start + parsed.method.map_or(0, str::len),
            target: parsed.path.map_or(0..0, |path| range(path.as_bytes())),
            headers: parsed
                .headers
                .iter()
                .map(|header| [header.name.as_bytes(), header.value].map(range))
                .collect(),
            is_http_10: parsed.version == Some(0),
            body: Vec::new(),
        }))
    }

    /// Section 3.2, except that a missing `Host` is accepted: hand-written health checks omit it.
    fn check_host(&self) -> Result<(), Invalid> {
        let is_valid =
            |byte: &u8| byte.is_ascii_alphanumeric() || b"-._~%!$&'()*+,;=:[]".contains(byte);
        if self.headers("host").count() > 1 {
            return Err(malformed("more than one Host header"));
        }
        match self.headers("host").chain(self.split_target().0).flatten().all(is_valid) {
            true => Ok(()),
            false => {
                Err(malformed("invalid host; expected a name or address, and an optional port"))
            }
        }
    }

    fn framing(&self, sizes: Sizes) -> Result<Stage, Invalid> {
        let length = self.header("content-length");
        if self.headers("content-length").any(|other| Some(other) != length) {
            return Err(malformed("conflicting Content-Length headers"));
        }
        match (self.header("transfer-encoding"), length) {
            (Some(_), Some(_)) => {
                Err(malformed("both Content-Length and Transfer-Encoding are set"))
            }
            (Some(coding), None)
                if coding.eq_ignore_ascii_case(b"chunked")
                    && !self.is_http_10
                    && self.headers("transfer-encoding").count() == 1 =>
            {
                Ok(Stage::ChunkSize)
            }
            (Some(_), None) => Err(malformed("Transfer-Encoding must be chunked, with HTTP/1.1")),
            (None, Some(digits)) if !digits.is_empty() && digits.iter().all(u8::is_ascii_digit) => {
                let length = String::from_utf8_lossy(digits).parse().unwrap_or(u64::MAX);
                check_body(length, sizes).map(|()| Stage::Body(length as usize))
            }
            (None, Some(_)) => Err(malformed("Content-Length is not a number")),
            (None, None) => Ok(Stage::Body(0)),
        }
    }
}

/// What comes next; the numbers are remaining bytes.
#[derive(Debug, Default, Clone, Copy, PartialEq)]
enum Stage {
    #[default]
    Head,
    Body(usize),
    ChunkSize,
    Chunk(usize),
    ChunkEnd,
    Trailers,
}

/// Splits a byte stream into requests.
#[derive(Debug, Default)]
pub struct Decoder {
    input: Vec<u8>,
    consumed: usize,
    stage: Stage,
    request: Request,
    pub sizes: Sizes,
}

impl Decoder {
    /// Appends received bytes.
    pub fn push(&mut self, bytes: &[u8]) {
        if !bytes.is_empty() {
            self.input.drain(..std::mem::take(&mut self.consumed));
            self.input.extend_from_slice(bytes);
        }
    }

    /// The bytes that have not been decoded.
    pub fn unread(&self) -> &[u8] {
        &self.input[self.consumed..]
    }

    /// The buffered part of the next requests.
    pub fn held_bytes(&self) -> usize {
        self.input.len() - self.consumed + self.request.held_bytes()
    }

    /// The length that the incomplete body has declared so far.
    pub fn declared_bytes(&self) -> usize {
        match self.stage {
            Stage::Body(left) | Stage::Chunk(left) => self.request.body.len() + left,
            _ => self.request.body.len(),
        }
    }

    /// Whether the request that is being decoded is known to be a `HEAD`.
    pub fn is_head(&self) -> bool {
        self.request.method() == b"HEAD"
    }

    /// The request whose body is still arriving.
    pub fn partial(&self) -> Option<&Request> {
        (self.stage != Stage::Head).then_some(&self.request)
    }

    /// The next complete request.
    pub fn decode(&mut self) -> Result<Option<Request>, Invalid> {
        loop {
            let input = &self.input[self.consumed..];
            let used;
            (used, self.stage) = match self.stage {
                Stage::Body(0) => return Ok(Some(self.finish())),
                Stage::Chunk(0) => (0, Stage::ChunkEnd),
                _ if input.is_empty() => return Ok(None),
                // An empty line after a body does not start another request (section 2.2).
                Stage::Head if input.starts_with(b"\r\n") => (2, Stage::Head),
                Stage::Head if input.starts_with(b"\n") => (1, Stage::Head),
                Stage::Head => {
                    let Some(request) = Request::parse(&input[..input.len().min(HEAD_BYTES)])?
                    else {
                        return Ok(None);
                    };
                    self.request = request;
                    self.request.check_host()?;
                    (self.request.head.len(), self.request.framing(self.sizes)?)
                }
                Stage::Body(left) | Stage::Chunk(left) => {
                    let used = left.min(input.len());
                    self.request.body.extend_from_slice(&input[..used]);
                    let stage =
                        if self.stage == Stage::Body(left) { Stage::Body } else { Stage::Chunk };
                    (used, stage(left - used))
                }
                Stage::ChunkSize | Stage::ChunkEnd | Stage::Trailers => {
                    match input.iter().take(CHUNK_LINE_BYTES).position(|byte| *byte == b'\n') {
                        Some(end) => (end + 1, self.after_line(&input[..=end])?),
                        None if input.len() < CHUNK_LINE_BYTES => return Ok(None),
                        None => return Err(BAD_CHUNK),
                    }
                }
            };
            self.consumed += used;
        }
    }

    fn after_line(&self, line: &[u8]) -> Result<Stage, Invalid> {
        match (self.stage, line) {
            (Stage::ChunkEnd, b"\r\n") => Ok(Stage::ChunkSize),
            (Stage::Trailers, b"\r\n") => Ok(Stage::Body(0)),
            (Stage::Trailers, [.., b'\r', _]) => Ok(Stage::Trailers),
            (Stage::ChunkSize, [first, ..]) if first.is_ascii_hexdigit() => {
                match httparse::parse_chunk_size(line) {
                    Ok(Status::Complete((_, 0))) => Ok(Stage::Trailers),
                    Ok(Status::Complete((_, size))) => {
                        let total = size.saturating_add(self.request.body.len() as u64);
                        check_body(total, self.sizes).map(|()| Stage::Chunk(size as usize))
                    }
                    _ => Err(BAD_CHUNK),
                }
            }
            _ => Err(BAD_CHUNK),
        }
    }

    fn finish(&mut self) -> Request {
        if self.consumed == self.input.len() && self.input.capacity() > CHUNK_LINE_BYTES {
            (self.input, self.consumed) = (Vec::new(), 0);
        }
        self.stage = Stage::Head;
        std::mem::take(&mut self.request)
    }
}
