//! The frames of a large command, for the proxy and the client.

use crate::limits;
use crate::proto::frame::{
    ClientTag, FLAG_IN_SESSION, FrameKind, SessionMark, encode_client_request, encode_frame,
};
use crate::proto::reply::{push_bulk, push_count};

/// The most RESP that a request's frame is sure to hold.
const FRAME_RESP_BYTES: usize = limits::FRAME_BYTES - SessionMark::BYTES;

/// Appends the frames of a command. `tag` is used if it has no `mark`.
///
/// A node from before command set 7 would close the connection at a command of several frames. It
/// gets a stand-in that fits into one and is too large as well. It then answers with its own limit,
/// in the right order, and aborts an open transaction.
pub(crate) fn encode_request<'a>(
    tag: ClientTag,
    mark: Option<SessionMark>,
    args: impl Iterator<Item = &'a [u8]> + Clone,
    is_node_older: bool,
    out: &mut Vec<u8>,
) {
    // The framing of the array, and that of each argument, take at most 16 bytes.
    let (count, most_bytes) =
        args.clone().fold((0, 16), |(count, bytes), arg| (count + 1, bytes + arg.len() + 16));
    let push_command = |out: &mut Vec<u8>| {
        push_count(out, b'*', count);
        args.for_each(|arg| push_bulk(out, arg));
    };
    if most_bytes <= FRAME_RESP_BYTES {
        let flags = if mark.is_some() { FLAG_IN_SESSION } else { 0 };
        return encode_frame(FrameKind::ClientRequest, flags, out, |out| {
            match mark {
                Some(mark) => mark.encode(out),
                None => tag.encode(out),
            }
            push_command(out);
        });
    }
    let mut resp = Vec::with_capacity(most_bytes);
    push_command(&mut resp);
    if is_node_older && resp.len() > FRAME_RESP_BYTES {
        resp.clear();
        push_count(&mut resp, b'*', 2);
        (0..2).for_each(|_| push_bulk(&mut resp, &vec![0; limits::COMMAND_BYTES / 2]));
    }
    encode_client_request(mark.map_or(tag, |mark| mark.tag()), mark, &resp, out);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::frame::HEADER_BYTES;
    use crate::proto::resp::{Decoded, RequestDecoder};
    use crate::types::{RequestSeq, SessionId};

    #[test]
    fn older_node_gets_one_frame_that_it_refuses() {
        let tag = ClientTag { session: SessionId::ZERO, sequence: RequestSeq(1) };
        let value = vec![0; limits::FRAME_BYTES];
        let [older, newer] = [true, false].map(|is_older| {
            let mut out = Vec::new();
            encode_request(tag, None, [&b"ECHO"[..], &value[..]].into_iter(), is_older, &mut out);
            out
        });
        assert!(newer.len() > value.len());
        let resp = &older[HEADER_BYTES + ClientTag::BYTES..];
        let (_, decoded) = RequestDecoder::new().decode(resp, &mut Vec::new());
        assert!(older.len() < limits::FRAME_BYTES && matches!(decoded, Decoded::Refused(_)));
    }
}
