//! One turn of the loop.
//!
//! [`Server::turn`] is the plot, with [`turn`], which the simulator has in common with it; each step
//! is a function below it, those of [`Steps`] last. Called by [`Server::run`]. Never waits for
//! anything but the poll.

use std::io::ErrorKind;
use std::time::Duration;

use mio::Token;
use mio::event::Event;
use signal_hook::consts::{SIGHUP, SIGUSR1};

use super::listener::Port;
use super::peer::Fault;
use super::{EVENTS, Ended, FIRST_CLIENT, FIRST_PEER, LoopError, SIGNALS, STORAGE, Server};
use crate::driver::peers::News;
use crate::driver::turn::{self, Steps};
use crate::node::{CLUSTER_MISMATCH, Effect, Facts, HostMetrics, Input, loopback_warnings};
use crate::proto::hello::{Hello, HelloRefused, Refusal};
use crate::storage::SnapshotEvent;
use crate::sys::{allocator, process};
use crate::types::{Instant, Room};
use crate::{driver, limits};

impl Server {
    /// One turn. Returns how the server ended, if this was the last.
    pub(super) fn turn(&mut self) -> Result<Option<Ended>, LoopError> {
        self.wait()?;
        let began = self.now;
        self.node.telemetry().tracer.turn_start = began;
        self.hear_signals()?;
        self.advance_drain();
        self.accept();
        turn::hear(self)?;
        turn::decide(self);
        if self.node.wants_reload() {
            self.reload();
        }
        let traces = self.node.telemetry().tracer.take_finished();
        let decided = if traces.is_empty() { self.now } else { self.clock.now() };
        let has_appended = self.carry_out()?;
        self.has_appended |= has_appended;
        self.close_drained();
        turn::send_out(self, !has_appended && self.node.raft().is_leader())?;
        if let Some(exporter) = &self.exporter {
            exporter.export(traces, decided, &self.clock);
        }
        if let Some(line) = self.node.telemetry().events.take_log_line() {
            log::info!("{line}");
            for warning in loopback_warnings(self.node.raft().membership()) {
                log::warn!("{warning}");
            }
        }
        for (level, line) in self.node.telemetry().events.take_outage_lines() {
            log::log!(level, "{line}");
        }
        for notice in self.node.take_notices() {
            let level = if notice.starts_with(CLUSTER_MISMATCH) {
                log::Level::Error
            } else {
                log::Level::Warn
            };
            log::log!(level, "{notice}");
        }
        self.log_leadership();
        self.log_disk();
        self.snapshot_lines.log(&self.node.status());
        self.note_turn(began);
        Ok(self.verdict())
    }

    /// Step 1: until something happens or is due. What happened is noted, not yet acted upon.
    fn wait(&mut self) -> Result<(), LoopError> {
        loop {
            let (timeout, asked_at) = self.timeout();
            match self.poll.poll(&mut self.events, timeout) {
                // The kernel's own work on our disk writes does this, too: that is no turn.
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                polled => polled.map_err(LoopError::Poll)?,
            }
            // Nor is the first half of a synced write: both the write and the sync are reported.
            let of_storage = |event: &Event| event.token() == STORAGE;
            let alone = !self.events.is_empty() && self.events.iter().all(of_storage);
            if !alone || self.storage.has_completion()? {
                self.now = self.clock.now();
                // All that had come when it was asked is reported; when it has waited in vain, there
                // was nothing. What came behind its last look, while the process stood still, is not.
                self.looked_at = if self.events.is_empty() { self.now } else { asked_at };
                break;
            }
        }
        self.note_events();
        // There was more than is reported at once: a leader's word may wait behind ten thousand clients.
        while self.events.iter().count() == EVENTS {
            match self.poll.poll(&mut self.events, Some(Duration::ZERO)) {
                Err(error) if error.kind() == ErrorKind::Interrupted => break,
                polled => polled.map_err(LoopError::Poll)?,
            }
            self.note_events();
        }
        Ok(())
    }

    fn note_events(&mut self) {
        for event in &self.events {
            match event.token() {
                Token(port) if port < STORAGE.0 => {
                    if let Some((_, listener)) = self.listeners.iter_mut().nth(port) {
                        listener.on_event();
                    }
                }
                STORAGE => self.storage_ready = true,
                SIGNALS => self.signals_ready = true,
                token if token.0 >= FIRST_CLIENT => {
                    self.clients.on_event(token.0 - FIRST_CLIENT, event);
                }
                token => {
                    let slot = token.0 - FIRST_PEER;
                    let node = &self.node;
                    self.peers.on_event(slot, event, |peer| node.hello_to(peer), self.now);
                }
            }
        }
    }

