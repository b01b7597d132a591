//! `raftkvd snapshot inspect FILE`: summarizes a backup as a table or as JSON.
//!
//! The whole file is verified first. Nothing is summarized from a corrupt one.

use std::fmt::Write as _;
use std::path::Path;
use std::process::ExitCode;

use raftkv::raft::membership::{Member, Membership};
use serde_json::{Value, json};

use super::{Contents, verify};
use crate::daemon::inspect::json::hex;
use crate::daemon::{FAULT, fail};

/// Exits with 0, or with 1 if the file is not an intact snapshot.
pub fn inspect(path: &Path, json: bool) -> ExitCode {
    match verify(path) {
        Ok(contents) => {
            print!("{}", if json { as_json(path, &contents) } else { as_table(path, &contents) });
            ExitCode::SUCCESS
        }
        Err(problem) => fail(FAULT, &problem),
    }
}

fn members(contents: &Contents) -> Vec<Member> {
    let membership = Membership::decode(&contents.header.membership);
    membership.map_or(Vec::new(), |membership| membership.members().to_vec())
}

fn role(member: &Member) -> &'static str {
    if member.is_learner() { "learner" } else { "voter" }
}

fn as_table(path: &Path, contents: &Contents) -> String {
    let Contents { header, end, .. } = contents;
    let mut text = format!("{}: intact\n", path.display());
    let mut line = |name: &str, value: String| {
        writeln!(text, "  {name:<12} {value}").expect("writing to a String cannot fail");
    };
    line("bytes", end.bytes.to_string());
    line("records", format!("{}, {} of them with a TTL", end.records, contents.expiring));
    line("keys", format!("{} bytes", contents.key_bytes));
    line("values", format!("{} bytes", contents.value_bytes));
    line("last entry", format!("{} of term {}", header.id.index, header.id.term));
    line("revision", header.revision.to_string());
    line("clock", format!("{} ms since 1970 (cluster clock)", header.clock));
    line("cluster", format!("{:016x}", header.cluster.0));
    line("digest", format!("{:016x}", header.digest));
    line("command set", header.command_set.to_string());
    line("gateways", header.member_gateways().len().to_string());
    for member in members(contents) {
        let value = format!("{}, peer {}, client {}", role(&member), member.peer, member.client);
        line(&format!("member {}", member.id), value);
    }
    text
}

fn as_json(path: &Path, contents: &Contents) -> String {
    let Contents { header, end, key_bytes, value_bytes, expiring } = contents;
    let members = members(contents).into_iter().map(|member| {
        json!({
            "id": member.id.0,
            "role": role(&member),
            "peer": member.peer,
            "client": member.client,
            "http": member.http,
        })
    });
    let object = json!({
        "file": path.to_string_lossy(),
        "bytes": end.bytes,
        "records": end.records,
        "expiring": expiring,
        "key_bytes": key_bytes,
        "value_bytes": value_bytes,
        "index": header.id.index.0,
        "term": header.id.term.0,
        "revision": header.revision.0,
        "clock_ms": header.clock.0,
        "cluster": hex(header.cluster.0),
        "digest": hex(header.digest),
        "command_set": header.command_set.0,
        "gateways": header.member_gateways().len(),
        "members": Value::from_iter(members),
    });
    object.to_string() + "\n"
}
