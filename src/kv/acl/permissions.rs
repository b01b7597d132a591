//! Whether a user may run a command. This runs at apply time too, so for a logged command its
//! result must not change without a new command set.

use std::sync::Arc;

use super::{User, legacy};
use crate::kv::commands::data::{lease, session, transaction, txn};
use crate::kv::commands::server::{pubsub, tracking};
use crate::kv::commands::{self, Access, Command, Flags, Target, introspection};
use crate::kv::glob;
use crate::kv::state::scope::Scope;
use crate::kv::state::store::Store;
use crate::limits;
use crate::proto::args::Args;
use crate::proto::batch::BatchCommand;
use crate::proto::reply::{Reply, escape_echo};
use crate::types::CommandSet;

/// What was denied, and its name.
#[derive(Debug, Clone, PartialEq)]
pub struct Denial {
    pub reason: &'static str,
    pub object: String,
}

impl Denial {
    pub fn reply(&self) -> Reply {
        let action = match self.reason {
            "command" => format!("run the '{}' command", self.object),
            kind => format!("access one of the {kind}s used as arguments"),
        };
        Reply::Error(format!("NOPERM this user has no permissions to {action}").into())
    }
}

fn require(is_allowed: bool, reason: &'static str, object: &[u8]) -> Result<(), Denial> {
    if is_allowed {
        Ok(())
    } else {
        Err(Denial { reason, object: escape_echo(object, limits::ECHO_BYTES) })
    }
}

/// A deleted or disabled user may do nothing.
pub fn check(
    user: Option<&Arc<User>>,
    store: &Store,
    scope: Scope,
    command: &Command,
    args: Args<'_>,
) -> Result<(), Denial> {
    match user.filter(|user| user.is_enabled) {
        Some(user) => user.check(store, scope, command, args),
        None => require(false, "command", command.name.as_bytes()),
    }
}

