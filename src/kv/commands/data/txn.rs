//! TXN: a compare/then/else transaction, modelled on etcd's.
//!
//! It takes one round trip and one log position, so nothing runs between the comparisons and the
//! commands. Like every write, it is applied exactly once.

use super::scan;
use super::transaction::{Statement, run_body};
use crate::kv::commands;
use crate::kv::commands::dispatch::{Executor, Progress, Resume, SliceResult};
use crate::kv::commands::{
    Access, Command, Flags, Group, Handler, Keys, ROW, Spec, Target, Visitor, WriteContext,
    dispatch, manual,
};
use crate::kv::engine::work::Until;
use crate::kv::error::CommandError;
use crate::kv::state::store::Store;
use crate::proto::args::Args;
use crate::proto::integer::parse_integer;
use crate::proto::reply::Reply;
use crate::types::Revision;

/// Its code in the log.
pub(in crate::kv) const CODE: u16 = 81;

pub(in crate::kv) const COMMANDS: &[Spec] = &[Command {
    name: "txn",
    code: CODE,
    arity: -4,
    flags: Flags::WRITE.and(Flags::DENYOOM),
    keys: Keys::NONE,
    group: Group::Transactions,
    since: "0.1.0",
    complexity: "Depends on commands in the transaction",
    summary: "Atomically run one list of commands if all comparisons hold, otherwise another",
    usage: "[IF VALUE key value | IF REV key revision | IF EXISTS key | IF MISSING key [IF ...]] \
            [THEN numargs command [arg ...] [THEN ...]] \
            [ELSE numargs command [arg ...] [ELSE ...]]",
    handler: Handler::Write { check, apply },
    ..ROW
}
.replies(
    "`[1, [reply, ...]]` for the THEN commands if all comparisons hold, otherwise `[0, [reply, \
     ...]]` for the ELSE commands. In the request, each command is preceded by its argument count.",
)
.sliced(run)
.errors(
    "`ERR syntax error`, `ERR Command not allowed inside a transaction`, or a nested command's \
         validation error. Nothing is executed in these cases.",
)
.differs(manual::NOT_IN_REDIS)
.targets(targets)];

/// What must be true of a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Compare<'a> {
    Value(&'a [u8], &'a [u8]),
    /// Revision 0 is that of a key that does not exist.
    Revision(&'a [u8], Revision),
    Exists(&'a [u8]),
    Missing(&'a [u8]),
}

impl<'a> Compare<'a> {
    fn key(self) -> &'a [u8] {
        let (Compare::Value(key, _)
        | Compare::Revision(key, _)
        | Compare::Exists(key)
        | Compare::Missing(key)) = self;
        key
    }

    fn holds(self, store: &Store) -> bool {
        match self {
            Compare::Value(key, value) => {
                store.get(key).is_some_and(|item| item.value == value) && store.root(key).is_none()
            }
            Compare::Revision(key, revision) => store.revision_of(key) == revision,
            Compare::Exists(key) => store.contains(key),
            Compare::Missing(key) => !store.contains(key),
        }
    }
}

/// One clause of a TXN.
enum Clause<'a> {
    If(Compare<'a>),
    /// A command, and whether it follows THEN rather than ELSE.
    Branch(bool, Args<'a>),
}

/// Takes the next clause from `rest`, without validating the command in it.
fn next_clause<'a>(rest: &mut Args<'a>) -> Result<Option<Clause<'a>>, CommandError> {
    let Some(word) = rest.get(0) else { return Ok(None) };
    let is = |name: &[u8]| word.eq_ignore_ascii_case(name);
    let (clause, taken) = if is(b"if") {
        let (compare, taken) = parse_compare(*rest)?;
        (Clause::If(compare), taken)
    } else if is(b"then") || is(b"else") {
        let count =
            rest.get(1).and_then(parse_integer).and_then(|count| usize::try_from(count).ok());
        let command = count
            .filter(|count| *count > 0)
            .and_then(|count| rest.behind(2).first(count))
            .ok_or(CommandError::Syntax)?;
        (Clause::Branch(is(b"then"), command), 2 + command.len())
    } else {
        return Err(CommandError::Syntax);
    };
    *rest = rest.behind(taken);
    Ok(Some(clause))
}

