//! The framing that peers, `rkv-cli` and the Rust client use.
//!
//! Each direction of a connection starts with the preface `00 'R' 'K' 'V' version`. Frames follow,
//! with little-endian integers: `length u32` (of the payload), `crc32 u32` (of the rest),
//! `kind u8`, `flags u8`, `reserved u16 = 0`, payload. The first frame is a
//! [`Hello`](super::hello::Hello). The decoder never allocates based on a declared length, and
//! never parses a peer message.

use byteorder::{ByteOrder, LittleEndian};
use bytes::Bytes;
use raftkv_base::limits;
use raftkv_base::types::{RequestSeq, SessionId};

/// The first byte of a framed connection; no text protocol begins with it.
pub const PREFACE_BYTE: u8 = 0;

/// The version of this layout, the preface's last byte.
pub const FRAME_VERSION: u8 = 1;

/// What each direction of a framed connection begins with.
pub const PREFACE: [u8; 5] = [PREFACE_BYTE, b'R', b'K', b'V', FRAME_VERSION];

/// A header's length in bytes.
pub const HEADER_BYTES: usize = 12;

/// The offset of the first byte that the checksum covers.
const CHECKED_FROM: usize = 8;

/// A flag of [`FrameKind::ClientReply`]: the reply continues in the next frame, with the same tag.
pub const FLAG_MORE: u8 = 1;

/// A flag of [`FrameKind::ClientRequest`]: the command belongs to the tag's session. The tag is
/// followed by the lowest sequence number whose reply the client still awaits (u64). A node without
/// session support closes the connection, so it cannot misread the command.
pub const FLAG_IN_SESSION: u8 = 1;

/// A flag of [`FrameKind::ClientRequest`]: the command continues in the next frame, which repeats
/// the tag or mark. A node understands it if its handshake names command set 7 or later. It may
/// refuse the command before the last frame, which the client must still send.
pub const FLAG_CONTINUES: u8 = 2;

/// What a frame carries. The number is its code on the wire.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum FrameKind {
    /// The handshake: the first frame in each direction ([`Hello`](super::hello::Hello)).
    Hello = 1,
    /// Rejects a handshake ([`HelloRefused`](super::hello::HelloRefused)). The connection is then
    /// closed.
    HelloRefused = 2,
    /// One message between peers: see [`super::peer_message`].
    Peer = 3,
    /// A [`ClientTag`], or a [`SessionMark`] with [`FLAG_IN_SESSION`], then exactly one RESP
    /// command, or the next chunk of one: see `FLAG_CONTINUES`.
    ClientRequest = 4,
    /// The request's [`ClientTag`], then its RESP reply or the next chunk of it: see [`FLAG_MORE`].
    ClientReply = 5,
    /// Records of the channels that share a proxy's connection; see `channel_record.rs`.
    Channels = 6,
}

impl FrameKind {
    /// The kind that has this code.
    pub fn from_code(code: u8) -> Option<FrameKind> {
        match code {
            1 => Some(FrameKind::Hello),
            2 => Some(FrameKind::HelloRefused),
            3 => Some(FrameKind::Peer),
            4 => Some(FrameKind::ClientRequest),
            5 => Some(FrameKind::ClientReply),
            6 => Some(FrameKind::Channels),
            _ => None,
        }
    }
}

/// One frame, its checksum verified.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Frame<'a> {
    /// What the payload is.
    pub kind: FrameKind,
    /// Flags that depend on the kind. The payload's decoder handles unknown ones.
    pub flags: u8,
    /// Never empty.
    pub payload: &'a [u8],
}

/// Why a frame is invalid. This is always the sender's fault, and closes the connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum FrameError {
    /// The connection doesn't begin with `00 'R' 'K' 'V'`.
    #[error("the connection does not begin with a preface")]
    BadPreface,
    /// The preface has an unsupported version.
    #[error("frame version {0}, expected {FRAME_VERSION}")]
    UnknownVersion(u8),
    /// The declared length is over [`limits::FRAME_BYTES`].
    #[error("frame too large: {0} bytes, limit {limit}", limit = limits::FRAME_BYTES)]
    TooLarge(u32),
    /// The declared length is zero; no kind has an empty payload.
    #[error("frame has no payload")]
    Empty,
    /// The reserved field is not zero.
    #[error("reserved field is {0}, expected 0")]
    ReservedNotZero(u16),
    /// No kind has this code.
    #[error("unknown frame kind {0}")]
    UnknownKind(u8),
    /// The checksum doesn't match the bytes.
    #[error("frame checksum mismatch")]
    BadChecksum,
    /// The payload is shorter than its kind's fixed prefix.
    #[error("truncated payload")]
    Truncated,
    /// A session command has a zero session ID or sequence number.
    #[error("command has no session ID or sequence number")]
    BadMark,
}

