//! Parses and validates node.toml into a [`Settings`].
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
mod values;

use std::path::PathBuf;

pub use address::{advertised_problem as address_problem, is_local, is_loopback};
pub use cache_keys::CacheKeys;
pub use error::ConfigError;
pub use notify::NotifyFlags;
pub use security::OPT_OUT;
pub(crate) use security::{AuthSettings, ClientCertificates, PasswordHash, TlsMode, TlsSettings};
pub use settings::Settings;
pub use sources::{HOLD, Sources, parse_switch};
pub use values::{
    ClientConfig, ClusterConfig, LimitsConfig, ListenConfig, LogConfig, NodeConfig, RaftConfig,
    Readmit, Redirect, StorageConfig, SyncMode,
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
