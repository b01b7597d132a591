//! Finds the keys that exist only at the destination, such as jobs that the source has finished
//! since an earlier import.
//!
//! The destination is scanned after the copy, and each key is looked up among the source's. Those
//! are kept as 64-bit hashes, so they need 8 bytes each, however long they are. A hash collision
//! can only make an extra key go unnoticed; it never makes `--prune` delete a key that the source
//! has.

use std::hash::{BuildHasher as _, RandomState};

use raftkv::client::ClientError;

use super::server::{Result, Server};
use super::{Report, describe_key, leased};

/// The source's keys, as a randomly keyed 64-bit hash each.
#[derive(Default)]
pub struct SourceKeys {
    hasher: RandomState,
    hashes: Vec<u64>,
}

impl SourceKeys {
    pub fn insert(&mut self, database: u64, key: &[u8]) {
        self.hashes.push(self.hasher.hash_one((database, key)));
    }

    /// Returns a function that tests whether a key of a database was inserted.
    pub fn into_lookup(mut self) -> impl Fn(u64, &[u8]) -> bool {
        self.hashes.sort_unstable();
        move |database, key| {
            self.hashes.binary_search(&self.hasher.hash_one((database, key))).is_ok()
        }
    }
}

/// Reports each key of `target` that is not in `source_keys`, or deletes it if `prunes`.
/// `databases` has the number and the key count of each database to scan. Returns the text with
/// which the run's summary starts.
pub fn check(
    target: &mut Server,
    databases: &[(u64, u64)],
    source_keys: SourceKeys,
    prunes: bool,
    report: &mut Report,
) -> Result<String> {
    let is_at_source = source_keys.into_lookup();
    let mut count = 0;
    for &(database, size) in databases {
        match target.0.command(&["SELECT", &database.to_string()]) {
            Err(ClientError::Reply(reply)) if reply.code() == "NOPERM" => {
                report.note(&format!("database {database} is left as it is: {}", reply.text));
                continue;
            }
            selected => _ = selected?,
        }
        report.begin(format!("checking db {database}"), size, false);
        let mut cursor = None;
        while let Some(mut keys) = target.scan(&[b"SCAN"], &mut cursor)? {
            report.bar.inc(keys.len() as u64);
            keys.retain(|key| !is_at_source(database, key));
            if prunes {
                count += leased::delete_others(target, (database, keys), report)?;
                continue;
            }
            count += keys.len() as u64;
            for key in keys {
                report.problem(&describe_key(database, &key, "exists only at the destination"));
            }
        }
    }
    if count > 0 && !prunes {
        report.note(
            "--prune deletes the keys that exist only at the destination; --merge keeps them",
        );
    }
    Ok(if prunes { format!("deleted: {count}, ") } else { String::new() })
}