/// Appends one frame. `payload` writes to the same buffer, after a header that is filled in later,
/// so no second buffer is needed.
///
/// # Panics
///
/// If the payload is empty or exceeds [`limits::FRAME_BYTES`]. The limits in `limits.rs` keep every
/// payload below that.
pub fn encode_frame(
    kind: FrameKind,
    flags: u8,
    out: &mut Vec<u8>,
    payload: impl FnOnce(&mut Vec<u8>),
) {
    let start = out.len();
    out.extend_from_slice(&[0; HEADER_BYTES]);
    payload(out);
    write_header(kind, flags, &mut out[start..]);
}

/// Fills in the header of a frame whose payload has been written.
pub(crate) fn write_header(kind: FrameKind, flags: u8, frame: &mut [u8]) {
    write_fields(kind, flags, frame.len() - HEADER_BYTES, frame);
    let checksum = super::crc32::hash(&frame[CHECKED_FROM..]);
    LittleEndian::write_u32(&mut frame[4..8], checksum);
}

/// Fills in all of a header but its checksum.
#[inline]
fn write_fields(kind: FrameKind, flags: u8, length: usize, frame: &mut [u8]) {
    assert!(length > 0, "a payload is never empty");
    assert!(length <= limits::FRAME_BYTES, "a payload stays below limits::FRAME_BYTES");
    LittleEndian::write_u32(&mut frame[..4], length as u32);
    frame[8] = kind as u8;
    frame[9] = flags;
    LittleEndian::write_u16(&mut frame[10..12], 0);
}

/// A header whose fields are within bounds.
#[derive(Clone, Copy)]
struct Header {
    length: usize,
    checksum: u32,
    kind: FrameKind,
    flags: u8,
}

impl Header {
    /// Checks every field that can be checked without the payload.
    fn decode(bytes: &[u8]) -> Result<Header, FrameError> {
        assert!(bytes.len() >= HEADER_BYTES, "callers wait for a whole header");
        let length = LittleEndian::read_u32(&bytes[..4]);
        if length as usize > limits::FRAME_BYTES {
            return Err(FrameError::TooLarge(length));
        }
        if length == 0 {
            return Err(FrameError::Empty);
        }
        let kind = FrameKind::from_code(bytes[8]).ok_or(FrameError::UnknownKind(bytes[8]))?;
        let reserved = LittleEndian::read_u16(&bytes[10..12]);
        if reserved != 0 {
            return Err(FrameError::ReservedNotZero(reserved));
        }
        Ok(Header {
            length: length as usize,
            checksum: LittleEndian::read_u32(&bytes[4..8]),
            kind,
            flags: bytes[9],
        })
    }

    /// `bytes` are the whole frame, header included.
    fn frame(self, bytes: &[u8]) -> Result<Frame<'_>, FrameError> {
        assert_eq!(bytes.len(), HEADER_BYTES + self.length);
        if super::crc32::hash(&bytes[CHECKED_FROM..]) != self.checksum {
            return Err(FrameError::BadChecksum);
        }
        Ok(Frame { kind: self.kind, flags: self.flags, payload: &bytes[HEADER_BYTES..] })
    }
}

/// Splits one direction of a connection into frames, starting at its first byte.
#[derive(Debug, Default)]
pub struct FrameDecoder {
    /// How much of the preface has been seen.
    preface_seen: usize,
    /// The received part of an incomplete frame. It grows only as bytes arrive.
    partial: Vec<u8>,
    /// Whether `partial` holds a frame that was returned, and must be cleared by the next call.
    handed_out: bool,
    /// An error is permanent, because later frame boundaries cannot be trusted.
    failed: Option<FrameError>,
}

impl FrameDecoder {
    /// A decoder that expects the preface first.
    pub fn new() -> FrameDecoder {
        FrameDecoder::default()
    }

