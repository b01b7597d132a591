//! The steps of a simulated turn, in the order defined by `driver/turn.rs`.
//!
//! This is the counterpart of `loop/turn.rs`, without sockets or timers.

use raftkv_base::limits;
use raftkv_base::limits::scaled;
use raftkv_base::types::{ClientId, SnapshotKind};
use raftkv_driver as driver;
use raftkv_driver::conversation::Flow;
use raftkv_driver::turn;
use raftkv_driver::turn::Steps;
use raftkv_node::Input;
use raftkv_storage::{SnapshotEvent, StorageError};

use super::{Output, Process};
use crate::world::link::Conversation;
use crate::world::network::StreamId;

impl Steps for Process {
    type Error = StorageError;

    fn read_clock(&mut self) {
        self.now = self.shown;
    }

    fn read_peers(&mut self) -> Result<(), StorageError> {
        for peer in std::mem::take(&mut self.lost) {
            self.handle(Input::PeerDown { peer });
        }
        for one in std::mem::take(&mut self.inbox) {
            self.open(self.now, one)?;
        }
        self.read_links()
    }

    /// Reads clients round-robin within the turn's budget. The next turn resumes where this stops.
    fn read_clients(&mut self) {
        for client in self.node.pipelines().clone() {
            if !self.clients.values().any(|it| it.id == client && it.is_busy()) {
                self.handle(Input::PipelineEnded { client });
            }
        }
        if !self.node.accepts_requests() {
            return;
        }
        self.ledger.follow(&self.node);
        self.fill_places();
        let wants_read =
            |(id, client): (&StreamId, &Conversation)| client.wants_read().then_some(*id);
        let behind = self.clients.range(self.next_client..).filter_map(wants_read);
        let before = self.clients.range(..self.next_client).filter_map(wants_read);
        let due: Vec<StreamId> = behind.chain(before).collect();
        let mut first_throttled = None;
        for id in due {
            self.next_client = first_throttled.unwrap_or(id);
            if self.requests.cost() >= scaled(limits::TURN_BYTES) {
                return;
            }
            let client = self.clients.get_mut(&id).expect("it was just listed");
            let allowance = client.allowance(&self.node, self.requests.bytes());
            if allowance == 0 {
                first_throttled.get_or_insert(id);
                let client = client.id;
                self.handle(Input::Throttled { client });
            } else if client.wants_read() {
                let is_open = !client.is_finishing;
                match client.read(&mut self.ledger, &mut self.requests, &self.host, allowance) {
                    Flow::Shared if is_open => self.share(id),
                    Flow::Open | Flow::Shared => {}
                    Flow::Ended | Flow::Violated => {
                        self.fault_counts.push(("nonsense-from-client", 1))
                    }
                }
                self.enforce_budget();
                self.is_busy = true;
            }
        }
        self.next_client = first_throttled.unwrap_or(StreamId(0));
        self.handle(Input::LargeCommand { bytes: self.ledger.large.largest_command_bytes() });
    }

    fn complete_writes(&mut self) -> Result<(), StorageError> {
        if std::mem::take(&mut self.disk_ready) {
            while let Some(through) = self.storage.complete()? {
                self.handle(Input::Persisted { through });
            }
        }
        while let Some(event) = self.storage.next_snapshot_event() {
            self.fault_counts.push((event_name(&event), 1));
            self.handle(driver::input(event));
        }
        Ok(())
    }

    fn tick(&mut self) {
        let now = self.now;
        if self.observe_at <= now {
            self.handle(Input::WallClock { wall: self.wall });
            self.storage.maintain();
            self.meet_foreign_cluster();
            self.observe(now);
        }
        driver::align(&mut self.node, &mut self.storage, now);
        self.update_dials(now);
        self.maintain_connections(now);
        let space = self.storage.log_space();
        if space != self.log_space {
            self.log_space = space;
            self.handle(Input::LogSpace { space });
        }
        if turn::is_due(self.looked_at, |then| self.node.deadline(then)) {
            let wall = self.wall;
            self.handle(Input::Tick { wall });
        }
        let over: Vec<StreamId> =
            self.clients.iter().filter(|(_, c)| c.is_over()).map(|(id, _)| *id).collect();
        for stream in over {
            self.forget_client(stream);
        }
    }

    fn hand_over_requests(&mut self) {
        for client in self.clients.values_mut().filter_map(Conversation::take_end) {
            self.node.handle(self.now, Input::HalfClosed { client }, &mut self.effects);
        }
        let mut behind = Vec::new();
        for client in self.clients.values_mut() {
            behind.extend(client.behind.drain(..).map(|is_behind| (client.id, is_behind)));
        }
        for (client, is_behind) in behind {
            self.handle(Input::Behind { client, is_behind });
        }
        if !self.requests.is_empty() {
            let batch = std::mem::take(&mut self.requests);
            self.handle(Input::Requests { batch });
        }
        let drained = self.clients.values_mut().filter(|it| it.drained_bytes > 0);
        let drained: Vec<(ClientId, usize)> =
            drained.map(|it| (it.id, std::mem::take(&mut it.drained_bytes))).collect();
        for (client, bytes) in drained {
            self.handle(Input::Drained { client, bytes });
        }
        for client in std::mem::take(&mut self.gone) {
            self.slots[client.slot as usize] = false;
            self.handle(Input::ClientGone { client });
        }
        self.handle(Input::EndOfTurn);
    }

    fn check_storage(&mut self) -> Result<(), StorageError> {
        self.storage.check()
    }

    fn submit(&mut self) -> Result<(), StorageError> {
        if self.survives_step() {
            self.storage.submit()?;
            self.has_submitted = true;
        }
        Ok(())
    }

    fn flush_peers(&mut self) {
        let waiting = self.peers.iter().filter(|(_, link)| link.wants_flush());
        let waiting: Vec<StreamId> = waiting.map(|(id, _)| *id).collect();
        for stream in waiting {
            if !self.survives_step() {
                return;
            }
            let link = self.peers.get_mut(&stream).expect("checked above");
            let bytes = link.flush();
            if link.waits_writable {
                self.fault_counts.push(("short-write", 1));
            }
            if !bytes.is_empty() {
                self.outputs.push(match std::mem::take(&mut link.greets) {
                    true => Output::Greet(stream, bytes),
                    false => Output::Send(stream, bytes),
                });
            }
        }
    }

    fn flush_clients(&mut self) {
        let Process { clients, outputs, left, ledger, .. } = self;
        let mut channels = Vec::new();
        for (stream, client) in clients {
            if *left == 0 {
                return;
            }
            if client.channel.is_some() {
                channels.push(*stream);
                continue;
            }
            if client.account.output.pending_bytes() > 0 && !client.is_stuck {
                *left -= 1;
                outputs.push(Output::Send(*stream, client.flush(ledger)));
            }
            if client.is_closing && !client.is_closed {
                client.cut_off(ledger);
                outputs.push(Output::Close(*stream));
            }
        }
        channels.into_iter().for_each(|stream| self.flush_channel(stream));
        self.flush_shared();
    }
}

/// The name of a snapshot event in the summary.
fn event_name(event: &SnapshotEvent) -> &'static str {
    match event {
        SnapshotEvent::Written { .. } => "snapshot-written",
        SnapshotEvent::Durable { kind: SnapshotKind::Own, .. } => "snapshot-taken",
        SnapshotEvent::Durable { kind: SnapshotKind::Received, .. } => "snapshot-received",
        SnapshotEvent::Full { .. } => "snapshot-without-space",
        SnapshotEvent::Read { .. } => "snapshot-read",
    }
}
