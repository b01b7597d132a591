//! Server commands: TIME, DEBUG, SHUTDOWN, SLOWLOG, LATENCY, MEMORY and the health check.

use bytes::Bytes;

use crate::kv::commands::server::connection::ReadMode;
use crate::kv::commands::server::general;
use crate::kv::commands::server::general::{Debug, ServerCommand};
use crate::kv::error::CommandError;
use crate::kv::table::TABLE;
use crate::limits;
use crate::node::backend::Backend;
use crate::node::clients::{Login, Origin};
use crate::node::effect::Effect;
use crate::node::frontend::blocked::replicas_now;
use crate::node::frontend::{Frontend, access};
use crate::node::health::Impairment;
use crate::node::replies::{DRAINING, SILENCE, left_behind, refusal};
use crate::proto::args::Args;
use crate::proto::reply::{Protocol, Reply, escape_echo};
use crate::types::{ClientId, Instant};

impl Frontend {
    /// Starts a server command that may block its client.
    pub(in crate::node::frontend) fn handle_server_command(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        origin: Origin,
        command: ServerCommand,
        args: Args<'_>,
        effects: &mut Vec<Effect>,
    ) {
        let is_on = backend.config.client.debug_commands;
        let reply = match (command, general::debug(args)) {
            (ServerCommand::Wait, _) => {
                let wait = general::wait(args).expect("the arguments were validated");
                return self.begin_wait(backend, now, origin, wait, Reply::count, effects);
            }
            (ServerCommand::Save, _) => return self.begin_save(backend, origin, effects),
            (ServerCommand::Debug, _) if !is_on => CommandError::DebugOff.reply(),
            (ServerCommand::Debug, Ok(Debug::Sleep(ms))) => {
                return self.begin_sleep(&mut backend.clients, now, origin, ms);
            }
            _ => self.server_command(backend, now, origin.client, command, args),
        };
        backend.replica.store().work().add(reply.held_bytes());
        backend.clients.answer(origin, reply, effects);
    }

    /// Executes a server command that replies immediately.
    pub(super) fn server_command(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        id: ClientId,
        command: ServerCommand,
        args: Args<'_>,
    ) -> Reply {
        use ServerCommand as S;
        let slowlog = backend.telemetry.slowlog();
        match command {
            S::Time => {
                let ms = backend.replica.unix_time(now).0;
                let words = [(ms / 1000).to_string(), (ms % 1000 * 1000).to_string()];
                Reply::Array(words.map(|word| Reply::Bulk(Bytes::from(word))).into())
            }
            S::Wait => Reply::count(replicas_now(backend, id)),
            S::Auth => access::auth(backend, now, id, args),
            S::Nothing => Reply::OK,
            S::Reset => reset(backend, id),
            S::ConfigSet => self.config_set(backend, args).unwrap_or_else(|error| error.reply()),
            S::ConfigResetStat => {
                backend.telemetry.reset_stats();
                backend.clients.stats.reset(backend.replica.store().expired());
                Reply::OK
            }
            S::ConfigRewrite => CommandError::NoRewrite.reply(),
            S::Debug => debug_command(backend, id, args),
            S::Shutdown => {
                self.is_asked_to_stop = true;
                SILENCE
            }
            S::LastSave => Reply::Integer((backend.snapshots.last_save().0 / 1000) as i64),
            S::BackgroundSave => match backend.snapshots.raft_snapshot() {
                Reply::OK => Reply::Simple("Background saving started"),
                refused => refused,
            },
            S::Save => unreachable!("SAVE blocks its client and is never in a transaction"),
            S::NoFunctions => Reply::Array(Vec::new()),
            S::FunctionStats => {
                let (libraries, functions) = backend.replica.store().function_counts();
                let counts = Reply::Map(vec![
                    (Reply::Word("libraries_count"), Reply::count(libraries)),
                    (Reply::Word("functions_count"), Reply::count(functions)),
                ]);
                Reply::Map(vec![
                    (Reply::Word("running_script"), Reply::Nil),
                    (Reply::Word("engines"), Reply::Map(vec![(Reply::Word("LUA"), counts)])),
                ])
            }
            S::ScriptExists => {
                Reply::Array(args.iter().skip(2).map(|_| Reply::Integer(0)).collect())
            }
            S::SlowlogGet => match general::slowlog_count(args) {
                Ok(count) => slowlog.entries(count),
                Err(error) => error.reply(),
            },
            S::SlowlogLen => slowlog.len(),
            S::SlowlogReset => {
                slowlog.reset();
                Reply::OK
            }
            S::LatencyLatest => slowlog.latest(),
            S::LatencyHistory => slowlog.history(args.get(2).unwrap_or_default()),
            S::LatencyReset => slowlog.reset_latency(args.iter().skip(2)),
            S::LatencyDoctor => Reply::Text(Bytes::from(slowlog.diagnosis())),
            S::LatencyHistogram => {
                backend.replica.store().work().add(TABLE.all().count() * limits::PASSED_WORK);
                slowlog.latencies.histogram(args)
            }
            S::MemoryDoctor => memory_doctor(backend),
            S::MemoryStats => memory_stats(backend),
        }
    }

