//! Redis transactions: MULTI and related declarations, and the log encoding of EXEC.
//!
//! The watched keys, their revisions and the queued commands are encoded as one command. It runs at
//! one log position, or as a single read if it contains no writes.

use std::borrow::Cow;
use std::collections::BTreeMap;

use byteorder::{ByteOrder, LittleEndian};
use bytes::Bytes;

use crate::kv::commands;
use crate::kv::commands::dispatch::{Executor, Progress, Resume, SliceResult};
use crate::kv::commands::{
    Command, ConnectionCommand, Flags, Group, Handler, Keys, ROW, ReadContext, Spec, WriteContext,
    dispatch, manual,
};
use crate::kv::engine::work::Until;
use crate::kv::error::CommandError;
use crate::limits;
use crate::proto::args::{Args, push_arg};
use crate::proto::batch::BatchCommand;
use crate::proto::kept_reply::stable_size;
use crate::proto::reply::Reply;
use crate::testing::{Mutation, is_on};
use crate::types::{CommandSet, Revision};

const ALWAYS: Flags = Flags::NOSCRIPT.and(Flags::LOADING).and(Flags::STALE);

const TRANSACTION: Command = Command {
    group: Group::Transactions,
    flags: ALWAYS.and(Flags::FAST).and(Flags::ALLOW_BUSY),
    ..ROW
};

const fn plain(command: ConnectionCommand) -> Handler {
    Handler::Connection { check: |_| Ok(()), command }
}

pub(in crate::kv) const COMMANDS: &[Spec] = &[
    Command {
        name: "multi",
        since: "1.2.0",
        summary: "Mark the start of a transaction block",
        handler: plain(ConnectionCommand::Multi),
        ..TRANSACTION
    }
    .replies(manual::OK)
    .errors("`ERR MULTI calls can not be nested`"),
    Command {
        name: "exec",
        flags: ALWAYS.and(Flags::SKIP_SLOWLOG),
        since: "1.2.0",
        complexity: "Depends on commands in the transaction",
        summary: "Execute all commands issued after MULTI",
        handler: plain(ConnectionCommand::Exec),
        ..TRANSACTION
    }
    .replies("An array of replies, one per command; nil if a watched key changed.")
    .errors("`ERR EXEC without MULTI`, `EXECABORT ...`")
    .differs(
        "A transaction is one log entry, so it is atomic even if nodes fail. It cannot contain \
         CLIENT REPLY, SUBSCRIBE or similar commands. Once its replies exceed 64 MiB, remaining \
         reads return an error; all writes are still executed.",
    ),
    Command {
        name: "discard",
        since: "2.0.0",
        complexity: "O(N), when N is the number of queued commands",
        summary: "Discard all commands issued after MULTI",
        handler: plain(ConnectionCommand::Discard),
        ..TRANSACTION
    }
    .replies(manual::OK)
    .errors("`ERR DISCARD without MULTI`"),
    Command {
        name: "watch",
        arity: -2,
        keys: Keys::all(1, &["RO"]),
        since: "2.2.0",
        complexity: "O(1) for every key.",
        summary: "Watch the given keys to determine execution of the MULTI/EXEC block",
        usage: "key [key ...]",
        handler: plain(ConnectionCommand::Watch),
        ..TRANSACTION
    }
    .replies(manual::OK)
    .errors("`ERR WATCH inside MULTI is not allowed`, `ERR a client can watch at most 65536 keys`")
    .differs(
        "Keys are watched by revision: setting a key to its current value counts as a change.",
    ),
    Command {
        name: "unwatch",
        since: "2.2.0",
        summary: "Forget about all watched keys",
        handler: plain(ConnectionCommand::Unwatch),
        ..TRANSACTION
    }
    .replies(manual::OK),
];

/// What stands in the log, or waits as a read. No client can name them.
pub(in crate::kv) const INTERNAL: &[Spec] = &[
    Command {
        name: "exec|reads",
        code: 61,
        flags: Flags::READONLY,
        handler: Handler::Read { check: |_| Ok(()), run: read },
        ..TRANSACTION
    }
    .spec()
    .sliced(run),
    Command {
        name: "exec|writes",
        code: 62,
        flags: Flags::WRITE,
        handler: Handler::Write { check: |_| Ok(()), apply },
        ..TRANSACTION
    }
    .spec()
    .sliced(run),
    Command {
        name: "exec|grows",
        code: 63,
        flags: Flags::WRITE.and(Flags::DENYOOM),
        handler: Handler::Write { check: |_| Ok(()), apply },
        ..TRANSACTION
    }
    .spec()
    .sliced(run),
];

/// What a transaction does to the store.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub enum Effect {
    /// Nothing.
    #[default]
    Reads,
    /// Something, but it makes nothing grow.
    Writes,
    /// It may make the store grow.
    Grows,
}

impl Effect {
    /// That of one command of the store.
    pub fn of(command: &Command, args: Args<'_>) -> Effect {
        match (command.is_write(), command.grows(args)) {
            (false, _) => Effect::Reads,
            (true, false) => Effect::Writes,
            (true, true) => Effect::Grows,
        }
    }

