//! One run of a script on a fiber, and what that exchanges with its host.
//!
//! The script never borrows the store. It suspends with an [`Event`], and the host may resume it in
//! a later turn.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use raftkv_proto::reply::Reply;

use super::random::Random;
use super::{Interpreter, fail};
use crate::fiber;
use crate::fiber::Fiber;
use crate::rng::Rng;
use crate::script::Halt;
use crate::script::cache::Digest;
use crate::script::host::{Request, Script};

/// Why a script has suspended.
#[derive(Debug)]
pub(crate) enum Event {
    /// It has run some instructions. The number of steps depends on the script alone.
    Step,
    /// Lua's runtime offers a pause. When it does depends on earlier scripts too.
    Pause,
    /// It waits for [`Run::answer`].
    Call(Request),
    Exceeded(Halt),
    /// `Err` means that it did not compile.
    Done(Result<Reply, String>),
}

/// The state that the host and the script both use, never at the same time.
#[derive(Default)]
pub(super) struct Shared {
    event: Cell<Option<Event>>,
    answer: Cell<Option<Reply>>,
    is_stopped: Cell<bool>,
    /// Nobody waits for the result, so the run must end without further work.
    pub(crate) is_abandoned: Cell<bool>,
    pub(crate) ticks: Cell<u32>,
    /// The number of keys, the number of all arguments, and their encoding, until Lua takes them.
    pub(crate) arguments: Cell<(usize, u32, Vec<u8>)>,
    /// The script's digest, for the text of an error.
    pub(crate) digest: Cell<Digest>,
    /// The script's result, once it has ended.
    pub(crate) reply: Cell<Option<Reply>>,
    pub(crate) is_client_resp3: bool,
    /// For `os.clock`.
    pub(crate) time: Cell<Duration>,
    /// The limit on what this script allocates.
    pub(crate) memory_bytes: Cell<usize>,
    /// The heap sizes at which allocations fail, and at which garbage is collected.
    pub(crate) heap_limit: Cell<usize>,
    pub(crate) collect_at: Cell<usize>,
    /// The limit on one command's arguments, and on the reply.
    pub(crate) budget_bytes: Cell<usize>,
    /// Whether `redis.setresp(3)` is in force.
    pub(crate) is_resp3: Cell<bool>,
    pub(crate) random: RefCell<Option<Random>>,
}

thread_local! {
    /// Of the run that was resumed last.
    static CURRENT: RefCell<Rc<Shared>> = RefCell::default();
    /// A node needs one interpreter. The simulator runs many nodes on a thread.
    #[expect(clippy::vec_box, reason = "each run moves its interpreter several times")]
    static IDLE: RefCell<Vec<Box<Interpreter>>> = const { RefCell::new(Vec::new()) };
    /// The last ticket's number, and the runs that wait for another turn.
    static PARKED: RefCell<(u64, BTreeMap<u64, Run>)> = RefCell::default();
    /// Stopped runs that would have taken too long to end at once. The next run ends them.
    static ABANDONED: RefCell<Vec<Run>> = const { RefCell::new(Vec::new()) };
}

/// How often an abandoned run is resumed at once. Each time takes some tens of microseconds.
const ABANDON_RESUMES: usize = 64;

impl Shared {
    #[inline]
    pub(crate) fn current() -> Rc<Shared> {
        CURRENT.with_borrow(Rc::clone)
    }

    #[inline(always)]
    pub(crate) fn report(&self, event: Event) {
        self.event.set(Some(event));
        fiber::suspend();
    }

    #[inline]
    pub(crate) fn check(&self) -> mlua::Result<()> {
        if self.is_stopped.get() { fail("the script was stopped") } else { Ok(()) }
    }

    #[inline(always)]
    pub(crate) fn call(&self, request: Request) -> mlua::Result<Reply> {
        self.check()?;
        self.report(Event::Call(request));
        let answer = self.answer.take();
        self.check().map(|()| answer.expect("the host answers or stops the script"))
    }
}

