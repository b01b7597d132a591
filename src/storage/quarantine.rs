//! Quarantines the files of a data directory that can no longer be trusted.
//!
//! A node with a corrupt or stale log may have forgotten votes and acknowledgements, so it is
//! treated as having lost its disk: it restarts empty, with a new incarnation. The files are kept
//! for inspection. Quarantine requires another known node that could hold the data.
//!
//! Each step is durable before the next starts:
//!
//! 1. Record the quarantine, its destination and its reason in the meta file. The remaining files
//!    are ignored from then on, because they could look valid without the corrupt part.
//! 2. Move the files, in any order. Those on another mount are copied, then removed.
//! 3. Copy the meta file to the destination.
//! 4. Write a meta file with a new incarnation, no boot, and the recovering flag.
//!
//! A crash before step 1 leaves the directory unchanged. Between steps 1 and 4, the next startup
//! resumes the quarantine. After step 4, the directory is initialised like any new one.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use super::Options;
use super::error::{DiskError, StorageError};
use super::io::disk::{Disk, FileKind, Open};
use super::meta::{DirectoryState, Meta, Quarantine, sync_directory};
use super::snapshot::catalog;
use super::wal::scan::{Records, Step};
use super::wal::segment;
use super::wal::segment::Owner;
use crate::limits;
use crate::proto::entry::{Entry, EntryKind};
use crate::proto::record::Body;
use crate::raft::membership::{Member, Membership};
use crate::testing::bugs::{Mutation, is_on};
use crate::testing::{Mark, reached};
use crate::types::{Boot, Divergence, Incarnation, LogIndex, ServerId};

/// The subdirectories that a quarantine moves.
const MOVED: [&str; 2] = ["log", "snap"];

const COPY_BYTES: usize = 1024 * 1024;

/// The path of quarantine directory `number`.
pub fn path(data: &Path, number: u32) -> PathBuf {
    data.join(format!("damaged-{number}"))
}

/// What startup does with a corrupt directory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RecoveryAction {
    /// Quarantine the files under this number. The node must be admitted again.
    SetAside(u32),
    /// Leave the directory unchanged. The text gives the reason and the remedy.
    Refused(String),
}

/// Decides what to do with a corrupt directory, without modifying it.
///
/// # Errors
/// A disk operation failed.
pub fn recovery_action(
    disk: &mut dyn Disk,
    options: &Options,
    meta: &Meta,
) -> Result<RecoveryAction, StorageError> {
    let id = options.server;
    let others = match newest_membership(disk, &options.dir, meta)? {
        Some(membership) => membership.members().iter().any(|member| has_data(member, id)),
        None => options.has_others || !meta.peers.is_empty(),
    };
    if !others && !is_on(Mutation::SetsOnlyCopyAside) {
        return Ok(RecoveryAction::Refused(format!(
            "no other server is known to hold this data, so nothing was changed; restore a backup \
             or, if other members do hold it, move the directory away, restart, and run RAFT ADD \
             {id} on one of them"
        )));
    }
    Ok(match free_number(disk, options)? {
        Some(number) => RecoveryAction::SetAside(number),
        None => RecoveryAction::Refused(too_many(options)),
    })
}

/// The first unused quarantine number, or `None` if all are in use.
pub(super) fn free_number(
    disk: &mut dyn Disk,
    options: &Options,
) -> Result<Option<u32>, StorageError> {
    for number in 1..=limits::DAMAGED_KEPT as u32 {
        if disk.kind(&path(&options.dir, number))?.is_none() {
            return Ok(Some(number));
        }
    }
    Ok(None)
}

pub(super) fn too_many(options: &Options) -> String {
    format!(
        "{} damaged-* directories already exist in {}: this disk may be failing; inspect them, \
         move them away, and restart",
        limits::DAMAGED_KEPT,
        options.dir.display()
    )
}

/// Whether `member` is another voter, and so holds acknowledged data.
fn has_data(member: &Member, own: ServerId) -> bool {
    member.id != own && (member.voter || member.outgoing_voter)
}

/// Quarantines the files because of `error`, if that is allowed.
///
/// # Errors
/// A disk operation failed, or quarantine is refused; then `error` is returned with advice added.
pub fn begin(
    disk: &mut dyn Disk,
    options: &Options,
    meta: &mut Meta,
    error: StorageError,
) -> Result<(), StorageError> {
    let StorageError::Corrupt { file, offset, what } = &error else {
        return Err(error);
    };
    let number = match recovery_action(disk, options, meta)? {
        RecoveryAction::SetAside(number) => number,
        RecoveryAction::Refused(why) => {
            return Err(StorageError::corrupt(file, *offset, format!("{what}; {why}")));
        }
    };
    reached(Mark::DamageSetAside);
    log::error!("{error}");
    meta.standing = DirectoryState::SettingAside(Quarantine::new(number, &error.to_string()));
    meta.replace(disk, &options.dir)?;
    finish(disk, options, meta)
}