    /// How long to wait, and what time it is. Nothing is waited for while there is something left to
    /// do.
    fn timeout(&self) -> (Option<Duration>, Instant) {
        let now = self.clock.now();
        let clients_wait = self.clients.has_ready() && self.reads_clients();
        let unfinished = self.storage.has_snapshot_event()
            || self.peers.has_ready()
            || self.peers.has_lost()
            || self.clients.has_unflushed()
            || self.clients.has_gone()
            || self.clients.has_drained()
            || (self.node.is_asked_to_stop() && self.stop.is_none())
            || clients_wait;
        if unfinished {
            return (Some(Duration::ZERO), now);
        }
        let deadlines = [
            self.node.deadline(now),
            self.peers.deadline(),
            self.clients.deadline(),
            self.listeners.deadline(),
            self.observe_at,
            self.stop.unwrap_or(Instant::NEVER),
            self.drain_deadline(),
            self.goodbye.unwrap_or(Instant::NEVER),
        ];
        let next = deadlines.into_iter().min().expect("the list is not empty");
        (Some(next.since(now)), now)
    }

    /// Whether clients' sockets are read. From those that were said goodbye no command comes any more.
    fn reads_clients(&self) -> bool {
        self.node.accepts_requests() || self.goodbye.is_some()
    }

    /// The first signal asks the node to leave well and closes the client port, unless a client's
    /// SHUTDOWN has done so; a second one ends the process. SIGHUP is never the second: a terminal that
    /// closes sends it more than once, and a session manager right behind SIGTERM.
    fn hear_signals(&mut self) -> Result<(), LoopError> {
        if self.node.is_asked_to_stop() && self.stop.is_none() {
            log::info!("shutdown requested by a client's SHUTDOWN");
            self.begin_to_stop();
        }
        if !std::mem::take(&mut self.signals_ready) {
            return Ok(());
        }
        let (reloads, stops): (Vec<i32>, Vec<i32>) = self
            .signals
            .pending()
            .partition(|signal| *signal == SIGUSR1 || *signal == SIGHUP && !self.stops_on_hangup);
        if !reloads.is_empty() {
            self.reload();
        }
        let (hangups, requests): (Vec<i32>, Vec<i32>) =
            stops.iter().partition(|signal| **signal == SIGHUP);
        if requests.len() > 1 || self.is_signalled && !requests.is_empty() {
            return Err(LoopError::Interrupted);
        }
        self.is_signalled |= !requests.is_empty();
        if self.stop.is_some() || self.drain.is_some() || hangups.is_empty() && requests.is_empty()
        {
            return Ok(());
        }
        log::info!(
            "shutdown requested by {}",
            signal_hook::low_level::signal_name(stops[0]).unwrap_or("a signal")
        );
        if requests.is_empty() || !self.begin_to_drain() {
            self.begin_to_stop();
        }
        Ok(())
    }

    pub(super) fn begin_to_stop(&mut self) {
        self.drain = None;
        self.stop = Some(self.now.after(limits::STOP_TIMEOUT));
        self.listeners.client.close();
        if let Some(http) = &mut self.listeners.http {
            http.close();
        }
        self.handle(Input::Stop);
    }

    fn accept(&mut self) {
        let Server { listeners, clients, peers, node, effects, poll, now, .. } = self;
        let registry = poll.registry();
        for (port, listener) in listeners.iter_mut() {
            listener.accept(*now, |stream, address| {
                if port == Port::Peer {
                    peers.admit(stream, registry, *now);
                } else if let Some((client, info)) =
                    clients.admit(port, stream, address, registry, *now)
                {
                    node.handle(*now, Input::ClientArrived { client, info }, effects);
                }
            });
        }
    }

