//! Whether a user may run a command. This runs at apply time too, so for a logged command its
//! result must not change without a new command set.

use std::sync::Arc;

use super::User;
use crate::kv::commands::data::{lease, session, transaction, txn};
use crate::kv::commands::server::tracking;
use crate::kv::commands::{self, Access, Command, Flags, Target, introspection};
use crate::kv::glob;
use crate::kv::state::scope::Scope;
use crate::kv::state::store::Store;
use crate::limits;
use crate::proto::args::Args;
use crate::proto::batch::BatchCommand;
use crate::proto::reply::{Reply, escape_echo};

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
        if let Some(governing) = governing_command(scope, command) {
            require(self.may_run(governing, args.get(1)), "command", governing.name.as_bytes())?;
        }
        self.check_channels(command, args)?;
        if !self.has_all_keys() {
            visit_targets(store, command, args, &mut |target, access| {
                let (Target::Key(name) | Target::Prefix(name) | Target::Range(name, _)) = target;
                if result.is_ok() {
                    result = require(self.may_access(target, access), "key", name);
                }
            });
        }
        result
    }

    pub fn may_run(&self, command: &Command, first_arg: Option<&[u8]>) -> bool {
        let matches = |rule: &&String| match &rule[1..] {
            category if category.starts_with('@') => {
                introspection::categories(command).any(|own| own == category)
            }
            name => {
                name == command.name
                    || Some(name) == command.name.split('|').next()
                    || name.split_once('|').zip(first_arg).is_some_and(|((name, arg), given)| {
                        name == command.name && given.eq_ignore_ascii_case(arg.as_bytes())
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
        let mut sufficient = self.keys.iter().filter(|pattern| {
            (pattern.reads || access == Access::Write) && (pattern.writes || access == Access::Read)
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

    /// As in Redis, a subscription to a pattern needs exactly that pattern.
    pub fn may_use_channel(&self, name: &[u8], is_pattern: bool) -> bool {
        self.channels.iter().map(String::as_bytes).any(|own| {
            own == b"*"
                || if is_pattern { own == name } else { glob::matches_counted(own, name, &mut 0) }
        })
    }

    fn check_channels(&self, command: &Command, args: Args<'_>) -> Result<(), Denial> {
        let count = match command.name {
            "publish" | "spublish" => 1,
            "subscribe" | "ssubscribe" | "psubscribe" => usize::MAX,
            _ => 0,
        };
        args.iter().skip(1).take(count).try_for_each(|name| {
            require(self.may_use_channel(name, command.name == "psubscribe"), "channel", name)
        })
    }
}

/// The command whose permission is needed; `None` if every user has it.
fn governing_command(scope: Scope, command: &Command) -> Option<&Command> {
    match command.name {
        // Sessions only make other commands safe to retry.
        "session|open" | "session|close" => None,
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
