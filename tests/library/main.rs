//! Tests of the library, from single components to simulated clusters.
//!
//! They share one executable so that generic code is compiled and linked once.

mod failover;
mod fuzz;
mod layering;
mod linearizability;
mod node;
mod proxy;
mod public_api;
mod raft;
mod raft_paper;
mod sim;
mod storage;
mod store;
mod surface;