    fn hear_peer(&mut self, slot: usize) -> Result<(), LoopError> {
        let mut news = std::mem::take(&mut self.news);
        for item in news.drain(..) {
            match item {
                News::Hello(hello) => self.greet_peer(slot, &hello)?,
                News::Refused(refused) => {
                    let is_known = self.peers.is_dialled_or_known(slot);
                    if is_known {
                        let peer = self.peers.peer(slot);
                        log::debug!("peer rejected the handshake: {}", refused.text);
                        if refused.code == Refusal::OldCopy {
                            self.storage.note_old_copy()?;
                            log::error!("{}", refused.text);
                            self.is_old_copy = true;
                        }
                        self.node.hello_refused(self.now, peer, &refused);
                    }
                    let fault = match is_known && refused.code.is_stranger() {
                        true => Fault::Stranger,
                        false => Fault::NotAccepted(refused.text),
                    };
                    self.end_peer(slot, fault);
                }
                News::Packet(packet) => match self.peers.established_peer(slot) {
                    Some(peer) if peer == packet.envelope.from => {
                        self.peers.count_received(peer);
                        self.handle(Input::Receive { packet });
                    }
                    Some(_) => self.end_peer(slot, Fault::WrongSender(packet.envelope.from)),
                    // The connection was ended by something it said before.
                    None => {}
                },
                News::Part => {
                    if let Some(peer) = self.peers.established_peer(slot) {
                        self.handle(Input::ReceivePart { peer });
                    }
                }
            }
        }
        // The emptied list keeps its memory.
        self.news = news;
        Ok(())
    }

    /// A hello is accepted once the node says so and what it asks to be remembered is durable.
    fn greet_peer(&mut self, slot: usize, hello: &Hello) -> Result<(), LoopError> {
        if !self.peers.may_greet(slot, hello.sender) {
            let text = format!("this connection was not made to server {}", hello.sender);
            self.refuse_peer(slot, &HelloRefused { code: Refusal::Sender, text });
            return Ok(());
        }
        if let Err(error) = self.check_peer_certificate(slot, hello.sender) {
            self.end_peer(slot, Fault::Io(error));
            return Ok(());
        }
        let verdict = match self.node.judge_hello(self.now, hello) {
            Ok(verdict) => verdict,
            Err(refused) => {
                self.refuse_peer(slot, &refused);
                return Ok(());
            }
        };
        if let Some(refused) = driver::remember(&verdict, &mut self.node, &mut self.storage)? {
            self.refuse_peer(slot, &refused);
            return Ok(());
        }
        if self.is_unverifiable(slot, verdict.peer) {
            self.end_peer(slot, Fault::Stranger);
            return Ok(());
        }
        let answer = self.node.hello_to(verdict.peer);
        if self.peers.gives_way(slot, verdict.peer, verdict.record.is_some()) {
            self.end_peer(slot, Fault::Replaced);
            return Ok(());
        }
        if let Some(peer) = self.peers.establish(slot, verdict.peer, &answer, self.now) {
            self.handle(Input::PeerDown { peer });
        }
        self.handle(Input::PeerUp { peer: verdict.peer, incarnation: verdict.incarnation });
        Ok(())
    }

    fn refuse_peer(&mut self, slot: usize, refused: &HelloRefused) {
        log::debug!("refused a peer handshake: {}", refused.text);
        self.peers.refuse(slot, refused, self.poll.registry(), self.now);
    }

    fn end_peer(&mut self, slot: usize, fault: Fault) {
        if let Some(peer) = self.peers.close(slot, fault, self.now) {
            self.handle(Input::PeerDown { peer });
        }
    }

    fn observe(&mut self) {
        self.observe_at = self.now.after(limits::OBSERVE_INTERVAL);
        self.observe_wall();
        self.storage.maintain();
        self.log_bootstrap();
        self.watch_certificates();
        self.node.note_dropped_log_lines((self.dropped_log_lines)());
        self.node.telemetry().host = HostMetrics {
            certificate_expiry: self.clients.tls.as_ref().map(|tls| tls.expiry),
            disk_free_bytes: self.storage.free_bytes(),
            peers: self.peers.traffic(),
            dropped_spans: self.exporter.as_ref().map_or(0, |exporter| exporter.dropped()),
        };
        self.node.share_progress(&mut self.effects);
        self.give_back_in_a_quiet_moment();
        self.update_peers();
        if self.room.is_starved() {
            // It may answer in this call or with a later completion.
            self.storage.retry_room();
            self.storage_ready = true;
        }
        let (cpu_user_us, cpu_system_us) = process::processor_times_us();
        let figures = self.clients.figures();
        let facts = Facts {
            storage_engine: self.storage.engine().0,
            resident_bytes: process::resident_bytes(),
            process_id: std::process::id(),
            client_port: self.listeners.client.address().port(),
            cpu_user_us,
            cpu_system_us,
            connections_accepted: figures.accepted,
            connections_refused: figures.refused,
            client_input_bytes: figures.input_bytes,
            client_output_bytes: figures.output_bytes,
            peer_rejects: self.peers.violations() + figures.violations,
            longest_turn: std::mem::take(&mut self.longest_turn_lately),
        };
        self.handle(Input::Observed { facts });
    }

