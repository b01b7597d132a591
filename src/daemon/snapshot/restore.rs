//! `raftkvd snapshot restore FILE`: creates a new cluster's data directory from a backup.
//!
//! The directory is marked first, and the whole file is verified before anything else is written. The
//! new cluster has a new lineage, and a revision above any that a client has seen. This node is its
//! only voter until the other configured nodes have copied the data.

use std::io;
use std::path::Path;
use std::process::ExitCode;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, anyhow, ensure};
use raftkv_backup::history::{Point, Restored, only_lineage, with_histories};
use raftkv_backup::location::Location;
use raftkv_backup::packing::Keys;
use raftkv_backup::panics::catch;
use raftkv_backup::snapshot::{for_each_chunk, incompleteness, name_warning, refuse_unless};
use raftkv_backup::time::{Moment, show_time};
use raftkv_backup::{Error, ErrorKind, snapshot};
use raftkv_base::types::{Lineage, Revision, WallClock};
use raftkv_config::{NodeConfig, Settings};
use raftkv_kv::acl::Users;
use raftkv_kv::machine::StateMachine;
use raftkv_node::diagnosis::quoted;
use raftkv_proto::snapshot::SnapshotHeader;
use raftkv_raft::membership::Membership;
use raftkv_replica::restore::{NewCluster, SnapshotRewriter, restored_header, unix_ms_of};
use raftkv_storage::restore::DirectoryBuilder;
use raftkv_sys::files::TemporaryFile;
use rand::TryRng as _;
use rand::rngs::SysRng;

use super::{awaiting, state};
use crate::daemon::arguments::{NodeArguments, RestoreArguments};
use crate::daemon::dropping::{self, Plan};
use crate::daemon::{FAULT, USAGE, data_dir, fail, fail_with, members, storage_options};

/// Runs the subcommand. Exits with 0, 1 or 2.
pub fn restore(arguments: &RestoreArguments) -> ExitCode {
    if !arguments.node.join.is_empty() {
        return fail(USAGE, "restore creates a new cluster and cannot be used with --join");
    }
    let claim = |config| data_dir::claim(&arguments.node, &config).map(|()| config);
    let config = match arguments.node.parse().and_then(claim) {
        Ok(config) => config,
        Err(problem) => return fail_with(USAGE, &problem),
    };
    if let Err(problem) = awaiting::prepare(&config.data_dir) {
        return fail_with(FAULT, &problem);
    }
    if arguments.dropping.deny_command && !arguments.drop_panicking {
        return fail(USAGE, "--deny-command needs --drop-panicking");
    }
    let location = match Location::parse(arguments.file.as_os_str()) {
        Ok(location) => location,
        Err(error) => return fail(USAGE, &error.message),
    };
    let keys = match arguments.keys.read() {
        Ok(keys) => keys,
        Err(error) => return fail(USAGE, &error.message),
    };
    let point = match location.is_directory() {
        Ok(true) => Some(Point::of(arguments.until, arguments.before_revision)),
        Ok(false) if arguments.until.is_none() && arguments.before_revision.is_none() => None,
        Ok(false) => {
            let rule = "--until and --before-revision need the directory of a continuous backup";
            return fail(USAGE, &format!("{rule}, and {location} is not one"));
        }
        Err(error) => return fail(FAULT, &error.message),
    };
    match arguments.until.map(Moment::explain).transpose() {
        Ok(line) => line.iter().for_each(|line| eprintln!("{line}")),
        Err(problem) => return fail(USAGE, &problem),
    }
    let backup = match point {
        Some(point) => open_directory(&location, &keys, point, arguments, &config),
        None => open_file(&location, &keys, arguments, &config),
    };
    dropping::finish(backup.and_then(|backup| restore_into(backup, arguments, &config)))
}

/// A verified backup, its header, and the nodes of the new cluster.
type Opened = (Source, SnapshotHeader, Vec<NodeConfig>);

fn nodes_of(
    membership: &[u8],
    arguments: &RestoreArguments,
    config: &Settings,
) -> Result<Vec<NodeConfig>> {
    let members = Membership::decode(membership).unwrap_or_else(Membership::empty);
    members::for_restore(config, &members, arguments.take_members_from)
}

/// A verified backup.
enum Source {
    /// A local snapshot file. If it is a temporary copy, that is kept open.
    File(Location, Keys, Option<TemporaryFile>),
    State(Box<StateMachine>),
}

fn warn(warnings: impl IntoIterator<Item = impl std::fmt::Display>) {
    warnings.into_iter().for_each(|warning| eprintln!("warning: {warning}"));
}

