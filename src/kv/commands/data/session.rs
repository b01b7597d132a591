//! SESSION, and the wrapper that runs a command exactly once. `state/sessions.rs` decides whether
//! a command runs.
//!
//! Large replies evict nothing, so two rules bound them. A session that holds as much as a command
//! may have runs nothing more until its proxy has acknowledged them. And once all sessions together
//! hold that much, those of reads are not cached, and a full store caches only those of pops.
//! An ordinary session caches only those of pops, and none once it holds that much itself.
//! Any script that writes counts as a pop. The leader's trial refuses one whose reply does not fit.

use byteorder::{ByteOrder, LittleEndian};

use crate::kv::commands::collections::blocking::{Retry, with_wait};
use crate::kv::dispatch::Table;
use crate::kv::dispatch::logged::{self, Logged};
use crate::kv::dispatch::prelude::*;
use crate::kv::state::scope::SESSION_OWNERS;
use crate::kv::state::sessions::Verdict;
use crate::limits;
use crate::proto::batch::BatchCommand;
use crate::proto::frame::SessionMark;
use crate::proto::integer::parse_integer;
use crate::proto::proxy::EXECUTED;
use crate::types::{RequestSeq, Revision, SessionId};

/// The error for an ended or unknown session. This attempt was not executed, so the outcome is in
/// doubt only if the command is a retry.
pub const SESSION_OVER: &str =
    "INDOUBT the session is over or unknown; the command may or may not have been executed before";

/// The error for a command that was already executed but whose reply is no longer cached.
pub const REPLY_FORGOTTEN: &str =
    "INDOUBT the command was executed before; what it answered is not kept any more";

/// The error code for a command that skips a sequence number. The expected number follows the code.
/// The command was not executed.
pub const SESSION_GAP: &str = "SESSIONGAP";

/// After this error, a proxy resends the command under the same number, which acknowledges the
/// earlier replies. After `SESSIONGAP` it would renumber it, and a delayed copy could run as well.
const SESSION_FULL: &str =
    "CLUSTERDOWN too many large replies are unacknowledged; the command was not executed";

pub(in crate::kv) const COMMANDS: &[Spec] = &[Spec::new("session", -2, Container)
    .group(Group::Connection)
    .subcommands(SUBCOMMANDS)
    .doc("", "A container for client session commands", "")
    .since("0.1.0")];

const SUBCOMMANDS: &[Spec] = &[
    Spec::new("session|open", -2, Write(90, SET_1, open))
        .marked(Trait::Allocates)
        .check(|args| token_of(args).map(drop))
        .group(Group::Connection)
        .with(&[Flags::NOSCRIPT, Flags::FAST])
        .marked(Trait::ManagesSessions)
        .marked(Trait::Unrestricted)
        .doc(
            "[token]",
            "Open a client session and return its ID",
            "The session ID. Reopening with the same token before the session's first command \
             returns the same session.",
        )
        .complexity("O(log N) where N is the number of sessions.")
        .since("0.1.0")
        .errors("`ERR syntax error` if the token exceeds 64 bytes")
        .differs(
            "Not in Redis. A session and its recent replies are stored in the state machine. It \
             expires after an hour idle by the cluster clock. At the limit of 16,384 sessions, the \
             longest-idle one is evicted.",
        ),
    Spec::new("session|close", 3, Write(91, SET_1, close))
        .check(|args| parse_id(args).map(drop))
        .group(Group::Connection)
        .with(&[Flags::NOSCRIPT, Flags::FAST])
        .marked(Trait::ManagesSessions)
        .marked(Trait::NamesSession)
        .marked(Trait::Unrestricted)
        .doc("session", "Close a client session", "1 if the session existed, otherwise 0.")
        .complexity("O(log N) where N is the number of sessions.")
        .errors(help::NOT_AN_INTEGER)
        .own(),
    Spec::new("session|do", -6, Local(refuse_nested))
        .check(|args| parse_do(args).map(drop).ok_or(CommandError::NotAnInteger))
        .group(Group::Connection)
        .with(&[Flags::NOSCRIPT])
        .doc(
            "session number awaited command [arg ...]",
            "Execute a session command exactly once, even if it is retried",
            "The command's reply. A retry with the same sequence number, on any node, returns the \
             original reply without executing again.",
        )
        .complexity("Same as the wrapped command.")
        .since("0.1.0")
        .errors(
            "`ERR value is not an integer or out of range`; `SESSIONGAP next ...` if an earlier \
             sequence number is missing; `INDOUBT ...` if the session has ended or the reply is no \
             longer cached. This attempt is not executed.",
        )
        .differs(
            "Not in Redis; rkv-cli and the Rust client send the equivalent in frames. Writes are \
             numbered 1, 2, 3 ... `awaited` is the lowest number whose reply is outstanding. \
             Earlier replies are discarded; of the rest, the last 1,024 are cached, up to 1 MiB. \
             A longer reply with popped elements is cached too. \
             Reads run as they do without a session. A command rejected before it enters the log \
             does not consume a number.",
        ),
    Spec::new("session|help", 2, Local(list_subcommands))
        .group(Group::Connection)
        .with(&[Flags::LOADING, Flags::STALE])
        .doc("", "Show helpful text about the different subcommands", "An array of lines.")
        .own(),
];

