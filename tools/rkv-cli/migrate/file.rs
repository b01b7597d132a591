//! Imports and exports RDB files.
//!
//! An import reads the file twice. The first pass verifies it, and finds the keys that cannot be
//! imported or that already exist in the cluster. Only the second pass writes, so a damaged file
//! leaves the cluster unchanged. The import as a whole is not atomic: clients can see the keys
//! arrive.
//!
//! An export downloads a snapshot of the cluster and converts it locally, so the file shows one
//! point in time. It needs temporary files as large as the data.

mod aof;
mod duplicates;
mod input;

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufReader, IsTerminal as _, Seek as _};
use std::path::Path;

use anyhow::{anyhow, bail};
use duplicates::Duplicates;
use raftkv::client::Options;
use raftkv_kv::rdb_export;
use raftkv_kv::rdb_export::Exported;
use raftkv_proto::rdb::file::Key;
use raftkv_proto::reply_decoder::Value;

use super::copy::copy_libraries;
use super::extra::{self, SourceKeys};
use super::load::Survey;
use super::server::{PAGE, Result, Server, byte_strings};
use super::sizes::Sizes;
use super::writer::Writer;
use super::{Arguments, EMPTY_SOURCE, Report, check_prune, leased};
use crate::save::{self, Save, Target};

const BUFFER_BYTES: usize = 256 * 1024;

fn from_start(mut file: &File) -> io::Result<BufReader<&File>> {
    file.rewind().map(|()| BufReader::with_capacity(BUFFER_BYTES, file))
}

/// Finds which of the file's keys already exist in the cluster, with one pipeline of `EXISTS` for
/// each page of keys. Each key is kept with its sequence number in the file.
#[derive(Default)]
struct Conflicts {
    page: Vec<(u64, Key)>,
    found: Vec<(u64, Key)>,
}

impl Conflicts {
    fn add(&mut self, cluster: &mut Server, number: u64, key: Key) -> Result<()> {
        if self.page.len() == PAGE
            || self.page.last().is_some_and(|it| it.1.database != key.database)
        {
            self.check(cluster)?;
        }
        self.page.push((number, key));
        Ok(())
    }

    fn check(&mut self, cluster: &mut Server) -> Result<()> {
        let Some((_, first)) = self.page.first() else { return Ok(()) };
        cluster.0.command(&["SELECT", &first.database.to_string()])?;
        let commands = self.page.iter().map(|(_, key)| byte_strings(&[b"EXISTS", &key.name]));
        for (reply, key) in
            cluster.pipeline(&commands.collect::<Vec<_>>())?.into_iter().zip(self.page.drain(..))
        {
            self.found.extend((reply? != Value::Integer(0)).then_some(key));
        }
        Ok(())
    }
}

/// Adds "nothing was written" to an error that occurred before the import's first write.
fn unwritten(error: impl std::fmt::Display) -> anyhow::Error {
    let error = error.to_string();
    let separator = if error.contains('\n') { "\n" } else { "; " };
    anyhow!("{error}{separator}nothing was written")
}

