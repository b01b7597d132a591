//! The connections on which the links to a node are channels, and whether they still deliver.
//!
//! A connection can die although its node is healthy, as when a NAT table drops its entry. The proxy
//! therefore pings on it, and the node sends a receipt when it reads. The connection is dead if a
//! receipt is missing while the node answers two probes, a node timeout apart. That conclusion rests
//! on answers from the node, so an overloaded node loses no connection.
//!
//! A node usually has one such connection. If that is *overdue* with its handshake or a receipt, or the
//! certificates have changed, new links get another. The old one keeps its links until they end.

use std::time::Duration;

use raftkv_base::limits;
use raftkv_base::limits::scaled;
use raftkv_base::testing::bugs::{Mutation, is_on};
use raftkv_base::types::Instant;
use raftkv_proto::channel_record::{ChannelError, Record, Signal};
use raftkv_proto::channels::Multiplexer;
use raftkv_proto::frame::FrameKind;
use raftkv_proto::hello::Role;

use super::cluster::Usability;
use super::connection::Shared;
use super::io::{Effect, Io, SocketId};
use super::node::Node;
use super::wire::{Greeting, Wire};
use super::{Proxy, Settings};

#[derive(Debug)]
pub(super) struct SharedConnection {
    socket: SocketId,
    /// The node's key in the cluster.
    node: u64,
    /// Each channel has the ID of its link.
    pub(crate) channels: Multiplexer<()>,
    greeting: Greeting,
    /// It gets no new links.
    is_retired: bool,
    /// When the unanswered hello or ping was sent, if there is one.
    pub(crate) asked_at: Option<Instant>,
    answered_at: Instant,
    /// When the last receipt arrived from a node that could serve.
    pub(crate) working_at: Instant,
    /// When the first probe was sent that the node has answered while a receipt was missing.
    suspect_since: Option<Instant>,
    /// How long its node may be silent.
    patience: Duration,
    /// Since when it has had no channel.
    idle_since: Option<Instant>,
}

impl SharedConnection {
    pub(crate) fn is_overdue(&self, now: Instant) -> bool {
        self.asked_at.is_some_and(|at| now.since(at) >= self.patience)
    }

    /// A long command needs a receipt in the second half of its timeout.
    fn ping_at(&self, settings: &Settings) -> Instant {
        let interval = limits::PROXY_PROBE_INTERVAL.min(settings.timeout / 4);
        if self.asked_at.is_none() { self.answered_at.after(interval) } else { Instant::NEVER }
    }

    fn close_at(&self) -> Instant {
        let Some(since) = self.idle_since else { return Instant::NEVER };
        let overdue_at = self.asked_at.map_or(Instant::NEVER, |at| at.after(self.patience));
        if self.is_retired { since } else { overdue_at.min(since.after(limits::CHANNELS_IDLE)) }
    }

    fn flush(&mut self, effects: &mut Vec<Effect>) {
        if self.greeting.hello.is_some() && self.channels.has_output() {
            effects.push(Effect::Send(self.socket, self.channels.take_output()));
        }
    }

    /// Whether it is dead, now that its node has answered a probe that was sent at `probed_at`.
    fn is_dead(&mut self, probed_at: Instant) -> bool {
        let is_missing = self.asked_at.is_some_and(|at| at <= probed_at)
            && self.greeting.hello.is_some()
            && !is_on(Mutation::ProxyOverlooksDeadLink);
        is_missing && probed_at.since(*self.suspect_since.get_or_insert(probed_at)) >= self.patience
    }
}

impl Io {
    pub(crate) fn shared(&self, socket: SocketId) -> Option<&SharedConnection> {
        self.shared.iter().find(|it| it.socket == socket)
    }

    #[inline]
    pub(crate) fn shared_mut(&mut self, socket: SocketId) -> Option<&mut SharedConnection> {
        self.shared.iter_mut().find(|it| it.socket == socket)
    }

    /// Opens a link's channel to a node, and a connection for it if necessary.
    pub(crate) fn open_link(
        &mut self,
        link: SocketId,
        node: &Node,
        settings: &Settings,
        now: Instant,
    ) -> Wire {
        let is_usable =
            |it: &SharedConnection| it.node == node.key() && !it.is_retired && !it.is_overdue(now);
        let position = self.shared.iter().position(is_usable).unwrap_or_else(|| {
            let socket = self.new_owner().next_link();
            self.effects.push(Effect::Connect(socket, node.address.clone()));
            self.effects.push(Effect::Send(socket, Greeting::output(Role::Proxy)));
            self.shared.push(SharedConnection {
                socket,
                node: node.key(),
                channels: Multiplexer::default(),
                greeting: Greeting::default(),
                is_retired: false,
                asked_at: Some(now),
                answered_at: now,
                working_at: Instant::ZERO,
                suspect_since: None,
                patience: node.patience(settings),
                idle_since: None,
            });
            self.shared.len() - 1
        });
        let round_trip_ms = node.round_trip.unwrap_or_default().as_millis() as usize;
        let window_bytes = (round_trip_ms * scaled(limits::CHANNEL_BYTES_PER_MS))
            .clamp(scaled(limits::CHANNEL_WINDOW_BYTES), scaled(limits::CHANNEL_WINDOW_BYTES_MAX));
        let connection = &mut self.shared[position];
        connection.idle_since = None;
        connection.channels.insert(link.0, ());
        connection.channels.push(Record::Channel(link.0, Signal::Open(window_bytes as u32)));
        Wire::on_channel(link, connection.socket, window_bytes)
    }

    /// Gives the next links new connections.
    pub(crate) fn retire_shared(&mut self) {
        self.shared.iter_mut().for_each(|connection| connection.is_retired = true);
    }

