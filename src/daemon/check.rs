//! `raftkvd check`: validates and prints a configuration without changing the data directory or
//! binding a port.

use std::fmt::Write as _;
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context as _, Error, Result, anyhow, bail, ensure};
use raftkv::client::{Builder, Client, Wire};
use raftkv_config::{Settings, SyncMode};
use raftkv_kv::acl::DEFAULT;
use raftkv_node::placement;
use raftkv_proto::reply_decoder::Value;
use raftkv_proto::unready::password_remedy;
use raftkv_raft::membership::Member;
use raftkv_storage::inspection::unlocked_state;

use super::arguments::NodeArguments;
use super::replay::membership;
use super::{USAGE, data_dir, fail_with, health, journal, storage_options};

/// Exits with 0 if a node with this configuration could serve, or else with 2.
pub fn check(arguments: &NodeArguments) -> ExitCode {
    let checked = arguments.load().and_then(|config| {
        journal::check(&config)?;
        data_dir::check(arguments, &config)?;
        check_membership(&config)?;
        raftkv_server::tls::peer_problem(&config)
            .map_or(Ok(()), |problem| Err(anyhow!(problem)))?;
        check_clients(&config).map(|()| config)
    });
    match checked {
        Ok(config) => {
            print!("{}", describe(&config));
            ExitCode::SUCCESS
        }
        Err(problem) => fail_with(USAGE, &problem),
    }
}

/// Fails if the node would be refused as a member with this configuration. Its own log does not have a
/// `RAFT MOVE` that was sent while it was stopped, so the other nodes are asked about its address too.
fn check_membership(config: &Settings) -> Result<()> {
    let Ok(stored) = unlocked_state(&storage_options(config).dir) else { return Ok(()) };
    let members = membership(stored.snapshot.as_ref().map(|(_, header)| header), &stored.entries);
    let Some(members) = members else { return Ok(()) };
    placement::check_join(config, &members).map_err(Error::msg)?;
    let own = format!("peer={}", config.own().peer);
    let lists_own = |member: &Member| {
        let mut node =
            health::open(config, with_password(config), &member.client, Wire::Text).ok()?;
        let list = text(&node.call(&["RAFT", "NODES"], health::TIMEOUT).ok()?);
        let line = list.lines().find(|line| line.starts_with(&format!("id={} ", config.id)))?;
        line.split(' ').any(|field| field.eq_ignore_ascii_case(&own)).then_some(())
    };
    let mut others = members.members().iter().filter(|member| member.id != config.id);
    placement::check_address(config, &members)
        .or_else(|problem| others.find_map(lists_own).context(problem))
}

fn with_password(config: &Settings) -> Builder {
    config.client_files()[3].into_iter().fold(Client::builder(), Builder::password_file)
}

fn text(value: &Value) -> String {
    match value {
        Value::Bulk(bytes) | Value::Text(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        _ => String::new(),
    }
}

/// Fails if protected mode would make the node fail its health check. The users are in the data, so
/// the running node is asked for them. A node that joins a cluster gets them from there.
fn check_clients(config: &Settings) -> Result<()> {
    let Some(listener) = config.guarded_listener() else { return Ok(()) };
    let has_file = config.client_files()[3].is_some();
    let doubt = |text: &str| {
        eprintln!(
            "raftkvd: warning: {text}; without a password, protected mode refuses other hosts"
        );
        false
    };
    let is_open = match data_dir::has_store(&config.data_dir).then(|| is_default_user_open(config))
    {
        None => !has_file && config.join.is_empty(),
        Some(Ok(true)) if has_file => doubt(
            "the running node requires no password, so it has not read auth.password_file yet, or \
             a command has removed the password and only CONFIG SET requirepass can set one",
        ),
        Some(Ok(is_open)) => is_open,
        Some(Err(_)) if has_file => false,
        Some(Err(error)) => doubt(&format!("cannot ask the node about its users ({error})")),
    };
    ensure!(
        !is_open,
        "the default user has no password, so protected mode would refuse other hosts on {listener}, and the \
         node would not be ready; {}",
        password_remedy()
    );
    Ok(())
}

/// Asks the running node whether its default user needs no password.
fn is_default_user_open(config: &Settings) -> Result<bool> {
    let file = config.client_files()[3];
    let mut node = match health::connect(config, with_password(config)) {
        Err(error) if error.to_string().contains("DENIED") => return Ok(true),
        connected => connected?,
    };
    let open = format!("user {DEFAULT} on nopass");
    match node.call(&["ACL", "LIST"], health::TIMEOUT)? {
        Value::Array(users) => Ok(users.iter().any(|user| text(user).starts_with(&open))),
        Value::Error(error) => match error.split(' ').next() {
            Some("NOAUTH") => Ok(false),
            Some("NOPERM" | "DENIED") if file.is_none() => Ok(true),
            _ => bail!(error),
        },
        other => bail!("it has answered {other:?}"),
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
    if let Some(warning) = config.warning() {
        line("warning", warning);
    }
    if config.may_refuse_host_names() {
        let rule = "without a password, HTTP refuses host names other than this node's";
        line("note", format!("{rule}; list those that clients use in http.allowed_hosts"));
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
