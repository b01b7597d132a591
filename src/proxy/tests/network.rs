//! Connects a real `Proxy` to a real node, and makes the attempts to send one command fail.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use raftkv_base::types::{CommandSet, DiskSpace, Instant, RequestSeq, ServerId, SessionId};
use raftkv_node::Input;
use raftkv_proto::args::Args;
use raftkv_proto::frame::{
    ClientTag, FLAG_IN_SESSION, FrameDecoder, FrameKind, PREFACE, SessionMark, encode_client_reply,
    encode_frame,
};
use raftkv_proto::hello::Hello;
use raftkv_proto::reply_decoder::ReplyDecoder;
use raftkv_proto::resp::{Decoded, RequestDecoder};

use super::channels::Channels;
use super::server::{Output, Server, client};
use crate::{Effect, Proxy, Settings, SocketId};

/// The proxy's `--timeout`.
pub const TIMEOUT: Duration = Duration::from_secs(4);

/// How an attempt ends, if not with the command's result.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Ending {
    /// The link is of no further use.
    Failure(Symptom, Fate),
    OutOfMemory,
    DiskFull,
    NoPermission,
    SessionEvicted,
    ReplyEvicted,
    /// The session expects a lower number.
    Gap,
    /// The node refuses to queue the command with this error, which aborts its transaction.
    NotQueued(&'static str),
}

/// What the proxy sees of a failure.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Symptom {
    Error(&'static str),
    Reset,
    /// Its shared connection delivers nothing, but the node answers on others.
    Silence,
    /// No link delivers anything until the proxy's timeout has passed.
    Outage,
}

/// When the node gets the failed copy of the command, and the commands after it on the same link.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Fate {
    Never,
    AtOnce,
    AfterReply,
    AfterNextWrite,
}

type Command = Vec<Vec<u8>>;

#[derive(Default)]
struct Link {
    frames: FrameDecoder,
    is_greeted: bool,
    /// The commands that are on their way to the node.
    requests: VecDeque<(Option<SessionMark>, Command)>,
}

impl Link {
    fn receive(&mut self, mut bytes: &[u8]) {
        while let Some(frame) = self.frames.decode(&mut bytes).unwrap() {
            let (mark, request) = match (frame.kind, frame.flags) {
                (FrameKind::Hello, _) => continue,
                (_, FLAG_IN_SESSION) => {
                    SessionMark::decode(frame.payload).map(|it| (Some(it.0), it.1)).unwrap()
                }
                _ => (None, ClientTag::decode(frame.payload).unwrap().1),
            };
            let mut args = Vec::new();
            let (_, decoded) = RequestDecoder::new().decode(request, &mut args);
            let Decoded::Command { count } = decoded else { panic!("{decoded:?}") };
            self.requests
                .push_back((mark, Args::new(count, &args).iter().map(Vec::from).collect()));
        }
    }
}

fn greeting(command_set: CommandSet) -> Vec<u8> {
    let hello = Hello { sender: ServerId(1), command_set, ..Hello::client() };
    let mut bytes = PREFACE.to_vec();
    encode_frame(FrameKind::Hello, 0, &mut bytes, |out| hello.encode(out));
    bytes
}

/// A frame with a reply, or with a push if `sequence` is 0.
pub fn reply_frame(sequence: u64, payload: &[u8]) -> Vec<u8> {
    let tag = ClientTag { session: SessionId::ZERO, sequence: RequestSeq(sequence) };
    let mut frame = Vec::new();
    encode_client_reply(tag, &mut frame, |out| out.extend(payload));
    frame
}

pub struct Network {
    pub server: Server,
    pub proxy: Proxy,
    channels: Channels,
    /// The client's socket, unless the proxy has closed it.
    pub client: Option<SocketId>,
    replies: Vec<String>,
    /// The working links, each with its connection on the node.
    links: BTreeMap<SocketId, (usize, Link)>,
    delayed: Vec<(Fate, usize, Link)>,
    outage_until: Instant,
    /// The start of each command whose attempts fail, one after another, and how each attempt ends.
    pub plan: Vec<(Command, Vec<Ending>)>,
    pub attempts: usize,
    /// The link of the last attempt that has failed.
    pub failed_link: Option<SocketId>,
    /// A subcommand of `PROXY` that does not reach the node, and the reply that it gets instead.
    pub stub: Option<(&'static str, Vec<u8>)>,
    /// The new links that wait for a node which accepts one per tick, if it is that slow.
    pub unaccepted: Option<VecDeque<SocketId>>,
    /// The newest command set that the node states in its handshake.
    pub command_set: CommandSet,
    pub log: Vec<String>,
}

impl Network {
    pub fn new() -> Network {
        Network::with(|_| {})
    }

