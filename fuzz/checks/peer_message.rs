//! Peer message decoder properties for arbitrary input: it never panics, accepted input re-encodes
//! to the same bytes, and framing and chunking do not change the result. The batches and
//! memberships inside messages are checked too.

use bytes::Bytes;
use raftkv_base::limits;
use raftkv_proto::batch::{Batch, BatchBuilder, BatchStatus};
use raftkv_proto::entry::EntryKind;
use raftkv_proto::frame::{FrameDecoder, FrameKind, PREFACE, encode_frame};
use raftkv_proto::message::{Message, Packet};
use raftkv_proto::peer_message;
use raftkv_proto::peer_message::PeerError;
use raftkv_raft::membership::Membership;

/// The first byte is the chunk size for the framed message, and the rest is the payload.
pub fn check(data: &[u8]) {
    let Some((&cut, payload)) = data.split_first() else {
        return;
    };
    if payload.len() > limits::FRAME_BYTES {
        return;
    }
    let whole = peer_message::decode(&Bytes::copy_from_slice(payload));
    if let Ok(packet) = &whole {
        let mut encoded = Vec::new();
        peer_message::encode(packet, &mut encoded);
        assert!(encoded == payload, "encoding undoes decoding");
        check_contents(packet);
    }
    if !payload.is_empty() {
        let mut stream = PREFACE.to_vec();
        encode_frame(FrameKind::Peer, 0, &mut stream, |out| out.extend_from_slice(payload));
        for chunk_bytes in [usize::from(cut).max(1), stream.len()] {
            assert_eq!(decode_framed(stream.chunks(chunk_bytes)), whole, "{chunk_bytes} at a time");
        }
    }
}

fn check_contents(packet: &Packet) {
    match &packet.message {
        Message::Forward { batch } => check_batch(batch),
        Message::AppendEntries(request) => {
            for entry in &request.entries {
                match entry.kind {
                    EntryKind::Batch => check_batch(&entry.payload),
                    EntryKind::Membership => check_membership(&entry.payload),
                    EntryKind::Empty | EntryKind::CommandSet => {}
                }
            }
        }
        _ => {}
    }
}

fn check_batch(payload: &[u8]) {
    let Some(batch) = Batch::decode(payload) else {
        return;
    };
    let mut builder = BatchBuilder::of_user(batch.user);
    for command in batch.commands() {
        // The argument count must be right, because nothing validates a decoded batch again.
        assert_eq!(command.args.iter().count(), command.args.len());
        builder.push(command.code, &command.args);
    }
    assert_eq!(builder.len(), batch.len());
    let rebuilt = builder.finish(batch.id);
    let again = Batch::decode(&rebuilt).expect("a built batch decodes");
    assert_eq!((again.id, again.standing), (batch.id, BatchStatus::Whole));
    assert!(again.commands().eq(batch.commands()));
    assert_eq!(rebuilt.len(), payload.len());

    let emptied = batch.emptied(BatchStatus::GivenUp);
    let emptied = Batch::decode(&emptied).expect("an emptied batch decodes");
    assert_eq!((emptied.id, emptied.standing), (batch.id, BatchStatus::GivenUp));
    assert!(emptied.is_empty());
}

fn check_membership(payload: &[u8]) {
    if let Some(membership) = Membership::decode(payload) {
        assert!(membership.encode() == payload, "encoding undoes decoding");
        // The quorum check must not panic on any decoded membership.
        membership.is_quorum(|id| id.0 % 2 == 0);
    }
}

fn decode_framed<'a>(chunks: impl Iterator<Item = &'a [u8]>) -> Result<Packet, PeerError> {
    let mut decoder = FrameDecoder::new();
    let mut decoded = None;
    for mut chunk in chunks {
        while let Some(frame) = decoder.decode(&mut chunk).expect("it was framed just now") {
            assert!(decoded.is_none(), "one frame went in");
            decoded = Some(peer_message::decode(&Bytes::copy_from_slice(frame.payload)));
        }
    }
    decoded.expect("the whole frame went in")
}
