//! `EVAL` and `SCRIPT`.

use bytes::Bytes;

use super::cache::{self, Change};
use super::drive::{self, Invocation, Prepared};
use super::host::{Program, Role};
use super::shebang;
use crate::kv::dispatch::Executor;
use crate::kv::dispatch::logged::{self, Logged};
use crate::kv::dispatch::prelude::*;
use crate::kv::state::store::Store;
use crate::limits::{self, scaled};

pub const EVAL: u16 = 110;

pub const COMMANDS: &[Spec] = &[
    Spec::new("eval", -3, Write(EVAL, SET_3, |call, args| run(call, args, Named::BySource)))
        .group(Group::Scripting)
        .with(&[Flags::NOSCRIPT])
        .targets(counted_keys::<2, true>)
        .marked(Trait::RunsScript)
        .marked(Trait::ParsesFirst)
        .marked(Trait::MovableKeys)
        .doc(
            "script numkeys [key ...] [arg ...]",
            "Run a Lua script atomically",
            "The script's result.",
        )
        .complexity("Depends on the script.")
        .differs("A script that exceeds a limit or is killed has no effect.")
        .since("2.6.0"),
    Spec::new("evalsha", -3, Write(111, SET_3, |call, args| run(call, args, Named::ByDigest)))
        .group(Group::Scripting)
        .with(&[Flags::NOSCRIPT])
        .targets(counted_keys::<2, true>)
        .marked(Trait::RunsScript)
        .marked(Trait::ParsesFirst)
        .marked(Trait::MovableKeys)
        .doc("sha1 numkeys [key ...] [arg ...]", "Run a cached script", "The script's result.")
        .complexity("Depends on the script.")
        .errors("`NOSCRIPT ...`")
        .since("2.6.0"),
    Spec::new("eval_ro", -3, Read(112, SET_3, |call, args| run(call, args, Named::BySource)))
        .group(Group::Scripting)
        .with(&[Flags::NOSCRIPT])
        .targets(counted_keys::<2, false>)
        .marked(Trait::RunsScript)
        .marked(Trait::MovableKeys)
        .doc(
            "script numkeys [key ...] [arg ...]",
            "Run a read-only script on this node",
            "The script's result.",
        )
        .complexity("Depends on the script.")
        .differs("The script is not cached.")
        .since("7.0.0"),
    Spec::new("evalsha_ro", -3, Read(113, SET_3, |call, args| run(call, args, Named::ByDigest)))
        .group(Group::Scripting)
        .with(&[Flags::NOSCRIPT])
        .targets(counted_keys::<2, false>)
        .marked(Trait::RunsScript)
        .marked(Trait::MovableKeys)
        .doc(
            "sha1 numkeys [key ...] [arg ...]",
            "Run a cached read-only script on this node",
            "The script's result.",
        )
        .complexity("Depends on the script.")
        .since("7.0.0"),
];
pub const LOAD: Spec =
    Spec::new("script|load", 3, Write(114, SET_3, |call, args| run(call, args, Named::ToLoad)))
        .group(Group::Scripting)
        .with(&[Flags::NOSCRIPT])
        .marked(Trait::RunsScript)
        .doc("script", "Cache a script on all nodes", "Its SHA-1 digest.")
        .complexity("Depends on the script.")
        .differs("The cache is durable.")
        .since("2.6.0");
pub const EXISTS: Spec = Spec::new("script|exists", -3, Read(115, SET_3, exists))
    .group(Group::Scripting)
    .with(&[Flags::NOSCRIPT])
    .doc("sha1 [sha1 ...]", "Test whether scripts are cached", "1 or 0 per digest.")
    .complexity("Depends on the script.")
    .since("2.6.0");
pub const FLUSH: Spec = Spec::new("script|flush", -2, Write(116, SET_3, flush))
    .marked(Trait::Audited)
    .group(Group::Scripting)
    .with(&[Flags::NOSCRIPT])
    .marked(Trait::ParsesFirst)
    .doc("[ASYNC | SYNC]", "Empty the script cache", "`OK`")
    .complexity("Depends on the script.")
    .since("2.6.0");
pub const INTERNAL: &[Spec] = &[
    // A command together with the outcomes of its scripts.
    Spec::new("script|resolved", -1, Write(logged::RESOLVED, SET_3, resolved)),
    // The end of an outcome, with the keys that the script has read.
    Spec::new("script|reads", -1, Write(drive::READS, SET_6, list_reads)),
];

fn list_reads(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    drive::add_reads(call.store(), args);
    Ok(Reply::OK)
}

fn exists(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    Ok(Reply::Array(
        args[1..]
            .iter()
            .map(|digest| {
                Reply::Integer(
                    cache::source(call.store(), &digest.to_ascii_lowercase()).is_some().into(),
                )
            })
            .collect(),
    ))
}

