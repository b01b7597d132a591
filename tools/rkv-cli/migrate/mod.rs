//! `import URL` and `export URL`: copies all keys between this cluster and a Redis server, then
//! compares them. Both sides must be idle, or the comparison reports the keys that changed.

mod server;
mod stream;

use std::collections::BTreeSet;
use std::path::PathBuf;

use clap::Parser;
use indicatif::{ProgressBar, ProgressStyle};
use raftkv::client::{Client, Options, Wire};

use crate::Outcome;
use crate::connect::connector;
use server::{ByteStrings, Item, Result, Server, flatten};

/// How far two expiry times may differ, given that they are copied as TTLs.
const TTL_TOLERANCE_MS: u64 = 2000;

/// Copy all keys with their types, databases and TTLs
#[derive(Parser)]
struct Arguments {
    /// The Redis server, as redis://user:password@host:port; a final /N copies only that database
    url: String,

    /// Overwrite keys that exist at the destination
    #[arg(long)]
    replace: bool,

    /// The CAs of a rediss:// URL
    #[arg(long, value_name = "FILE")]
    redis_cacert: Option<PathBuf>,
}

pub fn handles(command: &[Vec<u8>]) -> bool {
    command.first().is_some_and(|name| {
        name.eq_ignore_ascii_case(b"import") || name.eq_ignore_ascii_case(b"export")
    })
}

/// `selected` is the database of `-n` or `--db`.
pub fn run(options: &Options, command: &[Vec<u8>], selected: Option<u8>) -> Outcome {
    let arguments =
        Arguments::parse_from(command.iter().map(|arg| String::from_utf8_lossy(arg).into_owned()));
    if let Some(database) =
        selected.filter(|it| *it > 0 && !arguments.url.ends_with(&format!("/{it}")))
    {
        eprintln!(
            "rkv-cli: import and export keep each key in its database; to copy only database \
             {database}, end the Redis URL with /{database}"
        );
        return Outcome::BadUsage;
    }
    match migrate(options, &arguments, command[0].eq_ignore_ascii_case(b"import")) {
        Ok(0) => Outcome::Done,
        Ok(_) => Outcome::Failed,
        Err(error) => {
            eprintln!("rkv-cli: {error}");
            Outcome::Failed
        }
    }
}

/// Returns the number of problems.
fn migrate(options: &Options, arguments: &Arguments, is_import: bool) -> Result<usize> {
    let builder = arguments
        .redis_cacert
        .iter()
        .fold(Client::builder().endpoint(&arguments.url), |builder, file| builder.ca_file(file));
    let (remote, mut remote_options) = builder.into_parts()?;
    let location = arguments
        .url
        .rsplit("://")
        .next()
        .and_then(|rest| rest.rsplit('@').next())
        .unwrap_or_default();
    let (address, only) = location.split_once('/').unwrap_or((location, ""));
    if remote_options.endpoints != [address] {
        remote_options.endpoints = vec![format!("{address}:6379")];
    }
    remote_options.wire = Wire::Text;
    let (own, other) =
        (Server(connector().client(options.clone())), Server(remote.client(remote_options)));
    let (source, target) = if is_import { (other, own) } else { (own, other) };
    let style = ProgressStyle::with_template("{msg} [{bar:30}] {pos} of {len} keys, {eta} left")?;
    let mut run = Migration {
        source,
        target,
        replaces: arguments.replace,
        bar: ProgressBar::new(0).with_style(style),
        database: String::new(),
        reported: BTreeSet::new(),
        copied: 0,
        verified: 0,
    };
    let info = flatten(run.source.0.command(&["INFO"])?).concat();
    let info = String::from_utf8_lossy(&info);
    if info.contains("redis_mode:cluster") || info.contains("server_mode:cluster") {
        return Err("the source is one shard of a Redis Cluster, which is not supported".into());
    }
    if run
        .source
        .0
        .command(&["FUNCTION", "LIST"])
        .is_ok_and(|functions| !flatten(functions).is_empty())
    {
        run.report(b"", "the source has functions, which are not copied");
    }
    for (database, counts) in
        info.lines().filter_map(|line| line.strip_prefix("db")?.split_once(":keys="))
    {
        if only.is_empty() || only == database {
            database.clone_into(&mut run.database);
            run.bar.set_length(counts.split(',').next().unwrap_or_default().parse()?);
            run.migrate_database()?;
        }
    }
    run.bar.finish_and_clear();
    println!(
        "copied: {}, verified: {}, problems: {}",
        run.copied,
        run.verified,
        run.reported.len()
    );
    Ok(run.reported.len())
}

