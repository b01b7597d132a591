//! Fuzzes what a client sends to the proxy: see `../checks/proxy_client.rs`.
#![no_main]

#[path = "../checks/proxy_client.rs"]
mod checks;
#[path = "../checks/proxy_driver.rs"]
mod proxy_driver;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    checks::check(data);
});
