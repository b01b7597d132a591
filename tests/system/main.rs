//! Tests of real server processes.
//!
//! A test that is slow or needs more than Rust is `#[ignore]`d with its reason; `.ci/run` runs it.

mod chaos;
mod clients;
mod cluster;
mod common;
