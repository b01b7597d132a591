//! Typed commands for strings, their TTLs and their revisions.

use std::time::Duration;

use super::{Client, ClientError, Value};

/// A key's time to live.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ttl {
    /// The key does not exist.
    Missing,
    /// The key has no TTL of its own. It may still have a [`Lease`](super::Lease).
    Unlimited,
    /// The key expires after this time.
    Left(Duration),
}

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

    /// Writes a key that expires after `ttl`. All TTLs are rounded up to milliseconds.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use raftkv::client::Ttl;
    /// # let mut client = raftkv::client::Client::builder().endpoint("127.0.0.1:7101").build()?;
    /// let hour = Duration::from_secs(3600);
    /// client.set_with_ttl("session:42", "cart", hour)?;
    /// assert!(matches!(client.ttl("session:42")?, Ttl::Left(left) if left > hour / 2));
    /// assert!(client.persist("session:42")?);
    /// assert_eq!(client.ttl("session:42")?, Ttl::Unlimited);
    /// assert!(client.expire("session:42", Duration::ZERO)?);
    /// assert_eq!(client.ttl("session:42")?, Ttl::Missing);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn set_with_ttl(
        &mut self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        ttl: Duration,
    ) -> Result<(), ClientError> {
        self.command(&[&b"SET"[..], key.as_ref(), value.as_ref(), b"PX", &milliseconds(ttl)])
            .map(drop)
    }

    /// Sets a key's TTL, and returns whether the key existed. A TTL of zero deletes it.
    pub fn expire(&mut self, key: impl AsRef<[u8]>, ttl: Duration) -> Result<bool, ClientError> {
        Ok(self.command(&[&b"PEXPIRE"[..], key.as_ref(), &milliseconds(ttl)])? == Value::Integer(1))
    }

    /// Removes a key's TTL, and returns whether it had one.
    pub fn persist(&mut self, key: impl AsRef<[u8]>) -> Result<bool, ClientError> {
        Ok(self.command(&[&b"PERSIST"[..], key.as_ref()])? == Value::Integer(1))
    }

    /// Reads a key's TTL.
    pub fn ttl(&mut self, key: impl AsRef<[u8]>) -> Result<Ttl, ClientError> {
        Ok(match self.command(&[&b"PTTL"[..], key.as_ref()])? {
            Value::Integer(-2) => Ttl::Missing,
            Value::Integer(-1) => Ttl::Unlimited,
            left => Ttl::Left(Duration::from_millis(number(left)?)),
        })
    }

    /// Reads a key's value and the revision of its last change.
    pub fn get_with_revision(
        &mut self,
        key: impl AsRef<[u8]>,
    ) -> Result<Option<(Vec<u8>, u64)>, ClientError> {
        let reply = self.command(&[&b"GETREV"[..], key.as_ref()])?;
        let Some([value, revision]) = optional(reply).map(array::<[_; 2]>).transpose()? else {
            return Ok(None);
        };
        Ok(Some((string(value)?, number(revision)?)))
    }

    /// Writes a key only if it has this revision, or with 0 only if it does not exist. Returns the
    /// new revision, or `None` if nothing was written.
    ///
    /// ```no_run
    /// # let mut client = raftkv::client::Client::builder().endpoint("127.0.0.1:7101").build()?;
    /// let first = client.set_if_revision("config:mode", "safe", 0)?.expect("the key is new");
    /// assert_eq!(client.get_with_revision("config:mode")?, Some((b"safe".to_vec(), first)));
    /// assert!(client.set_if_revision("config:mode", "fast", first)? > Some(first));
    /// assert_eq!(client.set_if_revision("config:mode", "outdated", first)?, None);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn set_if_revision(
        &mut self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        revision: u64,
    ) -> Result<Option<u64>, ClientError> {
        let revision = revision.to_string();
        let set =
            [&b"SET"[..], key.as_ref(), value.as_ref(), b"IFREV", revision.as_bytes(), b"REV"];
        optional(self.command(&set)?).map(number).transpose()
    }
}

pub(super) fn milliseconds(time: Duration) -> Vec<u8> {
    time.as_nanos().div_ceil(1_000_000).to_string().into_bytes()
}

fn optional(value: Value) -> Option<Value> {
    (value != Value::Nil).then_some(value)
}

pub(super) fn bytes(value: Value) -> Option<Vec<u8>> {
    if let Value::Bulk(bytes) = value { Some(bytes) } else { None }
}

pub(super) fn string(value: Value) -> Result<Vec<u8>, ClientError> {
    bytes(value).ok_or_else(ClientError::unexpected_reply)
}

pub(super) fn number(value: Value) -> Result<u64, ClientError> {
    let Value::Integer(number @ 0..) = value else { return Err(ClientError::unexpected_reply()) };
    Ok(number.unsigned_abs())
}

/// An array reply as a `Vec`, or as an array of the expected length.
pub(super) fn array<T: TryFrom<Vec<Value>>>(value: Value) -> Result<T, ClientError> {
    let Value::Array(items) = value else { return Err(ClientError::unexpected_reply()) };
    items.try_into().map_err(|_| ClientError::unexpected_reply())
}
