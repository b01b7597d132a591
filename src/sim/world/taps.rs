//! Decodes the traffic on the proxy's shared connections, so that the checks see what happens on each
//! client's link.

use std::collections::BTreeSet;

use bytes::Bytes;
use raftkv_base::types::ServerId;
use raftkv_proto::channel_record::{Record, Signal};
use raftkv_proto::frame::{FrameDecoder, FrameKind};
use raftkv_proxy::{Effect, SocketId};

use super::network::Arrival;

#[derive(Default)]
pub(crate) struct Tap {
    pub(crate) node: ServerId,
    /// What the proxy sends, and what it receives.
    decoders: [FrameDecoder; 2],
    links: BTreeSet<SocketId>,
}

impl Tap {
    pub(super) fn new(node: ServerId) -> Tap {
        Tap { node, ..Tap::default() }
    }

    fn decode<T>(
        decoder: &mut FrameDecoder,
        mut bytes: &[u8],
        mut convert: impl FnMut(SocketId, Signal<'_>) -> Option<T>,
    ) -> Vec<T> {
        let mut converted = Vec::new();
        while let Some(mut frame) = decoder.decode(&mut bytes).expect("both sides send frames") {
            while frame.kind == FrameKind::Channels
                && let Some(record) = Record::take(&mut frame.payload).expect("they are valid")
            {
                if let Record::Channel(id, signal) = record {
                    converted.extend(convert(SocketId(id), signal));
                }
            }
        }
        converted
    }

    /// What an effect on the connection would be if each link had a socket.
    pub(super) fn effects(&mut self, effect: &Effect) -> Vec<Effect> {
        match effect {
            Effect::Send(_, bytes) => {
                Tap::decode(&mut self.decoders[0], bytes, |link, signal| match signal {
                    Signal::Open(_) => {
                        self.links.insert(link).then(|| Effect::Connect(link, String::new()))
                    }
                    Signal::Data(bytes) => Some(Effect::Send(link, bytes.to_vec())),
                    Signal::Close | Signal::Reset => {
                        self.links.remove(&link).then_some(Effect::Close(link))
                    }
                    Signal::Credit(_) | Signal::End | Signal::Full => None,
                })
            }
            Effect::Close(_) | Effect::Reset(_) => {
                self.links.iter().copied().map(Effect::Close).collect()
            }
            _ => Vec::new(),
        }
    }

    /// The same for what arrives on it.
    pub(super) fn arrivals(&mut self, what: &Arrival) -> Vec<(SocketId, Arrival)> {
        let Arrival::Bytes(bytes) = what else {
            return self.links.iter().map(|link| (*link, Arrival::Closed)).collect();
        };
        Tap::decode(&mut self.decoders[1], bytes, |link, signal| match signal {
            _ if !self.links.contains(&link) => None,
            Signal::Data(bytes) => Some((link, Arrival::Bytes(Bytes::copy_from_slice(bytes)))),
            Signal::Close | Signal::Reset => {
                self.links.remove(&link).then_some((link, Arrival::Closed))
            }
            _ => None,
        })
    }
}
