//! Explains why a Redis command is unknown here.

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
        "pfadd" | "pfcount" | "pfdebug" | "pfmerge" | "pfselftest" => {
            "; raftkv does not support HyperLogLog"
        }
        "hexpire" | "hexpireat" | "hexpiretime" | "hpexpire" | "hpexpireat" | "hpexpiretime"
        | "hpersist" | "httl" | "hpttl" | "hgetex" | "hsetex" => {
            "; raftkv does not support TTLs on hash fields"
        }
        "fcall" | "fcall_ro" => "; raftkv does not support functions: use EVAL",
        "module" => "; raftkv does not support modules",
        "dump" | "restore" | "migrate" => {
            "; raftkv has no RDB format: use rkv-cli import or export"
        }
        _ => "",
    }
}
