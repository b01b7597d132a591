//! Whether a user may run a command. This runs at apply time too, so for a logged command its
//! result must not change without a new command set.

use std::sync::Arc;

use raftkv_base::limits;
use raftkv_base::testing::steps;
use raftkv_base::types::SessionId;
use raftkv_commands::clauses::Test;
use raftkv_commands::logged::Logged;
use raftkv_commands::{
    Access, Channels, Flags, Group, HELP, Scope, Spec, Stop, Table, Target, Trait, clauses, glob,
    logged,
};
use raftkv_proto::args::Args;
use raftkv_proto::integer::parse_integer;
use raftkv_proto::reply::{Reply, escape_echo};

use super::{DEFAULT, User};
use crate::legacy;
use crate::state::scope::SESSION_OWNERS;
use crate::state::store::Store;

/// The channels on which Sentinel clients expect to hear only from a Sentinel.
const SENTINEL_CHANNELS: &str = "\
    +switch-master +sdown -sdown +odown -odown +slave +sentinel -dup-sentinel +reboot \
    +reset-master +new-epoch +try-failover +elected-leader +failover-end \
    +failover-end-for-timeout +promoted-slave +selected-slave +convert-to-slave \
    +fix-slave-config +role-change -role-change +slave-reconf-sent +slave-reconf-inprog \
    +slave-reconf-done +replica-reconf-done +tilt -tilt +monitor -monitor __sentinel__:hello";

pub(crate) fn is_sentinel_channel(name: &[u8]) -> bool {
    matches!(name, [b'+' | b'-' | b'_', ..])
        && SENTINEL_CHANNELS.split(' ').any(|reserved| reserved.as_bytes() == name)
}

/// What was denied, and its name.
#[derive(Debug, Clone, PartialEq)]
pub struct Denial {
    pub reason: &'static str,
    pub object: String,
}

impl Denial {
    /// The wording of Redis 7.
    pub fn reply(&self, user: &str) -> Reply {
        let text = match self.reason {
            "command" => {
                format!("User {user} has no permissions to run the '{}' command", self.object)
            }
            "database" => return self.logged_reply(),
            kind => format!("No permissions to access a {kind}"),
        };
        Reply::Error(format!("NOPERM {text}").into())
    }

    /// The wording of Redis 6, for replies that every release must compute alike from the log.
    pub fn logged_reply(&self) -> Reply {
        Reply::Error(self.message().into())
    }

    fn message(&self) -> String {
        let action = match self.reason {
            "command" => format!("run the '{}' command", self.object),
            "database" => return "NOPERM No permissions to access database".to_owned(),
            kind => format!("access one of the {kind}s used as arguments"),
        };
        format!("NOPERM this user has no permissions to {action}")
    }
}

impl From<Denial> for Stop {
    fn from(denial: Denial) -> Stop {
        denial.message().into()
    }
}

fn require(is_allowed: bool, reason: &'static str, object: &[u8]) -> Result<(), Denial> {
    if is_allowed {
        Ok(())
    } else {
        Err(Denial { reason, object: escape_echo(object, limits::ECHO_BYTES) })
    }
}

fn named_session(spec: &Spec, args: Args<'_>) -> Option<SessionId> {
    match Logged::decode(spec.logged(args)) {
        Logged::InSession { mark, .. } => Some(mark.session),
        _ if spec.has(Trait::NamesSession) => {
            Some(SessionId(parse_integer(args.get(2)?)?.try_into().ok()?))
        }
        _ => None,
    }
}

/// Valkey's rule: the command takes keys, or is in a category for data.
fn uses_selected_database(spec: &Spec) -> bool {
    let is_exempt = spec.has(Trait::Unrestricted)
        || spec.has(Trait::Etcd)
        || matches!(spec.name, "swapdb" | "config|events" | "raft|store-fence");
    let has_keys =
        spec.keys.first > 0 && spec.group != Group::PubSub || spec.has(Trait::MovableKeys);
    !is_exempt
        && (has_keys || spec.categories().any(|it| matches!(it, "@keyspace" | "@read" | "@write")))
}

/// What a check depends on besides the user and the command.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    pub table: &'a Table,
    pub store: &'a Store,
    pub scope: Scope,
}

