//! `PROXY`: the commands that `raftkvd proxy` sends on behalf of its clients.
//!
//! None of them interferes with the client's own commands: they are never queued in a transaction,
//! are allowed while subscribed, and do not use up a `CLIENT CACHING`.

use super::session::{open_as, parse_id};
use crate::kv::dispatch::audience::count_receivers;
use crate::kv::dispatch::prelude::*;
use crate::kv::dispatch::{Channels, Handler, Table};
use crate::limits;
use crate::proto::admin::{decode_args, encode_args};
use crate::proto::args::push_arg;
use crate::proto::batch::BatchCommand;
use crate::proto::integer::parse_integer;
use crate::types::{RequestSeq, SessionId};

const SETTLE: u16 = 278;

/// Starts the list of [`list_published`].
const PUBLISHED: &str = " PUBLISHED";

pub(in crate::kv) const COMMANDS: &[Spec] = &[Spec::new("proxy", -2, Container)
    .group(Group::Connection)
    .subcommands(SUBCOMMANDS)
    .doc("", "A container for the internal commands of raftkvd proxy", "")
    .since("0.4.0")];

const fn internal(name: &'static str, arity: i32, handler: Handler) -> Spec {
    Spec::new(name, arity, handler)
        .group(Group::Connection)
        .with(&[Flags::NOSCRIPT, Flags::FAST])
        .marked(Trait::Unrestricted)
        .marked(Trait::NeverQueued)
        .marked(Trait::WhileSubscribed)
        .marked(Trait::KeepsCachingChoice)
        .since("0.4.0")
        .differs("Not in Redis. Only the proxy sends it.")
}

const SUBCOMMANDS: &[Spec] = &[
    internal("proxy|status", 3, Node)
        .marked(Trait::Probes)
        .marked(Trait::NeedsNoLogin)
        .marked(Trait::IgnoresStore)
        .doc(
            "keep-history",
            "Report whether a proxy can use this node",
            "`ready`, `outdated` or the reason why the node cannot serve; whether it leads; its \
             lineage; and the members' IDs and addresses, if the user may run `RAFT NODES`.",
        ),
    internal("proxy|check", 3, Node)
        .marked(Trait::Probes)
        .marked(Trait::NeedsNoLogin)
        .marked(Trait::IgnoresStore)
        .since("0.5.0")
        .doc(
            "names",
            "Report what this node has received and sent on a proxy's connections",
            "Nine bytes for each name of 16 bytes.",
        ),
    internal("proxy|attach", -2, Node)
        .marked(Trait::Probes)
        .marked(Trait::DelaysLater)
        .marked(Trait::NeedsNoLogin)
        .marked(Trait::IgnoresStore)
        .doc("[name]", "Declare that a proxy has opened this connection", "The cluster's lineage."),
    internal("proxy|rewatch", 3, Node)
        .marked(Trait::Resumes)
        .marked(Trait::ReadsRevisions)
        .since("0.5.0")
        .doc("revisions", "Make the next WATCH start where it started on another node", help::OK),
    internal("proxy|resume", -5, Node)
        .marked(Trait::NeedsNoLogin)
        .marked(Trait::Resumes)
        .marked(Trait::ReadsRevisions)
        .doc(
            "lost-watch cursor shard-cursor [command name cursor ...]",
            "Continue a connection that was lost on another node",
            help::OK,
        )
        .errors("`COMPACTED ...` if the subscriber's next messages have been discarded"),
    internal("proxy|waited", 3, Node).marked(Trait::NeedsNoLogin).marked(Trait::IgnoresStore).doc(
        "milliseconds",
        "Shorten the timeout of the next blocking command",
        help::OK,
    ),
    internal("proxy|open", 2, Write(277, SET_5, open)).marked(Trait::ManagesSessions).doc(
        "",
        "Open a session for a proxy's pool",
        "The session ID.",
    ),
    internal("proxy|settle", 3, Write(SETTLE, SET_5, settle)).marked(Trait::ManagesSessions).doc(
        "error",
        "Use up a session number, so that no other copy of its command can run",
        "The cached reply if that command has run, or else the error.",
    ),
    internal("proxy|release", 4, Write(279, SET_5, release))
        .marked(Trait::ManagesSessions)
        .marked(Trait::NamesSession)
        .doc("session awaited", "Discard the cached replies before a session number", help::OK),
];

