//! The context of a command that may work on many elements.
//!
//! A handler has at most one long loop, [`Call::steps`] or [`Call::emit`]. When the turn's budget is
//! spent, the loop returns [`Stop::Pause`], and the next turn runs the handler again from its start:
//! [`Call::open`] then returns the collection as it was left, and the loop continues with its
//! original range. So a handler must write nothing before its loop, and must not fail after a write.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::{Deref, DerefMut, Range};

use super::dispatch::{Executor, Progress, Resume, SliceResult, Sliced};
use super::output::Output;
use super::{Flags, Handler, Keys, Spec};
use crate::kv::engine::work::Until;
use crate::kv::error::{CommandError, OUT_OF_MEMORY};
use crate::kv::rng::Luck;
use crate::kv::state::collection::{Collection, Kind, Pair};
use crate::kv::state::store::Store;
use crate::limits;
use crate::proto::args::Args;
use crate::proto::integer::parse_integer;
use crate::proto::reply::Reply;

pub const WRONG_TYPE: &str = "WRONGTYPE Operation against a key holding the wrong kind of value";
pub const SYNTAX: Stop = Stop::Error(Cow::Borrowed("ERR syntax error"));

/// The work of walking one argument, once per slice.
const ARG_WORK: u64 = 16;
/// A resumed loop runs this many times as long as it took to reach it, which keeps the total linear.
const SLICE_RATIO: u64 = 3;
/// The memory of an entry in one of a job's maps, without its key.
const MAP_ENTRY_BYTES: usize = 96;

pub enum Stop {
    Error(Cow<'static, str>),
    Pause,
}

impl From<&'static str> for Stop {
    fn from(error: &'static str) -> Stop {
        Stop::Error(error.into())
    }
}

impl From<String> for Stop {
    fn from(error: String) -> Stop {
        Stop::Error(error.into())
    }
}

impl From<CommandError> for Stop {
    fn from(error: CommandError) -> Stop {
        if let Reply::Error(text) = error.reply() { Stop::Error(text) } else { SYNTAX }
    }
}

pub type Outcome<T = Reply> = Result<T, Stop>;
pub type Words<'a> = &'a [&'a [u8]];
/// A handler. It gets the arguments after the command's name.
pub type Body = fn(&mut Call<'_, '_>, Words<'_>) -> Outcome;

pub const fn write(name: &'static str, code: u16, arity: i32, body: Body) -> Spec {
    Spec { body: Some(body), ..sliced_write(name, code, arity, run) }
}

pub const fn grow(name: &'static str, code: u16, arity: i32, body: Body) -> Spec {
    write(name, code, arity, body).with(Flags::DENYOOM).keys(Keys::one(&["RW", "insert"]))
}

pub const fn read(name: &'static str, code: u16, arity: i32, body: Body) -> Spec {
    Spec { body: Some(body), ..sliced_read(name, code, arity, run) }
}

/// Like [`write`], for a handler that keeps its own progress.
pub const fn sliced_write(name: &'static str, code: u16, arity: i32, sliced: Sliced) -> Spec {
    let mut spec = Spec::wrapper(name, code, sliced)
        .keys(Keys::one(&["RW", "access", "delete"]))
        .complexity("O(log N) per element.");
    spec.command.handler = Handler::Write {
        check: |_| Ok(()),
        apply: |context, args| run_named(Executor::for_log(context.store, Until::UNLIMITED), args),
    };
    spec.command.arity = arity;
    spec
}

pub const fn sliced_read(name: &'static str, code: u16, arity: i32, sliced: Sliced) -> Spec {
    let mut spec = sliced_write(name, code, arity, sliced).keys(Keys::one(&["RO", "access"]));
    spec.command.handler = Handler::Read {
        check: |_| Ok(()),
        run: |context, args| run_named(Executor::for_read(context, Until::UNLIMITED), args),
    };
    spec.command.flags = Flags::READONLY;
    spec
}

pub fn is(word: &[u8], name: &str) -> bool {
    word.eq_ignore_ascii_case(name.as_bytes())
}

pub fn ensure(holds: bool, error: impl Into<Stop>) -> Outcome<()> {
    if holds { Ok(()) } else { Err(error.into()) }
}

pub fn integer(word: &[u8]) -> Outcome<i64> {
    Ok(parse_integer(word).ok_or(CommandError::NotAnInteger)?)
}

pub fn at_least(word: &[u8], least: i64, error: &'static str) -> Outcome<usize> {
    Ok(parse_integer(word).filter(|number| *number >= least).ok_or(error)? as usize)
}

/// Takes an option's operand.
pub fn operand<'a>(rest: &mut Words<'a>) -> Outcome<&'a [u8]> {
    rest.split_off_first().copied().ok_or(SYNTAX)
}

/// A collection and its key. A missing key opens as an empty collection.
#[derive(Debug, Clone)]
pub struct Open<'a> {
    pub key: &'a [u8],
    tree: Collection,
    /// It replaces whatever the key holds.
    is_new: bool,
}

