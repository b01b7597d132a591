//! The handshake, which identifies the sender, the intended receiver and the protocol version.
//!
//! A hello is the payload of the first frame in each direction. This module only encodes and
//! decodes it; the caller decides whether to accept it.
//!
//! A hello or a refusal can end with an [`Introduction`]. Only a node that has shown that it knows
//! command set 10 is sent one, because earlier releases refuse trailing bytes.

use raftkv_base::limits;
use raftkv_base::types::{Boot, CommandSet, Incarnation, Lineage, LogIndex, Nonce, ServerId};

use crate::introduction::Introduction;

/// The version of the protocol that follows the handshake.
pub const PROTOCOL_VERSION: u16 = 1;

/// What the sender of a hello is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum Role {
    /// A node. [`FrameKind::Peer`](super::frame::FrameKind::Peer) frames follow.
    Peer = 1,
    /// A client, or the node that answers one.
    Client = 2,
    /// A proxy that wants to open channels. It sends nothing more until the node has answered.
    Proxy = 3,
}

impl Role {
    fn from_code(code: u8) -> Option<Role> {
        match code {
            1 => Some(Role::Peer),
            2 => Some(Role::Client),
            3 => Some(Role::Proxy),
            _ => None,
        }
    }
}

/// Identifies the sender and the receiver that it expects.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Hello {
    /// What the connection is for.
    pub role: Role,
    /// The cluster's name, at most [`limits::CLUSTER_NAME_BYTES`]. A client may leave it empty to
    /// accept any cluster.
    pub cluster: String,
    /// The sender's id; 0 for a client.
    pub sender: ServerId,
    /// The intended receiver; 0 if unknown.
    pub receiver: ServerId,
    /// The sender's incarnation; 0 for a client.
    pub sender_incarnation: Incarnation,
    /// The receiver's incarnation as the sender knows it; 0 if unknown.
    pub receiver_incarnation: Incarnation,
    /// How often the sender's data directory was started; 0 for a client.
    pub boot: Boot,
    /// A random number that identifies the sender's process; 0 for a client.
    pub nonce: Nonce,
    /// The index of the newest membership in the sender's log, committed or not; 0 if it has none.
    /// A node that was offline uses it to decide whether an unknown sender is a newer member.
    pub membership_index: LogIndex,
    /// The lineage of the sender's data.
    pub lineage: Lineage,
    /// Whether the sender has no data, and so adopts the lineage of the cluster that admits it.
    pub is_blank: bool,
    /// The newest command set version that the sender supports. A node ignores that of a client.
    pub command_set: CommandSet,
    /// Present if another cluster has just introduced itself from the receiver's address.
    pub introduction: Option<Introduction>,
}

/// Why a hello is invalid. This is always the sender's fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum HelloError {
    /// The version is not [`PROTOCOL_VERSION`]. The rest was not parsed.
    #[error("protocol version {0}, expected {PROTOCOL_VERSION}")]
    Version(u16),
    /// The payload ends too early.
    #[error("invalid handshake: truncated")]
    Truncated,
    /// Bytes follow the last field.
    #[error("invalid handshake: trailing bytes")]
    TrailingBytes,
    /// A flag is neither 0 nor 1.
    #[error("invalid handshake: flag is neither 0 nor 1")]
    BadFlag,
    /// No role has this code.
    #[error("invalid handshake: unknown role {0}")]
    UnknownRole(u8),
    /// The cluster's name or the explanation is longer than its bound.
    #[error("invalid handshake: text is too long")]
    TextTooLong,
    /// The cluster's name or the explanation is not UTF-8.
    #[error("invalid handshake: text is not UTF-8")]
    TextNotUtf8,
}

