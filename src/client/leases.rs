//! Typed commands for leases.

use std::time::Duration;

use super::typed::{array, milliseconds, number};
use super::{Client, ClientError, Value};

/// The ID of a lease. Its keys are deleted together when it ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Lease(pub u64);

impl Client {
    /// Creates a lease that ends after `ttl` unless it is [renewed](Client::renew_lease).
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # let mut client = raftkv::client::Client::builder().endpoint("127.0.0.1:7101").build()?;
    /// let lease = client.grant_lease(Duration::from_secs(30))?;
    /// client.set_with_lease("service:web-1", "10.0.0.7:8080", lease)?;
    /// assert!(client.renew_lease(lease)?);
    /// assert!(client.lease_ttl(lease)? > Some(Duration::from_secs(1)));
    /// assert!(client.revoke_lease(lease)?);
    /// assert_eq!(client.get("service:web-1")?, None);
    /// assert!(!client.renew_lease(lease)?);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn grant_lease(&mut self, ttl: Duration) -> Result<Lease, ClientError> {
        number(self.command(&[&b"LEASE"[..], b"GRANT", &milliseconds(ttl)])?).map(Lease)
    }

    /// Writes a key and attaches it to a lease. Fails with `NOLEASE` if the lease has ended.
    pub fn set_with_lease(
        &mut self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        lease: Lease,
    ) -> Result<(), ClientError> {
        let id = lease.0.to_string();
        self.command(&[&b"SET"[..], key.as_ref(), value.as_ref(), b"LEASE", id.as_bytes()])
            .map(drop)
    }

    /// Renews a lease for its whole TTL. Returns false if it has ended, and its keys are gone.
    pub fn renew_lease(&mut self, lease: Lease) -> Result<bool, ClientError> {
        Ok(self.lease_command("KEEPALIVE", lease)?.is_some())
    }

    /// Ends a lease and deletes its keys. Returns false if it had already ended.
    pub fn revoke_lease(&mut self, lease: Lease) -> Result<bool, ClientError> {
        Ok(self.lease_command("REVOKE", lease)?.is_some())
    }

    /// The time that a lease has left, or `None` if it has ended.
    pub fn lease_ttl(&mut self, lease: Lease) -> Result<Option<Duration>, ClientError> {
        let Some(reply) = self.lease_command("TTL", lease)? else { return Ok(None) };
        let [left, _granted] = array(reply)?;
        Ok(Some(Duration::from_millis(number(left)?)))
    }

    fn lease_command(&mut self, name: &str, lease: Lease) -> Result<Option<Value>, ClientError> {
        match self.command(&["LEASE", name, &lease.0.to_string()]) {
            Err(ClientError::Reply(reply)) if reply.code() == "NOLEASE" => Ok(None),
            result => result.map(Some),
        }
    }
}
