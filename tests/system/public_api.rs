//! The public Rust API, which is `raftkv::client`. If this stops compiling, so may a user's program.
//!
//! Patterns are exhaustive, so adding a field or a variant to a public type fails here too.

use std::time::Duration;

use raftkv::client::*;

macro_rules! members {
    ($type:ident: $($name:ident)*) => { let _ = || { $(let _ = $type::$name;)* }; };
}

macro_rules! variants {
    ($type:ident: $($name:ident)*) => { let _ = |value: $type| match value { $($type::$name { .. } => {})* }; };
}

macro_rules! fields {
    ($type:ident: $($name:ident)* $(; $rest:tt)?) => { let _ = |$type { $($name,)* $($rest)? }: $type| { $(let _ = $name;)* }; };
}

const _: () = {
    members!(Builder: database tls build into_parts);
    members!(Client: builder endpoint endpoints connect discover new retries grant_lease renew_lease
        revoke_lease lease_ttl);
    members!(Connection: open queued_bytes flush receive is_stale);
    members!(Connector: client open database);
    members!(LockGuard: token time_left is_held renewal_error release);
    members!(Options: new);
    fields!(Options: endpoints wire connect_timeout reply_timeout retry_timeout sessions);
    fields!(Change: revision event key value; ..);
    fields!(KeyValue: key value revision; ..);
    fields!(Listing: entries revision is_atomic; ..);
    variants!(Ttl: Missing Unlimited Left);
    variants!(Wire: Frames Text);
    variants!(Value: Simple Error Integer Bulk Text Nil Array Map Set Push Double Boolean BigNumber);
    let _: Option<(BuildError, Watch)> = None;
    let _: fn(u64) -> Lease = Lease;
    let _ = |args: &[&str]| {
        (encode_command(args, &mut Vec::new()), is_endpoint(""), is_repeatable(args))
    };
};

const _: () = {
    members!(ClientError: is_surely_not_done);
    variants!(ClientError: Unreachable NoEndpoint NoCommand TooLarge NotSent BlockLost Reply InDoubt);
    variants!(Doubt: Link Server);
    members!(ErrorReply: code is_retryable leader);
    fields!(ErrorReply: text);
    variants!(LinkError: Resolve Connect Io Closed TimedOut Refused Hello Frame UnexpectedFrame
        UnexpectedTag Reply);
    variants!(ReplyError: UnknownType BadLength BadNumber BadLineEnd LineTooLong TooDeep TooLarge);
    let _: fn(ClientError) -> LockError = LockError::from;
    // This enum is not exhaustive.
    let _ = |error| {
        use LockError::{Client, Held, InvalidTtl, TooSlow};
        matches!(error, Held { holder: _ } | InvalidTtl | TooSlow | Client(_))
    };
};

const _: () = {
    members!(FrameKind: from_code);
    variants!(FrameKind: Hello HelloRefused Peer ClientRequest ClientReply Channels);
    variants!(FrameError: BadPreface UnknownVersion TooLarge Empty ReservedNotZero UnknownKind
        BadChecksum Truncated BadMark);
    members!(SessionMark: BYTES tag encode decode);
    fields!(SessionMark: session number awaited);
    variants!(HelloError: Version Truncated TrailingBytes BadFlag UnknownRole TextTooLong TextNotUtf8);
    members!(Refusal: is_non_member);
    variants!(Refusal: Unknown Malformed Version Cluster Receiver ReceiverIncarnation Sender LostDisk
        Role OldCopy Lineage DiskFull CommandSet InUse);
    members!(HelloRefused: encode decode);
    fields!(HelloRefused: code text);
};

// `members!` cannot name a generic method.
const _: () = {
    let _ = |client: &mut Client, ttl: Duration, lease: Lease| -> Result<(), LockError> {
        client.set_with_ttl("key", "value", ttl)?;
        client.set_with_lease("key", "value", lease)?;
        let _: bool = client.expire("key", ttl)?;
        let _: bool = client.persist("key")?;
        let _: Ttl = client.ttl("key")?;
        let _: Option<(Vec<u8>, u64)> = client.get_with_revision("key")?;
        let _: Option<u64> = client.set_if_revision("key", "value", 0_u64)?;
        let _: Listing = client.get_prefix("prefix")?;
        let _: [LockGuard; 2] = [client.lock("name", ttl)?, client.try_lock("name", ttl, ttl)?];
        Ok(())
    };
};
