//! `CONFIG` and its subcommands. They concern the receiving node only, except for
//! `notify-keyspace-events`, which the cluster can store.

use crate::config::NotifyFlags;
use crate::config::settings::{self, Parameter};
use crate::kv::dispatch::prelude::*;
use crate::kv::glob;
use crate::limits;

pub(super) const CONFIG: Spec = Spec::new("config", -2, Container)
    .group(Group::Server)
    .subcommands(SUBCOMMANDS)
    .doc("", "A container for server configuration commands", "")
    .since("2.0.0");

const SUBCOMMANDS: &[Spec] = &[
    Spec::new("config|get", -3, Local(get))
        .marked(Trait::IgnoresStore)
        .marked(Trait::AwaitsEarlier)
        .check(|args| match args.encoded().len() <= limits::ADMIN_BYTES {
            true => Ok(()),
            false => Err(CommandError::RequestTooLong),
        })
        .group(Group::Server)
        .with(&[Flags::LOCAL, Flags::ADMIN])
        .doc(
            "parameter [parameter ...]",
            "Get the values of configuration parameters",
            "A map of parameters.",
        )
        .complexity("O(N) when N is the number of configuration parameters provided")
        .since("2.0.0")
        .errors("`ERR the request is longer than 8192 bytes`")
        .differs(
            "Of Redis's parameters, only the few that clients and test harnesses request are \
             supported. `maxmemory` is the limit in force, as in INFO.",
        ),
    Spec::new("config|set", -4, Node)
        .marked(Trait::Audited)
        .marked(Trait::AwaitsEarlier)
        .changes_users(|args| args.iter().step_by(2).any(|name| is(name, "requirepass")))
        .check(|args| match args.len() % 2 {
            0 => Ok(()),
            _ => Err(CommandError::Syntax),
        })
        .group(Group::Server)
        .with(&[Flags::LOCAL, Flags::ADMIN])
        .doc(
            "parameter value [parameter value ...]",
            "Set parameters on this node until it restarts",
            help::OK,
        )
        .complexity("O(N) when N is the number of configuration parameters provided")
        .since("2.0.0")
        .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"])
        .errors(
            "`ERR Unknown option or number of arguments for CONFIG SET - '...'`, `ERR CONFIG SET \
         failed (possibly related to argument '...') - ...`",
        )
        .differs(
            "Changes apply to this node until it restarts. `maxmemory`, `notify-keyspace-events`, \
         `slowlog-log-slower-than`, `slowlog-max-len`, `latency-monitor-threshold`, `timeout` and \
         `maxclients` can change; `maxclients` cannot exceed its startup value. A client is \
         subject to both the leader's `maxmemory` and its own node's, so set it on every node. \
         Other parameters accept only their current value. The cluster [can store\
         ](COMPATIBILITY.md#keyspace-events) `notify-keyspace-events`.",
        ),
    Spec::new("config|resetstat", 2, Node)
        .marked(Trait::Audited)
        .group(Group::Server)
        .with(&[Flags::LOCAL, Flags::ADMIN])
        .doc("", "Reset the INFO stats counters and raft_longest_turn_us", help::OK)
        .since("2.0.0")
        .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"])
        .differs(help::PER_NODE),
    Spec::new("config|rewrite", 2, Local(|_, _| Err(CommandError::NoRewrite.into())))
        .check(|_| Err(CommandError::NoRewrite))
        .group(Group::Server)
        .with(&[Flags::LOCAL, Flags::ADMIN])
        .doc("", "Unsupported: the server never rewrites node.toml", "")
        .since("2.8.0")
        .errors("`ERR node.toml is never written by the server: ...`")
        .differs("Always fails."),
    Spec::new("config|reload", 2, Node)
        .marked(Trait::Audited)
        .marked(Trait::AwaitsEarlier)
        .group(Group::Server)
        .with(&[Flags::LOCAL, Flags::ADMIN])
        .doc(
            "",
            "Reload this node's configuration and certificates",
            "A map of the `applied` keys and those with `restart_required`.",
        )
        .errors("`ERR ...` with the problem; nothing is changed.")
        .own()
        .since("0.2.0"),
];

pub const KEYSPACE_EVENTS: &str = "notify-keyspace-events";

/// Whether this is a `CONFIG SET` that names `notify-keyspace-events`.
pub fn sets_keyspace_events(spec: &Spec, args: Args<'_>) -> bool {
    spec.name == "config|set" && args.iter().step_by(2).any(|name| is(name, KEYSPACE_EVENTS))
}

/// `CONFIG SET notify-keyspace-events` in the log. The last argument is the revision of the value
/// that it replaces, as of a time after the command arrived.
pub static STORE_EVENTS: Spec = Spec::new("config|events", 5, Write(290, SET_6, store_events));

/// If the value has changed since, this command counts as having run just before that change. So a
/// copy that reaches the log long after its reply cannot undo a later command.
fn store_events(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let flags = args.get(3).and_then(NotifyFlags::parse).ok_or(SYNTAX)?;
    let (revision, _) = call.store().keyspace_events();
    if args.get(4) == Some(revision.to_string().as_bytes()) {
        call.store_mut().set_keyspace_events(flags);
    }
    Ok(Reply::OK)
}

fn get(call: &mut LocalCall<'_>, args: Args<'_>) -> Outcome {
    let mut steps = 0;
    let mut is_asked = |name: &str| {
        args.iter().skip(2).any(|pattern| {
            glob::matches_counted(&pattern.to_ascii_lowercase(), name.as_bytes(), &mut steps)
        })
    };
    let asked = settings::parameters().into_iter().filter(|parameter| is_asked(parameter.name));
    let pair = |parameter: &Parameter| {
        let value = match parameter.name {
            "maxmemory" => call.memory_limit.to_string(),
            KEYSPACE_EVENTS => call.keyspace_events.to_string(),
            _ => parameter.value(call.config),
        };
        (Reply::Word(parameter.name), Reply::Bulk(value.into()))
    };
    let reply = Reply::Map(asked.map(pair).collect());
    call.store.work().add(steps);
    Ok(reply)
}
