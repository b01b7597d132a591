//! `raftkvd check`: validates and prints a configuration without touching the data directory or
//! binding a port.

use std::fmt::Write as _;
use std::path::Path;
use std::process::ExitCode;

use raftkv::config::{Settings, SyncMode};

use super::arguments::NodeArguments;
use super::{USAGE, fail_with, journal};

/// Exits with 0 if the configuration is valid, or else with 2.
pub fn check(arguments: &NodeArguments) -> ExitCode {
    let config = arguments.load();
    match config.and_then(|config| journal::check(&config).map(|()| config)) {
        Ok(config) => {
            print!("{}", describe(&config));
            ExitCode::SUCCESS
        }
        Err(problem) => fail_with(USAGE, &problem),
    }
}

fn describe(config: &Settings) -> String {
    let nodes = &config.cluster.nodes;
    let (client, client_key) = config.client_listen();
    let (peer, peer_key) = config.peer_listen();
    let (low, high) = config.raft.election_timeout;
    let mut text = String::new();
    let mut line = |name: &str, value: String| {
        writeln!(text, "  {name:<10} {value}").expect("writing to a String cannot fail");
    };
    line("data", config.data_dir.display().to_string());
    line("clients", format!("{client} ({client_key})"));
    line("peers", format!("{peer} ({peer_key})"));
    if let Some(http) = config.http_listen() {
        line("http", http.to_owned());
    }
    if let Some(socket) = config.unix_socket() {
        line("socket", socket.to_owned());
        // This is no error, because systemd creates a runtime directory only at the start.
        let is_missing = |dir: &&Path| !dir.join(".").exists() && *dir != config.data_dir;
        if let Some(dir) = Path::new(socket).parent().filter(is_missing) {
            line(
                "warning",
                format!("{} does not exist; the node needs it to start", dir.display()),
            );
        }
    }
    if let Some(warning) = raftkv::tls::ca_warning(config) {
        line("warning", warning.to_owned());
    }
    if let Some(warning) = config.warning() {
        line("warning", warning);
    }
    if !config.join.is_empty() {
        line("join", config.join.join(", "));
    }
    line(
        "election",
        format!(
            "timeout {} to {} ms, heartbeat every {} ms",
            low.as_millis(),
            high.as_millis(),
            config.raft.heartbeat.as_millis()
        ),
    );
    line(
        "log",
        format!("segments of {} bytes, sync = {}", config.storage.segment_bytes, sync(config)),
    );
    line("snapshots", format!("after {} bytes of log, or more", config.storage.snapshot_log_bytes));
    line("quorum", format!("{} of {}", nodes.len() / 2 + 1, nodes.len()));
    for node in nodes {
        let http = node.http.as_ref().map_or(String::new(), |http| format!(", http {http}"));
        let address = format!("peer {}, client {}{http}", node.peer, node.client);
        line(&format!("node {}", node.id), address);
    }
    if nodes.len() > 1 && nodes.len().is_multiple_of(2) {
        let fewer = nodes.len() - 1;
        line("note", format!("{fewer} nodes tolerate as many failures as {}", nodes.len()));
    }
    text.push_str("settings\n");
    text.extend(config.effective_values().map(|(key, value)| format!("  {key} = {value}\n")));
    let name = &config.cluster.name;
    format!("node {} of {} in cluster \"{name}\"\n{text}", config.id, nodes.len())
}

fn sync(config: &Settings) -> &'static str {
    match config.storage.sync {
        SyncMode::Auto => "auto",
        SyncMode::Uring => "uring",
        SyncMode::Thread => "thread",
    }
}