fn flush(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    let is_valid =
        args.len() <= 2 && args[1..].iter().all(|mode| is(mode, "sync") || is(mode, "async"));
    ensure(is_valid, "ERR SCRIPT FLUSH only support SYNC|ASYNC option")?;
    call.require_store()?;
    cache::clear(call.store_mut());
    Ok(Reply::OK)
}

/// How a command names its script.
#[derive(Clone, Copy, PartialEq)]
enum Named {
    BySource,
    ByDigest,
    /// By its source, to cache it without running it.
    ToLoad,
}

/// The arguments of `EVAL`, `EVALSHA` or `SCRIPT LOAD`.
struct Eval<'a> {
    /// The source, or the digest for `EVALSHA`.
    name: &'a [u8],
    is_by_digest: bool,
    is_read_only: bool,
    /// The number of keys, and the keys and arguments; `None` for `SCRIPT LOAD`.
    arguments: Option<(usize, Args<'a>)>,
}

/// The number of keys, and the keys and arguments, of a command that has `numkeys` at position 2.
pub(super) fn arguments(args: Args<'_>, keys: i64) -> Outcome<(usize, Args<'_>)> {
    let keys = usize::try_from(keys).or(Err("ERR Number of keys can't be negative"))?;
    ensure(keys <= args.len() - 3, "ERR Number of keys can't be greater than number of args")?;
    Ok((keys, args.skip(3)))
}

/// Refuses a huge source before it is hashed or copied. The compiler has the exact limit, but does
/// not count the shebang line, with which one script could displace the whole cache.
pub(super) fn check_source(store: &Store, source: &[u8]) -> Outcome<()> {
    ensure(
        source.len() <= scaled(limits::VALUE_BYTES) || !store.command_set().has_large_values(),
        "ERR a script must be at most 1 MiB of source text",
    )
}

fn run(call: &mut Call<'_>, args: Args<'_>, named: Named) -> Outcome {
    let (Some(first), Some(second), true) = (args.get(1), args.get(2), call.spec.takes(args.len()))
    else {
        return Err(call.wrong_arity());
    };
    let (name, arguments) = match named {
        Named::ToLoad => (second, None),
        _ => (first, Some(arguments(args, integer(second)?)?)),
    };
    let (is_by_digest, is_read_only) = (named == Named::ByDigest, !call.spec.is_write());
    if !is_by_digest {
        check_source(call.store(), name)?;
    }
    drive::run(call, &Eval { name, is_by_digest, is_read_only, arguments })
}

impl Invocation for Eval<'_> {
    fn digest(&self) -> String {
        match self.is_by_digest {
            true => {
                let name = Some(self.name).filter(|name| name.len() == cache::DIGEST_BYTES);
                name.and_then(|name| str::from_utf8(name).ok()).unwrap_or("").to_ascii_lowercase()
            }
            false => cache::digest(self.name),
        }
    }

    fn prepare<'a>(&'a self, store: &'a Store, digest: &'a str) -> Result<Prepared<'a>, Reply> {
        // The same work whether or not this process has compiled it before.
        store.work().add(8 * self.name.len() + 8 * limits::LOOKUP_WORK);
        let source = match self.is_by_digest {
            true => cache::source(store, digest.as_bytes())
                .ok_or(Reply::Error("NOSCRIPT No matching script. Please use EVAL.".into()))?,
            false => self.name,
        };
        let (mut flags, body) = shebang::split(source).map_err(drive::brief_error)?;
        flags.is_read_only |= self.is_read_only;
        let grows = store.scripts.refusal().is_some()
            && match self.arguments {
                Some(_) => flags.declares_growth(),
                None => cache::source(store, digest.as_bytes()).is_none() && cache::is_full(store),
            };
        let program = Program { role: Role::Script, digest, body, arguments: self.arguments };
        Ok(Prepared { program, flags, grows })
    }

    fn finish(
        &self,
        executor: &mut Executor<'_>,
        digest: &str,
        reply: Reply,
        _: &mut Vec<u8>,
    ) -> (Change, Reply) {
        let Some(store) = executor.logged_store() else { return (Change::None, reply) };
        let change = cache::change_for(store, digest.as_bytes(), self.arguments.is_none());
        self.change_cache(store, change);
        (change, reply)
    }

    fn change_cache(&self, store: &mut Store, change: Change) {
        match change {
            Change::None => {}
            Change::Add => cache::add(store, self.name, self.arguments.is_none()),
            Change::Refresh => cache::refresh(store, self.digest().as_bytes()),
        }
    }
}

fn resolved(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let Logged::Resolved { outcomes, inner } = Logged::decode(call.spec.logged(args)) else {
        return Err(SYNTAX);
    };
    let spec = call.table.by_code(inner.code).filter(|_| inner.code != logged::RESOLVED);
    let spec = spec.ok_or(SYNTAX)?;
    if !call.job.is_resumed {
        call.store_mut().scripts.outcomes = Bytes::copy_from_slice(outcomes);
    }
    let reply = call.run_nested(spec, inner.args)?;
    call.store_mut().scripts.outcomes = Bytes::new();
    Ok(reply)
}
