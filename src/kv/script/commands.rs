//! `EVAL` and `SCRIPT`: the replicated script cache, and recording and replaying outcomes.
//!
//! An outcome is the store revision that it was computed at, whether the
//! source is to be cached, the reply, and each write as its scope, code and packed arguments.

use super::host::{Host, Script};
use crate::kv::commands::call::{self, Call, Outcome, Words, ensure, integer};
use crate::kv::commands::collections::syntax::counted_keys;
use crate::kv::commands::data::scoped;
use crate::kv::commands::dispatch::{Executor, Resume, SliceResult};
use crate::kv::commands::{self, Flags, Group, Keys, Spec};
use crate::kv::error::CommandError;
use crate::kv::state::scope::{SCRIPTS, Scope};
use crate::kv::state::store::Store;
use crate::limits;
use crate::proto::admin::unpack_words;
use crate::proto::args::Args;
use crate::proto::kept_reply::{decode_reply, encode_reply};
use crate::proto::reply::{Reply, escape_echo};
use crate::proto::varint;

/// The commands that have an outcome.
pub(super) const CODES: std::ops::RangeInclusive<u16> = 110..=114;
pub(in crate::kv) const RESOLVED_CODE: u16 = 117;
const CACHED_SCRIPTS: usize = 2048;
const CACHED_BYTES: usize = 16 * 1024 * 1024;

const fn scripting(spec: Spec) -> Spec {
    spec.keys(Keys::NONE)
        .group(Group::Scripting)
        .with(Flags::NOSCRIPT)
        .complexity("Depends on the script.")
}

const BY_SOURCE: &str = "script numkeys [key ...] [arg ...]";
const BY_DIGEST: &str = "sha1 numkeys [key ...] [arg ...]";
const RESULT: &str = "The script's result.";

pub const COMMANDS: &[Spec] = &[
    scripting(call::write("eval", 110, -3, eval))
        .targets(counted_keys::<2, true>)
        .doc(BY_SOURCE, "Run a Lua script atomically", RESULT)
        .differs("A script that exceeds a limit has no effect."),
    scripting(call::write("evalsha", 111, -3, eval))
        .targets(counted_keys::<2, true>)
        .doc(BY_DIGEST, "Run a cached script", RESULT)
        .errors("`NOSCRIPT ...`"),
    scripting(call::read("eval_ro", 112, -3, eval))
        .targets(counted_keys::<2, false>)
        .doc(BY_SOURCE, "Run a read-only script on this node", RESULT)
        .differs("The script is not cached."),
    scripting(call::read("evalsha_ro", 113, -3, eval)).targets(counted_keys::<2, false>).doc(
        BY_DIGEST,
        "Run a cached read-only script on this node",
        RESULT,
    ),
];
pub const LOAD: Spec = scripting(call::write("script|load", 114, 3, load))
    .doc("script", "Cache a script on all nodes", "Its SHA-1 digest.")
    .differs("The cache is durable. Beyond 2,048 scripts or 16 MiB, the oldest are dropped.");
pub const EXISTS: Spec = scripting(call::read("script|exists", 115, -3, exists)).doc(
    "sha1 [sha1 ...]",
    "Test whether scripts are cached",
    "1 or 0 per digest.",
);
pub const FLUSH: Spec = scripting(call::write("script|flush", 116, -2, flush)).doc(
    "[ASYNC | SYNC]",
    "Empty the script cache",
    "`OK`",
);
/// A command together with the outcomes of its scripts.
pub const INTERNAL: &[Spec] = &[Spec::wrapper("script|resolved", RESOLVED_CODE, resolved)];

pub(super) fn sha1(bytes: &[u8]) -> String {
    hex::encode(ring::digest::digest(&ring::digest::SHA1_FOR_LEGACY_USE_ONLY, bytes))
}

pub(super) fn push_part(out: &mut Vec<u8>, pieces: &[&[u8]]) {
    varint::push(out, pieces.iter().map(|piece| piece.len()).sum());
    pieces.iter().for_each(|piece| out.extend_from_slice(piece));
}

fn parts(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let length = varint::take(&mut bytes)?;
        bytes.split_off(..length)
    })
}

fn exists(call: &mut Call<'_, '_>, args: Words<'_>) -> Outcome {
    Ok(Reply::Array(
        args[1..]
            .iter()
            .map(|digest| {
                Reply::Integer(
                    call.store().internal(SCRIPTS, &digest.to_ascii_lowercase()).is_some().into(),
                )
            })
            .collect(),
    ))
}

fn flush(call: &mut Call<'_, '_>, args: Words<'_>) -> Outcome {
    let is_valid = args.len() <= 2
        && args[1..].iter().all(|mode| call::is(mode, "sync") || call::is(mode, "async"));
    ensure(is_valid, "ERR SCRIPT FLUSH only support SYNC|ASYNC option")?;
    call.store_mut().remove_internal(SCRIPTS, b"", usize::MAX);
    Ok(Reply::OK)
}