    /// The row of a transaction that does this.
    pub fn row(self) -> &'static Command {
        &INTERNAL[self as usize].command
    }
}

/// Stands for a reply that the node made by itself.
const ANSWERED: u16 = commands::NEVER_LOGGED;

/// A transaction as one command's arguments: the name; how many keys were watched; of each its
/// name and revision; then of each command its code and number of arguments, and those.
#[derive(Debug)]
pub struct Composite {
    count: u32,
    bytes: Vec<u8>,
}

impl Composite {
    /// One that holds if these keys still have these revisions, 0 for a key that is not there.
    pub fn new(watched: &BTreeMap<Box<[u8]>, Revision>) -> Composite {
        let mut composite = Composite { count: 0, bytes: Vec::new() };
        composite.push(b"exec");
        composite.push(&(watched.len() as u64).to_le_bytes());
        for (key, revision) in watched {
            composite.push(key);
            composite.push(&revision.0.to_le_bytes());
        }
        composite
    }

    /// Adds a command of the store.
    pub fn push_command(&mut self, command: &Command, args: Args<'_>) {
        self.push_head(command.code, args.len() as u32);
        self.bytes.extend_from_slice(args.encoded());
        self.count += args.len() as u32;
    }

    /// Adds what is already answered: the reply's bytes as the connection's protocol has them.
    pub fn push_reply(&mut self, encoded: &[u8]) {
        self.push_head(ANSWERED, 1);
        self.push(encoded);
    }

    /// All of it.
    pub fn args(&self) -> Args<'_> {
        Args::new(self.count, &self.bytes)
    }

    fn push_head(&mut self, code: u16, count: u32) {
        let mut head = [0; 6];
        LittleEndian::write_u16(&mut head[..2], code);
        LittleEndian::write_u32(&mut head[2..], count);
        self.push(&head);
    }

    fn push(&mut self, arg: &[u8]) {
        push_arg(&mut self.bytes, arg);
        self.count += 1;
    }
}

/// What a log from elsewhere may hold and no gateway of ours sends.
fn malformed() -> CommandError {
    CommandError::Syntax
}

fn number(arg: Option<&[u8]>) -> Result<u64, CommandError> {
    arg.filter(|arg| arg.len() == 8).map(LittleEndian::read_u64).ok_or_else(malformed)
}

/// Calls `watched` with each watched key and its revision, and returns the arguments after them.
fn skip_watched(
    args: Args<'_>,
    mut watched: impl FnMut(&[u8], Revision),
) -> Result<Args<'_>, CommandError> {
    let mut rest = args.behind(2);
    for _ in 0..number(args.get(1))? {
        watched(rest.get(0).ok_or_else(malformed)?, Revision(number(rest.get(1))?));
        rest = rest.behind(2);
    }
    Ok(rest)
}

/// Takes the next command's code and arguments from `rest`; `None` at the end or if malformed.
fn next_command<'a>(rest: &mut Args<'a>) -> Option<(u16, Args<'a>)> {
    let head = rest.get(0).filter(|head| head.len() == 6)?;
    let count = LittleEndian::read_u32(&head[2..]) as usize;
    let command = rest.behind(1).first(count)?;
    *rest = rest.behind(1 + count);
    Some((LittleEndian::read_u16(head), command))
}

fn commands_in(args: Args<'_>) -> impl Iterator<Item = (u16, Args<'_>)> {
    let mut rest = skip_watched(args, |_, _| {}).ok();
    std::iter::from_fn(move || next_command(rest.as_mut()?))
        .map(|(code, args)| super::scoped::inner(BatchCommand { code, args }))
        .map(|inner| (inner.code, inner.args))
}

/// Calls each command of a transaction that was carried out with its reply. `args` are those of
/// its row.
pub(in crate::kv) fn each_reply<'a>(
    args: Args<'a>,
    reply: &mut Reply,
    call: &mut dyn FnMut(u16, Args<'a>, &mut Reply),
) {
    if let Reply::Array(replies) = reply {
        commands_in(args).zip(replies).for_each(|((code, args), reply)| call(code, args, reply));
    }
}

fn read(context: &ReadContext<'_>, args: Args<'_>) -> Result<Reply, CommandError> {
    dispatch::run_whole(run, &INTERNAL[0], Executor::for_read(context, Until::UNLIMITED), args)
}

fn apply(context: &mut WriteContext<'_>, args: Args<'_>) -> Result<Reply, CommandError> {
    dispatch::run_whole(run, &INTERNAL[1], Executor::for_log(context.store, Until::UNLIMITED), args)
}