impl Context<'_> {
    /// Like `Context::check`, but a deleted or disabled user may do nothing.
    #[inline]
    pub fn check_enabled(
        self,
        user: Option<&Arc<User>>,
        spec: &Spec,
        args: Args<'_>,
    ) -> Result<(), Denial> {
        match user.filter(|user| user.is_enabled) {
            Some(user) => self.check(user, spec, args),
            None => require(false, "command", spec.name.as_bytes()),
        }
    }

    /// Checks a command, and every command that it carries, against a user's rules.
    #[inline]
    pub(crate) fn check(self, user: &User, spec: &Spec, args: Args<'_>) -> Result<(), Denial> {
        let summary = user.summary(self.table);
        let is_allowed = summary.is_unrestricted
            || !self.scope.is_http && !self.is_legacy() && summary.allows(spec, args);
        if is_allowed { Ok(()) } else { self.check_restricted(user, spec, args) }
    }

    pub(super) fn check_restricted(
        self,
        user: &User,
        spec: &Spec,
        args: Args<'_>,
    ) -> Result<(), Denial> {
        self.check_session(user, spec, args)?;
        let sent = logged::sent(spec.logged(args));
        if sent.code != spec.code {
            let inner = self.table.by_code(sent.code);
            return inner.map_or(Ok(()), |inner| self.check(user, inner, sent.args));
        }
        if logged::is_exec(spec.code) {
            return logged::statements_with_databases(args).try_for_each(|(database, inner)| {
                let scope =
                    Scope { database: database.unwrap_or(self.scope.database), ..self.scope };
                let spec = self.table.by_code(inner.code).filter(|it| !logged::is_exec(it.code));
                spec.map_or(Ok(()), |spec| Context { scope, ..self }.check(user, spec, inner.args))
            });
        }
        let mut result = Ok(());
        self.table.visit_carried(sent, &mut |inner, args| {
            if result.is_ok() {
                result = self.check(user, inner, args);
            }
        });
        // One set of rules must allow the whole command. As in Redis, the denial that is reported
        // comes from the set that allows the most arguments.
        let progress = |denial: &Denial| {
            let position = args.iter().position(|arg| arg == denial.object.as_bytes());
            (denial.reason != "database")
                .then_some((denial.reason != "command").then_some(position))
        };
        let mut verdict = self.check_rules(user, spec, args, &result);
        for selector in &user.selectors {
            let Err(denial) = &verdict else { break };
            let other = self.check_rules(selector, spec, args, &result);
            if other.as_ref().err().is_none_or(|other| progress(other) > progress(denial)) {
                verdict = other;
            }
        }
        verdict
    }

    /// Checks a command against one set of rules. `carried` is the verdict on the commands in it.
    fn check_rules(
        self,
        user: &User,
        spec: &Spec,
        args: Args<'_>,
        carried: &Result<(), Denial>,
    ) -> Result<(), Denial> {
        if user.databases.is_some() {
            self.check_databases(user, spec, args)?;
        }
        let mut result = carried.clone();
        if let Some(governing) = self.governing_command(spec) {
            self.require_command(user, governing, args)?;
        }
        if !self.is_legacy() {
            self.check_implied_commands(user, spec, args)?;
        }
        if let Some(usage) = spec.channels {
            let publishes = matches!(usage, Channels::Publish | Channels::PublishShard);
            for name in args.iter().skip(1).take(if publishes { 1 } else { usize::MAX }) {
                require(user.may_use_channel(self.table, usage, name), "channel", name)?;
            }
        }
        if !user.has_all_keys() {
            self.visit_targets(spec, args, &mut |target, access| {
                let (Target::Key(name) | Target::Prefix(name) | Target::Range(name, _)) = target;
                let access =
                    if self.is_legacy() { legacy::access(spec, args, access) } else { access };
                if result.is_ok() {
                    result = require(user.may_access(target, access), "key", name);
                }
            });
        }
        result
    }

    /// As in Valkey, a denial names the database if the command does, and otherwise the command.
    fn check_databases(self, user: &User, spec: &Spec, args: Args<'_>) -> Result<(), Denial> {
        let others = spec.databases.map(|find| find(self.store, args)).unwrap_or_default();
        if let Some(denied) = others.into_iter().find(|it| !user.may_use_database(*it)) {
            return require(false, "database", denied.to_string().as_bytes());
        }
        let is_allowed = if spec.has(Trait::AllDatabases) {
            (0..limits::DATABASES).all(|database| user.may_use_database(database))
        } else {
            user.may_use_database(self.scope.database) || !uses_selected_database(spec)
        };
        require(is_allowed, "database", spec.name.as_bytes())
    }

    fn is_legacy(self) -> bool {
        !self.store.command_set().has_redis_permissions()
    }

    /// Only its owner may use or close an open session.
    fn check_session(self, user: &User, spec: &Spec, args: Args<'_>) -> Result<(), Denial> {
        let Some(id) = named_session(spec, args) else { return Ok(()) };
        let (name, batch_user) = (user.name.as_bytes(), &self.store.batch_user);
        let is_stated = batch_user.name() == name;
        if is_stated && batch_user.session.get() == Some(id) || !self.store.sessions.contains(id) {
            return Ok(());
        }
        let owner = self.store.internal(SESSION_OWNERS, &id.0.to_le_bytes());
        require(owner.unwrap_or(DEFAULT.as_bytes()) == name, "session", b"")?;
        batch_user.session.set(is_stated.then_some(id));
        Ok(())
    }

    /// The command whose permission is needed; `None` if every user has it.
    fn governing_command(self, spec: &Spec) -> Option<&Spec> {
        if self.scope.is_http && spec.has(Trait::GetOverHttp) {
            return self.table.lookup(b"get");
        }
        let is_unrestricted = spec.has(Trait::Unrestricted)
            || self.scope.is_http && spec.has(Trait::UnrestrictedOverHttp)
            || spec.flags.contains(Flags::NO_AUTH);
        match is_unrestricted {
            // It is part of the next `WATCH`, and takes memory from the same budget.
            true if spec.name == "proxy|rewatch" => self.table.lookup(b"watch"),
            true => None,
            false if spec.name == "config|events" => self.table.find(b"config|set"),
            // The receiving node has checked whichever of its two commands the client has sent.
            false if spec.name == "raft|store-fence" => None,
            false => Some(spec),
        }
    }

    fn require_command(self, user: &User, spec: &Spec, args: Args<'_>) -> Result<(), Denial> {
        if std::ptr::eq(spec, &HELP) {
            let name = self.table.full_name(spec, args);
            let container = self.table.lookup(args.get(0).unwrap_or_default()).unwrap_or(spec);
            let is_in = |category: &str| container.is_help_in_category(category);
            return require(user.may_run_named(name, None, is_in), "command", name.as_bytes());
        }
        let is_in = |category: &str| {
            legacy::is_in_category(spec.name, category)
                .filter(|_| self.is_legacy())
                .unwrap_or_else(|| spec.is_in_category(category))
        };
        // Rules that were written for a lock before `ACQUIRE` existed allow it too.
        let may_lock =
            || ["set", "getrev"].iter().all(|it| user.may_run_by_name(self.table, it, None));
        let by_default = || user.has_all_commands || spec.name == "acquire" && may_lock();
        let is_allowed = user.rule_for(spec.name, args.get(1), is_in).unwrap_or_else(by_default);
        require(is_allowed, "command", spec.name.as_bytes())
    }

    /// A request that can do the work of a Redis command needs that command's permission too.
    fn check_implied_commands(
        self,
        user: &User,
        spec: &Spec,
        args: Args<'_>,
    ) -> Result<(), Denial> {
        let Context { table, scope, .. } = self;
        let require_one_of = |names: &[&str], first_arg: Option<&[u8]>| {
            let is_allowed = names.iter().any(|name| user.may_run_by_name(table, name, first_arg));
            require(is_allowed, "command", names[0].as_bytes())
        };
        if scope.is_http && scope.database > 0 {
            require_one_of(&["select"], Some(scope.database.to_string().as_bytes()))?;
        }
        if let Some(name) = spec.implied.and_then(|implied| implied(args)) {
            require_one_of(&[name], None)?;
        }
        if spec.code != logged::TXN {
            return Ok(());
        }
        clauses::conditions(args).try_for_each(|(key, test)| match (test, scope.is_http) {
            (Test::Value(_), false) => require_one_of(&["get"], Some(key)),
            (Test::Value(_), true) => require_one_of(&["get", "cas"], Some(key)),
            (_, false) => require_one_of(&["get", "exists"], Some(key)),
            // A conditional DELETE reveals no more than DEL's reply.
            (_, true) => Ok(()),
        })
    }

    /// Visits the keys, ranges and prefixes on which a command needs a permission.
    fn visit_targets(self, spec: &Spec, args: Args<'_>, visit: &mut dyn FnMut(Target<'_>, Access)) {
        if let Some(permissions) = spec.permissions {
            return permissions(self.store, args, visit);
        }
        if spec.code != logged::TXN {
            return self.table.visit_targets(spec, args, visit);
        }
        // The commands inside it are checked on their own.
        clauses::conditions(args).for_each(|(key, _)| visit(Target::Key(key), Access::Read));
        if self.is_legacy() {
            self.table.visit_carried(spec.logged(args), &mut |inner, args| {
                self.table.visit_targets(inner, args, &mut |target, access| {
                    visit(target, legacy::access(inner, args, access))
                })
            });
        }
    }
}

