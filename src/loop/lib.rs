//! The event loops of `raftkvd` and of `raftkvd proxy`. This is the crate `raftkv-server`.
//!
//! A node's loop is one thread that owns all sockets, timers and files, and one [`Node`]. It only
//! does I/O. The node interprets all messages and commands, and `raftkv-driver` has the protocols and
//! the order of a turn, so the simulator has no logic to duplicate.
//!
//! 1. [`Server::open`] recovers the data directory and prepares the loop.
//! 2. [`Server::panic_file`] gives the caller's panic hook a place to record what was running.
//! 3. [`Server::run`] repeats the turn in `turn.rs`, and returns why it has [`Ended`]. A storage
//!    fault ends it at once with a [`LoopError`], and nothing is acknowledged after that.
//!
//! ```text
//! poll --> read peers and clients, collect disk completions --> Node::handle
//!  ^                                                                 | effects
//!  +------ flush peers, start one WAL write, flush clients <---------+
//! ```
//!
//! [`proxy`] is the same kind of loop around the decisions of `raftkv-proxy`: open a
//! [`proxy::ProxyServer`], and run it. [`tls`] has the non-blocking TLS transport, and loads a node's
//! certificates and passwords. The command line is not here, but in `src/daemon` of the root package.
#![warn(unreachable_pub)]

mod backlog;
mod client;
mod clients;
mod copy_file;
mod drain;
mod handshakes;
mod lease_file;
mod listener;
mod lost_files;
mod member_note;
mod names;
mod otlp;
mod panic_file;
mod peer;
mod peers;
pub mod proxy;
mod reload;
mod security;
mod shared_connections;
mod snapshots;
mod stream;
pub mod tls;
mod turn;
mod unix_socket;

use std::io;
use std::os::fd::AsRawFd;
use std::sync::LazyLock;
use std::time::Duration;

use mio::event::Source;
use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token};
use raftkv_base::limits;
use raftkv_base::types::{DiskSpace, Instant, LogSpace, ServerId, Term};
use raftkv_config::Settings;
use raftkv_driver::peers::PeerEvent;
use raftkv_kv::script::Timer;
use raftkv_node::{Effect, Environment, Node, PeersStamp, Requests, Role, Trace};
use raftkv_proto::hello;
use raftkv_storage as storage;
use raftkv_storage::{Storage, StorageError};
use raftkv_sys::clock::Clock;
use raftkv_sys::process::ignores_hangup;
use rand::TryRng as _;
use rand::rngs::SysRng;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM, SIGUSR1};
use signal_hook_mio::v1_0::Signals;

use self::clients::Clients;
use self::copy_file::CopyFile;
use self::listener::Listeners;
pub use self::panic_file::PanicFile;
use self::peers::Peers;
use self::snapshots::SnapshotLines;

const STORAGE: Token = Token(4);
const SIGNALS: Token = Token(5);
/// The first token of the bounded range for peer connections.
const FIRST_PEER: usize = 16;
/// Client connections use all tokens from here on.
const FIRST_CLIENT: usize = FIRST_PEER + limits::PEER_CONNECTIONS + limits::MEMBERS;

/// The most readiness events that one poll returns.
const EVENTS: usize = 1024;

