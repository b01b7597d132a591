//! The running script's limits. Once one is exceeded, every later check fails too.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use crate::kv::script::Limits;

/// A longer gap between two checks is taken for the process having been descheduled.
const LONGEST_GAP: Duration = Duration::from_millis(20);
/// The estimated time between two checks.
const TICK: Duration = Duration::from_micros(1);

#[derive(Default)]
struct Budget {
    limits: Cell<Limits>,
    checked: Cell<Duration>,
    spent: Cell<Duration>,
    exceeded: RefCell<Option<String>>,
}

thread_local!(static BUDGET: Budget = Budget::default());

pub fn start(limits: Limits) {
    BUDGET.with(|budget| {
        budget.limits.set(limits);
        budget.checked.set(limits.clock.map_or(Duration::ZERO, |clock| clock()));
        budget.spent.take();
        budget.exceeded.take();
    });
}

/// The time spent, and the error if a limit was exceeded.
pub fn finish() -> (Duration, Option<String>) {
    BUDGET.with(|budget| (budget.spent.get(), budget.exceeded.take()))
}

pub fn exceed(limit: &str) -> mlua::Error {
    BUDGET.with(|budget| {
        let mut exceeded = budget.exceeded.borrow_mut();
        mlua::Error::runtime(
            exceeded.get_or_insert_with(|| {
                format!("ERR the script exceeded {limit} and had no effect")
            }),
        )
    })
}

pub fn out_of_memory() -> mlua::Error {
    exceed(&format!(
        "scripts.max_memory ({} bytes)",
        BUDGET.with(|budget| budget.limits.get().memory_bytes)
    ))
}

pub fn tick() -> mlua::Result<()> {
    BUDGET.with(|budget| {
        let Limits { time, clock, .. } = budget.limits.get();
        let gap = clock.map(|clock| clock()).map_or(TICK, |now| now - budget.checked.replace(now));
        budget.spent.update(|spent| spent + gap.min(LONGEST_GAP));
        if budget.spent.get() > time || budget.exceeded.borrow().is_some() {
            return Err(exceed(&format!("scripts.time_limit_ms ({})", time.as_millis())));
        }
        Ok(())
    })
}

/// Also checks a buffer that is built outside Lua's heap.
pub fn tick_with(bytes: usize) -> mlua::Result<()> {
    if bytes > BUDGET.with(|budget| budget.limits.get().memory_bytes) {
        Err(out_of_memory())
    } else {
        tick()
    }
}
