//! The encoding of the replies that sessions cache, in the state machine and in snapshots. It is
//! independent of the RESP version that a retrying client uses.
//!
//! Every node encodes a reply identically. A reply is its kind (u8) followed by its contents.
//! Integers are little-endian, and lengths and counts are u32.

use byteorder::{ByteOrder, LittleEndian};
use bytes::Bytes;
use raftkv_base::limits;
use raftkv_base::limits::scaled;

use super::reply::Reply;

const SIMPLE: u8 = 0;
const ERROR: u8 = 1;
const INTEGER: u8 = 2;
const BULK: u8 = 3;
const TEXT: u8 = 4;
const NIL: u8 = 5;
const NIL_ARRAY: u8 = 6;
const ENCODED: u8 = 7;
const ARRAY: u8 = 8;
const ITEMS: u8 = 9;
const SET: u8 = 10;
const MAP: u8 = 11;

/// The length that [`stable_size`] assumes for the text of any error.
const ERROR_BYTES: usize = 64;

/// Appends the reply.
pub fn encode_reply(reply: &Reply, out: &mut Vec<u8>) {
    match reply {
        Reply::Simple(text) => push_bytes(SIMPLE, text.as_bytes(), out),
        Reply::Error(text) => push_bytes(ERROR, text.as_bytes(), out),
        Reply::Integer(value) => {
            out.push(INTEGER);
            out.extend_from_slice(&value.to_le_bytes());
        }
        Reply::Bulk(bytes) => push_bytes(BULK, bytes, out),
        Reply::Word(text) => push_bytes(BULK, text.as_bytes(), out),
        Reply::Text(bytes) => push_bytes(TEXT, bytes, out),
        Reply::Nil => out.push(NIL),
        Reply::NilArray => out.push(NIL_ARRAY),
        Reply::Encoded(bytes) => push_bytes(ENCODED, bytes, out),
        Reply::Array(replies) => push_all(ARRAY, replies, out),
        Reply::Items { count, encoded } => {
            push_head(ITEMS, *count, out);
            out.extend_from_slice(&length(encoded.len()));
            out.extend_from_slice(encoded);
        }
        Reply::Set(replies) => push_all(SET, replies, out),
        Reply::Map(pairs) => {
            push_head(MAP, pairs.len(), out);
            for (key, value) in pairs {
                encode_reply(key, out);
                encode_reply(value, out);
            }
        }
    }
}

/// Decodes a reply, or returns `None` if the bytes, which may come from a snapshot, are malformed.
pub fn decode_reply(bytes: &[u8]) -> Option<Reply> {
    decode_whole(bytes, &Bytes::copy_from_slice)
}

fn decode_whole(mut bytes: &[u8], own: &impl Fn(&[u8]) -> Bytes) -> Option<Reply> {
    let reply = take_reply(&mut bytes, limits::KEPT_REPLY_DEPTH, own)?;
    bytes.is_empty().then_some(reply)
}

/// Like [`encode_reply`], but returns the bytes of an encoded reply instead of copying them.
pub fn encode_reply_head(reply: &Reply, out: &mut Vec<u8>) -> Bytes {
    let Reply::Encoded(bytes) = reply else {
        encode_reply(reply, out);
        return Bytes::new();
    };
    push_head(ENCODED, bytes.len(), out);
    bytes.clone()
}

/// Like [`decode_reply`] for `bytes`, which lie within `owner`, but shares the bytes of a long reply.
pub fn decode_shared_reply(owner: &Bytes, bytes: &[u8]) -> Option<Reply> {
    match bytes.len() > scaled(limits::SESSION_REPLY_BYTES) {
        true => decode_whole(bytes, &|string: &[u8]| owner.slice_ref(string)),
        false => decode_reply(bytes),
    }
}

/// What [`encode_reply`] and [`bound_errors`] would give, in chunks that share the long strings.
pub fn encode_reply_in_chunks(reply: &Reply) -> Vec<Bytes> {
    let (mut chunks, mut out) = (Vec::new(), Vec::new());
    push_chunks(reply, &mut out, &mut chunks);
    chunks.push(out.into());
    if chunks.iter().map(Bytes::len).sum::<usize>() > stable_size(reply) * 3 / 2 {
        return vec![bound_errors(chunks.concat().into()).into()];
    }
    chunks
}