    /// Consumes `input` until a frame is complete. `None` means that all input was consumed and
    /// more is needed. A frame that lies entirely in `input` is not copied. After an error, every
    /// call returns that error.
    pub fn decode<'a, 'i: 'a>(
        &'a mut self,
        input: &mut &'i [u8],
    ) -> Result<Option<Frame<'a>>, FrameError> {
        if let Some(error) = self.failed {
            return Err(error);
        }
        if self.handed_out {
            self.forget_handed_out();
        }
        // The field is borrowed apart from the rest, so that the frame may borrow `partial`.
        let failed = &mut self.failed;
        let decoded = decode_preface(&mut self.preface_seen, input)
            .and_then(|()| decode_next(&mut self.partial, &mut self.handed_out, input));
        if let Err(error) = &decoded {
            *failed = Some(*error);
        }
        decoded
    }

    /// The number of buffered bytes of an incomplete frame.
    pub fn pending_bytes(&self) -> usize {
        if self.handed_out { 0 } else { self.partial.len() }
    }

    /// The size of its buffer.
    pub(crate) fn held_bytes(&self) -> usize {
        self.partial.capacity()
    }

    /// Frees the buffer of the frame that was returned last, for a caller with many idle decoders.
    pub fn release(&mut self) {
        if std::mem::take(&mut self.handed_out) {
            self.partial = Vec::new();
        }
    }

    fn forget_handed_out(&mut self) {
        self.handed_out = false;
        self.partial.clear();
        if self.partial.capacity() > limits::FRAME_BUFFER_KEPT_BYTES {
            self.partial = Vec::new();
        }
    }
}

/// Compares byte by byte, to report a mismatch without waiting for all five bytes.
fn decode_preface(seen: &mut usize, input: &mut &[u8]) -> Result<(), FrameError> {
    while *seen < PREFACE.len() {
        let Some((&byte, rest)) = input.split_first() else {
            return Ok(());
        };
        if byte != PREFACE[*seen] {
            let at_version = *seen == PREFACE.len() - 1;
            return Err(if at_version {
                FrameError::UnknownVersion(byte)
            } else {
                FrameError::BadPreface
            });
        }
        *seen += 1;
        *input = rest;
    }
    Ok(())
}

fn decode_next<'a, 'i: 'a>(
    partial: &'a mut Vec<u8>,
    handed_out: &mut bool,
    input: &mut &'i [u8],
) -> Result<Option<Frame<'a>>, FrameError> {
    if partial.is_empty() && input.len() >= HEADER_BYTES {
        let header = Header::decode(input)?;
        if let Some((frame, rest)) = input.split_at_checked(HEADER_BYTES + header.length) {
            *input = rest;
            return header.frame(frame).map(Some);
        }
    }
    take(partial, HEADER_BYTES, input);
    if partial.len() < HEADER_BYTES {
        return Ok(None);
    }
    let header = Header::decode(partial)?;
    let whole = HEADER_BYTES + header.length;
    take(partial, whole, input);
    if partial.len() < whole {
        return Ok(None);
    }
    *handed_out = true;
    header.frame(partial).map(Some)
}

/// Moves bytes from `input` to `partial` until it holds `wanted` bytes.
fn take(partial: &mut Vec<u8>, wanted: usize, input: &mut &[u8]) {
    let missing = wanted.saturating_sub(partial.len());
    let (taken, rest) = input.split_at(missing.min(input.len()));
    partial.extend_from_slice(taken);
    *input = rest;
}

/// The prefix of a client's request and of its reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ClientTag {
    /// The session it belongs to; zero for none.
    pub session: SessionId,
    /// The request's sequence number, which the reply echoes.
    pub sequence: RequestSeq,
}

impl ClientTag {
    /// A tag's length in bytes.
    pub const BYTES: usize = 16;

    /// Appends the tag, which precedes the command or reply.
    pub fn encode(self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.session.0.to_le_bytes());
        out.extend_from_slice(&self.sequence.0.to_le_bytes());
    }

    /// Splits a payload into its tag and the RESP data.
    pub fn decode(payload: &[u8]) -> Result<(ClientTag, &[u8]), FrameError> {
        let (tag, resp) = payload.split_at_checked(Self::BYTES).ok_or(FrameError::Truncated)?;
        let session = SessionId(LittleEndian::read_u64(&tag[..8]));
        let sequence = RequestSeq(LittleEndian::read_u64(&tag[8..]));
        Ok((ClientTag { session, sequence }, resp))
    }
}

