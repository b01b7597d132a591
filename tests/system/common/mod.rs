//! Harness for tests of real processes: nodes, clients, load and system call traces.
//!
//! Helpers poll for a condition with a deadline instead of sleeping for a fixed time.

pub mod client;
pub mod cluster;
pub mod history;
pub mod load;
pub mod node;
pub mod ports;
pub mod strace;

use std::time::{Duration, Instant};

pub use client::{Client, Reply};
pub use cluster::{Cluster, Options};

/// Polls `attempt` until it returns `Some`. Panics with `what` once `within` has passed.
pub fn eventually<T>(what: &str, within: Duration, mut attempt: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + within;
    loop {
        if let Some(answer) = attempt() {
            return answer;
        }
        assert!(Instant::now() < deadline, "not within {within:?}: {what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}
