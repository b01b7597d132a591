//! The event loop of `raftkvd proxy`: one thread that owns all sockets, and one [`Proxy`].
//!
//! This module only does I/O. A socket's ID is its poll token. The effects of each read are
//! executed and flushed before the next read, so that the proxy knows how much memory is in use
//! when it decides whether to read more. Only the connections that clients share are written once
//! per turn, after all reads.

mod http;
mod listeners;
mod socket;

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use http::Http;
pub use listeners::Address;
use listeners::Listeners;
use mio::{Events, Poll, Token};
use raftkv_base::limits;
use raftkv_base::types::Instant;
use raftkv_proxy::{Effect, Proxy, Settings, SocketId};
use raftkv_sys::clock::Clock;
use raftkv_sys::process;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM, SIGUSR1};
use signal_hook_mio::v1_0::Signals;
use socket::Socket;

use super::names::Names;

/// Tokens below [`SocketId::FIRST`]: the signals, the HTTP listener and its clients, and from
/// [`LISTENERS`] on the listeners for clients.
const SIGNALS: Token = Token(0);
const HTTP: usize = 1;
const LISTENERS: usize = HTTP + 1 + limits::PROXY_HTTP_CLIENTS;

/// The proxy's own login and its TLS configuration, which are read from files.
pub type Secrets = (Option<[Vec<u8>; 2]>, Option<Arc<rustls::ClientConfig>>);

/// What the loop needs besides the proxy's [`Settings`].
pub struct Options {
    /// Where clients connect.
    pub listen: Vec<Address>,
    /// The address of the health check and the metrics.
    pub http: Option<String>,
    /// How to connect to the nodes, if they use TLS.
    pub tls: Option<Arc<rustls::ClientConfig>>,
    /// Clients on other hosts are served only if they log in with a password.
    pub is_protected: bool,
    /// Further clients are served only if they are probes or operators.
    pub max_clients: usize,
    /// The listening sockets that the service manager has kept, by name.
    pub inherited: Vec<(String, OwnedFd)>,
    /// The password file and the TLS files.
    pub files: Vec<PathBuf>,
    /// Reads the files again, after a change to one of them, SIGUSR1 or SIGHUP.
    pub reload: Box<dyn Fn() -> Result<Secrets, String>>,
}

impl Options {
    fn modification_times(&self) -> Vec<Option<SystemTime>> {
        self.files.iter().map(|file| file.metadata().ok()?.modified().ok()).collect()
    }
}

/// A running proxy.
pub struct ProxyServer {
    proxy: Proxy,
    options: Options,
    poll: Poll,
    clock: Clock,
    signals: Signals,
    listeners: Listeners,
    http: Option<Http>,
    names: Names,
    sockets: HashMap<SocketId, Socket>,
    /// The sockets that may have input.
    readable: VecDeque<SocketId>,
    /// The sockets with output to write.
    unflushed: Vec<SocketId>,
    /// Clients that the proxy has closed, and when each is dropped.
    lingering: BTreeSet<(Instant, SocketId)>,
    effects: Vec<Effect>,
    /// When the files in use were modified, and when they are next looked at.
    file_times: Vec<Option<SystemTime>>,
    files_due_at: Instant,
    /// When a stop ends, even if commands are still unanswered.
    stop_at: Instant,
    timeout: Duration,
}