/// Adds advice to the error for a corrupt or missing meta file. The directory's owner and its state
/// are unknown, so nothing is quarantined.
pub fn unknown_owner(options: &Options, error: StorageError) -> StorageError {
    let StorageError::Corrupt { file, offset, what } = &error else {
        return error;
    };
    let id = options.server;
    let what = format!(
        "{what}; cannot identify the directory's node, so nothing was changed: move it away, \
         restart, and run RAFT ADD {id} on another member or, if no member holds the data, \
         restore a backup"
    );
    StorageError::corrupt(file, *offset, what)
}

/// The reason why peers have rejected this directory, if they have.
pub(super) fn rejection_reason(meta: &Meta) -> Option<String> {
    match meta.standing {
        DirectoryState::OldCopy => {
            let why = "a peer has seen a later state of this data directory: it was an old copy";
            Some(why.to_owned())
        }
        DirectoryState::Contradicted(Divergence { index, own, majority }) => Some(format!(
            "state diverged from the majority: at entry {index} the digest here was {own:016x}, \
             the majority's {majority:016x}"
        )),
        _ => None,
    }
}

/// The error for an untrusted directory when all quarantine numbers are in use.
pub(super) fn no_free_number(options: &Options, why: &str) -> StorageError {
    let what = format!("{why}; {}", too_many(options));
    StorageError::foreign(&super::meta::path(&options.dir), 0, what)
}

/// Quarantines a directory that peers have rejected, which proves that other nodes exist.
///
/// # Errors
/// As [`begin`].
pub(super) fn begin_rejected(
    disk: &mut dyn Disk,
    options: &Options,
    meta: &mut Meta,
    why: &str,
) -> Result<(), StorageError> {
    let Some(number) = free_number(disk, options)? else {
        return Err(no_free_number(options, why));
    };
    log::error!("{why}");
    meta.standing = DirectoryState::SettingAside(Quarantine::new(number, why));
    meta.replace(disk, &options.dir)?;
    finish(disk, options, meta)
}

/// The reason for a quarantine that is recorded but has moved nothing yet, so that the files can be
/// read in place. A quarantine directory is itself in this state.
///
/// # Errors
/// A disk operation failed.
pub(super) fn pending_reason(
    disk: &mut dyn Disk,
    options: &Options,
    meta: &Meta,
) -> Result<Option<String>, StorageError> {
    let DirectoryState::SettingAside(quarantine) = &meta.standing else {
        return Ok(None);
    };
    let has_started = disk.kind(&path(&options.dir, quarantine.number))?.is_some();
    Ok((!has_started).then(|| quarantine.why.clone()))
}

/// Completes a recorded quarantine, resuming after a crash at any step.
///
/// # Errors
/// A disk operation failed. The next startup resumes the quarantine.
pub fn finish(disk: &mut dyn Disk, options: &Options, meta: &mut Meta) -> Result<(), StorageError> {
    if matches!(meta.standing, DirectoryState::SettingAside(_) | DirectoryState::Recovering(_)) {
        // The previous process may have been killed before the meta file's rename was durable. The
        // following steps depend on it: otherwise a new log could be moved over the old one.
        sync_directory(disk, &options.dir)?;
    }
    let DirectoryState::SettingAside(quarantine) = &meta.standing else {
        return Ok(());
    };
    let quarantine = quarantine.clone();
    let kept = path(&options.dir, quarantine.number);
    for name in MOVED {
        move_files(disk, &options.dir.join(name), &kept.join(name))?;
    }
    disk.create_directory(&kept)?;
    meta.replace(disk, &kept)?;
    let before = meta.incarnation;
    meta.incarnation = Incarnation(disk.random()?);
    meta.boot = Boot::ZERO;
    meta.standing = DirectoryState::Recovering(quarantine);
    meta.replace(disk, &options.dir)?;
    let id = options.server;
    log::error!(
        "quarantined data directory {before} in {} and created data directory {}: server {id} has \
         lost its persistent state and is inactive until it is admitted again, by RAFT ADD {id} \
         on any member, or automatically if cluster.readmit is \"auto\"; if a majority of the \
         members is lost, see raftkvd recover-quorum",
        kept.display(),
        meta.incarnation
    );
    Ok(())
}

/// Durably moves a directory's contents. The directory itself may be a mount point.
pub(super) fn move_files(disk: &mut dyn Disk, from: &Path, to: &Path) -> Result<(), StorageError> {
    if disk.kind(from)?.is_some() {
        disk.create_directory(to)?;
        for (name, kind) in disk.list(from)? {
            let (old, new) = (from.join(&name), to.join(&name));
            // An interrupted move in the other direction has left this partial copy.
            if name == "copying" {
                disk.remove(&old)?;
                continue;
            }
            if disk.kind(&new)?.is_some() {
                // A crash can leave both a complete copy and its original.
                if kind != FileKind::Regular || !are_equal(disk, &old, &new)? {
                    let what = format!("already quarantined, but {} exists", old.display());
                    return Err(StorageError::corrupt(&new, 0, what));
                }
                sync_directory(disk, to)?;
                disk.remove(&old)?;
                continue;
            }
            match disk.rename(&old, &new) {
                Err(error) if error.source.kind() != ErrorKind::CrossesDevices => Err(error)?,
                // Storage makes only regular files here. This leaves `lost+found` on its mount.
                Err(_) if kind == FileKind::Regular => {
                    let partial = to.join("copying");
                    copy(disk, &old, &partial)?;
                    disk.rename(&partial, &new)?;
                    sync_directory(disk, to)?;
                    disk.remove(&old)?;
                }
                _ => {}
            }
        }
    }
    // Sync the destination first, so that every file always has a name. Sync even if nothing was
    // left to move, because the process that moved the files may have been killed before syncing.
    for directory in [to, from] {
        if disk.kind(directory)?.is_some() {
            sync_directory(disk, directory)?;
        }
    }
    Ok(())
}

