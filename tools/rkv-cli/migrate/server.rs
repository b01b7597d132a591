//! Reads keys as the commands that recreate them. Equal values give equal commands on any server.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use raftkv::client::{Client, ClientError};
use raftkv::limits;
use raftkv::proto::reply_decoder::Value;

pub type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;
pub type ByteStrings = Vec<Vec<u8>>;

pub const PAGE: usize = 256;
const COMMAND_BYTES: usize = 256 * 1024;

pub fn byte_strings(parts: &[&[u8]]) -> ByteStrings {
    parts.iter().map(|part| part.to_vec()).collect()
}

/// All strings and numbers of a reply, in order.
pub fn flatten(value: Value) -> ByteStrings {
    match value {
        Value::Bulk(bytes) | Value::Text(bytes) => vec![bytes],
        Value::Simple(text) => vec![text.into()],
        Value::Integer(number) => vec![number.to_string().into()],
        Value::Array(items) => items.into_iter().flat_map(flatten).collect(),
        _ => Vec::new(),
    }
}

pub struct Item {
    pub commands: Vec<ByteStrings>,
    expires: Option<Instant>,
}

impl Item {
    pub fn ttl_ms(&self) -> Option<u64> {
        self.expires.map(|at| at.saturating_duration_since(Instant::now()).as_millis() as u64)
    }

    pub fn into_commands(self, key: &[u8]) -> impl Iterator<Item = ByteStrings> {
        let expiry =
            self.ttl_ms().map(|ms| byte_strings(&[b"PEXPIRE", key, ms.to_string().as_bytes()]));
        [byte_strings(&[b"DEL", key])].into_iter().chain(self.commands).chain(expiry)
    }
}

pub struct Server(pub Client);

impl Server {
    /// The outer error means that the server is lost.
    pub fn pipeline(&mut self, commands: &[ByteStrings]) -> Result<Vec<Result<Value>>> {
        let results = self.0.pipeline(commands).into_iter().zip(commands);
        results
            .map(|(result, command)| {
                match if matches!(result, Err(ClientError::NotSent)) {
                    self.0.command(command)
                } else {
                    result
                } {
                    Err(error @ ClientError::Unreachable { .. }) => Err(error.into()),
                    result => Ok(result.map_err(Into::into)),
                }
            })
            .collect()
    }

    /// The next page, or `None` after the last.
    pub fn scan(
        &mut self,
        command: &[&[u8]],
        cursor: &mut Option<Vec<u8>>,
    ) -> Result<Option<ByteStrings>> {
        if cursor.as_deref() == Some(b"0") {
            return Ok(None);
        }
        let mut page = flatten(
            self.0.command(
                &[
                    command,
                    &[cursor.as_deref().unwrap_or(b"0"), b"COUNT", PAGE.to_string().as_bytes()],
                ]
                .concat(),
            )?,
        )
        .into_iter();
        *cursor = Some(page.next().ok_or("a scan returned no cursor")?);
        Ok(Some(page.collect()))
    }

