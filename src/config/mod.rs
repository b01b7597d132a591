//! Parses and validates node.toml into a [`Config`].
//!
//! Every [`ConfigError`] is one line that names the key and the expected value. This module does no
//! I/O, so rejecting a configuration has no side effects.

mod address;
mod cache_keys;
mod check;
mod error;
mod file;
mod notify;
mod security;
pub(crate) mod settings;
mod sources;
#[doc(hidden)]
pub mod text;
mod values;

use std::path::PathBuf;

pub use address::advertised_problem as address_problem;
#[doc(hidden)]
pub use cache_keys::CacheKeys;
pub use error::ConfigError;
#[doc(hidden)]
pub use error::ConfigError as Mistake;
pub use notify::NotifyFlags;
pub(crate) use security::{AuthSettings, ClientCertificates, PasswordHash, TlsMode, TlsSettings};
pub use settings::Settings;
#[doc(hidden)]
pub use sources::Sources;
pub use values::{
    ClientConfig, ClusterConfig, Config, LimitsConfig, ListenConfig, LogConfig, NodeConfig,
    RaftConfig, Readmit, Redirect, StorageConfig, SyncMode,
};

use crate::types::ServerId;

/// Command-line options that override the file.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Overrides {
    /// `--id`
    pub id: Option<ServerId>,
    /// `--data-dir`
    pub data_dir: Option<PathBuf>,
    /// `--join`
    pub join: Vec<String>,
}

impl Config {
    /// Parses `text`, a node.toml, and applies the command-line overrides.
    ///
    /// # Errors
    /// The first error in the file.
    pub fn parse(text: &str, overrides: &Overrides) -> Result<Config, ConfigError> {
        Settings::parse(text, overrides).map(|settings| Config::clone(&settings))
    }

    /// The default single-node configuration, which `raftkvd` uses when it has no file.
    ///
    /// # Errors
    /// An invalid override, such as `--id 0`.
    pub fn single(overrides: &Overrides) -> Result<Config, ConfigError> {
        Config::parse("", overrides)
    }

    /// This node's entry in the member list.
    pub fn own(&self) -> &NodeConfig {
        self.cluster
            .nodes
            .iter()
            .find(|node| node.id == self.id)
            .expect("validation ensures that the id is in the member list")
    }

    /// The bind address of the client port, and the key that sets it.
    pub fn client_listen(&self) -> (&str, &'static str) {
        match &self.listen.client {
            Some(address) => (address, "listen.client"),
            None => (&self.own().client, "cluster.node.client"),
        }
    }

    /// The bind address of the peer port, and the key that sets it.
    pub fn peer_listen(&self) -> (&str, &'static str) {
        match &self.listen.peer {
            Some(address) => (address, "listen.peer"),
            None => (&self.own().peer, "cluster.node.peer"),
        }
    }
}
