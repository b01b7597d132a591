//! A client's command, and how it may be sent and resent.

use raftkv_base::limits;
use raftkv_base::types::{Instant, RequestSeq};
use raftkv_commands::abandoned::Digest;
use raftkv_commands::collections::blocking::with_wait;
use raftkv_commands::data::session::parse_do;
use raftkv_commands::server::clients::{ReplyMode, reply_mode};
use raftkv_commands::server::config::sets_keyspace_events;
use raftkv_commands::{Flags, Group, Spec, TABLE, Trait};
use raftkv_proto::args::{Args, push_arg};

/// A command that owns its arguments.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(super) struct Command {
    pub(crate) count: u32,
    pub(crate) bytes: Vec<u8>,
}

impl Command {
    pub(crate) fn new<'a>(args: impl IntoIterator<Item = &'a [u8]>) -> Command {
        let mut bytes = Vec::new();
        let count = args.into_iter().map(|arg| push_arg(&mut bytes, arg)).count() as u32;
        Command { count, bytes }
    }

    /// A command that every node refuses. Like any refusal, that aborts an open transaction.
    pub(crate) fn invalid() -> Command {
        Command::new([&b"PROXY"[..]])
    }

    pub(crate) fn args(&self) -> Args<'_> {
        Args::new(self.count, &self.bytes)
    }

    pub(crate) fn cost(&self) -> usize {
        self.bytes.len() + limits::PROXY_COMMAND_COST
    }
}

/// The buffers of answered commands, so that a small command needs no allocation.
#[derive(Default)]
pub(super) struct SpareBuffers(Vec<Vec<u8>>);

impl SpareBuffers {
    const BUFFER_BYTES: usize = 192;
    const MOST_BUFFERS: usize = 2048;

    pub(crate) fn take(&mut self) -> Vec<u8> {
        self.0.pop().unwrap_or_else(|| Vec::with_capacity(Self::BUFFER_BYTES))
    }

    pub(crate) fn put(&mut self, mut buffer: Vec<u8>) {
        if buffer.capacity() == Self::BUFFER_BYTES && self.0.len() < Self::MOST_BUFFERS {
            buffer.clear();
            self.0.push(buffer);
        }
    }
}

/// How a command is sent, and what happens to it if its link fails.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Class {
    /// It changes nothing and reads no data, like `PING`. It is simply sent again.
    Free,
    /// It changes only its link, like `SELECT` or a command that is queued after `MULTI`. A new
    /// link starts from the state before it.
    Stateful,
    /// It reads data. If a write may follow before its reply, it is numbered too, so that a second
    /// copy returns the first one's reply and cannot see that write.
    Read,
    /// A read that is too slow for the log, like `KEYS`. Later writes wait for its reply instead.
    SlowRead,
    /// It is numbered, and keeps its number when it is sent again.
    Write,
    /// A blocking write, like `BLPOP`. It is numbered, and sent alone or with further pops.
    Pop,
    /// It blocks but takes nothing, like `XREAD BLOCK` or `WAIT`. It is sent alone.
    Wait,
    /// What follows depends on its result, as with `AUTH`. It is sent alone, and can be repeated.
    /// A write for which no session could be opened is sent in the same way, because it cannot run.
    Alone,
    /// It is neither repeatable nor numbered, like `CONFIG SET`. It is sent alone. If its link
    /// fails, the client's connection is closed.
    Once,
    /// The proxy answers it and then closes the connection.
    Last,
}

impl Class {
    pub(crate) fn is_sent_alone(self) -> bool {
        self >= Class::Pop
    }

    pub(crate) fn blocks(self) -> bool {
        matches!(self, Class::Pop | Class::Wait)
    }
}

/// The commands that change their connection and may be pipelined. `setup.rs` records them.
const STATEFUL: [&str; 22] = [
    "select",
    "readonly",
    "readwrite",
    "client|readmode",
    "client|setname",
    "client|setinfo",
    "client|no-evict",
    "client|no-touch",
    "client|tracking",
    "client|caching",
    "client|reply",
    "multi",
    "watch",
    "unwatch",
    "subscribe",
    "psubscribe",
    "ssubscribe",
    "unsubscribe",
    "punsubscribe",
    "sunsubscribe",
    "kwatch",
    "kunwatch",
];

/// Administrative commands that only report something.
const REPORTS: [&str; 6] =
    ["config|get", "client|list", "role", "lastsave", "slowlog|get", "slowlog|len"];

