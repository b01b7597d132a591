//! The data directory's lock: two processes must never write one log.
//!
//! `flock` on the file LOCK, held by the running process and by its io_uring, and on the directory, for
//! whoever empties that while a node runs. Called when a directory is opened. Never removes the file: a
//! lock on a removed name would lock nothing.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::fs::{FlockOperation, OFlags, flock};

use super::error::{DiskError, StorageError};
use crate::limits;

/// A directory that is this process's, until this is dropped.
#[derive(Debug)]
pub struct Lock {
    /// The file LOCK.
    pub file: File,
    /// Nothing where the filesystem locks no directories.
    _directory: Option<File>,
}

/// Takes the lock, and writes this process's id into it; it falls when the file is closed.
///
/// # Errors
/// Another process holds it and goes on to, or the file cannot be had.
pub fn acquire(directory: &Path) -> Result<Lock, StorageError> {
    let path = directory.join("LOCK");
    let failed = |operation| {
        let path = path.clone();
        move |source| DiskError::new(operation, &path, source)
    };
    let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK;
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .custom_flags(flags.bits() as i32)
        .open(&path)
        .map_err(failed("open"))?;
    if !file.metadata().map_err(failed("stat"))?.is_file() {
        return Err(StorageError::corrupt(&path, 0, "not a regular file"));
    }
    wait_for(&file, FlockOperation::NonBlockingLockExclusive, &path)?;
    let _directory = acquire_directory(directory)?;
    check_mounts(directory)?;
    let pid = format!("{}\n", std::process::id());
    // A full disk must not keep a node from starting: the number only makes an error clearer.
    let noted = file.set_len(0).and_then(|()| file.write_all_at(pid.as_bytes(), 0));
    match noted.map_err(failed("write")) {
        Err(error) if !error.is_full() => Err(error.into()),
        _ => Ok(Lock { file, _directory }),
    }
}

/// Takes the lock without a trace, to look at the directory; nothing where it was never locked,
/// such as a copy that was made without the file.
///
/// # Errors
/// As [`acquire`].
pub fn look(directory: &Path) -> Result<Option<File>, StorageError> {
    let path = directory.join("LOCK");
    let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK;
    let file = match OpenOptions::new().read(true).custom_flags(flags.bits() as i32).open(&path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(DiskError::new("open", &path, error).into()),
    };
    // Shared is enough, and all that NFS gives who can't write.
    wait_for(&file, FlockOperation::NonBlockingLockShared, &path)?;
    Ok(Some(file))
}

/// Who has emptied the directory has taken the file from the node that runs on it, and locks another one.
/// Waited for like the file: a process that ends lets go of one behind the other.
fn acquire_directory(directory: &Path) -> Result<Option<File>, StorageError> {
    let opened = File::open(directory).map_err(|error| DiskError::new("open", directory, error))?;
    match wait_for(&opened, FlockOperation::NonBlockingLockExclusive, directory) {
        Ok(()) => Ok(Some(opened)),
        Err(error @ StorageError::Locked { .. }) => Err(error),
        Err(_) => Ok(None),
    }
}

/// What a damaged log is set aside by, renaming it, can't leave its filesystem; and by then it is too
/// late to say so.
fn check_mounts(directory: &Path) -> Result<(), StorageError> {
    let device = |path: &Path| path.symlink_metadata().ok().map(|file| file.dev());
    for name in ["log", "snap"] {
        let path = directory.join(name);
        if path.is_symlink() {
            let what = "it is a symbolic link: link the whole data directory instead";
            return Err(DiskError::new("open", &path, io::Error::other(what)).into());
        }
        if device(&path).is_some_and(|own| device(directory) != Some(own)) {
            let what = "it is a separate filesystem: mount the whole data directory there instead";
            return Err(DiskError::new("open", &path, io::Error::other(what)).into());
        }
    }
    Ok(())
}

fn wait_for(file: &File, lock: FlockOperation, path: &Path) -> Result<(), StorageError> {
    let started = Instant::now();
    loop {
        match flock(file, lock) {
            Ok(()) => return Ok(()),
            Err(rustix::io::Errno::WOULDBLOCK | rustix::io::Errno::INTR) => {}
            Err(errno) => return Err(DiskError::new("flock", path, errno.into()).into()),
        }
        if started.elapsed() >= limits::LOCK_WAIT {
            let pid = holder(file);
            return Err(StorageError::Locked { file: path.to_path_buf(), pid });
        }
        std::thread::sleep(Duration::from_millis(5));
    }
}

fn holder(file: &File) -> Option<u32> {
    let mut text = [0; 16];
    let length = file.read_at(&mut text, 0).ok()?;
    std::str::from_utf8(&text[..length]).ok()?.trim().parse().ok()
}
