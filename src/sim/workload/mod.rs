//! Simulated clients and operators.

pub(super) mod applications;
pub(super) mod clients;
pub(super) mod coordinators;
pub(super) mod etcd;
pub(super) mod library;
pub(super) mod misc_clients;
pub(super) mod operators;
pub(crate) mod queues;
pub(super) mod sessions;
mod streams;
pub(super) mod traffic;
pub(super) mod transactions;
pub(super) mod watchers;
