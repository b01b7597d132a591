//! The Redis commands that raftkv does not have, and why.

/// The commands and subcommands of Redis 7.4 that are not in the table.
const NAMES: &str = "\
    asking bgrewriteaof dump failover fcall fcall_ro geoadd \
    geodist geohash geopos georadius georadius_ro georadiusbymember georadiusbymember_ro \
    geosearch geosearchstore hexpire hexpireat hexpiretime hpersist hpexpire hpexpireat \
    hpexpiretime hpttl httl lolwut migrate module pfdebug pfselftest psync \
    replconf replicaof restore restore-asking slaveof sync waitaof acl|load \
    command|getkeysandflags latency|graph script|debug memory|malloc-stats memory|purge \
    sentinel|failover function|delete function|dump function|load function|restore module|help \
    module|list module|load module|loadex module|unload cluster|addslots cluster|addslotsrange \
    cluster|bumpepoch cluster|count-failure-reports cluster|countkeysinslot cluster|delslots \
    cluster|delslotsrange cluster|failover cluster|flushslots cluster|forget \
    cluster|getkeysinslot cluster|links cluster|meet cluster|myshardid cluster|replicas \
    cluster|replicate cluster|reset cluster|saveconfig cluster|set-config-epoch cluster|setslot \
    cluster|slaves";

/// Their lowercase names. ACL rules may name them, so that rules can be copied from Redis.
pub(super) fn names() -> impl Iterator<Item = &'static str> {
    NAMES.split(' ')
}

/// What to append to the error for an unknown command; empty if there is nothing to explain.
pub(super) fn hint(name: &str) -> &'static str {
    match name.to_ascii_lowercase().as_str() {
        "geoadd"
        | "geodist"
        | "geohash"
        | "geopos"
        | "georadius"
        | "georadius_ro"
        | "georadiusbymember"
        | "georadiusbymember_ro"
        | "geosearch"
        | "geosearchstore" => "; raftkv does not support geospatial commands",
        "hexpire" | "hexpireat" | "hexpiretime" | "hpexpire" | "hpexpireat" | "hpexpiretime"
        | "hpersist" | "httl" | "hpttl" | "hgetex" | "hsetex" => {
            "; raftkv does not support TTLs on hash fields"
        }
        "fcall" | "fcall_ro" => "; raftkv does not support functions: use EVAL",
        "module" => "; raftkv does not support modules",
        "dump" | "restore" | "migrate" => {
            "; raftkv has no RDB format: use rkv-cli import or export"
        }
        name if names().any(|known| known == name) => "; raftkv does not support it",
        _ => "",
    }
}