    pub(crate) fn shared_deadline(&self, settings: &Settings) -> Instant {
        let deadlines = self.shared.iter().map(|it| it.ping_at(settings).min(it.close_at()));
        deadlines.min().unwrap_or(Instant::NEVER)
    }

    /// Sends the pings that are due, and closes the connections that are of no further use.
    pub(crate) fn tick_shared(&mut self, settings: &Settings, read_at: Instant, now: Instant) {
        for mut connection in self.shared.extract_if(.., |it| read_at >= it.close_at()) {
            if connection.is_overdue(read_at) {
                self.effects.push(Effect::Reset(connection.socket));
            } else {
                connection.flush(&mut self.effects);
                self.effects.push(Effect::Close(connection.socket));
            }
        }
        for connection in self.shared.iter_mut().filter(|it| now >= it.ping_at(settings)) {
            connection.asked_at = Some(now);
            connection.channels.push(Record::Ping);
        }
    }
}

impl Proxy {
    /// Hands the output of all links to the driver, with one effect for each shared connection. Returns
    /// whether there are effects. The driver then executes them, reports the backlogs, and calls again.
    pub fn flush_links(&mut self) -> bool {
        let mut position = 0;
        while let Some(connection) = self.shared.io.shared.get_mut(position) {
            if let Some((link, ())) = connection.channels.next_writer() {
                self.update(SocketId(link).owner(), |_, _| {});
                continue;
            }
            if connection.channels.is_empty() {
                connection.idle_since.get_or_insert(self.shared.now);
            }
            connection.flush(&mut self.shared.io.effects);
            position += 1;
        }
        !self.shared.io.effects.is_empty()
    }

    /// Whether the socket is one that links share.
    pub fn is_shared(&self, socket: SocketId) -> bool {
        self.shared.io.shared(socket).is_some()
    }

    pub(crate) fn receive_shared(&mut self, socket: SocketId, bytes: &[u8]) {
        let connection = self.shared.io.shared_mut(socket).expect("the caller has found it");
        connection.suspect_since.take_if(|_| bytes.len() >= limits::PROXY_BUSY_READ_BYTES);
        let mut greeting = std::mem::take(&mut connection.greeting);
        let result = self.receive_frames(socket, &mut greeting, bytes);
        self.shared.io.shared_mut(socket).expect("no link closes it").greeting = greeting;
        if let Err(cause) = result {
            self.lose_shared(socket, &cause);
        }
    }

    fn receive_frames(
        &mut self,
        socket: SocketId,
        greeting: &mut Greeting,
        mut bytes: &[u8],
    ) -> Result<(), String> {
        let was_greeted = greeting.hello.is_some();
        while let Some(frame) = greeting.next_frame(&mut bytes)? {
            let result = match frame.kind {
                FrameKind::Channels => self.receive_records(socket, frame.payload),
                _ => Err(ChannelError::Malformed),
            };
            result.map_err(|error| error.to_string())?;
        }
        if greeting.hello.is_some() && !was_greeted {
            self.note_receipt(socket);
        }
        Ok(())
    }

    fn receive_records(
        &mut self,
        socket: SocketId,
        mut payload: &[u8],
    ) -> Result<(), ChannelError> {
        while let Some(record) = Record::take(&mut payload)? {
            let connection = self.shared.io.shared_mut(socket).expect("no link closes it");
            match record {
                Record::Channel(id, signal)
                    if connection.channels.receive(id, signal)?.is_some() =>
                {
                    let link = SocketId(id);
                    self.update(link.owner(), |it, shared| match signal {
                        Signal::Data(bytes) => it.receive(shared, link, bytes),
                        Signal::Full => it.refuse_channel(shared, link),
                        _ => it.lose_socket(shared, link, "the node closed the connection"),
                    });
                }
                Record::Channel(..) => {}
                Record::Receipt => self.note_receipt(socket),
                Record::Retire => connection.is_retired = true,
                Record::Ping => return Err(ChannelError::Malformed),
            }
        }
        Ok(())
    }

    fn note_receipt(&mut self, socket: SocketId) {
        let Shared { io, cluster, now, .. } = &mut self.shared;
        let connection = io.shared_mut(socket).expect("it has just been read");
        (connection.asked_at, connection.suspect_since, connection.answered_at) =
            (None, None, *now);
        if cluster.usability(connection.node) == Usability::Usable {
            connection.working_at = *now;
        }
    }

    /// Closes a shared connection that has failed, and lets its links react.
    pub(crate) fn lose_shared(&mut self, socket: SocketId, cause: &str) {
        let connection = self.shared.io.shared_mut(socket).expect("the caller has found it");
        connection.is_retired = true;
        for link in Vec::from_iter(connection.channels.channels().map(|(id, ())| SocketId(id))) {
            self.update(link.owner(), |it, shared| it.lose_socket(shared, link, cause));
        }
        self.shared.io.shared.retain(|it| it.socket != socket);
        self.shared.io.effects.push(Effect::Reset(socket));
    }

    /// Replaces the dead connections to a node that has answered a probe which was sent at `probed_at`.
    pub(crate) fn judge_shared(&mut self, key: u64, probed_at: Instant) {
        let Shared { settings, io, cluster, now, .. } = &mut self.shared;
        let Some(node) = cluster.node_mut(key) else { return };
        let mut dead = Vec::new();
        for connection in io.shared.iter_mut().filter(|it| it.node == key) {
            connection.patience = node.patience(settings);
            dead.extend(connection.is_dead(probed_at).then_some(connection.socket));
        }
        if !dead.is_empty() {
            node.report_dead_connection(io, *now);
        }
        dead.into_iter().for_each(|it| self.lose_shared(it, "it has stopped delivering"));
    }
}