    /// The proxy takes each address of the node for another node.
    pub fn with_addresses(count: usize) -> Network {
        let addresses = (1..=count).map(|port| format!("node:{port}")).collect();
        Network::with(|it| *it = Settings { timeout: TIMEOUT, ..Settings::new(addresses) })
    }

    pub fn with(configure: impl FnOnce(&mut Settings)) -> Network {
        let mut settings = Settings { timeout: TIMEOUT, ..Settings::new(vec!["node:1".into()]) };
        configure(&mut settings);
        let (server, proxy) = (Server::new(), Proxy::new(settings));
        let (client, replies, links, delayed, outage_until, plan, attempts) = Default::default();
        Network {
            server,
            proxy,
            channels: Channels::default(),
            client,
            replies,
            links,
            delayed,
            outage_until,
            plan,
            attempts,
            failed_link: None,
            stub: None,
            unaccepted: None,
            command_set: CommandSet::NEWEST,
            log: Vec::new(),
        }
    }

    /// Sends a pipeline once the node is reachable, on a new connection if the last one is closed.
    pub fn send(&mut self, commands: &[&str]) {
        while self.server.now < self.outage_until || !self.proxy.is_ready() {
            self.tick();
        }
        let mut bytes = String::new();
        for command in commands {
            bytes += &format!("*{}\r\n", command.split(' ').count());
            bytes.extend(command.split(' ').map(|arg| format!("${}\r\n{arg}\r\n", arg.len())));
        }
        let client = *self.client.get_or_insert_with(|| self.proxy.accept(self.server.now));
        self.proxy.receive(self.server.now, client, bytes.as_bytes());
        self.exchange();
    }

    /// Waits for so many replies, or for the end of the connection.
    pub fn receive(&mut self, count: usize) -> Vec<String> {
        while self.replies.len() < count && self.client.is_some() {
            self.tick();
        }
        assert!(self.replies.len() <= count, "too many replies: {:?}", self.replies);
        std::mem::take(&mut self.replies)
    }

    /// Passes the delayed commands with this fate to the node.
    pub fn release(&mut self, fate: Fate) {
        for (_, connection, link) in self.delayed.extract_if(.., |it| it.0 == fate) {
            for (mark, command) in link.requests {
                self.server.send(connection, mark, &command);
            }
        }
    }

    /// Passes bytes to the proxy on the link that has fallen silent.
    pub fn inject(&mut self, bytes: &[u8]) {
        self.deliver(self.failed_link.unwrap(), bytes);
        self.exchange();
    }

    /// Resets every connection to the node, including the control connection.
    pub fn reset_links(&mut self) {
        for (socket, (connection, _)) in std::mem::take(&mut self.links) {
            self.server.turn(Input::ClientGone { client: client(connection) });
            self.lose(socket);
        }
    }

    /// The number of working links, including the control connection.
    pub fn link_count(&self) -> usize {
        self.links.len()
    }

    /// The client closes its connection.
    pub fn leave(&mut self) {
        self.proxy.ended(self.server.now, self.client.unwrap());
        self.exchange();
    }

    /// The newest link silently stops delivering.
    pub fn drop_packets(&mut self) {
        let (&socket, &(connection, _)) = self.links.iter().max_by_key(|(_, it)| it.0).unwrap();
        self.links.remove(&socket);
        self.fail(socket, connection, Symptom::Silence);
    }

    /// No link delivers anything any more, and no new one is made for this long.
    pub fn drop_all_packets(&mut self, duration: Duration) {
        self.links.clear();
        self.channels.drop_packets(None);
        self.refuse_connections(duration);
    }

