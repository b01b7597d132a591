//! Tests the linearizability checker against known good and bad histories and against a brute-force
//! checker.
//!
//! Covers the invariant *linearizable*. Histories are written with one operation per line, giving
//! its interval and reply. No server is started.

mod anomalies;
mod brute_force;
mod large;
mod pipelines;
mod random;
mod scenario;