    pub(super) fn observe_wall(&mut self) {
        let wall = self.clock.wall();
        self.read_clock();
        self.node.observe_wall(self.now, wall, &mut self.effects);
    }

    /// Where nothing was written for a while, what the writing took and left goes back, once.
    fn give_back_in_a_quiet_moment(&mut self) {
        if std::mem::take(&mut self.has_appended) {
            self.has_freed = true;
        } else if self.has_freed {
            self.has_freed = allocator::give_back();
        }
    }

    /// Whom the node wants connections with.
    fn update_peers(&mut self) {
        let stamp = self.node.peers_stamp();
        if std::mem::replace(&mut self.peers_stamp, stamp) != stamp {
            self.peers.dial_soon(self.now);
        }
        self.peers.update(&self.node.peers(), self.now);
        self.peers.ask_at(&self.node.addresses_to_probe());
        let node = &self.node;
        self.peers.forget(|peer| node.knows(peer), self.now);
    }

    fn note_room(&mut self) {
        let room = self.storage.room();
        if room == self.room {
            return;
        }
        let before = std::mem::replace(&mut self.room, room);
        match room.state {
            state if state == before.state => {}
            Room::Ample => log::info!("WAL space: free space is available again"),
            Room::Scarce => log::warn!("WAL space: the disk is full; using the reserve"),
            Room::Exhausted => {
                log::warn!("WAL space: the disk is full and the reserve is exhausted")
            }
        }
        self.handle(Input::LogRoom { room });
    }

    /// Step 6: the effects, in list order, none of them conditional. Whether the log is to be
    /// written.
    fn carry_out(&mut self) -> Result<bool, LoopError> {
        let mut has_appended = false;
        for effect in self.effects.drain(..) {
            match effect {
                Effect::Persist { seq, write } => {
                    has_appended = true;
                    self.storage.append(seq, &write);
                }
                Effect::Send { packet } => self.peers.send(&packet, self.now),
                Effect::Reply { client, protocol, reply } => {
                    self.clients.reply(client, protocol, &reply, self.now);
                    self.clients.enforce_budget(self.now);
                }
                Effect::Push { client, bytes } => self.clients.push(client, &bytes, self.now),
                Effect::Close { client } => self.clients.close(client, self.now),
                effect => {
                    driver::carry_out(effect, &mut self.storage)?;
                }
            }
        }
        Ok(has_appended)
    }

    /// How the server ended, if this was the last turn.
    fn verdict(&mut self) -> Option<Ended> {
        let latest = match (self.stop, self.is_old_copy) {
            (None, true) => return Some(Ended::OldCopy),
            (None, false) => return None,
            // It was asked to end, and is set aside when it is started again.
            (Some(_), true) => return Some(Ended::Stopped),
            (Some(latest), false) => latest,
        };
        let is_talking = self.clients.take_discarded() || !self.clients.all_flushed();
        let owes_nothing = self.goodbye.is_none() && self.node.may_exit();
        if owes_nothing {
            self.clients.say_goodbye(self.now);
        }
        if owes_nothing || self.goodbye.is_some() && is_talking {
            self.goodbye = Some(self.now.after(limits::GOODBYE_TIMEOUT));
        }
        let is_quiet = |until: Instant| until <= self.now || self.clients.is_empty();
        let is_over = self.goodbye.is_some_and(is_quiet) || latest <= self.now;
        is_over.then_some(Ended::Stopped)
    }

    /// While a turn lasts, nobody else is heard: how long the longest one took is a figure to watch.
    fn note_turn(&mut self, began: Instant) {
        let took = self.clock.now().since(began);
        self.node.telemetry().timings.turn.record(took);
        self.longest_turn_lately = self.longest_turn_lately.max(took);
        if took <= self.longest_turn {
            return;
        }
        self.longest_turn = took;
        if took > limits::LONG_TURN {
            log::info!("longest event loop turn so far: {} ms", took.as_millis());
        }
    }

    fn handle(&mut self, input: Input) {
        self.node.handle(self.now, input, &mut self.effects);
    }
}

impl Steps for Server {
    type Error = LoopError;

    fn read_clock(&mut self) {
        self.now = self.clock.now();
    }