impl User {
    pub fn check(
        &self,
        store: &Store,
        scope: Scope,
        command: &Command,
        args: Args<'_>,
    ) -> Result<(), Denial> {
        if self.has_all_commands
            && self.commands.is_empty()
            && self.has_all_keys()
            && self.channels == ["*"]
        {
            return Ok(());
        }
        if let Some(owner) = session::owner(store, command, args) {
            require(owner == self.name.as_bytes(), "session", b"")?;
        }
        let mut result = Ok(());
        let mut nested = |command: &Command, args: Args<'_>| {
            if result.is_ok() {
                result = self.check(store, scope, command, args);
            }
        };
        let sent = session::sent(BatchCommand { code: command.code, args });
        if sent.code != command.code {
            commands::by_code(sent.code).into_iter().for_each(|inner| nested(inner, sent.args));
            return result;
        }
        if transaction::is_composite(command.code) {
            transaction::each_command(args, &mut nested);
            return result;
        }
        if command.code == txn::CODE {
            txn::each_command(args, &mut nested);
        }
        let is_legacy = store.command_set() < CommandSet::FOURTH;
        if let Some(governing) = governing_command(scope, command) {
            self.require_command(governing, args, is_legacy)?;
        }
        if !is_legacy {
            self.check_implied_commands(scope, command, args)?;
        }
        self.check_channels(command, args)?;
        if !self.has_all_keys() {
            visit_targets(store, command, args, &mut |target, access| {
                let (Target::Key(name) | Target::Prefix(name) | Target::Range(name, _)) = target;
                let access = if is_legacy { legacy::access(command, args, access) } else { access };
                if result.is_ok() {
                    result = require(self.may_access(target, access), "key", name);
                }
            });
        }
        result
    }

    /// The part of the check that only the receiving node makes, because it depends on which commands
    /// this build has: a session can evict others, so it is only for users who can write.
    pub fn check_session_use(&self, command: &Command) -> Result<(), Denial> {
        let is_allowed = !matches!(command.name, "session|open" | "session|close")
            || commands::all()
                .flat_map(|command| command.subcommands.iter().chain([command]))
                .any(|command| command.is_write() && self.may_run(command, None));
        require(is_allowed, "command", command.name.as_bytes())
    }

    fn require_command(
        &self,
        command: &Command,
        args: Args<'_>,
        is_legacy: bool,
    ) -> Result<(), Denial> {
        if command.name == "help" {
            let name = commands::full_name(command, args);
            let is_in =
                |category: &str| introspection::help_categories(name).any(|it| it == category);
            return require(self.may_run_named(name, None, is_in), "command", name.as_bytes());
        }
        let is_in = |category: &str| {
            legacy::is_in_category(command.name, category)
                .filter(|_| is_legacy)
                .unwrap_or_else(|| introspection::categories(command).any(|own| own == category))
        };
        let is_allowed = self.may_run_named(command.name, args.get(1), is_in);
        require(is_allowed, "command", command.name.as_bytes())
    }

    /// A request that can do the work of a Redis command needs that command's permission too.
    fn check_implied_commands(
        &self,
        scope: Scope,
        command: &Command,
        args: Args<'_>,
    ) -> Result<(), Denial> {
        let require_one_of = |names: &[&str], first_arg: Option<&[u8]>| {
            let is_allowed = names.iter().any(|name| self.may_run_by_name(name, first_arg));
            require(is_allowed, "command", names[0].as_bytes())
        };
        if scope.is_http && scope.database > 0 {
            require_one_of(&["select"], Some(scope.database.to_string().as_bytes()))?;
        }
        match command.name {
            "txn" => txn::conditions(args).try_for_each(|(key, tests_value)| {
                match (tests_value, scope.is_http) {
                    (true, false) => require_one_of(&["get"], Some(key)),
                    (true, true) => require_one_of(&["get", "cas"], Some(key)),
                    (false, false) => require_one_of(&["get", "exists"], Some(key)),
                    // A conditional DELETE reveals no more than DEL's reply.
                    (false, true) => Ok(()),
                }
            }),
            "kdel" => match (args.get(1).unwrap_or_default(), args.get(2).unwrap_or_default()) {
                ([first, ..], end @ [_, ..]) if *first == u8::MAX || *end <= [first + 1][..] => {
                    Ok(())
                }
                // The range is not within one prefix.
                _ => require_one_of(&["flushdb"], None),
            },
            _ => Ok(()),
        }
    }

    pub fn may_run(&self, command: &Command, first_arg: Option<&[u8]>) -> bool {
        let is_in = |category: &str| introspection::categories(command).any(|own| own == category);
        self.may_run_named(command.name, first_arg, is_in)
    }

    pub fn may_run_by_name(&self, name: &str, first_arg: Option<&[u8]>) -> bool {
        introspection::find(name.as_bytes()).is_some_and(|command| self.may_run(command, first_arg))
    }

    fn may_run_named(
        &self,
        command: &str,
        first_arg: Option<&[u8]>,
        is_in_category: impl Fn(&str) -> bool,
    ) -> bool {
        let matches = |rule: &&String| match &rule[1..] {
            category if category.starts_with('@') => is_in_category(category),
            name => {
                name == command
                    || Some(name) == command.split('|').next()
                    || name.split_once('|').zip(first_arg).is_some_and(|((name, arg), given)| {
                        name == command && given.eq_ignore_ascii_case(arg.as_bytes())
                    })
            }
        };
        self.commands
            .iter()
            .rfind(matches)
            .map_or(self.has_all_commands, |rule| rule.starts_with('+'))
    }

    /// A prefix or a range must lie within one pattern of the form `literal*`.
    pub fn may_access(&self, target: Target<'_>, access: Access) -> bool {
        let mut sufficient = self.keys.iter().filter(|pattern| match access {
            Access::Metadata => true,
            Access::Read => pattern.reads,
            Access::Write => pattern.writes,
            Access::ReadWrite => pattern.reads && pattern.writes,
        });
        sufficient.any(|pattern| {
            let literal = || {
                pattern
                    .glob
                    .strip_suffix('*')
                    .filter(|literal| !literal.contains(['*', '?', '[', '\\']))
                    .map(str::as_bytes)
            };
            match target {
                Target::Key(key) => glob::matches_counted(pattern.glob.as_bytes(), key, &mut 0),
                Target::Prefix(prefix) => {
                    literal().is_some_and(|literal| prefix.starts_with(literal))
                }
                // Patterns are UTF-8, so the last byte has a successor.
                Target::Range(start, end) => literal().is_some_and(|literal| {
                    start.starts_with(literal)
                        && literal.split_last().is_none_or(|(last, head)| {
                            !end.is_empty() && *end <= *[head, &[last + 1]].concat()
                        })
                }),
            }
        })
    }

    /// As in Redis, a subscription to a pattern needs exactly that pattern. A Sentinel client may
    /// also hear what a Sentinel would announce.
    pub fn may_use_channel(&self, command: &str, name: &[u8]) -> bool {
        let is_pattern = command == "psubscribe";
        let is_granted = self.channels.iter().map(String::as_bytes).any(|own| {
            own == b"*"
                || if is_pattern { own == name } else { glob::matches_counted(own, name, &mut 0) }
        });
        is_granted
            || command == "subscribe"
                && pubsub::is_sentinel_channel(name)
                && self.may_run_by_name("sentinel|get-master-addr-by-name", None)
    }

    fn check_channels(&self, command: &Command, args: Args<'_>) -> Result<(), Denial> {
        let count = match command.name {
            "publish" | "spublish" => 1,
            "subscribe" | "ssubscribe" | "psubscribe" => usize::MAX,
            _ => 0,
        };
        args.iter()
            .skip(1)
            .take(count)
            .try_for_each(|name| require(self.may_use_channel(command.name, name), "channel", name))
    }
}

