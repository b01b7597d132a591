//! Watches that survive failovers.

use std::time::Instant;

use raftkv_base::limits;
use raftkv_base::types::Lineage;
use raftkv_proto::reply_decoder::Value;

use super::connection::after;
use super::setup::Setup;
use super::typed::bytes;
use super::{Client, ClientError, Connection, ErrorReply, LinkError, Options, Wire};
use crate::failover::{Backoff, Endpoints, Next};

impl Client {
    /// Watches the keys with a prefix on a new connection, from after a revision or from now.
    ///
    /// ```no_run
    /// let client = raftkv::client::Client::builder().endpoint("localhost").build()?;
    /// for change in client.watch("config/", None)? {
    ///     let change = change?;
    ///     println!("{} {} {}", change.revision, change.event, change.key.escape_ascii());
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn watch(
        &self,
        prefix: impl AsRef<[u8]>,
        after: Option<u64>,
    ) -> Result<Watch, ClientError> {
        self.start_watch(prefix.as_ref(), after, false)
    }

    /// Like [`watch`](Client::watch), but it yields the changes of each command, transaction or script
    /// together. A copy that applies them so has only states that the store has had.
    ///
    /// ```no_run
    /// let client = raftkv::client::Client::builder().endpoint("localhost").build()?;
    /// for commit in client.watch_commits("config/", None)? {
    ///     let commit = commit?;
    ///     println!("{} changes up to {}", commit.changes.len(), commit.revision);
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn watch_commits(
        &self,
        prefix: impl AsRef<[u8]>,
        after: Option<u64>,
    ) -> Result<Commits, ClientError> {
        self.start_watch(prefix.as_ref(), after, true).map(Commits)
    }

    fn start_watch(
        &self,
        prefix: &[u8],
        after: Option<u64>,
        shows_commits: bool,
    ) -> Result<Watch, ClientError> {
        if self.endpoints().is_empty() {
            return Err(ClientError::NoEndpoint);
        }
        let mut watch = Watch {
            options: self.options.clone(),
            setup: self.setup.clone(),
            endpoints: Endpoints::new(self.endpoints().to_vec(), Backoff::CLIENT),
            connection: None,
            prefix: prefix.to_vec(),
            after,
            shows_commits,
            lineage: None,
            has_failed: false,
        };
        watch.subscribe()?;
        Ok(watch)
    }
}

/// One change of a watched key.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Change {
    /// The revision to resume after.
    pub revision: u64,
    /// `set`, `append`, `update`, `expire`, `persist`, `del`, `expired` or `clear`.
    pub event: String,
    /// Empty for `clear`.
    pub key: Vec<u8>,
    /// The value of `set`, or the suffix of `append`.
    pub value: Option<Vec<u8>>,
}

/// The changes that one command, transaction or script has made under the prefix.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Commit {
    /// After these changes, the keys are as they were at this revision. Resume after it.
    pub revision: u64,
    /// In order, and never empty.
    pub changes: Vec<Change>,
}

/// A [`Watch`] that yields whole commits.
pub struct Commits(Watch);

impl Iterator for Commits {
    type Item = Result<Commit, ClientError>;

    fn next(&mut self) -> Option<Self::Item> {
        let mut changes = Vec::new();
        loop {
            match self.0.next()? {
                Ok(change) if change.event != "commit" => changes.push(change),
                Ok(_) if changes.is_empty() => {}
                end => return Some(end.map(|end| Commit { revision: end.revision, changes })),
            }
        }
    }
}

/// Yields each change once and in order, and moves to another node when one fails. It ends after
/// an error, such as `COMPACTED`.
pub struct Watch {
    options: Options,
    setup: Setup,
    endpoints: Endpoints,
    connection: Option<Connection>,
    prefix: Vec<u8>,
    after: Option<u64>,
    shows_commits: bool,
    lineage: Option<Lineage>,
    has_failed: bool,
}

/// Why a node has not accepted a watch.
enum Failure {
    /// Another node may accept it.
    Node(ClientError),
    /// No node will.
    Watch(ClientError),
}

