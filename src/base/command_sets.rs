//! The rules of earlier command sets, which stored logs need.
//!
//! All nodes must compute the same state from a log entry, whatever their release, so a change to a
//! logged command takes effect only when a new [`CommandSet`] becomes active. That covers more than
//! replies: revisions, the layout of pages and the accounted memory are replicated state too.
//!
//! A node serves only while [`CommandSet::is_served`] holds, and then every rule up to set 9 is in force.
//! The earlier behaviours are reached only when entries are applied: in a replay, while a node catches
//! up, or in a restore. A test therefore keeps these names out of the code that serves. They are
//! frozen, like the old permissions in `kv/legacy.rs` and error texts in `commands/legacy.rs`.
//!
//! Other code asks for a behaviour by its name, and never compares with a fixed command set. The set
//! that introduced a command is in its declaration instead; see `commands/versions.rs`.

use crate::types::CommandSet;

/// The release that has [`CommandSet::PREVIOUS`], for messages.
pub const PREVIOUS_RELEASE: &str = "0.8.0";

impl CommandSet {
    /// Whether this build serves under the version, and talks to a node that supports no newer one.
    #[inline(always)]
    pub const fn is_served(self) -> bool {
        self.0 >= CommandSet::PREVIOUS.0
    }

    /// Whether it is the version of release 0.1.0.
    #[inline(always)]
    pub const fn is_first(self) -> bool {
        self.0 == CommandSet::FIRST.0
    }

    /// Whether it belongs to a later release, whose commands this build cannot apply.
    pub const fn is_unknown(self) -> bool {
        self.0 > CommandSet::NEWEST.0
    }
}

