//! Turns the commands of a source's replication stream into writes to the cluster.
//!
//! A source sends most commands as its client did, and they are passed on unchanged. A few newer
//! commands and options are rewritten as older ones with exactly the same effect, which a cluster
//! accepts before it is upgraded too: for example, `HGETDEL key FIELDS 1 f` becomes `HDEL key f`.
//!
//! Each command is first checked against raftkv's command table, because one invalid command would
//! make the cluster refuse its whole group. Such a command is skipped and reported as a problem.

use raftkv::kv::dispatch::NEVER_LOGGED;
use raftkv::kv::table::TABLE;
use raftkv::kv::versions::THIS;
use raftkv::limits;
use raftkv::proto::args::{Args, push_arg};
use raftkv::proto::batch::BatchCommand;
use raftkv::proto::rdb::file::Key;

use super::load;
use super::server::{ByteStrings, Result, byte_strings, now_ms};
use super::sizes::Sizes;
use super::writer::Writer;

/// Adds a command of the source's stream to the writer's current group. `database` is the database
/// that the stream has selected, and `SELECT` updates it.
pub fn apply(command: ByteStrings, database: &mut u64, writer: &mut Writer<'_>) -> Result<()> {
    let name = command.first().map_or(Vec::new(), |name| name.to_ascii_lowercase());
    let commands = match (&name[..], &command[..]) {
        (b"select", [_, number]) => {
            *database = String::from_utf8_lossy(number).parse()?;
            return Ok(());
        }
        // None of these changes a key. Dropping `MULTI` and `EXEC` lets a transaction be split
        // across groups, which is acceptable because applications do not use the cluster before the
        // cut-over.
        (b"ping" | b"replconf" | b"multi" | b"exec" | b"publish" | b"spublish", _) => return Ok(()),
        (b"hsetex", _) => set_fields(&command).unwrap_or_else(|| vec![command]),
        (b"xadd" | b"xtrim", _) => match without_trim_limit(command) {
            // A source sends an ID of `*` only for a duplicate, which has added nothing.
            (_, true) => return Ok(()),
            (command, false) => vec![command],
        },
        (b"hpexpireat", _) => vec![with_condition_first(command)],
        (b"hgetdel", [_, key, _, _, fields @ ..]) => {
            vec![[&byte_strings(&[b"HDEL", key]), fields].concat()]
        }
        (b"restore-asking", [_, rest @ ..]) => vec![[&byte_strings(&[b"RESTORE"]), rest].concat()],
        _ => vec![command],
    };
    let is_global = matches!(&name[..], b"flushall" | b"swapdb" | b"function" | b"script");
    let own = if is_global { 0 } else { *database };
    if own >= limits::DATABASES.into() {
        writer.report.key_problem(own, b"*", "not copied: no such database");
        return Ok(());
    }
    let is_large = commands.iter().any(|it| Sizes::BASIC.obstacle(it, limits::KEY_BYTES).is_some());
    let sizes = if is_large { writer.sizes()? } else { Sizes::BASIC };
    if let Some((key, payload)) = oversized_restore(&commands[0], own, sizes) {
        writer.select(own)?;
        if let Some(problem) =
            writer.push_whole(sizes, |it| load::replace(&key, payload, sizes, it))?
        {
            writer.report.command_problem(
                own,
                &commands[0],
                &format!("was not applied: {problem}"),
            );
        }
        return Ok(());
    }
    if let Some(problem) = commands.iter().find_map(|command| obstacle(command, sizes, writer)) {
        writer.report.command_problem(own, &commands[0], &format!("was not applied: {problem}"));
        return Ok(());
    }
    match is_global || matches!(&name[..], b"move" | b"copy" | b"eval" | b"evalsha") {
        true => writer.select_in_order(own)?,
        false => writer.select(own)?,
    }
    writer.push_all(commands)
}

/// The key and the payload of a `RESTORE` whose payload is too long for an argument, as that of the
/// largest value is. A source replicates it only if it succeeded, so `REPLACE` does not matter.
fn oversized_restore(command: &[Vec<u8>], database: u64, sizes: Sizes) -> Option<(Key, &[u8])> {
    let [verb, name, ttl, payload, options @ ..] = command else { return None };
    if payload.len() <= sizes.value_bytes || !is(verb, "restore") || name.len() > limits::KEY_BYTES
    {
        return None;
    }
    let ms: i64 = str::from_utf8(ttl).ok()?.parse().ok()?;
    let start_ms = if options.iter().any(|option| is(option, "absttl")) { 0 } else { now_ms() };
    let expires_ms = (ms > 0).then_some(start_ms.saturating_add(ms));
    Some((Key { database, name: name.clone(), expires_ms }, payload.as_slice()))
}

