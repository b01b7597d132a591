//! Phrases that appear in the help texts of several commands. They are defined once, so that the
//! texts stay consistent.

pub const OK: &str = "`OK`.";
pub const VALUE: &str = "The value, or nil if the key does not exist.";
pub const NOT_AN_INTEGER: &str = "`ERR value is not an integer or out of range`";
pub const TOO_LONG: &str = "`ERR string exceeds maximum allowed size (proto-max-bulk-len)`";
pub const INVALID_EXPIRE: &str = "`ERR invalid expire time in '...' command`, `ERR syntax error`";
pub const CLUSTER_OFF: &str =
    "`ERR This instance has cluster support disabled`, unless `client.redirect = \"moved\"`";
pub const NO_LEASE: &str = "`NOLEASE no such lease`, `ERR value is not an integer or out of range`";
pub const ONE_SHARD: &str = "There is one shard: the leader is the master of all slots.";
pub const ANY_NODE_IS_SENTINEL: &str =
    "Every node serves it on its client port; the master name is `cluster.name`.";
pub const PER_NODE: &str = "Applies to this node only, not to the cluster.";
pub const PER_ELEMENT: &str = "O(log N) per element.";