pub fn import(
    mut cluster: Server,
    path: &Path,
    arguments: &Arguments,
    report: &mut Report,
) -> Result<String> {
    let named = |error| unwritten(format!("{}: {error}", input::name_of(path)));
    let file = input::open(path).map_err(unwritten)?;
    let used = cluster.databases()?;
    let sizes = Sizes::read(&mut cluster)?;
    let is_used: BTreeSet<_> = used.iter().map(|(database, _)| *database).collect();
    let (mut keys, mut conflicts) = (SourceKeys::default(), Conflicts::default());
    let (mut duplicates, mut count, mut kept) = (Duplicates::default(), 0, Vec::new());
    let leased = if arguments.replace { leased::all(&mut cluster)? } else { BTreeSet::new() };
    report.begin("verifying".into(), file.metadata()?.len(), true);
    let survey = Survey::take(from_start(&file)?, sizes, report, |number, key| {
        duplicates.add(&key);
        count += 1;
        if !is_used.contains(&key.database) {
            return Ok(());
        }
        keys.insert(key.database, &key.name);
        if !arguments.replace {
            return conflicts.add(&mut cluster, number, key);
        }
        let key = (key.database, key.name);
        kept.extend(leased.contains(&key).then_some((number, key)));
        Ok(())
    });
    let mut survey = survey.map_err(named)?;
    let doubt = input::check_end(&file, path, &survey, report).map_err(unwritten)?;
    duplicates.check(from_start(&file)?).map_err(named)?;
    if survey.is_shard && !arguments.merge {
        let name = input::name_of(path);
        bail!(unwritten(format!(
            "{name} has the keys of only one shard of a Redis Cluster; import the file of each \
             shard, with --merge"
        )));
    }
    check_prune(arguments, doubt.as_ref().map(|_| "the file is only the base of an AOF"))?;
    check_prune(arguments, (count == 0 && !used.is_empty()).then_some(EMPTY_SOURCE))?;
    doubt.iter().for_each(|doubt| report.problem(doubt));
    for (number, (database, key)) in kept {
        report.leave_leased(database, &key);
        survey.skipped.insert(number);
    }
    // Keys that cannot be imported still count as the source's, so that `--prune` does not delete
    // them in the cluster.
    report.keys.iter().for_each(|(database, key)| keys.insert(*database, key));
    conflicts.check(&mut cluster)?;
    for (number, key) in conflicts.found {
        report.key_problem(
            key.database,
            &key.name,
            "not copied: it exists; --replace overwrites it",
        );
        survey.skipped.insert(number);
    }
    let libraries = std::mem::take(&mut survey.libraries);
    copy_libraries(&mut cluster, libraries, arguments.replace, report)?;
    let mut writer = Writer::new(cluster, report);
    let (copied, expired) = survey.load(from_start(&file)?, &mut writer, !used.is_empty())?;
    let summary = match arguments.merge {
        true => String::new(),
        false => extra::check(&mut writer.cluster, &used, keys, arguments.prune, writer.report)?,
    };
    let expired = if expired > 0 { format!(", expired: {expired}") } else { String::new() };
    Ok(format!("{summary}copied: {copied}{expired}"))
}

pub fn export(
    options: &Options,
    path: &Path,
    replaces: bool,
    report: &mut Report,
) -> Result<String> {
    let wanted = Save { file: path.into(), force: replaces, ..Save::default() };
    if wanted.is_stdout() && io::stdout().is_terminal() {
        bail!("stdout is a terminal; redirect it or name a file");
    }
    if !replaces && !wanted.is_stdout() && path.symlink_metadata().is_ok() {
        bail!("{} already exists; --replace overwrites it", path.display());
    }
    // The temporary files are as large as the data, so they go where the result does.
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    let place = if wanted.is_stdout() {
        std::env::temp_dir()
    } else {
        parent.unwrap_or(".".as_ref()).into()
    };
    let temporary =
        || tempfile::tempfile_in(&place).map_err(|error| anyhow!("{}: {error}", place.display()));
    let (mut snapshot, mut scratch) = (temporary()?, temporary()?);
    save::download(options, &mut snapshot)?.iter().for_each(|problem| report.problem(problem));
    report.begin("converting".into(), 2 * snapshot.metadata()?.len(), true);
    let mut convert = |out: &mut dyn io::Write| {
        rdb_export::export(&mut snapshot, &mut scratch, out, |bytes| report.bar.inc(bytes))
    };
    let Exported { keys, libraries, leased_keys, users, has_etcd_keys } = match wanted.is_stdout() {
        true => convert(&mut io::stdout().lock())?,
        false => {
            let mut target = Target::begin(&wanted)?;
            let exported =
                convert(&mut target.file).map_err(|it| anyhow!("{}: {it}", path.display()))?;
            target.finish().map(|()| exported)?
        }
    };
    if leased_keys > 0 {
        report.note(&format!(
            "note: RDB has no leases; {leased_keys} keys got their lease's end as a TTL"
        ));
    }
    if users > 0 {
        report
            .note(&format!("note: RDB has no ACL users; {users} are not exported (see ACL LIST)"));
    }
    if has_etcd_keys {
        report.note("note: the keys of etcd's API are not exported; a backup or etcdctl make-mirror copies them");
    }
    Ok(format!("exported: {keys}, libraries: {libraries}"))
}
