//! The unit of retry: a command, or a transaction from MULTI to EXEC.
//!
//! In a session only the EXEC has a number. MULTI and the queued commands are resent with it on
//! each connection, and have no effect without it.

use std::time::{Duration, Instant};

use super::block::Block;
use super::command::{extra_timeout, is_repeatable};
use super::connection::Connection;
use super::error::{ClientError, ErrorReply, LinkError};
use super::failover::{Client, check_size, encoded_bytes};
use crate::limits;
use crate::proto::frame::SessionMark;
use crate::proto::reply_decoder::Value;

/// A command or a whole transaction.
#[derive(Debug)]
pub(super) enum Request<'a, A> {
    Command(&'a [A]),
    Transaction(&'a [Vec<A>]),
}

// Not derived, because that would require `A: Clone`.
impl<A> Clone for Request<'_, A> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<A> Copy for Request<'_, A> {}

impl<A: AsRef<[u8]>> Request<'_, A> {
    /// Whether it is safe to execute twice.
    pub(super) fn is_repeatable(self) -> bool {
        match self {
            Request::Command(args) => is_repeatable(args),
            Request::Transaction(commands) => commands.iter().all(|args| is_repeatable(args)),
        }
    }

    /// The extra reply timeout that it needs.
    pub(super) fn extra_timeout(self) -> Duration {
        match self {
            Request::Command(args) => extra_timeout(args),
            // No command blocks inside a transaction.
            Request::Transaction(_) => Duration::ZERO,
        }
    }

    /// Buffers it on the connection.
    pub(super) fn queue(self, mark: Option<SessionMark>, connection: &mut Connection) {
        match (self, mark) {
            (Request::Command(args), None) => connection.queue(args),
            (Request::Command(args), Some(mark)) => connection.queue_in_session(mark, args),
            (Request::Transaction(commands), mark) => {
                connection.queue(&["MULTI"]);
                commands.iter().for_each(|args| connection.queue(args));
                match mark {
                    None => connection.queue(&["EXEC"]),
                    Some(mark) => connection.queue_in_session(mark, &["EXEC"]),
                }
            }
        }
    }

    /// Receives its reply. If a command could not be queued, that error is the transaction's reply,
    /// because EXEC's own error does not name the cause.
    ///
    /// # Errors
    /// The connection failed.
    pub(super) fn receive(
        self,
        connection: &mut Connection,
        deadline: Instant,
    ) -> Result<Value, LinkError> {
        let Request::Transaction(commands) = self else {
            return connection.receive(deadline);
        };
        let mut refused = None;
        for _ in 0..=commands.len() {
            let reply = connection.receive(deadline)?;
            refused = refused.or(Some(reply).filter(|reply| matches!(reply, Value::Error(_))));
        }
        let answer = connection.receive(deadline)?;
        Ok(refused.unwrap_or(answer))
    }
}

/// The command's name, if it would end or abort the transaction.
fn ends_a_block(args: &[impl AsRef<[u8]>]) -> Option<&'static str> {
    let names = ["MULTI", "EXEC", "DISCARD", "RESET", "WATCH", "UNWATCH", "QUIT"];
    let first = args.first()?.as_ref();
    names.into_iter().find(|name| first.eq_ignore_ascii_case(name.as_bytes()))
}

/// The error if the connection's state does not allow a transaction to start.
fn state_error(block: Block) -> Option<ClientError> {
    let text = match block {
        Block { is_lost: true, .. } => return Some(ClientError::BlockLost),
        Block { is_open: true, .. } => "ERR MULTI calls can not be nested",
        Block { is_watching: true, .. } => {
            "ERR a retryable transaction can't depend on WATCH: see TXN and IFREV"
        }
        _ => return None,
    };
    Some(ClientError::Reply(ErrorReply { text: text.to_owned() }))
}

impl Client {
    /// Executes `commands` atomically as one transaction (MULTI, the commands, EXEC). Returns
    /// EXEC's reply: an array of each command's reply, which may include errors. In a session the
    /// transaction is retried until it is answered, and executed once, like a single command.
    ///
    /// # Errors
    /// As for [`command`](Client::command). If a command cannot be queued, its error is returned
    /// and nothing is executed. A transaction is also refused after a separately sent WATCH or
    /// MULTI, because those depend on one connection.
    pub fn transaction(
        &mut self,
        commands: &[Vec<impl AsRef<[u8]>>],
    ) -> Result<Value, ClientError> {
        if let Some(error) = state_error(self.block) {
            return Err(error);
        }
        if commands.is_empty() {
            return Err(ClientError::NoCommand);
        }
        if let Some(command) = commands.iter().find_map(|args| ends_a_block(args)) {
            let text = format!("ERR {command} is not allowed in a transaction");
            return Err(ClientError::Reply(ErrorReply { text }));
        }
        commands.iter().try_for_each(|args| check_size(args))?;
        let bytes: usize = commands.iter().map(|args| encoded_bytes(args)).sum();
        if bytes > limits::COMMAND_BYTES {
            return Err(ClientError::TooLarge { bytes });
        }
        self.request(Request::Transaction(commands), None)
    }
}
