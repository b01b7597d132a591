//! Help text for docs/COMMANDS.md: the phrases that commands share, and a flat view of all entries.

use super::table::SPECS;

/// One command's part of the manual. Each is a sentence or a few, or empty.
#[derive(Clone, Copy, Debug)]
pub struct Entry {
    /// As in the table: in lower case, a subcommand's is `container|name`.
    pub name: &'static str,
    /// What it answers.
    pub replies: &'static str,
    /// Errors that are its own: those of arity, of a full store and of an unreachable majority are
    /// told once for all commands.
    pub errors: &'static str,
    /// What differs from Redis.
    pub differs: &'static str,
}

/// The row of a command.
pub fn entry(name: &str) -> Option<&'static Entry> {
    ENTRIES.iter().find(|entry| entry.name == name)
}

pub(super) const OK: &str = "`OK`.";
pub(super) const VALUE: &str = "The value, or nil if the key does not exist.";
pub(super) const NOT_AN_INTEGER: &str = "`ERR value is not an integer or out of range`";
pub(super) const TOO_LONG: &str = "`ERR string exceeds maximum allowed size (proto-max-bulk-len)`";
pub(super) const INVALID_EXPIRE: &str =
    "`ERR invalid expire time in '...' command`, `ERR syntax error`";
pub(super) const NOT_IN_REDIS: &str = "Not in Redis.";
pub(super) const CLUSTER_OFF: &str =
    "`ERR This instance has cluster support disabled`, unless `client.redirect = \"moved\"`";
pub(super) const NO_LEASE: &str =
    "`NOLEASE no such lease`, `ERR value is not an integer or out of range`";
pub(super) const ONE_SHARD: &str = "There is one shard: the leader is the master of all slots.";
pub(super) const ANY_NODE_IS_SENTINEL: &str =
    "Every node serves it on its client port; the master name is `cluster.name`.";
pub(super) const PER_NODE: &str = "Applies to this node only, not to the cluster.";

/// The entry of every command that a client can run, in table order.
pub const ENTRIES: &[Entry] = {
    const FOUND: ([Entry; SPECS.len()], usize) = {
        let (mut entries, mut count, mut at) = ([SPECS[0].help; SPECS.len()], 0, 0);
        while at < SPECS.len() {
            let help = SPECS[at].help;
            if !help.replies.is_empty() || !help.errors.is_empty() {
                entries[count] = help;
                count += 1;
            }
            at += 1;
        }
        (entries, count)
    };
    FOUND.0.split_at(FOUND.1).0
};
