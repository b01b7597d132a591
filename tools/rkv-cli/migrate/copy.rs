//! Copies all keys from one server to another with ordinary commands, and then compares them.
//!
//! Each database is scanned twice. The first pass reads each key from both servers, and writes it
//! if the destination lacks it. A different value there is overwritten only with `--replace`. The
//! second pass compares the two sides.
//!
//! The scans are not a snapshot. Both servers must be idle, or the comparison reports the keys that
//! changed.

use std::collections::BTreeSet;

use super::extra::{self, SourceKeys};
use super::server::{ByteStrings, Item, Result, Server};
use super::sizes::Sizes;
use super::{Arguments, EMPTY_SOURCE, Remote, Report, check_prune, leased};

/// A key that exists on only one side is not a problem if its TTL there is below this, because it
/// has probably just expired on the other side.
const EXPIRING_MS: i64 = 2000;

struct Migration<'a> {
    source: Server,
    target: Server,
    /// The target's limits.
    sizes: Sizes,
    replaces: bool,
    report: &'a mut Report,
    database: u64,
    /// The source's keys, for finding those that exist only at the destination. This is `None` if
    /// the destination was empty, or with `--merge`.
    source_keys: Option<SourceKeys>,
    copied: usize,
    verified: usize,
}

pub fn run(
    [mut source, mut target]: [Server; 2],
    remote: &Remote,
    arguments: &Arguments,
    report: &mut Report,
) -> Result<String> {
    source.refuse_cluster()?;
    let is_wanted = |(database, _): &(u64, u64)| remote.database.is_none_or(|it| it == *database);
    let [databases, mut used] = [source.databases()?, target.databases()?];
    used.retain(is_wanted);
    let is_empty = !databases.iter().any(is_wanted) && !used.is_empty();
    check_prune(arguments, is_empty.then_some(EMPTY_SOURCE))?;
    let source_keys = (!used.is_empty() && !arguments.merge).then(SourceKeys::default);
    let (replaces, database) = (arguments.replace, 0);
    let sizes = Sizes::read(&mut target)?;
    let mut run = Migration {
        source,
        target,
        sizes,
        replaces,
        report,
        database,
        source_keys,
        copied: 0,
        verified: 0,
    };
    let libraries = run.source.libraries(run.report)?;
    copy_libraries(&mut run.target, libraries, replaces, run.report)?;
    for (database, keys) in databases.into_iter().filter(is_wanted) {
        run.database = database;
        run.migrate_database(keys)?;
    }
    let mut summary = String::new();
    if let Some(keys) = run.source_keys {
        summary = extra::check(&mut run.target, &used, keys, arguments.prune, run.report)?;
    }
    Ok(format!("{summary}copied: {}, verified: {}", run.copied, run.verified))
}

/// Loads each function library in `sources`, unless the target has one with the same code.
pub fn copy_libraries(
    target: &mut Server,
    sources: ByteStrings,
    replaces: bool,
    report: &mut Report,
) -> Result<()> {
    let present = target.try_libraries()?.unwrap_or_default();
    for source in sources.into_iter().filter(|source| !present.contains(source)) {
        let mut command = vec![b"FUNCTION".to_vec(), b"LOAD".to_vec()];
        command.extend(replaces.then(|| b"REPLACE".to_vec()));
        let title = source.split(|byte| *byte == b'\n').next().unwrap_or_default();
        let title = format!("{:.100}", String::from_utf8_lossy(title));
        command.push(source);
        if let Some(Err(problem)) = target.pipeline(&[command])?.pop() {
            report.problem(&format!("the library \"{title}\" is not copied: {problem}"));
        }
    }
    Ok(())
}

