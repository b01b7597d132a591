//! What release 0.6.0 added to the `client` module. Its additions to the hidden modules, and the
//! hidden `Client::lock_while`, are not part of the public API.

use raftkv::client::{Client, ClientError, KeyValue, Lease, Listing, LockError, LockGuard, Ttl};
use std::time::Duration;

const _: () = {
    members!(Client: grant_lease renew_lease revoke_lease lease_ttl);
    members!(LockGuard: token time_left is_held renewal_error release);
    variants!(Ttl: Missing Unlimited Left);
    fields!(Listing: entries revision is_atomic; ..);
    fields!(KeyValue: key value revision; ..);
};

const _: fn(u64) -> Lease = Lease;

// `variants!` cannot match an enum that is not exhaustive.
const _: fn(LockError) -> bool = |error| {
    matches!(
        error,
        LockError::Held { holder: _ }
            | LockError::InvalidTtl
            | LockError::TooSlow
            | LockError::Client(_)
    )
};
const _: fn(ClientError) -> LockError = LockError::from;

// `members!` cannot name a generic method.
const _: () = {
    let _ = |client: &mut Client, ttl: Duration, lease: Lease| -> Result<(), ClientError> {
        client.set_with_ttl("key", "value", ttl)?;
        client.set_with_lease("key", "value", lease)?;
        let _: bool = client.expire("key", ttl)?;
        let _: bool = client.persist("key")?;
        let _: Ttl = client.ttl("key")?;
        let _: Option<(Vec<u8>, u64)> = client.get_with_revision("key")?;
        let _: Option<u64> = client.set_if_revision("key", "value", 0_u64)?;
        let _: Listing = client.get_prefix("prefix")?;
        Ok(())
    };
};
const _: fn(&Client, Duration) -> Result<LockGuard, LockError> =
    |client, ttl| client.lock("name", ttl);
const _: fn(&Client, Duration) -> Result<LockGuard, LockError> =
    |client, time| client.try_lock("name", time, time);