    /// Step 2, peers: each message is the node's as it comes. An end of a connection is news that
    /// cannot wait: the election after a leader's death begins here.
    fn read_peers(&mut self) -> Result<(), LoopError> {
        for peer in self.peers.take_lost() {
            self.handle(Input::PeerDown { peer });
        }
        for slot in self.peers.take_ready() {
            let mut budget = limits::READ_BUDGET_BYTES;
            while budget > 0 {
                let read = self.peers.read(slot, &mut self.scratch, &mut self.news);
                if !self.news.is_empty() {
                    turn::has_read(self);
                }
                // What came before a fault was said all the same.
                self.hear_peer(slot)?;
                match read {
                    Ok(0) => break,
                    Ok(count) => budget = budget.saturating_sub(count),
                    Err(fault) => {
                        self.end_peer(slot, fault);
                        break;
                    }
                }
            }
            self.peers.settle(slot);
        }
        Ok(())
    }

    /// Step 2, clients: their commands are gathered. While the node's window is full they stay in
    /// the sockets, and TCP does the rest.
    fn read_clients(&mut self) {
        self.clients.policy.requires_auth = self.node.requires_auth();
        // A node that has filled up behind a script must still see health checks and SCRIPT KILL.
        let is_rationed = !self.reads_clients();
        if !is_rationed || self.node.is_behind_script() {
            self.clients.read_queries(
                self.now,
                &mut self.scratch,
                &mut self.requests,
                is_rationed,
                |id| self.node.is_authenticated(id),
            );
        }
    }

    /// Step 3: what has become durable, and whether there is room for more.
    fn complete_writes(&mut self) -> Result<(), LoopError> {
        // What ends while this looks is reported anew, and taken in the next turn.
        if std::mem::take(&mut self.storage_ready)
            && let Some(through) = self.storage.complete()?
        {
            self.handle(Input::Persisted { through });
        }
        // A piece of a snapshot that is gone is answered with nothing under way that could complete.
        while let Some(event) = self.storage.next_snapshot_event() {
            self.snapshot_lines.log_event(&event);
            let is_whole = matches!(event, SnapshotEvent::Durable { .. });
            self.handle(driver::input(event));
            if is_whole {
                // Old records and a part of the log were kept for it.
                allocator::give_back();
            }
        }
        Ok(())
    }

    /// Step 4: time, after everything that waited in the sockets was heard, so that our own pause is
    /// never taken for a dead leader.
    fn tick(&mut self) {
        if self.observe_at <= self.now {
            self.observe();
        }
        if self.peers_stamp != self.node.peers_stamp() {
            self.update_peers();
        }
        self.peers.keep_up(self.poll.registry(), self.now);
        self.clients.set_bounds(self.node.client_bounds());
        self.clients.sweep(
            self.now,
            |client| self.node.listens(client),
            |id| self.node.is_authenticated(id),
        );
        driver::align(&mut self.node, &mut self.storage);
        self.clients.set_lineage(self.node.lineage());
        self.note_room();
        if turn::is_due(self.looked_at, |then| self.node.deadline(then)) {
            // The wall clock first: who then stands still takes it for older than it is, which puts
            // deadlines off; the other way round keys would expire early.
            let wall = self.clock.wall();
            self.read_clock();
            self.handle(Input::Tick { wall });
        }
    }

    /// Step 5: all commands of this turn in one piece, then the news of connections that ended
    /// (after their last commands, so that the node never meets a command of a forgotten client).
    /// Behind them the node says what it wants done.
    fn hand_over_requests(&mut self) {
        let Server { clients, node, effects, now, .. } = self;
        clients.take_half_closed().into_iter().for_each(|client| node.client_half_closed(client));
        clients.tell_behind(|client, is_behind| {
            node.handle(*now, Input::Behind { client, is_behind }, effects);
        });
        if !self.requests.is_empty() {
            let batch = std::mem::take(&mut self.requests);
            self.handle(Input::Requests { batch });
        }
        let Server { clients, node, effects, now, .. } = self;
        clients.tell_drained(|client, bytes| {
            node.handle(*now, Input::Drained { client, bytes }, effects);
        });
        clients.forget_gone(|client| node.handle(*now, Input::ClientGone { client }, effects));
        self.handle(Input::EndOfTurn);
    }

    fn check_storage(&mut self) -> Result<(), LoopError> {
        Ok(self.storage.check()?)
    }

    /// Step 7, with the three below it; their order is [`turn::send_out`]'s.
    fn submit(&mut self) -> Result<(), LoopError> {
        Ok(self.storage.submit()?)
    }

    fn flush_peers(&mut self) {
        self.peers.flush(self.poll.registry(), self.now);
    }

    fn flush_clients(&mut self) {
        self.clients.flush(self.now, self.poll.registry());
    }
}