/// An error that ends the loop.
#[derive(Debug, thiserror::Error)]
pub enum LoopError {
    /// An address of the configuration cannot be listened on.
    #[error("cannot listen on {address}: {error}")]
    Bind {
        /// The address as configured.
        address: String,
        /// The operating system's error.
        #[source]
        error: io::Error,
    },
    /// Polling, or setting up the poll, failed.
    #[error("the poll loop failed: {0}")]
    Poll(#[source] io::Error),
    /// A write, a sync or the directory failed; nothing was acknowledged after it.
    #[error("{0}")]
    Storage(#[from] StorageError),
    /// The configuration is not safe for the data directory's cluster.
    #[error("{0}")]
    Configuration(String),
    /// A second signal arrived during a graceful shutdown.
    #[error("shutdown interrupted by a second signal")]
    Interrupted,
}

/// Why the loop ended without an error.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ended {
    /// A shutdown was requested.
    Stopped,
    /// A peer reported that the data directory is an outdated copy. The directory is marked, so
    /// that the next open quarantines it and the node can be admitted again.
    OldCopy,
}

/// A node with its sockets, storage and timers.
pub struct Server {
    clients: Clients,
    peers: Peers,
    listeners: Listeners,
    node: Node,
    storage: Storage,
    /// Once this is set, `storage` is not used any more.
    lost_files: Option<lost_files::LostFiles>,
    clock: Clock,
    poll: Poll,
    events: Events,
    signals: Signals,
    /// The read buffer for all sockets.
    scratch: Vec<u8>,
    /// The events decoded from one read of a peer connection.
    peer_events: Vec<PeerEvent>,
    /// This turn's commands.
    requests: Requests,
    /// The effects that the node has requested, in order.
    effects: Vec<Effect>,
    snapshot_lines: SnapshotLines,
    /// The latest clock reading in this turn.
    now: Instant,
    /// This turn's poll reported all input that had arrived by this time.
    polled_at: Instant,
    /// Whether storage may have completions.
    storage_ready: bool,
    /// Whether a signal may be pending.
    signals_ready: bool,
    /// The log's disk space, as last reported to the node.
    log_space: LogSpace,
    observe_at: Instant,
    /// The process's CPU time at the last `observe`.
    observed_cpu_us: u64,
    check_files_at: Instant,
    longest_turn: Duration,
    /// The longest turn since the last report to the node.
    longest_recent_turn: Duration,
    /// Whether the log was written since the last `observe`.
    has_appended: bool,
    /// Whether there may be freed memory to return to the operating system.
    has_freed: bool,
    /// Whether the allocator has more pages to release or to prepare.
    has_page_work: bool,
    dropped_log_lines: fn() -> u64,
    /// The version of the node's peer list that `peers` reflects.
    peers_stamp: PeersStamp,
    /// Set between a signal and the stop, if `client.drain_ms` asks for that.
    drain: Option<drain::Drain>,
    /// The deadline of a shutdown in progress.
    stop_deadline: Option<Instant>,
    /// In the last phase of a shutdown, when all requests are answered: how long to wait for
    /// clients to close. Client activity extends it.
    linger_until: Option<Instant>,
    /// Whether SIGTERM or SIGINT has arrived. A second one ends the process at once.
    is_signalled: bool,
    /// Whether a peer has seen a later start of this data directory.
    is_old_copy: bool,
    /// The leadership state that was last logged.
    leadership: Leadership,
    /// Whether a disk stall was logged and has not cleared.
    disk_is_stalled: bool,
    stops_on_hangup: bool,
    loader: reload::Loader,
    /// This turn's traces, and when their requests were decided.
    traces: Option<(Vec<Trace>, Instant)>,
    /// Whether a client has sent `SHUTDOWN`.
    is_asked_to_stop: bool,
    exporter: Option<otlp::Exporter>,
    certificates_stamp: security::Stamp,
    /// That of the files whose refusal has been logged.
    refused_stamp: Option<security::Stamp>,
    bootstrap_problem: Option<String>,
    member_note: member_note::MemberNote,
    panic_file: Option<PanicFile>,
    copy_file: Option<CopyFile>,
}

/// The leadership state that appears in the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Leadership {
    role: Role,
    leader: Option<ServerId>,
    term: Term,
}

impl Leadership {
    fn of(node: &Node) -> Leadership {
        let status = node.status();
        Leadership { role: status.role, leader: status.leader, term: status.current_term }
    }

    /// Whether the change from `other` is worth logging. Failed campaigns are not.
    fn differs(self, other: Leadership) -> bool {
        let settled =
            |role| matches!(role, Role::Leader | Role::Recovering | Role::Removed | Role::Learner);
        self.leader != other.leader
            || (self.role != other.role && (settled(self.role) || settled(other.role)))
    }
}

