//! Chooses the node to connect to after a failure or a redirection.
//!
//! Endpoints are tried in round-robin order. The target of a redirection comes first.

use std::time::Instant;

use super::block::is_command;
use super::connection::is_endpoint;
use super::error::{ClientError, LinkError};
use super::failover::{Client, Options, PAUSE_FIRST, PAUSE_LONGEST};
use crate::limits;
use crate::proto::hello::{HelloRefused, Refusal};
use crate::proto::reply_decoder::Value;
use crate::types::Lineage;

impl Client {
    /// The selected database, and whether a transaction is open.
    #[doc(hidden)]
    pub fn state(&self) -> (u8, bool) {
        let selected = self.database.as_ref().and_then(|it| str::from_utf8(it).ok()?.parse().ok());
        (selected.unwrap_or(self.connector.database), self.block.is_open)
    }

    /// The current endpoint, or the next to try; empty if there is none.
    pub fn endpoint(&self) -> &str {
        self.options.endpoints.get(self.current).map_or("", String::as_str)
    }

    /// All known endpoints.
    pub fn endpoints(&self) -> &[String] {
        &self.options.endpoints
    }

    /// Connects if not connected.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unreachable`] after one round over all endpoints.
    pub fn connect(&mut self) -> Result<(), ClientError> {
        self.drop_closed();
        self.connect_until(Instant::now())
    }

    /// Adds the other members' addresses from `RAFT NODES` to the endpoints, so that a client with
    /// one configured endpoint survives that node's failure. Returns the number of new endpoints.
    pub fn discover(&mut self) -> Result<usize, ClientError> {
        let nodes = match self.command(&["RAFT", "NODES"])? {
            Value::Bulk(text) | Value::Text(text) => String::from_utf8_lossy(&text).into_owned(),
            _ => return Ok(0),
        };
        let known = self.options.endpoints.len();
        for field in nodes.split_whitespace() {
            let Some(endpoint) = field.strip_prefix("client=").filter(|it| it.contains(':')) else {
                continue;
            };
            let is_new = !self.options.endpoints.iter().any(|known| known == endpoint);
            if is_new && self.options.endpoints.len() < limits::MEMBERS {
                self.options.endpoints.push(endpoint.to_owned());
            }
        }
        Ok(self.options.endpoints.len() - known)
    }

    /// Drops a connection that the server has closed. After a redirection it also drops the current
    /// one, once no MULTI or WATCH depends on it.
    pub(super) fn drop_closed(&mut self) {
        if self.leader.is_some() && self.connection.is_some() && self.block.is_plain() {
            self.abandon();
        }
        if self.connection.take_if(|connection| connection.is_stale()).is_some() {
            self.block.lose();
        }
    }

    /// Connects if not connected. Tries every endpoint at least once, and repeats until `give_up`.
    pub(super) fn connect_until(&mut self, give_up: Instant) -> Result<(), ClientError> {
        if self.connection.is_some() {
            return Ok(());
        }
        let count = self.options.endpoints.len();
        if count == 0 {
            return Err(ClientError::NoEndpoint);
        }
        if let Some(leader) = self.leader.take()
            && self.redirect_to(leader)
        {
            return Ok(());
        }
        let mut pause = PAUSE_FIRST;
        loop {
            let mut attempts = Vec::new();
            for _ in 0..count {
                match self.open(self.current) {
                    Ok(()) => return Ok(()),
                    Err(error) => attempts.push((self.abandon(), error)),
                }
            }
            if !self.was_connected || Instant::now() + pause >= give_up {
                // The cluster was replaced. This request fails, and the next one opens a new
                // session.
                if attempts.iter().all(|(_, error)| is_foreign_cluster(error)) {
                    self.session = None;
                }
                return Err(ClientError::Unreachable { attempts });
            }
            // Back off: retrying all nodes immediately would only add load.
            std::thread::sleep(pause);
            pause = (pause * 2).min(PAUSE_LONGEST);
        }
    }

