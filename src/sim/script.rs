//! The description of one simulated run: settings and timed faults, as values and as text.
//!
//! [`super::swarm`] generates a script from a seed. [`super::shrink`] minimizes a failing one,
//! which can be saved and replayed. See [`Script::parse`] for the text format.

use std::fmt;

macro_rules! settings {
    ($($(#[$doc:meta])* $name:ident = $default:expr,)*) => {
        /// The settings of one run, all integers. A script's text lists only non-default ones.
        #[derive(Clone, PartialEq, Eq, Debug)]
        pub struct Settings { $($(#[$doc])* pub $name: u64,)* }

        impl Default for Settings {
            fn default() -> Settings {
                Settings { $($name: $default,)* }
            }
        }

        impl Settings {
            /// Sets a setting by name. Returns false if the name is unknown.
            pub fn set(&mut self, name: &str, value: u64) -> bool {
                match name {
                    $(stringify!($name) => self.$name = value,)*
                    _ => return false,
                }
                true
            }

            /// All settings with their names.
            pub fn all(&self) -> Vec<(&'static str, u64)> {
                vec![$((stringify!($name), self.$name),)*]
            }
        }
    };
}

settings! {
    /// The number of initial members.
    nodes = 3,
    /// Additional nodes that may be launched and added later.
    spares = 0,
    /// Whether a server that lost its disk is readmitted without a command.
    readmit = 0,
    /// Whether operators replace damaged disks and readmit their nodes after healing.
    repair = 0,
    /// Clients with one connection each.
    clients = 3,
    /// How long faults are injected, in milliseconds.
    chaos_ms = 3000,
    /// The shortest election timeout in milliseconds.
    election_min_ms = 150,
    /// The longest election timeout in milliseconds.
    election_max_ms = 300,
    /// The leader's heartbeat interval in milliseconds.
    heartbeat_ms = 50,
    /// The gateway's timeout for a command, in milliseconds.
    request_timeout_ms = 2000,
    /// Watchers, with one watch each.
    watchers = 0,
    /// How many of the watchers use `KREAD` on every other connection.
    change_readers = 0,
    /// Clients of etcd's API, each with a watch.
    etcd_clients = 0,
    /// Clients that send the commands that other workloads do not cover. From the third on, they
    /// coordinate through locks, transactions, messages and users.
    visitors = 0,
    /// Whether the coordinating visitors also wait in `ACQUIRE`, and edit keys that have leases.
    acquires = 0,
    /// Milliseconds until a client times out, or a watcher moves to another node.
    client_timeout_ms = 1000,
    /// The size of a log segment in KiB.
    segment_kib = 64,
    /// KiB of log that trigger a snapshot (0: the server's default).
    snapshot_kib = 0,
    /// The minimum network delay of a TCP segment, in microseconds.
    delay_min_us = 20,
    /// The maximum network delay of a TCP segment, in microseconds.
    delay_max_us = 80,
    /// TCP segments per thousand that are lost and retransmitted 200 ms later.
    loss_pm = 0,
    /// Frames per thousand that are dropped.
    frame_loss_pm = 0,
    /// Frames per thousand that are duplicated, arriving later and out of order.
    copy_pm = 0,
    /// The maximum delay of a duplicate, in milliseconds.
    copy_delay_ms = 100,
    /// Duplicates per thousand that are delayed by hours.
    hours_pm = 0,
    /// The shortest disk operation in microseconds.
    disk_min_us = 50,
    /// The longest disk operation in microseconds.
    disk_max_us = 300,
    /// Whether disks exhibit every failure mode, and blocking operations take time.
    rough_disks = 0,
    /// The longest turn of a server in microseconds.
    turn_us = 20,
    /// The work budget of one turn, in the units of `limits::TURN_WORK` (0: the default).
    turn_work = 0,
    /// Turn stages per thousand at which a node pauses.
    stumble_pm = 0,
    /// The maximum length of such a pause, in milliseconds.
    stumble_ms = 100,
    /// The maximum drift of a node's clock, in parts per million.
    skew_ppm = 0,
    /// KiB that the kernels buffer for one peer connection (0: unlimited).
    kernel_kib = 0,
    /// KiB that a node queues for one peer connection (0: the default). With unusual clients, it is
    /// also the budget of all client buffers.
    peer_output_kib = 0,
    /// The percentage of pipelines with an invalid request, which is rejected or closes the
    /// connection.
    nonsense_pc = 0,
    /// The maximum number of commands in a pipeline.
    pipeline = 4,
    /// The total number of commands that clients send (0: unlimited).
    commands = 0,
    /// Read-only clients; the first client is never one. A writer soon blocks on a node that lost
    /// its quorum, whereas a reader can expose stale reads there.
    readers = 0,
    /// A client's maximum think time, in milliseconds.
    think_ms = 20,
    /// Keys that the clients share.
    keys = 3,
    /// The size of the largest value, in bytes. If it is odd, most writes are uploaded in parts.
    /// Above 8 MiB, it and all of the product's size limits are divided by 256.
    value_bytes = 8,
    /// Hellos per thousand that are lost, duplicated or delayed.
    hello_pm = 0,
    /// Whether lease reads are offered, and some clients use them.
    lease = 0,
    /// The percentage of unusual clients: inline, byte-by-byte, RESP3, non-reading or half-open.
    odd_pc = 0,
    /// The percentage of abandoned pipelines that are resent on a new connection.
    repeat_pc = 0,
    /// How many of the last clients send their writes in a session. From 100 on, all clients
    /// connect to a proxy instead, which provides the sessions.
    sessions = 0,
    /// Whether nodes start with the previous release's command set.
    upgrades = 0,
    /// The percentage of commands that are transactions or access their keys.
    transactions = 0,
    /// Whether clients set expiring keys. With 2, some keys outlive the run.
    expiry = 0,
    /// Whether a majority heals before the rest does.
    half_healed = 0,
    /// The percentage of pipelines after which a client switches nodes before all replies arrive.
    move_pc = 0,
}

macro_rules! kinds {
    ($($(#[$doc:meta])* $kind:ident = $name:literal,)*) => {
        /// A kind of fault. `a`, `b` and `c` are the arguments in [`Fault`].
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum Kind { $($(#[$doc])* $kind,)* }

        impl Kind {
            /// Every kind.
            pub const ALL: &'static [Kind] = &[$(Kind::$kind,)*];

            /// Its name in scripts and summaries.
            pub fn name(self) -> &'static str {
                match self { $(Kind::$kind => $name,)* }
            }
        }
    };
}

kinds! {
    /// Kills node `a` (0: the leader) after `b` steps of its next turn (0: immediately).
    Kill = "kill",
    /// Cuts the power to node `a` (0: the leader).
    PowerLoss = "power-loss",
    /// Kills all nodes.
    KillAll = "kill-all",
    /// Cuts the power to all nodes.
    PowerLossAll = "power-loss-all",
    /// Starts node `a` (0: all that are down).
    Start = "start",
    /// Pauses node `a` (0: the leader) for `b` milliseconds.
    Pause = "pause",
    /// Pauses node `a` (0: the leader) for `b` milliseconds in the middle of a turn: between
    /// polling and reading (`c` = 0), before the node decides (1), or before sending (2).
    Stumble = "stumble",
    /// In a cluster of three, cuts follower `a` (0 or 1) off from the leader. The other follower
    /// pauses for `b` milliseconds at stage `c` (see [`Kind::Stumble`]), and receives nothing from
    /// the leader after that pause.
    SleepyVoter = "sleepy-voter",
    /// Suspends all nodes for `b` minutes.
    Suspend = "suspend",
    /// Requests a graceful shutdown of node `a`.
    Stop = "stop",
    /// Kills node `a` and replaces its disk with an empty one.
    Wipe = "wipe",
    /// Saves a copy of node `a`'s disk.
    Save = "save",
    /// Kills node `a` and restarts it on the saved copy.
    OldCopy = "old-copy",
    /// Crashes node `a` (0: the leader) in the middle of a disk operation, `b` operations from now.
    CrashAt = "crash-in-operation",
    /// Restarts node `a` and crashes it in the middle of disk operation `b` of its recovery.
    CrashInStart = "crash-in-recovery",
    /// Restarts node `a` and fails its next `b` reads. If `c` is 1, fails them without a restart.
    ReadError = "read-error",
    /// Crashes node `a` and flips a bit in its meta file. Half of the time, this and the other kinds of
    /// damage to a file do any damage instead.
    MetaRot = "meta-rot",
    /// Crashes node `a` and truncates its meta file.
    MetaCut = "meta-cut",
    /// Cuts the power to node `a` and restores the meta file of an earlier boot.
    MetaStale = "meta-stale",
    /// Crashes node `a` and truncates a segment of its log.
    SegmentCut = "segment-cut",
    /// Crashes node `a` and flips a bit in its log.
    Rot = "bit-rot",
    /// Crashes node `a` and overwrites one sector of its log with another.
    Misdirected = "misdirected-sector",
    /// Crashes node `a` and reverts a sector of its log to older contents.
    Stale = "stale-sector",
    /// Fails one operation on node `a`'s disk, after `b` successful ones.
    Error = "disk-error",
    /// Leaves `b` KiB of free space on node `a`'s disk.
    Full = "disk-full",
    /// Removes the space limit from node `a`'s disk.
    Space = "disk-space",
    /// Adds `b` milliseconds to every operation on node `a`'s disk.
    Stall = "disk-stall",
    /// Like [`Kind::Stall`], with `b` so large that the disk appears to hang.
    Hang = "disk-hang",
    /// Blocks traffic from node `a` to node `b`.
    Cut = "one-way-cut",
    /// Partitions the nodes in bit mask `a` from the others.
    Split = "partition",
    /// Splits the cluster into two halves that only node `a` can both reach.
    Bridge = "bridge",
    /// Lets each node reach only its two neighbours.
    Ring = "ring",
    /// Isolates node `a` (0: the leader) in both directions.
    Isolate = "isolate",
    /// Partitions the smallest majority, chosen by `b`, from the leader and the rest. It sees its
    /// connections to the leader close and elects another at once, while the rest follow the old
    /// one.
    Secession = "secession",
    /// Partitions nodes `a` and `b` from each other `c` times, for tens of milliseconds each.
    Flap = "flap",
    /// Resets the connection between nodes `a` and `b` in the middle of the data in flight.
    Reset = "reset",
    /// Limits traffic from node `a` to node `b` to `c` KiB per second (0: unlimited).
    Slow = "slow-link",
    /// Limits traffic from node `a` to node `b` to `c` bytes per second (0: unlimited), so that a
    /// heartbeat takes seconds.
    Crawl = "crawling-link",
    /// Stops delivering data from node `a` to node `b` on their current connections.
    StalledReads = "stalled-reads",
    /// Routes dials of node `a` to node `b`, and vice versa.
    Swap = "swapped-addresses",
    /// Ends all network faults.
    Heal = "heal",
    /// Starts the spare node `a` for the first time.
    Launch = "launch",
    /// Sends RAFT ADD for node `b` to node `a` (0: the leader). Flags in `c`: 1 adds LEARNER, 2
    /// omits the addresses, 4 adds DRYRUN.
    Add = "raft-add",
    /// Sends RAFT REMOVE for node `b` (0: the leader) to node `a`. Flags in `c`: 1 adds FORCE, 4
    /// adds DRYRUN.
    Remove = "raft-remove",
    /// Sends RAFT PROMOTE for node `b` to node `a`. Flag 4 in `c` adds DRYRUN.
    Promote = "raft-promote",
    /// Sends RAFT REPLACE, of node `b` by node `c`, to node `a`.
    Replace = "raft-replace",
    /// Moves node `b` to a new address and sends RAFT MOVE to node `a`. If `c` is 1, the request is
    /// made even if that node is down.
    Move = "raft-move",
    /// Sends RAFT TRANSFER, with target `b` (0: any node), to node `a`. Flag 4 in `c` adds DRYRUN.
    Transfer = "raft-transfer",
    /// Sends RAFT SNAPSHOT to node `a` (0: the leader).
    Snapshot = "raft-snapshot",
    /// Crashes node `a` and flips a bit in each of its newest `b` snapshots. If `b` is 0, corrupts
    /// the newest one while the node keeps running.
    SnapshotRot = "snapshot-rot",
    /// Replays the responses sent to node `a` (0: the leader) in any term, in random order within
    /// `b` milliseconds.
    LateAnswers = "late-answers",
    /// In a cluster of three, cuts follower `a` (0 or 1) off from the leader. After `b`
    /// milliseconds the other follower is cut off and killed, and it restarts `c` milliseconds
    /// later.
    ForgetfulVoter = "forgetful-voter",
    /// Moves node `a`'s wall clock by `b` - `c` minutes.
    WallJump = "wall-jump",
    /// Client `a` resets its connection in the middle of a command.
    ClientReset = "client-reset",
    /// Blocks traffic from client `a` (`b` = 1), to it (2), or both (3), for `c` milliseconds.
    ClientCut = "client-cut",
    /// Limits traffic to client `a` to `b` bytes per second, for `c` milliseconds.
    ClientSlow = "client-slow",
    /// Resets client `a`'s connection in the middle of the data in flight in both directions.
    HalfReply = "half-reply",
    /// Restarts node `a` with a newer build.
    Upgrade = "upgrade",
    /// Opens `b` idle client connections to node `a` (0: the leader).
    IdleClients = "idle-clients",
}

impl Settings {
    /// The number of nodes in a run, including spares.
    pub fn machines(&self) -> u64 {
        self.nodes + self.spares
    }

    /// Whether the run shrinks the product's size limits; see [`raftkv_base::limits::scaled`].
    pub(crate) fn has_small_sizes(&self) -> bool {
        self.value_bytes > raftkv_base::limits::VALUE_BYTES as u64
    }
}

impl Kind {
    /// Whether it is an operator's request to change the membership or the leader.
    pub(crate) fn is_request(self) -> bool {
        use Kind as K;
        matches!(self, K::Add | K::Remove | K::Promote | K::Replace | K::Move | K::Transfer)
    }

    /// Whether it can make a node lose persistent state.
    pub(crate) fn is_ruin(self) -> bool {
        use Kind as K;
        matches!(
            self,
            K::Wipe
                | K::OldCopy
                | K::MetaRot
                | K::MetaCut
                | K::MetaStale
                | K::SegmentCut
                | K::Rot
                | K::Misdirected
                | K::Stale
                | K::SnapshotRot
        )
    }

    /// Whether it only arms a fault that may trigger later. Such a fault is counted when it
    /// triggers.
    pub(crate) fn only_arms(self) -> bool {
        matches!(self, Kind::Error | Kind::Full | Kind::CrashAt | Kind::ReadError)
    }

    fn from_name(name: &str) -> Option<Kind> {
        Kind::ALL.iter().copied().find(|kind| kind.name() == name)
    }
}

/// One fault. Its [`Kind`] documents the arguments.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Fault {
    /// Milliseconds after the start of the run.
    pub at_ms: u64,
    /// The kind of fault.
    pub kind: Kind,
    /// The first argument, usually the target.
    pub a: u64,
    /// The second argument.
    pub b: u64,
    /// The third argument.
    pub c: u64,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "at {} {}", self.at_ms, self.kind.name())?;
        let numbers = [self.a, self.b, self.c];
        let count = numbers.iter().rposition(|number| *number != 0).map_or(0, |last| last + 1);
        numbers[..count].iter().try_for_each(|number| write!(f, " {number}"))
    }
}

/// The description of one run.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Script {
    /// The seed of all randomness in the run.
    pub seed: u64,
    /// The run's settings.
    pub settings: Settings,
    /// The run's faults, in time order.
    pub faults: Vec<Fault>,
}

impl fmt::Display for Script {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "seed {}", self.seed)?;
        let usual = Settings::default().all();
        for ((name, value), (_, usual)) in self.settings.all().into_iter().zip(usual) {
            if value != usual {
                writeln!(f, "{name} {value}")?;
            }
        }
        self.faults.iter().try_for_each(|fault| writeln!(f, "{fault}"))
    }
}

impl Script {
    /// Parses a script. Each line is `seed N`, `<setting> N` or `at <ms> <fault> [a [b [c]]]`.
    /// Empty lines and text after a `#` are ignored.
    ///
    /// # Errors
    /// Returns the number and text of the first invalid line.
    pub fn parse(text: &str) -> Result<Script, String> {
        let mut script = Script::default();
        for (number, line) in (1..).zip(text.lines()) {
            let line = line.split('#').next().unwrap_or_default();
            let words: Vec<&str> = line.split_whitespace().collect();
            script.take(&words).ok_or_else(|| format!("line {number}: '{}'", line.trim()))?;
        }
        Ok(script)
    }

    fn take(&mut self, words: &[&str]) -> Option<()> {
        match words {
            [] => {}
            ["seed", seed] => self.seed = seed.parse().ok()?,
            ["at", at_ms, kind, numbers @ ..] if numbers.len() <= 3 => {
                let number = |place: usize| numbers.get(place).map_or(Some(0), |n| n.parse().ok());
                self.faults.push(Fault {
                    at_ms: at_ms.parse().ok()?,
                    kind: Kind::from_name(kind)?,
                    a: number(0)?,
                    b: number(1)?,
                    c: number(2)?,
                });
            }
            [name, value] => return self.settings.set(name, value.parse().ok()?).then_some(()),
            _ => return None,
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_reads_what_display_writes() {
        let script = Script {
            seed: 7,
            settings: Settings { nodes: 5, loss_pm: 3, ..Settings::default() },
            faults: vec![
                Fault { at_ms: 10, kind: Kind::Kill, a: 2, b: 1, c: 0 },
                Fault { at_ms: 20, kind: Kind::Heal, a: 0, b: 0, c: 0 },
                Fault { at_ms: 30, kind: Kind::Slow, a: 0, b: 0, c: 9 },
            ],
        };
        let text = script.to_string();
        assert_eq!(
            text,
            "seed 7\nnodes 5\nloss_pm 3\nat 10 kill 2 1\nat 20 heal\nat 30 slow-link 0 0 9\n"
        );
        assert_eq!(Script::parse(&text), Ok(script));
    }

    #[test]
    fn parse_names_the_line_that_is_wrong() {
        assert_eq!(Script::parse("seed 1\nat x kill\n"), Err("line 2: 'at x kill'".to_owned()));
        assert_eq!(Script::parse("# only\n\nnode 3"), Err("line 3: 'node 3'".to_owned()));
    }
}
