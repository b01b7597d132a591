//! File queries that have no safe wrapper.

#![allow(unsafe_code, reason = "rustix does not wrap file leases")]

use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;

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