    pub fn read(&mut self, keys: &ByteStrings) -> Result<Vec<Result<Option<Item>>>> {
        let mut ask = |name: &[u8]| {
            self.pipeline(&keys.iter().map(|key| byte_strings(&[name, key])).collect::<Vec<_>>())
        };
        let (types, strings, ttls, now) =
            (ask(b"TYPE")?, ask(b"GET")?, ask(b"PTTL")?, Instant::now());
        let items =
            keys.iter().zip(types).zip(strings).zip(ttls).map(|(((key, kind), string), ttl)| {
                let expires = match ttl? {
                    Value::Integer(-2) => return Ok(None),
                    Value::Integer(ms @ 0..) => Some(now + Duration::from_millis(ms as u64)),
                    _ => None,
                };
                let commands = match &flatten(kind?).concat()[..] {
                    b"none" => return Ok(None),
                    b"string" => batches(b"SET", key, [flatten(string?)]),
                    b"list" => batches(
                        b"RPUSH",
                        key,
                        self.list(key)?.into_iter().map(|element| vec![element]),
                    ),
                    b"set" => batches(b"SADD", key, self.members(b"SSCAN", key, 1)?),
                    b"hash" => batches(b"HSET", key, self.hash(key)?),
                    b"zset" => batches(
                        b"ZADD",
                        key,
                        self.members(b"ZSCAN", key, 2)?
                            .into_iter()
                            .map(score_first)
                            .collect::<Result<Vec<_>>>()?,
                    ),
                    b"stream" => super::stream::read(self, key)?,
                    other => {
                        return Err(
                            format!("the type {} is not supported", other.escape_ascii()).into()
                        );
                    }
                };
                if commands.iter().flatten().any(|arg| arg.len() > limits::VALUE_BYTES) {
                    return Err(format!("a value exceeds {} MiB", limits::VALUE_BYTES >> 20).into());
                }
                Ok(Some(Item { commands, expires }))
            });
        Ok(items.collect())
    }

    fn list(&mut self, key: &[u8]) -> Result<ByteStrings> {
        let (mut elements, mut page) = (ByteStrings::new(), PAGE);
        loop {
            let [first, last] =
                [elements.len(), elements.len() + page - 1].map(|index| index.to_string());
            match self
                .0
                .command(&[&b"LRANGE"[..], key, first.as_bytes(), last.as_bytes()])
                .map(flatten)
            {
                Ok(more) if more.is_empty() => return Ok(elements),
                // The reply may have been too large.
                Err(ClientError::Reply(_)) if page > 1 => page /= 4,
                more => elements.extend(more?),
            }
        }
    }

    fn members(&mut self, scan: &[u8], key: &[u8], width: usize) -> Result<BTreeSet<ByteStrings>> {
        let (mut rows, mut cursor) = (BTreeSet::new(), None);
        while let Some(page) = self.scan(&[scan, key], &mut cursor)? {
            rows.extend(page.chunks_exact(width).map(Vec::from));
        }
        Ok(rows)
    }

    fn hash(&mut self, key: &[u8]) -> Result<Vec<ByteStrings>> {
        let rows = Vec::from_iter(self.members(b"HSCAN", key, 2)?);
        for page in rows.chunks(PAGE) {
            let mut command =
                byte_strings(&[b"HTTL", key, b"FIELDS", page.len().to_string().as_bytes()]);
            command.extend(page.iter().map(|row| row[0].clone()));
            let ttls = match self.0.command(&command) {
                Err(ClientError::Reply(reply)) if reply.text.starts_with("ERR unknown command") => {
                    break;
                }
                ttls => flatten(ttls?),
            };
            if ttls.iter().any(|ttl| !ttl.starts_with(b"-")) {
                return Err("TTLs on hash fields are not supported".into());
            }
        }
        Ok(rows)
    }
}

/// Servers print the same score with different digits.
fn score_first(row: ByteStrings) -> Result<ByteStrings> {
    let score: f64 = str::from_utf8(&row[1])?.parse()?;
    Ok(byte_strings(&[format!("{:e}", score + 0.0).as_bytes(), &row[0]]))
}

fn batches(
    name: &[u8],
    key: &[u8],
    rows: impl IntoIterator<Item = ByteStrings>,
) -> Vec<ByteStrings> {
    let (mut commands, mut bytes) = (Vec::<ByteStrings>::new(), 0);
    for row in rows {
        let size: usize = row.iter().map(|arg| 64 + arg.len()).sum();
        match commands.last_mut().filter(|_| bytes + size <= COMMAND_BYTES) {
            Some(command) => command.extend(row),
            None => {
                commands.push([byte_strings(&[name, key]), row].concat());
                bytes = 0;
            }
        }
        bytes += size;
    }
    commands
}