/// Identifies a command within a client session.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SessionMark {
    /// The session; never zero.
    pub session: SessionId,
    /// The command's number in it, from 1.
    pub number: RequestSeq,
    /// The lowest number whose reply the client still awaits: those below need not be kept.
    pub awaited: RequestSeq,
}

impl SessionMark {
    /// A mark's length in bytes.
    pub const BYTES: usize = ClientTag::BYTES + 8;

    /// The tag of the reply.
    pub fn tag(self) -> ClientTag {
        ClientTag { session: self.session, sequence: self.number }
    }

    /// Appends the mark, which precedes the command.
    pub fn encode(self, out: &mut Vec<u8>) {
        self.tag().encode(out);
        out.extend_from_slice(&self.awaited.0.to_le_bytes());
    }

    /// Splits a payload into its mark and the RESP data.
    pub fn decode(payload: &[u8]) -> Result<(SessionMark, &[u8]), FrameError> {
        let (tag, mut rest) = ClientTag::decode(payload)?;
        let awaited = rest.split_off(..8).ok_or(FrameError::Truncated)?;
        let awaited = RequestSeq(LittleEndian::read_u64(awaited));
        let mark = SessionMark { session: tag.session, number: tag.sequence, awaited };
        let is_named = mark.session != SessionId::ZERO && mark.number != RequestSeq::ZERO;
        if is_named { Ok((mark, rest)) } else { Err(FrameError::BadMark) }
    }
}

/// Appends a command as one frame, or as several with [`FLAG_CONTINUES`] if it exceeds the frame
/// limit. A `mark` replaces the tag.
pub fn encode_client_request(
    tag: ClientTag,
    mark: Option<SessionMark>,
    resp: &[u8],
    out: &mut Vec<u8>,
) {
    let (flags, prefix_bytes) = match mark {
        Some(_) => (FLAG_IN_SESSION, SessionMark::BYTES),
        None => (0, ClientTag::BYTES),
    };
    let encode = |flags: u8, chunk: &[u8], out: &mut Vec<u8>| {
        encode_frame(FrameKind::ClientRequest, flags, out, |out| {
            match mark {
                Some(mark) => mark.encode(out),
                None => tag.encode(out),
            }
            out.extend_from_slice(chunk);
        });
    };
    if prefix_bytes + resp.len() <= limits::FRAME_BYTES {
        return encode(flags, resp, out);
    }
    let count = resp.len().div_ceil(limits::REQUEST_CHUNK_BYTES);
    out.reserve(resp.len() + count * (HEADER_BYTES + prefix_bytes));
    for (position, chunk) in resp.chunks(limits::REQUEST_CHUNK_BYTES).enumerate() {
        encode(if position + 1 < count { flags | FLAG_CONTINUES } else { flags }, chunk, out);
    }
}

/// Appends a reply as one frame, or as several with [`FLAG_MORE`] if it exceeds the frame limit.
/// `resp` encodes the reply in place, because allocating a second copy of a long reply would take
/// longer than everything else.
pub fn encode_client_reply(tag: ClientTag, out: &mut Vec<u8>, resp: impl FnOnce(&mut Vec<u8>)) {
    const HEAD_BYTES: usize = HEADER_BYTES + ClientTag::BYTES;
    const CHUNK_BYTES: usize = limits::FRAME_BYTES - ClientTag::BYTES;
    let start = out.len();
    out.extend_from_slice(&[0; HEAD_BYTES]);
    resp(out);
    let end = out.len();
    let chunk_count = (end - start - HEAD_BYTES).div_ceil(CHUNK_BYTES);
    if chunk_count == 0 {
        // SHUTDOWN and CLIENT REPLY OFF have no answer, not even an empty frame.
        out.truncate(start);
        return;
    }
    // Shift all chunks but the first to make space for their headers, starting with the last.
    out.resize(end + (chunk_count - 1) * HEAD_BYTES, 0);
    for chunk in (1..chunk_count).rev() {
        let from = start + HEAD_BYTES + chunk * CHUNK_BYTES;
        out.copy_within(from..end.min(from + CHUNK_BYTES), from + chunk * HEAD_BYTES);
    }
    for (chunk, frame) in out[start..].chunks_mut(HEAD_BYTES + CHUNK_BYTES).enumerate() {
        let flags = if chunk + 1 < chunk_count { FLAG_MORE } else { 0 };
        LittleEndian::write_u64(&mut frame[HEADER_BYTES..], tag.session.0);
        LittleEndian::write_u64(&mut frame[HEADER_BYTES + 8..], tag.sequence.0);
        write_header(FrameKind::ClientReply, flags, frame);
    }
}