impl Server {
    /// Recovers the data directory and prepares the loop. Only the end of the log stays in memory.
    /// `dropped_log_lines` is the source of `log_lines_dropped` in INFO.
    pub fn open(
        (config, config_file): (&Settings, Option<&std::path::Path>),
        options: &storage::Options,
        seed: u64,
        loader: reload::Loader,
        dropped_log_lines: fn() -> u64,
    ) -> Result<Server, LoopError> {
        static START: LazyLock<std::time::Instant> = LazyLock::new(std::time::Instant::now);
        // Bind first: a port in use must not cost a recovery or create a data directory.
        let listeners = Listeners::bind(config)?.with_http(config)?;
        let (mut storage, recovered) = Storage::open_streaming(None, options)?;
        // The socket may be in the data directory, which exists only now.
        let mut listeners = listeners.with_unix_socket(config)?;
        lease_file::keep_promise(&options.dir, config).map_err(StorageError::from)?;
        let clock = Clock::start();
        let panic_file = PanicFile::new(&options.dir, recovered.identity.incarnation);
        let newest = recovered.snapshot.as_ref().map(|(header, _)| header.id.index);
        let (copy_file, copied_at) = CopyFile::open(&options.dir, newest.unwrap_or_default());
        let member_note = member_note::MemberNote::new(config, config_file);
        let environment = Environment {
            seed,
            former_members: member_note.load(),
            prefix: Some(storage.take_prefix()),
            panics: panic_file.load(),
            copied_at,
            script_timer: Timer::Clock(|| START.elapsed()),
            machine: raftkv_sys::process::shared_memory_id().unwrap_or(0),
            entropy: Some(|bytes| SysRng.try_fill_bytes(bytes).is_ok()),
            can_reload: true,
            ..Environment::default()
        };
        let node = Node::new(config, recovered, environment, clock.now());
        raftkv_node::placement::check_join(config, node.raft().membership())
            .map_err(LoopError::Configuration)?;

        let poll = Poll::new().map_err(LoopError::Poll)?;
        // SIGHUP stops a node that logs to a terminal which has closed. Otherwise it reloads.
        let stops_on_hangup = config.log.file.is_none() && !ignores_hangup();
        let mut signals =
            Signals::new([SIGTERM, SIGINT, SIGUSR1, SIGHUP]).map_err(LoopError::Poll)?;
        let registry = poll.registry();
        for (port, listener) in listeners.iter_mut() {
            listener.register(registry, Token(port as usize)).map_err(LoopError::Poll)?;
        }
        signals.register(registry, SIGNALS, Interest::READABLE).map_err(LoopError::Poll)?;
        SourceFd(&storage.completion_fd().as_raw_fd())
            .register(registry, STORAGE, Interest::READABLE)
            .map_err(LoopError::Poll)?;

        let mut host = node.hello_to(ServerId::ZERO);
        host.role = hello::Role::Client;
        let now = clock.now();
        let mut server = Server {
            clients: Clients::new(config, host, FIRST_CLIENT)
                .with_budget(config.max_client_buffers),
            peers: Peers::new(config.id, FIRST_PEER),
            leadership: Leadership::of(&node),
            disk_is_stalled: false,
            node,
            storage,
            lost_files: None,
            clock,
            poll,
            events: Events::with_capacity(EVENTS),
            listeners,
            signals,
            scratch: vec![0; limits::READ_SCRATCH_BYTES],
            peer_events: Vec::new(),
            requests: Requests::default(),
            effects: Vec::new(),
            snapshot_lines: SnapshotLines::default(),
            now,
            polled_at: now,
            // The first turn checks for events from before the registration.
            storage_ready: true,
            signals_ready: true,
            log_space: DiskSpace::Ample.into(),
            observe_at: now,
            observed_cpu_us: 0,
            check_files_at: now,
            longest_turn: Duration::ZERO,
            longest_recent_turn: Duration::ZERO,
            has_appended: false,
            has_freed: true,
            has_page_work: false,
            dropped_log_lines,
            peers_stamp: PeersStamp::default(),
            drain: None,
            stop_deadline: None,
            linger_until: None,
            is_signalled: false,
            is_old_copy: false,
            stops_on_hangup,
            loader,
            traces: None,
            is_asked_to_stop: false,
            bootstrap_problem: None,
            member_note,
            panic_file: Some(panic_file),
            copy_file: Some(copy_file),
            certificates_stamp: Default::default(),
            refused_stamp: None,
            exporter: None,
        };
        // A vote can be requested before the first tick, and must carry the wall clock.
        server.observe_wall();
        server.log_start();
        server.apply_settings();
        server
            .load_certificates(&config.tls)
            .map_err(|problem| LoopError::Poll(io::Error::other(problem)))?;
        Ok(server)
    }

