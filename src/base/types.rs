//! Shared types: one newtype for each kind of number that crosses a module boundary.
//!
//! Names and section numbers follow the Raft dissertation (Ongaro, "Consensus: Bridging Theory and
//! Practice", 2014). Nothing here reads a clock: an [`Instant`] is a number that a driver passes
//! in.

mod ancestry;
mod lineage;

use std::fmt;
use std::time::Duration;

pub use ancestry::{Ancestry, Kinship};

macro_rules! number {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        pub struct $name(pub u64);

        impl $name {
            /// The smallest value. In an optional wire field it means "none".
            pub const ZERO: $name = $name(0);

            /// The next value. It saturates, so that a forged number cannot wrap around.
            #[must_use]
            pub const fn next(self) -> $name {
                $name(self.0.saturating_add(1))
            }

            /// The value before this one, or zero.
            #[must_use]
            pub const fn prev(self) -> $name {
                $name(self.0.saturating_sub(1))
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}({})", stringify!($name), self.0)
            }
        }
    };
}

number! {
    /// A cluster's identity on the wire: a digest of its name and its lineage.
    ClusterId
}
number! {
    /// The random identity that tells clusters of one name apart. A restore or quorum recovery
    /// draws a new one. A bootstrapped cluster has 0 until command set 2 is in force.
    Lineage
}
number! {
    /// A node's ID, chosen by the operator. IDs start at 1; 0 means none.
    ServerId
}
number! {
    /// A random number drawn when a data directory is created: a wiped disk gets a new one.
    Incarnation
}
number! {
    /// A data directory's start count, persisted before use. It is also the gateway's epoch.
    Boot
}
number! {
    /// A random number per process, which distinguishes two processes with the same boot count.
    Nonce
}
number! {
    /// Raft's `currentTerm` (§3.3).
    Term
}
number! {
    /// An index into the replicated log; the first entry is 1, 0 is the place before it (§3.5).
    LogIndex
}
number! {
    /// The sequence number of a `Persist` effect. It is never
    /// reused, so that a late completion cannot mark replaced entries as durable.
    WalSeq
}
number! {
    /// The number of one mutation of the store; also a key's fencing token and ETag.
    Revision
}

impl Revision {
    /// The revision as sent to clients. It stays below 2^63, which would take 292 years at one per
    /// nanosecond.
    pub fn signed(self) -> i64 {
        i64::try_from(self.0).unwrap_or(i64::MAX)
    }
}

number! {
    /// The number of one gateway's batch, 1 and up from each boot.
    BatchSeq
}
number! {
    /// The number of one round of AppendEntries that confirms reads (ReadIndex, §6.4).
    ReadRound
}
number! {
    /// A client session; 0 is none. Opened through the log when clients ask for one.
    SessionId
}
number! {
    /// A lease ID, chosen by the client or else the revision of the grant; 0 is none.
    LeaseId
}
number! {
    /// The number of one request of a client, 1 and up on its session or connection.
    RequestSeq
}
number! {
    /// Milliseconds since the Unix epoch by some node's own wall clock.
    WallClock
}
number! {
    /// Milliseconds since the Unix epoch by the cluster's clock, which the leader sets and the log
    /// carries. Expiry is decided by nothing else.
    ClusterTime
}
number! {
    /// Monotonic nanoseconds since some point before the process began. Only differences mean
    /// anything.
    Instant
}

impl ClusterId {
    /// The 64-bit FNV-1a digest of a cluster's name. It detects misconfiguration, and is no defence
    /// against an attacker.
    #[must_use]
    pub const fn from_name(name: &str) -> ClusterId {
        ClusterId(fnv(0xcbf2_9ce4_8422_2325, name.as_bytes()))
    }

    /// Combines this digest of a cluster's name with its lineage. A cluster that was never restored
    /// is identified by its name alone.
    #[must_use]
    pub const fn of_lineage(self, lineage: Lineage) -> ClusterId {
        match lineage.0 {
            0 => self,
            _ if lineage.is_bootstrapped() => self,
            number => ClusterId(fnv(self.0, &number.to_le_bytes())),
        }
    }
}

