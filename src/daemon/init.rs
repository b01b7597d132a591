//! `raftkvd init`: a commented configuration file for each member.

use std::path::PathBuf;

use anyhow::{Context as _, Result, bail};
use raftkv::config::{NodeConfig, Settings};

use super::arguments::NodeArguments;
use super::{cert, create_file};

#[derive(clap::Args, Debug)]
pub struct InitArguments {
    /// The members, each as HOST[:PEER_PORT:CLIENT_PORT[:HTTP_PORT]]
    #[arg(required = true, value_name = "HOST")]
    hosts: Vec<String>,

    /// Where to write node1.toml, node2.toml and so on
    #[arg(long, default_value = ".")]
    dir: PathBuf,

    /// The directory under which each node keeps its data
    #[arg(long, value_name = "DIR", default_value = "/var/lib/raftkv")]
    data_dir: PathBuf,

    /// The cluster's name
    #[arg(long, default_value = "main")]
    name: String,

    /// Also create certificates and a password, and turn them on
    #[arg(long)]
    secure: bool,

    /// An additional name in every node's certificate, such as a load balancer's; can be repeated
    #[arg(long, value_name = "NAME", value_delimiter = ',', requires = "secure")]
    san: Vec<String>,
}

pub fn run(arguments: &InitArguments) -> Result<()> {
    let hosts: Vec<_> = arguments.hosts.iter().map(|host| host.trim_matches(',')).collect();
    let settings = vec![format!("cluster.name={}", arguments.name)];
    let settings = NodeArguments {
        id: Some(1),
        members: Some(hosts.join(",")),
        settings,
        ..NodeArguments::default()
    }
    .parse()?;
    let nodes = &settings.cluster.nodes;
    let path = |node: &NodeConfig| arguments.dir.join(format!("node{}.toml", node.id));
    if let Some(existing) = nodes.iter().map(path).find(|path| path.exists()) {
        bail!("{} already exists; nothing was written", existing.display());
    }
    std::fs::create_dir_all(&arguments.dir).with_context(|| arguments.dir.display().to_string())?;
    if arguments.secure {
        cert::secure(&arguments.dir, nodes, &arguments.san)?;
    }
    for node in nodes {
        create_file(&path(node), &text(arguments, &settings, node.id.0), 0o644)?;
        println!("created {} for {}", path(node).display(), node.client);
    }
    let secrets =
        if arguments.secure { " with nodeN.pem, nodeN.key, ca.pem and password" } else { "" };
    println!("Copy each file to its host{secrets}, and run: raftkvd -c nodeN.toml");
    Ok(())
}

fn text(arguments: &InitArguments, settings: &Settings, id: u64) -> String {
    let member = |NodeConfig { id, peer, client, http }: &NodeConfig| {
        let http = http.as_ref().map(|http| format!("http = {http:?}\n")).unwrap_or_default();
        format!("[[cluster.node]]\nid = {id}\npeer = {peer:?}\nclient = {client:?}\n{http}\n")
    };
    let comment = |line: &str| {
        if arguments.secure || line.is_empty() {
            format!("{line}\n")
        } else {
            format!("# {line}\n")
        }
    };
    format!(
        include_str!("init.toml"),
        id = id,
        data_dir =
            toml::Value::from(arguments.data_dir.join(format!("node{id}")).display().to_string()),
        name = settings.cluster.name,
        members = settings.cluster.nodes.iter().map(member).collect::<String>(),
        security = cert::sections(id).lines().map(comment).collect::<String>(),
    )
}
