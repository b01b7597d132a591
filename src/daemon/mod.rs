//! The command line and subcommands of raftkvd. The node itself is in the library.
//!
//! Every subcommand exits with 0, [`FAULT`] or [`USAGE`].

pub mod arguments;
pub mod cert;
pub mod check;
mod configuration;
pub mod demo;
pub mod health;
pub mod init;
pub mod inspect;
mod journal;
mod log_queue;
pub mod recover_quorum;
pub mod run;
pub mod snapshot;

use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::process::ExitCode;

use raftkv::config::Config;
use raftkv::storage;

/// Exit code for a runtime failure: a held lock, corruption, a disk error or a failed assertion.
pub const FAULT: u8 = 1;
/// Exit code for an invalid command line or configuration.
pub const USAGE: u8 = 2;

/// Prints `problem` on one line and returns the exit code.
pub fn fail(code: u8, problem: &str) -> ExitCode {
    eprintln!("raftkvd: {problem}");
    ExitCode::from(code)
}

/// The exit code of a subcommand that writes files.
pub fn finish(result: Result<(), String>) -> ExitCode {
    result.map_or_else(|problem| fail(USAGE, &problem), |()| ExitCode::SUCCESS)
}

/// Creates a file that must not exist yet.
fn create_file(path: &Path, contents: &str, mode: u32) -> Result<(), String> {
    let file = std::fs::OpenOptions::new().write(true).create_new(true).mode(mode).open(path);
    file.and_then(|mut file| file.write_all(contents.as_bytes()))
        .map_err(|error| format!("{}: {error}", path.display()))
}

/// The storage options for `config`. The data directory may be a symlink, as systemd creates for a
/// service's state, but the files in it may not.
pub fn storage_options(config: &Config) -> storage::Options {
    storage::Options {
        dir: config.data_dir.canonicalize().unwrap_or_else(|_| config.data_dir.clone()),
        cluster: config.cluster.name.clone(),
        server: config.id,
        has_others: config.cluster.nodes.len() > 1 || !config.join.is_empty(),
        sync: config.storage.sync,
        segment_bytes: config.storage.segment_bytes,
    }
}