/// `out` has the bytes that follow the last of `chunks`.
fn push_chunks(reply: &Reply, out: &mut Vec<u8>, chunks: &mut Vec<Bytes>) {
    const SHARED_BYTES_MIN: usize = 16 * 1024;
    let string = match reply {
        Reply::Bulk(bytes) | Reply::Encoded(bytes) => {
            out.push(if matches!(reply, Reply::Bulk(_)) { BULK } else { ENCODED });
            bytes
        }
        Reply::Items { count, encoded } => {
            push_head(ITEMS, *count, out);
            encoded
        }
        Reply::Array(replies) => {
            push_head(ARRAY, replies.len(), out);
            return replies.iter().for_each(|reply| push_chunks(reply, out, chunks));
        }
        _ => return encode_reply(reply, out),
    };
    out.extend_from_slice(&length(string.len()));
    match string.len() < SHARED_BYTES_MIN {
        true => out.extend_from_slice(string),
        false => chunks.extend([Bytes::from(std::mem::take(out)), string.clone()]),
    }
}

/// The encoded size of `reply`, with every error message counted as the same length.
///
/// Replicated limits use it, so that nodes whose builds word an error differently still agree.
pub fn stable_size(reply: &Reply) -> usize {
    const HEAD_BYTES: usize = 5;
    match reply {
        Reply::Nil | Reply::NilArray => 1,
        Reply::Integer(_) => 9,
        Reply::Error(_) => HEAD_BYTES + ERROR_BYTES,
        Reply::Simple(text) | Reply::Word(text) => HEAD_BYTES + text.len(),
        Reply::Bulk(bytes) | Reply::Text(bytes) | Reply::Encoded(bytes) => HEAD_BYTES + bytes.len(),
        Reply::Items { encoded, .. } => HEAD_BYTES + 4 + encoded.len(),
        Reply::Array(replies) | Reply::Set(replies) => {
            HEAD_BYTES + replies.iter().map(stable_size).sum::<usize>()
        }
        Reply::Map(pairs) => {
            HEAD_BYTES
                + pairs
                    .iter()
                    .map(|(key, value)| stable_size(key) + stable_size(value))
                    .sum::<usize>()
        }
    }
}

/// [`stable_size`] of a reply that is already encoded.
pub fn stable_size_of_encoded(bytes: &[u8]) -> usize {
    match bytes.first() {
        Some(&(ERROR | ARRAY | SET | MAP)) => {
            decode_reply(bytes).map_or(bytes.len(), |reply| stable_size(&reply))
        }
        _ => bytes.len(),
    }
}

/// Shortens the errors in an encoded reply that is far larger than its [`stable_size`], which does
/// not change. A limit on stable sizes then also bounds the bytes in memory and in a snapshot.
pub fn bound_errors(bytes: Box<[u8]>) -> Box<[u8]> {
    const SLACK_BYTES: usize = 1024;
    if bytes.len() <= SLACK_BYTES
        || bytes.len() <= SLACK_BYTES + stable_size_of_encoded(&bytes) * 3 / 2
    {
        return bytes;
    }
    let Some(mut reply) = decode_reply(&bytes) else { return bytes };
    shorten_errors(&mut reply);
    let mut shortened = Vec::new();
    encode_reply(&reply, &mut shortened);
    shortened.into()
}

fn shorten_errors(reply: &mut Reply) {
    match reply {
        Reply::Error(text) => {
            let end = (0..=ERROR_BYTES).rfind(|end| text.is_char_boundary(*end)).unwrap_or(0);
            text.to_mut().truncate(end);
        }
        Reply::Array(replies) | Reply::Set(replies) => replies.iter_mut().for_each(shorten_errors),
        Reply::Map(pairs) => pairs.iter_mut().for_each(|(_, value)| shorten_errors(value)),
        _ => {}
    }
}

fn length(length: usize) -> [u8; 4] {
    u32::try_from(length).expect("a reply is far below 4 GiB: limits::FRAME_BYTES").to_le_bytes()
}

fn push_head(kind: u8, count: usize, out: &mut Vec<u8>) {
    out.push(kind);
    out.extend_from_slice(&length(count));
}

fn push_bytes(kind: u8, bytes: &[u8], out: &mut Vec<u8>) {
    push_head(kind, bytes.len(), out);
    out.extend_from_slice(bytes);
}

fn push_all(kind: u8, replies: &[Reply], out: &mut Vec<u8>) {
    push_head(kind, replies.len(), out);
    replies.iter().for_each(|reply| encode_reply(reply, out));
}

