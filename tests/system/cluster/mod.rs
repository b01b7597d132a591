//! Tests of real nodes on loopback under kills, full and failing disks, bad input and membership
//! changes.
//!
//! `chaos` covers faults that need network namespaces.

#[cfg(feature = "tools")]
mod backup;
mod bad_input;
mod corruption;
mod divergence;
mod full_disk;
mod harness;
mod idle;
mod kill_all;
mod kill_leader;
mod max_memory;
mod membership;
mod monitor;
mod paused_leader;
mod pipeline;
mod pubsub;
mod released_formats;
mod sessions;
mod shutdown;
mod slow_disk;
mod smoke;
mod snapshot;
mod sync_failure;
mod synced_writes;
mod typed_client;
mod watch;
mod wiped_node;
