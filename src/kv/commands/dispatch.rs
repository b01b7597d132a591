//! Runs data commands, alone or inside EXEC, TXN or a session, in slices of bounded work.
//!
//! A long command stops when the budget is spent, so that heartbeats continue, and resumes in a
//! later turn. Until it ends the caller must neither change the store nor show it to anyone. The
//! result never depends on where the slices end.

use std::sync::Arc;

use super::{Command, Handler, ReadContext, Spec, WriteContext};
use crate::kv::acl::User;
use crate::kv::commands::Group;
use crate::kv::engine::work::Until;
use crate::kv::error::CommandError;
use crate::kv::rng::Luck;
use crate::kv::state::store::Store;
use crate::limits;
use crate::proto::args::{Args, Suffix};
use crate::proto::reply::Reply;
use crate::types::{ClusterTime, CommandSet};

/// Where an interrupted command continues; `None` for one that has not started.
pub type Resume = Option<Box<Progress>>;

/// The reply, or `None` if the command was interrupted and has stored its progress.
pub type SliceResult = Result<Option<Reply>, CommandError>;

/// A handler that can be interrupted.
pub type Sliced = fn(&mut Executor<'_>, &'static Spec, Args<'_>, &mut Resume) -> SliceResult;

/// The state of an interrupted command. Each handler uses the fields that it needs.
#[derive(Default, Debug)]
pub struct Progress {
    /// The arguments left in the current pass; `None` at its start.
    pub rest: Option<Suffix>,
    /// Whether the command's conditions hold, once all have been checked.
    pub holds: Option<bool>,
    pub replies: Vec<Reply>,
    /// A running sum: keys counted, or bytes of replies.
    pub total: usize,
    /// The progress of the nested command that was interrupted.
    pub inner: Resume,
    /// Where a walk over the keys continues.
    pub next_key: Vec<u8>,
    pub job: Option<Box<super::call::Job>>,
    pub(in crate::kv) script: Option<Box<crate::kv::script::InProgress>>,
}

impl Progress {
    /// The stored progress, or that of a command that starts now.
    pub fn take(resume: &mut Resume) -> Progress {
        resume.take().map(|progress| *progress).unwrap_or_default()
    }

    /// The size of the replies that an interrupted transaction holds.
    pub fn reply_bytes(&self) -> usize {
        let own = if self.holds.is_some() && !self.replies.is_empty() { self.total } else { 0 };
        own + self.inner.as_ref().map_or(0, |inner| inner.reply_bytes())
    }

    /// The arguments left, of a pass that starts at `start`.
    pub fn rest_of<'a>(&mut self, start: Args<'a>) -> Args<'a> {
        self.rest.take().map_or(start, |rest| start.suffix(rest))
    }

    /// Interrupts the command before `rest`.
    pub fn pause(self, rest: Args<'_>, resume: &mut Resume) -> SliceResult {
        *resume = Some(Box::new(Progress { rest: Some(rest.as_suffix()), ..self }));
        Ok(None)
    }
}

enum Mode<'a> {
    Log(&'a mut Store),
    Read(&'a ReadContext<'a>),
}

/// A store and the work budget of one slice.
pub struct Executor<'a> {
    mode: Mode<'a>,
    until: Until,
    /// The calling user; `None` if the cluster has no users.
    pub user: Option<Arc<User>>,
    /// Raises the limit on the size of a reply, for a script's reads.
    pub extra_reply_bytes: usize,
}

impl<'a> Executor<'a> {
    /// For commands from the log.
    pub fn for_log(store: &'a mut Store, until: Until) -> Executor<'a> {
        // Under command set 1 a transaction's result depends on the work counter, which local
        // commands would advance between slices.
        let until = if store.command_set() == CommandSet::FIRST { Until::UNLIMITED } else { until };
        Executor { mode: Mode::Log(store), until, user: None, extra_reply_bytes: 0 }
    }

    /// For reads that one node evaluates.
    pub fn for_read(context: &'a ReadContext<'a>, until: Until) -> Executor<'a> {
        Executor { mode: Mode::Read(context), until, user: None, extra_reply_bytes: 0 }
    }

