//! `raftkvd proxy`: its flags, and its start.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Error, Result, anyhow, bail, ensure};
use clap::Args;
use log::{LevelFilter, info, warn};
use raftkv_base::limits;
use raftkv_client::failover::is_endpoint;
use raftkv_proxy::Settings;
use raftkv_server::proxy::{Address, Options, ProxyServer, Secrets};
use raftkv_sys::process::{exit_with_parent, raise_open_files};
use raftkv_sys::service::{notify_ready, take_inherited};
use raftkv_sys::text::unless_empty;
use rand::TryRng as _;
use rand::rngs::SysRng;

use super::{FAULT, USAGE, fail, fail_with, journal, run};

#[derive(Args, Clone, Debug)]
pub struct ProxyArguments {
    /// Client addresses of some members; the others are discovered. The default port is 7101
    #[arg(long, value_name = "HOST[:PORT],...", value_delimiter = ',', required = true)]
    #[arg(env = unless_empty("RAFTKV_PROXY_NODES"))]
    nodes: Vec<String>,

    /// Where clients connect: HOST:PORT, a port on 127.0.0.1, or the path of a Unix socket
    #[arg(
        long,
        value_name = "ADDRESS,...",
        value_delimiter = ',',
        default_value = "127.0.0.1:6379"
    )]
    #[arg(env = unless_empty("RAFTKV_PROXY_LISTEN"))]
    listen: Vec<String>,

    /// The permissions of a Unix socket, in octal
    #[arg(long, value_name = "MODE", default_value = "660", value_parser = parse_mode)]
    socket_mode: u32,

    /// Serve /healthz, /readyz and /metrics on this address
    #[arg(long, value_name = "HOST:PORT", env = unless_empty("RAFTKV_PROXY_HTTP"))]
    http: Option<String>,

    /// How long a command waits for its reply
    #[arg(long, value_name = "TIME", default_value = "4s", value_parser = parse_time)]
    timeout: Duration,

    /// How long a node may be silent before its clients move to another
    #[arg(long, value_name = "TIME", default_value = "250ms", value_parser = parse_time)]
    node_timeout: Duration,

    /// Further clients get an error
    #[arg(long, value_name = "N", default_value_t = limits::CLIENTS as u32)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    max_clients: u32,

    /// If all buffers together exceed this, the connection with the largest is closed
    #[arg(long, value_name = "MIB", default_value_t = (limits::PROXY_BUFFERS_BYTES_MAX >> 20) as u32)]
    #[arg(value_parser = clap::value_parser!(u32).range(64..))]
    max_buffer: u32,

    /// The user that discovers members, with RAFT NODES. Clients always log in by themselves
    #[arg(long, requires = "password_file", env = unless_empty("RAFTKV_USER"))]
    user: Option<String>,

    /// A file with that user's password, or with the default user's
    #[arg(long, value_name = "FILE", env = unless_empty("RAFTKV_PASSWORD_FILE"))]
    password_file: Option<PathBuf>,

    /// Use TLS to the nodes, with the system's CAs unless --cacert is given
    #[arg(long)]
    tls: bool,

    /// Use TLS to the nodes, with these CAs
    #[arg(long, value_name = "FILE", env = unless_empty("RAFTKV_CACERT"))]
    cacert: Option<PathBuf>,

    /// Present this client certificate for every client of the proxy
    #[arg(long, value_name = "FILE", requires = "key")]
    shared_cert: Option<PathBuf>,

    /// That certificate's private key
    #[arg(long, value_name = "FILE", requires = "shared_cert")]
    key: Option<PathBuf>,

    /// error, warn, info or debug
    #[arg(long, value_name = "LEVEL", default_value = "info", value_parser = parse_level)]
    log_level: LevelFilter,

    /// Exit when the parent process with this ID exits; used by `demo`
    #[arg(long, value_name = "PID", hide = true)]
    end_with_parent: Option<i32>,
}

fn parse_mode(text: &str) -> Result<u32> {
    let mode = u32::from_str_radix(text, 8).ok().filter(|mode| *mode <= 0o777);
    mode.ok_or_else(|| Error::msg("expected octal permissions, such as 660"))
}

fn parse_time(text: &str) -> Result<Duration> {
    let is_sensible =
        |time: &Duration| (Duration::from_millis(10)..=Duration::from_secs(86_400)).contains(time);
    let time = humantime::parse_duration(text).ok().filter(is_sensible);
    time.ok_or_else(|| Error::msg("expected a time from 10ms to 24h with its unit, such as 4s"))
}

fn parse_level(text: &str) -> Result<LevelFilter> {
    text.parse().map_err(|_| Error::msg("expected error, warn, info or debug"))
}

/// Adds the default host to a port.
fn tcp_address(flag: &str, text: &str) -> Result<String> {
    let port = text.strip_prefix(':').unwrap_or(text).parse::<u16>();
    let address = port.map_or(text.to_owned(), |port| format!("127.0.0.1:{port}"));
    let has_port = address.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    ensure!(has_port, "{flag} {text}: expected HOST:PORT, such as 127.0.0.1:6379");
    Ok(address)
}