impl Deref for Open<'_> {
    type Target = Collection;

    fn deref(&self) -> &Collection {
        &self.tree
    }
}

impl DerefMut for Open<'_> {
    fn deref_mut(&mut self) -> &mut Collection {
        &mut self.tree
    }
}

/// What survives a pause.
#[derive(Debug, Default, Clone)]
pub struct Job {
    /// The loop's first step, and those that remain.
    pub first: usize,
    pub left: Range<usize>,
    /// The handler's own count, such as of added elements.
    pub total: usize,
    pub out: Output,
    /// Replies that are complete, or a second list.
    pub parts: Vec<Reply>,
    pub sorted: BTreeSet<Vec<u8>>,
    pub swaps: BTreeMap<usize, usize>,
    /// `SORT`: the ranks of the elements with each weight.
    pub by_weight: BTreeMap<Box<[u8]>, VecDeque<usize>>,
    /// A merge of sets: the next member of each, with the set's number and the member's rank.
    pub cursors: BTreeSet<(Vec<u8>, usize, usize)>,
    /// See [`Call::reserve`].
    reserved_bytes: u64,
    pub is_resumed: bool,
    seed: u64,
    edited: Option<(Option<Vec<u8>>, Collection)>,
}

pub struct Call<'e, 's> {
    pub executor: &'e mut Executor<'s>,
    pub name: &'static str,
    pub job: Job,
    /// When this slice began, and the work of walking the arguments, which the store does not count.
    started: Until,
    parsing_work: u64,
}

fn run(
    executor: &mut Executor<'_>,
    spec: &'static Spec,
    args: Args<'_>,
    resume: &mut Resume,
) -> SliceResult {
    run_body(spec.body.expect("declared with a body"), executor, spec, args, resume)
}

/// For callers of the public [`Handler`].
fn run_named(executor: Executor<'_>, args: Args<'_>) -> Result<Reply, CommandError> {
    let spec = super::spec_by_code(super::named(args)?.code)
        .filter(|spec| spec.body.is_some() || spec.command.group == super::Group::Scripting)
        .ok_or(CommandError::Syntax)?;
    let sliced = if spec.body.is_some() { run } else { spec.sliced.ok_or(CommandError::Syntax)? };
    super::dispatch::run_whole(sliced, spec, executor, args)
}

pub fn run_body(
    body: Body,
    executor: &mut Executor<'_>,
    spec: &'static Spec,
    args: Args<'_>,
    resume: &mut Resume,
) -> SliceResult {
    if !spec.command.takes(args.len()) {
        return Err(CommandError::WrongArity(spec.command.name));
    }
    if spec.command.is_write() {
        executor.store_mut()?.begin_command(spec.command.code);
    }
    let mut job = match resume.take().and_then(|progress| progress.job) {
        Some(job) => Job { is_resumed: true, ..*job },
        None => Job {
            seed: executor.seed(),
            out: Output::new(executor.store().scope().is_resp3),
            ..Job::default()
        },
    };
    job.out.extra_bytes = executor.extra_reply_bytes;
    let mut words = Vec::with_capacity(args.len());
    words.extend(args.iter().skip(1));
    let (started, parsing_work) = (executor.store().work().until(0), args.len() as u64 * ARG_WORK);
    let mut call = Call { executor, name: spec.command.name, job, started, parsing_work };
    Ok(match body(&mut call, &words) {
        Ok(reply) => Some(reply),
        Err(Stop::Error(text)) => Some(Reply::Error(text)),
        Err(Stop::Pause) => {
            *resume =
                Some(Box::new(Progress { job: Some(Box::new(call.job)), ..Progress::default() }));
            None
        }
    })
}

impl Call<'_, '_> {
    pub fn store(&self) -> &Store {
        self.executor.store()
    }

    pub fn store_mut(&mut self) -> &mut Store {
        self.executor.store_mut().expect("a write runs from the log")
    }

    /// The store and the reply's items, borrowed together.
    pub fn io(&mut self) -> (&Store, &mut Output) {
        (self.executor.store(), &mut self.job.out)
    }

    pub fn unix_ms(&self) -> u64 {
        self.store().unix_time(self.executor.now())
    }

    pub fn random_below(&mut self, bound: usize) -> usize {
        self.job.seed = Luck::new(self.job.seed).draw();
        (self.job.seed % bound as u64) as usize
    }

    /// Accounts for a new entry in one of the job's maps. Call it only before the first write.
    pub fn reserve(&mut self, key_bytes: usize) -> Outcome<()> {
        self.job.reserved_bytes += (key_bytes + MAP_ENTRY_BYTES) as u64;
        let allowance = self.store().allowance().max(limits::MEMORY_OVERSHOOT_BYTES);
        ensure(self.job.reserved_bytes <= allowance, OUT_OF_MEMORY)
    }

