//! What release 0.4.0 added to the `client` module. Its additions to the hidden modules are not
//! part of the public API.

use raftkv::client::{Client, ClientError, Value};

// `members!` cannot name a generic method.
const _: fn(&mut Client, &[Vec<&str>]) -> Result<Value, ClientError> =
    |client, commands| client.write_persistently(commands, |_reason: &str| {});
