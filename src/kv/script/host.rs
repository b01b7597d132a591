//! What a running script may do with the store.
#![cfg_attr(not(feature = "lua"), allow(dead_code))]

use super::commands::push_part;
use crate::kv::acl::Denial;
use crate::kv::commands::call::Words;
use crate::kv::commands::dispatch::Executor;
use crate::kv::commands::{self, Command, Flags, NEVER_LOGGED};
use crate::kv::state::scope::Scope;
use crate::limits;
use crate::proto::args::Args;
use crate::proto::integer::parse_integer;
use crate::proto::reply::Reply;

pub struct Script<'a> {
    pub digest: String,
    /// `None` if it is in the cache.
    pub source: Option<&'a [u8]>,
    /// `KEYS` and `ARGV`; `None` to only compile it.
    pub arguments: Option<[Words<'a>; 2]>,
}

pub struct Host<'e, 's> {
    pub executor: &'e mut Executor<'s>,
    /// The scope of the script's calls, which `SELECT` and `redis.setresp` change.
    pub scope: Scope,
    pub is_read_only: bool,
    pub may_grow: bool,
    pub writes: Vec<u8>,
    /// The limit on the writes and the reply together.
    pub room: usize,
}

impl<'e, 's> Host<'e, 's> {
    pub fn new(executor: &'e mut Executor<'s>, is_read_only: bool, room: usize) -> Host<'e, 's> {
        let scope = Scope { database: executor.store().scope().database, ..Scope::default() };
        Host { executor, scope, is_read_only, may_grow: false, writes: Vec::new(), room }
    }

    /// `redis.call`. `None` if `may_continue` gave the command up, which must void the script.
    pub fn call(&mut self, args: Args<'_>, may_continue: impl Fn() -> bool) -> Option<Reply> {
        let command = match self.admit(args) {
            Ok(command) => command,
            Err(refusal) => return Some(refusal),
        };
        let Some(spec) = commands::spec_by_code(command.code) else {
            return Some(self.local(command.name, args));
        };
        if command.is_write() {
            // As in Redis, a script that has written is not stopped halfway for lack of memory.
            self.may_grow = true;
            push_part(
                &mut self.writes,
                &[
                    &[self.scope.to_byte()],
                    &command.code.to_le_bytes(),
                    &(args.len() as u32).to_le_bytes(),
                    args.encoded(),
                ],
            );
        }
        let outer = self.executor.store().enter(self.scope);
        let reply = self.executor.run_nested(spec, args, may_continue);
        self.executor.store().enter(outer);
        reply
    }

    pub fn permit(&self, command: &Command, args: Args<'_>) -> Result<(), Denial> {
        self.executor
            .user
            .as_ref()
            .map_or(Ok(()), |user| user.check(self.executor.store(), self.scope, command, args))
    }

    fn admit(&self, args: Args<'_>) -> Result<&'static Command, Reply> {
        let error = |text: &'static str| Reply::Error(text.into());
        let command =
            commands::named(args).or(Err(error("ERR Unknown Redis command called from script")))?;
        if !command.takes(args.len()) {
            return Err(error("ERR Wrong number of args calling Redis command from script"));
        }
        // TXN could nest a script or a session command.
        let is_data = command.code != NEVER_LOGGED
            && !command.flags.contains(Flags::NOSCRIPT)
            && command.name != "txn";
        if !is_data && !matches!(command.name, "ping" | "echo" | "time" | "select") {
            return Err(error("ERR This Redis command is not allowed from script"));
        }
        if args.iter().any(|arg| arg.len() > limits::VALUE_BYTES) {
            return Err(Reply::Error(
                format!("ERR an argument exceeds {} MiB", limits::VALUE_BYTES >> 20).into(),
            ));
        }
        commands::resolve(args).map_err(|invalid| invalid.reply())?;
        self.permit(command, args).map_err(|denial| denial.reply())?;
        match &self.executor.store().scripts.refusal {
            _ if self.is_read_only && command.is_write() => {
                Err(error("ERR Write commands are not allowed from read-only scripts."))
            }
            Some(refusal) if !self.may_grow && command.grows(args) => Err(refusal.clone()),
            _ => Ok(command),
        }
    }

    fn local(&mut self, name: &str, args: Args<'_>) -> Reply {
        match (name, args.get(1)) {
            ("time", _) => {
                let ms = self.executor.store().unix_time(self.executor.now());
                Reply::Array(
                    [ms / 1000, ms % 1000 * 1000]
                        .map(|part| Reply::Bulk(part.to_string().into()))
                        .into(),
                )
            }
            ("select", number) => {
                self.scope.database = number.and_then(parse_integer).unwrap_or(0) as u8;
                Reply::OK
            }
            (_, message) => message.map_or(Reply::Simple("PONG"), Reply::bulk),
        }
    }
}
