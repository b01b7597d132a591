//! The meta file: the data directory's owner, boot count and known peers.
//!
//! It consists of text lines and a checksum, and is replaced atomically: write a temporary file,
//! fdatasync, rename, fsync the directory. It is never recreated while a log exists, because a node
//! that forgot its boot count could be mistaken for another.

use std::fmt::{self, Write};
use std::path::{Path, PathBuf};

use super::Options;
use super::error::{DiskError, StorageError};
use super::io::disk::{Disk, FileKind, Open};
use crate::limits;
use crate::testing::bugs::{Mutation, is_on};
use crate::types::{
    Boot, ClusterId, Divergence, Identity, Incarnation, Lineage, LogIndex, Nonce, ServerId,
};

/// The first line, which identifies the format version.
const FORMAT: &str = "raftkv meta 1";

/// The spare file's length is a multiple of this. One unit fits a meta file with fifty peers.
const SPARE_BYTES: usize = 4096;

/// The meta file's content.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Meta {
    /// The digest of the cluster's name alone. Segment headers store only this, because an
    /// incarnation belongs to one lineage.
    pub named: ClusterId,
    /// The digest of the cluster's name and lineage. It is derived, not stored.
    pub cluster: ClusterId,
    /// The cluster's lineage. It changes when an empty node is admitted, never later.
    pub lineage: Lineage,
    /// The cluster's name, escaped to fit on one line.
    pub cluster_name: String,
    /// The node's ID.
    pub server: ServerId,
    /// The directory's random ID.
    pub incarnation: Incarnation,
    /// The number of starts. 0 means that the log has not been created yet.
    pub boot: Boot,
    /// Whether the directory can be trusted.
    pub standing: DirectoryState,
    /// The newest known process of each peer, sorted by node ID.
    pub peers: Vec<Identity>,
}

/// Whether a directory still holds its node's votes and acknowledgements, and what happens if not.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub enum DirectoryState {
    /// The directory can be trusted.
    #[default]
    Sound,
    /// A peer has seen a later boot, so this is an old copy. The next startup quarantines it.
    OldCopy,
    /// Its state diverged from the majority's. The next startup quarantines it.
    Contradicted(Divergence),
    /// A restore from a snapshot has not finished, so the directory cannot be used.
    Unfinished,
    /// A quarantine is in progress. The remaining files are moved without being read.
    SettingAside(Quarantine),
    /// The files were quarantined, and the new incarnation has not been admitted to the cluster
    /// yet.
    Recovering(Quarantine),
}

/// Where a directory's files were quarantined, and why.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Quarantine {
    /// The number of the quarantine directory.
    pub number: u32,
    /// The reason, on one line.
    pub why: String,
}

impl Quarantine {
    /// Creates a record, escaping `why` and truncating it to the limit.
    pub fn new(number: u32, why: &str) -> Quarantine {
        let why: String = why.escape_debug().take(limits::QUARANTINE_REASON_CHARS).collect();
        Quarantine { number, why }
    }

    fn parse(text: &str) -> Option<Quarantine> {
        let (number, why) = text.split_once(' ')?;
        Some(Quarantine { number: number.parse().ok()?, why: why.to_owned() })
    }
}

impl fmt::Display for Quarantine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.number, self.why)
    }
}

impl fmt::Display for DirectoryState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DirectoryState::Sound => f.write_str("sound"),
            DirectoryState::OldCopy => f.write_str("old-copy"),
            DirectoryState::Contradicted(Divergence { index, own, majority }) => {
                write!(f, "contradicted {index} {own:016x} {majority:016x}")
            }
            DirectoryState::Unfinished => f.write_str("unfinished"),
            DirectoryState::SettingAside(quarantine) => write!(f, "setting-aside {quarantine}"),
            DirectoryState::Recovering(quarantine) => write!(f, "recovering {quarantine}"),
        }
    }
}

