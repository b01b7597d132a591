//! Fuzzes a node with realistic commands: see `../checks/commands.rs`.
#![no_main]

#[path = "../asan_options.rs"]
mod asan_options;
#[path = "../checks/commands.rs"]
mod checks;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    checks::check(data, &mut |_, _| {});
});