/// Refuses a backup that may be incomplete or is from a cluster with another name, unless a flag allows it.
fn check_backup(
    name: &dyn std::fmt::Display,
    (header, lineage, is_migrating): (&SnapshotHeader, Option<u64>, bool),
    arguments: &RestoreArguments,
    config: &Settings,
) -> raftkv_backup::Result<()> {
    let incomplete = incompleteness(header, is_migrating);
    refuse_unless((arguments.allow_incomplete, "--allow-incomplete"), name, incomplete)?;
    let foreign = name_warning(header, lineage, &config.cluster.name);
    refuse_unless((arguments.other_cluster, "--other-cluster"), name, foreign)
}

fn check_login(users: &Users, config: &Settings) -> Result<()> {
    ensure!(
        users.have_login(config),
        "the backup's cluster requires a login, and with this configuration no user could log in; \
         set auth.password_file, whose password can be a new one, or auth.recovery_password_file"
    );
    Ok(())
}

fn open_directory(
    location: &Location,
    keys: &Keys,
    point: Point,
    arguments: &RestoreArguments,
    config: &Settings,
) -> Result<Opened> {
    let ((Restored { machine, header }, membership), plan) = Plan::find(|salvage| {
        let replayed = with_histories(location, keys, |histories| {
            let history = only_lineage(histories)?;
            let restored = history.salvage_at(point, salvage);
            if let Some(caught) = history.take_panic().filter(|_| arguments.drop_panicking) {
                return Ok(Err(caught));
            }
            let restored = restored?;
            warn(history.skipped());
            let found =
                (&restored.header, history.lineage(), snapshot::is_migrating(&restored.machine));
            check_backup(location, found, arguments, config)?;
            Ok(Ok((restored, history.last_membership()?.unwrap_or_default())))
        });
        Ok(replayed??)
    })?;
    check_login(snapshot::users_of(&machine), config)?;
    let nodes = nodes_of(&membership, arguments, config)?;
    prepare_state((machine, &header, nodes), plan, arguments, config)
}

/// With `--drop-panicking`, drops the keys that would cause a panic, and confirms the whole plan.
fn prepare_state(
    (mut machine, header, nodes): (StateMachine, &SnapshotHeader, Vec<NodeConfig>),
    mut plan: Plan,
    arguments: &RestoreArguments,
    config: &Settings,
) -> Result<Opened> {
    match arguments.drop_panicking {
        true => plan.look_ahead(&mut machine)?,
        false => state::try_snapshot(&mut machine)
            .map_err(|error| anyhow!("{error}. Use another binary, or --drop-panicking"))?,
    }
    if !plan.sites.is_empty() {
        plan.confirm(&mut machine, &arguments.dropping, &config.cluster.name)?;
    }
    let header = state::header_of(&mut machine, header.cluster)?;
    Ok((Source::State(machine.into()), header, nodes))
}

/// The file is read twice, so standard input and a remote file are copied first, as they are.
fn open_file(
    location: &Location,
    keys: &Keys,
    arguments: &RestoreArguments,
    config: &Settings,
) -> Result<Opened> {
    let is_stdin = matches!(location, Location::Local(path) if path == Path::new("-"));
    let name = if is_stdin { "standard input".to_owned() } else { location.to_string() };
    let mut copy = None;
    if is_stdin || matches!(location, Location::Remote(..)) {
        let place = format!("cannot copy {name} to TMPDIR ({})", std::env::temp_dir().display());
        let failed = |error| Error::of_io(&place, &error);
        let file = &mut copy.insert(TemporaryFile::new().map_err(failed)?).as_file();
        match is_stdin {
            true => io::copy(&mut io::stdin(), file).map(drop).map_err(failed)?,
            false => location.for_each_chunk(Some("downloading"), |chunk| {
                io::Write::write_all(file, chunk).map_err(failed)
            })?,
        }
    }
    let local = copy.as_ref().map_or(location.clone(), |copy| Location::Local(copy.path()));
    let contents = snapshot::verify(&local, keys, Some("verifying"))
        .map_err(|error| anyhow!(error.message.replacen(&local.to_string(), &name, 1)))?;
    check_backup(&name, (&contents.header, None, contents.is_migrating), arguments, config)?;
    check_login(&contents.users, config)?;
    let nodes = nodes_of(&contents.header.membership, arguments, config)?;
    if arguments.drop_panicking {
        let ((header, machine), plan) = Plan::find(|salvage| {
            Ok(catch(|| snapshot::load(&local, keys, Some("loading"), salvage))??)
        })?;
        return prepare_state((machine, &header, nodes), plan, arguments, config);
    }
    Ok((Source::File(local, keys.clone(), copy), contents.header, nodes))
}

