//! `raftkvd recover-quorum`: turns a stopped node into a one-member cluster after a majority is
//! permanently lost.
//!
//! The node's whole log is kept, committed or not. Acknowledged writes that it lacks are lost, and
//! there is no way to detect them. The command therefore asks for confirmation and keeps the old
//! files. It also starts a new lineage, so that returning members of the old cluster are refused,
//! and fence their cluster.

use std::process::ExitCode;

use anyhow::{Result, anyhow};
use raftkv_backup::panics::Caught;
use raftkv_base::limits;
use raftkv_config::Settings;
use raftkv_kv::machine::StateMachine;
use raftkv_kv::salvage::Salvage;
use raftkv_proto::entry::Recovered;
use raftkv_proto::snapshot::SnapshotHeader;
use raftkv_raft::membership::{Member, Membership};
use raftkv_storage::snapshot::catalog;
use raftkv_storage::{Storage, StorageError, quarantine};

use super::arguments::RecoverArguments;
use super::dropping::is_confirmed;
use super::replay::{membership, replay};
use super::snapshot::restore::steps_to_grow;
use super::snapshot::state;
use super::takeover::{listening, next_lineage, refuse_beside_majority};
use super::{FAULT, USAGE, fail, fail_with, storage_options};

/// Why recovery failed. The cases have different exit codes.
#[derive(Debug, thiserror::Error)]
enum RecoverError {
    #[error(
        "not confirmed: nothing was changed. Type the cluster's name at a terminal, or pass \
         --yes-i-lost-the-majority-for-good"
    )]
    NotConfirmed,
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error(transparent)]
    Other(#[from] anyhow::Error),
}

/// Runs the subcommand. Exits with 0, 1 or 2.
pub fn recover_quorum(arguments: &RecoverArguments) -> ExitCode {
    if !arguments.node.join.is_empty() {
        return fail(USAGE, "recover-quorum creates a new cluster and cannot be used with --join");
    }
    let config = match arguments.node.parse() {
        Ok(config) => config,
        Err(problem) => return fail_with(USAGE, &problem),
    };
    match recover(arguments, &config) {
        Ok(text) => {
            print!("{text}");
            ExitCode::SUCCESS
        }
        Err(error @ RecoverError::NotConfirmed) => fail(USAGE, &error.to_string()),
        Err(RecoverError::Storage(error)) => fail(FAULT, &error.to_string()),
        Err(RecoverError::Other(error)) => fail_with(FAULT, &error),
    }
}

fn recover(arguments: &RecoverArguments, config: &Settings) -> Result<String, RecoverError> {
    if !config.data_dir.join("meta").exists() {
        return Err(
            anyhow!("{} is not a data directory: not found", config.data_dir.display()).into()
        );
    }
    let options = storage_options(config);
    let (storage, recovered) = Storage::open_to_rescue(&options)?;
    let saved = recovered.snapshot.as_ref().map(|(header, _)| header);
    let Some(membership) = membership(saved, &recovered.entries) else {
        storage.close()?;
        let text = "there is no data in this directory: nothing to recover";
        let text = format!("{text}\n{}", describe_quarantined(config));
        return Err(anyhow!("{}", text.trim_end()).into());
    };
    let old = (recovered.lineage, &membership);
    if let Err(problem) = refuse_beside_majority(config, old, recovered.recovering.is_none()) {
        storage.close()?;
        return Err(problem.into());
    }
    eprint!("{}{}", warning(config, &recovered, &membership), describe_quarantined(config));
    if !arguments.yes_i_lost_the_majority_for_good && !is_confirmed(&config.cluster.name)? {
        storage.close()?;
        return Err(RecoverError::NotConfirmed);
    }
    let (header, mut machine) = load(config, &recovered)?;
    let lineage = next_lineage(config, old)?;
    let (revision, quarantine_dir) =
        state::replace(storage, (config, &[], lineage), &header, &mut machine)?;
    let origin = match lineage.is_successor() {
        true => "it replaces lineage {}, whose nodes stop serving when they find this one",
        false => "it is only a copy of lineage {}, because that lists this node at another address",
    };
    Ok(format!(
        "server {} is the only member of a new cluster \"{}\" (lineage {:016x}): {} records\n\
         revisions continue after {}\n\
         the old files are in {}\n\
         {}\n{}",
        config.id,
        config.cluster.name,
        lineage.0,
        machine.store().stored(),
        revision,
        quarantine_dir.display(),
        origin.replace("{}", &recovered.lineage.hex()),
        steps_to_grow(config, &arguments.node),
    ))
}