/// The node unwraps `SESSION DO` before it routes a command, so its handler sees only a nested one.
fn refuse_nested(_: &mut LocalCall<'_>, _: Args<'_>) -> Outcome {
    Err(SYNTAX)
}

/// The wrappers in the log. No client can name them.
pub(in crate::kv) const INTERNAL: &[Spec] = &[
    Spec::new("session|writes", 1, Write(logged::IN_SESSION, SET_1, run)).group(Group::Connection),
    Spec::new("session|grows", 1, Write(logged::IN_SESSION_GROWS, SET_1, run))
        .group(Group::Connection)
        .with(&[Flags::DENYOOM]),
];

fn run(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let Logged::InSession { mark, inner } = Logged::decode(call.spec.logged(args)) else {
        return Err(SYNTAX);
    };
    let store = call.executor.store_mut();
    let verdict =
        if call.job.is_resumed { Verdict::Next } else { store.sessions.admit(mark, store.clock()) };
    let large_limit = store.sizes().command_bytes;
    let holds_much = store.sessions.large_bytes() >= large_limit;
    let is_session_full = holds_much && store.sessions.large_bytes_of(mark.session) >= large_limit;
    match verdict {
        Verdict::Next if is_session_full && mark.session.is_pooled() && !call.job.is_resumed => {
            Err(SESSION_FULL.into())
        }
        Verdict::Next => {
            let is_nested = matches!(inner.code, logged::IN_SESSION | logged::IN_SESSION_GROWS);
            let is_pooled = mark.session.is_pooled();
            let spec = call.table.by_code(inner.code).filter(|it| it.is_write() || is_pooled);
            let reply = match spec {
                Some(spec) if !is_nested => call.run_nested(spec, inner.args)?,
                _ => CommandError::Syntax.reply(),
            };
            // A blocking command keeps its number until one of its attempts takes something.
            if is_pooled && spec.is_some_and(|spec| is_failed_attempt(spec, inner.args, &reply)) {
                return Ok(reply);
            }
            let (table, store) = (call.table, call.store_mut());
            let has_space = match is_pooled {
                true => {
                    store.sessions.large_bytes() < large_limit
                        || spec.is_some_and(Spec::is_write) && !store.is_full()
                        || may_remove_its_reply(table, inner)
                }
                false => !is_session_full && may_remove_its_reply(table, inner),
            };
            store.sessions.keep_within(mark.session, &reply, has_space);
            Ok(as_result(mark.session, reply))
        }
        Verdict::Kept(reply) => Ok(as_result(mark.session, reply)),
        Verdict::Forgotten => Err(REPLY_FORGOTTEN.into()),
        Verdict::Gap(RequestSeq(next)) => Err(format!(
            "{SESSION_GAP} {next} is the session's next number; the command was not executed"
        )
        .into()),
        Verdict::Over => Err(SESSION_OVER.into()),
    }
}

