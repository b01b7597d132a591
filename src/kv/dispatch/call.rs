//! The context that a handler runs in, which lets a long command pause and resume.
//!
//! When the turn's budget is spent, a handler returns [`Stop::Pause`]. Its [`Job`] is kept, and the
//! next turn calls the handler again *from its start* with that job. Most handlers leave this to
//! their one long loop, [`Call::steps`] or [`Call::emit`]. For example, `SADD` with a million
//! members does this:
//!
//! ```text
//! let mut set = call.open(key, Set)?;                     runs in every slice
//! let added = call.change_each(&mut set, members, ..)?;   continues where it paused
//! call.save(&mut set, "sadd");                            runs once, in the last slice
//! ```
//!
//! After a pause, [`Call::open`] returns the collection as the loop left it, and the loop continues
//! with the rest of its original range. Two rules follow. A handler must write nothing before its
//! loop, because that code is repeated. And it must not fail after a write, because nothing undoes
//! the write.
//!
//! Each slice parses the arguments again. A resumed [`Call::steps`] runs several times as long as
//! that took, so the total work stays linear.

use std::any::Any;
use std::ops::{Deref, DerefMut, Range};

use raftkv_base::limits;
use raftkv_base::limits::scaled;
use raftkv_commands::args::ensure;
use raftkv_commands::error::{CommandError, OUT_OF_MEMORY};
use raftkv_commands::{Kind, Outcome, Spec, Stop, WRONG_TYPE};
use raftkv_proto::args::{Args, Suffix};
use raftkv_proto::reply::Reply;
use smallvec::SmallVec;

use super::{Executor, Output};
use crate::engine::work::Until;
use crate::rng::Rng;
use crate::state::collection::{Batch, Collection, Pair, Saving, kind_of};
use crate::state::store::Store;

/// The work that is charged for parsing one argument, which every slice does again.
const ARG_WORK: u64 = 16;
/// A resumed loop does at least this many times the work that the handler repeated to reach it,
/// even if that exceeds the turn's budget.
const SLICE_RATIO: u64 = 3;
/// The estimated size of one entry, without its key, in a map that a handler keeps in its job.
const MAP_ENTRY_BYTES: usize = 96;

/// The arguments after a command's name. Those of a usual command need no allocation.
pub(crate) type Operands<'a> = SmallVec<&'a [u8], 14>;

/// The job of a paused command; `None` for a command that has not started.
pub type Resume = Option<Box<Job>>;

/// A collection and its key. A missing key opens as an empty collection.
#[derive(Debug, Clone)]
pub(crate) struct Open<'a> {
    pub(crate) key: &'a [u8],
    tree: Collection,
    /// Whether saving the collection replaces the key's old value, of whatever type.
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

/// The state of a command that is kept while it is paused.
#[derive(Debug, Default)]
pub struct Job {
    /// Whether the command has paused before.
    pub(crate) is_resumed: bool,
    /// The start of the loop's original range.
    pub(crate) first: usize,
    /// The steps of the loop that have not run yet.
    pub(crate) left: Range<usize>,
    /// The handler's own count, such as of added elements.
    pub(crate) total: usize,
    /// The reply that is being written.
    pub(crate) out: Output,
    /// Changes of the collection that [`Call::steps`] has open. It applies them between its steps,
    /// and all of them before it ends.
    pub(crate) batch: Batch,
    /// See [`Job::parts`]. It is an `Option` because most commands do not use it, and dropping
    /// `None` costs nothing.
    parts: Option<Vec<Reply>>,
    /// The size of `parts`, if they are a transaction's replies.
    pub(crate) held_bytes: usize,
    /// See [`Call::pause_before`].
    rest: Option<Suffix>,
    /// See [`Call::run_nested`].
    nested: Resume,
    /// See [`Job::state`].
    state: Option<Box<dyn Any + Send>>,
    /// See [`Call::reserve`].
    reserved_bytes: u64,
    seed: Option<u64>,
    /// The collection that the loop was changing when it paused, with its key. The key is `None` if
    /// the collection came from [`Call::create`].
    edited: Option<Box<(Option<Vec<u8>>, Collection)>>,
}

impl Job {
    /// A list of replies that survives a pause, for example those of a transaction's finished
    /// commands, or the items of a second array in a reply such as that of `XAUTOCLAIM`.
    pub(crate) fn parts(&mut self) -> &mut Vec<Reply> {
        self.parts.get_or_insert_default()
    }

    pub(crate) fn part_count(&self) -> usize {
        self.parts.as_ref().map_or(0, Vec::len)
    }

    /// Any further state that the handler keeps across pauses. It starts as `T::default()`. A
    /// handler must use the same `T` in every call.
    pub(crate) fn state<T: Default + Any + Send>(&mut self) -> &mut T {
        let state = self.state.get_or_insert_with(|| Box::new(T::default()));
        state.downcast_mut().expect("a handler has one type of state")
    }

    /// The size of the replies that a paused transaction holds.
    pub(crate) fn reply_bytes(&self) -> usize {
        self.held_bytes + self.nested.as_ref().map_or(0, |nested| nested.reply_bytes())
    }
}