    /// `RAFT HEALTH`: whether this node can serve a linearizable write now.
    pub(super) fn raft_health(&self, backend: &Backend, now: Instant) -> Reply {
        let refused = |text: String| Reply::Error(text.into());
        if let Some(why) = backend.unavailable_error() {
            return why;
        }
        if backend.health.is_draining {
            return refused(DRAINING.to_owned());
        }
        match (backend.impairment(now), backend.replica.raft().bootstrap_problem()) {
            (Some(cause @ Impairment::NoLeader), Some(problem)) => {
                return refused(format!("CLUSTERDOWN {cause}: {problem}"));
            }
            (Some(cause @ Impairment::NoLeader), None)
                if backend.config.awaits_restore && backend.replica.is_blank() =>
            {
                let problem = "this node was prepared for a restore, and waits for the node with \
                               the lowest ID to be restored and started";
                return refused(format!("CLUSTERDOWN {cause}: {problem}"));
            }
            (Some(Impairment::DiskFull), _) => return left_behind(),
            (Some(cause), _) => return refused(format!("CLUSTERDOWN {cause}")),
            (None, _) => {}
        }
        if backend.replica.raft().is_leader() && !backend.replica.raft().is_ready() {
            let text = "CLUSTERDOWN this leader has not committed an entry of its term yet";
            return refused(text.to_owned());
        }
        if self.gateway.id().is_none() {
            return refused("CLUSTERDOWN this node has not applied its admission yet".to_owned());
        }
        if let Some(why) = backend.growth_refusal() {
            return refusal(why);
        }
        Reply::OK
    }
}

/// `RESET`: restores the connection's initial state, including its name, transaction and
/// subscriptions.
fn reset(backend: &mut Backend, id: ClientId) -> Reply {
    backend.clients.take_block(id);
    backend.subscriptions.leave(id);
    if let Some(client) = backend.clients.find(id) {
        client.protocol = Protocol::Resp2;
        client.profile.name.clear();
        (client.database, client.login, client.credentials) = (0, Login::Anonymous, None);
        client.read_mode = ReadMode::Linearizable;
        client.takes_redirects = false;
        client.enable_replies();
        client.retag_last_slot();
    }
    Reply::Simple("RESET")
}

fn debug_command(backend: &mut Backend, id: ClientId, args: Args<'_>) -> Reply {
    let protocol = backend.clients.find(id).map(|client| client.protocol).unwrap_or_default();
    match general::debug(args) {
        Err(error) => error.reply(),
        Ok(Debug::Sleep(_) | Debug::SetActiveExpire) => Reply::OK,
        Ok(Debug::Log(text)) => {
            backend.notices.push(escape_echo(text, limits::ECHO_BYTES));
            Reply::OK
        }
        Ok(Debug::Error(text)) => Reply::Error(String::from_utf8_lossy(text).into_owned().into()),
        Ok(Debug::Protocol(name)) => sample(name, protocol),
    }
}

