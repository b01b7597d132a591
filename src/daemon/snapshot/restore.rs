//! `raftkvd snapshot restore FILE`: creates a new cluster's data directory from a backup.
//!
//! The whole file is verified before the directory is touched. The new cluster has this node as its
//! only voter, a new lineage, and a revision above any that a client has seen.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{SystemTime, UNIX_EPOCH};

use rand::TryRng as _;
use rand::rngs::SysRng;

use raftkv::config::{Config, NodeConfig};
use raftkv::kv::machine::StateMachine;
use raftkv::node::restore::{NewCluster, SnapshotRewriter, restored_header, unix_ms_of};
use raftkv::proto::snapshot::SnapshotHeader;
use raftkv::storage::restore::DirectoryBuilder;
use raftkv::types::{Lineage, Revision, WallClock};

use super::history::{History, Point, show_time};
use super::{for_each_chunk, state, verify};
use crate::daemon::arguments::RestoreArguments;
use crate::daemon::{FAULT, USAGE, fail, storage_options};

/// Runs the subcommand. Exits with 0, 1 or 2.
pub fn restore(arguments: &RestoreArguments) -> ExitCode {
    if !arguments.node.join.is_empty() {
        return fail(USAGE, "restore creates a new cluster and cannot be used with --join");
    }
    if !arguments.file.is_dir()
        && (arguments.until.is_some() || arguments.before_revision.is_some())
    {
        return fail(
            USAGE,
            "--until and --before-revision need the directory of a continuous backup",
        );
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

/// A verified backup.
enum Source {
    /// A snapshot file. If it came from standard input, the copy is kept open.
    File(PathBuf, Option<File>),
    State(Box<StateMachine>),
}

fn open(arguments: &RestoreArguments) -> Result<(Source, SnapshotHeader), String> {
    let path = &arguments.file;
    if path.is_dir() {
        let point = match (arguments.until, arguments.before_revision) {
            (Some(time), _) => Point::Until(unix_ms(time)),
            (_, Some(revision)) => Point::BeforeRevision(Revision(revision)),
            _ => Point::Latest,
        };
        let histories = History::find(path)?;
        let [history] = &histories[..] else {
            let names = histories.iter().map(|it| format!("\n  {}", it.directory.display()));
            let names: String = names.collect();
            return Err(format!(
                "the backup has several lineages; name one (oldest first):{names}"
            ));
        };
        let mut machine = history.state_at(point)?;
        let header = state::header_of(&mut machine, history.header().cluster)?;
        return Ok((Source::State(machine.into()), header));
    }
    let copy = (path == Path::new("-")).then(|| {
        let mut copy = tempfile::tempfile()?;
        io::copy(&mut io::stdin(), &mut copy).map(|_| copy)
    });
    let copy =
        copy.transpose().map_err(|error| format!("cannot buffer standard input: {error}"))?;
    let path =
        copy.as_ref().map_or(path.clone(), |it| format!("/proc/self/fd/{}", it.as_raw_fd()).into());
    let renamed = |problem: String| match copy {
        Some(_) => problem.replace(&*path.to_string_lossy(), "standard input"),
        None => problem,
    };
    let header = verify(&path).map_err(renamed)?.header;
    Ok((Source::File(path, copy), header))
}

/// Writes a snapshot file as the new cluster's. Returns its number of records and its revision.
fn rewrite(
    directory: &mut DirectoryBuilder,
    (new, nodes): (NewCluster, &[NodeConfig]),
    header: &SnapshotHeader,
    path: &Path,
) -> Result<(u64, Revision), String> {
    let header = restored_header(header, &new).map_err(|error| error.to_string())?;
    let mut rewriter = SnapshotRewriter::new(new).with_members(nodes);
    for_each_chunk(path, "restoring", |bytes| {
        let mut output = Vec::new();
        rewriter.feed(bytes, &mut output).map_err(|error| error.to_string())?;
        directory.write(header.id, output).map_err(|error| error.to_string())
    })?;
    let mut output = Vec::new();
    let (_, end) = rewriter.finish(&mut output).map_err(|error| error.to_string())?;
    directory.write(header.id, output).map_err(|error| error.to_string())?;
    Ok((end.records, header.revision))
}

fn restore_into(arguments: &RestoreArguments, config: &Config) -> Result<String, String> {
    let (source, header) = open(arguments)?;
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
    let new = (new_cluster(config, &founding), nodes);
    let (records, revision) = match source {
        Source::File(path, _copy) => rewrite(&mut founding, new, &header, &path)?,
        Source::State(mut machine) => {
            let revision = state::write(&mut founding, new, &header, &mut machine)?;
            let time = show_time(unix_ms_of(&header, header.clock));
            println!("the data is as of {time}, revision {}", header.revision);
            (machine.store().stored() as u64, revision)
        }
    };
    founding.finish().map_err(|error| error.to_string())?;
    let (own, name) = (config.own(), &config.cluster.name);
    if nodes.len() > 1 {
        return Ok(format!(
            "restored {} records into {}\n\
             new cluster \"{name}\" (lineage {:016x}); revisions continue after {revision}\n\
             start all nodes, the others with empty data directories, and wait until RAFT NODES \
             shows vote=yes for each\n",
            records,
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
        records,
        config.data_dir.display(),
        config.id,
        lineage.0,
        own.peer,
        own.client,
    ))
}

fn unix_ms(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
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
    NewCluster {
        cluster: founding.cluster(),
        server: config.id,
        incarnation: founding.incarnation(),
        peer: own.peer.clone(),
        client: own.client.clone(),
        http: own.http.clone().unwrap_or_default(),
        founded: WallClock(unix_ms(SystemTime::now())),
    }
}