    /// No new connection reaches the node for this long.
    pub fn refuse_connections(&mut self, duration: Duration) {
        self.outage_until = self.server.now.after(duration);
    }

    /// Starts a graceful stop of the proxy.
    pub fn stop(&mut self) {
        self.proxy.stop(self.server.now, TIMEOUT);
    }

    /// Lets 100 ms pass.
    pub fn tick(&mut self) {
        assert!(self.server.now < Instant::ZERO.after(10 * TIMEOUT), "the client waits for ever");
        self.unaccepted.iter_mut().for_each(|links| _ = links.pop_front());
        self.server.tick();
        self.proxy.tick(self.server.now, self.server.now);
        self.exchange();
    }

    /// Carries requests and replies until there are no more.
    fn exchange(&mut self) {
        for _ in 0..1000 {
            let (now, is_reachable) = (self.server.now, self.server.now >= self.outage_until);
            let effects = self.channels.take_effects(&mut self.proxy, now, is_reachable);
            effects.into_iter().for_each(|effect| self.execute(effect));
            let mut accepted = (self.links.iter_mut())
                .filter(|(socket, _)| !self.unaccepted.iter().any(|it| it.contains(socket)));
            let busy = accepted.find(|(_, (connection, link))| {
                !link.requests.is_empty() || !self.server.outputs[*connection].is_empty()
            });
            let Some((&socket, &mut (connection, ref mut link))) = busy else { return };
            if !std::mem::replace(&mut link.is_greeted, true) {
                self.deliver(socket, &greeting(self.command_set));
            }
            while let Some((_, link)) = self.links.get_mut(&socket)
                && let Some((mark, command)) = link.requests.pop_front()
            {
                if let Some((name, reply)) = &self.stub
                    && command.starts_with(&["PROXY", name].map(Vec::from))
                {
                    self.server.outputs[connection].push(Output::Reply(reply.clone()));
                    continue;
                }
                match self.next_ending(&command) {
                    None => self.server.send(connection, mark, &command),
                    Some(Ending::Failure(symptom, fate)) => {
                        let (_, mut link) = self.links.remove(&socket).unwrap();
                        link.requests.push_front((mark, command));
                        self.delayed.push((fate, connection, link));
                        self.fail(socket, connection, symptom);
                    }
                    Some(ending) => self.refuse(connection, mark, &command, ending),
                }
            }
            if self.links.contains_key(&socket) {
                self.forward_output(socket, connection);
            }
        }
        panic!("the proxy resends without a pause");
    }

    fn execute(&mut self, effect: Effect) {
        match effect {
            Effect::Connect(socket, _) if self.server.now >= self.outage_until => {
                self.links.insert(socket, (self.server.connect(), Link::default()));
                self.unaccepted.iter_mut().for_each(|links| links.push_back(socket));
            }
            // The refusal of a client that sends frames is no RESP reply.
            Effect::Send(socket, bytes) if socket.is_client() && bytes[0] == 0 => {}
            Effect::Send(socket, bytes) if socket.is_client() => {
                let mut rest = &bytes[..];
                while let start @ [_, ..] = rest {
                    ReplyDecoder::new().decode(&mut rest).unwrap().expect("a whole reply");
                    let reply = &start[..start.len() - rest.len()];
                    self.replies.push(str::from_utf8(reply).unwrap().to_owned());
                }
            }
            Effect::Send(socket, bytes) => {
                self.links.entry(socket).and_modify(|(_, link)| link.receive(&bytes));
            }
            Effect::Close(socket) | Effect::CloseWrite(socket) if socket.is_client() => {
                self.client = None;
            }
            Effect::Close(socket) | Effect::Reset(socket) => {
                if let Some((connection, _)) = self.links.remove(&socket) {
                    self.server.turn(Input::ClientGone { client: client(connection) });
                }
            }
            // A half-close is not an `Input`, so this imitates the node's end of a wait.
            Effect::CloseWrite(socket) => {
                let connection = self.links[&socket].0;
                self.server.turn(Input::ClientGone { client: client(connection) });
                let reply =
                    Output::Reply(b"-UNBLOCKED the client has closed its connection\r\n".into());
                self.server.outputs[connection].extend([reply, Output::Close]);
            }
            Effect::Connect(..) => {}
            Effect::Log(_, line) => self.log.push(line),
        }
    }