    pub fn store(&self) -> &Store {
        match &self.mode {
            Mode::Log(store) => store,
            Mode::Read(context) => context.store,
        }
    }

    /// The store, for a command from the log. Only a malformed read would ask for it otherwise.
    pub fn store_mut(&mut self) -> Result<&mut Store, CommandError> {
        match &mut self.mode {
            Mode::Log(store) => Ok(store),
            Mode::Read(_) => Err(CommandError::Syntax),
        }
    }

    /// Whether it applies the log under command set 1.
    pub fn is_legacy(&self) -> bool {
        matches!(&self.mode, Mode::Log(store) if store.command_set() == CommandSet::FIRST)
    }

    pub fn is_spent(&self) -> bool {
        self.store().work().is_over(self.until)
    }

    /// The time that the command sees.
    pub fn now(&self) -> ClusterTime {
        match &self.mode {
            Mode::Log(store) => store.clock(),
            Mode::Read(context) => context.now,
        }
    }

    /// In the log, the same on every replica.
    pub fn seed(&self) -> u64 {
        match &self.mode {
            Mode::Log(store) => store.revision().0 ^ store.clock().0 << 20,
            Mode::Read(context) => context.luck.draw(),
        }
    }

    /// Whether a string command would read the value of a collection.
    fn misuses_collection(&self, spec: &Spec, args: Args<'_>) -> bool {
        let reads_value = match spec.command.name {
            "set" => super::data::set::reads_value(args),
            "setnx" | "setex" | "psetex" | "mset" | "msetnx" | "mget" => false,
            _ => matches!(spec.command.group, Group::String | Group::Bitmap),
        };
        reads_value && spec.command.keys.of(args).any(|key| self.store().root(key).is_some())
    }

    /// Runs one slice of a command. Returns its reply if it has ended.
    #[inline]
    pub fn run(
        &mut self,
        spec: &'static Spec,
        args: Args<'_>,
        resume: &mut Resume,
    ) -> Option<Reply> {
        let result = match spec.sliced {
            Some(sliced) => sliced(self, spec, args, resume),
            None => self.call(spec, args).map(Some),
        };
        result.unwrap_or_else(|error| Some(error.reply_under(self.store().command_set())))
    }

    /// Calls a command's plain handler. This is the only caller of write handlers.
    #[inline]
    pub fn call(&mut self, spec: &Spec, args: Args<'_>) -> Result<Reply, CommandError> {
        if self.store().has_collections() && self.misuses_collection(spec, args) {
            return Ok(Reply::Error(super::call::WRONG_TYPE.into()));
        }
        match (spec.command.handler, &mut self.mode) {
            (Handler::Write { apply, .. }, Mode::Log(store)) => {
                store.begin_command(spec.command.code);
                apply(&mut WriteContext { store }, args)
            }
            (Handler::Read { run, .. }, Mode::Log(store)) => {
                let luck = Luck::new(store.revision().0);
                run(&ReadContext { store, now: store.clock(), luck: &luck, is_logged: true }, args)
            }
            (Handler::Read { run, .. }, Mode::Read(context)) => run(context, args),
            _ => Err(CommandError::Syntax),
        }
    }
}

/// A sliced handler as a plain one, which runs to the end.
pub fn run_whole(
    sliced: Sliced,
    spec: &'static Spec,
    mut executor: Executor<'_>,
    args: Args<'_>,
) -> Result<Reply, CommandError> {
    executor.until = Until::UNLIMITED;
    executor.store().scripts.begin_command();
    sliced(&mut executor, spec, args, &mut None).map(|reply| reply.expect("nothing interrupts it"))
}

/// Prefetches the first [`limits::WARMED_KEYS`] keys of commands that will run in database 0.
#[inline]
pub fn prefetch_keys<'a>(store: &Store, calls: impl Iterator<Item = (&'a Command, Args<'a>)>) {
    let (mut keys, mut count) = ([&[][..]; limits::WARMED_KEYS], 0);
    for (command, args) in calls {
        for key in command.keys.of(args).take(limits::WARMED_KEYS - count) {
            keys[count] = key;
            count += 1;
        }
    }
    store.warm(&keys[..count]);
}
