//! Lua functions that work directly on Lua's stack.
//!
//! mlua gives every string and table a counted reference on a second stack, which costs several
//! times as much as the value itself. The functions that scripts call most are therefore written
//! against [`Stack`] instead.
//!
//! A Lua error is a `longjmp`, which must not cross a Rust frame that owns anything. No method here
//! raises one: the allocation limit is lifted while a function runs, the stack grows without Lua's
//! limit of 8,000 values, and a patch makes the collector catch the errors of finalizers. The
//! function must check the heap's size itself. Its own error is raised after it has returned.

use std::ffi::c_int;
use std::marker::PhantomData;

use mlua::{Function, Lua, ffi};

unsafe extern "C" {
    /// The files in `patches/` add these to Lua.
    fn raftkv_reserve(state: *mut ffi::lua_State, values: c_int);
    fn raftkv_read(state: *mut ffi::lua_State, index: c_int, value: *mut Contents) -> c_int;
}

/// `raftkv_Value` in lua.h.
#[repr(C)]
struct Contents {
    text: *const u8,
    size: usize,
    number: f64,
}

/// # Safety
/// The index is valid, and its value stays on the stack for `'a`. Lua never moves a string.
#[inline(always)]
unsafe fn read<'a>(state: *mut ffi::lua_State, index: c_int) -> StackValue<'a> {
    let mut value = Contents { text: std::ptr::null(), size: 0, number: 0.0 };
    // SAFETY: the caller guarantees it.
    unsafe {
        match raftkv_read(state, index, &raw mut value) {
            ffi::LUA_TSTRING => {
                StackValue::String(std::slice::from_raw_parts(value.text, value.size))
            }
            ffi::LUA_TNUMBER => StackValue::Number(value.number),
            ffi::LUA_TNIL => StackValue::Nil,
            ffi::LUA_TBOOLEAN => StackValue::Boolean(value.size != 0),
            ffi::LUA_TTABLE => StackValue::Table { may_have_fields: value.size != 0 },
            _ => StackValue::Other,
        }
    }
}

/// The body of a Lua function. It returns every value that it leaves on the stack.
pub(crate) trait Native {
    fn run(lua: &Lua, arguments: Arguments<'_>, stack: &mut Stack) -> Result<(), Raise>;
}

/// The function fails, and the value on top of the stack is its error.
pub(crate) struct Raise;

/// The arguments of a call, which cannot change while it runs.
#[derive(Clone, Copy)]
pub(crate) struct Arguments<'a> {
    state: *mut ffi::lua_State,
    count: c_int,
    call: PhantomData<&'a ()>,
}

pub(crate) enum StackValue<'a> {
    Nil,
    Boolean(bool),
    Number(f64),
    String(&'a [u8]),
    Table { may_have_fields: bool },
    Other,
}

impl<'a> Arguments<'a> {
    pub(crate) fn iter(self) -> impl ExactSizeIterator<Item = StackValue<'a>> {
        (0..self.count as usize).map(move |position| self.get(position))
    }

    /// The argument at this position, counted from 0. A missing one is nil.
    #[inline(always)]
    pub(crate) fn get(self, position: usize) -> StackValue<'a> {
        if position >= self.count as usize {
            return StackValue::Nil;
        }
        // SAFETY: the index is valid, and a `Stack` never removes an argument.
        unsafe { read(self.state, position as c_int + 1) }
    }
}

/// The values that a function has pushed above its arguments.
pub(crate) struct Stack {
    state: *mut ffi::lua_State,
    /// The index of the last argument.
    floor: c_int,
    count: c_int,
    capacity: c_int,
}

// SAFETY, for all methods: `next` makes space for each value, `assert_table` checks the operands,
// and no allocation fails while the limit is lifted.
impl Stack {
    pub(crate) fn count(&self) -> usize {
        self.count as usize
    }

    /// Counts one more value, which the caller must push.
    #[inline]
    fn next(&mut self) -> *mut ffi::lua_State {
        if self.count == self.capacity {
            // SAFETY: see above.
            unsafe { raftkv_reserve(self.state, ffi::LUA_MINSTACK) };
            self.capacity += ffi::LUA_MINSTACK;
        }
        self.count += 1;
        self.state
    }

    pub(crate) fn push_nil(&mut self) {
        // SAFETY: see above.
        unsafe { ffi::lua_pushnil(self.next()) }
    }

    pub(crate) fn push_boolean(&mut self, value: bool) {
        // SAFETY: see above.
        unsafe { ffi::lua_pushboolean(self.next(), value.into()) }
    }

    pub(crate) fn push_number(&mut self, number: f64) {
        // SAFETY: see above.
        unsafe { ffi::lua_pushnumber(self.next(), number) }
    }

    #[inline]
    pub(crate) fn push_string(&mut self, bytes: &[u8]) {
        // SAFETY: see above.
        unsafe { ffi::lua_pushlstring_(self.next(), bytes.as_ptr().cast(), bytes.len()) }
    }

    /// Pushes an empty table with space for this many list items, and other entries.
    pub(crate) fn push_table(&mut self, items: usize, entries: u8) {
        let items = c_int::try_from(items).unwrap_or(0);
        // SAFETY: see above.
        unsafe { ffi::lua_createtable(self.next(), items, entries.into()) }
    }

    /// Checks that a table lies below the top `operands` values.
    #[inline]
    fn assert_table(&self, operands: c_int) {
        // SAFETY: the first condition makes the index valid.
        let is_table = self.count > operands
            && unsafe { ffi::lua_type(self.state, -1 - operands) } == ffi::LUA_TTABLE;
        assert!(is_table, "a table was pushed first");
    }