    pub fn wrong_arity(&self) -> Stop {
        CommandError::WrongArity(self.name).into()
    }

    pub fn open<'a>(&self, key: &'a [u8], kind: Kind) -> Outcome<Open<'a>> {
        let tree = match (&self.job.edited, self.store().look_up_root(key)) {
            (Some((Some(edited), tree)), _) if edited == key && tree.kind == kind => tree.clone(),
            (_, None) => Collection::new(kind),
            (_, Some(Some(root))) if Kind::of_root(root) == kind => {
                self.store().work().add(root.len());
                Collection::decode(root)
            }
            _ => return Err(WRONG_TYPE.into()),
        };
        Ok(Open { key, tree, is_new: false })
    }

    /// An empty collection that will replace the value of `key`.
    pub fn create<'a>(&self, key: &'a [u8], kind: Kind) -> Open<'a> {
        Open {
            key,
            tree: self.job.edited.as_ref().map_or(Collection::new(kind), |(_, tree)| tree.clone()),
            is_new: true,
        }
    }

    /// Stores a changed collection, or deletes an empty one, and reports `event` unless it is empty.
    pub fn save(&mut self, open: &Open<'_>, event: &str) {
        let Open { key, tree, is_new } = open;
        if tree.is_changed {
            self.store_mut().set_root(key, &tree.encode(), is_new.then_some(None));
            if !event.is_empty() {
                self.store_mut().log_event(key, b"hlszt"[tree.kind as usize], event);
            }
        }
        if tree.count() == 0 && (tree.is_changed || *is_new) {
            self.store_mut().delete(key);
        }
    }

    fn begin_loop(&mut self, range: Range<usize>) {
        if !self.job.is_resumed {
            (self.job.first, self.job.left) = (range.start, range);
        }
    }

    /// Ends the loop after this step.
    pub fn stop_if(&mut self, is_done: bool) {
        if is_done {
            self.job.left.end = 0;
        }
    }

    /// Runs `step` for each number of `range`, and returns `job.total`.
    pub fn steps(
        &mut self,
        open: &mut Open<'_>,
        range: Range<usize>,
        mut step: impl FnMut(&mut Self, &mut Open<'_>, usize) -> Outcome<()>,
    ) -> Outcome<usize> {
        self.begin_loop(range);
        let work = self.store().work();
        let repeated = work.since(self.started) + self.parsing_work;
        let least = (SLICE_RATIO * repeated).max(limits::TURN_WORK / 8);
        let least = work.until(if self.job.is_resumed { least } else { 0 });
        while let Some(number) = self.job.left.next() {
            self.store().work().add(limits::PASSED_WORK);
            step(self, open, number)?;
            if self.executor.is_spent()
                && self.store().work().is_over(least)
                && !self.job.left.is_empty()
            {
                self.job.edited =
                    Some(((!open.is_new).then(|| open.key.to_vec()), open.tree.clone()));
                return Err(Stop::Pause);
            }
        }
        Ok(self.job.total)
    }

    /// Applies `change` to each item, and counts those for which it returns true.
    pub fn change_each<T>(
        &mut self,
        open: &mut Open<'_>,
        items: &[T],
        change: impl Fn(&mut Store, &mut Collection, &T) -> bool,
    ) -> Outcome<usize> {
        self.steps(open, 0..items.len(), |call, open, at| {
            call.job.total += usize::from(change(call.store_mut(), open, &items[at]));
            Ok(())
        })
    }

    /// Removes as many entries as `range` is long, a leaf at a time. `next`
    /// returns where to go on and how many to remove there at most.
    pub fn remove_runs(
        &mut self,
        open: &mut Open<'_>,
        range: Range<usize>,
        next: impl Fn(&Job) -> (usize, usize),
    ) -> Outcome<usize> {
        self.steps(open, range, |call, open, _| {
            let (rank, most) = next(&call.job);
            let most = most.min(call.job.left.len() + 1);
            let removed = open.remove_at(call.store_mut(), rank, most);
            call.job.total += removed;
            call.job.left.start += removed - 1;
            Ok(())
        })
    }

    /// Visits entries with their ranks, for reading. `visit` can end the loop by emptying `job.left`.
    pub fn emit(
        &mut self,
        tree: &Collection,
        ranks: Range<usize>,
        is_reverse: bool,
        mut visit: impl FnMut(&mut Job, usize, Pair<'_>),
    ) -> Outcome<()> {
        self.begin_loop(ranks);
        for entry in tree.iter(self.executor.store(), self.job.left.clone(), is_reverse) {
            let Some(rank) =
                (if is_reverse { self.job.left.next_back() } else { self.job.left.next() })
            else {
                break;
            };
            visit(&mut self.job, rank, entry);
            self.job.out.check_size()?;
            if self.executor.is_spent() && !self.job.left.is_empty() {
                return Err(Stop::Pause);
            }
        }
        Ok(())
    }
}