impl DirectoryState {
    fn parse(text: &str) -> Option<DirectoryState> {
        match text {
            "sound" => return Some(DirectoryState::Sound),
            "old-copy" => return Some(DirectoryState::OldCopy),
            "unfinished" => return Some(DirectoryState::Unfinished),
            _ => {}
        }
        match text.split_once(' ')? {
            ("contradicted", fields) => {
                let hex = |text| u64::from_str_radix(text, 16).ok();
                let (index, digests) = fields.split_once(' ')?;
                let (own, majority) = digests.split_once(' ')?;
                let index = LogIndex(index.parse().ok()?);
                let (own, majority) = (hex(own)?, hex(majority)?);
                Some(DirectoryState::Contradicted(Divergence { index, own, majority }))
            }
            ("setting-aside", quarantine) => {
                Quarantine::parse(quarantine).map(DirectoryState::SettingAside)
            }
            ("recovering", quarantine) => {
                Quarantine::parse(quarantine).map(DirectoryState::Recovering)
            }
            _ => None,
        }
    }
}

/// The meta file's path.
pub fn path(directory: &Path) -> PathBuf {
    directory.join("meta")
}

fn temporary(directory: &Path) -> PathBuf {
    directory.join("meta.tmp")
}

fn spare(directory: &Path) -> PathBuf {
    directory.join("meta.spare")
}

/// Makes a directory's entries durable.
///
/// # Errors
/// A disk operation failed.
pub(super) fn sync_directory(disk: &mut dyn Disk, directory: &Path) -> Result<(), StorageError> {
    let names = disk.open(directory, Open::Directory)?;
    let synced = disk.sync(names);
    disk.close(names);
    Ok(synced?)
}

impl Meta {
    /// The metadata of a new directory that has never been started.
    ///
    /// # Errors
    /// No random number is available.
    pub(super) fn new(
        disk: &mut dyn Disk,
        options: &Options,
        lineage: Lineage,
        standing: DirectoryState,
    ) -> Result<Meta, StorageError> {
        let named = ClusterId::from_name(&options.cluster);
        Ok(Meta {
            named,
            cluster: named.of_lineage(lineage),
            lineage,
            cluster_name: options.cluster.escape_debug().collect(),
            server: options.server,
            incarnation: Incarnation(disk.random()?),
            boot: Boot::ZERO,
            standing,
            peers: Vec::new(),
        })
    }

    pub(super) fn render(&self) -> String {
        let mut text = format!(
            "{FORMAT}\ncluster {:016x} {}\nserver {}\nincarnation {:016x}\nboot {}\nstanding {}\n",
            self.named.0,
            self.cluster_name,
            self.server,
            self.incarnation.0,
            self.boot,
            self.standing
        );
        if self.lineage != Lineage::ZERO {
            text.push_str(&format!("lineage {:016x}\n", self.lineage.0));
        }
        for peer in &self.peers {
            let Identity { server, incarnation, boot, nonce, .. } = peer;
            let line = format!("peer {server} {:016x} {boot} {:016x}\n", incarnation.0, nonce.0);
            text.push_str(&line);
        }
        let sum = crc32fast::hash(text.as_bytes());
        writeln!(text, "crc32 {sum:08x}").expect("writing to a string cannot fail");
        text
    }

    /// Reserves space for the next meta file in a spare file. Without it, a node that stopped on a
    /// full disk could not restart to let clients delete keys. Does nothing if the disk is full.
    ///
    /// # Errors
    /// A disk operation failed.
    pub fn keep_spare(&self, disk: &mut dyn Disk, directory: &Path) -> Result<(), DiskError> {
        let spare = spare(directory);
        let needed = self.render().len().next_multiple_of(SPARE_BYTES);
        if disk.kind(&spare)?.is_some() {
            let file = disk.open(&spare, Open::Existing)?;
            let length = disk.length(file);
            disk.close(file);
            if length? >= needed as u64 {
                return Ok(());
            }
        }
        // Rename the file only once it has its space. Like a segment, it is overwritten in place.
        let temporary = temporary(directory);
        let written = disk.open(&temporary, Open::NewSegment).and_then(|file| {
            let zeros = vec![0; needed];
            let written = disk.write_at(file, 0, &zeros).and_then(|()| disk.sync(file));
            disk.close(file);
            written
        });
        let made = written.and_then(|()| disk.rename(&temporary, &spare));
        match made {
            Err(error) if error.is_full() && disk.kind(&temporary)?.is_some() => {
                disk.remove(&temporary)
            }
            Err(error) if error.is_full() => Ok(()),
            made => made,
        }
    }