impl User {
    /// The part of the check that only the receiving node makes. A session can evict others, so it is only
    /// for users who can write, which depends on the commands that this build has. The handlers of `ETCD`
    /// check their grant again, but only a denial here is recorded.
    pub fn check_on_arrival(&self, table: &Table, spec: &Spec) -> Result<(), Denial> {
        let may_write =
            || table.with_subcommands().any(|spec| spec.is_write() && self.may_run_somewhere(spec));
        let needs_grant = spec.has(Trait::Etcd) && !spec.has(Trait::Unrestricted);
        let is_allowed = (!spec.has(Trait::ManagesSessions) || may_write())
            && (!needs_grant || self.may_use_etcd(spec, |_| true));
        require(is_allowed, "command", spec.name.as_bytes())
    }

    /// Whether one set of its rules has the grant for an `ETCD` command, allows it, and passes `allows_keys`.
    pub fn may_use_etcd(&self, spec: &Spec, mut allows_keys: impl FnMut(&User) -> bool) -> bool {
        let names_it = |rule: &String| rule == "+etcd" || rule.strip_prefix('+') == Some(spec.name);
        self.is_enabled
            && self.rule_sets().any(|rules| {
                (*self.name == *DEFAULT || rules.commands.iter().any(names_it))
                    && rules.may_run(spec, None)
                    && (rules.has_all_keys() || allows_keys(rules))
            })
    }

