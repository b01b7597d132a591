//! One iteration of the server's event loop, called a turn.
//!
//! The node (Raft and the key-value store) does no I/O. The loop passes it [`Input`]s, and it
//! responds with [`Effect`]s for the loop to execute. A turn waits in the poll, handles signals and
//! new connections, and then takes five steps:
//!
//! 1. Read from peers, then from clients.
//! 2. Collect completed disk operations.
//! 3. Run the timers that are due.
//! 4. Pass all client commands to the node as one batch, and execute its effects into buffers.
//! 5. Start one write to the write-ahead log (WAL) and flush the sockets.
//!
//! Everything that arrives in a turn thus shares one disk write and one flush per socket. The order
//! of the steps is fixed in [`turn`], which the simulator also uses; this file implements them as
//! [`Steps`]. Sockets and WAL writes never block the loop.
//!
//! Recording a restarted peer does block the loop, because the record must be durable before that
//! peer counts. Such restarts are rare.

use std::io::ErrorKind;
use std::time::Duration;

use mio::Token;
use mio::event::Event;
use raftkv_base::limits;
use raftkv_base::types::{DiskSpace, Instant};
use raftkv_driver as driver;
use raftkv_driver::peers::PeerEvent;
use raftkv_driver::turn;
use raftkv_driver::turn::Steps;
use raftkv_node::{Effect, Facts, HostMetrics, Input, Pause};
use raftkv_proto::hello::{Hello, PeerRefusal, Refusal};
use raftkv_storage::{SnapshotEvent, Storage};
use raftkv_sys::{allocator, pages, process};
use signal_hook::consts::{SIGHUP, SIGUSR1};

use super::listener::Port;
use super::peer::Fault;
use super::{EVENTS, Ended, FIRST_CLIENT, FIRST_PEER, LoopError, SIGNALS, STORAGE, Server};

impl Server {
    /// Runs one turn. Returns why the server ended, if this was the last.
    pub(super) fn turn(&mut self) -> Result<Option<Ended>, LoopError> {
        self.wait()?;
        let began = self.now;
        self.handle(Input::TurnBegan);
        self.handle_signals()?;
        self.advance_drain();
        self.accept();
        turn::poll_inputs(self)?;
        turn::process_inputs(self);
        let has_appended = self.execute_effects()?;
        self.has_appended |= has_appended;
        self.close_drained();
        turn::flush_outputs(self, !has_appended && self.node.raft().is_leader())?;
        if let Some(((traces, decided), exporter)) = self.traces.take().zip(self.exporter.as_ref())
        {
            exporter.export(traces, decided, &self.clock);
        }
        self.log_leadership();
        self.log_disk();
        self.snapshot_lines.log(&self.node.status());
        let is_preparing = pages::prepare_slice(self.node.large_memory().copy_bytes);
        self.handle(Input::CopyMemory { is_ready: !is_preparing });
        self.has_page_work = pages::release_slice() || is_preparing;
        self.record_turn_time(began);
        Ok(self.check_exit())
    }

    /// Blocks until there is an event or a timer is due, and records which sources are ready.
    fn wait(&mut self) -> Result<(), LoopError> {
        let mut due = None;
        loop {
            let (timeout, poll_start) = self.timeout();
            due = due.or(timeout.map(|timeout| self.now.after(timeout)));
            match self.poll.poll(&mut self.events, timeout) {
                // The kernel's work on our disk writes also interrupts the poll; keep waiting.
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                polled => polled.map_err(LoopError::Poll)?,
            }
            // A synced write wakes the poll twice, for the write and for the sync. The first
            // wake-up alone does not start a turn.
            let is_storage = |event: &Event| event.token() == STORAGE;
            let only_storage = !self.events.is_empty() && self.events.iter().all(is_storage);
            if !only_storage || self.lost_files.is_some() || self.storage.has_completion()? {
                self.now = self.clock.now();
                // The poll has reported everything that arrived before it was called, or before now
                // if it timed out. It may have missed later input if the process was paused.
                self.polled_at = if self.events.is_empty() { self.now } else { poll_start };
                break;
            }
        }
        let late = due.map_or(Duration::ZERO, |due| self.now.since(due));
        if late > limits::LONG_TURN {
            self.note_pause(late, false);
        }
        self.mark_ready();
        // The event buffer was full. Poll again, so that a leader's message is not stuck in the
        // queue after ten thousand clients.
        while self.events.iter().count() == EVENTS {
            match self.poll.poll(&mut self.events, Some(Duration::ZERO)) {
                Err(error) if error.kind() == ErrorKind::Interrupted => break,
                polled => polled.map_err(LoopError::Poll)?,
            }
            self.mark_ready();
        }
        Ok(())
    }

