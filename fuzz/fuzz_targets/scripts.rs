//! Fuzzes Lua scripts on a node: see `../checks/scripts.rs`.
#![no_main]

#[path = "../asan_options.rs"]
mod asan_options;
#[path = "../checks/scripts.rs"]
mod checks;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    checks::check(data);
});
