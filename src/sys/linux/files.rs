//! File operations that only Linux offers: direct I/O, reserved space, holes and leases.

#![allow(unsafe_code, reason = "rustix does not wrap file leases")]

use std::fs::{File, Metadata};
use std::io;
use std::num::NonZeroU64;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use rustix::fs::{Advice, FallocateFlags, IFlags, OFlags};
use rustix::io::Errno;

/// From `<asm-generic/fcntl.h>`.
const F_SETSIG: libc::c_int = 10;

/// Whether `file` is known to have no name and no other open descriptor.
pub fn is_last_reference(file: &File) -> bool {
    // SAFETY: the descriptor is open, and the commands below take an integer argument.
    let fcntl =
        |command, value: libc::c_int| unsafe { libc::fcntl(file.as_raw_fd(), command, value) == 0 };
    // Only a file's sole opener gets a write lease. Breaking a lease raises a signal, so choose one
    // that is ignored by default.
    file.metadata().is_ok_and(|status| status.nlink() == 0)
        && fcntl(F_SETSIG, libc::SIGURG)
        && fcntl(libc::F_SETLEASE, libc::F_WRLCK)
        && fcntl(libc::F_SETLEASE, libc::F_UNLCK)
}

/// Turns direct I/O on or off. Returns false if the filesystem has none.
pub fn set_direct(file: &File, is_direct: bool) -> io::Result<bool> {
    match rustix::fs::fcntl_setfl(file, if is_direct { OFlags::DIRECT } else { OFlags::empty() }) {
        Ok(()) => Ok(true),
        Err(Errno::INVAL) => Ok(false),
        Err(errno) => Err(errno.into()),
    }
}

/// Drops a range's clean pages from the page cache. A length of 0 reaches to the end of the file.
pub fn drop_cached(file: &File, offset: u64, length: u64) -> io::Result<()> {
    Ok(rustix::fs::fadvise(file, offset, NonZeroU64::new(length), Advice::DontNeed)?)
}

/// Frees a range's space. The range then reads as zeros.
pub fn punch_hole(file: &File, offset: u64, length: u64) -> io::Result<()> {
    let how = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    Ok(rustix::fs::fallocate(file, how, offset, length)?)
}

/// Makes the file at least `length` bytes long, and returns whether that space is reserved. `None`
/// if the filesystem does not support this, and the file is unchanged.
pub fn allocate(file: &File, length: u64) -> io::Result<Option<bool>> {
    let mode = FallocateFlags::empty();
    // Nothing has been written yet, so retrying is safe.
    match rustix::io::retry_on_intr(|| rustix::fs::fallocate(file, mode, 0, length)) {
        Ok(()) => Ok(Some(!is_zfs(file))),
        Err(Errno::NOSPC) if is_zfs(file) && is_long(file, length) => Ok(Some(false)),
        // Some filesystems need all the space to be free even if the file already has it.
        Err(Errno::NOSPC | Errno::DQUOT) if has_space(file, length) => Ok(Some(true)),
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => Ok(None),
        Err(errno) => Err(errno.into()),
    }
}

/// Whether the file is at least `length` bytes long, with all of that space allocated. This is
/// false for a copy-on-write file on btrfs, where overwriting needs new space.
fn has_space(file: &File, length: u64) -> bool {
    // The unit of `blocks` is 512 bytes, whatever the filesystem's blocks are.
    let is_long = |file: Metadata| file.len() >= length && file.blocks() * 512 >= length;
    file.metadata().is_ok_and(is_long) && is_written_in_place(file)
}

/// Disables copy-on-write for a still empty file on btrfs; otherwise a segment could not use its
/// reserved space. An overlay hides which filesystem it has, so all are asked. A failure is ignored.
pub fn write_in_place(file: &File) {
    if let Ok(flags) = rustix::fs::ioctl_getflags(file) {
        let _ = rustix::fs::ioctl_setflags(file, flags | IFlags::NOCOW);
    }
}

fn is_written_in_place(file: &File) -> bool {
    !is_btrfs(file) || rustix::fs::ioctl_getflags(file).is_ok_and(|it| it.contains(IFlags::NOCOW))
}

fn is_btrfs(file: &File) -> bool {
    const BTRFS: u64 = 0x9123_683e;
    rustix::fs::fstatfs(file).is_ok_and(|system| system.f_type as u64 == BTRFS)
}

/// ZFS accepts every `fallocate` but reserves no space.
fn is_zfs(file: &File) -> bool {
    const ZFS: u64 = 0x2fc1_2fc1;
    rustix::fs::fstatfs(file).is_ok_and(|system| system.f_type as u64 == ZFS)
}

fn is_long(file: &File, length: u64) -> bool {
    file.metadata().is_ok_and(|file| file.len() >= length)
}

/// A file in `TMPDIR` that this process can open by a path until it is dropped. It has no name
/// there, so not even a kill leaves it behind.
pub struct TemporaryFile(File);

impl TemporaryFile {
    /// Creates an empty one.
    pub fn new() -> io::Result<TemporaryFile> {
        tempfile::tempfile().map(TemporaryFile)
    }

    /// The open file.
    pub fn as_file(&self) -> &File {
        &self.0
    }

    /// A path that opens the file again, at its start.
    pub fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.0.as_raw_fd()).into()
    }
}
