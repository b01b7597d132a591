//! `raftkvd add-node`: the configuration of a node that joins a cluster, made from a member's.
//!
//! The new file has a `join` key, so the node waits to be added, also after it has lost its disk.
//! The command contacts no node. Nothing is written unless the result is a valid configuration.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use raftkv::config::{NodeConfig, Overrides, Settings, Sources};
use toml::{Table, Value};

use super::arguments::{NodeArguments, unless_empty};
use super::configuration::read_text;
use super::{cert, create_file};

#[derive(clap::Args, Debug)]
pub struct AddNodeArguments {
    /// The new node's host, and its ports if they are not 7201, 7101 and 7301
    #[arg(value_name = "HOST[:PEER_PORT:CLIENT_PORT[:HTTP_PORT]]")]
    host: String,

    /// The configuration file of a member
    #[arg(short, long, value_name = "FILE", env = unless_empty("RAFTKV_CONFIG"))]
    config: PathBuf,

    /// The new node's ID [default: the next that neither FILE nor a file beside it uses]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i64).range(1..))]
    id: Option<i64>,

    /// The ID of a member that the new node replaces
    #[arg(long, value_name = "N")]
    replace: Option<u64>,

    /// The new node's data directory [default: like the member's]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,

    /// The directory with ca.pem and ca.key [default: that of tls.ca_file]
    #[arg(long, value_name = "DIR")]
    ca_dir: Option<PathBuf>,
}

pub fn run(arguments: &AddNodeArguments) -> Result<()> {
    let source = &arguments.config;
    let base = source.parent().unwrap_or(Path::new(""));
    let member = NodeArguments { config: Some(source.clone()), ..NodeArguments::default() };
    let member = member.parse_as_any_member()?;
    let mut file: Table = read_text(source)?.trim_start_matches('\u{feff}').parse()?;
    ensure!(
        file.get("discovery").is_none_or(|it| it.get("dns").is_none()),
        "{} discovers its members by DNS; start the next host with the same file instead",
        source.display()
    );
    let mut members = member.cluster.nodes.clone();
    let path_of = |id: u64| base.join(format!("node{id}.toml"));
    let highest = members.iter().map(|node| node.id.0).max().unwrap_or(0);
    let unused = || (highest + 1..).find(|id| !path_of(*id).exists());
    let id = arguments.id.map(i64::cast_unsigned).or_else(unused).context("no ID is free")?;
    let path = path_of(id);
    ensure!(!members.iter().any(|it| it.id.0 == id), "--id {id}: a member has that ID");
    ensure!(!path.exists(), "{} already exists; nothing was written", path.display());
    let node = parse_node(id, &arguments.host)?;
    let shares_host = members.iter().any(|it| host_of(&it.peer) == host_of(&node.peer));
    let addresses = |it: &NodeConfig| [it.peer.to_lowercase(), it.client.to_lowercase()];
    let takes_address = members.iter().any(|it| {
        Some(it.id.0) == arguments.replace
            && addresses(it).iter().any(|address| addresses(&node).contains(address))
    });
    if let Some(old) = arguments.replace {
        if !members.iter().any(|it| it.id.0 == old) {
            warn(&format!("{} does not list node {old}; check its ID", source.display()));
        }
        // A lone member must admit its own successor.
        members.retain(|it| it.id.0 != old || member.cluster.nodes.len() == 1);
    }
    describe_topology(&mut file, &members, &node);
    let own_path = |path: &str| own_path(path, member.id.0, id, shares_host);
    let data_dir = file.get("data_dir").and_then(Value::as_str).unwrap_or("./raftkv-data");
    let data_dir = arguments.data_dir.clone().unwrap_or_else(|| own_path(data_dir));
    file.insert("data_dir".into(), data_dir.into());
    edit(&mut file, "log", "file", own_path);
    for (key, extension) in [("cert_file", "pem"), ("key_file", "key")] {
        let name = format!("node{id}.{extension}");
        edit(&mut file, "tls", key, |old| {
            Path::new(old).with_file_name(&name).display().to_string()
        });
    }

    let text = format!(
        "# `raftkvd check -c FILE` validates this file and prints every setting.\n\
         # Keep `join`: it stops this node from forming a cluster of its own.\n{file}"
    );
    let settings = Settings::from_sources(&text, &Overrides::default(), &Sources::default());
    let settings =
        settings.map_err(|error| anyhow::anyhow!("{}: {}", arguments.host, error.problem))?;
    let locate = |file: &str| raftkv::tls::locate(base, file);
    let mut needed = vec![path.clone()];
    if let ([Some(ca), Some(own)], [_, Some(installed)]) =
        (settings.certificate_files().map(|it| it.map(locate)), member.certificate_files())
    {
        let key = locate(file["tls"]["key_file"].as_str().unwrap_or_default());
        let files =
            cert::NodeFiles { ca: &ca, installed: &locate(installed), own: &own, key: &key };
        let verb = cert::issue_for_new_node(&files, arguments.ca_dir.as_deref(), &members, &node)?;
        println!("{verb} {}", own.display());
        needed.extend([own, key, ca]);
    }
    create_file(&path, &text, 0o644)?;
    println!("created {} for {}", path.display(), node.client);
    let passwords = file.get("auth").and_then(Value::as_table).into_iter().flatten();
    let passwords = passwords.filter(|(key, _)| key.ends_with("_file"));
    needed.extend(passwords.filter_map(|(_, file)| file.as_str()).map(locate));
    let change = match arguments.replace {
        // Two members cannot have one address, even for the time of a RAFT REPLACE.
        Some(old) if takes_address => vec![format!("REMOVE {old}"), "ADD".to_owned()],
        Some(old) => vec![format!("REPLACE {old}")],
        None => vec!["ADD".to_owned()],
    };
    print_steps(change, &needed, &members, &node);
    Ok(())
}