fn node_address(text: &str) -> Result<String> {
    let address = match text.trim() {
        host if host.parse::<std::net::Ipv6Addr>().is_ok() => format!("[{host}]:7101"),
        host if !host.contains(':') || host.ends_with(']') => format!("{host}:7101"),
        address => address.to_owned(),
    };
    if !is_endpoint(&address) || address.contains(['/', '@', ' ', '=']) {
        // The text is not shown, because a URL may contain a password.
        bail!("--nodes: expected HOST or HOST:PORT for each node, separated by commas");
    }
    Ok(address)
}

impl ProxyArguments {
    fn read_secrets(&self) -> Result<Secrets, String> {
        let password =
            self.password_file.as_deref().map(raftkv_sys::tls::read_password).transpose();
        let password = password.map_err(|error| format!("--password-file: {error}"))?;
        let user = self.user.clone().unwrap_or_else(|| "default".to_owned());
        let own = self.shared_cert.as_deref().zip(self.key.as_deref()).map(<[_; 2]>::from);
        let has_tls = self.tls || self.cacert.is_some() || own.is_some();
        let tls = has_tls.then(|| raftkv_sys::tls::connector(self.cacert.as_deref(), own));
        let tls = tls.transpose().map_err(|error| format!("TLS: {error}"))?;
        Ok((password.map(|password| [user.into(), password]), tls))
    }

    fn resolve(&self) -> Result<(Settings, Options)> {
        let mut nodes =
            self.nodes.iter().map(|text| node_address(text)).collect::<Result<Vec<_>>>()?;
        let mut seen = BTreeSet::new();
        nodes.retain(|address| seen.insert(address.clone()));
        let (login, tls) = self.read_secrets().map_err(Error::msg)?;
        let settings = Settings {
            login,
            secret: SysRng.try_next_u64().map_err(|error| anyhow!("system randomness: {error}"))?,
            timeout: self.timeout,
            node_timeout: self.node_timeout,
            max_buffer_bytes: (self.max_buffer as usize) << 20,
            nodes,
        };
        let listen = self.listen.iter().map(|text| match text.strip_prefix("unix:") {
            Some(path) => Ok(Address::Unix(path.into(), self.socket_mode)),
            None if text.contains('/') => Ok(Address::Unix(text.into(), self.socket_mode)),
            None => tcp_address("--listen", text)
                .map(Address::Tcp)
                .map_err(|error| anyhow!("{error}, or a path such as ./raftkv.sock")),
        });
        let arguments = self.clone();
        let files = [&self.password_file, &self.cacert, &self.shared_cert, &self.key];
        let options = Options {
            listen: listen.collect::<Result<_>>()?,
            http: self.http.as_deref().map(|text| tcp_address("--http", text)).transpose()?,
            tls,
            is_protected: super::configuration::switch("RAFTKV_AUTH_PROTECTED_MODE")?
                .unwrap_or(true),
            inherited: Vec::new(),
            files: files.into_iter().flatten().cloned().collect(),
            reload: Box::new(move || arguments.read_secrets()),
            max_clients: self.max_clients as usize,
        };
        let is_own = |node: &&String| {
            options.listen.iter().any(|it| matches!(it, Address::Tcp(own) if own == *node))
        };
        if let Some(node) = settings.nodes.iter().find(is_own) {
            bail!("{node} is in both --nodes and --listen; the proxy needs a port of its own");
        }
        Ok((settings, options))
    }
}

/// Each client takes one descriptor. Returns how many clients the process's limit allows.
fn allow_clients(wanted: usize) -> usize {
    let needed = wanted as u64 + limits::SPARE_DESCRIPTORS;
    let Some(limit) = raise_open_files(needed).filter(|limit| *limit < needed) else {
        return wanted;
    };
    let allowed = limit.saturating_sub(limits::SPARE_DESCRIPTORS.min(limit / 4)).min(wanted as u64);
    warn!("the limit of {limit} open files allows {allowed} clients; raise it to {needed}");
    allowed as usize
}

/// Runs the proxy until it is told to stop.
pub fn run(arguments: &ProxyArguments) -> ExitCode {
    let inherited = take_inherited();
    let resolved = journal::start_for_proxy(arguments.log_level).and_then(|()| arguments.resolve());
    let (settings, mut options) = match resolved {
        Ok(resolved) => resolved,
        Err(problem) => return fail_with(USAGE, &problem),
    };
    run::exit_on_panic(false);
    if arguments.end_with_parent.is_some_and(|parent| !exit_with_parent(parent)) {
        return fail(FAULT, "the parent process has already exited");
    }
    if arguments.shared_cert.is_some() {
        warn!(
            "every process that can connect to the proxy is admitted with its client certificate"
        );
    }
    (options.max_clients, options.inherited) = (allow_clients(options.max_clients), inherited);
    let ended = ProxyServer::open(settings, options).and_then(|server| {
        info!("raftkvd proxy {} started: {}", env!("CARGO_PKG_VERSION"), server.addresses());
        // Ready means listening. Commands are held until a node is found.
        notify_ready().unwrap_or_else(|error| warn!("cannot notify systemd: {error}"));
        server.run()
    });
    journal::finish(None);
    ended.map_or_else(|error| fail(FAULT, &error.to_string()), |()| ExitCode::SUCCESS)
}
