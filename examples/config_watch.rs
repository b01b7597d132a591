//! A local copy of the keys under a prefix, kept current across node failures.
//!
//! Load: `KRANGE prefix end VALUES` returns the keys and the revision at which they were read.
//! Follow: `KWATCH prefix FROM revision COMMITS` streams every later change in order, and marks where
//! each command or transaction ends. If the node is lost, the watch resumes on another one.
//!
//! Guarantees: each change is delivered once and in order, even across node failures. The copy
//! applies whole transactions, so it passes through the same states as the keys.
//!
//! Limits: the copy lags by the network delay; read the keys directly for the latest values. The
//! history is bounded. After a long disconnection the reply is COMPACTED and the keys are reloaded,
//! which skips the states in between.
//!
//! ```sh
//! cargo run --example config_watch -- 127.0.0.1:7101 127.0.0.1:7102 127.0.0.1:7103
//! ```

use std::collections::BTreeMap;
use std::time::Duration;

use cluster::Cluster;
use redis::{Connection, ErrorKind, FromRedisValue, RedisResult, Value, cmd};

pub mod cluster;

/// A node sends a progress event every five seconds. It counts as lost after this much silence.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(12);

/// The keys under a prefix, as of a revision.
pub struct Config {
    cluster: Cluster,
    prefix: String,
    /// The watch connection, or `None` if it must be opened.
    watch: Option<Connection>,
    /// The messages since the last commit.
    pending: Vec<Vec<Value>>,
    /// `entries` includes every change up to this revision.
    pub revision: u64,
    /// The keys and their values.
    pub entries: BTreeMap<String, String>,
}

impl Config {
    /// Reads all keys with this prefix, which must not be empty.
    pub fn read(cluster: Cluster, prefix: &str) -> RedisResult<Config> {
        let (prefix, entries) = (prefix.to_owned(), BTreeMap::new());
        let pending = Vec::new();
        let mut config = Config { cluster, prefix, watch: None, pending, revision: 0, entries };
        config.reload()?;
        Ok(config)
    }

    fn reload(&mut self) -> RedisResult<()> {
        // The smallest string after every key with this prefix, which is ASCII.
        let mut end = self.prefix.clone().into_bytes();
        if let Some(last) = end.last_mut() {
            *last += 1;
        }
        let mut range = cmd("KRANGE");
        range.arg(&self.prefix).arg(end).arg("VALUES");
        type Listed = (u64, Vec<(String, String, u64)>);
        let (revision, listed): Listed = self.cluster.repeat(&range)?;
        self.revision = revision;
        self.entries = listed.into_iter().map(|(key, value, _)| (key, value)).collect();
        Ok(())
    }

    /// Waits for the next change and applies it to `entries`. May return without a change.
    pub fn follow(&mut self) -> RedisResult<()> {
        let mut watch = match self.watch.take() {
            Some(watch) => watch,
            None => match self.start_watch() {
                Err(error) if error.code() == Some("COMPACTED") => return self.reload(),
                Err(error) if cluster::is_retryable(&error) => {
                    self.cluster.leave_node();
                    return Ok(());
                }
                watch => watch?,
            },
        };
        match watch.recv_response() {
            Ok(message) => {
                if self.receive(message)? {
                    self.watch = Some(watch);
                    Ok(())
                } else {
                    self.reload()
                }
            }
            Err(error) if error.is_io_error() => {
                self.cluster.leave_node();
                Ok(())
            }
            Err(error) => Err(error),
        }
    }

    /// Starts a watch on the next reachable node.
    fn start_watch(&mut self) -> RedisResult<Connection> {
        let mut connection = self.cluster.connect()?;
        connection.set_read_timeout(Some(SILENCE_TIMEOUT))?;
        let mut watch = cmd("KWATCH");
        watch.arg(&self.prefix).arg("FROM").arg(self.revision).arg("COMMITS");
        self.pending.clear();
        let _: u64 = watch.query(&mut connection)?;
        Ok(connection)
    }

    /// Handles one message. Returns false if changes were compacted before they were delivered.
    fn receive(&mut self, message: Value) -> RedisResult<bool> {
        let Value::Array(fields) = message else {
            return Err((ErrorKind::UnexpectedReturnType, "a change is an array").into());
        };
        let field = |index: usize| fields.get(index).cloned().unwrap_or(Value::Nil);
        match String::from_redis_value(field(2))?.as_str() {
            "compacted" => return Ok(false),
            "commit" | "progress" if self.pending.is_empty() => {}
            "commit" => {
                std::mem::take(&mut self.pending).iter().try_for_each(|it| self.apply(it))?
            }
            _ => {
                self.pending.push(fields);
                return Ok(true);
            }
        }
        self.revision = u64::from_redis_value(field(3))?;
        Ok(true)
    }

    fn apply(&mut self, fields: &[Value]) -> RedisResult<()> {
        let field = |index: usize| fields.get(index).cloned().unwrap_or(Value::Nil);
        let event = String::from_redis_value(field(2))?;
        let key = Option::<String>::from_redis_value(field(4))?.unwrap_or_default();
        match event.as_str() {
            "set" => {
                self.entries.insert(key, String::from_redis_value(field(5))?);
            }
            "append" => {
                let appended = String::from_redis_value(field(5))?;
                self.entries.entry(key).or_default().push_str(&appended);
            }
            "del" | "expired" => {
                self.entries.remove(&key);
            }
            "clear" => self.entries.clear(),
            // `expire` and `persist` change only deadlines.
            _ => {}
        }
        Ok(())
    }
}

fn main() -> RedisResult<()> {
    let endpoints = cluster::endpoints();
    let mut writer = Cluster::new(&endpoints);
    writer.repeat::<()>(cmd("SET").arg("config:colour").arg("red"))?;
    let mut config = Config::read(Cluster::new(&endpoints), "config:")?;
    println!("at revision {}: {:?}", config.revision, config.entries);
    let before = config.revision;
    writer.repeat::<()>(cmd("SET").arg("config:colour").arg("blue"))?;
    while config.revision <= before {
        config.follow()?;
    }
    println!("at revision {}: {:?}", config.revision, config.entries);
    Ok(())
}