fn classify(spec: &Spec, args: Args<'_>) -> Class {
    let blocks = spec.flags.contains(Flags::BLOCKING) && with_wait(spec, args, |_| ()).is_some();
    match spec.name {
        _ if spec.is_write() => {
            if blocks {
                Class::Pop
            } else {
                Class::Write
            }
        }
        _ if blocks || spec.has(Trait::Waits) => Class::Wait,
        _ if spec.has(Trait::ListsKeys) || spec.has(Trait::ShowsKeys) => Class::SlowRead,
        _ if spec.is_data() => Class::Read,
        "quit" => Class::Last,
        "auth" | "hello" | "reset" | "discard" => Class::Alone,
        _ if sets_keyspace_events(spec, args) && args.len() == 4 => Class::Alone,
        "session|do" | "script|kill" | "function|kill" | "monitor" => Class::Once,
        name if STATEFUL.contains(&name) => Class::Stateful,
        name if REPORTS.contains(&name) => Class::Free,
        _ if spec.flags.contains(Flags::ADMIN) || spec.group == Group::Raft => Class::Once,
        _ => Class::Free,
    }
}

/// A command that has not been answered yet.
#[derive(Debug)]
pub(super) struct Request {
    pub(crate) command: Command,
    /// `None` if the command is unknown or its arguments are invalid.
    pub(crate) spec: Option<&'static Spec>,
    /// Its class outside a transaction.
    pub(crate) own_class: Class,
    /// Its class when it was last sent.
    pub(crate) class: Class,
    /// The reply that the client gets in place of the node's.
    pub(crate) own_reply: Option<Box<[u8]>>,
    /// What `CLIENT REPLY` asks for. The proxy suppresses replies itself, so the node gets `ON`.
    pub(crate) reply_mode: Option<ReplyMode>,
    /// It is a write or an `EXEC` that a resend must not repeat.
    pub(crate) digest: Option<Digest>,
    pub(crate) number: Option<RequestSeq>,
    /// It was last sent as a pop that runs only directly after the one before it.
    pub(crate) is_chained: bool,
    /// A copy was sent whose fate is unknown. While this is set, `number` does not change.
    pub(crate) is_in_doubt: bool,
    /// The refusal of a copy in doubt. The log is asked next whether an earlier copy has run.
    pub(crate) refusal: Option<Box<[u8]>>,
    /// It is a script whose error may have been its own. In a session, the node marks such an
    /// error.
    pub(crate) wants_number: bool,
    /// The cluster has refused to open a session for it, with this reply.
    pub(crate) session_refusal: Option<Box<[u8]>>,
    /// When it arrived. For a blocking command, when its timeout started.
    pub(crate) since: Instant,
}

impl Request {
    pub(crate) fn new(command: Command, now: Instant) -> Request {
        let args = command.args();
        if args.get(0).is_some_and(|name| name.eq_ignore_ascii_case(b"proxy")) {
            return Request::refused(
                b"-ERR only the proxy itself can send PROXY commands\r\n",
                now,
            );
        }
        // Its answers would send the client past the proxy.
        if args.get(0).is_some_and(|name| name.eq_ignore_ascii_case(b"sentinel")) {
            return Request::refused(b"-ERR this is raftkvd proxy; connect to it as to a standalone server, without Sentinel\r\n", now);
        }
        // A command in the client's own session changes the connection like any other. Of those,
        // only `EXEC` uses the session.
        if let Some((_, inner)) = parse_do(args)
            && let Ok(spec) = TABLE.resolve(inner)
        {
            if matches!(classify(spec, inner), Class::Stateful | Class::Alone) {
                return Request::new(Command::new(inner.iter()), now);
            }
            if spec.has(Trait::RunsTransaction) {
                return Request {
                    spec: Some(spec),
                    ..Request::of_class(command, Class::Once, now)
                };
            }
        }
        let spec = TABLE.resolve(args).ok();
        let class = spec.map_or(Class::Free, |spec| classify(spec, args));
        let reply_mode =
            spec.filter(|it| it.name == "client|reply").and_then(|_| reply_mode(args).ok());
        let command = match reply_mode {
            Some(_) => Command::new([&b"CLIENT"[..], b"REPLY", b"ON"]),
            None => command,
        };
        let own_reply = (class == Class::Last).then(|| b"+OK\r\n"[..].into());
        Request { spec, reply_mode, own_reply, ..Request::of_class(command, class, now) }
    }

    /// A command that the proxy refuses with `reply`.
    pub(crate) fn refused(reply: &[u8], now: Instant) -> Request {
        let own_reply = Some(reply.into());
        Request { own_reply, ..Request::of_class(Command::invalid(), Class::Free, now) }
    }

    /// Replaces it by a command that gets `reply`, and that discards the transaction of an `EXEC`.
    pub(crate) fn refuse(&mut self, reply: &[u8]) {
        let command = match self.ends_transaction() {
            true => Command::new([&b"EXEC"[..], b"REFUSED"]),
            false => Command::invalid(),
        };
        *self = Request { command, digest: self.digest, ..Request::refused(reply, self.since) };
    }

    /// A protocol error, after which the connection is closed.
    pub(crate) fn fatal(reply: &[u8], now: Instant) -> Request {
        Request { own_class: Class::Last, ..Request::refused(reply, now) }
    }

