//! Declares `ETCD`, the commands into which the HTTP port translates etcd's API.

use crate::Execution;
use crate::prelude::*;

pub(crate) const COMMANDS: &[Spec] = &[Spec::new("etcd", -2, Container)
    .subcommands(SUBCOMMANDS)
    .doc("", "A container for the commands behind etcd's API", "")
    .own()
    .since("0.9.0")];

/// Each takes one protobuf message, and replies with one. `raftkv-etcd` defines them.
const fn internal(name: &'static str, execution: Execution, summary: &'static str) -> Spec {
    Spec::new(name, 3, execution)
        .with(&[Flags::NOSCRIPT])
        .marked(Trait::Etcd)
        .marked(Trait::NotInTransactions)
        .doc("message", summary, "A protobuf message.")
        .complexity("Depends on the message.")
        .since("0.9.0")
        .differs("Not in Redis. The HTTP port sends it for [etcd's clients](FROM-ETCD.md).")
}

const SUBCOMMANDS: &[Spec] = &[
    internal("etcd|page", Read(295, SET_10), "Read a part of a range"),
    internal("etcd|read", Read(296, SET_10), "Run a transaction that changes nothing"),
    internal("etcd|delete", Write(297, SET_10), "Run a transaction that has no put"),
    internal("etcd|txn", Write(298, SET_10), "Run any transaction").with(&[Flags::DENYOOM]),
    internal("etcd|compact", Write(299, SET_10), "Discard the revisions before one"),
    internal("etcd|grant", Write(300, SET_10), "Create a lease").with(&[Flags::DENYOOM]),
    internal("etcd|revoke", Write(301, SET_10), "End a lease and delete its keys"),
    internal("etcd|keepalive", Write(302, SET_10), "Renew a lease"),
    internal("etcd|ttl", Read(303, SET_10), "Get a lease's remaining time and keys"),
    internal("etcd|leases", Read(304, SET_10), "List the leases"),
    internal("etcd|watch", Node, "Pass a request to a watch stream")
        .marked(Trait::ShowsKeys)
        .marked(Trait::Listens),
    internal("etcd|flow", Node, "Pause, resume or end a watch stream")
        .with(&[Flags::FAST])
        .marked(Trait::Probes)
        .marked(Trait::NeedsNoLogin)
        .marked(Trait::Unrestricted),
    internal("etcd|status", Node, "Describe this node and the members").marked(Trait::ShowsTotals),
    internal("etcd|login", Node, "Check the credentials")
        .marked(Trait::Unrestricted)
        .marked(Trait::ShowsTotals),
];
