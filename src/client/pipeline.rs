//! Pipelining: sending many commands before reading their replies.
//!
//! Commands whose replies were lost are retried one at a time and in order.

use super::block::is_command;
use super::command::{extra_timeout, is_repeatable, overtaken};
use super::connection::after;
use super::endpoints::leader_of;
use super::error::{ClientError, Doubt, LinkError};
use super::failover::{Client, check_size, encoded_bytes, result_of};
use super::session::{
    Session, gap, is_node_refusal, is_reply_forgotten, is_session_over, may_be_script_error,
};
use crate::limits;
use crate::proto::frame::SessionMark;
use crate::proto::reply_decoder::Value;

type Outcome = Result<Value, ClientError>;

/// Why a pipeline stops after a command.
#[derive(Clone, Copy)]
enum Stop {
    /// The command was definitely not executed, and its session has not counted it.
    Refused,
    /// The command's outcome is unknown, or no node is reachable.
    InDoubt,
}

impl Client {
    /// Sends many commands without waiting for each reply, and returns one result per command, in
    /// order.
    ///
    /// A command with a [retryable](super::ErrorReply::is_retryable) error moves to another node
    /// only if no later write was executed, so that the order is preserved.
    ///
    /// If the connection breaks, unanswered reads and session writes are resent one at a time, and
    /// each write is executed once. Other writes are in doubt, and so is a read whose keys a later
    /// command writes.
    ///
    /// No write is sent after one that stays in doubt. Those already sent and unanswered are in
    /// doubt too, and the rest fail with [`ClientError::NotSent`]. So does every session write
    /// after one that a node refused. A refusal outside a session, which includes that of an EXEC,
    /// does not stop the pipeline. For MULTI and WATCH see [`command`](Client::command).
    pub fn pipeline(&mut self, commands: &[Vec<impl AsRef<[u8]>>]) -> Vec<Outcome> {
        let mut results = Vec::with_capacity(commands.len());
        let (mut is_stopped, mut may_fail_over) = (false, true);
        while results.len() < commands.len() {
            let rest = &commands[results.len()..];
            if !is_stopped {
                self.drop_closed();
            }
            if self.block.is_lost {
                results.push(self.block.answer(&rest[0]));
            } else if is_stopped {
                results.push(Err(ClientError::NotSent));
            } else if let Err(error) = check_size(&rest[0]) {
                results.push(Err(error));
            } else {
                is_stopped = self.window(rest, &mut results, &mut may_fail_over).is_some();
            }
        }
        results
    }

