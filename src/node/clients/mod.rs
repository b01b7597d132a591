//! Client connections: their settings and their unanswered commands.
//!
//! Each command has a slot and slots leave from the front, so replies keep the order of the
//! commands whatever order they complete in. [`state`] describes when a command has to wait.

mod absent_keys;
mod answers;
mod audit;
mod blocks;
mod chain;
pub(crate) mod guard;
mod large_output;
mod large_pops;
mod links;
mod login;
pub(crate) mod numbers;
mod outbox;
mod pushes;
mod recount;
mod retries;
mod shortages;
mod state;
pub(crate) mod stats;
pub(crate) mod transaction;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;

use absent_keys::AbsentKeys;
use bytes::Bytes;
use large_output::LargeOutput;
use large_pops::LargePops;
pub(crate) use large_pops::large_pop_bytes;
pub(crate) use login::{Candidate, Confirmation, Credentials, Login, Secret, Source};
use outbox::{Outbox, Slot};
use raftkv_base::limits;
use raftkv_base::limits::scaled;
use raftkv_base::types::{ClientId, Instant, LogIndex};
use raftkv_commands::Scope;
use raftkv_commands::abandoned::{Abandoned, Answered, Departure, Digest, Digester};
use raftkv_config::Settings;
use raftkv_kv::acl::Proof;
use raftkv_kv::dispatch::ConnectionSettings;
use raftkv_kv::state::history::Position;
use raftkv_proto::address::is_local;
use raftkv_proto::proxy::LinkName;
use raftkv_proto::reply::{Protocol, Reply};
use raftkv_replica::Notices;
use raftkv_replica::flow::ScriptWindow;
pub(crate) use state::{Barrier, Event, Obstacle, State};
use state::{Parked, ParkedBytes};
use transaction::Block;

use super::effect::Effect;
use super::facts::ClientInfo;

/// Identifies a command by its client and slot, so that the reply can be routed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Origin {
    pub(crate) client: ClientId,
    /// The command's sequence number on its connection.
    slot: u64,
    pub(crate) scope: Scope,
}

impl Origin {
    /// Increases with each command of a connection.
    pub(crate) fn number(self) -> u64 {
        self.slot
    }

    /// An origin whose client does not exist.
    #[cfg(test)]
    pub(crate) fn nobody() -> Origin {
        Origin { client: ClientId { slot: 0, generation: 0 }, slot: 0, scope: Scope::default() }
    }
}

/// One connection.
#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) info: ClientInfo,
    /// The protocol that its next reply is written in.
    pub(crate) protocol: Protocol,
    pub(crate) settings: ConnectionSettings,
    /// `CLIENT REPLY OFF`: its commands are not answered.
    pub(crate) is_silent: bool,
    /// `CLIENT REPLY SKIP`: its next command is not answered.
    pub(crate) skips_next: bool,
    state: State,
    /// The log index of its last applied write.
    pub(crate) last_write: LogIndex,
    /// The outcome of its last read barrier, and how many more commands that barrier covers.
    pub(crate) barrier: Option<(Barrier, usize)>,
    /// The last entry whose messages it needed before it could unsubscribe, and a position after
    /// those messages.
    pub(crate) unsubscribes_at: Option<(LogIndex, Position)>,
    /// Reads that wait for their read index.
    pub(crate) reading: usize,
    /// Commands in unapplied batches: writes, and the reads that follow them.
    pub(crate) writing: usize,
    /// One of those is still being sent in parts, so a later one would overtake it.
    pub(crate) is_uploading: bool,
    /// Its MULTI queue and watched keys.
    pub(crate) block: Block,
    guarded_exec: Option<guard::GuardedExec>,
    /// No more commands are accepted, and the connection closes after its last reply.
    pub(crate) closing: bool,
    generation: u32,
    /// Its unread output is over the backpressure threshold, so its reads wait.
    pub(crate) is_behind: bool,
    pub(crate) is_http: bool,
    /// A proxy has opened it, so it gets [notes](raftkv_proto::proxy::Note) and no redirections.
    pub(crate) is_proxied: bool,
    /// Its proxy has named it.
    pub(crate) link: Option<Box<links::Link>>,
    /// How long its next blocking command has already waited on other nodes.
    pub(crate) waited_ms: u64,
    /// The same for `PROXY QUEUED`, which does not shorten the timeout.
    pub(crate) queued_ms: u64,
    pub(crate) source: Source,
    /// The common name of its verified certificate.
    pub(crate) certificate: Option<Box<[u8]>>,
    pub(crate) login: Login,
    pub(crate) credentials: Option<Box<Credentials>>,
    /// The client has closed its side of the connection, and can still receive replies.
    pub(crate) is_half_closed: bool,
    /// It is unsubscribing over several turns. Pushes then precede the reply, because the client
    /// would take a later one for the reply to its next command.
    pub(crate) is_unsubscribing: bool,
    pub(crate) scripts: ScriptWindow,
    pub(crate) profile: Profile,
    parked: Parked,
    chain: chain::Chain,
    pub(crate) burst: Burst,
    outbox: Outbox,
}

