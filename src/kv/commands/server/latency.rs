//! LATENCY declarations and histogram buckets, following Redis 7.

use std::time::Duration;

use crate::kv::dispatch::prelude::*;

pub(in crate::kv) const COMMANDS: &[Spec] = &[Spec::new("latency", -2, Container)
    .group(Group::Server)
    .subcommands(LATENCY_SUBCOMMANDS)
    .doc("", "A container for latency diagnostics commands", "")
    .since("2.8.13")];

const LATENCY_SUBCOMMANDS: &[Spec] = &[
    Spec::new("latency|latest", 2, Node)
        .group(Group::Server)
        .with(&[Flags::LOCAL, Flags::ADMIN])
        .doc(
            "",
            "Return the latest latency samples for all events",
            "An array: event, Unix time, latest and maximum latency in milliseconds.",
        )
        .since("2.8.13")
        .tips(&["nondeterministic_output", "request_policy:all_nodes", "response_policy:special"])
        .differs("The only event is `command`."),
    Spec::new("latency|history", 3, Node)
        .group(Group::Server)
        .with(&[Flags::LOCAL, Flags::ADMIN])
        .doc(
            "event",
            "Return timestamp-latency samples for the event",
            "An array of pairs: Unix time and milliseconds.",
        )
        .since("2.8.13")
        .tips(&["nondeterministic_output", "request_policy:all_nodes", "response_policy:special"])
        .differs("The only event is `command`."),
    Spec::new("latency|reset", -2, Node)
        .group(Group::Server)
        .with(&[Flags::LOCAL, Flags::ADMIN])
        .doc(
            "[event ...]",
            "Reset latency data for one or more events.",
            "The number of events reset.",
        )
        .since("2.8.13")
        .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"]),
    Spec::new("latency|doctor", 2, Node)
        .group(Group::Server)
        .with(&[Flags::LOCAL, Flags::ADMIN])
        .doc("", "Return a human readable latency analysis report.", "A human-readable report.")
        .since("2.8.13")
        .tips(&["nondeterministic_output", "request_policy:all_nodes", "response_policy:special"]),
    Spec::new("latency|histogram", -2, Node)
        .group(Group::Server)
        .with(&[Flags::LOCAL, Flags::ADMIN])
        .doc(
            "[command ...]",
            "Return the cumulative distribution of latencies of a subset of or all commands.",
            "A map from each command used to its call count and cumulative histogram (microseconds \
             to the number of calls that took at most that long).",
        )
        .complexity(
            "O(N) where N is the number of commands with latency information being retrieved.",
        )
        .since("7.0.0")
        .tips(&["nondeterministic_output", "request_policy:all_nodes", "response_policy:special"])
        .differs(
            "Commands are timed from arrival to reply, including replication and disk writes on a \
             majority. Node-local commands are not counted.",
        ),
];

/// The number of buckets. The last ends at about 36 minutes and also counts anything longer.
pub const BUCKETS: usize = 32;

/// A bucket's inclusive upper bound in nanoseconds. Redis's histogram has a resolution of 1/128,
/// and each bucket ends on one of its steps.
fn bucket_end_ns(bucket: usize) -> u64 {
    ((1024 + 8) << bucket) - 1
}

/// Returns the bucket for a duration. Each bucket's upper bound is twice the previous one.
pub fn bucket(took: Duration) -> usize {
    let widths = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX) / (bucket_end_ns(0) + 1);
    ((u64::BITS - widths.leading_zeros()) as usize).min(BUCKETS - 1)
}

/// A bucket's upper bound in microseconds, as Redis shows it: 1, 2, 4, 8, 16, 33, 66, ...
pub fn bucket_end_us(bucket: usize) -> u64 {
    bucket_end_ns(bucket) / 1000
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_boundaries_match_reported_bounds() {
        let ends: Vec<u64> = (0..9).map(bucket_end_us).collect();
        assert_eq!(ends, [1, 2, 4, 8, 16, 33, 66, 132, 264]);
        for (nanos, expected) in [(0, 0), (1031, 0), (1032, 1), (2063, 1), (2064, 2)] {
            assert_eq!(bucket(Duration::from_nanos(nanos)), expected, "{nanos}");
        }
        assert_eq!(bucket(Duration::from_secs(100_000)), BUCKETS - 1);
        assert_eq!(bucket_end_us(BUCKETS - 1) / 1_000_000 / 60, 36);
    }
}