impl Migration<'_> {
    fn report(&mut self, key: &[u8], problem: &str) {
        self.report.key_problem(self.database, key, problem);
    }

    fn migrate_database(&mut self, count: u64) -> Result<()> {
        let select = ["SELECT", &self.database.to_string()];
        self.source.0.command(&select)?;
        if let Err(error) = self.target.0.command(&select) {
            self.report(b"*", &format!("the database is not copied: {error}; keys: {count}"));
            return Ok(());
        }
        for (name, pass) in [
            ("copying", Self::copy as fn(&mut Self, &ByteStrings) -> _),
            ("verifying", Self::verify),
        ] {
            self.report.begin(format!("{name} db {}", self.database), count, false);
            let mut cursor = None;
            while let Some(mut keys) = self.source.scan(&[b"SCAN"], &mut cursor)? {
                self.report.bar.inc(keys.len() as u64);
                // Collect the source's keys in the second pass. A key that was copied and then
                // deleted at the source is then reported as existing only at the destination.
                if let Some(all) = self.source_keys.as_mut().filter(|_| name == "verifying") {
                    keys.iter().for_each(|key| all.insert(self.database, key));
                }
                keys.retain(|key| !self.report.keys.contains(&(self.database, key.clone())));
                for chunk in self.source.chunks(keys)? {
                    pass(self, &chunk)?;
                }
            }
        }
        Ok(())
    }

    fn copy(&mut self, keys: &ByteStrings) -> Result<()> {
        let (mut commands, mut owners) = (Vec::new(), Vec::new());
        let leased = if self.replaces { leased::keys(&mut self.target)? } else { BTreeSet::new() };
        for ((key, item), existing) in
            keys.iter().zip(self.source.read(keys)?).zip(self.target.read(keys)?)
        {
            match (item, existing) {
                (Err(problem), _) => self.report(key, &format!("not copied: {problem}")),
                (Ok(None), _) => {}
                (Ok(Some(item)), Ok(Some(existing))) if item.matches(&existing) => {}
                _ if leased.contains(key) => self.report.leave_leased(self.database, key),
                (_, Ok(Some(_))) if !self.replaces => self.report(
                    key,
                    "not copied: it exists with another value; --replace overwrites it",
                ),
                (_, Err(problem)) if !self.replaces => {
                    self.report(key, &format!("not copied: at the destination: {problem}"))
                }
                (Ok(Some(item)), _) => {
                    let obstacle = item.commands.iter().find_map(|it| self.sizes.obstacle(it, 0));
                    if let Some(problem) = obstacle {
                        self.report(key, &format!("not copied: {problem}"));
                        continue;
                    }
                    commands.extend(item.into_commands(key));
                    owners.resize(commands.len(), key);
                    self.copied += 1;
                }
            }
        }
        let before = self.report.problems;
        for (key, result) in owners.into_iter().zip(self.target.pipeline(&commands)?) {
            if let Err(problem) = result {
                self.report(key, &format!("not copied completely: {problem}"));
            }
        }
        self.copied -= self.report.problems - before;
        Ok(())
    }

    fn verify(&mut self, keys: &ByteStrings) -> Result<()> {
        // Compare differing keys a second time, because a hash field may have expired between the
        // reads of the two sides.
        let differing = self.differing(keys)?;
        for key in self.differing(&differing)? {
            self.report(&key, "verification failed: the copy differs from the source");
        }
        Ok(())
    }

    fn differing(&mut self, keys: &ByteStrings) -> Result<ByteStrings> {
        let is_expiring = |item: &Item| item.ttl_ms().is_some_and(|ms| ms < EXPIRING_MS);
        let mut differing = Vec::new();
        for ((key, copy), original) in
            keys.iter().zip(self.target.read(keys)?).zip(self.source.read(keys)?)
        {
            match (original, copy) {
                (Ok(Some(original)), Ok(Some(copy))) if original.matches(&copy) => {
                    self.verified += 1
                }
                (Ok(Some(item)), Ok(None)) | (Ok(None), Ok(Some(item))) if is_expiring(&item) => {}
                (Ok(None), Ok(None)) => {}
                _ => differing.push(key.clone()),
            }
        }
        Ok(differing)
    }
}