    /// Replaces the meta file durably.
    ///
    /// # Errors
    /// A disk operation failed. This is fatal, because the file's state is then unknown.
    pub fn replace(&self, disk: &mut dyn Disk, directory: &Path) -> Result<(), StorageError> {
        match self.put(disk, directory) {
            Err(error) if error.is_full() => {
                log::warn!("{error}: using the space reserved for the meta file");
                self.put_into_spare(disk, directory, error)?;
            }
            put => put?,
        }
        sync_directory(disk, directory)
    }

    /// Replaces the meta file on a full disk, using the spare file if there is one.
    fn put_into_spare(
        &self,
        disk: &mut dyn Disk,
        directory: &Path,
        full: DiskError,
    ) -> Result<(), DiskError> {
        let mut bytes = self.render().into_bytes();
        let spare = spare(directory);
        if disk.kind(&spare)? != Some(FileKind::Regular) {
            return Err(full);
        }
        let file = disk.open(&spare, Open::Existing)?;
        let length = disk.length(file).map_or(0, |length| length as usize);
        if bytes.len() > length {
            disk.close(file);
            return Err(full);
        }
        bytes.resize(length, 0);
        let written = disk.write_at(file, 0, &bytes).and_then(|()| disk.sync(file));
        disk.close(file);
        written?;
        disk.rename(&spare, &path(directory))
    }

    /// Like [`Meta::replace`], for updates that can wait. Returns `false` and leaves the file
    /// unchanged if the disk is full and the spare file is used up.
    ///
    /// # Errors
    /// As for [`Meta::replace`], including a full disk while syncing the directory.
    pub(crate) fn replace_unless_full(
        &self,
        disk: &mut dyn Disk,
        directory: &Path,
    ) -> Result<bool, StorageError> {
        match self.put(disk, directory) {
            Err(error) if error.is_full() => {
                // Free the space of the partial file.
                let temporary = temporary(directory);
                if disk.kind(&temporary)?.is_some() {
                    disk.remove(&temporary)?;
                }
                match self.put_into_spare(disk, directory, error) {
                    Err(error) if error.is_full() => return Ok(false),
                    put => put?,
                }
                sync_directory(disk, directory)?;
                // The old meta file's space is now free.
                self.keep_spare(disk, directory)?;
                Ok(true)
            }
            put => {
                put?;
                sync_directory(disk, directory)?;
                self.keep_spare(disk, directory)?;
                Ok(true)
            }
        }
    }

    /// Replaces the meta file without syncing the directory.
    fn put(&self, disk: &mut dyn Disk, directory: &Path) -> Result<(), DiskError> {
        let temporary = temporary(directory);
        let file = disk.open(&temporary, Open::New)?;
        let mut written = disk.write_at(file, 0, self.render().as_bytes());
        if !is_on(Mutation::RenamesUnsynced) {
            written = written.and_then(|()| disk.sync(file));
        }
        disk.close(file);
        written?;
        disk.rename(&temporary, &path(directory))
    }

    /// Reads the file; `None` if there is none.
    ///
    /// # Errors
    /// A disk operation failed, or the file is corrupt or has another format version.
    pub fn read(disk: &mut dyn Disk, directory: &Path) -> Result<Option<Meta>, StorageError> {
        let path = path(directory);
        match disk.kind(&path)? {
            None => return Ok(None),
            Some(FileKind::Regular) => {}
            Some(_) => return Err(StorageError::corrupt(&path, 0, "not a regular file")),
        }
        let file = disk.open(&path, Open::Existing)?;
        let mut bytes = vec![0; limits::META_BYTES + 1];
        let read = disk.read_at(file, 0, &mut bytes);
        disk.close(file);
        bytes.truncate(read?);
        parse(&path, &bytes).map(Some)
    }