/// What `CLIENT LIST` shows of a connection besides its state.
#[derive(Debug)]
pub(crate) struct Profile {
    /// When it connected.
    pub(crate) since: Instant,
    /// When it last sent a command.
    pub(crate) active: Instant,
    /// The name of its last command.
    pub(crate) last_command: &'static str,
    /// The commands that have been answered.
    pub(crate) commands: u64,
    pub(crate) traffic: Traffic,
    /// Its calls of the commands that have [`Trait::Allocates`].
    pub(crate) allocations: BTreeMap<&'static str, usize>,
}

/// What the driver knows of a connection.
#[derive(Clone, Copy, Debug, Default)]
pub struct Traffic {
    pub received_bytes: u64,
    pub sent_bytes: u64,
    pub input_buffer_bytes: usize,
    pub output_buffer_bytes: usize,
    /// What its incomplete command has reserved of `limits.large_command_memory`.
    pub reserved_bytes: usize,
}

/// The commands since a connection last had none outstanding; see [`retries`].
#[derive(Debug, Default)]
pub(crate) struct Burst {
    /// When its first command arrived.
    pub(crate) since: Instant,
    /// This burst has a write outside a session, which may be among the parked commands.
    pub(crate) may_park_write: bool,
    /// Writes of this burst that ran or may still run.
    writes: usize,
    /// The slots and digests of the last ones that a resend must not repeat, and the earlier ones.
    digests: VecDeque<(u64, Digest)>,
    answered: Answered,
    /// Since when it has had an unanswered command, and has got no reply.
    waiting_since: Instant,
    /// When its last command was read. Unlike the client's activity, routing does not change this.
    last_input: Instant,
    departure: Departure,
    /// Follows the commands that still arrive after a departure that is in doubt.
    digester: Option<Box<Digester>>,
    /// More of this burst waits in the socket, so it continues even if all replies have left.
    is_throttled: bool,
    /// When that was last the case.
    throttled_at: Option<Instant>,
    /// When the unread input was first seen. It may be only the end of the input.
    unread_since: Option<Instant>,
}

/// What a push in a slot counts towards [`limits::CLIENT_OUTPUT_BYTES`]. Only the limits on pushes
/// apply to a large one.
fn held_by_push(bytes: &[u8]) -> usize {
    if bytes.len() > scaled(limits::LARGE_REPLY_BYTES) { 0 } else { bytes.len() }
}

/// All connections, by the driver's dense slots.
#[derive(Default, Debug)]
pub(crate) struct Clients {
    connections: Vec<Option<Client>>,
    /// Indexed by `CLIENT ID`.
    numbers: BTreeMap<u64, ClientId>,
    /// The connections that a proxy has named.
    links: BTreeMap<LinkName, ClientId>,
    /// The names of this turn's links that replace earlier ones.
    pub(crate) new_links: Vec<LinkName>,
    count: usize,
    /// Keys under WATCH that did not exist when they were watched.
    absent: AbsentKeys,
    /// Bytes of pushes that the sockets of all clients have not accepted yet, except large ones.
    pushed_bytes: usize,
    large: LargeOutput,
    pops: LargePops,
    /// The number of clients over the backpressure threshold.
    behind: usize,
    /// Turns so far.
    turn: u64,
    /// The connections in [`State::Scheduled`].
    scheduled: Vec<ClientId>,
    parked_bytes: ParkedBytes,
    /// Bytes of queued commands and watched keys, over all clients.
    block_bytes: usize,

