//! Gives the files that root creates to the owner of their directory.
//!
//! An operator may run a node, a backup or a recovery tool once as root. The service's own user must still be
//! able to open every file afterwards.

use std::fs::File;
use std::io;
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::Path;
use std::sync::{LazyLock, Once};

static IS_ROOT: LazyLock<bool> = LazyLock::new(|| rustix::process::geteuid().is_root());

/// Gives `file`, which this process has opened at `path`, the owner and the group of its directory.
/// Does nothing unless the process and the file are root's, and the directory is not.
pub fn inherit(file: &File, path: &Path) {
    static WARNING: Once = Once::new();
    if *IS_ROOT
        && let Err(error) = change_owner(file, path)
        && error.kind() != io::ErrorKind::NotFound
    {
        WARNING.call_once(|| {
            eprintln!(
                "warning: cannot give {} to the owner of its directory: {error}; run `chown -R` on \
                 that directory before its owner starts the service",
                path.display()
            );
        });
    }
}

fn change_owner(file: &File, path: &Path) -> io::Result<()> {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    let directory = parent.unwrap_or(Path::new(".")).metadata()?;
    if directory.uid() == 0 {
        return Ok(());
    }
    // The directory's owner must not get one of root's other files by linking to it.
    let (opened, named) = (file.metadata()?, path.symlink_metadata()?);
    let is_only_name = (opened.dev(), opened.ino()) == (named.dev(), named.ino())
        && (named.is_dir() || named.is_file() && named.nlink() == 1);
    if opened.uid() == 0 && is_only_name {
        fchown(file, Some(directory.uid()), Some(directory.gid()))?;
    }
    Ok(())
}
