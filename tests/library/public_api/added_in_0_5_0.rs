//! What release 0.5.0 added to the `client` module.

use raftkv::client::Connector;

const _: fn(&Connector) -> u8 = Connector::database;
