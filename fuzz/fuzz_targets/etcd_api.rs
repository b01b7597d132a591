//! etcd's API from arbitrary bytes: see `../checks/etcd_api.rs`.
#![no_main]

#[path = "../checks/etcd_api.rs"]
mod checks;

libfuzzer_sys::fuzz_target!(|data: &[u8]| checks::check(data));