    fn of_class(command: Command, class: Class, since: Instant) -> Request {
        Request {
            command,
            spec: None,
            own_class: class,
            class,
            own_reply: None,
            reply_mode: None,
            digest: None,
            number: None,
            is_chained: false,
            is_in_doubt: false,
            refusal: None,
            wants_number: false,
            session_refusal: None,
            since,
        }
    }

    /// Moves it out, and leaves a request without arguments.
    pub(crate) fn take(&mut self) -> Request {
        std::mem::replace(self, Request::of_class(Command::default(), Class::Free, self.since))
    }

    /// The command's name as in `client|setname`, or empty if it is invalid.
    pub(crate) fn name(&self) -> &'static str {
        self.spec.map_or("", |spec| spec.name)
    }

    pub(crate) fn is_write(&self) -> bool {
        matches!(self.own_class, Class::Write | Class::Pop)
    }

    /// Whether it ends an open transaction. As in Redis, an `EXEC` with arguments does too.
    pub(crate) fn ends_transaction(&self) -> bool {
        let is_exec = |name: &[u8]| name.eq_ignore_ascii_case(b"exec");
        self.command.args().get(0).is_some_and(is_exec)
            || matches!(self.name(), "exec" | "discard" | "reset")
    }

    /// Its class if it is sent now, and the class that an `EXEC` after it would have. `exec` is
    /// that class before it, or `None` outside a transaction.
    ///
    /// A node of a newer release may know a write that is an unknown command here.
    pub(crate) fn classify(
        &self,
        exec: Option<Class>,
        is_node_newer: bool,
    ) -> (Class, Option<Class>) {
        let is_unknown = self.spec.is_none() && self.own_reply.is_none() && is_node_newer;
        let own = if is_unknown { Class::Once } else { self.own_class };
        let (class, exec) = match exec {
            None => (own, (self.name() == "multi").then_some(Class::Read)),
            Some(exec) if self.name() == "exec" => (exec.max(own), None),
            Some(_) if self.ends_transaction() => (Class::Alone, None),
            Some(_) if own == Class::Last => (own, None),
            Some(exec) => {
                let needed = match own {
                    Class::Write | Class::Pop => Class::Write,
                    // A queued login changes the user, and so the session, of later commands.
                    Class::Once | Class::Alone => Class::Once,
                    _ => Class::Read,
                };
                (Class::Stateful, Some(exec.max(needed)))
            }
        };
        match class {
            Class::Read if self.session_refusal.is_some() => (Class::SlowRead, exec),
            Class::Write | Class::Pop if self.session_refusal.is_some() => (Class::Alone, exec),
            class => (class, exec),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(line: &str) -> Request {
        Request::new(Command::new(line.split(' ').map(str::as_bytes)), Instant::ZERO)
    }

    #[test]
    fn commands_have_their_class() {
        for (class, lines) in [
            (Class::Free, "PING,INFO,CONFIG GET a,CLIENT ID,NOPE,GET,EXEC,PROXY OPEN,ACL WHOAMI"),
            (Class::Stateful, "SELECT 1,CLIENT REPLY OFF,WATCH a,SUBSCRIBE a,KWATCH a"),
            (Class::Read, "GET a,XREAD STREAMS a 0,DBSIZE"),
            (Class::SlowRead, "KEYS *,LOCKINFO a"),
            (Class::Write, "SET a 1,PUBLISH a 1,FLUSHALL,XREADGROUP GROUP g c STREAMS a >"),
            (Class::Pop, "BLPOP a 0,XREADGROUP GROUP g c BLOCK 0 STREAMS a >"),
            (Class::Wait, "XREAD BLOCK 0 STREAMS a $,WAIT 1 0"),
            (Class::Alone, "AUTH a,HELLO 3,RESET,CONFIG SET notify-keyspace-events KEA"),
            (Class::Once, "SHUTDOWN,DEBUG SLEEP 1,RAFT REMOVE 1,ACL SETUSER a,ACL DELUSER a"),
            (Class::Once, "CONFIG SET a b,CLIENT KILL ID 1,CLIENT UNBLOCK 1,CLIENT PAUSE 1,SAVE"),
            (Class::Last, "QUIT"),
        ] {
            lines.split(',').for_each(|line| assert_eq!(request(line).class, class, "{line}"));
        }
        for name in STATEFUL.iter().chain(&REPORTS) {
            assert!(TABLE.find(name.as_bytes()).is_some(), "{name} does not exist");
        }
    }

    #[test]
    fn exec_has_the_class_that_its_commands_need() {
        for (queued, class) in [
            ("GET a,PING,SELECT 1", Class::Read),
            ("GET a,BLPOP a 0", Class::Write),
            ("CONFIG SET a b,SET a 1", Class::Once),
            ("AUTH a", Class::Once),
        ] {
            let lines = ["MULTI"].into_iter().chain(queued.split(','));
            let exec = lines.fold(None, |exec, line| request(line).classify(exec, false).1);
            assert_eq!(request("EXEC").classify(exec, false), (class, None), "{queued}");
        }
        assert_eq!(request("NOPE").classify(None, true).0, Class::Once);
    }
}