impl Hello {
    /// A client's hello, which accepts any cluster and any node.
    pub fn client() -> Hello {
        Hello {
            role: Role::Client,
            cluster: String::new(),
            sender: ServerId::ZERO,
            receiver: ServerId::ZERO,
            sender_incarnation: Incarnation::ZERO,
            receiver_incarnation: Incarnation::ZERO,
            boot: Boot::ZERO,
            nonce: Nonce::ZERO,
            membership_index: LogIndex::ZERO,
            lineage: Lineage::ZERO,
            is_blank: false,
            command_set: CommandSet::FIRST,
            introduction: None,
        }
    }

    /// Appends the payload, [`PROTOCOL_VERSION`] first.
    ///
    /// # Panics
    ///
    /// If the cluster's name is over its bound, which the configuration checks.
    pub fn encode(&self, out: &mut Vec<u8>) {
        assert!(self.cluster.len() <= limits::CLUSTER_NAME_BYTES, "checked by the configuration");
        out.extend_from_slice(&PROTOCOL_VERSION.to_le_bytes());
        out.push(self.role as u8);
        for number in [
            self.sender.0,
            self.receiver.0,
            self.sender_incarnation.0,
            self.receiver_incarnation.0,
            self.boot.0,
            self.nonce.0,
            self.membership_index.0,
            self.lineage.0,
        ] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        out.push(u8::from(self.is_blank));
        out.extend_from_slice(&self.command_set.0.to_le_bytes());
        push_text(&self.cluster, out);
        self.introduction.iter().for_each(|it| it.encode(out));
    }

    /// Decodes a payload. The version is checked first, so another version's hello is reported as
    /// such, whatever else it contains.
    pub fn decode(mut payload: &[u8]) -> Result<Hello, HelloError> {
        let input = &mut payload;
        let version = u16::from_le_bytes(take(input)?);
        if version != PROTOCOL_VERSION {
            return Err(HelloError::Version(version));
        }
        let [code] = take(input)?;
        let role = Role::from_code(code).ok_or(HelloError::UnknownRole(code))?;
        let sender = ServerId(take_u64(input)?);
        let receiver = ServerId(take_u64(input)?);
        let sender_incarnation = Incarnation(take_u64(input)?);
        let receiver_incarnation = Incarnation(take_u64(input)?);
        let boot = Boot(take_u64(input)?);
        let nonce = Nonce(take_u64(input)?);
        let membership_index = LogIndex(take_u64(input)?);
        let lineage = Lineage(take_u64(input)?);
        let is_blank = match take(input)? {
            [0] => false,
            [1] => true,
            [_] => return Err(HelloError::BadFlag),
        };
        let command_set = CommandSet(u32::from_le_bytes(take(input)?));
        let cluster = take_text(input, limits::CLUSTER_NAME_BYTES)?;
        Ok(Hello {
            role,
            cluster,
            sender,
            receiver,
            sender_incarnation,
            receiver_incarnation,
            boot,
            nonce,
            membership_index,
            lineage,
            is_blank,
            command_set,
            introduction: take_introduction(input)?,
        })
    }
}

/// Why the receiver refused a hello. The number is its code on the wire.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum Refusal {
    /// A reason that this version does not know. The text explains it.
    Unknown = 0,
    /// The hello was unreadable, or was not the first frame.
    Malformed = 1,
    /// Another frame or protocol version.
    Version = 2,
    /// Another cluster's name.
    Cluster = 3,
    /// The hello was meant for another node.
    Receiver = 4,
    /// The hello was meant for another incarnation of this node.
    ReceiverIncarnation = 5,
    /// The sender is not a member.
    Sender = 6,
    /// The sender has a member's ID, but another incarnation.
    LostDisk = 7,
    /// A client on the peers' port, or a peer on the clients'.
    Role = 8,
    /// The sender runs on an old copy of its data directory: the receiver has seen a higher boot,
    /// or the same boot with another nonce.
    OldCopy = 9,
    /// Both nodes have data, but of different lineages, because of a restore or a quorum recovery.
    Lineage = 10,
    /// The receiver has no disk space to record the sender's process. A retry may succeed.
    DiskFull = 11,
    /// The sender's build does not support the active command set version.
    CommandSet = 12,
    /// The receiver is connected to another process that runs on the sender's data directory.
    InUse = 13,
}

