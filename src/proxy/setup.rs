//! The state of a client's connection, as the replies so far have shown it to the client.
//!
//! A new link gets this state from repeated commands: the login, the watched keys, the settings,
//! the subscriptions and an open transaction. Unanswered commands are not part of it. They are sent
//! again afterwards.

use std::collections::BTreeMap;

use raftkv_base::testing::bugs::{Mutation, is_on};
use raftkv_commands::args::is;
use raftkv_commands::resend::{KeySample, invites_resend};
use raftkv_commands::server::clients::ReplyMode;
use raftkv_commands::server::connection::hello;
use raftkv_proto::integer::parse_integer;
use raftkv_proto::proxy::Cursor;
use raftkv_proto::reply::Protocol;
use raftkv_proto::reply_decoder::Value;

use super::answer::{is_nil, values};
use super::listening::Listening;
use super::request::{Class, Command, Request};
use super::watched::Watched;

/// The commands since `MULTI`.
#[derive(Debug)]
struct Transaction {
    queued: Vec<Request>,
    bytes: usize,
    /// The class of its `EXEC`.
    class: Class,
    /// A command was refused, so `EXEC` must fail on any node.
    is_aborted: bool,
    /// A command has got an error after which the client may resend the transaction.
    invites_resend: bool,
    /// Under `WATCH`, some keys of its commands, including the refused ones.
    keys: KeySample,
}

#[derive(Default, Debug)]
pub(super) struct Setup {
    /// The user name and password of the last successful login.
    login: Option<[Vec<u8>; 2]>,
    pub(crate) is_resp3: bool,
    pub(crate) database: u8,
    /// The last command that has changed each of the simple settings.
    settings: BTreeMap<&'static str, Command>,
    /// Each `CLIENT TRACKING ON` since tracking was last off. They can add prefixes.
    tracking: Vec<Command>,
    /// The client ID to which tracking sends its invalidations. It is valid on one node only.
    pub(crate) redirect: Option<i64>,
    /// A `CLIENT CACHING` that the next command uses up.
    caching: Option<Command>,
    pub(crate) listening: Listening,
    transaction: Option<Transaction>,
    pub(crate) watched: Watched,
    /// The watch and the keys of a refused transaction. No link has this watch.
    refused: Option<Box<(Watched, KeySample)>>,
    is_silent: bool,
    skips_next: bool,
    /// Why a new link cannot get the same state, if there is a reason besides tracking.
    obstacle: Option<&'static str>,
}

impl Setup {
    /// The user whose sessions the connection can use.
    pub(crate) fn user(&self) -> &[u8] {
        self.login.as_ref().map_or(b"default", |[user, _]| user)
    }

    /// Like [`Setup::user`], but empty without a login.
    pub(crate) fn login_name(&self) -> &[u8] {
        self.login.as_ref().map_or(b"", |[user, _]| user)
    }

    pub(crate) fn has_login(&self) -> bool {
        self.login.is_some()
    }

    /// The class of `EXEC`, if a transaction is open.
    pub(crate) fn exec_class(&self) -> Option<Class> {
        self.transaction.as_ref().map(|transaction| transaction.class)
    }

    /// Whether the client caches keys, and relies on this connection for their invalidation.
    pub(crate) fn has_cache(&self) -> bool {
        !self.tracking.is_empty() || self.listening.receives_invalidations()
    }

    pub(crate) fn is_tracking(&self) -> bool {
        !self.tracking.is_empty()
    }

    /// Whether the client expects pushes, and so needs a link even while it sends nothing.
    pub(crate) fn expects_pushes(&self) -> bool {
        !self.tracking.is_empty() || !self.listening.is_empty()
    }

