//! Fuzzes what nodes send to the proxy: see `../checks/proxy_node.rs`.
#![no_main]

#[path = "../checks/proxy_node.rs"]
mod checks;
#[path = "../checks/proxy_driver.rs"]
mod proxy_driver;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    checks::check(data);
});
