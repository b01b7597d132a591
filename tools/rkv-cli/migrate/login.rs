//! Data that needs a login is copied only to a server that needs one too.

use std::time::Duration;

use anyhow::{anyhow, ensure};
use raftkv::client::Connector;

use super::Arguments;
use super::server::{Result, Server};

const TIMEOUT: Duration = Duration::from_secs(10);

/// Whether a server serves clients without a password or a certificate, if that shows. It is first
/// asked with them, so that a server that cannot be reached or is not ready does not pass for a closed one.
pub fn is_open(connector: &Connector, server: &mut Server) -> Result<Option<bool>> {
    match server.0.command(&["PING"]) {
        Err(raftkv::client::ClientError::Reply(reply)) if reply.text.starts_with("NOPERM") => {}
        answered => _ = answered.map_err(|error| anyhow!(error))?,
    }
    Ok(connector.is_open_to_anyone(server.0.endpoint(), TIMEOUT))
}

/// Fails unless the source is known to be open, or the target to be closed. `remedy` says how to give the target a login.
pub fn check(
    arguments: &Arguments,
    is_source_open: Option<bool>,
    is_target_open: impl FnOnce() -> Result<Option<bool>>,
    remedy: &str,
) -> Result<()> {
    ensure!(
        arguments.without_login || is_source_open == Some(true) || is_target_open()? == Some(false),
        "the source requires a login, but the destination does not, so nothing was copied; \
         {remedy}, or pass --without-login to copy anyway"
    );
    Ok(())
}