struct Migration {
    source: Server,
    target: Server,
    replaces: bool,
    bar: ProgressBar,
    database: String,
    reported: BTreeSet<(String, Vec<u8>)>,
    copied: usize,
    verified: usize,
}

impl Migration {
    fn report(&mut self, key: &[u8], problem: &str) {
        if self.reported.insert((self.database.clone(), key.to_vec())) {
            let place = if self.database.is_empty() {
                String::new()
            } else {
                format!("db {} key \"{}\": ", self.database, key.escape_ascii())
            };
            self.bar.suspend(|| eprintln!("{place}{problem}"));
        }
    }

    fn migrate_database(&mut self) -> Result<()> {
        self.source.0.command(&["SELECT", &self.database])?;
        if let Err(error) = self.target.0.command(&["SELECT", &self.database]) {
            self.report(b"*", &format!("the database is not copied: {error}"));
            return Ok(());
        }
        for (name, pass) in [
            ("copying", Self::copy as fn(&mut Self, &ByteStrings) -> _),
            ("verifying", Self::verify),
        ] {
            self.bar.reset();
            self.bar.set_message(format!("{name} db {}", self.database));
            let mut cursor = None;
            while let Some(mut keys) = self.source.scan(&[b"SCAN"], &mut cursor)? {
                self.bar.inc(keys.len() as u64);
                keys.retain(|key| !self.reported.contains(&(self.database.clone(), key.clone())));
                pass(self, &keys)?;
            }
        }
        Ok(())
    }

    fn copy(&mut self, keys: &ByteStrings) -> Result<()> {
        let (mut commands, mut owners) = (Vec::new(), Vec::new());
        for ((key, item), existing) in
            keys.iter().zip(self.source.read(keys)?).zip(self.target.read(keys)?)
        {
            match (item, existing) {
                (Err(problem), _) => self.report(key, &format!("not copied: {problem}")),
                (Ok(None), _) => {}
                (Ok(Some(item)), Ok(Some(existing))) if is_same(&item, &existing) => {}
                (_, Ok(Some(_))) if !self.replaces => self.report(
                    key,
                    "not copied: it exists with another value; --replace overwrites it",
                ),
                (_, Err(problem)) if !self.replaces => {
                    self.report(key, &format!("not copied: at the destination: {problem}"))
                }
                (Ok(Some(item)), _) => {
                    commands.extend(item.into_commands(key));
                    owners.resize(commands.len(), key);
                    self.copied += 1;
                }
            }
        }
        let before = self.reported.len();
        for (key, result) in owners.into_iter().zip(self.target.pipeline(&commands)?) {
            if let Err(problem) = result {
                self.report(key, &format!("not copied completely: {problem}"));
            }
        }
        self.copied -= self.reported.len() - before;
        Ok(())
    }

    fn verify(&mut self, keys: &ByteStrings) -> Result<()> {
        for ((key, copy), original) in
            keys.iter().zip(self.target.read(keys)?).zip(self.source.read(keys)?)
        {
            match (original, copy) {
                (Ok(Some(original)), Ok(Some(copy))) if is_same(&original, &copy) => {
                    self.verified += 1
                }
                (Ok(Some(item)), Ok(None)) | (Ok(None), Ok(Some(item)))
                    if item.ttl_ms().is_some_and(|ms| ms < TTL_TOLERANCE_MS) => {}
                (Ok(None), Ok(None)) => {}
                _ => self.report(key, "verification failed: the copy differs from the source"),
            }
        }
        Ok(())
    }
}

fn is_same(one: &Item, other: &Item) -> bool {
    let [left, right] = [one, other].map(|item| item.ttl_ms().unwrap_or(u64::MAX));
    one.commands == other.commands && left.abs_diff(right) <= TTL_TOLERANCE_MS
}