fn memory_doctor(backend: &Backend) -> Reply {
    let used = backend.snapshots.used_bytes(&backend.replica);
    let quota = backend.memory_limit();
    let text = match quota {
        0 => format!("The store uses {used} bytes; there is no quota (max_memory).\n"),
        _ => format!("The store uses {used} of {quota} bytes (max_memory).\n"),
    };
    Reply::Text(Bytes::from(text))
}

fn memory_stats(backend: &Backend) -> Reply {
    let keys = backend.replica.store().len() as u64;
    let used = backend.snapshots.used_bytes(&backend.replica);
    let fields = [
        ("total.allocated", backend.telemetry.facts().resident_bytes),
        ("dataset.bytes", used),
        ("keys.count", keys),
        ("keys.bytes-per-key", used.checked_div(keys).unwrap_or(0)),
    ];
    let pair = |(name, number)| (Reply::Word(name), Reply::Integer(number as i64));
    Reply::Map(fields.map(pair).into())
}

/// `DEBUG PROTOCOL type`: Redis's sample of each reply type, for testing parsers.
fn sample(name: &[u8], protocol: Protocol) -> Reply {
    let is_3 = protocol == Protocol::Resp3;
    let encoded = |new: &'static [u8], old: &'static [u8]| {
        Reply::Encoded(Bytes::from_static(if is_3 { new } else { old }))
    };
    let numbers = || [0, 1, 2].map(Reply::Integer).to_vec();
    match name.to_ascii_lowercase().as_slice() {
        b"string" => Reply::Word("Hello World"),
        b"integer" => Reply::Integer(12345),
        b"double" => encoded(b",3.141\r\n", b"$5\r\n3.141\r\n"),
        b"null" => Reply::Nil,
        b"array" => Reply::Array(numbers()),
        b"set" => Reply::Set(numbers()),
        b"map" => {
            let pair = |at, is_true| {
                let value = match (is_3, is_true) {
                    (true, true) => Reply::Encoded(Bytes::from_static(b"#t\r\n")),
                    (true, false) => Reply::Encoded(Bytes::from_static(b"#f\r\n")),
                    (false, _) => Reply::Integer(is_true.into()),
                };
                (Reply::Integer(at), value)
            };
            Reply::Map(vec![pair(0, false), pair(1, true), pair(2, false)])
        }
        b"attrib" => encoded(
            b"|1\r\n$14\r\nkey-popularity\r\n*2\r\n$7\r\nkey:123\r\n:90\r\n\
              $39\r\nSome real reply following the attribute\r\n",
            b"$39\r\nSome real reply following the attribute\r\n",
        ),
        b"push" if is_3 => Reply::Encoded(Bytes::from_static(
            b">2\r\n$16\r\nserver-cpu-usage\r\n:42\r\n$40\r\nSome real reply following the push \
              reply\r\n",
        )),
        b"push" => Reply::Error("ERR RESP2 is not supported by this command".into()),
        b"verbatim" => encoded(
            b"=29\r\ntxt:This is a verbatim\nstring\r\n",
            b"$25\r\nThis is a verbatim\nstring\r\n",
        ),
        b"true" => encoded(b"#t\r\n", b":1\r\n"),
        b"false" => encoded(b"#f\r\n", b":0\r\n"),
        b"bignum" => encoded(
            b"(1234567999999999999999999999999999999\r\n",
            b"$37\r\n1234567999999999999999999999999999999\r\n",
        ),
        _ => Reply::Error(
            "ERR Wrong protocol type name. Please use one of the following: \
             string|integer|double|null|array|set|map|attrib|push|verbatim|true|false"
                .into(),
        ),
    }
}