    /// The file in which the process's panic hook must record a panic.
    pub fn panic_file(&self) -> Option<PanicFile> {
        self.panic_file.clone()
    }

    /// Runs the loop until the node has shut down. Returns the storage, for the caller to close.
    ///
    /// # Errors
    ///
    /// A storage fault ends the loop at once, and nothing is acknowledged after it.
    pub fn run(mut self) -> Result<(Ended, Storage), LoopError> {
        let ended = loop {
            if let Some(ended) = self.turn().transpose() {
                break self.lost_files.as_ref().map_or(ended, |lost| Err(lost.error()));
            }
        };
        // Close the sockets first, so that peers and clients notice at once and not after memory is
        // freed or the last disk operation finishes.
        let Server { clients, peers, listeners, node, storage, .. } = self;
        drop((clients, peers, listeners));
        if !matches!(ended, Ok(Ended::OldCopy)) {
            // The process is about to exit, which frees the memory faster.
            std::mem::forget(node);
        }
        match ended {
            Ok(ended) => Ok((ended, storage)),
            Err(error) => {
                // Waiting for a failed disk's pending operations would only delay the error
                // message.
                std::mem::forget(storage);
                Err(error)
            }
        }
    }

    fn log_start(&self) {
        let status = self.node.status();
        let (engine, reason) = self.storage.engine();
        log::info!(
            "server {} started: clients on {}, peers on {}, storage {engine} ({reason}), \
             {} in term {}, log up to {}",
            status.server,
            self.listeners.client.address(),
            self.listeners.peer.address(),
            status.role.name(),
            status.current_term,
            status.last_log_index,
        );
        if let Some(http) = &self.listeners.http {
            log::info!("serving HTTP address={}", http.address());
        }
        if let Some(path) = &self.node.settings().unix_socket {
            log::info!("serving clients on a Unix socket path={path:?}");
        }
    }

    /// Logs a change of leadership.
    fn log_leadership(&mut self) {
        let current = Leadership::of(&self.node);
        if !current.differs(self.leadership) {
            return;
        }
        let term = current.term;
        match (current.role, current.leader) {
            (Role::Leader, _) => log::info!("became leader in term {term}"),
            (Role::Removed, _) => {
                log::warn!("this node was removed from the cluster and is inactive");
            }
            (Role::Learner, Some(leader)) => {
                log::info!("following server {leader} in term {term} as a learner");
            }
            (Role::Recovering, _) => {
                let reason =
                    self.node.recovering_reason().unwrap_or("its data directory is not recognized");
                log::warn!("this node is inactive until it is admitted again: {reason}");
            }
            (_, Some(leader)) => log::info!("following server {leader} in term {term}"),
            (_, None) => log::info!("no known leader in term {term}"),
        }
        self.leadership = current;
    }

    /// Logs the start and the end of a disk stall.
    fn log_disk(&mut self) {
        let is_stalled = self.node.raft().is_disk_stalled(self.now);
        if is_stalled == self.disk_is_stalled || self.lost_files.is_some() {
            return;
        }
        match is_stalled {
            true => log::warn!(
                "disk stalled: a WAL write has exceeded the election timeout; if this node is \
                 leader and the stall lasts, it will transfer leadership"
            ),
            false => log::info!("disk stall cleared; WAL writes resumed"),
        }
        self.disk_is_stalled = is_stalled;
    }

    fn log_bootstrap(&mut self) {
        let problem = self.node.bootstrap_problem();
        if problem != self.bootstrap_problem
            && let Some(problem) = &problem
        {
            log::info!("{problem}");
        }
        self.bootstrap_problem = problem;
    }
}
