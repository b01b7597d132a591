//! `rkv-cli locks` lists the locks and leased keys under a prefix, and `rkv-cli unlock` breaks one.

use std::ffi::{OsStr, OsString};
use std::io::{self, Write as _};
use std::os::unix::ffi::OsStrExt as _;

use clap::Parser;
use raftkv::client::{Client, Value};
use serde_json::json;

use crate::Outcome;
use crate::paint::Colour;
use crate::render::{self, OutputFormat, Style, json_of, quoted};

#[derive(Parser)]
#[command(multicall = true)]
enum Arguments {
    /// List the locks and leased keys with their owners and waiters, the contended ones first
    Locks {
        /// Only the keys with this prefix
        prefix: Option<OsString>,
        /// Also list every short string with a TTL, such as the locks that libraries take with SET NX
        #[arg(long)]
        all: bool,
    },
    /// Break a lock. Its holder notices only at its next renewal, so stop that process first
    Unlock {
        /// The lock's key
        name: OsString,
        /// The token that `rkv-cli locks` shows. A later holder keeps the lock
        #[arg(value_parser = clap::value_parser!(i64).range(1..))]
        token: i64,
        /// Also break a key that only `locks --all` shows
        #[arg(long)]
        all: bool,
    },
}

pub fn handles(command: &[Vec<u8>]) -> bool {
    command
        .first()
        .is_some_and(|name| matches!(&name.to_ascii_lowercase()[..], b"locks" | b"unlock"))
}

pub fn run(client: &mut Client, command: &[Vec<u8>], output: OutputFormat) -> io::Result<Outcome> {
    let name = command[0].to_ascii_lowercase();
    let words = [&name].into_iter().chain(&command[1..]);
    match Arguments::parse_from(words.map(|arg| OsStr::from_bytes(arg))) {
        Arguments::Locks { prefix, all } => {
            list(client, prefix.unwrap_or_default().as_bytes(), all, output)
        }
        Arguments::Unlock { name, token, all } => unlock(client, name.as_bytes(), token, all),
    }
    .map(|()| Outcome::Done)
}

fn list(client: &mut Client, prefix: &[u8], all: bool, output: OutputFormat) -> io::Result<()> {
    if prefix.ends_with(b"*") {
        eprintln!("rkv-cli: the prefix is not a pattern, so its * stands only for itself");
    }
    let mut command = [b"LOCKLIST", prefix, b"1000"].map(<[u8]>::to_vec).to_vec();
    command.extend(all.then(|| "ALL".into()));
    let (length, mut uncontended) = (command.len(), Vec::new());
    loop {
        let page = client.command(&command).map_err(io::Error::other)?;
        let [locks, next] = parts(&page) else {
            return Err(io::Error::other("unexpected reply to LOCKLIST"));
        };
        for lock in parts(locks) {
            match parts(lock).last().map_or(&[][..], parts) {
                [] => uncontended.extend(describe(lock, output)),
                _ => io::stdout().write_all(&describe(lock, output))?,
            }
        }
        let Value::Bulk(next) = next else { return io::stdout().write_all(&uncontended) };
        command.splice(length.., [b"AFTER".to_vec(), next.clone()]);
    }
}

pub fn parts(value: &Value) -> &[Value] {
    if let Value::Array(parts) = value { parts } else { &[] }
}

fn describe(lock: &Value, output: OutputFormat) -> Vec<u8> {
    let ([key, owner, token, ttl_ms, lease, waiters], Style::Json | Style::Typed | Style::Raw) =
        (parts(lock), output.style)
    else {
        return render::reply(lock, &[], output);
    };
    let waiters = parts(waiters).iter().filter_map(|it| parts(it).first_chunk());
    if output.style == Style::Json {
        let waiters = waiters.map(|[owner, node, ms]| {
            json!({"owner": json_of(owner), "node": json_of(node), "waited_ms": json_of(ms)})
        });
        let object = json!({
            "key": json_of(key), "owner": json_of(owner), "token": json_of(token),
            "ttl_ms": json_of(ttl_ms), "lease": json_of(lease), "waiters": Vec::from_iter(waiters),
        });
        return format!("{object}\n").into_bytes();
    }
    let shown = |value: &Value| match value {
        Value::Bulk(bytes) => quoted(bytes),
        Value::Integer(number @ 0..) => number.to_string(),
        _ => "none".to_owned(),
    };
    let (key, lease) = (output.paint.paint(Colour::Cyan, &shown(key)), shown(lease));
    let [owner, token, ttl_ms] = [owner, token, ttl_ms].map(shown);
    let lease = lease.trim_matches('"');
    let mut text = format!("{key} owner={owner} token={token} ttl_ms={ttl_ms} lease={lease}\n");
    for [owner, node, ms] in waiters.map(|waiter| waiter.each_ref().map(shown)) {
        text += &format!("  waiter owner={owner} node={node} waited_ms={ms}\n");
    }
    text.into_bytes()
}

fn unlock(client: &mut Client, name: &[u8], token: i64, all: bool) -> io::Result<()> {
    let mut info = vec![b"LOCKINFO", name];
    info.extend(all.then_some(&b"ALL"[..]));
    if parts(&client.command(&info).map_err(io::Error::other)?).is_empty() {
        let remedy = if all { "" } else { "; for another library's lock, add --all" };
        let name = quoted(name);
        return Err(io::Error::other(format!(
            "{name} is not held as a lock, so nothing was changed{remedy}"
        )));
    }
    let text = token.to_string();
    let delete: [&[u8]; 9] =
        [b"TXN", b"IF", b"REV", name, text.as_bytes(), b"THEN", b"2", b"DEL", name];
    match parts(&client.command(&delete).map_err(io::Error::other)?) {
        [Value::Integer(1), _] => writeln!(io::stdout(), "broke the lock {}", quoted(name)),
        _ => Err(io::Error::other(format!(
            "the lock {} is not held with token {token}, so nothing was changed; see `rkv-cli locks`",
            quoted(name)
        ))),
    }
}