    fn deliver(&mut self, socket: SocketId, bytes: &[u8]) {
        self.channels.receive(&mut self.proxy, self.server.now, socket, bytes);
    }

    fn lose(&mut self, socket: SocketId) {
        self.channels.lose(&mut self.proxy, self.server.now, socket);
    }

    fn forward_output(&mut self, socket: SocketId, connection: usize) {
        for output in std::mem::take(&mut self.server.outputs[connection]) {
            match output {
                Output::Reply(bytes) => self.deliver(socket, &reply_frame(1, &bytes)),
                Output::Push(bytes) => self.deliver(socket, &reply_frame(0, &bytes)),
                Output::Close => self.lose(socket),
            }
        }
    }

    /// `PROXY SETTLE` counts as an attempt, because the proxy sends it in place of the command.
    fn next_ending(&mut self, command: &Command) -> Option<Ending> {
        if self.plan.len() > 1 && self.attempts == self.plan[0].1.len() {
            self.plan.remove(0);
            self.attempts = 0;
        }
        let is_settle = command.get(1).is_some_and(|it| it == b"SETTLE");
        let (_, endings) =
            self.plan.first().filter(|it| command.starts_with(&it.0) || is_settle)?;
        self.attempts += 1;
        endings.get(self.attempts - 1).copied()
    }

    fn fail(&mut self, socket: SocketId, connection: usize, symptom: Symptom) {
        self.failed_link = Some(socket);
        self.forward_output(socket, connection);
        // A node closes a link when it sees the same client's next one. Under another name, the
        // link stays open, as it would on another node.
        self.server.send(connection, None, &["PROXY", "ATTACH", &format!("{connection:<16}")]);
        self.release(Fate::AtOnce);
        let now = self.server.now;
        match symptom {
            Symptom::Error(text) => {
                let frame = reply_frame(1, format!("-{text}\r\n").as_bytes());
                self.deliver(socket, &frame);
                self.lose(socket);
            }
            Symptom::Reset => self.lose(socket),
            Symptom::Silence => self.channels.drop_packets(Some(socket)),
            Symptom::Outage => {
                self.links.clear();
                self.channels.drop_packets(None);
                self.outage_until = now.after(TIMEOUT + TIMEOUT / 10);
            }
        }
    }

    /// Gives the node a reason to refuse one command. The node decides whether the reason applies.
    fn refuse(
        &mut self,
        connection: usize,
        mut mark: Option<SessionMark>,
        command: &Command,
        ending: Ending,
    ) {
        let server = &mut self.server;
        match (ending, &mut mark) {
            (Ending::OutOfMemory, _) => _ = server.operate("CONFIG SET maxmemory 1"),
            (Ending::DiskFull, _) => server.set_disk_space(DiskSpace::Scarce),
            (Ending::NoPermission, _) => _ = server.operate("ACL SETUSER default -@all"),
            (Ending::SessionEvicted, Some(mark)) => {
                let owner = server.connect();
                server.call(owner, &format!("SESSION CLOSE {}", mark.session.0));
            }
            (Ending::ReplyEvicted, Some(SessionMark { session, number, .. })) => {
                let owner = server.connect();
                server.call(owner, &format!("PROXY RELEASE {} {}", session.0, number.0 + 1));
            }
            (Ending::NotQueued(text), _) => {
                server.send(connection, mark, &["UNKNOWN"]);
                let reply = Output::Reply(format!("-{text}\r\n").into());
                *server.outputs[connection].last_mut().unwrap() = reply;
                return;
            }
            (Ending::Gap, Some(mark)) => mark.number.0 += 100,
            _ => {}
        }
        server.send(connection, mark, command);
        match ending {
            Ending::OutOfMemory => _ = server.operate("CONFIG SET maxmemory 0"),
            Ending::DiskFull => server.set_disk_space(DiskSpace::Ample),
            Ending::NoPermission => _ = server.operate("ACL SETUSER default +@all"),
            _ => {}
        }
    }
}