impl Refusal {
    fn from_code(code: u8) -> Refusal {
        match code {
            1 => Refusal::Malformed,
            2 => Refusal::Version,
            3 => Refusal::Cluster,
            4 => Refusal::Receiver,
            5 => Refusal::ReceiverIncarnation,
            6 => Refusal::Sender,
            7 => Refusal::LostDisk,
            8 => Refusal::Role,
            9 => Refusal::OldCopy,
            10 => Refusal::Lineage,
            11 => Refusal::DiskFull,
            12 => Refusal::CommandSet,
            13 => Refusal::InUse,
            _ => Refusal::Unknown,
        }
    }

    /// Whether the sender is not a member, or not the admitted incarnation, so that it will be
    /// refused until the membership changes. This excludes `ReceiverIncarnation`: a receiver that
    /// lost its disk may bootstrap a new cluster unless it is contacted in time
    /// ([`limits::SOLO_BOOTSTRAP_DELAY`]).
    pub fn is_non_member(self) -> bool {
        matches!(self, Refusal::Sender | Refusal::LostDisk)
    }
}

/// The answer to a refused hello. The connection is then closed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HelloRefused {
    /// The reason.
    pub code: Refusal,
    /// A human-readable explanation, at most [`limits::REFUSAL_BYTES`].
    pub text: String,
}

impl HelloRefused {
    /// Appends the payload. A text that is too long is truncated at a character boundary.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.push(self.code as u8);
        let mut end = self.text.len().min(limits::REFUSAL_BYTES);
        while !self.text.is_char_boundary(end) {
            end -= 1;
        }
        push_text(&self.text[..end], out);
    }

    /// Reads a payload.
    pub fn decode(payload: &[u8]) -> Result<HelloRefused, HelloError> {
        PeerRefusal::decode(payload)
            .map(|PeerRefusal { code, text, .. }| HelloRefused { code, text })
    }
}

/// A [`HelloRefused`] between nodes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PeerRefusal {
    pub code: Refusal,
    pub text: String,
    /// That of the refusing node's cluster.
    pub introduction: Option<Introduction>,
}

impl PeerRefusal {
    /// A refusal without an introduction.
    pub fn new(code: Refusal, text: String) -> PeerRefusal {
        PeerRefusal { code, text, introduction: None }
    }

    pub fn encode(&self, out: &mut Vec<u8>) {
        HelloRefused { code: self.code, text: self.text.clone() }.encode(out);
        self.introduction.iter().for_each(|it| it.encode(out));
    }

    pub fn decode(mut payload: &[u8]) -> Result<PeerRefusal, HelloError> {
        let input = &mut payload;
        let [code] = take(input)?;
        let text = take_text(input, limits::REFUSAL_BYTES)?;
        let introduction = take_introduction(input)?;
        Ok(PeerRefusal { code: Refusal::from_code(code), text, introduction })
    }
}

fn push_text(text: &str, out: &mut Vec<u8>) {
    let length = u16::try_from(text.len()).expect("texts are bounded far below 64 KiB");
    out.extend_from_slice(&length.to_le_bytes());
    out.extend_from_slice(text.as_bytes());
}

fn take<const N: usize>(input: &mut &[u8]) -> Result<[u8; N], HelloError> {
    let (taken, rest) = input.split_first_chunk::<N>().ok_or(HelloError::Truncated)?;
    *input = rest;
    Ok(*taken)
}

fn take_u64(input: &mut &[u8]) -> Result<u64, HelloError> {
    take(input).map(u64::from_le_bytes)
}

/// Reads the rest of the payload.
fn take_introduction(input: &[u8]) -> Result<Option<Introduction>, HelloError> {
    let decode = || Introduction::decode(input).ok_or(HelloError::TrailingBytes);
    (!input.is_empty()).then(decode).transpose()
}