/// The reason, if any, for which the cluster would refuse a whole group that contains this command.
fn obstacle(command: &[Vec<u8>], sizes: Sizes, writer: &mut Writer<'_>) -> Option<String> {
    if let Some(problem) = sizes.obstacle(command, limits::KEY_BYTES) {
        return Some(problem);
    }
    if command.len() > limits::ARGS - limits::COMMAND_ARGS {
        return Some("it exceeds the size limits".into());
    }
    let mut encoded = Vec::new();
    command.iter().for_each(|arg| push_arg(&mut encoded, arg));
    let args = Args::new(command.len() as u32, &encoded);
    let code = match TABLE.resolve(args) {
        Ok(found) if found.code == NEVER_LOGGED => return Some("it is not a data command".into()),
        Ok(found) => found.code,
        Err(error) => return Some(error.message().into_owned()),
    };
    // A live import needs command set 4.
    let needed = THIS.needed_in_log(BatchCommand { code, args })?.0;
    (needed > 4 && !writer.has_command_set(needed))
        .then(|| format!("it needs command set {needed}; upgrade every node of the cluster"))
}

fn is(arg: &[u8], word: &str) -> bool {
    arg.eq_ignore_ascii_case(word.as_bytes())
}

/// Removes `LIMIT` and `KEEPREF` from `XADD` or `XTRIM`. A source replicates an approximate trim as
/// the exact trim that it performed, but leaves `LIMIT` in the command, where only its replicas
/// accept it. `KEEPREF`, from Redis 8, only states the default. Also returns whether the ID is `*`.
fn without_trim_limit(mut command: ByteStrings) -> (ByteStrings, bool) {
    let mut at = 2;
    while let [option, rest @ ..] = command.get(at..).unwrap_or_default() {
        match (&option.to_ascii_lowercase()[..], rest) {
            (b"nomkstream" | b"delref" | b"acked", _) => at += 1,
            (b"idmpauto", _) => at += 2,
            (b"idmp", _) => at += 3,
            (b"maxlen" | b"minid", [sign, ..]) if sign == b"=" => at += 3,
            (b"maxlen" | b"minid", _) => at += 2,
            (b"limit", [_, ..]) => drop(command.drain(at..at + 2)),
            (b"keepref", _) => drop(command.remove(at)),
            _ => break,
        }
    }
    let is_automatic = command.get(at).is_some_and(|id| id == b"*");
    (command, is_automatic)
}

/// Moves a condition such as `NX` from the end of `HPEXPIREAT` to its place before `FIELDS`. Redis
/// 8 accepts both orders, and command set 4 only the second.
fn with_condition_first(mut command: ByteStrings) -> ByteStrings {
    if let [_, _, _, word, count, rest @ ..] = &command[..]
        && is(word, "fields")
        && rest.len().checked_sub(1).is_some_and(|fields| *count == fields.to_string().as_bytes())
    {
        command[3..].rotate_right(1);
    }
    command
}

/// Rewrites `HSETEX`, from Redis 8 and Valkey 9, as older commands; `None` if its form is not
/// recognized. Its conditions can be dropped, because a source replicates it only if they held. A
/// source also converts any TTL to `PXAT`.
fn set_fields(command: &[Vec<u8>]) -> Option<Vec<ByteStrings>> {
    let (key, rest) = (command.get(1)?, command.get(2..)?);
    let (before, rest) = rest.split_at(rest.iter().position(|arg| is(arg, "fields"))?);
    let count = rest.get(1)?;
    let fields: usize = str::from_utf8(count).ok()?.parse().ok()?;
    let (pairs, after) = rest[2..].split_at_checked(fields.checked_mul(2)?)?;
    let options: Vec<_> = before
        .iter()
        .chain(after)
        .filter(|arg| !["fnx", "fxx", "nx", "xx"].iter().any(|it| is(arg, it)))
        .collect();
    let set = [&byte_strings(&[b"HSET", key]), pairs].concat();
    match options[..] {
        [] => Some(vec![set]),
        [option, time] if is(option, "pxat") => {
            let mut expire = byte_strings(&[b"HPEXPIREAT", key, time, b"FIELDS", count]);
            expire.extend(pairs.iter().step_by(2).cloned());
            Some(vec![set, expire])
        }
        [option] if is(option, "keepttl") => {
            let mut script = byte_strings(&[b"EVAL", SET_KEEPING_TTLS.as_bytes(), b"1", key]);
            script.extend_from_slice(pairs);
            Some(vec![script])
        }
        _ => None,
    }
}

const SET_KEEPING_TTLS: &str = "for at = 1, #ARGV, 2 do
  local time = redis.call('HPEXPIRETIME', KEYS[1], 'FIELDS', 1, ARGV[at])[1]
  redis.call('HSET', KEYS[1], ARGV[at], ARGV[at + 1])
  if time > 0 then redis.call('HPEXPIREAT', KEYS[1], time, 'FIELDS', 1, ARGV[at]) end
end";
