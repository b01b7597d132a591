//! Plays the node's end of the proxy's shared connections, so that a test can treat each link as a
//! socket. The fuzz targets use it too.

use std::collections::BTreeMap;

use raftkv_base::limits;
use raftkv_base::types::Instant;
use raftkv_proto::channel_record::{Record, Signal};
use raftkv_proto::channels::{Acceptor, Arrival};
use raftkv_proto::hello::Hello;

use super::{Effect, Proxy, SocketId};

#[derive(Default)]
struct Connection {
    address: String,
    /// It exists once the proxy's hello has arrived.
    acceptor: Option<Acceptor<SocketId>>,
    /// Nothing that the proxy sends arrives.
    is_deaf: bool,
}

#[derive(Default)]
pub struct Channels {
    connections: BTreeMap<SocketId, Connection>,
    /// What each link has had no credit for, and whether its end follows.
    unsent: BTreeMap<SocketId, (Vec<u8>, bool)>,
}

impl Channels {
    /// The proxy's effects, with those on links in place of those on shared connections. A new shared
    /// connection is accepted only if the node `is_reachable`.
    pub fn take_effects(
        &mut self,
        proxy: &mut Proxy,
        now: Instant,
        is_reachable: bool,
    ) -> Vec<Effect> {
        let mut shown = Vec::new();
        while self.flush(proxy, now) | proxy.flush_links() {
            let mut effects = Vec::new();
            proxy.take_effects(&mut effects);
            for effect in effects {
                match effect {
                    Effect::Connect(socket, address) if proxy.is_shared(socket) => {
                        let connection =
                            Connection { address, acceptor: None, is_deaf: !is_reachable };
                        self.connections.insert(socket, connection);
                    }
                    Effect::Send(socket, bytes) if self.connections.contains_key(&socket) => {
                        self.connections.get_mut(&socket).unwrap().receive(now, &bytes, &mut shown)
                    }
                    Effect::Close(socket) | Effect::Reset(socket)
                        if self.connections.contains_key(&socket) =>
                    {
                        let acceptor =
                            self.connections.remove(&socket).unwrap().acceptor.unwrap_or_default();
                        shown.extend(
                            acceptor.channels.channels().map(|(_, link)| Effect::Reset(link)),
                        );
                    }
                    effect => shown.push(effect),
                }
            }
        }
        shown
    }

    /// Passes the links' output to the proxy. Returns whether there was any.
    fn flush(&mut self, proxy: &mut Proxy, now: Instant) -> bool {
        let mut has_sent = false;
        for (socket, connection) in &mut self.connections {
            let Some(Acceptor { channels, .. }) = &mut connection.acceptor else { continue };
            let mut links = Vec::from_iter(channels.channels().map(|(_, link)| link));
            while let Some(link) = links.pop().or_else(|| Some(channels.next_writer()?.1)) {
                let Some((bytes, ends)) = self.unsent.get_mut(&link) else { continue };
                bytes.drain(..channels.send(link.0, bytes));
                if bytes.is_empty() {
                    ends.then(|| channels.push(Record::Channel(link.0, Signal::End)));
                    self.unsent.remove(&link);
                }
            }
            if channels.has_output() && proxy.is_shared(*socket) {
                proxy.receive(now, *socket, &channels.take_output());
                has_sent = true;
            }
        }
        has_sent
    }

    /// Like [`Proxy::receive`], also for a link.
    pub fn receive(&mut self, proxy: &mut Proxy, now: Instant, socket: SocketId, bytes: &[u8]) {
        match self.connection_of(socket) {
            Some(_) => self.unsent.entry(socket).or_default().0.extend(bytes),
            None => proxy.receive(now, socket, bytes),
        }
        self.flush(proxy, now);
    }

    /// Like [`Proxy::lost`], also for a link.
    pub fn lose(&mut self, proxy: &mut Proxy, now: Instant, socket: SocketId) {
        match self.connection_of(socket) {
            Some(_) => self.unsent.entry(socket).or_default().1 = true,
            None => proxy.lost(now, socket, "connection reset"),
        }
        self.flush(proxy, now);
    }

    /// Drops all that the proxy sends on the connection of this link, or else on all present ones.
    #[allow(dead_code, reason = "the fuzz targets do not use it")]
    pub fn drop_packets(&mut self, link: Option<SocketId>) {
        match link {
            Some(link) => self.connection_of(link).into_iter().for_each(|it| it.is_deaf = true),
            None => self.connections.values_mut().for_each(|it| it.is_deaf = true),
        }
    }

    fn connection_of(&mut self, link: SocketId) -> Option<&mut Connection> {
        let carries = |it: &Acceptor<SocketId>| it.channels.channels().any(|(_, own)| own == link);
        self.connections.values_mut().find(|it| it.acceptor.as_ref().is_some_and(carries))
    }
}

impl Connection {
    fn receive(&mut self, now: Instant, bytes: &[u8], shown: &mut Vec<Effect>) {
        let acceptor = match &mut self.acceptor {
            _ if self.is_deaf => return,
            Some(acceptor) => acceptor,
            None => return self.acceptor = Some(Acceptor::new(&Hello::client(), now)),
        };
        let result = acceptor.receive(now, bytes, |channels, arrival| {
            shown.push(match arrival {
                Arrival::Open(id, _) => {
                    channels.insert(id, SocketId(id));
                    Effect::Connect(SocketId(id), self.address.clone())
                }
                Arrival::Signal(link, Signal::Data(bytes)) => {
                    channels.grant(link.0, limits::CHANNEL_WINDOW_BYTES, 0);
                    Effect::Send(link, bytes.to_vec())
                }
                Arrival::Signal(link, Signal::End) => Effect::CloseWrite(link),
                Arrival::Signal(link, Signal::Close) => Effect::Close(link),
                Arrival::Signal(link, _) => Effect::Reset(link),
            })
        });
        result.expect("the proxy keeps the rules of channels");
    }
}
