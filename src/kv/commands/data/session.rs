//! SESSION declarations and the log encoding of session commands.
//!
//! A session command wraps another: the first argument identifies the session, sequence number and
//! command, and the rest is the command as sent. `state/sessions.rs` decides whether it runs.

use byteorder::{ByteOrder, LittleEndian};

use super::scoped;
use crate::kv::commands;
use crate::kv::commands::dispatch::{Executor, Resume, SliceResult};
use crate::kv::commands::{
    Command, Flags, Group, Handler, ROW, Spec, WriteContext, commands_of, dispatch, manual,
};
use crate::kv::engine::work::Until;
use crate::kv::error::CommandError;
use crate::kv::state::scope::SESSION_OWNERS;
use crate::kv::state::sessions::Verdict;
use crate::kv::state::store::Store;
use crate::limits;
use crate::proto::args::{Args, push_arg};
use crate::proto::batch::BatchCommand;
use crate::proto::frame::SessionMark;
use crate::proto::integer::parse_integer;
use crate::proto::reply::Reply;
use crate::types::{RequestSeq, Revision, SessionId};

/// What a client is answered whose session is over. A command that was sent for the first time was
/// surely not done then.
pub const SESSION_OVER: &str =
    "INDOUBT the session is over or unknown; the command may or may not have been executed before";

/// What a command is answered that took effect before, where its reply is not kept any more.
pub const REPLY_FORGOTTEN: &str =
    "INDOUBT the command was executed before; what it answered is not kept any more";

/// The first word of what a command is answered whose number is not the session's next one; the
/// second word is the next one. The command was surely not done.
pub const SESSION_GAP: &str = "SESSIONGAP";

const SESSION: Command = Command { group: Group::Connection, since: "0.1.0", ..ROW };

const CONTAINER: Spec = Command {
    name: "session",
    arity: -2,
    summary: "A container for client session commands",
    complexity: "Depends on subcommand.",
    subcommands: commands_of!(SUBCOMMANDS),
    ..SESSION
}
.spec()
.subcommands(SUBCOMMANDS);

pub(in crate::kv) const COMMANDS: &[Spec] = &[CONTAINER];

const SUBCOMMANDS: &[Spec] = &[
    Command {
        name: "session|open",
        code: 90,
        arity: -2,
        flags: Flags::WRITE.and(Flags::NOSCRIPT).and(Flags::FAST),
        complexity: "O(log N) where N is the number of sessions.",
        summary: "Open a client session and return its ID",
        usage: "[token]",
        handler: Handler::Write { check: |args| token_of(args).map(drop), apply: open },
        ..SESSION
    }
    .replies(
        "The session ID. Reopening with the same token before the session's first command returns \
         the same session.",
    )
    .sliced(open_owned)
    .errors("`ERR syntax error` if the token exceeds 64 bytes")
    .differs(
        "Not in Redis. A session and its recent replies are stored in the state machine. It \
         expires after an hour idle by the cluster clock. At the limit of 16,384 sessions, the \
         longest-idle one is evicted.",
    ),
    Command {
        name: "session|close",
        code: 91,
        arity: 3,
        flags: Flags::WRITE.and(Flags::NOSCRIPT).and(Flags::FAST),
        complexity: "O(log N) where N is the number of sessions.",
        summary: "Close a client session",
        usage: "session",
        handler: Handler::Write { check: |args| parse_id(args).map(drop), apply: close },
        ..SESSION
    }
    .replies("1 if the session existed, otherwise 0.")
    .errors(manual::NOT_AN_INTEGER)
    .differs(manual::NOT_IN_REDIS),
    Command {
        name: "session|do",
        arity: -6,
        flags: Flags::NOSCRIPT,
        complexity: "Same as the wrapped command.",
        summary: "Execute a session command exactly once, even if it is retried",
        usage: "session number awaited command [arg ...]",
        handler: Handler::Connection {
            check: |args| parse_do(args).map(drop).ok_or(CommandError::NotAnInteger),
            command: commands::ConnectionCommand::SessionDo,
        },
        ..SESSION
    }
    .replies(
        "The command's reply. A retry with the same sequence number, on any node, returns the \
         original reply without executing again.",
    )
    .errors(
        "`ERR value is not an integer or out of range`; `SESSIONGAP next ...` if an earlier \
         sequence number is missing; `INDOUBT ...` if the session has ended or the reply is no \
         longer cached. This attempt is not executed.",
    )
    .differs(
        "Not in Redis; rkv-cli and the Rust client send the equivalent in frames. Writes are \
         numbered 1, 2, 3 ... `awaited` is the lowest number whose reply is outstanding. Earlier \
         replies are discarded; of the rest, the last 1,024 are cached, up to 1 MiB. Reads run as \
         they do without a session. A command rejected before it enters the log does not consume a \
         number.",
    ),
    Command {
        name: "session|help",
        arity: 2,
        flags: Flags::LOADING.and(Flags::STALE),
        summary: "Show helpful text about the different subcommands",
        handler: Handler::Connection {
            check: |_| Ok(()),
            command: commands::ConnectionCommand::Help,
        },
        ..SESSION
    }
    .replies("An array of lines.")
    .differs(manual::NOT_IN_REDIS),
];

