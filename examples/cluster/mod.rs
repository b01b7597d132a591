//! A failover client shared by the examples. Any node serves any client, so it moves to the next
//! node when one fails. The caller must know which commands are safe to send twice.
//!
//! It uses only the `redis` crate, not raftkv's own library.
// Each example is a separate crate and uses only part of this module.
#![allow(dead_code)]

use std::time::{Duration, Instant};

use redis::{Cmd, Connection, ErrorKind, FromRedisValue, RedisResult, ServerErrorKind};

/// The connect and reply timeout. It exceeds the server's `request_timeout_ms`, so that the
/// server's own error arrives first.
pub const NODE_TIMEOUT: Duration = Duration::from_secs(6);
/// How long a command is retried before its error is returned.
pub const RETRY_TIMEOUT: Duration = Duration::from_secs(20);
const PAUSE: Duration = Duration::from_millis(20);

/// The nodes, and a connection to one of them.
pub struct Cluster {
    endpoints: Vec<String>,
    next: usize,
    connection: Option<Connection>,
}

impl Cluster {
    /// Nodes as `host:port`.
    pub fn new(endpoints: &[String]) -> Cluster {
        Cluster { endpoints: endpoints.to_vec(), next: 0, connection: None }
    }

    /// Sends a command that is safe to repeat, retrying on successive nodes until it gets a reply.
    pub fn repeat<T: FromRedisValue>(&mut self, command: &Cmd) -> RedisResult<T> {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        loop {
            match self.once(command) {
                Err(error) if is_retryable(&error) && Instant::now() < deadline => {
                    std::thread::sleep(PAUSE);
                }
                result => return result,
            }
        }
    }

    /// Sends a command once. It may have been executed if the error [`is_in_doubt`]. If this node
    /// cannot serve, the next command goes to another one.
    pub fn once<T: FromRedisValue>(&mut self, command: &Cmd) -> RedisResult<T> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => self.connect()?,
        };
        let result = command.query(&mut connection);
        let should_switch = matches!(&result, Err(error) if is_retryable(error));
        if should_switch {
            self.next += 1;
        } else {
            self.connection = Some(connection);
        }
        result
    }

    /// Opens a new connection to the next reachable node.
    pub fn connect(&mut self) -> RedisResult<Connection> {
        let mut failure = None;
        for _ in 0..self.endpoints.len() {
            let endpoint = &self.endpoints[self.next % self.endpoints.len()];
            match open(endpoint) {
                Ok(connection) => return Ok(connection),
                Err(error) => failure = Some(error),
            }
            self.next += 1;
        }
        Err(failure.unwrap_or_else(|| (ErrorKind::InvalidClientConfig, "no endpoints").into()))
    }

    /// Drops the connection, so that the next command goes to the next node.
    pub fn leave_node(&mut self) {
        self.connection = None;
        self.next += 1;
    }
}

fn open(endpoint: &str) -> RedisResult<Connection> {
    let client = redis::Client::open(format!("redis://{endpoint}/"))?;
    let connection = client.get_connection_with_timeout(NODE_TIMEOUT)?;
    connection.set_read_timeout(Some(NODE_TIMEOUT))?;
    connection.set_write_timeout(Some(NODE_TIMEOUT))?;
    Ok(connection)
}

/// Whether a failed command may have been executed: the connection broke or the node replied
/// `INDOUBT`.
pub fn is_in_doubt(error: &redis::RedisError) -> bool {
    error.is_io_error() || error.code() == Some("INDOUBT")
}

/// Whether a retry may succeed: the outcome is in doubt, or the node is temporarily unavailable.
pub fn is_retryable(error: &redis::RedisError) -> bool {
    use ServerErrorKind::{BusyLoading, ClusterDown};
    let is_unavailable =
        matches!(error.kind(), ErrorKind::Server(ClusterDown) | ErrorKind::Server(BusyLoading));
    is_in_doubt(error) || is_unavailable
}

/// The endpoints from the command line, by default those of `raftkvd demo`.
pub fn endpoints() -> Vec<String> {
    let given: Vec<String> = std::env::args().skip(1).collect();
    if given.is_empty() {
        return (7101..=7103).map(|port| format!("127.0.0.1:{port}")).collect();
    }
    given
}

/// A unique name for a lock owner, a candidate or a worker.
pub fn unique_name() -> String {
    use std::hash::{BuildHasher, RandomState};
    // Each RandomState is seeded by the system.
    let random = |number: u8| RandomState::new().hash_one(number);
    format!("{:016x}{:016x}", random(1), random(2))
}