    /// Sends one window of `commands` and appends their results. Returns why the pipeline must
    /// stop, if it must. Refused commands move to other nodes while `may_fail_over`, which is
    /// cleared once all nodes have refused.
    fn window(
        &mut self,
        commands: &[Vec<impl AsRef<[u8]>>],
        results: &mut Vec<Outcome>,
        may_fail_over: &mut bool,
    ) -> Option<Stop> {
        if let Err(error) = self.connect_until(after(self.options.retry_timeout)) {
            results.push(Err(error));
            return Some(Stop::InDoubt);
        }
        // Send the first command alone, to find out the session's next number.
        if !self.is_sure() && self.takes_number(&commands[0]) {
            let result = self.command(&commands[0]);
            let stop = stop_after(&result, self.has_sessions());
            results.push(result);
            return stop;
        }
        let mut block = self.block;
        let marks = self.queue_window(commands);
        let (answers, mut lost) = self.receive_window(&commands[..marks.len()]);
        self.leader = answers.iter().find_map(|answer| leader_of(answer.as_ref().err()?));
        let refused = refused_from(&commands[..marks.len()], &answers);
        let refused = refused.filter(|_| *may_fail_over && block.is_plain());
        let endpoint = if lost.is_some() { self.abandon() } else { self.endpoint().to_owned() };
        let overtaken =
            if lost.is_some() { overtaken(&commands[..marks.len()]) } else { Vec::new() };
        let mut answers = answers.into_iter();
        let (mut stop, mut is_cut_off) = (None, false);
        for (place, (args, mark)) in commands.iter().zip(marks).enumerate() {
            if refused == Some(place) && stop.is_none() {
                // This node has just refused the command.
                self.abandon();
                let result = self.command(args);
                let stop = stop_after(&result, self.takes_number(args));
                *may_fail_over = !is_retryable(&result);
                results.push(result);
                return stop;
            }
            let is_queued = block.is_open;
            block.note(args, true);
            let answer = answers.next();
            let is_past = answer.is_none() && overtaken[place] && !is_queued;
            let result = match (answer, mark) {
                (None, None) if is_repeatable(args) && !is_queued && !is_past => match is_cut_off {
                    false => self.command(args),
                    // It would retry for as long as the previous command did.
                    true => Err(ClientError::NotSent),
                },
                (answer, mark) => {
                    let answer = answer.unwrap_or_else(|| {
                        let error = lost.take().unwrap_or(LinkError::Closed);
                        Err(ClientError::InDoubt(Doubt::Link { endpoint: endpoint.clone(), error }))
                    });
                    match mark {
                        None => answer,
                        Some(mark) => self.settle(args, mark, answer, stop),
                    }
                }
            };
            self.note_database(args, is_queued, &result);
            // A read that cannot be retried does not stop the pipeline.
            stop = stop.or(stop_after(&result, mark.is_some()).filter(|_| !is_past));
            is_cut_off |= matches!(result, Err(ClientError::Unreachable { .. }));
            results.push(result);
        }
        stop
    }

    /// Whether the session's next number is known.
    fn is_sure(&self) -> bool {
        self.session.as_ref().is_some_and(|session| !session.is_unsure)
    }

    /// Queues one window of commands. Returns each one's session mark, if it has one.
    fn queue_window(&mut self, commands: &[Vec<impl AsRef<[u8]>>]) -> Vec<Option<SessionMark>> {
        let mut marks: Vec<Option<SessionMark>> = Vec::new();
        let mut next = self.session.as_ref().filter(|_| self.is_sure()).map(Session::next);
        for args in commands {
            let connection = self.connection.as_mut().expect("connected just now");
            let bytes = connection.queued_bytes() + encoded_bytes(args);
            let is_full =
                bytes > limits::CLIENT_PIPELINE_BYTES || marks.len() >= limits::SESSION_REPLIES;
            // An oversized command ends this window and starts the next one.
            if !marks.is_empty() && (is_full || check_size(args).is_err()) {
                break;
            }
            let takes_number = self.takes_number(args);
            if takes_number && next.is_none() {
                break;
            }
            // A transaction has no number that would hold it back after a refused write, and resent
            // commands must not land inside it.
            if is_command(args, "MULTI") && marks.iter().any(Option::is_some) {
                break;
            }
            let connection = self.connection.as_mut().expect("connected just now");
            match next.as_mut().filter(|_| takes_number) {
                None => {
                    connection.queue(args);
                    marks.push(None);
                }
                Some(mark) => {
                    connection.queue_in_session(*mark, args);
                    marks.push(Some(*mark));
                    mark.number = mark.number.next();
                }
            }
            self.block.note(args, true);
        }
        marks
    }

    /// Receives the replies to `queued`, until the connection fails.
    fn receive_window(
        &mut self,
        queued: &[Vec<impl AsRef<[u8]>>],
    ) -> (Vec<Outcome>, Option<LinkError>) {
        let reply_timeout = self.options.reply_timeout;
        let connection = self.connection.as_mut().expect("its commands were just queued");
        let mut answers = Vec::with_capacity(queued.len());
        if let Err(error) = connection.flush(after(reply_timeout)) {
            return (answers, Some(error));
        }
        for args in queued {
            let extra = super::failover::blocking_time(args).unwrap_or_else(|| extra_timeout(args));
            match connection.receive(after(reply_timeout.saturating_add(extra))) {
                Ok(value) => answers.push(result_of(value)),
                Err(error) => return (answers, Some(error)),
            }
        }
        (answers, None)
    }

