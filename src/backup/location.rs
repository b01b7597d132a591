//! Where a backup is: a path, or an `s3://bucket/key` URL. Both can be listed, read and deleted.

use std::ffi::OsStr;
use std::fmt;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

pub use super::s3::{Bucket, ServerEncryption};
use super::{Error, ErrorKind, Result};

/// The bytes that are read from a local file at a time.
const CHUNK_BYTES: usize = 256 * 1024;
/// How often a directory is read in the hope of getting the same names twice in a row.
const LIST_ATTEMPTS: usize = 20;

/// A file or a directory.
#[derive(Clone, Debug)]
pub enum Location {
    /// In the file system.
    Local(PathBuf),
    /// In object storage, under a key that neither starts nor ends with a slash.
    Remote(Arc<Bucket>, String),
}

/// A file in a directory.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Listed {
    /// Its name in that directory.
    pub name: String,
    /// Its size.
    pub bytes: u64,
    /// When it was last written.
    pub modified: SystemTime,
}

/// The contents of a directory, sorted by name.
#[derive(Default, Debug)]
pub struct Listing {
    /// Its files.
    pub files: Vec<Listed>,
    /// The names of its subdirectories.
    pub directories: Vec<String>,
}

impl fmt::Display for Location {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Location::Local(path) => path.display().fmt(out),
            Location::Remote(bucket, key) => out.write_str(&bucket.url(key)),
        }
    }
}

impl Location {
    /// Reads a command-line argument. This contacts no server.
    ///
    /// # Errors
    /// It is a URL of another kind, or the settings for object storage are invalid.
    pub fn parse(argument: &OsStr) -> Result<Location> {
        let text = argument.to_string_lossy();
        let refused = |problem: &str| Err(Error::new(ErrorKind::Refused, &text, problem));
        let is_scheme = |word: &str| {
            word.starts_with(|first: char| first.is_ascii_alphabetic())
                && word.chars().all(|it| it.is_ascii_alphanumeric() || "+-.".contains(it))
        };
        match text.split_once("://").filter(|(scheme, _)| is_scheme(scheme)) {
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("s3") => {
                let (name, key) = rest.split_once('/').unwrap_or((rest, ""));
                let is_allowed = |it: char| it.is_ascii_alphanumeric() || "-._".contains(it);
                if name.is_empty() || !name.chars().all(is_allowed) {
                    return refused(
                        "expected s3://BUCKET/PREFIX; the server's address goes in AWS_ENDPOINT_URL",
                    );
                }
                let parts: Vec<_> = key.split('/').filter(|part| !part.is_empty()).collect();
                if parts.iter().any(|part| matches!(*part, "." | "..")) {
                    return refused("a key cannot have . or .. between its slashes");
                }
                Ok(Location::Remote(Bucket::new(name)?.into(), parts.join("/")))
            }
            Some((scheme, _)) => refused(&format!(
                "the URL scheme {scheme}:// is not supported; use a path or s3://BUCKET/PREFIX"
            )),
            None if text.starts_with("s3:")
                && Path::new(argument).iter().next().is_some_and(|it| !Path::new(it).exists()) =>
            {
                refused("write s3://BUCKET/PREFIX for object storage, or start a path with ./")
            }
            None => Ok(Location::Local(argument.into())),
        }
    }

    /// Whether it is in object storage.
    pub fn is_remote(&self) -> bool {
        matches!(self, Location::Remote(..))
    }

    /// The file or directory with this name in this directory.
    #[must_use]
    pub fn join(&self, name: &str) -> Location {
        match self {
            Location::Local(path) => Location::Local(path.join(name)),
            Location::Remote(bucket, key) => {
                let key = if key.is_empty() { name.to_owned() } else { format!("{key}/{name}") };
                Location::Remote(Arc::clone(bucket), key)
            }
        }
    }

    /// The last component.
    pub fn name(&self) -> Option<&str> {
        match self {
            Location::Local(path) => path.file_name()?.to_str(),
            Location::Remote(_, key) => key.rsplit('/').next(),
        }
    }

    /// Whether this is a directory. In a bucket, that is any key that is a prefix of others.
    pub fn is_directory(&self) -> Result<bool> {
        match self {
            Location::Local(path) => Ok(path.is_dir()),
            Location::Remote(bucket, key) => Ok(key.is_empty() || bucket.has_children(key)?),
        }
    }

    /// Lists this directory.
    pub fn list(&self) -> Result<Listing> {
        let mut listing = match self {
            Location::Local(path) => list_local(path).map_err(|it| Error::of_io(self, &it))?,
            Location::Remote(bucket, key) => bucket.list(key)?,
        };
        listing.files.sort();
        listing.directories.sort();
        Ok(listing)
    }

    /// Passes this file to `consume` in chunks, each with the file's size, until that breaks.
    pub fn read_chunks(
        &self,
        mut consume: impl FnMut(&[u8], u64) -> Result<ControlFlow<()>>,
    ) -> Result<()> {
        let path = match self {
            Location::Local(path) => path,
            Location::Remote(bucket, key) => return bucket.download(key, &mut consume),
        };
        let failed = |error: io::Error| match error.raw_os_error() {
            Some(libc::EIO) => Error::new(ErrorKind::Damaged, self, error),
            _ => Error::of_io(self, &error),
        };
        let mut file = File::open(path).map_err(failed)?;
        let status = file.metadata().map_err(failed)?;
        if !status.is_file() {
            return Err(Error::new(ErrorKind::Refused, self, "not a regular file"));
        }
        let mut chunk = vec![0; CHUNK_BYTES];
        loop {
            let count = file.read(&mut chunk).map_err(failed)?;
            if count == 0 || consume(&chunk[..count], status.len())?.is_break() {
                return Ok(());
            }
        }
    }

    /// Reads this whole file.
    pub fn read(&self) -> Result<Vec<u8>> {
        let mut bytes = Vec::new();
        self.read_chunks(|chunk, _| {
            bytes.extend_from_slice(chunk);
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(bytes)
    }

    /// Deletes this file if it exists.
    pub fn remove(&self) -> Result<()> {
        let removed = match self {
            Location::Local(path) => fs::remove_file(path).map_err(|it| Error::of_io(self, &it)),
            Location::Remote(bucket, key) => bucket.delete(key),
        };
        removed.or_else(|error| if error.kind == ErrorKind::Missing { Ok(()) } else { Err(error) })
    }
}

/// A file that is renamed while the directory is read can appear under neither name, which would
/// look like a gap in the log. So the names must be the same before and after their sizes are read.
fn list_local(path: &Path) -> io::Result<Listing> {
    let names = || -> io::Result<Vec<_>> {
        let names = fs::read_dir(path)?.map(|entry| Ok(entry?.file_name()));
        let mut names = names.collect::<io::Result<Vec<_>>>()?;
        names.sort();
        Ok(names)
    };
    let mut before = names()?;
    for _ in 0..LIST_ATTEMPTS {
        let mut listing = Listing::default();
        for name in before.iter().filter_map(|name| name.to_str()) {
            match fs::metadata(path.join(name)) {
                Ok(status) if status.is_dir() => listing.directories.push(name.to_owned()),
                Ok(status) => {
                    let (name, bytes) = (name.to_owned(), status.len());
                    listing.files.push(Listed { name, bytes, modified: status.modified()? });
                }
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        if std::mem::replace(&mut before, names()?) == before {
            return Ok(listing);
        }
    }
    Err(io::Error::other("its files change faster than they can be listed"))
}
