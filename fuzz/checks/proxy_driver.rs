//! A real `Proxy` without sockets, and a model of a node that answers each command with its
//! arguments. The driver checks that the proxy writes only valid requests, and only to open
//! sockets.

#[path = "../../src/proxy/tests/channels.rs"]
mod channels;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use raftkv_base::types::{CommandSet, Instant, RequestSeq, ServerId, SessionId};
use raftkv_proto::args::Args;
use raftkv_proto::frame::{
    ClientTag, FLAG_IN_SESSION, FrameDecoder, FrameKind, PREFACE, SessionMark, encode_frame,
};
use raftkv_proto::hello::Hello;
use raftkv_proto::resp::{Decoded, RequestDecoder};
use raftkv_proxy::{Effect, Proxy, Settings, SocketId};

/// The reply to `PROXY STATUS`: the node is ready, leads lineage 7 and is its only member.
pub const STATUS: &[u8] = b"*4\r\n$5\r\nready\r\n:1\r\n:7\r\n*1\r\n*2\r\n:1\r\n$6\r\nnode:1\r\n";

pub type Command = Vec<Vec<u8>>;

/// A connection from the proxy to the node.
#[derive(Default)]
pub struct Link {
    frames: FrameDecoder,
    pub is_greeted: bool,
    pub unanswered: VecDeque<(Option<SessionMark>, Command)>,
}

pub struct Driver {
    pub proxy: Proxy,
    channels: channels::Channels,
    pub now: Instant,
    /// The client's socket, until the proxy closes it.
    pub client: Option<SocketId>,
    first_client: SocketId,
    /// What the client has received.
    pub output: Vec<u8>,
    pub links: BTreeMap<SocketId, Link>,
    /// The numbered commands that the node has executed.
    pub executed: Vec<Command>,
    pub cached_replies: BTreeMap<(SessionId, RequestSeq), Vec<u8>>,
    sessions: u64,
    chunk_bytes: usize,
}

/// The arguments that a `RequestDecoder` has written.
pub fn command(count: u32, encoded: &[u8]) -> Command {
    Args::new(count, encoded).iter().map(<[u8]>::to_vec).collect()
}

/// A frame with a reply, or with a push if `sequence` is 0.
pub fn reply_frame(sequence: u64, flags: u8, payload: &[u8]) -> Vec<u8> {
    let mut frame = Vec::new();
    encode_frame(FrameKind::ClientReply, flags, &mut frame, |out| {
        ClientTag { session: SessionId::ZERO, sequence: RequestSeq(sequence) }.encode(out);
        out.extend(payload);
    });
    frame
}

impl Driver {
    /// A ready proxy with one client. All its input arrives in chunks of this size.
    pub fn new(chunk_bytes: usize) -> Driver {
        let mut proxy = Proxy::new(Settings::new(vec!["node:1".into()]));
        let (output, links, executed, cached_replies, sessions) = Default::default();
        let (client, now) = (proxy.accept(Instant::ZERO), Instant::ZERO);
        let mut driver = Driver {
            proxy,
            channels: Default::default(),
            now,
            client: Some(client),
            first_client: client,
            output,
            links,
            executed,
            cached_replies,
            sessions,
            chunk_bytes,
        };
        driver.wait(Duration::from_secs(1));
        driver.answer_all();
        assert!(driver.proxy.is_ready());
        driver
    }

    pub fn deliver(&mut self, socket: SocketId, bytes: &[u8]) {
        for chunk in bytes.chunks(self.chunk_bytes) {
            if self.client == Some(socket) || self.links.contains_key(&socket) {
                self.channels.receive(&mut self.proxy, self.now, socket, chunk);
                self.execute_effects();
            }
        }
    }

    pub fn lose(&mut self, socket: SocketId) {
        self.channels.lose(&mut self.proxy, self.now, socket);
        self.execute_effects();
        // A client's complete commands still run.
        assert!(!self.links.contains_key(&socket), "it stays open");
    }

    pub fn wait(&mut self, time: Duration) {
        self.now = self.now.after(time);
        self.proxy.tick(self.now, self.now);
        self.execute_effects();
    }

    /// Sends the node's handshake, unless the link has had one.
    pub fn greet(&mut self, socket: SocketId) {
        if let Some(link) = self.links.get_mut(&socket).filter(|link| !link.is_greeted) {
            link.is_greeted = true;
            let (hello, mut bytes) = (
                Hello { sender: ServerId(1), command_set: CommandSet::NEWEST, ..Hello::client() },
                PREFACE.to_vec(),
            );
            encode_frame(FrameKind::Hello, 0, &mut bytes, |out| hello.encode(out));
            self.deliver(socket, &bytes);
        }
    }

