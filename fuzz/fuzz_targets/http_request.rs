//! HTTP requests from arbitrary bytes: see `../checks/http_request.rs`.
#![no_main]

#[path = "../checks/http_request.rs"]
mod checks;

libfuzzer_sys::fuzz_target!(|data: &[u8]| checks::check(data));