    /// Whether its own rules or one of its selectors allow the command, on any keys.
    pub(crate) fn may_run_somewhere(&self, spec: &Spec) -> bool {
        self.rule_sets().any(|rules| rules.may_run(spec, None))
    }

    pub(super) fn may_run(&self, spec: &Spec, first_arg: Option<&[u8]>) -> bool {
        self.may_run_named(spec.name, first_arg, |category| spec.is_in_category(category))
    }

    pub fn may_run_by_name(&self, table: &Table, name: &str, first_arg: Option<&[u8]>) -> bool {
        steps::count();
        table.find(name.as_bytes()).is_some_and(|spec| self.may_run(spec, first_arg))
    }

    fn may_run_named(
        &self,
        command: &str,
        first_arg: Option<&[u8]>,
        is_in_category: impl Fn(&str) -> bool,
    ) -> bool {
        self.rule_for(command, first_arg, is_in_category).unwrap_or(self.has_all_commands)
    }

    /// Whether the last rule that matches a command allows it.
    fn rule_for(
        &self,
        command: &str,
        first_arg: Option<&[u8]>,
        is_in_category: impl Fn(&str) -> bool,
    ) -> Option<bool> {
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
        self.commands.iter().rfind(matches).map(|rule| rule.starts_with('+'))
    }

    /// Its sets of rules that allow both a database and a command.
    pub fn rule_sets_in(
        &self,
        database: u8,
        table: &Table,
        command: &str,
    ) -> impl Iterator<Item = &User> {
        self.rule_sets().filter(move |rules| {
            rules.may_use_database(database) && rules.may_run_by_name(table, command, None)
        })
    }

    /// Whether it may read these keys, and so learn their names.
    pub fn may_see(&self, database: u8, target: Target<'_>) -> bool {
        let mut rule_sets = self.rule_sets().filter(|rules| rules.may_use_database(database));
        rule_sets.any(|rules| rules.may_access(target, Access::Read))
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
            match target {
                Target::Key(key) => glob::matches_counted(pattern.glob.as_bytes(), key, &mut 0),
                Target::Prefix(prefix) => {
                    pattern.prefix().is_some_and(|literal| prefix.starts_with(literal))
                }
                // Patterns are UTF-8, so the last byte has a successor.
                Target::Range(start, end) => pattern.prefix().is_some_and(|literal| {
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
    pub fn may_use_channel(&self, table: &Table, usage: Channels, name: &[u8]) -> bool {
        let is_pattern = usage == Channels::SubscribePattern;
        let is_granted = self.channels.iter().map(String::as_bytes).any(|own| {
            own == b"*"
                || if is_pattern { own == name } else { glob::matches_counted(own, name, &mut 0) }
        });
        is_granted
            || usage == Channels::Subscribe
                && is_sentinel_channel(name)
                && self.may_run_by_name(table, "sentinel|get-master-addr-by-name", None)
    }
}