    /// Pops a value, and stores it at this index of the table below it.
    #[inline]
    pub(crate) fn set_item(&mut self, index: usize) {
        self.assert_table(1);
        // SAFETY: see above.
        unsafe { ffi::lua_rawseti_(self.state, -2, index as c_int) };
        self.count -= 1;
    }

    /// Pops a value and its key, and stores them in the table below them. The error names a key
    /// that Lua does not allow.
    pub(crate) fn set_entry(&mut self) -> Result<(), &'static str> {
        self.assert_table(2);
        // SAFETY: see above.
        unsafe {
            match ffi::lua_type(self.state, -2) {
                ffi::LUA_TNIL => return Err("table index is nil"),
                ffi::LUA_TNUMBER if ffi::lua_tonumber(self.state, -2).is_nan() => {
                    return Err("table index is NaN");
                }
                _ => ffi::lua_rawset(self.state, -3),
            }
        }
        self.count -= 2;
        Ok(())
    }

    /// The value that was pushed last.
    #[inline(always)]
    pub(crate) fn top(&self) -> StackValue<'_> {
        assert!(self.count > 0, "a value was pushed first");
        // SAFETY: the value cannot be popped while the stack is borrowed.
        unsafe { read(self.state, -1) }
    }

    #[inline]
    pub(crate) fn pop(&mut self) {
        assert!(self.count > 0, "a value was pushed first");
        // SAFETY: see above.
        unsafe { ffi::lua_pop(self.state, 1) };
        self.count -= 1;
    }

    /// Pushes the value that has `depth` others above it. That may be an argument.
    pub(crate) fn push_copy(&mut self, depth: u8) {
        assert!(c_int::from(depth) < self.floor + self.count, "the value exists");
        // SAFETY: see above.
        unsafe { ffi::lua_pushvalue(self.next(), -1 - c_int::from(depth)) }
    }

    /// Pushes the item at this index of the table on top.
    #[inline]
    pub(crate) fn push_item(&mut self, index: usize) {
        self.assert_table(0);
        // SAFETY: see above.
        unsafe { ffi::lua_rawgeti_(self.next(), -1, index as c_int) }
    }

    /// Pushes the value that the table on top has under this name.
    pub(crate) fn push_field(&mut self, name: &str) {
        self.assert_table(0);
        self.push_string(name.as_bytes());
        // SAFETY: see above.
        unsafe { ffi::lua_rawget_(self.state, -2) }
    }

    /// Calls `visit` for each entry of the table on top, with its key and then its value pushed.
    /// `visit` must leave the stack and the table as they are.
    pub(crate) fn for_each_entry<E>(
        &mut self,
        mut visit: impl FnMut(&mut Stack) -> Result<(), E>,
    ) -> Result<(), E> {
        self.assert_table(0);
        self.push_nil();
        // SAFETY: see above. The key is nil or one that `lua_next` has returned, so it is in the table.
        while unsafe { ffi::lua_next(self.next(), -2) } != 0 {
            let count = self.count;
            visit(self)?;
            assert_eq!(self.count, count, "the visitor has popped what it has pushed");
            self.pop();
        }
        self.count -= 2;
        Ok(())
    }

    /// Moves the top value below all others, so that it is the function's first result.
    pub(crate) fn make_first(&mut self) {
        assert!(self.count > 0, "a value was pushed first");
        // SAFETY: see above.
        unsafe { ffi::lua_insert(self.state, self.floor + 1) }
    }
}

/// Returns the number of results, or raises the error.
///
/// # Safety
/// Lua has called the caller as a function or a hook, and the caller owns nothing.
#[inline(always)]
unsafe fn enter<N: Native>(state: *mut ffi::lua_State) -> c_int {
    // SAFETY: mlua has created the state. Lua gives a function or a hook `LUA_MINSTACK` free slots.
    // Nothing that this frame holds has a destructor when the error is raised.
    unsafe {
        let (lua, floor) = (Lua::get_or_init_from_ptr(state), ffi::lua_gettop(state));
        let mut stack = Stack { state, floor, count: 0, capacity: ffi::LUA_MINSTACK };
        let limit = lua.set_memory_limit(0).expect("the allocator is mlua's");
        let result = N::run(lua, Arguments { state, count: floor, call: PhantomData }, &mut stack);
        lua.set_memory_limit(limit).expect("the allocator is mlua's");
        if result.is_err() {
            assert!(stack.count > 0, "the error was pushed");
            ffi::lua_error(state);
        }
        stack.count
    }
}

pub(crate) fn function<N: Native>(lua: &Lua) -> mlua::Result<Function> {
    unsafe extern "C-unwind" fn call<N: Native>(state: *mut ffi::lua_State) -> c_int {
        // SAFETY: only Lua calls this.
        unsafe { enter::<N>(state) }
    }
    // SAFETY: `call` follows Lua's protocol for C functions.
    unsafe { lua.create_c_function(call::<N>) }
}

/// Runs `N` after every so many instructions of `thread`, and restarts their count.
pub(crate) fn set_hook<N: Native>(thread: &mlua::Thread, instructions: u16) {
    unsafe extern "C-unwind" fn hook<N: Native>(
        state: *mut ffi::lua_State,
        _: *mut ffi::lua_Debug,
    ) {
        // SAFETY: only Lua calls this, and it restores the stack afterwards.
        unsafe { enter::<N>(state) };
    }
    // SAFETY: `thread` keeps the state alive, and Lua allows this at any time.
    unsafe {
        ffi::lua_sethook(thread.state(), Some(hook::<N>), ffi::LUA_MASKCOUNT, instructions.into())
    };
}