fn warning(config: &Settings, recovered: &Recovered, membership: &Membership) -> String {
    let snapshot = recovered.snapshot.as_ref().map(|(header, _)| header.id);
    let last = recovered.entries.last().map(|entry| (entry.index, entry.term));
    let last = last.or(snapshot.map(|id| (id.index, id.term))).unwrap_or_default();
    let role = |member: &Member| if member.is_learner() { "learner" } else { "voter" };
    let (mut members, running) = (String::new(), listening(config, membership));
    for member in membership.members() {
        let remark = match member.id == config.id {
            true => ", this one",
            false if running.contains(&member) => ": CAUTION, it seems to be RUNNING",
            false => "",
        };
        members += &format!("    {} {}, peer {}{remark}\n", role(member), member.id, member.peer);
    }
    let directory = match (&recovered.recovering, membership.member(config.id)) {
        (Some(why), _) => format!("  CAUTION: {why}.\n"),
        (None, None) => {
            "  This server is NOT A MEMBER according to its log: its data may be stale.\n"
                .to_owned()
        }
        (None, Some(_)) => String::new(),
    };
    format!(
        "WARNING: recover-quorum makes server {} the only member of a new cluster \"{}\".\n  \
         Do this only if a majority of these members is permanently lost, with their disks:\n\
         {members}  This server's log ends with entry {} of term {}. Writes acknowledged after \
         that entry will be LOST;\n  \
         entries that were never acknowledged may be committed. If another member survives,\n  \
         recover the one with the highest term, then the highest entry, unless RAFT COMPARE has \
         named it.\n\
         {directory}  The other members of the old cluster can never rejoin with their data.\n",
        config.id, config.cluster.name, last.0, last.1,
    )
}

/// Points to the quarantined directories. Empty if there are none.
fn describe_quarantined(config: &Settings) -> String {
    let paths = (1..=limits::DAMAGED_KEPT as u32).map(|it| quarantine::path(&config.data_dir, it));
    let paths: Vec<_> =
        paths.filter(|path| path.is_dir()).map(|it| it.display().to_string()).collect();
    if paths.is_empty() {
        return String::new();
    }
    format!(
        "  This server has quarantined files, which will not be used: {}\n  \
         `raftkvd salvage {} --output FILE` reads them too, and writes a backup.\n",
        paths.join(", "),
        config.data_dir.display()
    )
}

/// Loads the snapshot and applies every entry after it.
fn load(config: &Settings, recovered: &Recovered) -> Result<(SnapshotHeader, StateMachine)> {
    let snapshot = recovered.snapshot.as_ref();
    let path = snapshot.map(|(header, _)| catalog::path(&config.data_dir.join("snap"), header.id));
    let mut machine = replay(path.as_deref(), &recovered.entries, &mut Salvage::none())
        .and_then(|mut machine| state::try_snapshot(&mut machine).map(|()| machine))
        .map_err(|error| match error.is::<Caught>() {
            true => {
                anyhow!("{error}; nothing was changed. Use `raftkvd recover-panic` instead")
            }
            false => error,
        })?;
    // This refuses an unknown command set before any file moves, so a newer build can still
    // recover.
    Ok((state::header_of(&mut machine, recovered.identity.cluster)?, machine))
}