    pub(crate) stats: stats::CommandStats,
    pub(crate) audit: audit::Audit,
    pub(crate) abandoned: Abandoned,
    /// See [`Clients::resume_copy`].
    pub(crate) resumed_copies: Vec<ClientId>,
    /// The time of the node's last input.
    pub(crate) now: Instant,
    /// Whether a client's [`Burst::digester`] may be needed for the next batch.
    has_late_commands: bool,
    departed: BTreeMap<ClientId, retries::Departed>,
    pub(crate) hits: shortages::Hits,
    /// This turn's reads that have themselves taken long, for the slow log.
    pub(crate) costly_reads: VecDeque<stats::CostlyRead>,
    /// The results of attempts by blocking commands.
    pub(crate) attempts: Vec<(ClientId, Reply)>,
    /// The clients whose logins need a barrier to be confirmed.
    pub(crate) logins: BTreeSet<ClientId>,
    /// Log lines about clients that were disconnected.
    pub(crate) notices: Notices,
    /// The path of the Unix socket. It has no spaces, which separate the fields of `CLIENT LIST`.
    unix_socket: String,
}

impl Clients {
    pub(crate) fn new(config: &Settings) -> Clients {
        let unix_socket = config.unix_socket.clone().unwrap_or_default().replace(' ', "-");
        let mut clients = Clients { unix_socket, ..Clients::default() };
        clients.configure(config);
        clients
    }

    /// One of a connection's addresses, as `CLIENT LIST` shows it.
    pub(crate) fn show_address(&self, address: SocketAddr) -> String {
        match address {
            ClientInfo::UNIX => format!("{}:0", self.unix_socket),
            _ => address.to_string(),
        }
    }

    /// A client's address, as `MONITOR` shows it.
    pub(crate) fn show_source(&self, client: &Client) -> String {
        match client.info.address {
            ClientInfo::UNIX => format!("unix:{}", self.unix_socket),
            address => address.to_string(),
        }
    }

    pub(crate) fn configure(&mut self, config: &Settings) {
        self.large.memory = config.large_command_memory as usize;
    }

    pub(crate) fn len(&self) -> usize {
        self.count
    }

    pub(crate) fn arrive(&mut self, now: Instant, id: ClientId, info: ClientInfo) {
        self.numbers.insert(info.id, id);
        let place = id.slot as usize;
        if self.connections.len() <= place {
            self.connections.resize_with(place + 1, || None);
        }
        let client = Client {
            source: if is_local(info.address.ip()) { Source::Local } else { Source::Remote },
            certificate: None,
            info,
            protocol: Protocol::Resp2,
            settings: ConnectionSettings::default(),
            is_silent: false,
            skips_next: false,
            state: State::Ready,
            last_write: LogIndex::ZERO,
            barrier: None,
            unsubscribes_at: None,
            reading: 0,
            writing: 0,
            is_uploading: false,
            block: Block::default(),
            guarded_exec: None,
            closing: false,
            generation: id.generation,
            is_behind: false,
            is_http: false,
            is_proxied: false,
            link: None,
            waited_ms: 0,
            queued_ms: 0,
            is_half_closed: false,
            is_unsubscribing: false,
            scripts: ScriptWindow::default(),
            login: Login::Anonymous,
            credentials: None,
            profile: Profile {
                last_command: "NULL",
                since: now,
                active: now,
                commands: 0,
                traffic: Traffic::default(),
                allocations: BTreeMap::new(),
            },
            parked: Parked::default(),
            chain: chain::Chain::default(),
            burst: Burst::default(),
            outbox: Outbox::default(),
        };
        let before = self.connections[place].replace(client);
        assert!(before.is_none(), "the driver sends ClientGone before it reuses a slot");
        self.count += 1;
    }

    pub(crate) fn leave(&mut self, id: ClientId) {
        if self.get(id).is_some_and(|client| client.writing > 0) {
            self.remember_sender(id);
            self.keep_abandoned_writes(id);
        }
        let Some(client) = self.find(id) else {
            return;
        };
        let (pushed_bytes, number) =
            (client.outbox.pushed_bytes - client.outbox.large_bytes, client.info.id);
        client.link.take().inspect(|link| _ = self.links.remove(&link.name));
        self.note_behind(id, false);
        self.pushed_bytes -= pushed_bytes;
        self.numbers.remove(&number);
        self.logins.remove(&id);
        self.take_block(id);
        self.take_parked(id);
        self.connections[id.slot as usize] = None;
        self.count -= 1;
    }