impl ProxyServer {
    /// Binds the listeners.
    pub fn open(settings: Settings, mut options: Options) -> io::Result<ProxyServer> {
        let (poll, clock, mut names) = (Poll::new()?, Clock::start(), Names::default());
        let mut signals = Signals::new([SIGTERM, SIGINT, SIGUSR1, SIGHUP])?;
        poll.registry().register(&mut signals, SIGNALS, mio::Interest::READABLE)?;
        let inherited = std::mem::take(&mut options.inherited);
        let listeners = Listeners::bind(&options.listen, inherited, poll.registry(), LISTENERS)?;
        let http = options.http.as_ref().map(|address| Http::bind(address, poll.registry(), HTTP));
        // A name that is still being looked up would be logged as a failed node.
        let patience = clock.now().after(settings.node_timeout);
        while settings.nodes.iter().filter(|it| names.address(it, clock.now()).is_none()).count()
            > 0
            && clock.now() < patience
        {
            std::thread::sleep(Duration::from_millis(1));
        }
        let timeout = settings.timeout;
        let mut proxy =
            Proxy::new(settings).with_limit(options.max_clients, process::open_files_limit());
        if options.is_protected && !listeners.are_local() {
            proxy.expect_remote_clients();
        }
        Ok(ProxyServer {
            timeout,
            proxy,
            file_times: options.modification_times(),
            files_due_at: Instant::ZERO,
            options,
            poll,
            clock,
            signals,
            listeners,
            http: http.transpose()?,
            names,
            sockets: HashMap::new(),
            readable: VecDeque::new(),
            unflushed: Vec::new(),
            lingering: BTreeSet::new(),
            effects: Vec::new(),
            stop_at: Instant::NEVER,
        })
    }

    /// The bound addresses, for the log.
    pub fn addresses(&self) -> String {
        let http = self.http.as_ref().map(|http| format!(", HTTP on {}", http.address()));
        format!("clients on {}{}", self.listeners.describe(), http.unwrap_or_default())
    }

    /// Serves clients until SIGTERM or SIGINT, and then until their commands are answered.
    pub fn run(mut self) -> io::Result<()> {
        let (mut events, mut buffer) =
            (Events::with_capacity(1024), vec![0; limits::READ_SCRATCH_BYTES]);
        loop {
            let now = self.clock.now();
            let has_input = self.readable.iter().any(|id| self.proxy.wants_input(*id));
            let timeout = if has_input { Duration::ZERO } else { self.deadline().since(now) };
            match self.poll.poll(&mut events, Some(timeout)) {
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                polled => polled?,
            }
            let polled_at = self.clock.now();
            events.iter().for_each(|event| self.note(event, polled_at));
            self.execute(polled_at);
            self.accept(polled_at);
            for _ in 0..self.readable.len() {
                let id = self.readable.pop_front().expect("it was counted");
                self.read(id, &mut buffer);
            }
            // With a full list of events, a node's answer may not have been seen yet.
            if events.iter().count() < events.capacity() {
                self.proxy.tick(polled_at, self.clock.now());
            }
            self.drop_lingering(polled_at);
            self.watch_files(polled_at);
            self.execute(polled_at);
            while self.proxy.flush_links() {
                self.execute(polled_at);
            }
            if self.stop_at != Instant::NEVER && self.has_stopped(polled_at) {
                return Ok(());
            }
        }
    }

    /// Whether a stop is complete, or must end now.
    fn has_stopped(&self, now: Instant) -> bool {
        let unread = self.lingering.iter().filter(|(_, id)| self.sockets[id].backlog() > 0);
        let left = self.proxy.clients() + unread.count();
        if left > 0 && now >= self.stop_at {
            log::warn!("closing {left} connections by force; their last replies may be lost");
        }
        left == 0 || now >= self.stop_at
    }

    fn handle_signals(&mut self, now: Instant) {
        for signal in self.signals.pending().collect::<Vec<_>>() {
            match signal {
                SIGUSR1 | SIGHUP => self.reload(),
                // A second signal does not wait.
                _ if self.stop_at != Instant::NEVER => {
                    self.proxy.stop(now, Duration::ZERO);
                    self.stop_at = now;
                }
                _ => {
                    self.accept(now);
                    self.listeners.close(self.poll.registry());
                    self.http.iter_mut().for_each(Http::close);
                    log::info!("stopping once the clients' commands have been answered");
                    self.proxy.stop(now, self.timeout);
                    self.stop_at = now.after(self.timeout + limits::PROXY_STOP_GRACE);
                }
            }
        }
    }

    /// Picks up renewed files. The probes wake the loop often enough for this.
    fn watch_files(&mut self, now: Instant) {
        if now >= self.files_due_at {
            self.files_due_at = now.after(limits::OBSERVE_INTERVAL);
            if self.file_times != self.options.modification_times() {
                self.reload();
            }
        }
    }

