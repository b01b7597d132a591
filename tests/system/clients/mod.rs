//! Client tests: the Rust client and the tools against scripted servers and real nodes, stock Redis
//! clients, and the programs in `examples/`.

mod client;
mod client_blocks;
mod client_sessions;
mod examples;
mod fail_over;
mod hiredis;
mod manual;
mod node;
mod redis_cli;
mod redis_py;
mod redis_rs;
#[cfg(feature = "tools")]
mod rkv_cli;
mod scripted;
#[cfg(feature = "tools")]
mod tools;