fn open(call: &mut Call<'_>, _: Args<'_>) -> Outcome {
    let id = SessionId::pooled(call.store_mut().take_revision());
    Ok(open_as(call, id, None))
}

/// The session that wraps this command does the work: it runs it only if the number is unused.
fn settle(_: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let text = String::from_utf8_lossy(args.get(2).unwrap_or_default());
    Err(text.replace(['\r', '\n'], " ").into())
}

/// The suffix for the error of a `PROXY SETTLE` that replaces these commands. Each comes with its
/// position in the reply of `EXEC`, if it was queued.
///
/// A cached reply has no receiver counts, so the node needs the channels. They are part of the
/// error because nodes up to 0.5.0 accept no further argument.
pub(crate) fn list_published<'a>(
    table: &Table,
    commands: impl Iterator<Item = (Option<usize>, Args<'a>)>,
) -> String {
    let publishes =
        |spec: &Spec| matches!(spec.channels, Some(Channels::Publish | Channels::PublishShard));
    let mut list = String::new();
    for (position, args) in commands {
        let Ok(spec) = table.resolve(args) else { continue };
        let mut carries_message = false;
        table.visit_carried(spec.logged(args), &mut |inner, _| carries_message |= publishes(inner));
        let encoded = if publishes(spec) {
            let mut bytes = Vec::new();
            args.iter().take(2).chain([&b""[..]]).for_each(|arg| push_arg(&mut bytes, arg));
            encode_args(Args::new(3, &bytes))
        } else if carries_message {
            encode_args(args)
        } else {
            continue;
        };
        let label = position.map_or(" :".to_owned(), |position| format!(" {position}:"));
        if list.len() + label.len() + 2 * encoded.len() <= limits::PROXY_PUBLISHED_BYTES {
            list.extend([label, hex::encode(encoded)]);
        }
    }
    if list.is_empty() { list } else { format!("{PUBLISHED}{list}") }
}

/// Fills in the receiver counts of a cached reply, if `command` is a `PROXY SETTLE` with a list
/// from [`list_published`]. Returns `None` if it has no valid list.
pub(crate) fn count_settled_receivers(
    table: &Table,
    command: BatchCommand<'_>,
    reply: &mut Reply,
    receivers: &mut dyn FnMut(bool, &[u8]) -> usize,
) -> Option<()> {
    if command.code != SETTLE {
        return None;
    }
    let (_, list) = str::from_utf8(command.args.get(2)?).ok()?.rsplit_once(PUBLISHED)?;
    if list.len() > limits::PROXY_PUBLISHED_BYTES {
        return None;
    }
    for item in list.split_ascii_whitespace() {
        let (position, digits) = item.split_once(':')?;
        let encoded = hex::decode(digits).ok()?;
        let args = decode_args(&encoded).filter(|args| !args.is_empty())?;
        let part = match (position.parse::<usize>(), &mut *reply) {
            (Ok(position), Reply::Array(parts)) => parts.get_mut(position)?,
            (Ok(_), _) => return None,
            (Err(_), whole) => whole,
        };
        count_receivers(table, table.resolve(args).ok()?.logged(args), part, receivers);
    }
    Some(())
}

fn release(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let awaited = args.get(3).and_then(parse_integer).and_then(|it| u64::try_from(it).ok());
    let awaited = RequestSeq(awaited.ok_or(CommandError::NotAnInteger)?);
    call.store_mut().sessions.release(parse_id(args)?, awaited);
    Ok(Reply::OK)
}
