//! The TCP and Unix sockets on which the proxy accepts clients.

use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use mio::net::UnixListener;
use mio::{Interest, Registry, Token};

use super::super::listener::Listener;
use super::socket::Socket;
use crate::limits;
use crate::types::Instant;

/// Where the proxy listens.
#[derive(Clone, Debug)]
pub enum Address {
    /// `host:port`
    Tcp(String),
    /// A socket file and its permissions.
    Unix(PathBuf, u32),
}

enum Bound {
    Tcp(Listener),
    /// `due` is when connections may be waiting.
    Unix {
        listener: UnixListener,
        path: PathBuf,
        due: Instant,
    },
}

pub(super) struct Listeners(Vec<Bound>);

/// Replaces the file that a killed proxy has left, but no other file and no socket in use.
fn bind_unix(path: &Path, mode: u32) -> io::Result<UnixListener> {
    let is_socket = fs::symlink_metadata(path).is_ok_and(|it| it.file_type().is_socket());
    if !is_socket && path.exists() {
        return Err(io::Error::other("it exists and is not a socket"));
    }
    let is_refused = |error: io::Error| error.kind() == ErrorKind::ConnectionRefused;
    if is_socket && std::os::unix::net::UnixStream::connect(path).is_err_and(is_refused) {
        fs::remove_file(path)?;
    }
    // Nobody else can connect before the permissions are set.
    let umask = rustix::process::umask(rustix::fs::Mode::from_bits_truncate(0o177));
    let listener = UnixListener::bind(path);
    rustix::process::umask(umask);
    listener.and_then(|it| fs::set_permissions(path, Permissions::from_mode(mode)).map(|()| it))
}

pub(super) fn bind_tcp(address: &str, registry: &Registry, token: usize) -> io::Result<Listener> {
    let mut listener =
        Listener::bind(address).map_err(|error| io::Error::other(error.to_string()))?;
    listener.register(registry, Token(token))?;
    Ok(listener)
}

impl Listeners {
    /// The listeners get consecutive tokens from `first_token` on.
    pub fn bind(
        addresses: &[Address],
        registry: &Registry,
        first_token: usize,
    ) -> io::Result<Listeners> {
        let mut listeners = Listeners(Vec::new());
        for (token, address) in (first_token..).zip(addresses) {
            listeners.0.push(match address {
                Address::Tcp(address) => {
                    let listener = bind_tcp(address, registry, token)?;
                    if !listener.address().ip().is_loopback() {
                        log::warn!(
                            "{address} is reachable from other hosts, without TLS; the proxy cannot \
                             hide a failure of a connection that crosses the network"
                        );
                    }
                    Bound::Tcp(listener)
                }
                Address::Unix(path, mode) => {
                    let explain = |error| io::Error::other(format!("cannot listen on {}: {error}", path.display()));
                    let mut listener = bind_unix(path, *mode).map_err(explain)?;
                    registry.register(&mut listener, Token(token), Interest::READABLE)?;
                    Bound::Unix { listener, path: path.clone(), due: Instant::ZERO }
                }
            });
        }
        Ok(listeners)
    }

    pub fn describe(&self) -> String {
        let describe = |bound: &Bound| match bound {
            Bound::Tcp(listener) => listener.address().to_string(),
            Bound::Unix { path, .. } => path.display().to_string(),
        };
        self.0.iter().map(describe).collect::<Vec<_>>().join(" and ")
    }

    pub fn on_event(&mut self, place: usize) {
        match self.0.get_mut(place) {
            Some(Bound::Tcp(listener)) => listener.on_event(),
            Some(Bound::Unix { due, .. }) => *due = Instant::ZERO,
            None => {}
        }
    }

    pub fn deadline(&self) -> Instant {
        let deadline = |bound: &Bound| match bound {
            Bound::Tcp(listener) => listener.deadline(),
            Bound::Unix { due, .. } => *due,
        };
        self.0.iter().map(deadline).min().unwrap_or(Instant::NEVER)
    }

    /// Hands a bounded number of waiting connections to `admit`.
    pub fn accept(&mut self, now: Instant, mut admit: impl FnMut(Socket)) {
        for bound in &mut self.0 {
            match bound {
                Bound::Tcp(listener) => {
                    listener.accept(now, |stream, _| admit(Socket::tcp(stream)))
                }
                Bound::Unix { listener, due, .. } => {
                    for _ in 0..limits::ACCEPTS {
                        match (now >= *due).then(|| listener.accept()) {
                            None => break,
                            Some(Ok((stream, _))) => admit(Socket::unix(stream)),
                            Some(Err(error)) if error.kind() == ErrorKind::WouldBlock => {
                                *due = Instant::NEVER
                            }
                            Some(Err(_)) => *due = now.after(limits::ACCEPT_RETRY),
                        }
                    }
                }
            }
        }
    }

    pub fn close(&mut self) {
        for bound in self.0.drain(..) {
            if let Bound::Unix { path, .. } = bound {
                let _already_gone = fs::remove_file(path);
            }
        }
    }
}

impl Drop for Listeners {
    fn drop(&mut self) {
        self.close();
    }
}