    /// Executes a link's oldest request, and returns the reply without sending it.
    pub fn execute(&mut self, socket: SocketId) -> Option<Vec<u8>> {
        self.greet(socket);
        let (mark, command) = self.links.get_mut(&socket)?.unanswered.pop_front()?;
        let reply = match command.iter().map(Vec::as_slice).collect::<Vec<_>>()[..] {
            [b"PROXY", b"STATUS", _] => STATUS.to_vec(),
            [b"PROXY", b"ATTACH", ..] => b":7\r\n".to_vec(),
            [b"SESSION", b"CLOSE", id] if id.iter().all(u8::is_ascii_digit) => b":1\r\n".to_vec(),
            [b"PROXY", b"OPEN"] => {
                self.sessions += 1;
                format!(":{}\r\n", self.sessions).into()
            }
            [b"PROXY", b"SETTLE", error] => [b"-EXECUTED ", error, b"\r\n"].concat(),
            _ => {
                let text = command.join(&b' ');
                [format!("${}\r\n", text.len()).as_bytes(), &text, b"\r\n"].concat()
            }
        };
        let Some(mark) = mark else { return Some(reply) };
        let cached = self.cached_replies.entry((mark.session, mark.number)).or_insert_with(|| {
            self.executed.extend(Some(command).filter(|command| command[0] != b"PROXY"));
            reply
        });
        Some(cached.clone())
    }

    /// A link with an unanswered request.
    pub fn waiting_link(&self) -> Option<SocketId> {
        self.links.iter().find(|(_, link)| !link.unanswered.is_empty()).map(|(socket, _)| *socket)
    }

    pub fn answer(&mut self, socket: SocketId) {
        if let Some(reply) = self.execute(socket) {
            self.deliver(socket, &reply_frame(1, 0, &reply));
        }
    }

    pub fn answer_all(&mut self) {
        while let Some(socket) = self.waiting_link() {
            self.answer(socket);
        }
    }

    /// Disconnects the client, and checks that the proxy keeps nothing for it.
    pub fn disconnect(&mut self) {
        self.client.into_iter().for_each(|client| self.lose(client));
        self.wait(Duration::from_secs(61));
        let report = self.proxy.report();
        assert_eq!((report.clients, report.buffer_bytes), (0, 0));
        let is_clients =
            |link: &SocketId| link.0 / SocketId::FIRST == self.first_client.0 / SocketId::FIRST;
        assert!(!self.links.keys().any(is_clients), "a client's link stays open");
        assert!(self.links.len() <= 2 * report.nodes.len(), "a control connection stays open");
    }

    pub fn execute_effects(&mut self) {
        for effect in self.channels.take_effects(&mut self.proxy, self.now, true) {
            match effect {
                Effect::Connect(socket, _) => {
                    assert!(self.links.insert(socket, Link::default()).is_none())
                }
                Effect::Send(socket, bytes) if self.client == Some(socket) => {
                    self.output.extend(bytes)
                }
                Effect::Send(socket, bytes) => {
                    self.links.get_mut(&socket).expect("it is open").receive(&bytes)
                }
                Effect::CloseWrite(socket) => assert!(self.links.contains_key(&socket)),
                Effect::Close(socket) if self.client == Some(socket) => self.client = None,
                Effect::Close(socket) | Effect::Reset(socket) => {
                    assert!(self.links.remove(&socket).is_some())
                }
                Effect::Log(..) => {}
            }
        }
    }
}

impl Link {
    fn receive(&mut self, mut bytes: &[u8]) {
        while let Some(frame) = self.frames.decode(&mut bytes).expect("a valid frame") {
            let (mark, request) = match (frame.kind, frame.flags) {
                (FrameKind::Hello, _) => continue,
                (_, FLAG_IN_SESSION) => SessionMark::decode(frame.payload)
                    .map(|(mark, rest)| (Some(mark), rest))
                    .unwrap(),
                _ => (None, ClientTag::decode(frame.payload).unwrap().1),
            };
            let mut args = Vec::new();
            match RequestDecoder::new().decode(request, &mut args) {
                (used, Decoded::Command { count }) if used == request.len() => {
                    self.unanswered.push_back((mark, command(count, &args)));
                }
                other => panic!("the proxy has sent {}: {other:?}", request.escape_ascii()),
            }
        }
    }
}
