//! `raftkvd snapshot restore FILE`: creates a new cluster's data directory from a backup.
//!
//! The whole file is verified before the directory is touched. The new cluster has this node as its
//! only voter, a new lineage, and a revision above any that a client has seen.

use std::process::ExitCode;
use std::time::{SystemTime, UNIX_EPOCH};

use rand::TryRng as _;
use rand::rngs::SysRng;

use raftkv::config::Config;
use raftkv::node::restore::{NewCluster, SnapshotRewriter, restored_header};
use raftkv::storage::restore::DirectoryBuilder;
use raftkv::types::{Lineage, WallClock};

use super::{for_each_chunk, verify};
use crate::daemon::arguments::RestoreArguments;
use crate::daemon::{FAULT, USAGE, fail, storage_options};

/// Runs the subcommand. Exits with 0, 1 or 2.
pub fn restore(arguments: &RestoreArguments) -> ExitCode {
    if !arguments.node.join.is_empty() {
        return fail(USAGE, "restore creates a new cluster and cannot be used with --join");
    }
    let config = match arguments.node.parse() {
        Ok(config) => config,
        Err(problem) => return fail(USAGE, &problem),
    };
    match restore_into(arguments, &config) {
        Ok(text) => {
            print!("{text}");
            ExitCode::SUCCESS
        }
        Err(problem) => fail(FAULT, &problem),
    }
}

fn restore_into(arguments: &RestoreArguments, config: &Config) -> Result<String, String> {
    let contents = verify(&arguments.file)?;
    let nodes = if arguments.cluster { &config.cluster.nodes[..] } else { &[] };
    if let Some(first) = nodes.first().filter(|first| first.id != config.id) {
        DirectoryBuilder::check_empty(&config.data_dir).map_err(|error| error.to_string())?;
        return Ok(format!(
            "the backup is valid, and {} is empty\n\
             restore on server {} too, then start all nodes: this one copies the data from there\n",
            config.data_dir.display(),
            first.id
        ));
    }
    let lineage = new_lineage()?;
    let options = storage_options(config);
    let mut founding =
        DirectoryBuilder::begin(&options, lineage).map_err(|error| error.to_string())?;
    let new = new_cluster(config, &founding);
    let header = restored_header(&contents.header, &new).map_err(|error| error.to_string())?;
    let (id, revision) = (header.id, header.revision);
    let mut refounding = SnapshotRewriter::new(new).with_members(nodes);
    for_each_chunk(&arguments.file, "restoring", |bytes| {
        let mut output = Vec::new();
        refounding.feed(bytes, &mut output).map_err(|error| error.to_string())?;
        founding.write(id, output).map_err(|error| error.to_string())
    })?;
    let mut output = Vec::new();
    let (_, end) = refounding.finish(&mut output).map_err(|error| error.to_string())?;
    founding.write(id, output).map_err(|error| error.to_string())?;
    founding.finish().map_err(|error| error.to_string())?;
    let (own, name) = (config.own(), &config.cluster.name);
    if nodes.len() > 1 {
        return Ok(format!(
            "restored {} records into {}\n\
             new cluster \"{name}\" (lineage {:016x}); revisions continue after {revision}\n\
             start all nodes, the others with empty data directories, and wait until RAFT NODES \
             shows vote=yes for each\n",
            end.records,
            config.data_dir.display(),
            lineage.0
        ));
    }
    Ok(format!(
        "restored {} records into {}\n\
         server {} is the only member of a new cluster \"{name}\" (lineage {:016x})\n\
         revisions continue after {revision}\n\
         start it; then, for each additional server, with an empty data directory:\n  \
         raftkvd -c node.toml --id N --join {}\n  \
         rkv-cli -c {} RAFT ADD N peer-address client-address\n\
         do not restore on the other nodes: each would become a separate cluster (see --cluster)\n",
        end.records,
        config.data_dir.display(),
        config.id,
        lineage.0,
        own.peer,
        own.client,
    ))
}

/// Generates a random lineage.
///
/// # Errors
/// System randomness is unavailable.
pub fn new_lineage() -> Result<Lineage, String> {
    let number = SysRng
        .try_next_u64()
        .map_err(|error| format!("system randomness is unavailable: {error}"))?;
    Ok(Lineage(number.max(1)))
}

/// Describes a new cluster whose only member is this node.
pub fn new_cluster(config: &Config, founding: &DirectoryBuilder) -> NewCluster {
    let own = config.own();
    let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    NewCluster {
        cluster: founding.cluster(),
        server: config.id,
        incarnation: founding.incarnation(),
        peer: own.peer.clone(),
        client: own.client.clone(),
        http: own.http.clone().unwrap_or_default(),
        founded: WallClock(since_1970.as_millis() as u64),
    }
}