/// Continues the 64-bit FNV-1a `digest` over `bytes`.
pub(crate) const fn fnv(mut digest: u64, bytes: &[u8]) -> u64 {
    let mut at = 0;
    while at < bytes.len() {
        digest = (digest ^ bytes[at] as u64).wrapping_mul(0x0000_0100_0000_01b3);
        at += 1;
    }
    digest
}

impl Instant {
    /// This instant plus `duration`, or [`NEVER`](Instant::NEVER) on overflow. A key may live for
    /// longer than 2^64 nanoseconds.
    #[must_use]
    pub const fn after(self, duration: Duration) -> Instant {
        let nanos = duration.as_nanos();
        if nanos > u64::MAX as u128 {
            return Instant::NEVER;
        }
        Instant(self.0.saturating_add(nanos as u64))
    }

    /// The time from `earlier` to this instant, zero if `earlier` is later.
    #[must_use]
    pub const fn since(self, earlier: Instant) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }

    /// An instant that never comes.
    pub const NEVER: Instant = Instant(u64::MAX);
}

impl LogIndex {
    /// This index plus `count`.
    #[must_use]
    pub const fn plus(self, count: u64) -> LogIndex {
        LogIndex(self.0.saturating_add(count))
    }
}

impl ClusterTime {
    /// This time plus `duration_ms` milliseconds.
    #[must_use]
    pub const fn plus_ms(self, duration_ms: u64) -> ClusterTime {
        ClusterTime(self.0.saturating_add(duration_ms))
    }
}

/// The disk space left for the log, ordered from most to least.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
#[repr(u8)]
pub enum DiskSpace {
    /// There is enough space.
    #[default]
    Ample = 0,
    /// Only the reserve is left: commands that grow the store are refused, and deletions continue.
    Scarce = 1,
    /// There is space only for terms and votes: no entries are appended.
    Exhausted = 2,
}

/// The log's disk space, with the limit on the next entries' size.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogSpace {
    /// How much the log can grow.
    pub state: DiskSpace,
    /// The bytes that new entries may use while leaving space for terms and votes. `u64::MAX`
    /// unless the disk is full.
    pub entry_bytes: u64,
}

impl LogSpace {
    /// Whether the disk was full when it was last checked.
    pub fn is_starved(self) -> bool {
        self.entry_bytes < u64::MAX
    }
}

impl From<DiskSpace> for LogSpace {
    fn from(state: DiskSpace) -> LogSpace {
        LogSpace { state, entry_bytes: u64::MAX }
    }
}

impl PartialEq<DiskSpace> for LogSpace {
    fn eq(&self, state: &DiskSpace) -> bool {
        self.state == *state
    }
}

/// A client connection: the driver's slot for it, and a generation that distinguishes successive
/// connections in that slot.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ClientId {
    /// The driver's slot; small and dense, so that it can index a vector.
    pub slot: u32,
    /// Grows each time the slot is given to a new connection.
    pub generation: u32,
}

/// A process's identity, as sent in its handshake.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Identity {
    /// The digest of the cluster's name.
    pub cluster: ClusterId,
    /// The node's ID.
    pub server: ServerId,
    /// The ID of its data directory.
    pub incarnation: Incarnation,
    /// That directory's start count, including this start.
    pub boot: Boot,
    /// A random number of this process.
    pub nonce: Nonce,
}

/// A mismatch between a node's state digest and that of a majority of the voters.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Divergence {
    /// The last entry that was applied.
    pub index: LogIndex,
    /// The node's digest at that entry.
    pub own: u64,
    /// The majority's digest.
    pub majority: u64,
}

/// A snapshot's name: the last entry of the log that it includes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct SnapshotId {
    /// That entry's index.
    pub index: LogIndex,
    /// That entry's term.
    pub term: Term,
}

/// The last entry of a log. A greater value is more up to date (§3.6.1).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct LogEnd {
    /// That entry's term.
    pub term: Term,
    /// That entry's index.
    pub index: LogIndex,
}