/// Passes a file to `visit` in chunks, each with its offset.
fn read_chunks(
    disk: &mut dyn Disk,
    path: &Path,
    mut visit: impl FnMut(&mut dyn Disk, u64, &[u8]) -> Result<(), DiskError>,
) -> Result<u64, DiskError> {
    let (file, mut chunk, mut offset) = (disk.open(path, Open::ReadOnly)?, vec![0; COPY_BYTES], 0);
    while let length @ 1.. = disk.read_at(file, offset, &mut chunk)? {
        visit(disk, offset, &chunk[..length])?;
        offset += length as u64;
    }
    disk.close(file);
    Ok(offset)
}

fn copy(disk: &mut dyn Disk, from: &Path, to: &Path) -> Result<(), DiskError> {
    let file = disk.open(to, Open::New)?;
    read_chunks(disk, from, |disk, offset, chunk| disk.write_at(file, offset, chunk))?;
    disk.sync(file)?;
    disk.close(file);
    Ok(())
}

fn are_equal(disk: &mut dyn Disk, first: &Path, second: &Path) -> Result<bool, DiskError> {
    let (file, mut other, mut is_equal) =
        (disk.open(second, Open::ReadOnly)?, vec![0; COPY_BYTES], true);
    let length = read_chunks(disk, first, |disk, offset, chunk| {
        let length = disk.read_at(file, offset, &mut other[..chunk.len()])?;
        is_equal &= other[..length] == *chunk;
        Ok(())
    })?;
    is_equal &= disk.length(file)? == length;
    disk.close(file);
    Ok(is_equal)
}

/// The reason why the node is recovering, or `None` once its own log or snapshot shows that this
/// incarnation was admitted.
pub fn recovering(
    meta: &mut Meta,
    options: &Options,
    snapshot: Option<&[u8]>,
    entries: &[Entry],
) -> Option<String> {
    let DirectoryState::Recovering(quarantine) = &meta.standing else {
        return None;
    };
    let mut newest = entries.iter().rev().filter(|entry| entry.kind == EntryKind::Membership);
    let payload = newest.next().map(|entry| &entry.payload[..]).or(snapshot);
    let membership = payload.and_then(Membership::decode);
    let member = membership.as_ref().and_then(|membership| membership.member(meta.server));
    if member.is_some_and(|member| member.incarnation == meta.incarnation) {
        meta.standing = DirectoryState::Sound;
        return None;
    }
    let kept = path(&options.dir, quarantine.number);
    Some(format!("{}; its files are kept in {}", quarantine.why, kept.display()))
}

/// The newest readable membership in the log and the snapshots.
fn newest_membership(
    disk: &mut dyn Disk,
    data: &Path,
    meta: &Meta,
) -> Result<Option<Membership>, StorageError> {
    let mut in_snapshots = (LogIndex::ZERO, None);
    let snap = data.join("snap");
    for id in catalog::ids(disk, &snap)? {
        // Skip an unreadable header; another snapshot may have a valid one.
        let header = readable(catalog::read_header(disk, &catalog::path(&snap, id)))?;
        if let Some(header) = header
            && header.membership_index >= in_snapshots.0
        {
            in_snapshots = (header.membership_index, Membership::decode(&header.membership));
        }
    }
    let mut in_log = (LogIndex::ZERO, None);
    let log = data.join("log");
    let owner = Owner::of(meta);
    for number in segment::numbers(disk, &log)? {
        let Some(segment) = readable(segment::open(disk, &log, number, owner))? else {
            continue;
        };
        let mut records = Records::new(&segment);
        while let Step::Record(record, _) = records.step(disk)? {
            let Body::Entry(entry) = record.body else { continue };
            if entry.kind == EntryKind::Membership {
                in_log = (entry.index, Membership::decode(&entry.payload));
            }
        }
        disk.close(segment.file);
    }
    Ok(if in_log.0 > in_snapshots.0 { in_log.1 } else { in_snapshots.1 })
}

/// Maps corruption to `None`. A disk error reveals nothing about the contents, so it aborts
/// startup.
fn readable<T>(read: Result<T, StorageError>) -> Result<Option<T>, StorageError> {
    match read {
        Ok(read) => Ok(Some(read)),
        Err(error @ StorageError::Disk(_)) => Err(error),
        Err(_) => Ok(None),
    }
}