/// What stands in the log. No client can name them.
pub(in crate::kv) const INTERNAL: &[Spec] = &[
    Command {
        name: "session|writes",
        code: 92,
        flags: Flags::WRITE,
        handler: Handler::Write { check: |_| Ok(()), apply },
        ..SESSION
    }
    .spec()
    .sliced(run),
    Command {
        name: "session|grows",
        code: 93,
        flags: Flags::WRITE.and(Flags::DENYOOM),
        handler: Handler::Write { check: |_| Ok(()), apply },
        ..SESSION
    }
    .spec()
    .sliced(run),
];

/// Session, number, the lowest number awaited, and the command's code.
const HEAD_BYTES: usize = 3 * 8 + 2;

/// A command of a session as one command's arguments.
#[derive(Debug)]
pub struct InSession {
    row: &'static Command,
    count: u32,
    bytes: Vec<u8>,
}

impl InSession {
    /// This command, which goes through the log, as that of a session.
    pub fn new(mark: SessionMark, command: &Command, args: Args<'_>) -> InSession {
        let mut head = [0; HEAD_BYTES];
        LittleEndian::write_u64(&mut head[..8], mark.session.0);
        LittleEndian::write_u64(&mut head[8..16], mark.number.0);
        LittleEndian::write_u64(&mut head[16..24], mark.awaited.0);
        LittleEndian::write_u16(&mut head[24..], command.code);
        let mut bytes = Vec::with_capacity(4 + HEAD_BYTES + args.encoded().len());
        push_arg(&mut bytes, &head);
        bytes.extend_from_slice(args.encoded());
        let row = &INTERNAL[usize::from(command.grows(args))].command;
        InSession { row, count: args.len() as u32 + 1, bytes }
    }

    /// What it is in the log.
    pub fn row(&self) -> &'static Command {
        self.row
    }

    /// All of it.
    pub fn args(&self) -> Args<'_> {
        Args::new(self.count, &self.bytes)
    }
}