/// One slice of a command: its executor, its declaration and its job.
pub(crate) struct Call<'s> {
    pub(crate) executor: Executor<'s>,
    pub(crate) spec: &'static Spec,
    pub(crate) job: Job,
    /// The store's work counter when this slice began.
    started: Until,
    /// The work of parsing the arguments in this slice, which the store's counter does not include.
    parsing_work: u64,
}

impl<'s> Deref for Call<'s> {
    type Target = Executor<'s>;

    fn deref(&self) -> &Executor<'s> {
        &self.executor
    }
}

impl DerefMut for Call<'_> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.executor
    }
}

impl<'s> Call<'s> {
    #[inline]
    pub(crate) fn new(executor: Executor<'s>, spec: &'static Spec) -> Call<'s> {
        let out = Output::new(executor.store().scope().is_resp3, executor.extra_reply_bytes);
        let (job, started) = (Job { out, ..Job::default() }, executor.store().work().until(0));
        Call { executor, spec, job, started, parsing_work: 0 }
    }

    /// The arguments after the command's name, for indexing. Fails if their number is wrong.
    #[inline(always)]
    pub(crate) fn operands<'a>(&mut self, args: Args<'a>) -> Outcome<Operands<'a>> {
        let mut operands = Operands::new();
        self.split_operands(args, &mut operands).map(|()| operands)
    }

    fn split_operands<'a>(&mut self, args: Args<'a>, operands: &mut Operands<'a>) -> Outcome<()> {
        let Some((_, rest)) = args.split_first().filter(|_| self.spec.takes(args.len())) else {
            return Err(self.wrong_arity());
        };
        self.parsing_work = args.len() as u64 * ARG_WORK;
        let mut each = rest.iter();
        // The range has an exact length, so the vector checks its capacity only once.
        operands.extend((0..rest.len()).map(|_| each.next().unwrap_or_default()));
        Ok(())
    }

    /// Pauses, and records that the arguments `rest` have not been processed. This is for commands
    /// with so many arguments that parsing them all again in each slice would take too long.
    pub(crate) fn pause_before<T>(&mut self, rest: Args<'_>) -> Outcome<T> {
        self.job.rest = Some(rest.as_suffix());
        Err(Stop::Pause)
    }

    /// The arguments that remained at [`Call::pause_before`], or `all` if there was no such pause.
    pub(crate) fn resume_args<'a>(&mut self, all: Args<'a>) -> Args<'a> {
        self.job.rest.take().map_or(all, |rest| all.suffix(rest))
    }

    /// Runs a command inside this one. Its errors are replies, so this fails only with
    /// [`Stop::Pause`], after which the next slice must pass the same command.
    pub(crate) fn run_nested(&mut self, spec: &'static Spec, args: Args<'_>) -> Outcome {
        self.executor.nested().run_inside(spec, args, &mut self.job.nested).ok_or(Stop::Pause)
    }

    /// Like [`Call::run_nested`], for a command that the client has not sent. A panic in it is
    /// attributed to this command.
    pub(crate) fn continue_as(&mut self, spec: &'static Spec, args: Args<'_>) -> Outcome {
        self.executor.nested().run(spec, args, &mut self.job.nested).ok_or(Stop::Pause)
    }

    /// Borrows the store and the reply that is being built at the same time.
    pub(crate) fn io(&mut self) -> (&Store, &mut Output) {
        (self.executor.store(), &mut self.job.out)
    }

    /// A random number below `bound`. For a logged command, it is the same on every node.
    pub(crate) fn random_below(&mut self, bound: usize) -> usize {
        let seed = self.job.seed.unwrap_or_else(|| self.seed());
        (*self.job.seed.insert(Rng::new(seed).draw()) % bound as u64) as usize
    }

    /// Counts one more entry of the handler's temporary data against the memory limit, and fails
    /// with an OOM error if it does not fit. Because it can fail, call it only before the first
    /// write.
    pub(crate) fn reserve(&mut self, key_bytes: usize) -> Outcome<()> {
        self.job.reserved_bytes += (key_bytes + MAP_ENTRY_BYTES) as u64;
        let allowance = self.store().allowance().max(scaled(limits::MEMORY_OVERSHOOT_BYTES));
        ensure(self.job.reserved_bytes <= allowance, OUT_OF_MEMORY)
    }

    /// Undoes a [`Call::reserve`].
    pub(crate) fn release(&mut self, key_bytes: usize) {
        self.job.reserved_bytes -= (key_bytes + MAP_ENTRY_BYTES) as u64;
    }

    pub(crate) fn wrong_arity(&self) -> Stop {
        CommandError::WrongArity(self.spec.name).into()
    }

    /// Opens the collection at `key`, or fails if the key holds another type.
    pub(crate) fn open<'a>(&self, key: &'a [u8], kind: Kind) -> Outcome<Open<'a>> {
        self.require_store()?;
        let (store, root) = (self.store(), self.store().look_up_root(key));
        let tree = match (self.job.edited.as_deref(), root) {
            (Some((Some(edited), tree)), _) if edited == key && tree.kind == kind => tree.clone(),
            (_, None) => Collection::new(kind),
            (_, Some(Some(root @ (_, bytes)))) if kind_of(bytes) == kind => {
                store.work().add(bytes.len());
                Collection::open(root)
            }
            _ => return Err(WRONG_TYPE.into()),
        };
        Ok(Open { key, tree, is_new: false })
    }

    /// The number of entries in the collection at `key`. For a hash it is the number of live fields.
    pub(crate) fn count_entries(&self, key: &[u8], kind: Kind) -> Outcome<usize> {
        let Some(root) = self.store().look_up_root(key) else { return Ok(0) };
        let tree = root.map(Collection::open).filter(|tree| tree.kind == kind).ok_or(WRONG_TYPE)?;
        Ok(tree.stored_fields() - tree.expired_fields(self.store()))
    }

    /// An empty collection that will replace the value of `key`.
    pub(crate) fn create<'a>(&self, key: &'a [u8], kind: Kind) -> Open<'a> {
        Open {
            key,
            tree: self
                .job
                .edited
                .as_deref()
                .map_or(Collection::new(kind), |(_, tree)| tree.clone()),
            is_new: true,
        }
    }

    /// Stores a changed collection, or deletes an empty one, and emits the keyspace event
    /// `event` unless that is empty.
    pub(crate) fn save(&mut self, open: &mut Open<'_>, event: &str) {
        let saving = if open.is_new { Saving::Replacement } else { Saving::Change };
        self.write_back(open, event, saving);
    }

    /// [`Call::save`] for a change of a stream that, as in Redis, does not abort a `WATCH`.
    pub(crate) fn save_unwatched(&mut self, stream: &mut Open<'_>, event: &str) {
        self.write_back(stream, event, Saving::UnwatchedChange);
    }

    fn write_back(&mut self, open: &mut Open<'_>, event: &str, saving: Saving) {
        let Open { key, tree, is_new } = open;
        if tree.is_changed {
            let store = self.store_mut();
            tree.save(store, key, saving);
            if !event.is_empty() {
                store.log_event(key, tree.kind.event_class(), event);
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

    /// If `is_done`, ends the loop after the current step.
    pub(crate) fn stop_if(&mut self, is_done: bool) {
        if is_done {
            self.job.left.end = 0;
        }
    }

    /// Runs `step` for each number of `range`, and returns `job.total`. When the budget is spent,
    /// it stores `open` in the job and fails with [`Stop::Pause`]. After a pause it ignores
    /// `range`, and continues with the steps that were left.
    pub(crate) fn steps(
        &mut self,
        open: &mut Open<'_>,
        range: Range<usize>,
        mut step: impl FnMut(&mut Self, &mut Open<'_>, usize) -> Outcome<()>,
    ) -> Outcome<usize> {
        self.require_store()?;
        self.begin_loop(range);
        let work = self.store().work();
        let repeated = work.since(self.started) + self.parsing_work;
        let least = (SLICE_RATIO * repeated).max(limits::TURN_WORK / 8);
        let least = work.until(if self.job.is_resumed { least } else { 0 });
        loop {
            if self.job.batch.is_due(self.job.left.is_empty()) {
                self.job.batch.apply_some(self.executor.store_mut(), open);
            } else if let Some(number) = self.job.left.next() {
                self.store().work().add(limits::PASSED_WORK);
                step(self, open, number)?;
            } else {
                return Ok(self.job.total);
            }
            if self.executor.is_spent()
                && self.store().work().is_over(least)
                && !(self.job.left.is_empty() && self.job.batch.is_empty())
            {
                let key = (!open.is_new).then(|| open.key.to_vec());
                self.job.edited = Some(Box::new((key, open.tree.detach(self.store()))));
                return Err(Stop::Pause);
            }
        }
    }

    /// [`Call::steps`] for a loop that keeps no collection open.
    pub(crate) fn each(
        &mut self,
        range: Range<usize>,
        mut step: impl FnMut(&mut Self, usize) -> Outcome<()>,
    ) -> Outcome<usize> {
        self.steps(&mut self.create(b"", Kind::Hash), range, |call, _, at| step(call, at))
    }

    /// Applies `change` to each item, and counts those for which it returns true.
    pub(crate) fn change_each<T>(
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

    /// Removes `range.len()` entries from the collection, with one edit of its tree per step.
    /// Before each step, `next` returns the rank at which to remove and the most entries to remove
    /// there.
    pub(crate) fn remove_runs(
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

    /// Calls `visit` for each entry in `ranks`, with its rank, and pauses when the budget is spent.
    /// It fails if the reply grows too large. `visit` can end the loop by emptying `job.left`.
    pub(crate) fn emit(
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
            self.job.out.check_size(self.store())?;
            if self.executor.is_spent() && !self.job.left.is_empty() {
                return Err(Stop::Pause);
            }
        }
        Ok(())
    }
}