    fn reload(&mut self) {
        self.file_times = self.options.modification_times();
        match (self.options.reload)() {
            Ok((login, tls)) => {
                self.options.tls = tls;
                self.proxy.reload(login);
                log::info!("reloaded the certificates and the password file");
            }
            Err(error) => log::error!("cannot reload, so the old files stay in use: {error}"),
        }
    }

    fn deadline(&self) -> Instant {
        let lingering = self.lingering.first().map_or(Instant::NEVER, |(time, _)| *time);
        let http = self.http.as_ref().map_or(Instant::NEVER, Http::deadline);
        [self.proxy.deadline(), self.listeners.deadline(), http, lingering]
            .into_iter()
            .fold(self.stop_at, Instant::min)
    }

    fn note(&mut self, event: &mio::event::Event, now: Instant) {
        match event.token().0 {
            0 => self.handle_signals(now),
            token @ HTTP..LISTENERS => {
                self.http.iter_mut().for_each(|http| http.on_event(token, &self.proxy))
            }
            token if (token as u64) < SocketId::FIRST => self.listeners.on_event(token - LISTENERS),
            token => {
                let id = SocketId(token as u64);
                let Some(socket) = self.sockets.get_mut(&id) else { return };
                let is_leaving = event.is_read_closed() && id.is_client();
                match socket.note(event) {
                    // Its last commands must be known before their resend is read.
                    true if is_leaving => self.readable.push_front(id),
                    true => self.readable.push_back(id),
                    false => {}
                }
                if socket.wants_flush() {
                    self.unflushed.push(id);
                }
                if is_leaving {
                    self.proxy.closing(now, id);
                }
            }
        }
    }

    fn accept(&mut self, now: Instant) {
        if let Some(http) = &mut self.http {
            http.accept(self.poll.registry(), now);
        }
        self.listeners.accept(self.proxy.admissions(), now, |mut socket, is_local| {
            let id = self.proxy.accept(now);
            if !is_local {
                self.proxy.set_remote(id);
            }
            match socket.register(self.poll.registry(), id) {
                Ok(()) => _ = self.sockets.insert(id, socket),
                Err(error) => self.proxy.reject(now, id, &format!("cannot poll it: {error}")),
            }
        });
    }

