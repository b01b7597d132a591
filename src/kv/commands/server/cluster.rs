//! CLUSTER and SENTINEL declarations, for leader discovery.
//!
//! Any node serves any client, so discovery only saves a hop. With `redirect = "moved"`, CLUSTER
//! reports the leader as master of all slots. SENTINEL reports it in any configuration.

use crate::kv::dispatch::prelude::*;

/// The number of hash slots in Redis Cluster.
pub const SLOTS: u16 = 16_384;

pub(in crate::kv) const COMMANDS: &[Spec] = &[
    Spec::new("cluster", -2, Container)
        .group(Group::Cluster)
        .subcommands(CLUSTER)
        .doc("", "A container for cluster commands", "")
        .since("3.0.0"),
    Spec::new("sentinel", -2, Container)
        .group(Group::Sentinel)
        .subcommands(SENTINEL)
        .doc("", "A container for Sentinel commands, for leader discovery", "")
        .since("2.8.4"),
];

const CLUSTER: &[Spec] = &[
    Spec::new("cluster|info", 2, Node)
        .marked(Trait::IgnoresStore)
        .group(Group::Cluster)
        .with(&[Flags::LOADING, Flags::STALE])
        .doc("", "Get the cluster state in Redis Cluster format", "`name:value` lines.")
        .since("3.0.0")
        .errors(help::CLUSTER_OFF)
        .differs(help::ONE_SHARD),
    Spec::new("cluster|myid", 2, Node)
        .marked(Trait::IgnoresStore)
        .group(Group::Cluster)
        .with(&[Flags::LOADING, Flags::STALE])
        .doc("", "Return this node's ID in Redis Cluster format", "Forty hexadecimal digits.")
        .since("3.0.0")
        .errors(help::CLUSTER_OFF),
    Spec::new("cluster|nodes", 2, Node)
        .marked(Trait::IgnoresStore)
        .group(Group::Cluster)
        .with(&[Flags::LOADING, Flags::STALE])
        .doc(
            "",
            "List the members, with the leader as master of all slots",
            "A line for each member.",
        )
        .complexity("O(N) where N is the total number of nodes")
        .since("3.0.0")
        .errors(help::CLUSTER_OFF)
        .differs(help::ONE_SHARD),
    Spec::new("cluster|slots", 2, Node)
        .marked(Trait::IgnoresStore)
        .group(Group::Cluster)
        .with(&[Flags::LOADING, Flags::STALE])
        .doc(
            "",
            "Get the slot assignment; the leader owns all slots",
            "One slot range, listing the leader first and then the other members.",
        )
        .complexity("O(N) where N is the total number of nodes")
        .since("3.0.0")
        .tips(&["nondeterministic_output"])
        .errors(help::CLUSTER_OFF)
        .differs(help::ONE_SHARD),
    Spec::new("cluster|shards", 2, Node)
        .marked(Trait::IgnoresStore)
        .group(Group::Cluster)
        .with(&[Flags::LOADING, Flags::STALE])
        .doc("", "Get the slots and nodes of the only shard", "One shard.")
        .complexity("O(N) where N is the total number of nodes")
        .since("7.0.0")
        .tips(&["nondeterministic_output"])
        .errors(help::CLUSTER_OFF)
        .differs(help::ONE_SHARD),
    Spec::new("cluster|keyslot", 3, Node)
        .marked(Trait::IgnoresStore)
        .group(Group::Cluster)
        .with(&[Flags::LOADING, Flags::STALE])
        .doc("key", "Returns the hash slot of the specified key", "The key's slot.")
        .complexity("O(N) where N is the number of bytes in the key")
        .since("3.0.0")
        .errors(help::CLUSTER_OFF),
];

const SENTINEL: &[Spec] = &[
    Spec::new("sentinel|get-master-addr-by-name", 3, Node)
        .marked(Trait::IgnoresStore)
        .group(Group::Sentinel)
        .with(&[Flags::LOCAL, Flags::ADMIN])
        .doc(
            "master-name",
            "Get the leader's client address, given the cluster name",
            "The leader's host and port, or nil.",
        )
        .since("2.8.4")
        .differs(help::ANY_NODE_IS_SENTINEL),
    Spec::new("sentinel|masters", 2, Node)
        .marked(Trait::IgnoresStore)
        .group(Group::Sentinel)
        .with(&[Flags::LOCAL, Flags::ADMIN])
        .doc("", "Show the leader as the only monitored master", "An array of one map.")
        .since("2.8.4")
        .differs(help::ANY_NODE_IS_SENTINEL),
    Spec::new("sentinel|master", 3, Node)
        .marked(Trait::IgnoresStore)
        .group(Group::Sentinel)
        .with(&[Flags::LOCAL, Flags::ADMIN])
        .doc("master-name", "Show the leader", "A map.")
        .since("2.8.4")
        .errors("`ERR No such master with that name`")
        .differs(help::ANY_NODE_IS_SENTINEL),
    Spec::new("sentinel|replicas", 3, Node)
        .marked(Trait::IgnoresStore)
        .group(Group::Sentinel)
        .with(&[Flags::LOCAL, Flags::ADMIN])
        .doc("master-name", "Show the members other than the leader", "An array of maps.")
        .since("2.8.4")
        .errors("`ERR No such master with that name`")
        .differs(help::ANY_NODE_IS_SENTINEL),
    Spec::new("sentinel|slaves", 3, Node)
        .marked(Trait::IgnoresStore)
        .group(Group::Sentinel)
        .with(&[Flags::LOCAL, Flags::ADMIN])
        .doc("master-name", "Show the members other than the leader", "As SENTINEL REPLICAS.")
        .since("2.8.4")
        .errors("`ERR No such master with that name`")
        .differs(help::ANY_NODE_IS_SENTINEL),
    Spec::new("sentinel|sentinels", 3, Node)
        .marked(Trait::IgnoresStore)
        .group(Group::Sentinel)
        .with(&[Flags::LOCAL, Flags::ADMIN])
        .doc(
            "master-name",
            "Show the other members, which also act as Sentinels",
            "An array of maps.",
        )
        .since("2.8.4")
        .errors("`ERR No such master with that name`")
        .differs(help::ANY_NODE_IS_SENTINEL),
];

/// Returns a key's Redis Cluster hash slot: the CRC16 (XMODEM) of the key, or of its hash tag. The
/// tag is the text between the first `{` and the next `}`, if it is not empty.
pub fn key_slot(key: &[u8]) -> u16 {
    let tag = key.iter().position(|byte| *byte == b'{').and_then(|open| {
        let inner = &key[open + 1..];
        let close = inner.iter().position(|byte| *byte == b'}')?;
        (close > 0).then(|| &inner[..close])
    });
    let crc = tag.unwrap_or(key).iter().fold(0_u16, |crc, byte| {
        let mut crc = crc ^ u16::from(*byte) << 8;
        for _ in 0..8 {
            let carries = crc & 0x8000 != 0;
            crc <<= 1;
            if carries {
                crc ^= 0x1021;
            }
        }
        crc
    });
    crc % SLOTS
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected slots come from Redis 7.0 in cluster mode.
    #[test]
    fn key_slot_matches_redis_cluster() {
        let slots: [(&[u8], u16); 7] = [
            (b"123456789", 12_739),
            (b"foo", 12_182),
            (b"bar", 5061),
            (b"{foo}bar", 12_182),
            (b"x{foo}{bar}", 12_182),
            (b"{}foo", 9500),
            (b"", 0),
        ];
        for (key, slot) in slots {
            assert_eq!(key_slot(key), slot, "{}", key.escape_ascii());
        }
    }
}