    /// The client, if it is still connected.
    pub(crate) fn find(&mut self, id: ClientId) -> Option<&mut Client> {
        let client = self.connections.get_mut(id.slot as usize)?.as_mut()?;
        (client.generation == id.generation).then_some(client)
    }

    /// Requests a barrier for the client's login, if that is unconfirmed.
    pub(crate) fn note_login(&mut self, id: ClientId) {
        if self.get(id).is_some_and(|client| client.unconfirmed_proof().is_some()) {
            self.logins.insert(id);
        }
    }

    /// Connects a test client in `slot`.
    #[cfg(test)]
    pub(crate) fn arrive_at(&mut self, slot: u32) -> ClientId {
        let id = ClientId { slot, generation: 1 };
        let address = "127.0.0.1:1".parse().expect("an address");
        let info = ClientInfo { id: u64::from(slot) + 1, address, local_address: address };
        self.arrive(Instant::ZERO, id, info);
        id
    }

    /// The client, if it is still connected.
    pub(crate) fn get(&self, id: ClientId) -> Option<&Client> {
        let client = self.connections.get(id.slot as usize)?.as_ref()?;
        (client.generation == id.generation).then_some(client)
    }

    /// Looks a client up by its `CLIENT ID`.
    pub(crate) fn find_by_number(&self, number: u64) -> Option<ClientId> {
        self.numbers.get(&number).copied()
    }

    /// All clients with their IDs, in slot order.
    pub(crate) fn iter_with_ids(&self) -> impl Iterator<Item = (ClientId, &Client)> {
        self.connections.iter().enumerate().filter_map(|(slot, client)| {
            let client = client.as_ref()?;
            let slot = u32::try_from(slot).expect("the driver's slots are 32 bits wide");
            Some((ClientId { slot, generation: client.generation }, client))
        })
    }

    /// The IDs of the clients that `is_wanted` selects, in slot order.
    pub(crate) fn select(&self, is_wanted: impl Fn(ClientId, &Client) -> bool) -> Vec<ClientId> {
        self.iter_with_ids().filter(|(id, it)| is_wanted(*id, it)).map(|(id, _)| id).collect()
    }

    /// Marks a command that lists keys. It counts as a pending read until it is answered.
    pub(crate) fn note_listing(&mut self, origin: Origin) {
        let Some(client) = self.find(origin.client) else { return };
        if let Some(Slot::Command { reply: None, is_listing, .. }) = client.outbox.slot(origin) {
            *is_listing = true;
            client.reading += 1;
        }
    }

    /// Ends the turn. Its replies now belong to the driver.
    pub(crate) fn end_turn(&mut self) {
        self.turn += 1;
        if !self.large.replies.is_empty() {
            self.forget_released_replies();
        }
    }

    /// Records whether the client's unread output is over the backpressure threshold.
    pub(crate) fn note_behind(&mut self, id: ClientId, is_behind: bool) {
        if let Some(client) = self.find(id)
            && std::mem::replace(&mut client.is_behind, is_behind) != is_behind
        {
            self.behind = if is_behind { self.behind + 1 } else { self.behind - 1 };
        }
    }

    /// Whether the client's next read must wait for its output to drain. If so, the read is counted
    /// as pending again.
    pub(crate) fn throttles_read(&mut self, id: ClientId) -> bool {
        if self.behind == 0 {
            return false;
        }
        let Some(client) = self.find(id).filter(|client| client.is_behind) else {
            return false;
        };
        client.reading += 1;
        true
    }

    /// The protocol that a client speaks, unless it is about to be closed.
    pub(crate) fn protocol(&self, id: ClientId) -> Option<Protocol> {
        self.get(id).filter(|client| !client.closing).map(|client| client.protocol)
    }

    /// Whether a proxy has opened this connection.
    pub(crate) fn is_proxied(&self, id: ClientId) -> bool {
        self.get(id).is_some_and(|client| client.is_proxied)
    }

