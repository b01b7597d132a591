//! `raftkvd snapshot`: offline operations on a backup.
//!
//! `restore` creates a data directory from a backup and `inspect` summarizes one. Both verify every
//! checksum in the file before using its contents.

mod history;
pub mod inspect;
pub mod restore;
pub mod state;

use std::fs::File;
use std::io::Read;
use std::path::Path;

use raftkv::proto::snapshot::{SnapshotEnd, SnapshotHeader};
use raftkv::proto::snapshot_decoder::{SnapshotDecoder, SnapshotItem};

use super::progress::Progress;

/// Bytes read at a time.
pub const WINDOW_BYTES: usize = 256 * 1024;

/// A summary of a verified backup.
pub struct Contents {
    pub header: SnapshotHeader,
    pub end: SnapshotEnd,
    pub key_bytes: u64,
    pub value_bytes: u64,
    /// Records with a deadline.
    pub expiring: u64,
}

/// Reads and verifies a whole backup.
///
/// # Errors
/// A one-line message with the file name and the offset of the first invalid byte.
pub fn verify(path: &Path) -> Result<Contents, String> {
    let (mut decoder, mut header) = (SnapshotDecoder::new(), None);
    let (mut key_bytes, mut value_bytes, mut expiring) = (0, 0, 0);
    for_each_chunk(path, "verifying", |mut bytes| {
        let has_header = header.is_some();
        let what = if has_header { "" } else { "not a raftkv backup: " };
        while let Some(item) =
            decoder.decode(&mut bytes).map_err(|error| format!("{what}{error}"))?
        {
            match item {
                SnapshotItem::Header(found) => header = Some(found),
                SnapshotItem::Record(record) => {
                    key_bytes += record.key.len() as u64;
                    value_bytes += record.value.len() as u64;
                    expiring += u64::from(record.deadline.is_some());
                }
                SnapshotItem::Section(..) | SnapshotItem::End(_) => {}
            }
        }
        Ok(())
    })?;
    let end = decoder.finish().map_err(|error| named(path, &error))?;
    let header = header.expect("a complete snapshot has a header");
    Ok(Contents { header, end, key_bytes, value_bytes, expiring })
}

/// Passes a file to `consume` in chunks, showing progress.
///
/// # Errors
/// One line that names the file.
pub fn for_each_chunk(
    path: &Path,
    what: &'static str,
    mut consume: impl FnMut(&[u8]) -> Result<(), String>,
) -> Result<(), String> {
    let mut file = File::open(path).map_err(|error| named(path, &error))?;
    let status = file.metadata().map_err(|error| named(path, &error))?;
    if !status.is_file() {
        return Err(named(path, &"not a regular file"));
    }
    let mut progress = Progress::new(what, status.len());
    let mut window = vec![0; WINDOW_BYTES];
    let mut done = 0;
    loop {
        let read = file.read(&mut window).map_err(|error| named(path, &error))?;
        if read == 0 {
            progress.end();
            return Ok(());
        }
        if let Err(problem) = consume(&window[..read]) {
            progress.end();
            return Err(named(path, &problem));
        }
        done += read as u64;
        progress.at(done);
    }
}

fn named(path: &Path, problem: &dyn std::fmt::Display) -> String {
    format!("{}: {problem}", path.display())
}
