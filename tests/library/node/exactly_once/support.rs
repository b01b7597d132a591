//! Test harness: node 1 of three, with its peers and clients played by the test.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use raftkv_base::types::{
    BatchSeq, Boot, ClientId, ClusterId, ClusterTime, CommandSet, DiskSpace, Identity, Incarnation,
    Instant, LogIndex, Nonce, ReadRound, Revision, ServerId, SnapshotId, Term, WalSeq, WallClock,
};
use raftkv_config::{NodeConfig, Settings};
use raftkv_node::{ClientInfo, Effect, Environment, Input, Node, Requests};
use raftkv_proto::admin::{AdminId, encode_args};
use raftkv_proto::args::{Args, push_arg};
use raftkv_proto::entry::{Entry, EntryKind, Recovered};
use raftkv_proto::message::{
    AppendEntries, AppendEntriesResponse, AppendOutcome, Envelope, GatewayId, GrowthRefusal,
    InstallSnapshot, Message, Packet, ReadId, Vote,
};
use raftkv_proto::snapshot::{SnapshotHeader, SnapshotRecord};
use raftkv_proto::snapshot_encoder::SnapshotEncoder;

use crate::node::fixtures::{incarnation, member, membership_entry, recovered};

pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const CLUSTER: &str = "test";

/// Node 1 and its simulated environment.
pub struct World {
    pub node: Node,
    pub now: Instant,
    /// Whether writes become durable automatically.
    pub disk_works: bool,
    /// The log of the simulated leader.
    pub log: Vec<Entry>,
    pub refuses_growth: Option<GrowthRefusal>,
    /// The free log space that the other nodes report.
    pub others_space: DiskSpace,
    /// The newest round that this node has begun as a leader.
    pub round_begun: ReadRound,
    /// Runs each call of the node, so that a test can measure the node without this harness.
    pub observer: fn(&mut dyn FnMut()),
    /// What has been pushed to each client's slot, if the test has clients that listen.
    pub pushes: Option<Vec<(u32, Bytes)>>,
    /// The lines that the node has logged.
    pub logged: Vec<String>,
    written: WalSeq,
    sent: Vec<(u64, Message)>,
    replies: Vec<(u32, String)>,
    closed: Vec<u32>,
    /// The snapshot that is being received, or was.
    snapshot: Vec<u8>,
    /// Snapshot I/O completions to deliver in the next turn.
    completions: Vec<Input>,
}

fn identity(server: u64, boot: u64) -> Identity {
    Identity {
        cluster: ClusterId::from_name(CLUSTER),
        server: ServerId(server),
        incarnation: incarnation(server),
        boot: Boot(boot),
        nonce: Nonce(7),
    }
}

pub fn config() -> Settings {
    let node = |id: u64| NodeConfig {
        id: ServerId(id),
        peer: format!("10.0.0.{id}:7201"),
        client: format!("10.0.0.{id}:7101"),
        http: None,
    };
    let mut settings = Settings::default();
    (settings.cluster.name, settings.cluster.nodes) =
        (CLUSTER.to_owned(), (1..=3).map(node).collect());
    (settings.client.request_timeout, settings.has_explicit_timeout) = (REQUEST_TIMEOUT, true);
    settings.listen.client = Some("127.0.0.1:7101".to_owned());
    settings
}

fn bootstrap_entry() -> Entry {
    membership_entry((1..=3).map(member), 1_000)
}

fn gateway(id: u64) -> GatewayId {
    GatewayId { server: ServerId(id), incarnation: incarnation(id), admitted: LogIndex(1) }
}

fn snapshot_header(id: SnapshotId) -> SnapshotHeader {
    SnapshotHeader {
        ancestry: Default::default(),
        cluster: ClusterId::from_name(CLUSTER),
        id,
        membership_index: LogIndex(1),
        membership: bootstrap_entry().payload,
        clock: ClusterTime(1_000),
        revision: Revision(0),
        digest: 0,
        used_bytes: 0,
        command_set: CommandSet::PREVIOUS,
        gateways: (1..=3).map(|id| (gateway(id), Boot(0), BatchSeq(0))).collect(),
    }
}

impl World {
    /// A node of a bootstrapped cluster, in boot `boot`, with no known leader.
    pub fn start(boot: u64) -> World {
        World::start_with(&config(), boot, Environment::default())
    }