pub(crate) struct Run {
    fiber: Fiber<(Box<Interpreter>, Result<Reply, String>)>,
    shared: Rc<Shared>,
    thread: Rc<mlua::Thread>,
    /// Whether it last suspended in Lua's runtime, which does not check whether it is stopped.
    is_paused: bool,
    /// The abandoned runs that must end, and free their memory, before this one starts.
    earlier: Vec<Run>,
}

impl Run {
    pub(crate) fn new(script: &Script<'_>) -> Run {
        let mut interpreter = IDLE
            .with_borrow_mut(Vec::pop)
            .unwrap_or_else(|| Box::new(Interpreter::new().expect("the sandbox loads")));
        let shared = Rc::new(Shared {
            is_client_resp3: script.is_resp3,
            memory_bytes: script.memory_bytes.into(),
            budget_bytes: script.budget_bytes.into(),
            random: Some(Random::Unseeded(Rng::new(script.seed))).into(),
            ..Shared::default()
        });
        let (job, thread) = (interpreter.job(script), Rc::clone(&interpreter.thread));
        let fiber = Fiber::new(move || {
            let result = interpreter.execute(job);
            (interpreter, result)
        });
        Run { fiber, shared, thread, is_paused: false, earlier: ABANDONED.take() }
    }

    /// `time` is what the command's scripts have used so far.
    #[inline]
    pub(crate) fn resume(&mut self, time: Duration) -> Event {
        if let Some(earlier) = self.earlier.last_mut() {
            if matches!(earlier.resume(Duration::ZERO), Event::Done(_)) {
                self.earlier.pop();
            }
            return Event::Pause;
        }
        self.shared.time.set(time);
        if !CURRENT.with_borrow(|current| Rc::ptr_eq(current, &self.shared)) {
            CURRENT.set(Rc::clone(&self.shared));
        }
        if self.is_paused && self.shared.is_stopped.get() {
            fiber::interrupt(&self.thread, true);
        }
        match self.fiber.resume() {
            None => {
                let event = self.shared.event.take();
                self.is_paused = event.is_none();
                event.unwrap_or(Event::Pause)
            }
            Some((interpreter, result)) => {
                if self.shared.is_stopped.get() {
                    fiber::interrupt(&self.thread, false);
                }
                IDLE.with_borrow_mut(|idle| idle.push(interpreter));
                Event::Done(result)
            }
        }
    }

    #[inline]
    pub(crate) fn answer(&self, answer: Reply) {
        self.shared.answer.set(Some(answer));
    }

    /// Makes the script fail at its next check. It must still be resumed until it is done.
    pub(crate) fn stop(&self) {
        self.shared.is_stopped.set(true);
    }

    pub(crate) fn park(self) -> Ticket {
        PARKED.with_borrow_mut(|(last, runs)| {
            *last += 1;
            runs.insert(*last, self);
            Ticket(*last)
        })
    }
}

/// Stands for a parked [`Run`], which cannot leave its thread, in state that must stay `Send`.
/// Dropping it abandons the script.
#[derive(Debug)]
pub(crate) struct Ticket(u64);

impl Ticket {
    /// `None` on another thread.
    pub(crate) fn take(&self) -> Option<Run> {
        PARKED.try_with(|parked| parked.borrow_mut().1.remove(&self.0)).ok()?
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let Some(mut run) = self.take() else { return };
        run.stop();
        run.shared.is_abandoned.set(true);
        let mut unfinished = std::mem::take(&mut run.earlier);
        for _ in 0..ABANDON_RESUMES {
            if !run.fiber.is_done() {
                run.resume(Duration::ZERO);
            }
        }
        if !run.fiber.is_done() {
            // It is in the middle of a pass over a long string or a large heap. From now on it can
            // pause, so it may also collect its garbage.
            run.shared.is_abandoned.set(false);
            unfinished.push(run);
        }
        _ = ABANDONED.try_with(|runs| runs.borrow_mut().append(&mut unfinished));
    }
}
