//! Fuzzes the reader of RDB files: see `../checks/rdb_file.rs`.
#![no_main]

#[path = "../checks/rdb_file.rs"]
mod checks;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    checks::check(data);
});