    /// Moves the directory and its known peers to `lineage`.
    pub fn adopt(&mut self, lineage: Lineage) {
        self.lineage = lineage;
        self.cluster = self.named.of_lineage(lineage);
        for peer in &mut self.peers {
            peer.cluster = self.cluster;
        }
    }

    /// Records a peer's process, unless a later boot of the same incarnation is known. Returns
    /// whether anything changed.
    ///
    /// # Errors
    /// [`StorageError::TooManyPeers`].
    pub fn note_peer(&mut self, directory: &Path, peer: Identity) -> Result<bool, StorageError> {
        match self.peers.binary_search_by_key(&peer.server, |known| known.server) {
            Ok(at) => {
                let known = &mut self.peers[at];
                let older = known.incarnation == peer.incarnation && peer.boot < known.boot;
                let changed = !older && *known != peer;
                if changed {
                    *known = peer;
                }
                Ok(changed)
            }
            Err(_) if self.peers.len() >= limits::KNOWN_PEERS => {
                let file = path(directory);
                Err(StorageError::TooManyPeers { file })
            }
            Err(at) => {
                self.peers.insert(at, peer);
                Ok(true)
            }
        }
    }
}

fn parse(path: &Path, bytes: &[u8]) -> Result<Meta, StorageError> {
    let corrupt = |offset: usize, what| StorageError::corrupt(path, offset as u64, what);
    // A former spare file is padded with zeros.
    let end = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    let bytes = &bytes[..end];
    if bytes.len() > limits::META_BYTES {
        return Err(corrupt(limits::META_BYTES, "the meta file is too long"));
    }
    let sum_line = "crc32 00000000\n".len();
    let body = bytes.len().checked_sub(sum_line);
    let body = body.ok_or_else(|| corrupt(bytes.len(), "truncated"))?;
    let sum = format!("crc32 {:08x}\n", crc32fast::hash(&bytes[..body]));
    if bytes[body..] != *sum.as_bytes() {
        return Err(corrupt(body, "checksum mismatch"));
    }
    let text = std::str::from_utf8(&bytes[..body]).map_err(|_| corrupt(0, "not text"))?;
    let mut lines = text.lines();
    let first = lines.next().unwrap_or_default();
    if first != FORMAT {
        let what = format!("unsupported format {first:?}, expected {FORMAT:?}");
        return Err(StorageError::foreign(path, 0, what));
    }
    parse_lines(&mut lines).ok_or_else(|| corrupt(0, "malformed line"))
}

fn parse_lines<'a>(lines: &mut impl Iterator<Item = &'a str>) -> Option<Meta> {
    let hex = |text: &str| u64::from_str_radix(text, 16).ok();
    let (cluster, name) = lines.next()?.strip_prefix("cluster ")?.split_once(' ')?;
    let named = ClusterId(hex(cluster)?);
    let mut meta = Meta {
        named,
        cluster: named,
        lineage: Lineage::ZERO,
        cluster_name: name.to_owned(),
        server: ServerId(lines.next()?.strip_prefix("server ")?.parse().ok()?),
        incarnation: Incarnation(hex(lines.next()?.strip_prefix("incarnation ")?)?),
        boot: Boot(lines.next()?.strip_prefix("boot ")?.parse().ok()?),
        standing: DirectoryState::parse(lines.next()?.strip_prefix("standing ")?)?,
        peers: Vec::new(),
    };
    for line in lines {
        if let Some(number) = line.strip_prefix("lineage ") {
            // This line precedes the peers, which share the lineage.
            meta.adopt(Lineage(hex(number)?));
            continue;
        }
        let mut fields = line.strip_prefix("peer ")?.split(' ');
        meta.peers.push(Identity {
            cluster: meta.cluster,
            server: ServerId(fields.next()?.parse().ok()?),
            incarnation: Incarnation(hex(fields.next()?)?),
            boot: Boot(fields.next()?.parse().ok()?),
            nonce: Nonce(hex(fields.next()?)?),
        });
    }
    Some(meta)
}