/// Like [`encode_client_reply`], but copies nothing: it puts headers between the reply's chunks.
pub fn frame_client_reply(tag: ClientTag, chunks: &[Bytes]) -> Vec<Bytes> {
    let mut payloads = (chunks.iter())
        .flat_map(|chunk| {
            chunk.chunks(limits::FRAME_BYTES - ClientTag::BYTES).map(|it| chunk.slice_ref(it))
        })
        .peekable();
    let mut framed = Vec::new();
    while let Some(payload) = payloads.next() {
        let flags = if payloads.peek().is_some() { FLAG_MORE } else { 0 };
        let mut head = vec![0; HEADER_BYTES];
        tag.encode(&mut head);
        write_fields(FrameKind::ClientReply, flags, ClientTag::BYTES + payload.len(), &mut head);
        let mut checksum = super::crc32::hasher();
        checksum.update(&head[CHECKED_FROM..]);
        checksum.update(&payload);
        LittleEndian::write_u32(&mut head[4..8], checksum.finalize());
        framed.extend([head.into(), payload]);
    }
    framed
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const KINDS: [FrameKind; 5] = [
        FrameKind::Hello,
        FrameKind::HelloRefused,
        FrameKind::Peer,
        FrameKind::ClientRequest,
        FrameKind::ClientReply,
    ];

    fn stream_of(frames: &[(FrameKind, u8, Vec<u8>)]) -> Vec<u8> {
        let mut out = PREFACE.to_vec();
        for (kind, flags, payload) in frames {
            encode_frame(*kind, *flags, &mut out, |out| out.extend_from_slice(payload));
        }
        out
    }

    /// Decodes a preface and one frame, after applying `change` to the frame's bytes.
    fn changed(change: impl FnOnce(&mut [u8])) -> Result<bool, FrameError> {
        let mut stream = stream_of(&[(FrameKind::Peer, 0, b"abc".to_vec())]);
        change(&mut stream[PREFACE.len()..]);
        FrameDecoder::new().decode(&mut &stream[..]).map(|frame| frame.is_some())
    }

    #[test]
    fn session_mark_is_decoded_whole_or_not_at_all() {
        let mark = SessionMark {
            session: SessionId(u64::MAX),
            number: RequestSeq(1),
            awaited: RequestSeq(0),
        };
        let mut payload = Vec::new();
        mark.encode(&mut payload);
        payload.extend_from_slice(b"resp");
        assert_eq!(SessionMark::decode(&payload), Ok((mark, &b"resp"[..])));
        for cut in 0..SessionMark::BYTES {
            assert_eq!(SessionMark::decode(&payload[..cut]), Err(FrameError::Truncated));
        }
        payload[8] = 0;
        assert_eq!(SessionMark::decode(&payload), Err(FrameError::BadMark));
    }

    #[test]
    fn decode_rejects_each_bad_field() {
        assert_eq!(changed(|_| ()), Ok(true));
        assert_eq!(changed(|frame| frame[..4].fill(0)), Err(FrameError::Empty));
        assert_eq!(changed(|frame| frame[4] ^= 1), Err(FrameError::BadChecksum));
        assert_eq!(changed(|frame| frame[8] = 9), Err(FrameError::UnknownKind(9)));
        assert_eq!(changed(|frame| frame[9] = 1), Err(FrameError::BadChecksum));
        assert_eq!(changed(|frame| frame[11] = 1), Err(FrameError::ReservedNotZero(256)));
        assert_eq!(changed(|frame| frame[14] ^= 1), Err(FrameError::BadChecksum));
    }

    #[test]
    fn decode_rejects_a_length_over_the_limit_before_its_payload() {
        for length in [limits::FRAME_BYTES as u32 + 1, u32::MAX] {
            // 1. Only the header arrives, one byte at a time.
            let mut decoder = FrameDecoder::new();
            let mut stream = stream_of(&[(FrameKind::Peer, 0, b"abc".to_vec())]);
            LittleEndian::write_u32(&mut stream[PREFACE.len()..][..4], length);
            let (last, before) = stream[..PREFACE.len() + HEADER_BYTES].split_last().unwrap();
            for byte in before {
                assert_eq!(decoder.decode(&mut &[*byte][..]), Ok(None));
            }
            // 2. Its last byte triggers the error, nothing was allocated, and the error persists.
            assert_eq!(decoder.decode(&mut &[*last][..]), Err(FrameError::TooLarge(length)));
            assert!(decoder.partial.capacity() < 64);
            assert_eq!(decoder.decode(&mut &[][..]), Err(FrameError::TooLarge(length)));
        }
    }

    #[test]
    fn decode_reserves_nothing_for_a_declared_length() {
        let mut decoder = FrameDecoder::new();
        let mut stream = stream_of(&[(FrameKind::Peer, 0, b"abc".to_vec())]);
        LittleEndian::write_u32(&mut stream[PREFACE.len()..][..4], limits::FRAME_BYTES as u32);
        assert_eq!(decoder.decode(&mut &stream[..]), Ok(None));
        assert!(decoder.partial.capacity() < 64);
        assert_eq!(decoder.pending_bytes(), HEADER_BYTES + 3);
    }

    #[test]
    fn decode_frees_a_large_buffer() {
        let payload = vec![7; 4 * limits::FRAME_BUFFER_KEPT_BYTES];
        let stream = stream_of(&[(FrameKind::Peer, 0, payload)]);
        let mut decoder = FrameDecoder::new();
        for chunk in stream.chunks(1000) {
            let _ = decoder.decode(&mut &*chunk).unwrap();
        }
        assert_eq!(decoder.decode(&mut &[][..]), Ok(None));
        assert_eq!(decoder.partial.capacity(), 0);
    }

    #[test]
    fn decode_rejects_a_wrong_preface_at_its_first_wrong_byte() {
        let mut decoder = FrameDecoder::new();
        assert_eq!(decoder.decode(&mut &b"\0R"[..]), Ok(None));
        assert_eq!(decoder.decode(&mut &b"x"[..]), Err(FrameError::BadPreface));
        let newer = FrameDecoder::new().decode(&mut &b"\0RKV\x02"[..]).map(|_| ());
        assert_eq!(newer, Err(FrameError::UnknownVersion(2)));
        let redis = FrameDecoder::new().decode(&mut &b"-ERR unknown\r\n"[..]).map(|_| ());
        assert_eq!(redis, Err(FrameError::BadPreface));
    }

    #[test]
    fn encode_client_reply_splits_a_reply_larger_than_a_frame() {
        let tag = ClientTag { session: SessionId(3), sequence: RequestSeq(4) };
        let resp: Vec<u8> = (0..2 * limits::FRAME_BYTES + 1).map(|at| (at % 251) as u8).collect();
        let mut stream = PREFACE.to_vec();
        encode_client_reply(tag, &mut stream, |out| out.extend_from_slice(&resp));

        let mut decoder = FrameDecoder::new();
        let mut input = &stream[..];
        let mut joined = Vec::new();
        let mut flags = Vec::new();
        while let Some(frame) = decoder.decode(&mut input).unwrap() {
            let (its_tag, chunk) = ClientTag::decode(frame.payload).unwrap();
            assert_eq!((frame.kind, its_tag), (FrameKind::ClientReply, tag));
            joined.extend_from_slice(chunk);
            flags.push(frame.flags);
        }
        assert_eq!(flags, [FLAG_MORE, FLAG_MORE, 0]);
        assert!(joined == resp);
        assert_eq!(ClientTag::decode(&[0; 15]), Err(FrameError::Truncated));
    }

    proptest! {
        #[test]
        fn chunked_decode_round_trips(
            frames in prop::collection::vec(
                (
                    prop::sample::select(&KINDS[..]),
                    any::<u8>(),
                    prop::collection::vec(any::<u8>(), 1..300),
                ),
                0..6,
            ),
            chunk_bytes in 1_usize..400,
        ) {
            let stream = stream_of(&frames);
            let mut decoder = FrameDecoder::new();
            let mut decoded = Vec::new();
            for mut chunk in stream.chunks(chunk_bytes) {
                while let Some(frame) = decoder.decode(&mut chunk).unwrap() {
                    decoded.push((frame.kind, frame.flags, frame.payload.to_vec()));
                }
                prop_assert!(chunk.is_empty());
            }
            prop_assert_eq!(decoded, frames);
            prop_assert_eq!(decoder.pending_bytes(), 0);
        }
    }
}