    /// Drops the connection and moves to the next endpoint. Returns the previous endpoint.
    pub(super) fn abandon(&mut self) -> String {
        self.connection = None;
        self.block.lose();
        let left = self.endpoint().to_owned();
        self.current = (self.current + 1) % self.options.endpoints.len().max(1);
        left
    }

    /// Connects to the endpoint with index `place`.
    fn open(&mut self, place: usize) -> Result<(), LinkError> {
        let Options { endpoints, wire, connect_timeout, .. } = &self.options;
        let mut connection = self.connector.open(&endpoints[place], *wire, *connect_timeout)?;
        // Session ids are revisions, so another cluster may have a session with the same id.
        // A restore skips revisions and is safe.
        let is_foreign = connection.lineage.is_bootstrapped()
            && ![Lineage::ZERO, connection.lineage].contains(&self.lineage);
        if is_foreign && self.session.is_some() {
            let text = "this server belongs to another cluster than the session".to_owned();
            return Err(LinkError::Refused(HelloRefused { code: Refusal::Lineage, text }));
        }
        if connection.lineage != Lineage::ZERO {
            self.lineage = connection.lineage;
        }
        if let Some(database) = &self.database
            && let Value::Error(text) =
                connection.call(&[&b"SELECT"[..], &database[..]], *connect_timeout)?
        {
            return Err(LinkError::Io(std::io::Error::other(text)));
        }
        self.connection = Some(connection);
        self.current = place;
        self.was_connected = true;
        self.lacks_sessions = false;
        Ok(())
    }

    /// Remembers SELECT and AUTH, so that a new connection uses the same database and user.
    pub(super) fn note_database(
        &mut self,
        args: &[impl AsRef<[u8]>],
        is_queued: bool,
        result: &Result<Value, ClientError>,
    ) {
        let is_done = result.is_ok();
        let is_aborted = is_command(args, "DISCARD")
            || is_command(args, "EXEC") && !matches!(result, Ok(Value::Array(_)));
        if is_queued && is_aborted {
            self.database = self.database_at_multi.take();
        } else if is_done && is_command(args, "MULTI") {
            self.database_at_multi = self.database.clone();
        } else if is_done && is_command(args, "SELECT") {
            let chosen = args.get(1).map(|database| database.as_ref().to_vec());
            self.database =
                chosen.filter(|database| database != b"0" || self.connector.database > 0);
        } else if is_done && is_command(args, "AUTH") {
            // A session belongs to the user who opened it.
            self.session = None;
            self.connector.login = args.iter().map(|arg| arg.as_ref().to_vec()).collect();
        } else if is_done && is_command(args, "RESET") {
            self.database = (self.connector.database > 0).then(|| b"0".to_vec());
        }
    }

    /// Connects to a possibly new endpoint, and returns whether that succeeded. The address that a
    /// node advertises may be unreachable for this client.
    fn redirect_to(&mut self, endpoint: String) -> bool {
        let endpoints = &mut self.options.endpoints;
        let known = endpoints.iter().position(|known| *known == endpoint);
        if known.is_none() && (!is_endpoint(&endpoint) || endpoints.len() >= limits::MEMBERS) {
            return false;
        }
        let place = known.unwrap_or(endpoints.len());
        if known.is_none() {
            endpoints.push(endpoint);
        }
        let is_reached = self.open(place).is_ok();
        if !is_reached && known.is_none() {
            self.options.endpoints.pop();
        }
        is_reached
    }
}

/// The target of a redirection error.
pub(super) fn leader_of(error: &ClientError) -> Option<String> {
    match error {
        ClientError::Reply(reply) => reply.leader().map(|leader| match leader.rsplit_once(':') {
            // An IPv6 address comes without its brackets.
            Some((host, port)) if host.contains(':') && !host.starts_with('[') => {
                format!("[{host}]:{port}")
            }
            _ => leader.to_owned(),
        }),
        _ => None,
    }
}

fn is_foreign_cluster(error: &LinkError) -> bool {
    matches!(error, LinkError::Refused(refused) if refused.code == Refusal::Lineage)
}