fn run(
    executor: &mut Executor<'_>,
    _: &'static Spec,
    args: Args<'_>,
    resume: &mut Resume,
) -> SliceResult {
    let mut progress = Progress::take(resume);
    let mut rest = progress.rest_of(args);
    if progress.holds.is_none() {
        let mut holds = true;
        rest = skip_watched(args, |key, revision| {
            holds &= executor.store().revision_of_stored(key) == revision
                || is_on(Mutation::ExecIgnoresWatch);
            holds &= !is_on(Mutation::ExecDiscardsAtWill) || !revision.0.is_multiple_of(3);
        })?;
        let mut unparsed = rest;
        while next_command(&mut unparsed).is_some() {}
        if !unparsed.is_empty() {
            return Err(malformed());
        }
        if !holds {
            return Ok(Some(Reply::NilArray));
        }
        progress.holds = Some(true);
    }
    run_body(executor, progress, rest, resume, |rest| {
        let (code, args) = next_command(rest)?;
        Some(match commands::spec_by_code(code) {
            Some(spec) if !is_composite(code) => Statement::Run(spec, args),
            _ if code == ANSWERED => {
                Statement::Answered(answered(args).unwrap_or_else(|error| error.reply()))
            }
            _ => Statement::Answered(malformed().reply()),
        })
    })
}

/// One step of a transaction.
pub(super) enum Statement<'a> {
    Run(&'static Spec, Args<'a>),
    Answered(Reply),
}

/// Runs the statements that `next` takes from `rest`, and returns an array of their replies.
///
/// As in Redis, an error does not stop the statements after it. No resource limit skips a write,
/// except under command set 1, whose logs must replay as they first ran.
pub(super) fn run_body<'a>(
    executor: &mut Executor<'_>,
    mut progress: Progress,
    mut rest: Args<'a>,
    resume: &mut Resume,
    next: impl Fn(&mut Args<'a>) -> Option<Statement<'a>>,
) -> SliceResult {
    let is_legacy = executor.is_legacy();
    let counts_memory = executor.store().command_set() >= CommandSet::FOURTH;
    let legacy_limit = executor.store().work().until(limits::TRANSACTION_WORK);
    loop {
        let current = rest;
        let Some(statement) = next(&mut rest) else {
            return Ok(Some(Reply::Array(progress.replies)));
        };
        let is_full = !is_legacy && progress.total > limits::TRANSACTION_REPLY_BYTES;
        let reply = match statement {
            _ if is_legacy && executor.store().work().is_over(legacy_limit) => {
                CommandError::TransactionTakesLong.reply()
            }
            Statement::Answered(reply) => reply,
            Statement::Run(spec, _) if is_full && !spec.command.is_write() => REPLY_DROPPED,
            Statement::Run(spec, args) => match executor.run(spec, args, &mut progress.inner) {
                None => return progress.pause(current, resume),
                Some(Reply::Bulk(_) | Reply::Array(_)) if is_full => REPLY_DROPPED,
                // Popped elements exist nowhere else, and their size is bounded by the store's.
                Some(Reply::Items { .. } | Reply::Map(_))
                    if is_full && counts_memory && !is_pop(spec, args) =>
                {
                    REPLY_DROPPED
                }
                Some(reply) => reply,
            },
        };
        let least = if counts_memory { ITEM_BYTES * items(&reply) } else { 0 };
        progress.total += stable_size(&reply).max(least);
        progress.replies.push(reply);
        if !is_legacy {
            // Some commands, such as PUBLISH, touch no key.
            executor.store().work().add(limits::PASSED_WORK);
        }
        if executor.is_spent() && !rest.is_empty() {
            return progress.pause(rest, resume);
        }
    }
}

/// What an item of a reply counts at least. It takes several times that in memory.
const ITEM_BYTES: usize = 32;

fn is_pop(spec: &Spec, args: Args<'_>) -> bool {
    let inner = super::scoped::inner(BatchCommand { code: spec.command.code, args });
    commands::by_code(inner.code).is_some_and(|command| command.name.contains("pop"))
}

fn items(reply: &Reply) -> usize {
    match reply {
        Reply::Array(replies) | Reply::Set(replies) => replies.iter().map(|it| 1 + items(it)).sum(),
        Reply::Map(pairs) => pairs.iter().map(|(_, value)| 2 + items(value)).sum(),
        _ => 0,
    }
}

const REPLY_DROPPED: Reply = Reply::Error(Cow::Borrowed(
    "ERR reply dropped: the transaction's replies exceed 64 MiB; all its writes were executed",
));
const _: () = assert!(limits::TRANSACTION_REPLY_BYTES == 64 << 20, "REPLY_DROPPED names it");

/// Whether this is a transaction, which is never part of one.
pub(in crate::kv) fn is_composite(code: u16) -> bool {
    INTERNAL.iter().any(|spec| spec.command.code == code)
}

/// Calls each command of a transaction, with its row.
pub(in crate::kv) fn each_command(
    args: Args<'_>,
    call: &mut dyn FnMut(&'static Command, Args<'_>),
) {
    // One that is malformed is answered with an error, which nobody keeps.
    for (code, args) in commands_in(args) {
        if let Some(row) = commands::by_code(code).filter(|_| !is_composite(code)) {
            call(row, args);
        }
    }
}

fn answered(args: Args<'_>) -> Result<Reply, CommandError> {
    let encoded = args.get(0).ok_or_else(malformed)?;
    Ok(Reply::Encoded(Bytes::copy_from_slice(encoded)))
}