/// Defines a method for each behaviour, which is true from the given command set on.
macro_rules! since {
    ($set:ident: $($(#[$doc:meta])+ $name:ident,)+) => {
        impl CommandSet {
            $($(#[$doc])+
            #[inline(always)]
            pub const fn $name(self) -> bool {
                self.0 >= CommandSet::$set.0
            })+
        }
    };
}

since! {
    SECOND:
    /// A transaction's result does not depend on the work counter. Commands can therefore pause,
    /// and count only the work that they do.
    has_unbounded_transactions,
    /// The wording of a cached error does not count towards a session's limits, so it can change,
    /// and a long one can be cut.
    has_stable_reply_sizes,
    /// A bootstrapped cluster has a random identity.
    has_cluster_identity,
    /// The leader logs the time while leases exist, and a lease is extended by the length of an
    /// outage.
    credits_exact_outages,
}

since! {
    THIRD:
    /// The keys are divided into spaces, which hold the numbered databases and the internal
    /// records.
    has_spaces,
    /// Users and their permissions are replicated.
    has_users,
    /// `COPY` takes collections and other databases.
    copies_any_key,
}

since! {
    FOURTH:
    /// A script's outcome can span several entries.
    has_script_parts,
    /// `EVAL` has a cache of its own, so it never evicts a script from `SCRIPT LOAD`.
    keeps_loaded_scripts,
    /// Categories and key permissions follow Redis instead of `kv/legacy.rs`.
    has_redis_permissions,
    /// A union of large sets can be computed by a merge.
    merges_unions,
    /// The replies of a transaction are limited by their size in memory.
    counts_transaction_memory,
    /// Clients cannot publish to the channels of Sentinel events.
    reserves_sentinel_channels,
    /// The store can hold the position of a live migration.
    has_live_migration,
}

since! {
    FIFTH:
    /// A logged write without a user is checked as an anonymous one.
    checks_logins_in_log,
    /// The store remembers recent creations, so the log decides a `WATCH` of a missing key.
    tracks_creations,
    /// `LTRIM`, `SETBIT`, `BITFIELD` and consumer groups change a key for `WATCH` exactly when they
    /// do in Redis.
    counts_changes_like_redis,
    /// A script's outcome names the digest of the state in which it ran.
    ties_outcomes_to_digest,
    /// A small collection lists its members in Redis's order, and `OBJECT ENCODING` shows whether
    /// it does.
    keeps_compact_order,
    /// Collections are built, copied and emptied many entries at a time, which gives other pages.
    edits_in_bulk,
    /// A collection's root holds only a few entries.
    has_small_roots,
    /// The pages at the ends of a collection are padded, so that a queue edits them in place.
    pads_end_pages,
    /// `MEMORY USAGE` samples runs of adjacent entries.
    samples_adjacent_entries,
    /// `SORT` keeps only the elements up to the end of its `LIMIT`.
    bounds_sort_by_limit,
    /// Older commands take the options that Redis 8 and Valkey added, such as `AGGREGATE COUNT`,
    /// `BYPOLYGON` and `BITOP DIFF`.
    has_redis_8_options,
    /// `XTRIM`, `FCALL`, `GEOSEARCH` and the commands that pick random members report the errors
    /// that Redis does.
    checks_arguments_like_redis,
    /// A stream's pending entry can belong to no consumer.
    has_released_deliveries,
    /// `RESTORE` accepts the encodings and the quirks of more Redis and Valkey versions.
    restores_old_encodings,
    /// The store keeps the result of a live migration, and can refuse another.
    records_migration_result,
}

since! {
    SIXTH:
    /// A consumer group that uses `XREADGROUP ... CLAIM` has an index of its deliveries by time.
    indexes_delivery_times,
    /// A consumer group cannot have read more entries than its stream has had.
    caps_entries_read,
    /// `SORT ... BY nosort` visits only the elements within its `LIMIT`.
    skips_unsorted_elements,
    /// `LCS` has Redis's error for a collection, and the error for a large bit offset names the
    /// limit.
    explains_string_errors,
}

since! {
    SEVENTH:
    /// A command can be logged in parts, and values, commands and replies have the limits of
    /// `limits/sizes.rs`.
    has_large_values,
    /// The leader logs `limits.cache_keys`, and the eviction of such keys.
    evicts_cache_keys,
    /// `RAFT BACKEDUP` has the option `UNREAD`.
    records_unread_backup,
}

since! {
    EIGHTH:
    /// While there are cache keys, the replies that sessions hold get no command refused.
    evicts_for_replies,
    /// Far above the memory limit, `XREADGROUP` adds only few pending entries. It and the claims
    /// add only few consumers.
    bounds_pending_entries,
    /// At the memory limit, writes that grow nothing still run, and small locks have a reserve.
    has_lock_reserve,
}

since! {
    NINTH:
    /// A write that keeps a key's time to live keeps its lease too, and `CAS` accepts `KEEPTTL`.
    keeps_leases,
    /// The store remembers the last fence that was lifted.
    remembers_lifted_fence,
    /// A new cluster's revisions start at a random number.
    starts_at_random_revision,
    /// A pooled session with several cached replies loses them after two idle minutes.
    frees_idle_replies,
    /// Cached replies and TTLs do not use up the reserve for locks.
    guards_lock_reserve,
    /// `RANDOMKEY` guesses a branch of the keys before it lists them all.
    guesses_random_branches,
    /// A collection that grows at one of its ends leaves full pages behind, instead of halves.
    fills_end_pages,
    /// Removing a range of a collection drops the leaves within it without editing each one.
    drops_whole_leaves,
    /// Commands that add or remove many members sort their changes, and edit each leaf once.
    sorts_bulk_edits,
    /// An empty entry frees more pages of deleted collections than other entries do.
    sweeps_when_idle,
}

since! {
    TENTH:
    /// `RAFT BACKEDUP` also records how far the backup was behind at that moment.
    records_backup_lag,
    /// Every node says when it can serve as a new voter, so the leader waits for that.
    confirms_promotions,
    /// The log and snapshots record a cluster's ancestry, and handshakes with another cluster have it.
    records_ancestry,
    /// A new cluster's revisions start at a number that follows the clock.
    starts_revisions_by_clock,
    /// The log records a `CLIENT PAUSE` of the cluster's writes, which extends the leases.
    pauses_cluster,
    /// Above the memory limit, only few keys can get their first TTL.
    bounds_new_deadlines,
    /// The store records which keys `ACQUIRE` has made without a lease.
    records_locks,
    /// `KLIST` accepts `DETAILS` in the log too.
    lists_details,
    /// A node whose build has this set accepts a proxy's channels, whichever set is active.
    accepts_channels,
    /// A batch can state a user once, for all its commands that name none.
    states_batch_users,
    /// A stream's trim with `~` lets a few surplus entries stay, and then removes them together.
    trims_streams_in_batches,
}
