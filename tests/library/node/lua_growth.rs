//! A script's large buffers and tables grow without one long copy.
//!
//! An allocator cannot pause. How long it takes to move a block depends on the machine's page
//! faults, so this measures sizes instead of times.
#![cfg(feature = "lua")]

use std::cell::Cell;

use super::allocations::LARGEST_MOVE;
use super::lua_limits::{eval_on, leader};

const MIB: usize = 1024 * 1024;

thread_local! {
    static LARGEST_BY_NODE: Cell<usize> = const { Cell::new(0) };
}

#[test]
fn no_allocation_of_a_script_is_moved_in_one_long_step() {
    let setup = "local s = ('a'):rep(2^16) \
        local function many(count, value) \
            local t = {} for i = 1, count do t[i] = value end return t end ";
    let cases = [
        "for _ = 1, 9 do s = s .. s end",
        "many(1.1e6, 1)",
        "table.concat(many(320, s))",
        "cjson.encode(many(320, s))",
        "cjson.encode(many(700, many(1000, 1234567890123)))",
        "cjson.decode('\"' .. (s .. '\\\\n'):rep(320) .. '\"')",
        "cmsgpack.pack(many(320, s))",
        "cmsgpack.pack(many(1000, many(1000, 0.1)))",
        "struct.pack(('s'):rep(320), unpack(many(320, s)))",
        "redis.call('EXISTS', unpack(many(320, s)))",
        "for _ = 1, 320 do redis.call('SET', 'payload', s) end",
        "do return many(320, s) end",
        "do return many(700, many(1000, 1234567890123)) end",
        "do return {ok = s:rep(320)} end",
    ];
    let mut failures = Vec::new();
    for case in cases {
        let mut world = leader();
        world.observer = |handle| {
            LARGEST_MOVE.set(0);
            handle();
            LARGEST_BY_NODE.set(LARGEST_BY_NODE.get().max(LARGEST_MOVE.get()));
        };
        let reply = eval_on(world, &format!("{setup}{case} return 1"));
        assert!(!reply.starts_with('-'), "{case}: {reply}");
        let largest = LARGEST_BY_NODE.take();
        if largest > 6 * MIB {
            failures.push(format!("{} KiB: {case}", largest / 1024));
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}
