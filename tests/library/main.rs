//! Tests of the library, from single components to simulated clusters.
//!
//! They share one executable so that generic code is compiled and linked once.

mod failover;
mod fuzz;
mod layering;
mod linearizability;
mod meetings;
mod node;
mod raft;
mod sim;
mod surface;