    /// Closes the client immediately, without answering its pending commands.
    pub(crate) fn cut_off(&mut self, id: ClientId, effects: &mut Vec<Effect>) {
        let Some(client) = self.find(id).filter(|client| !client.outbox.is_cut_off) else {
            return;
        };
        client.outbox.is_cut_off = true;
        client.closing = true;
        client.outbox.slots.clear();
        client.outbox.large_pushes.clear();
        // Its pushes must not cost the next subscriber its connection too.
        let large_bytes = std::mem::take(&mut client.outbox.large_bytes);
        let pushed_bytes = std::mem::take(&mut client.outbox.pushed_bytes);
        self.pushed_bytes -= pushed_bytes - large_bytes;
        effects.push(Effect::Close { client: id });
    }

    /// Closes the client after its last reply, and accepts no more commands from it.
    pub(crate) fn close(&mut self, id: ClientId, effects: &mut Vec<Effect>) {
        let Some(client) = self.find(id).filter(|client| !client.closing) else { return };
        client.closing = true;
        client.close_if_done(id, effects);
    }
}

impl Client {
    /// The bytes of its commands that have not been routed, and of its replies that have not been sent.
    pub(crate) fn buffered_bytes(&self) -> (usize, usize) {
        let Traffic { input_buffer_bytes, output_buffer_bytes, .. } = self.profile.traffic;
        (
            input_buffer_bytes + self.parked.requests.bytes(),
            output_buffer_bytes + self.outbox.held_bytes,
        )
    }

    pub(crate) fn scope(&self) -> Scope {
        Scope {
            database: self.settings.database,
            is_resp3: self.protocol == Protocol::Resp3,
            is_http: self.is_http,
            ..Scope::default()
        }
    }

    /// The database in which its next command would run, after any `SELECT` that is queued.
    pub(crate) fn next_database(&self) -> u8 {
        self.block.transaction.as_ref().and_then(|it| it.database).unwrap_or(self.settings.database)
    }

    pub(crate) fn user(&self) -> &str {
        self.login.user()
    }

    /// Whether its login has only been checked on a state that may have been out of date.
    #[inline]
    pub(crate) fn is_unconfirmed(&self) -> bool {
        self.credentials.as_ref().is_some_and(|it| it.confirmation != Confirmation::Done)
    }

    /// What its login rests on, until that is confirmed.
    #[inline]
    pub(crate) fn unconfirmed_proof(&self) -> Option<Proof> {
        self.credentials.as_ref().filter(|it| it.confirmation != Confirmation::Done)?.proof
    }

    /// Whether it is being disconnected and gets no more replies.
    pub(crate) fn is_cut_off(&self) -> bool {
        self.outbox.is_cut_off
    }

    /// The number of its oldest unanswered command.
    pub(crate) fn oldest(&self) -> u64 {
        self.outbox.first_slot
    }

    /// The number of the slot that was opened last.
    pub(crate) fn newest_slot(&self) -> Option<u64> {
        self.outbox.next_slot().checked_sub(1)
    }

    /// Turns replies back on, starting with the current command.
    pub(crate) fn enable_replies(&mut self) {
        self.is_silent = false;
        self.skips_next = false;
        self.force_reply();
    }

    /// Sends the reply to the current command despite CLIENT REPLY OFF or SKIP.
    pub(crate) fn force_reply(&mut self) {
        if let Some(Slot::Command { is_silent, .. }) = self.outbox.slots.back_mut() {
            *is_silent = false;
        }
    }

    /// Applies a protocol change to the current command, so that `HELLO` is answered in the version
    /// that it requests.
    pub(crate) fn retag_last_slot(&mut self) {
        if let Some(Slot::Command { protocol, .. }) = self.outbox.slots.back_mut() {
            *protocol = self.protocol;
        }
    }

    #[inline]
    fn close_if_done(&self, id: ClientId, effects: &mut Vec<Effect>) {
        if self.closing && self.outbox.slots.is_empty() {
            effects.push(Effect::Close { client: id });
        }
    }

    /// Sends a push, after the replies to all earlier commands.
    #[inline]
    fn push(&mut self, id: ClientId, bytes: Bytes, effects: &mut Vec<Effect>) {
        self.outbox.pushed_bytes += bytes.len();
        if self.outbox.slots.len() <= usize::from(self.is_unsubscribing) {
            self.outbox.messages = self.outbox.messages.wrapping_add(1);
            effects.push(Effect::Push { client: id, bytes });
        } else {
            self.outbox.held_bytes += held_by_push(&bytes);
            self.outbox.slots.push_back(Slot::Push(bytes));
        }
    }
}