fn warn(text: &str) {
    eprintln!("raftkvd: warning: {text}");
}

fn parse_node(id: u64, host: &str) -> Result<NodeConfig> {
    let members = Some(format!("{id}={host}"));
    let arguments = NodeArguments { id: Some(id), members, ..NodeArguments::default() };
    match &arguments.parse()?.cluster.nodes[..] {
        [node] => Ok(node.clone()),
        _ => bail!("{host}: expected one host; add one node at a time"),
    }
}

fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

/// Replaces the keys that say who the node is and where it listens.
fn describe_topology(file: &mut Table, members: &[NodeConfig], node: &NodeConfig) {
    let table = |NodeConfig { id, peer, client, http }: &NodeConfig| {
        let addresses = [("peer", Some(peer)), ("client", Some(client)), ("http", http.as_ref())];
        let addresses =
            addresses.into_iter().filter_map(|(key, it)| Some((key, it?.clone().into())));
        let fields = addresses.chain([("id", Value::from(id.0.cast_signed()))]);
        fields.map(|(key, value)| (key.to_owned(), value)).collect::<Table>()
    };
    file.insert("id".into(), node.id.0.cast_signed().into());
    file.insert("join".into(), Vec::from_iter(members.iter().map(|it| it.peer.clone())).into());
    if let Value::Table(cluster) = file.entry("cluster").or_insert(Table::new().into()) {
        cluster
            .insert("node".into(), Vec::from_iter(members.iter().chain([node]).map(table)).into());
    }
    // Only a wildcard address means the same on another host.
    let own = table(node);
    file.get_mut("listen").and_then(Value::as_table_mut).into_iter().for_each(|listen| {
        listen.retain(|key, address| {
            let host = host_of(address.as_str().unwrap_or_default()).to_owned();
            let port = own.get(key).and_then(|it| Some(it.as_str()?.rsplit_once(':')?.1));
            *address = format!("{host}:{}", port.unwrap_or_default()).into();
            port.is_some() && ["", "0.0.0.0", "[::]"].contains(&&*host)
        })
    });
}

fn edit(file: &mut Table, section: &str, key: &str, change: impl FnOnce(&str) -> String) {
    if let Some(Value::String(text)) = file.get_mut(section).and_then(|it| it.get_mut(key)) {
        *text = change(text);
    }
}

/// The new node's version of a member's path. On a shared host it always differs.
fn own_path(path: &str, member: u64, id: u64, shares_host: bool) -> String {
    let path = path.trim_end_matches('/');
    let is_whole = |rest: &str| !rest.starts_with(|next: char| next.is_ascii_digit());
    match path.rsplit_once(&format!("node{member}")).filter(|(_, rest)| is_whole(rest)) {
        Some((start, rest)) => format!("{start}node{id}{rest}"),
        None if shares_host => format!("{path}-node{id}"),
        None => path.to_owned(),
    }
}

/// The last of the `RAFT` subcommands in `change` takes the new node's ID and addresses.
fn print_steps(
    mut change: Vec<String>,
    files: &[PathBuf],
    members: &[NodeConfig],
    NodeConfig { id, peer, client, http }: &NodeConfig,
) {
    let mut config = files[0].as_os_str();
    if !["127.0.0.1", "localhost", "[::1]"].contains(&host_of(peer)) {
        let files: Vec<_> = files.iter().map(|file| file.display().to_string()).collect();
        println!("Copy to {}: {}", host_of(peer), files.join(" "));
        config = Path::new(config).file_name().unwrap_or(config);
    }
    let endpoints: Vec<_> = members.iter().map(|member| member.client.as_str()).collect();
    let http = http.as_ref().map(|http| format!(" {http}")).unwrap_or_default();
    change.last_mut().into_iter().for_each(|it| *it += &format!(" {id} {peer} {client}{http}"));
    println!("Start the node, and then add it:");
    println!("  raftkvd -c {}", config.display());
    change.iter().for_each(|it| println!("  rkv-cli -c {} RAFT {it}", endpoints.join(",")));
}