/// Takes a reply from `rest`, nested at most `depth` levels deep. `own` copies or shares a string.
fn take_reply(rest: &mut &[u8], depth: usize, own: &impl Fn(&[u8]) -> Bytes) -> Option<Reply> {
    let kind = *rest.split_off_first()?;
    let depth = depth.checked_sub(1)?;
    Some(match kind {
        SIMPLE => {
            let text = take_bytes(rest)?;
            // A line is the same in both protocols.
            match text {
                b"OK" => Reply::OK,
                _ => Reply::Encoded(Bytes::from([b"+", text, b"\r\n"].concat())),
            }
        }
        ERROR => Reply::Error(String::from_utf8(take_bytes(rest)?.to_vec()).ok()?.into()),
        INTEGER => Reply::Integer(LittleEndian::read_i64(rest.split_off(..8)?)),
        BULK => Reply::Bulk(own(take_bytes(rest)?)),
        TEXT => Reply::Text(own(take_bytes(rest)?)),
        NIL => Reply::Nil,
        NIL_ARRAY => Reply::NilArray,
        ENCODED => Reply::Encoded(own(take_bytes(rest)?)),
        ARRAY => Reply::Array(take_all(rest, depth, own)?),
        ITEMS => {
            let count = take_length(rest)?;
            Reply::Items { count, encoded: own(take_bytes(rest)?) }
        }
        SET => Reply::Set(take_all(rest, depth, own)?),
        MAP => {
            let count = take_length(rest)?;
            let pair = |_| Some((take_reply(rest, depth, own)?, take_reply(rest, depth, own)?));
            Reply::Map((0..count).map(pair).collect::<Option<_>>()?)
        }
        _ => return None,
    })
}

fn take_length(rest: &mut &[u8]) -> Option<usize> {
    rest.split_off(..4).map(|bytes| LittleEndian::read_u32(bytes) as usize)
}

fn take_bytes<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = take_length(rest)?;
    rest.split_off(..length)
}

fn take_all(rest: &mut &[u8], depth: usize, own: &impl Fn(&[u8]) -> Bytes) -> Option<Vec<Reply>> {
    let count = take_length(rest)?;
    (0..count).map(|_| take_reply(rest, depth, own)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reply::Protocol;

    fn kept(reply: &Reply) -> Vec<u8> {
        let mut bytes = Vec::new();
        encode_reply(reply, &mut bytes);
        bytes
    }

    fn written(reply: &Reply, protocol: Protocol) -> Vec<u8> {
        let mut out = Vec::new();
        reply.encode(protocol, &mut out);
        out
    }

    fn every_kind() -> Reply {
        let items = Reply::Items { count: 1, encoded: Bytes::from_static(b"$1\r\na\r\n") };
        Reply::Array(vec![
            Reply::OK,
            Reply::Simple("QUEUED"),
            Reply::Error("ERR no".into()),
            Reply::Integer(-7),
            Reply::bulk(b"a\r\nb"),
            Reply::Word("word"),
            Reply::Text(Bytes::from_static(b"text")),
            Reply::Nil,
            Reply::NilArray,
            Reply::Encoded(Bytes::from_static(b":1\r\n")),
            Reply::Array(vec![]),
            items,
            Reply::Set(vec![Reply::Integer(1)]),
            Reply::Map(vec![(Reply::bulk(b"k"), Reply::Nil)]),
        ])
    }

    #[test]
    fn round_trip_preserves_the_reply_in_both_protocols() {
        let reply = every_kind();
        let again = decode_reply(&kept(&reply)).expect("encoded just now");
        for protocol in [Protocol::Resp2, Protocol::Resp3] {
            assert_eq!(written(&again, protocol), written(&reply, protocol));
        }
    }

    #[test]
    fn chunks_have_the_same_encoding_and_share_long_strings() {
        let long = Bytes::from(vec![b'x'; 100_000]);
        let reply = Reply::Array(vec![every_kind(), Reply::Bulk(long.clone()), Reply::Nil]);
        let chunks = encode_reply_in_chunks(&reply);
        assert!(chunks.concat() == kept(&reply));
        assert_eq!(chunks[1].as_ptr(), long.as_ptr());
    }

    #[test]
    fn decode_rejects_truncation_and_deep_nesting() {
        let bytes = kept(&every_kind());
        for cut in 0..bytes.len() {
            assert!(decode_reply(&bytes[..cut]).is_none(), "cut at {cut}");
        }
        assert!(decode_reply(&[bytes, vec![NIL]].concat()).is_none(), "trailing bytes");
        let mut deep = Reply::Nil;
        for _ in 0..limits::KEPT_REPLY_DEPTH {
            deep = Reply::Array(vec![deep]);
        }
        assert!(decode_reply(&kept(&deep)).is_none());
        assert!(
            decode_reply(&[ARRAY, 255, 255, 255, 255]).is_none(),
            "a declared count allocates nothing"
        );
    }

    #[test]
    fn long_errors_are_shortened_and_keep_their_stable_size() {
        let error = |count: usize| Reply::Error(format!("ERR x{}", "é".repeat(count)).into());
        let many = |count| Reply::Array(vec![error(count); 1000]);
        for (reply, expected) in
            [(error(200), error(200)), (error(9000), error(29)), (many(80), many(29))]
        {
            let mut bytes = Vec::new();
            encode_reply(&reply, &mut bytes);
            let bounded = bound_errors(bytes.into());
            assert_eq!(stable_size_of_encoded(&bounded), stable_size(&reply));
            assert_eq!(decode_reply(&bounded), Some(expected));
        }
    }
}
