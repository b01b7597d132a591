//! Joins the command declarations into one table.

use super::table::flatten;
use super::{Spec, Table};
use crate::data::{
    bitfield, bits, bounded_counter, compare, conditional, counters, describe, etcd, expiry,
    get_and_modify, hyperloglog, keys, lcs, lease, lock, mirror, object, proxy, range, rename,
    scan, scoped, session, strings, substrings, swap, transaction, txn, upload,
};
use crate::server::{
    acl, cluster, config, connection, fence, general, latency, locks, monitor, pubsub, watches,
};
use crate::{collections, script};

/// The commands that clients can name, in the order that `COMMAND` lists them.
static NAMED: &[&[Spec]] = &[
    strings::COMMANDS,
    get_and_modify::COMMANDS,
    substrings::COMMANDS,
    bits::COMMANDS,
    bitfield::COMMANDS,
    hyperloglog::COMMANDS,
    lcs::COMMANDS,
    counters::COMMANDS,
    bounded_counter::COMMANDS,
    compare::COMMANDS,
    keys::COMMANDS,
    rename::COMMANDS,
    swap::COMMANDS,
    scan::COMMANDS,
    range::COMMANDS,
    script::eval::COMMANDS,
    script::functions::COMMANDS,
    collections::hash::COMMANDS,
    collections::field_expiry::COMMANDS,
    collections::field_access::COMMANDS,
    collections::list::COMMANDS,
    collections::set::COMMANDS,
    collections::sorted_set::COMMANDS,
    collections::sorted_ranges::COMMANDS,
    collections::algebra::COMMANDS,
    collections::geo::COMMANDS,
    collections::sort::COMMANDS,
    collections::dump::COMMANDS,
    collections::stream::COMMANDS,
    conditional::COMMANDS,
    describe::COMMANDS,
    object::COMMANDS,
    expiry::COMMANDS,
    lease::COMMANDS,
    lock::COMMANDS,
    locks::COMMANDS,
    transaction::COMMANDS,
    txn::COMMANDS,
    watches::COMMANDS,
    pubsub::COMMANDS,
    monitor::COMMANDS,
    connection::COMMANDS,
    general::COMMANDS,
    latency::COMMANDS,
    cluster::COMMANDS,
    acl::COMMANDS,
    session::COMMANDS,
    mirror::COMMANDS,
    proxy::COMMANDS,
    etcd::COMMANDS,
];

/// Commands that exist only in the log.
static INTERNAL: &[&[Spec]] = &[
    transaction::INTERNAL,
    session::INTERNAL,
    script::eval::INTERNAL,
    script::functions::INTERNAL,
    scoped::INTERNAL,
    upload::INTERNAL,
    acl::INTERNAL,
    std::slice::from_ref(&config::STORE_EVENTS),
    std::slice::from_ref(&fence::STORE_FENCE),
];

const SPEC_COUNT: usize = flatten(INTERNAL, &mut [], flatten(NAMED, &mut [], 0));

/// Every command and subcommand.
pub static SPECS: [&Spec; SPEC_COUNT] = {
    let mut specs = [&NAMED[0][0]; SPEC_COUNT];
    let named = flatten(NAMED, &mut specs, 0);
    flatten(INTERNAL, &mut specs, named);
    specs
};

pub static TABLE: Table = Table::new(NAMED, &SPECS);

#[cfg(test)]
mod tests {
    use raftkv_proto::args::{Args, push_arg};

    use super::*;
    use crate::{Access, Target};

    #[track_caller]
    fn assert_targets(line: &str, expected: &[(Target<'_>, Access)]) {
        let mut bytes = Vec::new();
        line.split(' ').for_each(|word| push_arg(&mut bytes, word.as_bytes()));
        let args = Args::new(line.split(' ').count() as u32, &bytes);
        let mut found = Vec::new();
        TABLE.visit_targets(TABLE.resolve(args).unwrap(), args, &mut |target, access| {
            found.push((target, access))
        });
        assert_eq!(found, expected);
    }

    #[test]
    fn commands_declare_the_keys_and_ranges_they_access() {
        use Access::{Read, ReadWrite, Write};
        use Target::{Key, Prefix, Range};
        assert_targets("COPY a b", &[(Key(b"a"), Read), (Key(b"b"), Write)]);
        assert_targets("KRANGE a b LIMIT 1", &[(Range(b"a", b"b"), Read)]);
        assert_targets("KWATCH a FROM 1", &[(Prefix(b"a"), Read)]);
        assert_targets(
            "TXN IF EXISTS a THEN 2 INCR b ELSE 3 KDEL c d",
            &[(Key(b"a"), Read), (Key(b"b"), ReadWrite), (Range(b"c", b"d"), Write)],
        );
    }
}