/// Reads a length of at most `bound`, and then that much UTF-8.
fn take_text(input: &mut &[u8], bound: usize) -> Result<String, HelloError> {
    let length = usize::from(u16::from_le_bytes(take(input)?));
    if length > bound {
        return Err(HelloError::TextTooLong);
    }
    let bytes = input.split_off(..length).ok_or(HelloError::Truncated)?;
    let text = std::str::from_utf8(bytes).map_err(|_| HelloError::TextNotUtf8)?;
    Ok(text.to_owned())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn encoded(hello: &Hello) -> Vec<u8> {
        let mut out = Vec::new();
        hello.encode(&mut out);
        out
    }

    #[test]
    fn decode_rejects_each_bad_field() {
        let hello = Hello { cluster: "main".to_owned(), ..Hello::client() };
        let whole = encoded(&hello);
        assert_eq!(Hello::decode(&whole), Ok(hello));
        for length in 0..whole.len() {
            assert_eq!(Hello::decode(&whole[..length]), Err(HelloError::Truncated));
        }
        let changed = |place: usize, byte: u8| {
            let mut bytes = whole.clone();
            bytes[place] = byte;
            Hello::decode(&bytes)
        };
        let length_at = whole.len() - "main".len() - 2;
        assert_eq!(changed(0, 2), Err(HelloError::Version(2)));
        assert_eq!(changed(2, 0), Err(HelloError::UnknownRole(0)));
        assert_eq!(changed(length_at - 5, 2), Err(HelloError::BadFlag));
        assert_eq!(changed(length_at, 3), Err(HelloError::TrailingBytes));
        assert_eq!(changed(length_at + 1, 1), Err(HelloError::TextTooLong));
        assert_eq!(changed(whole.len() - 1, 0xff), Err(HelloError::TextNotUtf8));
    }

    #[test]
    fn refusal_truncates_a_long_text_at_a_character_boundary() {
        let text = "x".repeat(limits::REFUSAL_BYTES - 1) + "é";
        let mut out = Vec::new();
        HelloRefused { code: Refusal::Receiver, text }.encode(&mut out);
        let decoded = HelloRefused::decode(&out).unwrap();
        assert_eq!(decoded.code, Refusal::Receiver);
        assert_eq!(decoded.text, "x".repeat(limits::REFUSAL_BYTES - 1));
    }

    #[test]
    fn refusal_with_an_unknown_code_keeps_its_text() {
        let mut out = Vec::new();
        HelloRefused { code: Refusal::Role, text: "because".to_owned() }.encode(&mut out);
        out[0] = 200;
        let expected = HelloRefused { code: Refusal::Unknown, text: "because".to_owned() };
        assert_eq!(HelloRefused::decode(&out), Ok(expected));
    }

    proptest! {
        #[test]
        fn decode_gives_what_was_encoded(
            numbers in any::<[u64; 8]>(), set in any::<u32>(), is_blank in any::<bool>(), is_peer in any::<bool>(), cluster in "[a-zé]{0,32}",
            introduced in any::<Option<Vec<u64>>>(),
        ) {
            let hello = Hello {
                role: if is_peer { Role::Peer } else { Role::Client },
                cluster,
                sender: ServerId(numbers[0]),
                receiver: ServerId(numbers[1]),
                sender_incarnation: Incarnation(numbers[2]),
                receiver_incarnation: Incarnation(numbers[3]),
                boot: Boot(numbers[4]),
                nonce: Nonce(numbers[5]),
                membership_index: LogIndex(numbers[6]),
                lineage: Lineage(numbers[7]),
                is_blank,
                command_set: CommandSet(set),
                introduction: introduced.map(|numbers| Introduction {
                    ancestry: raftkv_base::types::Ancestry::new(numbers.iter().copied().map(Lineage)),
                    places: numbers.into_iter().map(raftkv_base::meeting::Place).collect(),
                }),
            };
            prop_assert_eq!(Hello::decode(&encoded(&hello)), Ok(hello));
        }
    }
}
