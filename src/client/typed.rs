//! Typed forms of the common commands, and watches that survive failovers.

use std::time::{Duration, Instant};

use super::{Client, ClientError, ErrorReply, Options, Wire};
use crate::limits;
use crate::proto::reply_decoder::Value;
use crate::types::Lineage;

impl Client {
    /// Reads a key linearizably.
    pub fn get(&mut self, key: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>, ClientError> {
        self.command(&[&b"GET"[..], key.as_ref()]).map(bytes)
    }

    /// Writes a key, exactly once.
    pub fn set(
        &mut self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<(), ClientError> {
        self.command(&[&b"SET"[..], key.as_ref(), value.as_ref()]).map(drop)
    }

    /// Replaces `old` with `new`, and returns whether the key had that value.
    pub fn cas(
        &mut self,
        key: impl AsRef<[u8]>,
        old: impl AsRef<[u8]>,
        new: impl AsRef<[u8]>,
    ) -> Result<bool, ClientError> {
        Ok(self.command(&[&b"CAS"[..], key.as_ref(), old.as_ref(), new.as_ref()])?
            == Value::Integer(1))
    }

    /// Deletes a key, and returns whether it existed.
    pub fn delete(&mut self, key: impl AsRef<[u8]>) -> Result<bool, ClientError> {
        Ok(self.command(&[&b"DEL"[..], key.as_ref()])? == Value::Integer(1))
    }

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
        let mut client =
            self.connector.client(Options { wire: Wire::Text, ..self.options.clone() });
        client.database.clone_from(&self.database);
        let mut watch = Watch {
            client,
            prefix: prefix.as_ref().to_vec(),
            after,
            lineage: None,
            has_failed: false,
        };
        watch.subscribe()?;
        Ok(watch)
    }
}

fn bytes(value: Value) -> Option<Vec<u8>> {
    if let Value::Bulk(bytes) = value { Some(bytes) } else { None }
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

/// Yields each change once and in order, and moves to another node when one fails. It ends after
/// an error, such as `COMPACTED`.
pub struct Watch {
    client: Client,
    prefix: Vec<u8>,
    after: Option<u64>,
    lineage: Option<Lineage>,
    has_failed: bool,
}

impl Watch {
    fn subscribe(&mut self) -> Result<(), ClientError> {
        let give_up = Instant::now() + self.client.options.retry_timeout;
        let mut command = vec![b"KWATCH".to_vec(), self.prefix.clone()];
        command
            .extend(self.after.iter().flat_map(|after| ["FROM".into(), after.to_string().into()]));
        loop {
            self.client.connect_until(give_up)?;
            let timeout = self.client.options.reply_timeout;
            // Only the framed handshake names the history that revisions belong to.
            let framed = self.client.connector.open(self.client.endpoint(), Wire::Frames, timeout);
            let connection = self.client.connection.as_mut().expect("just connected");
            let error = match framed
                .and_then(|framed| Ok((framed.lineage, connection.call(&command, timeout)?)))
            {
                Ok((lineage, Value::Integer(revision)))
                    if self.lineage.is_none_or(|own| own == lineage) =>
                {
                    self.lineage = Some(lineage).filter(|lineage| *lineage != Lineage::ZERO);
                    self.after = Some(revision as u64);
                    return Ok(());
                }
                Ok((_, Value::Error(text))) => match (ErrorReply { text }) {
                    reply if reply.is_retryable() => ClientError::Reply(reply),
                    reply => return Err(ClientError::Reply(reply)),
                },
                Ok(_) => ClientError::Reply(ErrorReply {
                    text: "ERR this server belongs to another cluster than the watch".to_owned(),
                }),
                Err(error) => ClientError::Unreachable {
                    attempts: vec![(self.client.endpoint().to_owned(), error)],
                },
            };
            if Instant::now() >= give_up {
                return Err(error);
            }
            self.client.abandon();
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    fn receive(&mut self) -> Result<Change, ClientError> {
        loop {
            let silent_at = Instant::now() + 3 * limits::WATCH_MARK_INTERVAL;
            if let Some(Ok(Value::Array(message))) =
                self.client.connection.as_mut().map(|connection| connection.receive(silent_at))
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
                self.client.abandon();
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