    fn start_with(config: &Settings, boot: u64, environment: Environment) -> World {
        let now = Instant::ZERO.after(Duration::from_secs(1));
        let identity = identity(1, boot);
        // The first entry is in a snapshot, which also activates a command set that is served.
        let header = snapshot_header(SnapshotId { index: LogIndex(1), term: Term(1) });
        let mut file = Vec::new();
        SnapshotEncoder::new(&header, &mut file).finish(&mut file);
        let snapshot = Some((header, file.len() as u64));
        let recovered = Recovered { identity, snapshot, ..recovered(identity.cluster, 1, vec![]) };
        let mut world = World {
            node: Node::new(config, recovered, environment, now),
            now,
            observer: |handle| handle(),
            pushes: None,
            logged: Vec::new(),
            disk_works: true,
            log: vec![bootstrap_entry()],
            refuses_growth: None,
            others_space: DiskSpace::Ample,
            round_begun: ReadRound::ZERO,
            written: WalSeq::ZERO,
            sent: Vec::new(),
            replies: Vec::new(),
            closed: Vec::new(),
            snapshot: file,
            completions: Vec::new(),
        };
        world.turn();
        for peer in [2, 3] {
            world.peer_up(peer);
        }
        for client in 1..=3 {
            world.arrive(client);
        }
        world
    }

    /// A node that follows node 2 in term 2 and has applied all committed entries.
    pub fn following() -> World {
        let mut world = World::start(1);
        world.append_from(2, 2, 1);
        world.take_sent();
        world
    }

    /// A node that leads in term 2 and has committed its first entry.
    pub fn leading() -> World {
        World::start(1).elected()
    }

    /// Like `leading`, with leader leases enabled.
    pub fn leading_with_leases() -> World {
        let mut config = config();
        config.raft.lease = true;
        let mut world = World::leading_with(&config);
        let mut note = Vec::new();
        push_arg(&mut note, b"lease");
        push_arg(&mut note, &(config.raft.election_timeout.0.as_millis() as u64).to_le_bytes());
        let (id, words) = (AdminId { boot: Boot(0), number: 0 }, encode_args(Args::new(2, &note)));
        for peer in [2, 3] {
            world.receive(peer, Message::Admin { id, term: Term::ZERO, words: words.clone() });
        }
        world
    }

    pub fn leading_with(config: &Settings) -> World {
        World::start_with(config, 1, Environment::default()).elected()
    }

    /// Like `leading`, after node 2 has activated the newest command set.
    pub fn leading_with_all_commands() -> World {
        World::leading_in(Environment::default())
    }

    pub fn leading_in(environment: Environment) -> World {
        let mut world = World::start_with(&config(), 1, environment);
        let newest = world.node.hello_to(ServerId(2)).command_set;
        world.append(2, &Bytes::copy_from_slice(&newest.0.to_le_bytes()));
        world.log[1].kind = EntryKind::CommandSet;
        world.append_from(2, 2, 2);
        world.elected()
    }

    fn elected(self) -> World {
        let mut world = self;
        world.become_leader();
        world.wait(Duration::ZERO);
        world.confirm();
        world.take_sent();
        world
    }

    pub fn become_leader(&mut self) {
        let left = self.node.raft().deadline().since(self.now);
        self.wait(left);
        let term = self.node.raft().current_term().next();
        for pre_vote in [true, false] {
            let vote = Vote { term, pre_vote, granted: true, cluster_time: None, wall: None };
            self.receive(3, Message::Vote(vote));
        }
        assert!(self.node.raft().is_leader());
    }

    /// Node 3 acknowledges the leader's whole log and the newest round.
    pub fn confirm(&mut self) {
        self.confirm_as(3);
    }

    /// Like `confirm`, from the given node.
    pub fn confirm_as(&mut self, server: u64) {
        let raft = self.node.raft();
        let response = AppendEntriesResponse {
            term: raft.current_term(),
            read_round: self.round_begun,
            room: self.others_space,
            outcome: AppendOutcome::Match { match_index: raft.log().last_index() },
        };
        self.receive(server, Message::AppendEntriesResponse(response));
    }

    /// Sets the free log space of every node.
    pub fn fill_all(&mut self, space: DiskSpace) {
        self.others_space = space;
        self.confirm_as(2);
        self.confirm_as(3);
        self.input(Input::LogSpace { space: space.into() });
        self.turn();
    }

