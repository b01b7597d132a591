//! `Node` properties for arbitrary input: it never panics, acknowledges nothing that is not
//! durable, replies to each command once, and never busy-loops.
//!
//! The first byte selects a mode. In *hostile* mode, one real node receives forged messages from
//! its peers. In *honest* mode all nodes are real, and the input schedules deliveries, losses,
//! duplicates, disk writes and restarts. The global invariants are then checked too, and once
//! faults stop, all nodes must converge and serve.
//!
//! Raft does not tolerate a member that lies about the log, so these are never forged:
//!
//! - A batch with the node's own ID and boot that it did not create, or with different commands.
//!   Its gateway replies to clients based on the batches that it created.
//! - Two different entries with the same index and term. AppendEntries relies on the Log Matching
//!   Property.
//! - A membership that admits a member at an index other than its own entry's. That index
//!   distinguishes a gateway from its predecessor.
//! - Messages on a connection whose handshake the node refused.

#[path = "node_input/commands.rs"]
mod commands;
#[path = "node_input/disk.rs"]
mod disk;
#[path = "node_input/forge.rs"]
mod forge;
#[path = "node_input/reader.rs"]
mod reader;
#[path = "node_input/server.rs"]
mod server;
#[path = "node_input/world.rs"]
mod world;

use world::World;
#[allow(unused_imports, reason = "the replay builds its seeds from them, the target does not")]
pub use world::{FLOOD, SNAPSHOTS, Step};

/// The limit on steps per input. More would only slow the fuzzer down.
const STEPS: usize = 400;

/// What an input achieved, so that the replay can check that seeds do something.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Summary {
    /// A digest of the nodes' output. Equal inputs give equal digests.
    pub trace: u32,
    /// The number of terms in which a real node was leader.
    pub leaders: usize,
    /// The highest applied index of any node.
    pub applied: u64,
    /// Commands that were answered.
    pub replies: u64,
    /// Forged messages that a node detected and refused.
    pub refused: u64,
    /// Nodes that have a snapshot.
    pub snapshots: usize,
    /// Snapshots that were sent, verified and made durable.
    pub installs: u64,
}

/// Runs the scenario that `data` encodes.
pub fn check(data: &[u8]) -> Summary {
    let mut reader = reader::Reader::new(data);
    let mut world = World::new(&mut reader);
    for _ in 0..STEPS {
        if reader.is_empty() {
            break;
        }
        world.step(&mut reader);
    }
    world.finish();
    world.summary()
}