impl Watch {
    /// Subscribes on the first node that can continue the watch.
    fn subscribe(&mut self) -> Result<(), ClientError> {
        let deadline = after(self.options.retry_timeout);
        let time_left = || deadline.saturating_duration_since(Instant::now());
        // The failures of this round: nodes that are unreachable, and the last that was not.
        let (mut attempts, mut failure) = (Vec::new(), None);
        self.endpoints.restart();
        loop {
            let endpoint = self.endpoints.target().to_owned();
            match self.open(&endpoint) {
                Err(error) => attempts.push((endpoint, error)),
                Ok(connection) => {
                    self.endpoints.reached();
                    match self.subscribe_on(connection, endpoint) {
                        Ok(()) => return Ok(()),
                        Err(Failure::Node(error)) if !time_left().is_zero() => {
                            failure = Some(error)
                        }
                        Err(Failure::Node(error) | Failure::Watch(error)) => return Err(error),
                    }
                }
            }
            match self.endpoints.failed(time_left()) {
                Next::Connect => {}
                Next::Pause(pause) => {
                    (attempts, failure) = (Vec::new(), None);
                    std::thread::sleep(pause);
                }
                Next::GiveUp => {
                    return Err(failure.unwrap_or(ClientError::Unreachable { attempts }));
                }
            }
        }
    }

    fn open(&self, endpoint: &str) -> Result<Connection, LinkError> {
        let timeout = self.options.connect_timeout;
        let mut connection = self.setup.connector.open(endpoint, Wire::Text, timeout)?;
        self.setup.select(&mut connection, timeout).map(|()| connection)
    }

    fn subscribe_on(
        &mut self,
        mut connection: Connection,
        endpoint: String,
    ) -> Result<(), Failure> {
        let mut command = vec![b"KWATCH".to_vec(), self.prefix.clone()];
        command
            .extend(self.after.iter().flat_map(|after| ["FROM".into(), after.to_string().into()]));
        command.extend(self.shows_commits.then(|| "COMMITS".into()));
        let timeout = self.options.reply_timeout;
        // Only the framed handshake names the history that revisions belong to.
        let framed = self.setup.connector.open(&endpoint, Wire::Frames, timeout);
        match framed.and_then(|framed| Ok((framed.lineage, connection.call(&command, timeout)?))) {
            Ok((lineage, Value::Integer(revision)))
                if self.lineage.is_none_or(|own| own == lineage) =>
            {
                self.lineage = Some(lineage).filter(|lineage| *lineage != Lineage::ZERO);
                (self.after, self.connection) = (Some(revision as u64), Some(connection));
                Ok(())
            }
            Ok((_, Value::Error(text))) => Err(match (ErrorReply { text }) {
                reply if reply.is_retryable() => Failure::Node(ClientError::Reply(reply)),
                reply => Failure::Watch(ClientError::Reply(reply)),
            }),
            Ok(_) => Err(Failure::Node(ClientError::Reply(ErrorReply {
                text: "ERR this server belongs to another cluster than the watch".to_owned(),
            }))),
            Err(error) => {
                Err(Failure::Node(ClientError::Unreachable { attempts: vec![(endpoint, error)] }))
            }
        }
    }

    fn receive(&mut self) -> Result<Change, ClientError> {
        loop {
            let silent_at = Instant::now() + 3 * limits::WATCH_MARK_INTERVAL;
            if let Some(Ok(Value::Array(message))) =
                self.connection.as_mut().map(|connection| connection.receive(silent_at))
                && let [_, _, Value::Bulk(event), Value::Integer(revision), ..] = &message[..]
                && event != b"compacted"
            {
                let (event, revision) =
                    (String::from_utf8_lossy(event).into_owned(), *revision as u64);
                self.after = Some(revision);
                let mut details = message.into_iter().skip(4).filter_map(bytes);
                if event != "progress" {
                    return Ok(Change {
                        revision,
                        event,
                        key: details.next().unwrap_or_default(),
                        value: details.next(),
                    });
                }
            } else {
                self.connection = None;
                self.endpoints.advance();
                self.subscribe()?;
            }
        }
    }
}

impl Iterator for Watch {
    type Item = Result<Change, ClientError>;

    fn next(&mut self) -> Option<Self::Item> {
        (!self.has_failed).then(|| self.receive().inspect_err(|_| self.has_failed = true))
    }
}
