//! The script's side of its limits. It reports its progress to the host, which decides whether it
//! pauses or stops. Once it is stopped, every later check fails too.

use mlua::Lua;

use super::run::{Event, Shared};
use crate::kv::script::Halt;

/// Calls of [`tick`] that take about as long as the instructions between two hooks.
const TICKS_PER_STEP: u32 = 16;

/// Reports that the script has advanced.
pub fn step() -> mlua::Result<()> {
    let shared = Shared::current();
    shared.report(Event::Step);
    shared.check()
}

/// For each element of a loop in Rust.
pub fn tick() -> mlua::Result<()> {
    let shared = Shared::current();
    shared.ticks.update(|ticks| ticks.wrapping_add(1));
    if shared.ticks.get().is_multiple_of(TICKS_PER_STEP) { step() } else { shared.check() }
}

/// Also checks a buffer that is built outside Lua's heap.
pub fn tick_with(bytes: usize) -> mlua::Result<()> {
    if bytes > Shared::current().memory_bytes.get() { Err(exceed(Halt::Memory)) } else { tick() }
}

pub fn exceed(limit: Halt) -> mlua::Error {
    let shared = Shared::current();
    shared.report(Event::Exceeded(limit));
    shared.check().expect_err("the host stops a script at a limit")
}

/// Lua 5.1 does not collect when an allocation fails, so this collects before the limit is near.
pub fn collect_if_needed(lua: &Lua) -> mlua::Result<()> {
    let shared = Shared::current();
    if lua.used_memory() > shared.collect_at.get() {
        let live = collect(lua);
        let free = shared.heap_limit.get().checked_sub(live).ok_or_else(|| exceed(Halt::Memory))?;
        shared.collect_at.set(live + free / 4);
    }
    Ok(())
}

/// Runs a conversion that checks the heap itself, through [`collect_if_needed`]. While allocations
/// can fail, mlua wraps each operation in a protected call, which costs more than the operation.
pub fn without_allocation_limit<T>(
    lua: &Lua,
    convert: impl FnOnce() -> mlua::Result<T>,
) -> mlua::Result<T> {
    let limit = lua.set_memory_limit(0)?;
    let result = convert();
    lua.set_memory_limit(limit)?;
    result.and_then(|value| collect_if_needed(lua).map(|()| value))
}

/// Returns the size of the heap afterwards.
pub fn collect(lua: &Lua) -> usize {
    // A failure to shrink a buffer leaves the heap valid.
    let _ = lua.gc_collect();
    lua.used_memory()
}
