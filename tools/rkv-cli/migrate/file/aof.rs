//! Recognizes an append-only file (AOF), and builds the messages that tell the operator how to
//! convert it to an RDB file.
//!
//! The tool does not import an AOF. An AOF is a log of commands, and only the server that wrote it
//! is sure to replay all of them with the same result. Since Redis 7 it is a directory, in which
//! `NAME.manifest` lists a base file and the files with later writes. The names of those files
//! start with `NAME` too.

use std::path::Path;

use super::input::name_of;

const FIND_DIRECTORY: &str = "If it is from an appendonlydir, run the import with the path of that directory for instructions";

/// Finds the AOF that is in the directory `path`, or that the file `path` belongs to. Returns its
/// directory and its `NAME`, or `None` unless exactly one manifest matches.
fn find_manifest(path: &Path) -> Option<(&Path, String)> {
    let parent = path.parent().filter(|it| !it.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let directory = if path.is_dir() { path } else { parent };
    let own = format!("{}.", path.file_name().unwrap_or_default().display());
    let mut names = directory.read_dir().ok()?.filter_map(|entry| {
        let file = entry.ok()?.file_name().into_string().ok()?;
        let name = file.strip_suffix(".manifest").filter(|name| !name.starts_with("temp-"))?;
        (path.is_dir() || own.starts_with(&format!("{name}."))).then(|| name.to_owned())
    });
    Some((directory, names.next().filter(|_| names.next().is_none())?))
}

pub fn is_directory_or_manifest(path: &Path) -> bool {
    (path.is_dir() || path.extension().is_some_and(|it| it == "manifest"))
        && find_manifest(path).is_some()
}

/// Whether the file has the name of a base file, or of a file with later writes.
pub fn is_named_as_part(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    [".base.rdb", ".base.aof", ".incr.aof"].iter().any(|suffix| name.contains(suffix))
}

/// The error for an AOF. `what` continues a sentence that starts with its name.
pub fn refusal(path: &Path, what: &str) -> String {
    let advice = match find_manifest(path) {
        Some(found) => convert_directory(found),
        None if is_named_as_part(path) => FIND_DIRECTORY.into(),
        None => {
            let source = if path.is_file() { quoted(&name_of(path)) } else { "FILE".into() };
            // This also copies a file that is not compressed.
            conversion(&format!("gzip -cdf < {source} > aof-copy/appendonly.aof"), "appendonly.aof")
        }
    };
    format!("{} {what}, which rkv-cli cannot replay. {advice}", name_of(path))
}

/// Checks the snapshot with which an AOF starts. Fails if later writes lie beside it. Returns a problem
/// if the rest of the AOF is elsewhere.
pub fn check_base(path: &Path) -> anyhow::Result<Option<String>> {
    let file = path.file_name().unwrap_or_default().to_string_lossy();
    let mut sizes = Vec::new();
    // The name is `NAME.NUMBER.base.rdb`.
    if let Some((name, _)) = file.split_once(".base.").and_then(|(start, _)| start.rsplit_once('.'))
    {
        for entry in std::fs::read_dir(path.with_file_name("."))? {
            let other = entry?.path();
            let text = other.file_name().unwrap_or_default().to_string_lossy();
            if text.starts_with(&format!("{name}.")) && text.contains(".incr.aof") {
                sizes.push(other.metadata()?.len());
            }
        }
    }
    if sizes.iter().any(|size| *size > 0) {
        let what = "is the base of an append-only file (AOF) with later commands beside it";
        anyhow::bail!(refusal(path, what));
    }
    Ok(sizes.is_empty().then(|| {
        format!(
            "{} is only the base of an append-only file (AOF), and lacks any writes since the AOF \
             was last rewritten. {}",
            name_of(path),
            find_manifest(path).map_or(FIND_DIRECTORY.into(), convert_directory)
        )
    }))
}

fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

fn convert_directory((directory, name): (&Path, String)) -> String {
    let directory = quoted(&directory.display().to_string());
    conversion(&format!("cp -RL {directory} aof-copy/appendonlydir"), &quoted(&name))
}

/// The instructions for converting an AOF. They work on a copy, because a server changes the files
/// that it loads, and they use a Unix socket, so that `SHUTDOWN` cannot reach another server.
fn conversion(copy: &str, name: &str) -> String {
    format!(
        "To convert the whole AOF, load it with the version of Redis or Valkey that wrote it:\n  \
         mkdir aof-copy && {copy} &&\n  \
         redis-server --dir aof-copy --appendonly yes --appendfilename {name} --port 0 --unixsocket socket\n\
         When that server is ready, run this in another terminal, and then import aof-copy/dump.rdb:\n  \
         redis-cli -s aof-copy/socket SHUTDOWN SAVE"
    )
}
