//! The settings of a node: parses `node.toml`, flags and variables into a validated [`Settings`].
//!
//! This crate does no I/O. The caller reads the file and the environment, so rejecting a
//! configuration has no side effects, and the simulator uses the same types as the server.
//!
//! 1. Collect what overrides the file: [`Overrides`] has the node's ID, data directory and `--join`
//!    addresses, and [`Sources`] has any key that a flag or a `RAFTKV_` variable sets.
//! 2. Call [`Settings::from_sources`] with the file's text, or [`Settings::parse`] if there are no
//!    `Sources`. A [`ConfigError`] is one line that names the key and the expected value.
//! 3. To reload, parse again. [`Settings::check_reload`] refuses a file that is not meant for this
//!    node, and [`Settings::reload`] takes over the keys that can change while the node runs.
//!
//! Each setting is declared once, in the table in `settings/table.rs`. The table drives the file,
//! the variables, `CONFIG GET` and `CONFIG SET`, `raftkvd check` and the reference page:
//!
//! ```text
//! [limits]
//! max_clients = 500                 in node.toml
//! RAFTKV_LIMITS_MAX_CLIENTS=500     in the environment
//! CONFIG SET maxclients 500         on a running node, under Redis's name
//! ```
//!
//! Only the topology (IDs, addresses and the data directory) is parsed apart from the table.
//! [`settings`] has the side of `CONFIG`. Types such as [`RaftConfig`] and [`TlsSettings`] are the
//! sections of the file.
#![warn(unreachable_pub)]

mod check;
mod error;
mod file;
mod security;
pub mod settings;
mod sources;
mod token;
mod values;

use std::path::PathBuf;

pub use error::ConfigError;
use raftkv_base::types::ServerId;
pub(crate) use security::AuthSettings;
pub use security::{ClientCertificates, PasswordHash, TlsMode, TlsSettings};
pub use settings::Settings;
pub use sources::{HOLD, Sources, parse_switch};
pub use token::Token;
pub use values::{ClientConfig, NodeConfig, RaftConfig, Readmit, Redirect, SyncMode};
pub(crate) use values::{ClusterConfig, LimitsConfig, ListenConfig, LogConfig, StorageConfig};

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
