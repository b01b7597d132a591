//! The demo's configuration files: one per node, written on the first run and then reused.
//!
//! An existing demo resumes from its files, because the nodes' data records their addresses.
//! Conflicting options are rejected.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use raftkv::config::{Overrides, Settings};
use raftkv::limits;

use crate::daemon::arguments::{DemoArguments, NodeArguments};
use crate::daemon::cert;

const NODES: u16 = 3;
const BASE_PORT: u16 = 7100;
const PEER_OFFSET: u16 = 100;
const HTTP_OFFSET: u16 = 200;
/// The settings that `init` writes, except `drain_ms`: the demo has no load balancer, and Ctrl-C
/// should stop it at once.
const CLIENT_SETTINGS: &str =
    "[client]\nalways_primary = true\ncluster_view = true\nunavailable_error = \"loading\"\n";

/// The configuration and paths of one demo node.
pub struct NodeFiles {
    pub config: Settings,
    /// The node's configuration file.
    pub file: PathBuf,
    /// The node's data directory.
    pub data: PathBuf,
    /// The node's log file.
    pub log: PathBuf,
}

/// Reads the demo in the directory, or writes a new one.
///
/// # Errors
/// A one-line message for the operator.
pub fn prepare(arguments: &DemoArguments) -> Result<Vec<NodeFiles>> {
    std::fs::create_dir_all(&arguments.dir)
        .with_context(|| format!("--dir: {}", arguments.dir.display()))?;
    let dir = std::path::absolute(&arguments.dir)
        .with_context(|| format!("--dir: {}", arguments.dir.display()))?;
    if config_path(&dir, 1).exists() { resume(arguments, &dir) } else { create(arguments, &dir) }
}

fn config_path(dir: &Path, id: u16) -> PathBuf {
    dir.join(format!("node{id}.toml"))
}

fn create(arguments: &DemoArguments, dir: &Path) -> Result<Vec<NodeFiles>> {
    let nodes = arguments.nodes.unwrap_or(NODES);
    let base = arguments.base_port.unwrap_or(BASE_PORT);
    if nodes == 0 || usize::from(nodes) > limits::MEMBERS {
        bail!("--nodes: is {nodes}, expected 1 to {}", limits::MEMBERS);
    }
    let highest = u16::MAX - HTTP_OFFSET - nodes;
    if base > highest {
        bail!("--base-port: is {base}, expected at most {highest}");
    }
    if arguments.secure {
        let settings = Settings::parse(&text(dir, 1, nodes, base), &Overrides::default())?;
        cert::secure(dir, &settings.cluster.nodes, &[])?;
    }
    // Node 1's file is written last, so its presence means that all the files exist.
    for id in (1..=nodes).rev() {
        let path = config_path(dir, id);
        let security = if arguments.secure {
            format!("\n{}", cert::sections(id.into()))
        } else {
            String::new()
        };
        std::fs::write(&path, text(dir, id, nodes, base) + &security)
            .with_context(|| path.display().to_string())?;
    }
    read(dir)
}

fn text(dir: &Path, id: u16, nodes: u16, base: u16) -> String {
    let data = dir.join(format!("node{id}"));
    let data = toml::Value::String(data.display().to_string());
    let mut text = format!("id = {id}\ndata_dir = {data}\n");
    for id in 1..=nodes {
        let (peer, client, http) = (base + PEER_OFFSET + id, base + id, base + HTTP_OFFSET + id);
        write!(
            text,
            "\n[[cluster.node]]\nid = {id}\npeer = \"127.0.0.1:{peer}\"\n\
             client = \"127.0.0.1:{client}\"\nhttp = \"127.0.0.1:{http}\"\n"
        )
        .expect("writing to a String cannot fail");
    }
    text + "\n[cluster]\nname = \"demo\"\n\n" + CLIENT_SETTINGS
}

fn resume(arguments: &DemoArguments, dir: &Path) -> Result<Vec<NodeFiles>> {
    let nodes = read(dir)?;
    let held = nodes.len();
    let shown = arguments.dir.display();
    if arguments.nodes.is_some_and(|asked| usize::from(asked) != held) {
        bail!(
            "--nodes: {shown} contains a demo with --nodes {held}; omit --nodes or use another \
             --dir"
        );
    }
    if arguments.secure && nodes[0].config.client_files().contains(&None) {
        bail!("--secure: {shown} contains a plaintext demo; use another --dir");
    }
    let first = nodes.first().map(|node| node.config.own().client.clone()).unwrap_or_default();
    let asked = arguments.base_port.map(|base| format!("127.0.0.1:{}", base.saturating_add(1)));
    if asked.is_some_and(|asked| asked != first) {
        bail!(
            "--base-port: {shown} contains a demo whose node 1 is at {first}; omit --base-port or \
             use another --dir"
        );
    }
    Ok(nodes)
}

/// Reads the files of all nodes that node 1's file lists.
fn read(dir: &Path) -> Result<Vec<NodeFiles>> {
    let mut nodes = vec![read_one(dir, 1)?];
    let listed = nodes[0].config.cluster.nodes.len();
    for id in 2..=listed as u16 {
        nodes.push(read_one(dir, id)?);
    }
    Ok(nodes)
}

fn read_one(dir: &Path, id: u16) -> Result<NodeFiles> {
    let file = config_path(dir, id);
    let data = dir.join(format!("node{id}"));
    // Override `data_dir`, because the demo may have been moved since the file was written.
    let node = NodeArguments {
        config: Some(file.clone()),
        data_dir: Some(data.clone()),
        ..NodeArguments::default()
    };
    Ok(NodeFiles { config: node.load()?, file, data, log: dir.join(format!("node{id}.log")) })
}
