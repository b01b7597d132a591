//! Frame decoder properties for arbitrary input: it never panics, and a chunked stream decodes like
//! the whole stream.

use raftkv_base::limits;
use raftkv_base::types::Instant;
use raftkv_proto::channel_record::Signal;
use raftkv_proto::channels::{Acceptor, Arrival};
use raftkv_proto::frame::{
    ClientTag, FrameDecoder, FrameError, FrameKind, HEADER_BYTES, PREFACE, encode_frame,
};
use raftkv_proto::hello::{Hello, HelloRefused};

type Decoded = (Vec<(FrameKind, u8, Vec<u8>)>, Option<FrameError>);

/// The first byte is the chunk size for the rest.
pub fn check(data: &[u8]) {
    let Some((&cut, stream)) = data.split_first() else {
        return;
    };
    check_stream(cut, stream);
    // A fuzzer cannot guess checksums, so repair them to get past validation.
    check_stream(cut, &with_fixed_checksums(stream));
}

fn check_stream(cut: u8, stream: &[u8]) {
    let whole = decode([stream]);
    let chunk_bytes = usize::from(cut).max(1);
    assert_eq!(decode(stream.chunks(chunk_bytes)), whole);
    assert_eq!(decode(stream.chunks(1)), whole);

    let mut encoded = PREFACE.to_vec();
    for (kind, flags, payload) in &whole.0 {
        encode_frame(*kind, *flags, &mut encoded, |out| out.extend_from_slice(payload));
        check_payload(*kind, payload);
    }
    assert!(whole.0.is_empty() || stream.starts_with(&encoded), "decoding undoes encoding");
}

fn check_payload(kind: FrameKind, payload: &[u8]) {
    let mut encoded = Vec::new();
    match kind {
        FrameKind::Hello => {
            let Ok(hello) = Hello::decode(payload) else {
                return;
            };
            hello.encode(&mut encoded);
            assert_eq!(encoded, payload);
        }
        FrameKind::HelloRefused => {
            let Ok(refused) = HelloRefused::decode(payload) else {
                return;
            };
            refused.encode(&mut encoded);
            // An unrecognized code decodes as the unknown one, so skip the first byte.
            assert_eq!(encoded[1..], payload[1..]);
        }
        FrameKind::Channels => {
            // A node that accepts every channel, and echoes its data.
            let mut node = Acceptor::new(&Hello::client(), Instant::ZERO);
            encode_frame(kind, 0, &mut encoded, |out| out.extend_from_slice(payload));
            let _verdict =
                node.receive(Instant::ZERO, &encoded, |channels, arrival| match arrival {
                    Arrival::Open(id, _) => channels.insert(id, id),
                    Arrival::Signal(id, Signal::Data(data)) => _ = channels.send(id, data),
                    Arrival::Signal(id, _) => channels.remove(id, Signal::Reset),
                });
            assert_eq!(decode([&node.channels.take_output()[..]]).1, None);
        }
        FrameKind::ClientRequest | FrameKind::ClientReply => {
            let Ok((tag, resp)) = ClientTag::decode(payload) else {
                return;
            };
            tag.encode(&mut encoded);
            encoded.extend_from_slice(resp);
            assert_eq!(encoded, payload);
        }
        // Covered by the `peer_message` target.
        FrameKind::Peer => {}
    }
}

fn decode<'a>(chunks: impl IntoIterator<Item = &'a [u8]>) -> Decoded {
    let mut decoder = FrameDecoder::new();
    let mut frames = Vec::new();
    for mut chunk in chunks {
        loop {
            match decoder.decode(&mut chunk) {
                Ok(Some(frame)) => frames.push((frame.kind, frame.flags, frame.payload.to_vec())),
                Ok(None) => break,
                Err(error) => return (frames, Some(error)),
            }
        }
        assert!(chunk.is_empty(), "`None` means that all input was consumed");
    }
    (frames, None)
}

fn with_fixed_checksums(stream: &[u8]) -> Vec<u8> {
    let mut fixed = stream.to_vec();
    let mut rest = fixed.get_mut(PREFACE.len()..).unwrap_or_default();
    while rest.len() >= HEADER_BYTES {
        let length = u32::from_le_bytes([rest[0], rest[1], rest[2], rest[3]]) as usize;
        let Some((frame, remainder)) = rest.split_at_mut_checked(HEADER_BYTES + length) else {
            break;
        };
        // An invalid kind or length is rejected before the checksum is read.
        let kind = FrameKind::from_code(frame[8]);
        if let Some(kind) = kind.filter(|_| (1..=limits::FRAME_BYTES).contains(&length)) {
            let mut right = Vec::new();
            encode_frame(kind, frame[9], &mut right, |out| {
                out.extend_from_slice(&frame[HEADER_BYTES..]);
            });
            frame[4..8].copy_from_slice(&right[4..8]);
        }
        rest = remainder;
    }
    fixed
}