    /// Reads from one socket. If it may have more, it goes to the end of the list.
    fn read(&mut self, id: SocketId, buffer: &mut [u8]) {
        for _ in 0..limits::PROXY_READS {
            let Some(socket) = self.sockets.get_mut(&id) else { return };
            if !self.proxy.wants_input(id) {
                break;
            }
            let (now, result) = (self.clock.now(), socket.read(buffer));
            let has_more = socket.is_readable;
            // TLS may have a handshake message to answer.
            if socket.wants_flush() {
                self.unflushed.push(id);
            }
            match result {
                Ok(0) | Err(_) if socket.linger_until.is_some() => self.unflushed.push(id),
                Ok(_) if socket.linger_until.is_some() => {}
                Ok(0) => self.proxy.ended(now, id),
                Ok(count) => {
                    if let Some((name, address)) = socket.dialling.take() {
                        self.names.reached(&name, address);
                    }
                    self.proxy.receive(now, id, &buffer[..count]);
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(error) => self.fail(id, &error, now),
            }
            self.execute(now);
            if !has_more {
                return;
            }
        }
        self.readable.push_back(id);
    }

    fn fail(&mut self, id: SocketId, error: &io::Error, now: Instant) {
        use ErrorKind::{BrokenPipe, ConnectionReset, NotConnected, UnexpectedEof};
        let has_left =
            matches!(error.kind(), BrokenPipe | ConnectionReset | NotConnected | UnexpectedEof);
        let was_closed = self.sockets.get(&id).is_some_and(|socket| socket.linger_until.is_some());
        self.remove(id);
        match id.is_client() && !has_left && !was_closed {
            true => self.proxy.reject(now, id, &format!("its socket failed: {error}")),
            false => self.proxy.lost(now, id, &error.to_string()),
        }
    }

    fn remove(&mut self, id: SocketId) {
        let Some(socket) = self.sockets.remove(&id) else { return };
        socket.linger_until.inspect(|until| _ = self.lingering.remove(&(*until, id)));
        socket.dialling.inspect(|(name, _)| self.names.dial_failed(name));
    }

    /// Executes effects and writes output, until neither causes more of the other.
    fn execute(&mut self, now: Instant) {
        loop {
            let mut effects = std::mem::take(&mut self.effects);
            self.proxy.take_effects(&mut effects);
            if effects.is_empty() && self.unflushed.is_empty() {
                self.effects = effects;
                return;
            }
            effects.drain(..).for_each(|effect| self.execute_one(effect, now));
            self.effects = effects;
            while let Some(id) = self.unflushed.pop() {
                self.flush(id, now);
            }
        }
    }

    fn execute_one(&mut self, effect: Effect, now: Instant) {
        match effect {
            Effect::Connect(id, name) => {
                let address = self
                    .names
                    .address(&name, now)
                    .ok_or_else(|| io::Error::other("its name has no address"));
                let socket = address
                    .and_then(|address| Socket::dial(name, address, self.options.tls.as_ref()));
                match socket.and_then(|mut it| it.register(self.poll.registry(), id).map(|()| it)) {
                    Ok(socket) => _ = self.sockets.insert(id, socket),
                    Err(error) => self.fail(id, &error, now),
                }
            }
            Effect::Send(id, bytes) => self.change(id, |socket| socket.append(bytes)),
            Effect::CloseWrite(id) => self.change(id, Socket::close_write),
            Effect::Close(id) if id.is_client() => {
                self.change(id, Socket::close_write);
                self.linger(id, now);
            }
            Effect::Close(id) => {
                let _best_effort = self.sockets.get_mut(&id).map(Socket::flush);
                self.remove(id);
            }
            Effect::Reset(id) => {
                self.sockets.get(&id).inspect(|socket| socket.discard_on_close());
                self.remove(id);
            }
            Effect::Log(level, text) => log::log!(level, "{text}"),
        }
    }

    fn change(&mut self, id: SocketId, change: impl FnOnce(&mut Socket)) {
        if let Some(socket) = self.sockets.get_mut(&id) {
            change(socket);
            self.unflushed.push(id);
        }
    }

    fn flush(&mut self, id: SocketId, now: Instant) {
        let Some(socket) = self.sockets.get_mut(&id) else { return };
        let before = socket.reported_backlog;
        match socket.flush() {
            Ok(()) => {}
            // The client has gone, but its last commands may be unread.
            Err(_) if id.is_client() && socket.is_readable && socket.linger_until.is_none() => {
                socket.discard_output()
            }
            Err(error) => return self.fail(id, &error, now),
        }
        socket.reported_backlog = socket.backlog();
        match (socket.linger_until, socket.backlog()) {
            (Some(_), 0) if socket.is_ended => self.remove(id),
            (_, backlog) if backlog == before => {}
            (Some(_), _) => self.linger(id, now),
            (None, backlog) => self.proxy.set_backlog(now, id, backlog),
        }
    }

    /// Keeps a closed client's socket until it has read its output and closed its own side. Closing
    /// a socket with unread input would reset it, and the client could lose its last replies.
    fn linger(&mut self, id: SocketId, now: Instant) {
        let Some(socket) = self.sockets.get_mut(&id) else { return };
        let until = now.after(limits::PROXY_LINGER);
        socket
            .linger_until
            .replace(until)
            .inspect(|before| _ = self.lingering.remove(&(*before, id)));
        self.lingering.insert((until, id));
    }

    fn drop_lingering(&mut self, now: Instant) {
        while let Some((_, id)) = self.lingering.first().filter(|(until, _)| *until <= now) {
            self.remove(*id);
        }
        // Sockets that a client never closes must not take the descriptors of new connections.
        let spare = self.options.max_clients.saturating_sub(self.proxy.clients());
        let excess = self.lingering.len().saturating_sub(spare + limits::PROXY_LINGERING_CLIENTS);
        let flushed = self.lingering.iter().filter(|(_, id)| self.sockets[id].backlog() == 0);
        for (_, id) in flushed.take(excess).copied().collect::<Vec<_>>() {
            self.remove(id);
        }
    }
}