/// The clauses, up to the first malformed one.
fn clauses(args: Args<'_>) -> impl Iterator<Item = Clause<'_>> {
    let mut rest = args.behind(1);
    std::iter::from_fn(move || next_clause(&mut rest).ok()?)
}

/// The commands of both branches, each with whether it follows THEN.
fn branches(args: Args<'_>) -> impl Iterator<Item = (bool, Args<'_>)> {
    clauses(args).filter_map(|clause| match clause {
        Clause::Branch(is_then, command) => Some((is_then, command)),
        Clause::If(_) => None,
    })
}

/// The key of each comparison, and whether its value is tested.
pub(in crate::kv) fn conditions(args: Args<'_>) -> impl Iterator<Item = (&[u8], bool)> {
    clauses(args).filter_map(|clause| match clause {
        Clause::If(compare) => Some((compare.key(), matches!(compare, Compare::Value(..)))),
        Clause::Branch(..) => None,
    })
}

/// The rows of the commands that it carries.
pub(in crate::kv) fn carried(args: Args<'_>) -> impl Iterator<Item = &'static Command> {
    branches(args).filter_map(|(_, command)| commands::named(command).ok())
}

/// Whether one of the commands that it carries may make the store grow: one that only deletes is
/// taken while there is no room.
pub(in crate::kv) fn grows(args: Args<'_>) -> bool {
    carried(args).any(|row| row.flags.contains(Flags::DENYOOM))
}

/// The compared keys, and everything that either branch accesses.
fn targets<'a>(args: Args<'a>, visit: &mut Visitor<'a, '_>) {
    for clause in clauses(args) {
        match clause {
            Clause::If(compare) => visit(Target::Key(compare.key()), Access::Read),
            Clause::Branch(_, args) => {
                if let Some(command) =
                    commands::named(args).ok().filter(|command| command.code != CODE)
                {
                    commands::visit_targets(command, args, visit);
                }
            }
        }
    }
}

/// The compare that these words begin with, and how many words it has.
fn parse_compare(args: Args<'_>) -> Result<(Compare<'_>, usize), CommandError> {
    let mut words = args.iter().skip(1);
    let mut word = || words.next().ok_or(CommandError::Syntax);
    let (kind, key) = (word()?, word()?);
    Ok(match kind.to_ascii_lowercase().as_slice() {
        b"value" => (Compare::Value(key, word()?), 4),
        b"rev" => {
            let revision = parse_integer(word()?).and_then(|revision| u64::try_from(revision).ok());
            (Compare::Revision(key, Revision(revision.ok_or(CommandError::NotAnInteger)?)), 4)
        }
        b"exists" => (Compare::Exists(key), 3),
        b"missing" => (Compare::Missing(key), 3),
        _ => return Err(CommandError::Syntax),
    })
}

/// Every command in it is right by itself, or nothing of it is done.
fn check(args: Args<'_>) -> Result<(), CommandError> {
    let mut rest = args.behind(1);
    while let Some(clause) = next_clause(&mut rest)? {
        let Clause::Branch(_, command) = clause else { continue };
        let row = resolve_nested(command)?;
        let is_of_store = matches!(row.handler, Handler::Write { .. } | Handler::Read { .. });
        // KEYS over many keys takes turns, and so can't be done at one moment.
        if !is_of_store || scan::is_listing(row) {
            return Err(CommandError::NotInMulti);
        }
    }
    Ok(())
}

/// `[1, [reply, ...]]` where all compares hold, else `[0, [reply, ...]]`.
fn apply(context: &mut WriteContext<'_>, args: Args<'_>) -> Result<Reply, CommandError> {
    dispatch::run_whole(run, &COMMANDS[0], Executor::for_log(context.store, Until::UNLIMITED), args)
}

/// Validates a nested command. A nested TXN is refused before its check can recurse.
fn resolve_nested(args: Args<'_>) -> Result<&'static Command, CommandError> {
    match commands::named(args)?.code {
        CODE => Err(CommandError::NotInMulti),
        _ => commands::resolve(args),
    }
}

fn run(
    executor: &mut Executor<'_>,
    _: &'static Spec,
    args: Args<'_>,
    resume: &mut Resume,
) -> SliceResult {
    let mut progress = Progress::take(resume);
    let mut rest = progress.rest_of(args.behind(1));
    if progress.holds.is_none() {
        // `total` becomes 1 at the first comparison that fails.
        while let Some(clause) = next_clause(&mut rest)? {
            if let Clause::If(compare) = clause
                && progress.total == 0
            {
                progress.total = usize::from(!compare.holds(executor.store()));
                if executor.is_spent() {
                    return progress.pause(rest, resume);
                }
            }
        }
        progress.holds = Some(std::mem::take(&mut progress.total) == 0);
        rest = args.behind(1);
    }
    let holds = progress.holds == Some(true);
    let replies = run_body(executor, progress, rest, resume, |rest| {
        loop {
            if let Clause::Branch(is_then, args) = next_clause(rest).ok()??
                && is_then == holds
            {
                let spec = resolve_nested(args).and_then(|command| {
                    commands::spec_by_code(command.code).ok_or(CommandError::NotInMulti)
                });
                return Some(match spec {
                    Ok(spec) => Statement::Run(spec, args),
                    Err(error) => Statement::Answered(error.reply()),
                });
            }
        }
    })?;
    Ok(replies.map(|replies| Reply::Array(vec![Reply::Integer(holds.into()), replies])))
}

/// Calls each command that was carried out with its reply.
pub(in crate::kv) fn each_reply<'a>(
    args: Args<'a>,
    reply: &mut Reply,
    call: &mut dyn FnMut(u16, Args<'a>, &mut Reply),
) {
    let Reply::Array(parts) = reply else { return };
    let [Reply::Integer(holds), Reply::Array(replies)] = &mut parts[..] else { return };
    let commands = branches(args).filter(|(is_then, _)| *is_then == (*holds == 1));
    for ((_, args), reply) in commands.zip(replies) {
        if let Ok(row) = commands::named(args) {
            call(row.code, args, reply);
        }
    }
}

/// Calls each command in it, with its row, whether it would be carried out or not.
pub(in crate::kv) fn each_command(
    args: Args<'_>,
    call: &mut dyn FnMut(&'static Command, Args<'_>),
) {
    // One that is malformed is answered with an error, which nobody keeps.
    for (_, args) in branches(args) {
        if let Some(row) = commands::named(args).ok().filter(|row| row.code != CODE) {
            call(row, args);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits;
    use crate::proto::args::push_arg;

    fn with<T>(line: &str, run: impl FnOnce(Args<'_>) -> T) -> T {
        let words: Vec<&str> = line.split(' ').collect();
        let mut bytes = Vec::new();
        words.iter().for_each(|word| push_arg(&mut bytes, word.as_bytes()));
        run(Args::new(words.len() as u32, &bytes))
    }

    fn txn(store: &mut Store, line: &str) -> Reply {
        with(line, |args| {
            assert_eq!(commands::resolve(args).map(|row| row.name), Ok("txn"), "{line}");
            apply(&mut WriteContext { store }, args).unwrap()
        })
    }

    fn done(holds: i64, replies: Vec<Reply>) -> Reply {
        Reply::Array(vec![Reply::Integer(holds), Reply::Array(replies)])
    }

    #[test]
    fn txn_does_what_its_compares_say_and_nothing_else() {
        let mut store = Store::new();
        let lock = "TXN IF MISSING lock THEN 3 SET lock me THEN 2 INCR fence ELSE 2 GET lock";
        assert_eq!(txn(&mut store, lock), done(1, vec![Reply::OK, Reply::Integer(1)]));
        assert_eq!(txn(&mut store, lock), done(0, vec![Reply::bulk(b"me")]));
        // All of them have to hold.
        let both = "TXN IF EXISTS lock IF VALUE lock you THEN 2 DEL lock";
        assert_eq!(txn(&mut store, both), done(0, vec![]));
        let revision = store.revision_of(b"lock").0;
        let mine = format!("TXN IF VALUE lock me IF REV lock {revision} THEN 2 DEL lock");
        assert_eq!(txn(&mut store, &mine), done(1, vec![Reply::Integer(1)]));
        assert_eq!(txn(&mut store, &mine), done(0, vec![]));
        let gone = "TXN IF REV lock 0 THEN 3 SET a x THEN 2 INCR a THEN 3 SET b y";
        let error = CommandError::NotAnInteger.reply();
        assert_eq!(txn(&mut store, gone), done(1, vec![Reply::OK, error, Reply::OK]));
    }

    #[test]
    fn txn_ends_where_it_takes_too_long() {
        let mut store = Store::new();
        store.set(b"big", &vec![b'x'; limits::VALUE_BYTES], None);
        let looks = limits::TRANSACTION_WORK as usize / limits::VALUE_BYTES;
        let line = format!(
            "TXN IF MISSING lock THEN 2 INCR a{} THEN 2 INCR a",
            " THEN 2 BITCOUNT big".repeat(looks + 1)
        );
        let Reply::Array(answer) = txn(&mut store, &line) else { panic!("an array") };
        let Reply::Array(replies) = &answer[1] else { panic!("an array") };
        assert_eq!(replies[0], Reply::Integer(1));
        let late = CommandError::TransactionTakesLong.reply();
        assert_ne!(replies[looks], late);
        assert_eq!(replies[looks + 1..], [late.clone(), late]);
        assert_eq!(store.get(b"a").map(|item| item.value), Some(&b"1"[..]));
    }

    #[test]
    fn txn_is_refused_as_a_whole_where_a_part_is_wrong() {
        for line in [
            "TXN IF MISSING THEN 2 GET a",
            "TXN IF MISSING a THEN 9 GET a",
            "TXN IF MISSING a THEN 0 GET",
            "TXN IF LATER a THEN 2 GET a",
            "TXN IF MISSING a THEN 1 GET",
            "TXN IF REV a x THEN 2 GET a",
            "TXN IF MISSING a THEN 1 PING",
            "TXN IF MISSING a THEN 1 MULTI",
            "TXN IF MISSING a THEN 2 KEYS *",
            "TXN IF MISSING a ELSE 4 TXN IF MISSING a",
            "TXN IF MISSING a ELSE 1 FOO",
            "TXN IF MISSING a AND",
        ] {
            let refused = with(line, |args| commands::resolve(args).is_err());
            assert!(refused, "{line}");
        }
    }
}
