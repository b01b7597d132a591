//! `EVAL` and `SCRIPT`.

use bytes::Bytes;
use raftkv_base::limits;
use raftkv_base::limits::scaled;
use raftkv_commands::logged;
use raftkv_commands::logged::Logged;

use super::cache::{Change, Digest};
use super::drive::{Invocation, Prepared};
use super::host::{Program, Role};
use super::{cache, drive, shebang};
use crate::dispatch::Executor;
use crate::dispatch::prelude::*;
use crate::state::store::Store;

pub(crate) const HANDLERS: &[Handler] = &[
    Handler::data("eval", |call, args| run(call, args, Named::BySource)),
    Handler::data("evalsha", |call, args| run(call, args, Named::ByDigest)),
    Handler::data("eval_ro", |call, args| run(call, args, Named::BySource)),
    Handler::data("evalsha_ro", |call, args| run(call, args, Named::ByDigest)),
    Handler::data("script|load", |call, args| run(call, args, Named::ToLoad)),
    Handler::data("script|exists", exists),
    Handler::data("script|flush", flush),
    Handler::data("script|resolved", resolved),
    Handler::data("script|reads", list_reads),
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
    fn digest(&self) -> Digest {
        match (self.is_by_digest, <[u8; cache::DIGEST_BYTES]>::try_from(self.name)) {
            (true, Ok(digest)) => Digest::inline(digest.map(|digit| digit.to_ascii_lowercase())),
            (true, Err(_)) => Digest::new(),
            (false, _) => cache::digest(self.name).as_bytes().into(),
        }
    }

    fn prepare<'a>(&'a self, store: &'a Store, digest: &'a [u8]) -> Result<Prepared<'a>, Reply> {
        // The same work whether or not this process has compiled it before.
        store.work().add(8 * self.name.len() + 8 * limits::LOOKUP_WORK);
        let source = match self.is_by_digest {
            true => cache::source(store, digest)
                .ok_or(Reply::Error("NOSCRIPT No matching script. Please use EVAL.".into()))?,
            false => self.name,
        };
        let (mut flags, body) = shebang::split(source).map_err(drive::brief_error)?;
        flags.is_read_only |= self.is_read_only;
        let grows = store.scripts.refusal().is_some()
            && match self.arguments {
                Some(_) => flags.declares_growth(),
                None => cache::source(store, digest).is_none() && cache::is_full(store),
            };
        let program = Program { role: Role::Script, digest, body, arguments: self.arguments };
        Ok(Prepared { program, flags, grows })
    }

    fn finish(
        &self,
        executor: &mut Executor<'_>,
        digest: &[u8],
        reply: Reply,
        _: &mut Vec<u8>,
    ) -> (Change, Reply) {
        let Some(store) = executor.logged_store() else { return (Change::None, reply) };
        let change = cache::change_for(store, digest, self.arguments.is_none());
        self.change_cache(store, change);
        (change, reply)
    }

    fn change_cache(&self, store: &mut Store, change: Change) {
        match change {
            Change::None => {}
            Change::Add => cache::add(store, self.name, self.arguments.is_none()),
            Change::Refresh => cache::refresh(store, &self.digest()),
        }
    }
}

fn resolved(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let Logged::Resolved { outcomes, inner } = Logged::decode(call.spec.logged(args)) else {
        return Err(SYNTAX);
    };
    let spec = TABLE.by_code(inner.code).filter(|_| inner.code != logged::RESOLVED);
    let spec = spec.ok_or(SYNTAX)?;
    if !call.job.is_resumed {
        call.store_mut().scripts.outcomes = Bytes::copy_from_slice(outcomes);
    }
    let reply = call.run_nested(spec, inner.args)?;
    call.store_mut().scripts.outcomes = Bytes::new();
    Ok(reply)
}