fn cache(store: &mut Store, source: &[u8]) {
    store.set_internal(SCRIPTS, sha1(source).as_bytes(), Some(source));
    loop {
        let (count, scripts) = (store.count_in(SCRIPTS).0, || store.internals(SCRIPTS, b""));
        store.work().add(count * limits::PASSED_WORK);
        if count <= CACHED_SCRIPTS
            && scripts().map(|script| script.value.len()).sum::<usize>() <= CACHED_BYTES
        {
            return;
        }
        let oldest =
            scripts().min_by_key(|script| script.revision).expect("the cache is full").key.to_vec();
        store.set_internal(SCRIPTS, &oldest, None);
    }
}

fn load(call: &mut Call<'_, '_>, args: Words<'_>) -> Outcome {
    execute(call, args[1], None)
}

fn eval(call: &mut Call<'_, '_>, args: Words<'_>) -> Outcome {
    let count =
        usize::try_from(integer(args[1])?).or(Err("ERR Number of keys can't be negative"))?;
    let arguments = args[2..]
        .split_at_checked(count)
        .ok_or("ERR Number of keys can't be greater than number of args")?;
    execute(call, args[0], Some(arguments.into()))
}

/// `name` is the source or, for `EVALSHA`, its digest.
fn execute(call: &mut Call<'_, '_>, name: &[u8], arguments: Option<[Words<'_>; 2]>) -> Outcome {
    let (is_logged, room) = (call.executor.store_mut().is_ok(), call.store().scripts.room);
    if is_logged && room.is_none() {
        return Ok(replay(call.executor, name)
            .ok_or("ERR the script was not run: the leader recorded no outcome for it")?);
    }
    let source = (!call.name.starts_with("evalsha")).then_some(name);
    let script = Script {
        digest: source.map_or_else(|| escape_echo(name, 41).to_ascii_lowercase(), sha1),
        source,
        arguments,
    };
    let (is_cached, revision) = (
        call.store().internal(SCRIPTS, script.digest.as_bytes()).is_some(),
        call.store().revision(),
    );
    let savepoint = is_logged.then(|| call.store_mut().savepoint());
    let mut host = Host::new(
        call.executor,
        call.name.ends_with("_ro"),
        room.unwrap_or(limits::CLIENT_OUTPUT_BYTES),
    );
    let result = match is_cached || source.is_some() {
        true => super::lua::run(&mut host, &script),
        false => Err("NOSCRIPT No matching script. Please use EVAL.".to_owned()),
    };
    let (mut writes, is_void) = (host.writes, result.is_err());
    let reply = result.unwrap_or_else(|error| Reply::Error(format!("{error:.400}").into()));
    let Some(savepoint) = savepoint else { return Ok(reply) };
    let store = call.store_mut();
    if is_void {
        store.roll_back(savepoint);
        writes.clear();
    } else if !is_cached {
        cache(store, name);
    }
    let (mut outcome, mut encoded) = (Vec::new(), Vec::new());
    encode_reply(&reply, &mut encoded);
    push_part(
        &mut outcome,
        &[&revision.0.to_le_bytes(), &[u8::from(!is_void && !is_cached)], &encoded],
    );
    outcome.append(&mut writes);
    // The entry is full. An empty outcome replays as an error without effect.
    if is_void && room == Some(0) {
        outcome.clear();
    }
    store.scripts.room =
        room.map(|room| room.saturating_sub(outcome.len() + super::trial::OVERHEAD_BYTES));
    store.scripts.outcomes.push_back(outcome);
    Ok(reply)
}

fn replay(executor: &mut Executor<'_>, source: &[u8]) -> Option<Reply> {
    let outcome = executor.store_mut().ok()?.scripts.outcomes.pop_front()?;
    let mut parts = parts(&outcome);
    let (revision, [is_new, reply @ ..]) = parts.next()?.split_first_chunk()? else { return None };
    let is_current = u64::from_le_bytes(*revision) == executor.store().revision().0;
    debug_assert!(is_current, "state-machine-safety: a script was tried on another state");
    let reply = decode_reply(reply).filter(|_| is_current)?;
    for write in parts {
        let (&[scope, low, high], packed) = write.split_first_chunk()?;
        let (spec, args) =
            (commands::spec_by_code(u16::from_le_bytes([low, high]))?, unpack_words(packed)?);
        let outer = executor.store().enter(Scope::from_byte(scope));
        executor.run_nested(spec, args, || true);
        executor.store().enter(outer);
    }
    if *is_new == 1 {
        cache(executor.store_mut().ok()?, source);
    }
    Some(reply)
}

fn resolved(
    executor: &mut Executor<'_>,
    _: &'static Spec,
    args: Args<'_>,
    resume: &mut Resume,
) -> SliceResult {
    let (outcomes, inner) = scoped::unwrap(args)
        .filter(|(_, inner)| inner.code != RESOLVED_CODE)
        .ok_or(CommandError::Syntax)?;
    let spec = commands::spec_by_code(inner.code).ok_or(CommandError::Syntax)?;
    if resume.is_none() {
        executor.store_mut()?.scripts.outcomes = parts(outcomes).map(Vec::from).collect();
    }
    let reply = executor.run(spec, inner.args, resume);
    if reply.is_some() {
        executor.store_mut()?.scripts.outcomes.clear();
    }
    Ok(reply)
}