impl LogEnd {
    /// A bound for every log that ends in `term` or earlier. Term 0 has no entries.
    pub const fn of_term(term: Term) -> LogEnd {
        LogEnd { term, index: LogIndex(if term.0 == 0 { 0 } else { u64::MAX }) }
    }

    /// Whether this is an entry, and not such a bound.
    pub const fn is_exact(self) -> bool {
        self.index.0 != u64::MAX
    }
}

impl From<SnapshotId> for LogEnd {
    fn from(SnapshotId { index, term }: SnapshotId) -> LogEnd {
        LogEnd { term, index }
    }
}

impl fmt::Display for LogEnd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.is_exact() {
            true => write!(f, "entry {} of term {}", self.index, self.term),
            false => write!(f, "the end of term {}", self.term),
        }
    }
}

/// The source of an unfinished snapshot file. One of each kind may be written at a time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SnapshotKind {
    /// Taken from this node's own state.
    Own,
    /// Received from a leader.
    Received,
}

/// The bit that distinguishes the IDs of pooled sessions. No revision is that high.
const POOLED: u64 = 1 << 62;

impl SessionId {
    /// The ID of the pooled session that was opened at `revision`.
    pub fn pooled(revision: Revision) -> SessionId {
        SessionId(revision.0 | POOLED)
    }

    /// Whether a proxy has opened this session, with `PROXY OPEN`.
    #[inline]
    pub fn is_pooled(self) -> bool {
        self.0 & POOLED != 0
    }
}

/// The purpose of reading a snapshot chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SnapshotReader {
    /// To load the state machine.
    Load,
    /// To send it to this peer.
    Peer(ServerId),
    /// To send it to a client as a backup.
    Client,
}

/// A version of the command set, which defines the commands that the log may hold and their
/// semantics. It is recorded in the log and only increases. `command_sets.rs` lists what each
/// version changes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct CommandSet(pub u32);

impl CommandSet {
    /// The version that every build supports and every log starts with.
    pub const FIRST: CommandSet = CommandSet(1);

    /// The first of the two versions that release 0.2.0 added.
    pub const SECOND: CommandSet = CommandSet(2);
    /// The version of release 0.2.0.
    pub const THIRD: CommandSet = CommandSet(3);
    /// The version of release 0.3.0.
    pub const FOURTH: CommandSet = CommandSet(4);
    /// The version of release 0.4.0.
    pub const FIFTH: CommandSet = CommandSet(5);
    /// The version of release 0.5.0.
    pub const SIXTH: CommandSet = CommandSet(6);
    /// The version of release 0.6.0.
    pub const SEVENTH: CommandSet = CommandSet(7);
    /// The version of release 0.7.0.
    pub const EIGHTH: CommandSet = CommandSet(8);
    /// The version of release 0.8.0.
    pub const NINTH: CommandSet = CommandSet(9);
    /// The version of release 0.9.0.
    pub const TENTH: CommandSet = CommandSet(10);

    /// The version of the previous release, which is the oldest under which this build serves.
    pub const PREVIOUS: CommandSet = CommandSet::NINTH;
    /// The newest version that this build supports.
    pub const NEWEST: CommandSet = CommandSet::TENTH;
}

impl Default for CommandSet {
    fn default() -> CommandSet {
        CommandSet::FIRST
    }
}

impl fmt::Display for CommandSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

/// The part of a follower's log that a snapshot would replace if the disk had space for it, and
/// that a quorum of other nodes holds too.
#[derive(Clone, Copy, Debug)]
pub struct DispensableLog {
    /// The snapshot's last entry.
    pub through: LogIndex,
    /// The last entry that the state machine has applied.
    pub applied: LogIndex,
    /// At least the size of the snapshot.
    pub snapshot_bytes: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_id_tells_lineages_of_one_name_apart() {
        let named = ClusterId::from_name("main");
        assert_eq!(named.of_lineage(Lineage::ZERO), named);
        let one = named.of_lineage(Lineage(1));
        assert!(one != named && one != named.of_lineage(Lineage(2)));
        assert_ne!(one, ClusterId::from_name("other").of_lineage(Lineage(1)));
    }
}
