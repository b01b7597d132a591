//! Declares `PROXY`, which `raftkvd proxy` sends on behalf of its clients.

use crate::Execution;
use crate::prelude::*;

pub(crate) const COMMANDS: &[Spec] = &[Spec::new("proxy", -2, Container)
    .group(Group::Connection)
    .subcommands(SUBCOMMANDS)
    .doc("", "A container for the internal commands of raftkvd proxy", "")
    .since("0.4.0")];

const fn internal(name: &'static str, arity: i32, execution: Execution) -> Spec {
    Spec::new(name, arity, execution)
        .group(Group::Connection)
        .with(&[Flags::NOSCRIPT, Flags::FAST])
        .marked(Trait::Unrestricted)
        .marked(Trait::NeverQueued)
        .marked(Trait::WhileSubscribed)
        .marked(Trait::KeepsCachingChoice)
        .since("0.4.0")
        .differs("Not in Redis. Only the proxy sends it.")
}

const SUBCOMMANDS: &[Spec] = &[
    internal("proxy|status", 3, Node)
        .marked(Trait::Probes)
        .marked(Trait::NeedsNoLogin)
        .marked(Trait::IgnoresStore)
        .doc(
            "keep-history",
            "Report whether a proxy can use this node",
            "`ready`, `outdated` or the reason why the node cannot serve; whether it leads; its \
             lineage; the members' IDs and addresses, if the user may run `RAFT NODES`; and further \
             facts for the proxy.",
        ),
    internal("proxy|check", 3, Node)
        .marked(Trait::Probes)
        .marked(Trait::NeedsNoLogin)
        .marked(Trait::IgnoresStore)
        .since("0.5.0")
        .doc(
            "names",
            "Report what this node has received and sent on a proxy's connections",
            "Nine bytes for each name of 16 bytes.",
        ),
    internal("proxy|attach", -2, Node)
        .marked(Trait::Probes)
        .marked(Trait::DelaysLater)
        .marked(Trait::NeedsNoLogin)
        .marked(Trait::IgnoresStore)
        .doc("[name]", "Declare that a proxy has opened this connection", "The cluster's lineage."),
    internal("proxy|remote", 2, Node)
        .marked(Trait::Probes)
        .marked(Trait::DelaysLater)
        .marked(Trait::NeedsNoLogin)
        .marked(Trait::IgnoresStore)
        .since("0.8.0")
        .doc("", "Declare that the proxy's client is on another host", help::OK),
    internal("proxy|rewatch", 3, Node)
        .marked(Trait::Resumes)
        .marked(Trait::ReadsRevisions)
        .since("0.5.0")
        .doc("revisions", "Make the next WATCH start where it started on another node", help::OK),
    internal("proxy|resume", -5, Node)
        .marked(Trait::NeedsNoLogin)
        .marked(Trait::Resumes)
        .marked(Trait::ReadsRevisions)
        .doc(
            "lost-watch cursor shard-cursor [command name cursor ...]",
            "Continue a connection that was lost on another node",
            help::OK,
        )
        .errors("`COMPACTED ...` if the subscriber's next messages have been discarded"),
    internal("proxy|waited", 3, Node).marked(Trait::NeedsNoLogin).marked(Trait::IgnoresStore).doc(
        "milliseconds",
        "Shorten the timeout of the next blocking command",
        help::OK,
    ),
    internal("proxy|queued", 3, Node).marked(Trait::NeedsNoLogin).marked(Trait::IgnoresStore).doc(
        "milliseconds",
        "Give the next lock waiter the place that it had on another node",
        help::OK,
    ),
    internal("proxy|open", 2, Write(277, SET_5))
        .marked(Trait::Allocates)
        .marked(Trait::ManagesSessions)
        .doc("", "Open a session for a proxy's pool", "The session ID."),
    internal("proxy|settle", 3, Write(278, SET_5)).marked(Trait::ManagesSessions).doc(
        "error",
        "Use up a session number, so that no other copy of its command can run",
        "The cached reply if that command has run, or else the error.",
    ),
    internal("proxy|release", 4, Write(279, SET_5))
        .marked(Trait::ManagesSessions)
        .marked(Trait::NamesSession)
        .doc("session awaited", "Discard the cached replies before a session number", help::OK),
];
