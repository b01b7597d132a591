//! Fuzzes `RESTORE` and its decoder: see `../checks/restore_payload.rs`.
#![no_main]

#[path = "../checks/restore_payload.rs"]
mod checks;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    checks::check(data);
});
