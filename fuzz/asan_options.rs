//! The ASan options of a target that runs Lua.

/// To detect use after return, ASan moves local variables to a separate area for each stack. That
/// area leaks when a fiber ends, and Lua's pattern matcher measures its depth by the address of a
/// local variable.
// SAFETY: this replaces a weak symbol of ASan's runtime that has the same signature.
#[unsafe(no_mangle)]
extern "C" fn __asan_default_options() -> *const std::ffi::c_char {
    c"detect_stack_use_after_return=0".as_ptr()
}