    /// Why the connection must be closed if its link fails.
    pub(crate) fn obstacle(&self) -> Option<&'static str> {
        let redirects = self.redirect.is_some() || self.listening.receives_invalidations();
        self.obstacle.or(redirects.then_some("its tracking is redirected to a client ID"))
    }

    pub(crate) fn forbid_resuming(&mut self, reason: &'static str) {
        self.obstacle = Some(reason);
    }

    pub(crate) fn bytes(&self) -> usize {
        let refused = self.refused.as_ref().map_or(0, |refused| refused.0.bytes());
        self.transaction.as_ref().map_or(0, |it| it.bytes) + self.watched.bytes() + refused
    }

    /// Whether queueing this command shows its transaction to be the resend of a refused one.
    pub(crate) fn is_resend(&self, request: &Request) -> bool {
        let both = self.refused.as_deref().zip(request.spec);
        both.is_some_and(|((_, keys), spec)| keys.overlaps((spec, request.command.args())))
    }

    /// Puts the open transaction under the refused one's watch, from the next link on.
    pub(crate) fn guard_resend(&mut self) {
        if let (Some(refused), Some(transaction)) = (self.refused.take(), &mut self.transaction) {
            (self.watched, transaction.keys) = *refused;
            self.watched.is_kept = true;
        }
    }

    /// Makes the resend of a refused transaction abort, because its revisions are no longer valid.
    pub(crate) fn lose_kept_watch(&mut self) {
        self.refused.iter_mut().for_each(|refused| refused.0.lose());
    }

    pub(crate) fn open_transaction(&mut self) {
        let (queued, bytes, is_aborted, invites_resend, keys) = Default::default();
        let class = Class::Read;
        self.transaction.get_or_insert(Transaction {
            queued,
            bytes,
            class,
            is_aborted,
            invites_resend,
            keys,
        });
    }

    /// Forgets what only a connected client needs.
    pub(crate) fn keep_only_login(&mut self) {
        *self = Setup { login: self.login.take(), ..Setup::default() };
    }

    /// Records the reply to the oldest command, and returns whether the client gets it. `start` is
    /// the cursor that came with it. An open transaction takes the command.
    pub(crate) fn record(&mut self, request: &mut Request, reply: &[u8], start: Cursor) -> bool {
        let (name, is_done) = (request.name(), !reply.starts_with(b"-"));
        let is_shown = !(self.is_silent | std::mem::take(&mut self.skips_next));
        if let Some(transaction) = &mut self.transaction {
            transaction.invites_resend |= !is_done && invites_resend(&reply[1..]);
            if let Some(spec) = request.spec.filter(|_| !self.watched.is_empty()) {
                transaction.keys.add((spec, request.command.args()));
            }
        }
        match &mut self.transaction {
            Some(transaction) if name == "discard" && !is_done => {
                transaction.is_aborted = true;
                is_shown
            }
            Some(_) if request.ends_transaction() && name != "reset" => {
                self.end_transaction(name == "exec" && is_done, reply);
                is_shown
            }
            Some(transaction) if name != "reset" => {
                if is_done {
                    let (_, class) = request.classify(Some(transaction.class), false);
                    transaction.class = class.unwrap_or(Class::Once);
                    transaction.bytes += request.command.cost();
                    transaction.queued.push(request.take());
                } else if request.own_class != Class::Last {
                    // As in Redis, these two are refused without aborting the transaction.
                    let is_misplaced =
                        reply.starts_with(b"-ERR ") && matches!(name, "multi" | "watch");
                    transaction.is_aborted |= !is_misplaced && !is_on(Mutation::ProxyForgetsAbort);
                }
                is_shown
            }
            _ if request.own_class < Class::Stateful
                || request.own_class == Class::Read
                || request.is_write() =>
            {
                self.caching = None;
                is_shown
            }
            _ => {
                self.caching.take_if(|_| name != "multi");
                // After NOPERM, NOAUTH or DENIED, no key is watched.
                if name == "watch" && !reply.starts_with(b"-NO") && !reply.starts_with(b"-DENIED") {
                    self.watched.record(self.database, &request.command);
                    self.refused = None;
                }
                let is_forced = is_done && self.apply(request, reply, start);
                let is_suppressed =
                    is_done && matches!(request.reply_mode, Some(ReplyMode::Off | ReplyMode::Skip));
                (is_shown || is_forced) && !is_suppressed
            }
        }
    }

    fn end_transaction(&mut self, is_executed: bool, reply: &[u8]) {
        let Transaction { queued, invites_resend, keys, .. } =
            self.transaction.take().expect("a transaction is open");
        let watched = std::mem::take(&mut self.watched);
        self.caching = None;
        if invites_resend && !watched.is_empty() && !is_on(Mutation::RefusalEndsWatch) {
            self.refused = Some(Box::new((watched, keys)));
        }
        let changes = |it: &Request| {
            matches!(it.own_class, Class::Stateful | Class::Alone)
                && !matches!(it.name(), "unwatch" | "config|set")
        };
        if !is_executed || !queued.iter().any(changes) {
            return;
        }
        match values(reply).next().filter(|_| !is_nil(reply)) {
            Some(Value::Array(results)) => {
                let done = queued
                    .iter()
                    .zip(results)
                    .filter(|(_, result)| !matches!(result, Value::Error(_)));
                done.for_each(|(request, _)| _ = self.apply(request, b"", Cursor::default()));
            }
            _ => self.obstacle = Some("a transaction that changes its settings was aborted"),
        }
    }

    /// Applies a command that has succeeded. Returns whether its reply is sent in any reply mode.
    fn apply(&mut self, request: &Request, reply: &[u8], start: Cursor) -> bool {
        let (args, command) = (request.command.args(), || request.command.clone());
        // `HELLO` sets a name even for a user who may not run `CLIENT SETNAME`.
        let set_name = |name| Command::new([&b"HELLO"[..], b"2", b"SETNAME", name]);
        let credentials = request.spec.and_then(|spec| spec.credentials?(args));
        self.login = credentials.map(|pair| pair.map(<[u8]>::to_vec)).or(self.login.take());
        match request.name() {
            "hello" => {
                let Ok(wanted) = hello(args) else { return false };
                self.is_resp3 = wanted.protocol.map_or(self.is_resp3, |it| it == Protocol::Resp3);
                self.settings.extend(wanted.name.map(|name| ("client|setname", set_name(name))));
            }
            "select" => self.database = args.get(1).and_then(parse_integer).unwrap_or(0) as u8,
            "readonly" | "readwrite" | "client|readmode" => {
                _ = self.settings.insert("mode", command())
            }
            "client|setname" => {
                self.settings.extend(args.get(2).map(|name| ("client|setname", set_name(name))))
            }
            name @ ("client|no-evict" | "client|no-touch") => {
                self.settings.insert(name, command());
            }
            "client|setinfo" => {
                let is_name = args.get(2).is_some_and(|it| is(it, "lib-name"));
                self.settings.insert(if is_name { "lib-name" } else { "lib-ver" }, command());
            }
            "client|tracking" if args.get(2).is_some_and(|it| is(it, "off")) => {
                (self.tracking, self.redirect) = (Vec::new(), None);
            }
            "client|tracking" => {
                let id = args.iter().skip_while(|it| !is(it, "redirect")).nth(1);
                self.redirect = id.and_then(parse_integer).or(self.redirect);
                if self.tracking.last() != Some(&request.command) {
                    self.tracking.push(command());
                }
            }
            "client|caching" => self.caching = Some(command()),
            "client|reply" => {
                match request.reply_mode {
                    Some(ReplyMode::Off) => self.is_silent = true,
                    Some(ReplyMode::Skip) => self.skips_next = true,
                    _ => self.is_silent = false,
                }
                return true;
            }
            "multi" => self.open_transaction(),
            "unwatch" => (self.watched, self.refused) = Default::default(),
            "monitor" => self.obstacle = Some("MONITOR shows the commands of one node"),
            "reset" => {
                let mut settings = std::mem::take(&mut self.settings);
                settings
                    .retain(|name, _| name.starts_with("lib-") || name.starts_with("client|no-"));
                *self = Setup { settings, ..Setup::default() };
                return true;
            }
            name => {
                if !self.listening.record(request, reply, start, self.database) {
                    self.obstacle = Some("it watches one prefix in two databases");
                }
                return name.ends_with("subscribe");
            }
        }
        false
    }

    /// The command that gives a new link the same user.
    pub(crate) fn login(&self) -> Option<Command> {
        self.login.as_ref().map(|[user, password]| Command::new([&b"AUTH"[..], user, password]))
    }

    pub(crate) fn replay_watches(&self) -> Vec<Command> {
        self.watched.replay(self.database)
    }

    /// The commands that follow the login and the watched keys, without those of the transaction.
    /// Each must succeed.
    pub(crate) fn replay(&self) -> Vec<Command> {
        let mut commands = Vec::new();
        commands.extend(self.settings.values().cloned());
        commands.extend(self.is_resp3.then(|| Command::new([&b"HELLO"[..], b"3"])));
        if self.database > 0 && !is_on(Mutation::ProxyForgetsDatabase) {
            commands.push(Command::new([b"SELECT", self.database.to_string().as_bytes()]));
        }
        commands.extend(self.tracking.iter().cloned());
        self.listening.replay(self.database, &mut commands);
        commands.extend(self.caching.clone());
        if self.transaction.is_some() && !is_on(Mutation::ProxyForgetsMulti) {
            commands.push(Command::new([&b"MULTI"[..]]));
        }
        commands
    }

    /// The commands to queue after [`Setup::replay`]. If one is refused, the node aborts `EXEC`.
    pub(crate) fn queued(&self) -> impl Iterator<Item = &Command> {
        self.transaction.iter().flat_map(|it| &it.queued).map(|request| &request.command)
    }

    pub(crate) fn is_aborted(&self) -> bool {
        self.transaction.as_ref().is_some_and(|transaction| transaction.is_aborted)
    }
}