/// Writes a snapshot file as the new cluster's. Returns its number of records and its revision.
fn rewrite(
    directory: &mut DirectoryBuilder,
    (new, nodes): (NewCluster, &[NodeConfig]),
    header: &SnapshotHeader,
    (file, keys): (&Location, &Keys),
) -> Result<(u64, Revision)> {
    let header = restored_header(header, &new)?;
    let mut rewriter = SnapshotRewriter::new(new).with_members(nodes);
    for_each_chunk(file, keys, Some("restoring"), |bytes| {
        let mut output = Vec::new();
        rewriter.feed(bytes, &mut output).map_err(|it| Error::new(ErrorKind::Damaged, file, it))?;
        let written = directory.write(header.id, output);
        written.map_err(|error| Error { kind: ErrorKind::Unavailable, message: error.to_string() })
    })?;
    let mut output = Vec::new();
    let (_, end) = rewriter.finish(&mut output)?;
    directory.write(header.id, output)?;
    Ok((end.records, header.revision))
}

/// With `--cluster`, only the node with the lowest ID gets the data, so every node's configuration
/// must list the same nodes.
fn restore_into(
    (source, header, nodes): Opened,
    arguments: &RestoreArguments,
    config: &Settings,
) -> Result<String> {
    let nodes = &nodes[..];
    if let Some(first) = nodes.first().filter(|first| arguments.cluster && first.id != config.id) {
        return Ok(format!(
            "the backup is valid, and {} is empty\n\
             restore on server {} too, then start all nodes: this one waits for the data from there\n",
            config.data_dir.display(),
            first.id
        ));
    }
    members::check_founder(config, nodes)?;
    let lineage = Lineage::copy_of(snapshot::fingerprint(&header, &config.cluster.name), random()?);
    let options = storage_options(config);
    let mut founding = DirectoryBuilder::begin(&options, lineage)?;
    let new = (new_cluster(config, &founding), nodes);
    let (records, revision) = match source {
        Source::File(file, keys, _copy) => rewrite(&mut founding, new, &header, (&file, &keys))?,
        Source::State(mut machine) => {
            let revision = state::write(&mut founding, new, &header, &mut machine)?;
            (machine.store().stored() as u64, revision)
        }
    };
    founding.finish()?;
    let time = show_time(unix_ms_of(&header, header.clock));
    println!("the data is as of {time}, revision {}", header.revision);
    let name = &config.cluster.name;
    if nodes.len() > 1 {
        return Ok(format!(
            "restored {} records into {}\n\
             new cluster \"{name}\" (lineage {:016x}); revisions continue after {revision}\n\
             its members are {}\n\
             start all nodes, the others with empty data directories; the cluster serves once a \
             majority has the data\n",
            records,
            config.data_dir.display(),
            lineage.0,
            members::describe(nodes),
        ));
    }
    Ok(format!(
        "restored {} records into {}\n\
         server {} is the only member of a new cluster \"{name}\" (lineage {:016x})\n\
         revisions continue after {revision}\n{}",
        records,
        config.data_dir.display(),
        config.id,
        lineage.0,
        steps_to_grow(config, &arguments.node),
    ))
}

/// What the operator does next with the only member of a new cluster.
pub fn steps_to_grow(config: &Settings, arguments: &NodeArguments) -> String {
    if let Some(file) = arguments.config.as_ref().filter(|_| !config.is_discovered()) {
        return format!(
            "start it; then, for each additional node, run this and the commands that it prints:\n  \
             raftkvd add-node -c {} HOST\n",
            quoted(&file.display().to_string())
        );
    }
    let NodeConfig { peer, client, .. } = config.own();
    let join = match config.would_bootstrap_alone() {
        true => " (if it will grow, with `--join` and the peer address of another server)",
        false => "",
    };
    format!(
        "start it{join}; then, for each additional server, with an empty data directory:\n  \
         raftkvd -c node.toml --id N --join {peer}\n  \
         {} RAFT ADD N peer-address client-address [http-address]\n",
        members::cli_line(config, arguments.config.as_deref(), client)
    )
}

fn unix_ms(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

/// The random part of a new lineage.
pub fn random() -> Result<u64> {
    SysRng.try_next_u64().context("system randomness is unavailable")
}

/// Describes a new cluster whose only member is this node.
pub fn new_cluster(config: &Settings, founding: &DirectoryBuilder) -> NewCluster {
    let own = config.own();
    NewCluster {
        cluster: founding.cluster(),
        lineage: founding.lineage(),
        server: config.id,
        incarnation: founding.incarnation(),
        peer: own.peer.clone(),
        client: own.client.clone(),
        http: own.http.clone().unwrap_or_default(),
        founded: WallClock(unix_ms(SystemTime::now())),
    }
}
