//! Fuzzes the files of a continuous backup: see `../checks/backup_archive.rs`.
#![no_main]

#[path = "../checks/backup_archive.rs"]
mod checks;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    checks::check(data);
});
