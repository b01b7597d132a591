//! Decoding of peer connections, and the rules for dialling and for duplicate connections.
//!
//! The decoder checks what it can without the node: framing, checksums, and that the handshake
//! precedes all messages. The node validates the handshake's contents.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use raftkv_base::limits;
use raftkv_base::types::{Instant, ServerId};
use raftkv_proto::frame::{FrameDecoder, FrameError, FrameKind};
use raftkv_proto::hello::{Hello, HelloError, PeerRefusal};
use raftkv_proto::message::Packet;
use raftkv_proto::peer_message;
use raftkv_proto::peer_message::PeerError;

/// Something received from a peer.
#[derive(Debug)]
pub enum PeerEvent {
    /// The peer's handshake.
    Hello(Hello),
    /// The peer refused our handshake.
    Refused(PeerRefusal),
    /// A message.
    Packet(Packet),
    /// Part of a message that is still incomplete.
    Part,
}

/// A peer's violation of the wire protocol.
#[derive(Debug)]
pub enum PeerProtocolError {
    /// A frame is invalid.
    Frame(FrameError),
    /// A handshake or a refusal cannot be decoded.
    Hello(HelloError),
    /// A message cannot be decoded.
    Message(PeerError),
    /// A frame of this kind is not allowed at this point.
    Misplaced(FrameKind),
}

impl fmt::Display for PeerProtocolError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PeerProtocolError::Frame(error) => write!(f, "{error}"),
            PeerProtocolError::Hello(error) => write!(f, "{error}"),
            PeerProtocolError::Message(error) => write!(f, "{error}"),
            PeerProtocolError::Misplaced(kind) => write!(f, "unexpected {kind:?} frame"),
        }
    }
}

/// The decoder for one peer connection.
#[derive(Debug)]
pub struct PeerDecoder {
    frames: FrameDecoder,
    /// Whether the peer's handshake has arrived. It may still be refused.
    greeted: bool,
}

impl PeerDecoder {
    /// A decoder for a new connection.
    pub fn new() -> PeerDecoder {
        PeerDecoder { frames: FrameDecoder::new(), greeted: false }
    }

    /// A decoder for a connection whose handshake is already done. It still expects the preface.
    pub fn greeted() -> PeerDecoder {
        PeerDecoder { greeted: true, ..PeerDecoder::new() }
    }

    /// Decodes the connection's next bytes and appends the results to `events`.
    ///
    /// # Errors
    /// The bytes violate the protocol. The events before the violation are still appended.
    pub fn receive(
        &mut self,
        mut bytes: &[u8],
        events: &mut Vec<PeerEvent>,
    ) -> Result<(), PeerProtocolError> {
        while let Some(frame) = self.frames.decode(&mut bytes).map_err(PeerProtocolError::Frame)? {
            match (frame.kind, self.greeted) {
                (FrameKind::Hello, false) => {
                    let hello = Hello::decode(frame.payload).map_err(PeerProtocolError::Hello)?;
                    self.greeted = true;
                    events.push(PeerEvent::Hello(hello));
                }
                (FrameKind::HelloRefused, _) => {
                    let refused =
                        PeerRefusal::decode(frame.payload).map_err(PeerProtocolError::Hello)?;
                    events.push(PeerEvent::Refused(refused));
                }
                (FrameKind::Peer, true) => {
                    // The only copy: the message's entries share it, in memory and for the disk
                    // write.
                    let payload = Bytes::copy_from_slice(frame.payload);
                    let packet =
                        peer_message::decode(&payload).map_err(PeerProtocolError::Message)?;
                    events.push(PeerEvent::Packet(packet));
                }
                (kind, _) => return Err(PeerProtocolError::Misplaced(kind)),
            }
        }
        if self.greeted && self.frames.pending_bytes() > 0 {
            events.push(PeerEvent::Part);
        }
        Ok(())
    }
}

impl Default for PeerDecoder {
    fn default() -> PeerDecoder {
        PeerDecoder::new()
    }
}

/// When to dial a peer for the first time. Normally the node with the smaller ID dials; the other
/// waits, so that they do not both connect at once.
pub fn first_dial(own: ServerId, peer: ServerId, now: Instant) -> Instant {
    if own < peer { now } else { now.after(limits::DIAL_BY_LARGER) }
}

/// The backoff after `failures` failed attempts. The clock's low bits provide enough jitter to keep
/// two nodes out of step. `is_non_member` means that the last attempt failed because one node is
/// not in the other's membership.
pub fn dial_pause(failures: u32, is_non_member: bool, now: Instant) -> Duration {
    let pause = limits::DIAL_RETRY_MIN * (1 << failures.min(8));
    let pause = match is_non_member {
        true => limits::DIAL_RETRY_NON_MEMBER,
        false => pause.min(limits::DIAL_RETRY_MAX),
    };
    pause + pause * (now.0 % 256) as u32 / 1024
}

/// Whether a new connection to `peer` is dropped in favour of an existing one.
///
/// `dialled` and `older_dialled` are whether this node dialled the new and the existing connection.
/// If both nodes dialled, both keep the one dialled by the smaller ID. A connection to a newly seen
/// process (`is_new_process`) always wins, because the older one belongs to a dead process.
pub fn gives_way(
    own: ServerId,
    peer: ServerId,
    is_new_process: bool,
    dialled: bool,
    older_dialled: Option<bool>,
) -> bool {
    let by_smaller = |dialled: bool| dialled == (own < peer);
    !is_new_process && older_dialled.is_some_and(by_smaller) && !by_smaller(dialled)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SMALL: ServerId = ServerId(1);
    const LARGE: ServerId = ServerId(2);

    #[test]
    fn gives_way_keeps_the_connection_of_the_smaller_id_at_both_ends() {
        // The smaller ID dialled the older connection, and the larger ID the newer one.
        assert!(gives_way(SMALL, LARGE, false, false, Some(true)));
        assert!(gives_way(LARGE, SMALL, false, true, Some(false)));
        // In the opposite case the newer connection is kept.
        assert!(!gives_way(SMALL, LARGE, false, true, Some(false)));
        assert!(!gives_way(LARGE, SMALL, false, false, Some(true)));
        // A newer connection in the same direction replaces the older one.
        assert!(!gives_way(SMALL, LARGE, false, true, Some(true)));
        assert!(!gives_way(SMALL, LARGE, false, false, None));
    }

    #[test]
    fn connection_to_a_new_process_never_gives_way() {
        assert!(!gives_way(SMALL, LARGE, true, false, Some(true)));
        assert!(!gives_way(LARGE, SMALL, true, true, Some(false)));
    }

    #[test]
    fn dial_pause_grows_to_its_bound() {
        let now = Instant(512);
        assert_eq!(dial_pause(0, false, now), limits::DIAL_RETRY_MIN);
        assert_eq!(dial_pause(1, false, now), 2 * limits::DIAL_RETRY_MIN);
        assert_eq!(dial_pause(u32::MAX, false, now), limits::DIAL_RETRY_MAX);
        assert_eq!(dial_pause(0, true, now), limits::DIAL_RETRY_NON_MEMBER);
    }
}