    /// Resolves the reply to a session command that was sent once. `stop` comes from earlier ones.
    fn settle(
        &mut self,
        args: &[impl AsRef<[u8]>],
        mark: SessionMark,
        answer: Outcome,
        stop: Option<Stop>,
    ) -> Outcome {
        match answer {
            Err(ClientError::InDoubt(Doubt::Server(text))) if is_reply_forgotten(&text) => {
                self.advance_past(mark, false);
                Err(ClientError::InDoubt(Doubt::Server(text)))
            }
            Err(ClientError::InDoubt(doubt)) => self.settle_doubt(args, mark, doubt, stop),
            Err(ClientError::Reply(reply)) if gap(&reply).is_some() => {
                // After a refusal, the refused command's number is the next one.
                if !matches!(stop, Some(Stop::Refused)) {
                    self.advance_past(mark, true);
                }
                Err(ClientError::NotSent)
            }
            Err(ClientError::Reply(reply)) if is_node_refusal(&reply) => {
                if may_be_script_error(args, &reply) {
                    self.advance_past(mark, true);
                }
                Err(ClientError::Reply(reply))
            }
            answer => {
                self.advance_past(mark, false);
                answer
            }
        }
    }

    /// Resolves a session command whose reply is missing or `-INDOUBT`.
    fn settle_doubt(
        &mut self,
        args: &[impl AsRef<[u8]>],
        mark: SessionMark,
        doubt: Doubt,
        stop: Option<Stop>,
    ) -> Outcome {
        // If the session has ended, neither this command nor the later ones were executed.
        let is_session_over = matches!(&doubt, Doubt::Server(text) if is_session_over(text));
        if stop.is_none() && !is_session_over {
            return self.command_after(args, Some((mark, doubt)));
        }
        // It may still be in flight. Abandoning the session leaves it after the refused number, so
        // it is never executed.
        self.forget(mark);
        match stop {
            None => self.command_after(args, None),
            Some(Stop::InDoubt) if !is_session_over => Err(ClientError::InDoubt(doubt)),
            Some(_) => Err(ClientError::NotSent),
        }
    }
}

/// The index from which the node temporarily refused every command, except reads, which can be
/// repeated. `None` if it executed a later write, replies are missing, or `sent` has MULTI or
/// WATCH.
fn refused_from(sent: &[Vec<impl AsRef<[u8]>>], answers: &[Outcome]) -> Option<usize> {
    let ties = |args: &Vec<_>| is_command(args, "MULTI") || is_command(args, "WATCH");
    if answers.len() < sent.len() || sent.iter().any(ties) {
        return None;
    }
    let first = answers.iter().position(is_retryable)?;
    let is_undone = |(args, answer): (&Vec<_>, &Outcome)| match answer {
        Err(ClientError::Reply(reply)) if is_node_refusal(reply) || gap(reply).is_some() => true,
        _ => is_repeatable(args),
    };
    sent.iter().zip(answers).skip(first).all(is_undone).then_some(first)
}

fn is_retryable(result: &Outcome) -> bool {
    matches!(result, Err(ClientError::Reply(reply)) if reply.is_retryable())
}

/// Whether the pipeline must stop because this command may not have been executed.
fn stop_after(result: &Outcome, is_in_session: bool) -> Option<Stop> {
    match result {
        Err(ClientError::InDoubt(_) | ClientError::Unreachable { .. }) => Some(Stop::InDoubt),
        Err(ClientError::NotSent) => Some(Stop::Refused),
        Err(ClientError::Reply(reply)) if is_in_session && is_node_refusal(reply) => {
            Some(Stop::Refused)
        }
        _ => None,
    }
}