    /// Marks the source of each poll event as ready.
    fn mark_ready(&mut self) {
        for event in &self.events {
            match event.token() {
                Token(port) if port < STORAGE.0 => {
                    let mut all = self.listeners.iter_mut();
                    if let Some((_, listener)) = all.find(|(it, _)| *it as usize == port) {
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

    /// The poll timeout and the current time. The timeout is zero while work is left over.
    fn timeout(&self) -> (Option<Duration>, Instant) {
        let now = self.clock.now();
        let allowance = |id, partial, taken| self.node.read_allowance(id, partial, taken);
        let clients_wait = self.clients.has_ready(allowance) && self.reads_clients();
        let has_result = match &self.lost_files {
            Some(lost) => !lost.results.is_empty(),
            None => self.storage.has_snapshot_event(),
        };
        let unfinished = has_result
            || self.peers.has_ready()
            || self.peers.has_lost()
            || self.clients.has_unflushed()
            || self.clients.has_gone()
            || self.clients.has_drained()
            || (self.is_asked_to_stop && self.stop_deadline.is_none())
            || self.has_page_work
            || clients_wait;
        if unfinished {
            return (Some(Duration::ZERO), now);
        }
        let deadlines = [
            self.node.deadline(now),
            self.lost_files.as_ref().map_or(self.storage.deadline(), |_| Instant::NEVER),
            self.peers.deadline(),
            self.clients.deadline(),
            self.listeners.deadline(),
            self.observe_at,
            self.stop_deadline.unwrap_or(Instant::NEVER),
            self.drain_deadline(),
            self.linger_until.unwrap_or(Instant::NEVER),
        ];
        let next = deadlines.into_iter().min().expect("the list is not empty");
        (Some(next.since(now)), now)
    }

    /// To the node, a dead connection is only half closed until its writes are routed.
    fn remove_gone(&mut self) {
        let Server { clients, node, requests, effects, poll, now, .. } = self;
        for &client in clients.keep_gone(|id| node.has_unrouted_write(id)) {
            node.handle(*now, Input::HalfClosed { client }, effects);
        }
        clients.remove_gone(requests, (poll.registry(), *now), |client| {
            node.handle(*now, Input::ClientGone { client }, effects)
        });
    }

    fn report_certificates(&mut self) {
        for (client, name) in self.clients.take_certified() {
            self.handle(Input::Certified { client, name });
        }
    }

    /// Whether to read from clients. Connections being closed at shutdown are always read, because
    /// their input is only discarded.
    fn reads_clients(&self) -> bool {
        self.node.accepts_requests() || self.linger_until.is_some()
    }

    /// Handles reload and shutdown requests.
    ///
    /// The first SIGTERM or SIGINT starts a graceful shutdown, unless a client's SHUTDOWN already
    /// has; a second one ends the process. If `client.drain_ms` is set, a drain period first moves
    /// clients to other nodes. SIGHUP never counts as the second signal: a closing terminal sends
    /// it repeatedly, and a session manager sends it right after SIGTERM.
    fn handle_signals(&mut self) -> Result<(), LoopError> {
        if self.is_asked_to_stop && self.stop_deadline.is_none() {
            log::info!("shutdown requested by a client's SHUTDOWN");
            self.begin_shutdown();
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
        if self.stop_deadline.is_some()
            || self.drain.is_some()
            || hangups.is_empty() && requests.is_empty()
        {
            return Ok(());
        }
        log::info!(
            "shutdown requested by {}",
            signal_hook::low_level::signal_name(stops[0]).unwrap_or("a signal")
        );
        if requests.is_empty() || !self.begin_drain() {
            self.begin_shutdown();
        }
        Ok(())
    }

    /// Starts a graceful shutdown: closes the client listeners and tells the node to stop.
    pub(super) fn begin_shutdown(&mut self) {
        self.drain = None;
        self.stop_deadline = Some(self.now.after(limits::STOP_TIMEOUT));
        self.listeners.client.close();
        for listener in self.listeners.http.iter_mut().chain(&mut self.listeners.unix) {
            listener.close();
        }
        self.handle(Input::Stop);
        let until = self.now.after(limits::SHUTDOWN_LINGER);
        self.clients.await_input(until, |id| self.node.pipelines().contains(&id));
    }

    fn accept(&mut self) {
        let Server { listeners, clients, peers, node, effects, poll, now, .. } = self;
        let registry = poll.registry();
        let settings = node.settings();
        clients.set_bounds((settings.limits.max_clients, settings.client.idle_timeout), *now);
        for (port, listener) in listeners.iter_mut().filter(|(_, it)| it.deadline() <= *now) {
            let most = if port == Port::Peer { usize::MAX } else { clients.admissions(port, *now) };
            listener.accept_at_most(most, *now, |stream, address| {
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

    /// Handles the events just decoded from the peer connection in `slot`.
    fn handle_peer_events(&mut self, slot: usize) -> Result<(), LoopError> {
        let mut events = std::mem::take(&mut self.peer_events);
        for item in events.drain(..) {
            match item {
                _ if self.lost_files.is_some() => {}
                PeerEvent::Hello(_) | PeerEvent::Refused(_)
                    if let Err(error) = self.peers.check_protection(slot) =>
                {
                    self.close_peer(slot, Fault::Io(error));
                    break;
                }
                PeerEvent::Hello(hello) => self.handle_hello(slot, &hello)?,
                PeerEvent::Refused(refused) => {
                    let is_known = self.peers.is_dialled_or_known(slot);
                    if is_known {
                        let peer = self.peers.peer(slot);
                        log::debug!("peer rejected the handshake: {}", refused.text);
                        // The peer has seen a later start of our data directory, so ours is an
                        // outdated copy that may lack votes and entries. Stop using it.
                        if refused.code == Refusal::OldCopy {
                            self.on_storage(Storage::note_old_copy)?;
                            log::error!("{}", refused.text);
                            // The data directory is older than the cluster remembers it.
                            self.is_old_copy = true;
                        }
                        self.handle(Input::HelloRefused { peer, refused: refused.clone() });
                    }
                    let fault = match is_known && refused.code.is_non_member() {
                        true => Fault::NonMember,
                        false => Fault::NotAccepted(refused.text),
                    };
                    self.close_peer(slot, fault);
                }
                PeerEvent::Packet(packet) => match self.peers.established_peer(slot) {
                    Some(peer) if peer == packet.envelope.from => {
                        self.peers.count_received(peer);
                        self.handle(Input::Receive { packet });
                    }
                    Some(_) => self.close_peer(slot, Fault::WrongSender(packet.envelope.from)),
                    // An earlier event closed the connection.
                    None => {}
                },
                PeerEvent::Part => {
                    if let Some(peer) = self.peers.established_peer(slot) {
                        self.handle(Input::ReceivePart { peer });
                    }
                }
            }
        }
        // Reuse the allocation.
        self.peer_events = events;
        Ok(())
    }

    /// Handles a peer's handshake (its "hello"). The connection is established once the node has
    /// accepted the handshake and the peer's identity is on disk.
    fn handle_hello(&mut self, slot: usize, hello: &Hello) -> Result<(), LoopError> {
        // A handshake can replace the meta file.
        if !self.check_files()? {
            return Ok(());
        }
        if !self.peers.is_expected_sender(slot, hello.sender) {
            let text = format!("this connection was not made to server {}", hello.sender);
            self.refuse_peer(slot, &PeerRefusal::new(Refusal::Sender, text));
            return Ok(());
        }
        if let Err(error) = self.check_peer_certificate(slot, hello.sender) {
            self.close_peer(slot, Fault::Io(error));
            return Ok(());
        }
        if self.peers.is_dialled(slot) {
            self.node.note_answer(self.now, hello);
        }
        let verdict = match self.node.judge_hello(self.now, hello) {
            Ok(verdict) => verdict,
            Err(refused) => {
                self.refuse_peer(slot, &refused);
                return Ok(());
            }
        };
        if let Some(refused) =
            driver::persist_handshake(&verdict, &mut self.node, &mut self.storage, self.now)?
        {
            self.refuse_peer(slot, &refused);
            return Ok(());
        }
        if self.is_unverifiable(slot, verdict.peer) {
            self.close_peer(slot, Fault::NonMember);
            return Ok(());
        }
        let answer = self.node.hello_to(verdict.peer);
        if self.peers.gives_way(slot, verdict.peer, verdict.record.is_some()) {
            self.close_peer(slot, Fault::Replaced);
            return Ok(());
        }
        if let Some(peer) = self.peers.establish(slot, verdict.peer, &answer, self.now) {
            self.handle(Input::PeerDown { peer });
        }
        self.handle(Input::PeerUp { peer: verdict.peer, incarnation: verdict.incarnation });
        Ok(())
    }

    fn refuse_peer(&mut self, slot: usize, refused: &PeerRefusal) {
        log::debug!("refused a peer handshake: {}", refused.text);
        self.peers.refuse(slot, refused, self.poll.registry(), self.now);
    }

    fn close_peer(&mut self, slot: usize, fault: Fault) {
        if let Some(peer) = self.peers.close(slot, fault, self.now) {
            self.handle(Input::PeerDown { peer });
        }
    }

    /// Periodic housekeeping: maintains storage and peers, and reports metrics to the node.
    fn observe(&mut self) {
        self.observe_at = self.now.after(limits::OBSERVE_INTERVAL);
        self.observe_wall();
        let data_bytes = self.node.machine().store().used_bytes() as u64;
        if self.lost_files.is_none() {
            self.storage.maintain();
            // Space that the node can free by itself must not be reported as missing.
            self.storage.make_space(data_bytes);
        }
        self.log_bootstrap();
        self.watch_certificates();
        let host = HostMetrics {
            dropped_log_lines: (self.dropped_log_lines)(),
            certificate_expiry: self.clients.tls.as_ref().map(|tls| tls.expiry),
            is_ca_expiry: self.clients.tls.as_ref().is_some_and(|tls| tls.is_ca_expiry),
            disk_needed_bytes: self.storage.needed_bytes(data_bytes),
            disk_free_bytes: self.storage.free_bytes(),
            peak_resident_bytes: process::peak_resident_bytes(),
            system_bytes: process::ram_bytes(),
            unused_heap_bytes: pages::unused_bytes(),
            peers: self.peers.traffic(),
            dropped_spans: self.exporter.as_ref().map_or(0, |exporter| exporter.dropped()),
        };
        self.handle(Input::Measured { host: host.into() });
        pages::end_interval();
        self.trim_memory_when_idle();
        self.update_peers();
        if self.log_space.is_starved() && self.lost_files.is_none() {
            // The result may come from this call or from a later completion.
            self.storage.retry_allocation();
            self.storage_ready = true;
        }
        let (cpu_user_us, cpu_system_us) = process::processor_times_us();
        self.observed_cpu_us = cpu_user_us + cpu_system_us;
        let stats = self.clients.stats();
        let facts = Facts {
            storage_engine: self.storage.engine().0,
            resident_bytes: process::resident_bytes(),
            process_id: std::process::id(),
            client_port: self.listeners.client.address().port(),
            cpu_user_us,
            cpu_system_us,
            connections_accepted: stats.accepted,
            connections_refused: stats.refused,
            client_input_bytes: stats.input_bytes,
            client_output_bytes: stats.output_bytes,
            peer_rejects: self.peers.violations() + stats.violations,
            longest_turn: std::mem::take(&mut self.longest_recent_turn),
        };
        self.handle(Input::Observed { facts });
    }

    pub(super) fn observe_wall(&mut self) {
        let wall = self.clock.wall();
        self.read_clock();
        self.handle(Input::WallClock { wall });
    }

    /// Returns freed memory to the operating system once the log has been idle for an interval.
    fn trim_memory_when_idle(&mut self) {
        if std::mem::take(&mut self.has_appended) {
            self.has_freed = true;
        } else if self.has_freed {
            self.has_freed = allocator::give_back();
        }
    }

    /// Opens and closes peer connections to match the node's current peer list.
    fn update_peers(&mut self) {
        let stamp = self.node.peers_stamp();
        if std::mem::replace(&mut self.peers_stamp, stamp) != stamp {
            self.peers.dial_soon(self.now);
        }
        if self.lost_files.is_some() {
            return;
        }
        if let Some(members) = self.node.unlisted_members() {
            self.member_note.save(members);
        }
        self.peers.update(&self.node.peers(), self.now);
        self.peers.set_join_targets(&self.node.addresses_to_probe());
        let node = &self.node;
        self.peers.forget(|peer| node.knows(peer), self.now);
    }

    /// Logs a change in the WAL's disk space and reports it to the node.
    fn update_disk_space(&mut self) {
        let space = self.storage.log_space();
        if space == self.log_space {
            return;
        }
        let before = std::mem::replace(&mut self.log_space, space);
        match space.state {
            state if state == before.state => {}
            DiskSpace::Ample => log::info!("WAL space: free space is available again"),
            DiskSpace::Scarce => log::warn!("WAL space: the disk is full; using the reserve"),
            DiskSpace::Exhausted => {
                log::warn!("WAL space: the disk is full and the reserve is exhausted")
            }
        }
        self.handle(Input::LogSpace { space });
    }

    /// Step 4, second half: executes all of the node's effects in order. Returns whether any of
    /// them appended to the WAL.
    fn execute_effects(&mut self) -> Result<bool, LoopError> {
        self.clients.ledger().follow(&self.node);
        let mut has_appended = false;
        let mut must_reload = false;
        let mut effects = std::mem::take(&mut self.effects);
        for effect in effects.drain(..) {
            match effect {
                Effect::Persist { seq, write } => {
                    has_appended = true;
                    self.storage.append(seq, &write);
                }
                Effect::Send { packet } => self.peers.send(&packet, self.now),
                Effect::Reply { client, protocol, reply } => {
                    self.clients.reply(client, protocol, reply, self.now);
                    self.clients.enforce_budget(self.now);
                }
                Effect::Push { client, bytes } => self.clients.push(client, &bytes, self.now),
                Effect::Close { client } => self.clients.close(client, self.now),
                Effect::Log { level, line } => log::log!(level, "{line}"),
                Effect::Export { traces } => self.traces = Some((traces, self.clock.now())),
                Effect::SaveCopiedAt { index } => {
                    self.copy_file.iter().for_each(|file| file.update(index))
                }
                Effect::SavePanics { panics } => {
                    if let Some(Err(error)) = self.panic_file.as_ref().map(|it| it.save(*panics)) {
                        log::warn!("cannot update panics.json in the data directory: {error}");
                    }
                }
                Effect::Reload => must_reload = true,
                Effect::Stop => self.is_asked_to_stop = true,
                effect => match &mut self.lost_files {
                    Some(lost) => lost.execute(effect),
                    None => self.on_storage(|storage| driver::execute_effect(effect, storage))?,
                },
            }
        }
        // The vector is reused, and the loss of the files may have caused effects.
        effects.append(&mut self.effects);
        self.effects = effects;
        if must_reload {
            self.reload();
            has_appended |= self.execute_effects()?;
        }
        Ok(has_appended)
    }

    /// Advances a shutdown, and returns why the server ended if this was the last turn.
    ///
    /// Once the node has answered every request, client connections are closed. The loop then
    /// lingers until the clients have closed too or gone quiet, but not past the shutdown deadline.
    fn check_exit(&mut self) -> Option<Ended> {
        let deadline = match (self.stop_deadline, self.is_old_copy) {
            (None, true) => return Some(Ended::OldCopy),
            (None, false) => return None,
            // A shutdown was requested anyway. The next start quarantines the directory.
            (Some(_), true) => return Some(Ended::Stopped),
            (Some(deadline), false) => deadline,
        };
        let clients_active = self.clients.take_discarded() || !self.clients.all_flushed();
        let all_answered = self.linger_until.is_none() && self.node.may_exit();
        if all_answered {
            self.clients.close_all(self.now);
        }
        if all_answered || self.linger_until.is_some() && clients_active {
            self.linger_until = Some(self.now.after(limits::SHUTDOWN_LINGER));
        }
        let is_quiet = |until: Instant| until <= self.now || self.clients.is_empty();
        let is_over = self.linger_until.is_some_and(is_quiet) || deadline <= self.now;
        is_over.then_some(Ended::Stopped)
    }

    /// Records the turn's duration. No input is handled during a turn, so long ones add latency.
    fn record_turn_time(&mut self, began: Instant) {
        self.read_clock();
        let took = self.now.since(began);
        if took > limits::LONG_TURN {
            // This is all CPU time since the last observation, so it bounds that of the turn.
            let (user_us, system_us) = process::processor_times_us();
            let used_us = (user_us + system_us).saturating_sub(self.observed_cpu_us);
            self.note_pause(took, Duration::from_micros(used_us) > took / 2);
        }
        self.handle(Input::TurnTook { time: took });
        self.longest_recent_turn = self.longest_recent_turn.max(took);
        if took <= self.longest_turn {
            return;
        }
        self.longest_turn = took;
        if took > limits::LONG_TURN {
            log::info!("longest event loop turn so far: {} ms", took.as_millis());
        }
    }

    /// Reports a time without input that has just ended, if it could cause an election.
    fn note_pause(&mut self, length: Duration, was_working: bool) {
        if length >= self.node.settings().raft.election_timeout.0 + self.node.raft().patience() {
            let pause = Pause { end: self.now, length, was_working };
            self.handle(Input::Paused { pause, wall: self.clock.wall() });
        }
    }

    pub(super) fn handle(&mut self, input: Input) {
        self.node.handle(self.now, input, &mut self.effects);
    }
}

impl Steps for Server {
    type Error = LoopError;

    fn read_clock(&mut self) {
        self.now = self.clock.now();
    }

    /// Step 1, peers: passes each message to the node as it is read. A closed connection is
    /// reported at once, because it triggers the election after a leader's crash.
    fn read_peers(&mut self) -> Result<(), LoopError> {
        for peer in self.peers.take_lost() {
            self.handle(Input::PeerDown { peer });
        }
        for slot in self.peers.take_ready() {
            let mut budget = limits::READ_BUDGET_BYTES;
            while budget > 0 {
                let read = self.peers.read(slot, &mut self.scratch, &mut self.peer_events);
                if !self.peer_events.is_empty() {
                    turn::after_peer_read(self);
                }
                // Events decoded before a fault are still handled.
                self.handle_peer_events(slot)?;
                match read {
                    Ok(0) => break,
                    Ok(count) => budget = budget.saturating_sub(count),
                    Err(fault) => {
                        self.close_peer(slot, fault);
                        break;
                    }
                }
            }
            self.peers.settle(slot);
        }
        Ok(())
    }

    /// Step 1, clients: collects their commands into a batch. While the node has too many pending,
    /// commands stay in the sockets and TCP applies backpressure.
    fn read_clients(&mut self) {
        self.clients.ledger().follow(&self.node);
        let admits = self.stop_deadline.is_none();
        for (client, info) in self.clients.read_channels(self.now, &mut self.scratch, admits) {
            self.handle(Input::ClientArrived { client, info });
        }
        self.report_certificates();
        self.clients.set_term(self.node.raft().current_term());
        let tls = &self.node.settings().tls;
        self.clients.policy.requires_auth =
            self.node.requires_auth() || tls.requires_certificate(tls.http);
        // A node whose requests wait for a script must still see health checks and SCRIPT KILL.
        let is_rationed = !self.reads_clients();
        if !is_rationed || self.node.is_blocked_by_script() {
            let throttled = self.clients.read_queries(
                self.now,
                &mut self.scratch,
                &mut self.requests,
                is_rationed,
                |id| self.node.is_authenticated(id),
                |id, partial, taken| self.node.read_allowance(id, partial, taken),
            );
            self.report_certificates();
            throttled.into_iter().for_each(|client| self.handle(Input::Throttled { client }));
        }
        let bytes = self.clients.ledger().large.largest_command_bytes();
        self.handle(Input::LargeCommand { bytes });
    }

    /// Step 2: reports durable WAL writes and snapshot I/O to the node.
    fn complete_writes(&mut self) -> Result<(), LoopError> {
        if self.check_files_at <= self.now {
            self.check_files_at = self.now.after(limits::OBSERVE_INTERVAL / 2);
            self.check_files()?;
        }
        // An operation that completes after this check wakes the next poll.
        if std::mem::take(&mut self.storage_ready)
            && let Some(through) = self.on_storage(Storage::complete)?
        {
            self.handle(Input::Persisted { through });
        }
        if let Some(lost) = &mut self.lost_files {
            std::mem::take(&mut lost.results).into_iter().for_each(|input| self.handle(input));
            return Ok(());
        }
        // Check even without a wake-up: a read of a deleted snapshot fails without any I/O.
        while let Some(event) = self.storage.next_snapshot_event() {
            self.snapshot_lines.log_event(&event);
            let is_complete = matches!(event, SnapshotEvent::Durable { .. });
            self.handle(driver::input(event));
            if is_complete {
                // The old records and log entries that were kept for the snapshot are now free.
                allocator::give_back();
            }
        }
        Ok(())
    }

    /// Step 3: runs timers. This follows the reads, so that a pause of this process is never
    /// mistaken for a dead leader.
    fn tick(&mut self) {
        if self.observe_at <= self.now {
            self.observe();
        }
        if self.peers_stamp != self.node.peers_stamp() {
            self.update_peers();
        }
        self.peers.maintain(self.poll.registry(), self.now);
        self.clients.sweep(
            self.now,
            |client| self.node.listens(client),
            |id| self.node.is_authenticated(id),
            |id| self.node.holds_up_others(id),
        );
        // Exchange shared state with storage, and start any log reads that the node needs.
        if self.lost_files.is_none() {
            driver::align(&mut self.node, &mut self.storage, self.now);
        }
        self.clients.set_lineage(self.node.lineage());
        self.update_disk_space();
        if turn::is_due(self.polled_at, |then| self.node.deadline(then)) {
            // Read the wall clock first. A pause between the two readings then delays expiry; in
            // the opposite order keys would expire early.
            let wall = self.clock.wall();
            self.read_clock();
            self.handle(Input::Tick { wall });
        }
    }

    /// Step 4, first half: passes the turn's commands to the node as one batch. A closed connection
    /// is reported after its commands, so that the node never sees one from a client it has removed.
    /// `EndOfTurn` then makes the node emit its remaining effects.
    fn hand_over_requests(&mut self) {
        let Server { clients, node, effects, now, .. } = self;
        let mut handle = |input| node.handle(*now, input, effects);
        clients
            .take_half_closed()
            .into_iter()
            .for_each(|client| handle(Input::HalfClosed { client }));
        clients.report_traffic(|client, traffic| handle(Input::Traffic { client, traffic }));
        clients.report_shortages(|limit, client| handle(Input::Shortage { client, limit }));
        clients.report_behind(|client, is_behind| handle(Input::Behind { client, is_behind }));
        // A library's resend can arrive in the same turn as the reset of its old connection.
        self.remove_gone();
        if !self.requests.is_empty() {
            let batch = std::mem::take(&mut self.requests);
            self.handle(Input::Requests { batch });
        }
        let Server { clients, node, effects, now, .. } = self;
        clients.report_drained(|client, bytes| {
            node.handle(*now, Input::Drained { client, bytes }, effects)
        });
        self.remove_gone();
        self.handle(Input::EndOfTurn);
    }

    fn check_storage(&mut self) -> Result<(), LoopError> {
        self.on_storage(Storage::check)
    }

    /// Step 5, with the two flushes below. [`turn::flush_outputs`] decides their order.
    fn submit(&mut self) -> Result<(), LoopError> {
        self.on_storage(Storage::submit)
    }

    fn flush_peers(&mut self) {
        self.peers.flush(self.poll.registry(), self.now);
    }

    fn flush_clients(&mut self) {
        self.clients.flush(self.now, self.poll.registry());
    }
}