/// The command whose permission is needed; `None` if every user has it.
fn governing_command(scope: Scope, command: &Command) -> Option<&Command> {
    match command.name {
        // Sessions only make other commands safe to retry; see `check_session_use`.
        "session|open" | "session|close" | "raft|health" => None,
        "txn" | "ping" if scope.is_http => None,
        "kinfo" | "getrev" | "pttl" if scope.is_http => commands::lookup(b"get"),

        _ => Some(command).filter(|command| !command.flags.contains(Flags::NO_AUTH)),
    }
}

/// The declared targets, and what a command reaches without naming it.
fn visit_targets(
    store: &Store,
    command: &Command,
    args: Args<'_>,
    visit: &mut dyn FnMut(Target<'_>, Access),
) {
    let is = |word: &[u8], name: &str| word.eq_ignore_ascii_case(name.as_bytes());
    let everything = Target::Prefix(b"");
    match command.name {
        "flushall" | "flushdb" => visit(everything, Access::Write),
        "swapdb" => visit(everything, Access::ReadWrite),
        "randomkey" | "monitor" | "raft|export" | "slowlog|get" => visit(everything, Access::Read),
        "keys" | "scan" => {
            let options = args.iter().zip(args.iter().skip(1)).step_by(2);
            let pattern = options
                .filter(|(name, _)| is(name, "keys") || is(name, "match"))
                .last()
                .unwrap_or_default()
                .1;
            visit(Target::Prefix(&glob::literal_prefix(pattern)), Access::Read);
        }
        "set" => {
            // Attaching a key to another user's lease would keep that user from renewing it.
            let lease = commands::data::set::lease(args)
                .and_then(|id| store.leases().get(id, store.clock()));
            lease
                .and_then(|lease| lease.keys.first())
                .inspect(|key| visit(Target::Key(store.split(key).1), Access::Write));
            let reads = commands::data::set::reads_value(args);
            visit(
                Target::Key(args.get(1).unwrap_or_default()),
                if reads { Access::ReadWrite } else { Access::Write },
            );
        }
        // The commands inside it are checked on their own.
        "txn" => {
            txn::conditions(args).for_each(|(key, _)| visit(Target::Key(key), Access::Read));
            if store.command_set() < CommandSet::FOURTH {
                txn::each_command(args, &mut |inner, args| {
                    commands::visit_targets(inner, args, &mut |target, access| {
                        visit(target, legacy::access(inner, args, access))
                    })
                });
            }
        }
        "client|tracking" => {
            if let Ok(Some(tracking)) = tracking::parse(args)
                && tracking.mode == tracking::Mode::Broadcast
            {
                tracking
                    .prefixes
                    .iter()
                    .for_each(|prefix| visit(Target::Prefix(prefix), Access::Read));
                if tracking.prefixes.is_empty() {
                    visit(everything, Access::Read);
                }
            }
        }
        "lease|keepalive" | "lease|revoke" | "lease|ttl" | "lease|attach" => {
            commands::visit_targets(command, args, &mut |target, access| visit(target, access));
            let lease = lease::lease_id(args.get(2))
                .ok()
                .and_then(|id| store.leases().get(id, store.clock()));
            for key in lease.iter().flat_map(|lease| &lease.keys) {
                visit(
                    Target::Key(store.split(key).1),
                    if command.is_write() { Access::Write } else { Access::Read },
                );
            }
        }
        _ => commands::visit_targets(command, args, &mut |target, access| visit(target, access)),
    }
}
