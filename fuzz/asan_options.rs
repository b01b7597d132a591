//! The ASan options of a target that runs Lua.

/// To detect use after return, ASan moves local variables to a separate area for each stack. That
/// area leaks when a fiber ends, and Lua's pattern matcher measures its depth by the address of a
/// local variable.
// SAFETY: this replaces a weak symbol of ASan's runtime that has the same signature.
#[unsafe(no_mangle)]
extern "C" fn __asan_default_options() -> *const std::ffi::c_char {
    c"detect_stack_use_after_return=0:print_suppressions=0".as_ptr()
}

/// mlua counts references with a raw `Rc<()>`. That points past the end of its allocation, so the
/// leak check takes the allocation for unreachable. Matching the file name needs llvm-symbolizer.
// SAFETY: as above.
#[unsafe(no_mangle)]
extern "C" fn __lsan_default_suppressions() -> *const std::ffi::c_char {
    c"leak:mlua-*/src/types/value_ref.rs".as_ptr()
}