    /// Reports all submitted writes as durable.
    pub fn durable(&mut self) {
        self.input(Input::Persisted { through: self.written });
        self.turn();
    }

    /// Reports the writes submitted so far as durable, but only after running `more`.
    pub fn durable_after(&mut self, more: impl FnOnce(&mut World)) {
        let through = self.written;
        more(self);
        self.input(Input::Persisted { through });
        self.turn();
    }

    /// Delivers an input without ending the turn.
    pub fn input(&mut self, input: Input) {
        let (mut input, mut effects) = (Some(input), Vec::new());
        (self.observer)(&mut || self.node.handle(self.now, input.take().unwrap(), &mut effects));
        self.execute_effects(effects);
    }

    /// Ends the turn and delivers disk completions until the node is idle.
    pub fn turn(&mut self) {
        loop {
            let before = self.written;
            for completion in std::mem::take(&mut self.completions) {
                self.input(completion);
            }
            self.input(Input::EndOfTurn);
            if !self.completions.is_empty() {
                continue;
            }
            if self.written == before || !self.disk_works {
                break;
            }
            let through = self.written;
            self.input(Input::Persisted { through });
        }
    }

    fn execute_effects(&mut self, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Persist { seq, .. } => self.written = seq,
                Effect::Send { packet } => {
                    if let Message::AppendEntries(request) = &packet.message {
                        self.round_begun = request.read_round;
                    }
                    self.sent.push((packet.envelope.to.0, packet.message));
                }
                Effect::Push { client, bytes, .. } => {
                    self.pushes.as_mut().expect("no client listens").push((client.slot, bytes));
                }
                Effect::Close { client } => self.closed.push(client.slot),
                Effect::Reply { client, protocol, reply } => {
                    let mut bytes = Vec::new();
                    reply.encode(protocol, &mut bytes);
                    let text = String::from_utf8_lossy(&bytes).trim_end().to_owned();
                    self.replies.push((client.slot, text.replace("\r\n", " ")));
                }
                Effect::WriteSnapshot { kind, id, offset, bytes } => {
                    if offset == 0 {
                        self.snapshot.clear();
                    }
                    assert_eq!(offset, self.snapshot.len() as u64);
                    self.snapshot.extend_from_slice(&bytes);
                    let through = self.snapshot.len() as u64;
                    self.completions.push(Input::SnapshotWritten { kind, id, through });
                }
                Effect::FinishSnapshot { kind, id, .. } => {
                    self.completions.push(Input::SnapshotDurable { kind, id });
                }
                Effect::ReadSnapshot { id, offset, length, reader } => {
                    let at = offset as usize;
                    let bytes = Bytes::copy_from_slice(&self.snapshot[at..at + length]);
                    let bytes = Some(bytes);
                    self.completions.push(Input::SnapshotRead { id, offset, bytes, reader });
                }
                Effect::AbandonSnapshot { .. } | Effect::CompactLog { .. } => {}
                Effect::Outdated { .. } => panic!("known-commands: there is one version"),
                Effect::Diverged(divergence) => panic!("state-machine-safety: {divergence:?}"),
                Effect::Log { line, .. } => self.logged.push(line),
                Effect::SaveCopiedAt { .. } | Effect::Stop => {}
                other => panic!("unexpected {other:?}"),
            }
        }
    }

    pub fn wait(&mut self, duration: Duration) {
        self.now = self.now.after(duration);
        let wall = WallClock(1_000 + self.now.0 / 1_000_000);
        self.input(Input::Tick { wall });
        self.turn();
    }

    pub fn peer_up(&mut self, peer: u64) {
        let incarnation = Incarnation(peer * 11);
        let peer = ServerId(peer);
        self.input(Input::PeerUp { peer, incarnation });
        self.turn();
    }

    pub fn peer_down(&mut self, peer: u64) {
        let peer = ServerId(peer);
        self.input(Input::PeerDown { peer });
        self.turn();
    }

    pub fn arrive(&mut self, slot: u32) {
        let address: SocketAddr = "127.0.0.1:5000".parse().expect("an address");
        let info = ClientInfo { id: u64::from(slot), address, local_address: address };
        let client = client(slot);
        self.input(Input::ClientArrived { client, info });
    }

    pub fn leave(&mut self, slot: u32) {
        let client = client(slot);
        self.input(Input::ClientGone { client });
    }

    /// A client sends commands, separated by `;`, in one turn. A leading `!` stands for malformed
    /// input and is followed by its error text.
    pub fn request(&mut self, slot: u32, commands: &str) {
        self.request_without_end(slot, commands);
        self.turn();
    }

    pub fn request_without_end(&mut self, slot: u32, commands: &str) {
        let mut batch = Requests::default();
        for command in commands.split(';') {
            if let Some(error) = command.strip_prefix('!') {
                batch.push_malformed(client(slot), error);
                continue;
            }
            let args: Vec<&str> = command.split_whitespace().collect();
            for arg in &args {
                push_arg(batch.arena(), arg.as_bytes());
            }
            batch.push_command(client(slot), args.len() as u32);
        }
        self.input(Input::Requests { batch });
    }

    /// Delivers a packet from a peer and ends the turn.
    pub fn receive(&mut self, from: u64, message: Message) {
        self.receive_packet(self.envelope(from), message);
    }

    pub fn receive_packet(&mut self, envelope: Envelope, message: Message) {
        let packet = Packet { envelope, message };
        self.input(Input::Receive { packet });
        self.turn();
    }

    pub fn envelope(&self, from: u64) -> Envelope {
        Envelope {
            cluster: ClusterId::from_name(CLUSTER),
            from: ServerId(from),
            from_incarnation: Incarnation(from * 11),
            to: ServerId(1),
            to_incarnation: Incarnation(11),
        }
    }

    /// The simulated leader appends a batch to its log.
    pub fn append(&mut self, term: u64, payload: &Bytes) {
        let index = LogIndex(self.log.len() as u64 + 1);
        self.log.push(Entry {
            index,
            term: Term(term),
            time: ClusterTime(1_000),
            kind: EntryKind::Batch,
            payload: payload.clone(),
        });
    }

    /// Node `leader` sends its whole log in `term`, of which `commit` entries are committed.
    pub fn append_from(&mut self, leader: u64, term: u64, commit: u64) {
        let request = AppendEntries {
            term: Term(term),
            prev_log_index: LogIndex::ZERO,
            prev_log_term: Term::ZERO,
            leader_commit: LogIndex(commit),
            read_round: ReadRound::ZERO,
            cluster_time: ClusterTime(1_000),
            refuses_growth: self.refuses_growth,
            entries: self.log.clone(),
        };
        self.receive(leader, Message::AppendEntries(request));
    }

    /// Node 2 sends a snapshot that ends at entry `index` of term 2 and holds one key, `a` = 7. It
    /// covers this node's batches up to sequence number `batches`.
    pub fn install(&mut self, index: u64, batches: u64) {
        let snapshot = SnapshotId { index: LogIndex(index), term: Term(2) };
        let header = SnapshotHeader {
            revision: Revision(1),
            gateways: vec![(gateway(1), Boot(1), BatchSeq(batches))],
            ..snapshot_header(snapshot)
        };
        let mut file = Vec::new();
        let mut encoder = SnapshotEncoder::new(&header, &mut file);
        let (key, value): (&[u8], &[u8]) = (b"a", b"7");
        let (revision, deadline, is_early) = (Revision(1), None, false);
        let record = SnapshotRecord { key, value, revision, deadline, is_early };
        encoder.record(record, &mut file);
        encoder.finish(&mut file);
        let request = InstallSnapshot {
            term: Term(2),
            snapshot,
            offset: 0,
            total: file.len() as u64,
            cluster_time: ClusterTime(1_000),
            bytes: Bytes::from(file),
        };
        self.snapshot.clear();
        self.receive(2, Message::InstallSnapshot(request));
        // From here on, the leader's log continues after the snapshot.
        self.turn();
        assert_eq!(self.node.machine().last_applied(), LogIndex(index));
    }

    /// An entry of term 2 that holds a batch, without its index and payload.
    pub fn entry_of_term_2(&self) -> Entry {
        Entry {
            index: LogIndex::ZERO,
            term: Term(2),
            time: ClusterTime(1_000),
            kind: EntryKind::Batch,
            payload: Bytes::new(),
        }
    }

    /// Node 2 sends committed entries that follow entry `prev` of term 2.
    pub fn append_after(&mut self, prev: u64, entries: Vec<Entry>) {
        let request = AppendEntries {
            term: Term(2),
            prev_log_index: LogIndex(prev),
            prev_log_term: Term(2),
            leader_commit: entries.last().expect("entries is not empty").index,
            read_round: ReadRound::ZERO,
            cluster_time: ClusterTime(1_000),
            refuses_growth: None,
            entries,
        };
        self.receive(2, Message::AppendEntries(request));
    }

    /// Node 2 appends these batches in term 2, and they are committed.
    pub fn commit(&mut self, batches: &[Bytes]) {
        for batch in batches {
            self.append(2, batch);
        }
        self.append_from(2, 2, self.log.len() as u64);
    }

    /// Takes the replies to all clients, in the order in which they were sent.
    pub fn take_replies(&mut self) -> Vec<(u32, String)> {
        std::mem::take(&mut self.replies)
    }

    pub fn take_sent(&mut self) -> Vec<(u64, Message)> {
        std::mem::take(&mut self.sent)
    }

    /// Takes the batches forwarded to `to`, discarding all other sent messages.
    pub fn forwarded(&mut self, to: u64) -> Vec<Bytes> {
        let batch = |(receiver, message): (u64, Message)| match message {
            Message::Forward { batch } if receiver == to => Some(batch),
            _ => None,
        };
        self.take_sent().into_iter().filter_map(batch).collect()
    }

    /// Takes the ReadIndex requests, discarding all other sent messages.
    pub fn read_requests(&mut self) -> Vec<(u64, ReadId)> {
        let read_request = |(to, message)| match message {
            Message::ReadIndex { id } => Some((to, id)),
            _ => None,
        };
        self.take_sent().into_iter().filter_map(read_request).collect()
    }

    pub fn answer_read(&mut self, id: ReadId, index: u64) {
        let index = LogIndex(index);
        self.receive(2, Message::ReadIndexResponse { id, index });
    }

    /// Takes the ReadIndex responses, discarding all other sent messages.
    pub fn read_answers(&mut self) -> Vec<(u64, ReadId, u64)> {
        let answer = |(to, message)| match message {
            Message::ReadIndexResponse { id, index } => Some((to, id, index.0)),
            _ => None,
        };
        self.take_sent().into_iter().filter_map(answer).collect()
    }

    /// Takes the targets and terms of TimeoutNow messages, discarding all other sent messages.
    pub fn timeout_now_targets(&mut self) -> Vec<(u64, Term)> {
        let target = |(to, message)| match message {
            Message::TimeoutNow { term } => Some((to, term)),
            _ => None,
        };
        self.take_sent().into_iter().filter_map(target).collect()
    }

    /// This node's own log.
    pub fn whole_log(&self) -> Vec<Entry> {
        let log = self.node.raft().log();
        let entry = |index| log.entry(LogIndex(index)).cloned();
        [bootstrap_entry()].into_iter().chain((2..=log.last_index().0).filter_map(entry)).collect()
    }

    /// A peer answers a heartbeat, with nothing new.
    pub fn heartbeat_from(&mut self, peer: u64) {
        let response = AppendEntriesResponse {
            term: self.node.raft().current_term(),
            read_round: ReadRound::ZERO,
            room: self.others_space,
            outcome: AppendOutcome::Match { match_index: LogIndex::ZERO },
        };
        self.receive(peer, Message::AppendEntriesResponse(response));
    }

    /// Takes the replies to one client, keeping those to others.
    pub fn replies(&mut self, slot: u32) -> Vec<String> {
        let (own, others) =
            std::mem::take(&mut self.replies).into_iter().partition(|(client, _)| *client == slot);
        self.replies = others;
        let own: Vec<(u32, String)> = own;
        own.into_iter().map(|(_, reply)| reply).collect()
    }

    pub fn closed(&self) -> &[u32] {
        &self.closed
    }

    /// The payloads of the batches in this node's own log.
    pub fn logged(&self) -> Vec<Bytes> {
        let log = self.node.raft().log();
        let entry = |index| log.entry(LogIndex(index));
        (1..=log.last_index().0)
            .filter_map(entry)
            .filter(|entry| entry.kind == EntryKind::Batch)
            .map(|entry| entry.payload.clone())
            .collect()
    }

    pub fn value(&self, key: &str) -> Option<String> {
        let item = self.node.machine().store().get(key.as_bytes())?;
        Some(String::from_utf8_lossy(item.value).into_owned())
    }
}

pub fn client(slot: u32) -> ClientId {
    ClientId { slot, generation: 1 }
}