/// What a client sent that a command of the log stands for: the one that it carries, if it is one
/// of a session, else itself.
pub fn sent(command: BatchCommand<'_>) -> BatchCommand<'_> {
    let command = scoped::inner(command);
    if !is_in_session(command.code) {
        return command;
    }
    unpack(command.args).map_or(command, |(_, inner)| inner)
}

/// The session and number of a logged command, if it has them.
pub(in crate::kv) fn mark(command: BatchCommand<'_>) -> Option<SessionMark> {
    let command = Some(scoped::inner(command)).filter(|command| is_in_session(command.code))?;
    unpack(command.args).map(|(mark, _)| mark)
}

fn is_in_session(code: u16) -> bool {
    INTERNAL.iter().any(|spec| spec.command.code == code)
}

fn unpack(args: Args<'_>) -> Option<(SessionMark, BatchCommand<'_>)> {
    let head = args.get(0).filter(|head| head.len() == HEAD_BYTES)?;
    let number = |at: usize| LittleEndian::read_u64(&head[at..at + 8]);
    let mark = SessionMark {
        session: SessionId(number(0)),
        number: RequestSeq(number(8)),
        awaited: RequestSeq(number(16)),
    };
    // Every command has its name.
    (mark.number > RequestSeq::ZERO && args.len() > 1).then(|| {
        (mark, BatchCommand { code: LittleEndian::read_u16(&head[24..]), args: args.behind(1) })
    })
}

fn apply(context: &mut WriteContext<'_>, args: Args<'_>) -> Result<Reply, CommandError> {
    dispatch::run_whole(run, &INTERNAL[0], Executor::for_log(context.store, Until::UNLIMITED), args)
}

fn run(
    executor: &mut Executor<'_>,
    _: &'static Spec,
    args: Args<'_>,
    resume: &mut Resume,
) -> SliceResult {
    // What a log from elsewhere may hold and no gateway of ours sends.
    let (mark, command) = unpack(args).ok_or(CommandError::Syntax)?;
    let store = executor.store_mut()?;
    let verdict = match resume {
        Some(_) => Verdict::Next,
        None => store.sessions.admit(mark, store.clock()),
    };
    Ok(Some(match verdict {
        Verdict::Next => {
            // The wrapper has no progress of its own.
            let reply = match commands::spec_by_code(command.code) {
                Some(spec) if spec.command.is_write() && !is_in_session(command.code) => {
                    executor.run(spec, command.args, resume)
                }
                _ => Some(CommandError::Syntax.reply()),
            };
            let Some(reply) = reply else { return Ok(None) };
            executor.store_mut()?.sessions.keep(mark.session, &reply);
            reply
        }
        Verdict::Kept(reply) => reply,
        Verdict::Forgotten => Reply::Error(REPLY_FORGOTTEN.into()),
        Verdict::Gap(next) => {
            let text = format!(
                "{SESSION_GAP} {} is the session's next number; the command was not executed",
                next.0
            );
            Reply::Error(text.into())
        }
        Verdict::Over => Reply::Error(SESSION_OVER.into()),
    }))
}

/// What a client calls the session that it opens, so that it may say so again.
fn token_of(args: Args<'_>) -> Result<Option<&[u8]>, CommandError> {
    let token = args.get(2);
    match args.len() <= 3 && token.is_none_or(|it| it.len() <= limits::SESSION_TOKEN_BYTES) {
        true => Ok(token),
        false => Err(CommandError::Syntax),
    }
}

fn open(context: &mut WriteContext<'_>, args: Args<'_>) -> Result<Reply, CommandError> {
    let token = token_of(args)?;
    let now = context.store.clock();
    if let Some(id) = token.and_then(|token| context.store.sessions.opened(token, now)) {
        return Ok(Reply::Integer(Revision(id.0).signed()));
    }
    let revision = context.store.take_revision();
    context.store.sessions.open(SessionId(revision.0), token, now);
    Ok(Reply::Integer(revision.signed()))
}

/// Records who opened the session: its cached replies are only for that user.
fn open_owned(
    executor: &mut Executor<'_>,
    spec: &'static Spec,
    args: Args<'_>,
    _: &mut Resume,
) -> SliceResult {
    let before = executor.store().revision().signed();
    let reply = executor.call(spec, args)?;
    if let (Some(user), &Reply::Integer(id)) = (executor.user.clone(), &reply)
        && id > before
    {
        let store = executor.store_mut()?;
        store.set_internal(SESSION_OWNERS, &id.to_le_bytes(), Some(user.name.as_bytes()));
        if store.count_in(SESSION_OWNERS).0 > 2 * store.sessions.len() {
            let ids = store
                .internals(SESSION_OWNERS, b"")
                .map(|record| LittleEndian::read_u64(record.key));
            let ended: Vec<u64> =
                ids.filter(|id| !store.sessions.contains(SessionId(*id))).collect();
            ended.iter().for_each(|id| store.set_internal(SESSION_OWNERS, &id.to_le_bytes(), None));
        }
    }
    Ok(Some(reply))
}

/// The user whose open session this command uses or closes.
pub(in crate::kv) fn owner<'a>(
    store: &'a Store,
    command: &Command,
    args: Args<'_>,
) -> Option<&'a [u8]> {
    let id = match command.name {
        "session|close" => parse_id(args).ok()?,
        _ if is_in_session(command.code) => unpack(args)?.0.session,
        _ => return None,
    };
    store
        .sessions
        .contains(id)
        .then(|| store.internal(SESSION_OWNERS, &id.0.to_le_bytes()).unwrap_or(b"default"))
}

fn close(context: &mut WriteContext<'_>, args: Args<'_>) -> Result<Reply, CommandError> {
    let id = parse_id(args)?;
    Ok(Reply::Integer(i64::from(context.store.sessions.close(id))))
}

/// The command that a `SESSION DO` carries, and which one of its session it is; `None` if it is
/// another command, or its numbers are none.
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
    (args.len() > 5).then(|| (mark, args.behind(5)))
}

fn parse_id(args: Args<'_>) -> Result<SessionId, CommandError> {
    let number = args.get(2).and_then(parse_integer).and_then(|id| u64::try_from(id).ok());
    number.map(SessionId).ok_or(CommandError::NotAnInteger)
}
