//! File operations without direct I/O, reserved space, holes or leases.

use std::fs::File;
use std::io;
use std::path::PathBuf;

use rustix::io::Errno;
use tempfile::NamedTempFile;

/// Returns false, because that is never known. A large file is therefore freed all at once.
pub fn is_last_reference(_file: &File) -> bool {
    false
}

/// Returns false: there is no direct I/O.
pub fn set_direct(_file: &File, _is_direct: bool) -> io::Result<bool> {
    Ok(false)
}

/// Does nothing, so a scrub may read the page cache instead of the device.
pub fn drop_cached(_file: &File, _offset: u64, _length: u64) -> io::Result<()> {
    Ok(())
}

/// Fails as on a filesystem that has no holes.
pub fn punch_hole(_file: &File, _offset: u64, _length: u64) -> io::Result<()> {
    Err(Errno::OPNOTSUPP.into())
}

/// Returns `None`, as on a filesystem that cannot reserve space. APFS copies on write, so a
/// reservation would not last there.
pub fn allocate(_file: &File, _length: u64) -> io::Result<Option<bool>> {
    Ok(None)
}

/// Does nothing.
pub fn write_in_place(_file: &File) {}

/// A file in `TMPDIR` that is deleted when it is dropped. A kill leaves it behind.
pub struct TemporaryFile(NamedTempFile);

impl TemporaryFile {
    /// Creates an empty one.
    pub fn new() -> io::Result<TemporaryFile> {
        NamedTempFile::with_prefix("raftkv-").map(TemporaryFile)
    }

    /// The open file.
    pub fn as_file(&self) -> &File {
        self.0.as_file()
    }

    /// A path that opens the file again, at its start.
    pub fn path(&self) -> PathBuf {
        self.0.path().to_owned()
    }
}
