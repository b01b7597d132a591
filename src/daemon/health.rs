//! `raftkvd health`: a health check for images that contain no other program.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, anyhow};
use raftkv::client::{Builder, Client, Connection, Wire};
use raftkv::config::Settings;
use raftkv::proto::reply_decoder::Value;

use super::arguments::NodeArguments;
use super::{FAULT, fail_with};

pub const TIMEOUT: Duration = Duration::from_secs(2);

pub fn run(arguments: &NodeArguments) -> ExitCode {
    match arguments.load().and_then(|settings| probe(&settings, Client::builder())) {
        Ok(_) => ExitCode::SUCCESS,
        Err(problem) => fail_with(FAULT, &problem),
    }
}

/// Connects to the node if it is healthy.
pub fn probe(settings: &Settings, builder: Builder) -> Result<Connection> {
    let mut connection = connect(settings, builder)?;
    match connection.call(&["RAFT", "HEALTH"], TIMEOUT)? {
        Value::Error(reason) => Err(anyhow!(reason)),
        _ => Ok(connection),
    }
}

/// Connects to the client port of the node on this machine.
pub fn connect(settings: &Settings, mut builder: Builder) -> Result<Connection> {
    let mut address =
        settings.client_listen().0.replace("0.0.0.0:", "127.0.0.1:").replace("[::]", "[::1]");
    if let [ca, Some(cert), Some(key), _] = settings.client_files() {
        builder = ca.into_iter().fold(builder.client_certificate(cert, key), Builder::ca_file);
        address.clone_from(&settings.own().client);
    }
    Ok(builder.into_parts()?.0.open(&address, Wire::Text, TIMEOUT)?)
}
