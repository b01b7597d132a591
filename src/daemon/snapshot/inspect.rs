//! `raftkvd snapshot inspect FILE`: summarizes a backup as a table or as JSON.
//!
//! The whole file is verified first. Nothing is summarized from a corrupt one.

use std::fmt::Write as _;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use raftkv::kv::machine::Flushed;
use raftkv::raft::membership::{Member, Membership};
use serde_json::{Value, json};

use super::history::{Flush, History, Span, show_time};
use super::{Contents, verify};
use crate::daemon::inspect::json::hex;
use crate::daemon::{FAULT, fail};

/// Exits with 0, or with 1 if the file is not an intact snapshot.
pub fn inspect(path: &Path, last: Duration, json: bool) -> ExitCode {
    let show = if json { as_json } else { as_table };
    let text = match path.is_dir() {
        true => describe_directory(path, last, json),
        false => verify(path).map(|contents| show(path, &contents)),
    };
    match text {
        Ok(text) => {
            print!("{text}");
            ExitCode::SUCCESS
        }
        Err(problem) => fail(FAULT, &problem),
    }
}

/// Describes each lineage of a continuous backup, with the flushes of its `last` period.
fn describe_directory(path: &Path, last: Duration, json: bool) -> Result<String, String> {
    let (mut text, mut lineages) = (String::new(), Vec::new());
    for history in History::find(path)? {
        text += &format!("{}\n", history.directory.display());
        let (mut spans, mut flushes, mut reached) = (Vec::new(), Vec::new(), None);
        for Span { entries: [first, last], unix_ms, first_revision } in history.spans()? {
            let [from, to] = unix_ms.map(show_time);
            text.extend(reached.replace(last).map(|reached| gap_line([reached, first])));
            text += &format!("  restorable   {from} (revision {first_revision}) to {to}\n");
            spans.push(json!({"from": from, "to": to, "first_revision": first_revision.0}));
        }
        text.extend(history.final_gap().map(gap_line));
        for Flush { unix_ms, revision, what } in history.flushes(last)? {
            let (time, (name, database)) = (
                show_time(unix_ms),
                match what {
                    Flushed::All => ("FLUSHALL".to_owned(), None),
                    Flushed::Database(number) => (format!("FLUSHDB {number}"), Some(number)),
                },
            );
            text += &format!("  {name:<12} {time}: undo with --before-revision {revision}\n");
            flushes.push(json!({"time": time, "revision": revision.0, "database": database}));
        }
        let directory = history.directory.to_string_lossy();
        lineages.push(json!({
            "directory": directory,
            "restorable": spans,
            "ends_in_gap": history.final_gap().is_some(),
            "flushes": flushes,
        }));
    }
    Ok(if json { format!("{}\n", json!({"lineages": lineages})) } else { text })
}

fn gap_line([reached, next]: [raftkv::types::LogIndex; 2]) -> String {
    format!("  GAP          the log after entry {reached} is missing up to entry {next}\n")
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