/// Whether a command or its transaction may take data that a second run would not return.
fn may_remove_its_reply(table: &Table, command: BatchCommand<'_>) -> bool {
    let mut pops = false;
    table.visit_sent(command, &mut |spec, _| pops |= may_pop(spec));
    pops
}

/// Whether a command may delete what it returns.
pub(crate) fn may_pop(spec: &Spec) -> bool {
    spec.has(Trait::Pops) && spec.name != "hgetex"
        || spec.name == "getdel"
        || spec.has(Trait::RunsScript) && spec.is_write()
}

/// Whether a command would have waited, and has found nothing or failed.
fn is_failed_attempt(spec: &Spec, args: Args<'_>, reply: &Reply) -> bool {
    let is_empty = matches!(reply, Reply::Nil | Reply::NilArray | Reply::Error(_));
    (is_empty || Retry::of(reply).is_some()) && with_wait(spec, args, |_| ()).is_some()
}

/// Marks the error of a command that a pooled session has counted.
fn as_result(session: SessionId, reply: Reply) -> Reply {
    match reply {
        Reply::Error(text) if session.is_pooled() => {
            Reply::Error(format!("{EXECUTED}{text}").into())
        }
        reply => reply,
    }
}

/// Parses the client's token, which makes SESSION OPEN safe to retry.
fn token_of(args: Args<'_>) -> Result<Option<&[u8]>, CommandError> {
    let token = args.get(2);
    match args.len() <= 3 && token.is_none_or(|it| it.len() <= limits::SESSION_TOKEN_BYTES) {
        true => Ok(token),
        false => Err(CommandError::Syntax),
    }
}

fn open(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let (token, store) = (token_of(args)?, call.store_mut());
    if let Some(id) = token.and_then(|token| store.sessions.opened(token, store.clock())) {
        return Ok(Reply::Integer(Revision(id.0).signed()));
    }
    let id = SessionId(store.take_revision().0);
    Ok(open_as(call, id, token))
}

/// Opens a session for the command's user, and returns its ID.
pub(super) fn open_as(call: &mut Call<'_>, id: SessionId, token: Option<&[u8]>) -> Reply {
    let (user, store) = (call.user.clone(), call.store_mut());
    store.sessions.open(id, token, store.clock());
    // The session's cached replies are only for the user who opened it.
    if let Some(user) = user {
        store.set_internal(SESSION_OWNERS, &id.0.to_le_bytes(), Some(user.name.as_bytes()));
        if store.count_in(SESSION_OWNERS).0 > 2 * store.sessions.len() {
            let ids = store.internals(SESSION_OWNERS, b"").map(|it| LittleEndian::read_u64(it.key));
            let ended: Vec<u64> =
                ids.filter(|id| !store.sessions.contains(SessionId(*id))).collect();
            ended.iter().for_each(|id| store.set_internal(SESSION_OWNERS, &id.to_le_bytes(), None));
        }
    }
    Reply::Integer(Revision(id.0).signed())
}

fn close(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let id = parse_id(args)?;
    Ok(Reply::Integer(i64::from(call.store_mut().sessions.close(id))))
}

/// Returns the session mark and the wrapped command of `SESSION DO`. Returns `None` for any other
/// command, or if a number is invalid.
pub fn parse_do(args: Args<'_>) -> Option<(SessionMark, Args<'_>)> {
    let mut words = args.iter();
    let is = |word: Option<&[u8]>, name: &[u8]| word.is_some_and(|w| w.eq_ignore_ascii_case(name));
    if !is(words.next(), b"session") || !is(words.next(), b"do") {
        return None;
    }
    let mut number = || u64::try_from(parse_integer(words.next()?)?).ok().filter(|n| *n > 0);
    let mark = SessionMark {
        session: SessionId(number()?),
        number: RequestSeq(number()?),
        awaited: RequestSeq(number()?),
    };
    (args.len() > 5).then(|| (mark, args.skip(5)))
}

pub(super) fn parse_id(args: Args<'_>) -> Result<SessionId, CommandError> {
    let number = args.get(2).and_then(parse_integer).and_then(|id| u64::try_from(id).ok());
    number.map(SessionId).ok_or(CommandError::NotAnInteger)
}
