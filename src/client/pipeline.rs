//! Many commands ahead of their replies.
//!
//! Called through [`Client::pipeline`]. What the fail-over beside it does for one command it does
//! here for those whose replies were lost, one by one and in order.

use super::block::is_command;
use super::command::{is_repeatable, overtaken, takes_longer};
use super::connection::after;
use super::endpoints::leader_of;
use super::error::{ClientError, Doubt, LinkError};
use super::failover::{Client, check_size, encoded_bytes, result_of};
use super::session::{Session, gap, is_forgotten, is_of_node, is_over, may_be_of_script};
use crate::limits;
use crate::proto::frame::SessionMark;
use crate::proto::reply_decoder::Value;

type Outcome = Result<Value, ClientError>;

/// Why nothing more is done behind a command of a pipeline.
#[derive(Clone, Copy)]
enum Stop {
    /// It was surely not done: its session has not counted it.
    Refused,
    /// Nobody knows what became of it, or no node can be reached.
    InDoubt,
}

impl Client {
    /// Sends many commands without waiting for each reply; returns one result a command, in
    /// order. What a node refuses for a while ([`is_passing`](super::ErrorReply::is_passing)) is
    /// taken to another where nothing behind it was done either: else the order would change.
    ///
    /// Where the connection breaks, what has no reply yet is sent again one by one: reads, and
    /// writes of the session, which are done once. Other writes are in doubt, and so is what a read
    /// would have told whose keys were written behind it.
    ///
    /// Behind a write that stays in doubt no other is sent: those that were already and have no
    /// reply are in doubt as well, and the rest is [`ClientError::NotSent`]. So is every write of
    /// the session behind one that a node refused: surely not done. Without a session a refusal
    /// holds up nothing, nor does that of an EXEC, which is none of the session's. For MULTI and
    /// WATCH see [`command`](Client::command).
    pub fn pipeline(&mut self, commands: &[Vec<impl AsRef<[u8]>>]) -> Vec<Outcome> {
        let mut results = Vec::with_capacity(commands.len());
        let (mut is_stopped, mut is_patient) = (false, true);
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
                is_stopped = self.window(rest, &mut results, &mut is_patient).is_some();
            }
        }
        results
    }

    /// Sends as many of `commands` as may go ahead of their replies, and adds their results.
    /// Returns whether, and why, nothing may follow. A refusal is taken to other nodes while
    /// `is_patient`, which ends where all of them refused.
    fn window(
        &mut self,
        commands: &[Vec<impl AsRef<[u8]>>],
        results: &mut Vec<Outcome>,
        is_patient: &mut bool,
    ) -> Option<Stop> {
        if let Err(error) = self.connect_until(after(self.options.retry_timeout)) {
            results.push(Err(error));
            return Some(Stop::InDoubt);
        }
        // Which number is the next one is found out with the first command alone.
        if !self.is_sure() && self.takes_number(&commands[0]) {
            let result = self.command(&commands[0]);
            let stop = stop_behind(&result, self.has_sessions());
            results.push(result);
            return stop;
        }
        let mut block = self.block;
        let marks = self.queue_window(commands);
        let (answers, mut lost) = self.receive_window(&commands[..marks.len()]);
        self.leader = answers.iter().find_map(|answer| leader_of(answer.as_ref().err()?));
        let refused = refused_from(&commands[..marks.len()], &answers);
        let refused = refused.filter(|_| *is_patient && block.is_plain());
        let endpoint = if lost.is_some() { self.abandon() } else { self.endpoint().to_owned() };
        let overtaken =
            if lost.is_some() { overtaken(&commands[..marks.len()]) } else { Vec::new() };
        let mut answers = answers.into_iter();
        let (mut stop, mut is_cut_off) = (None, false);
        for (place, (args, mark)) in commands.iter().zip(marks).enumerate() {
            if refused == Some(place) && stop.is_none() {
                // This node has just said no.
                self.abandon();
                let result = self.command(args);
                let stop = stop_behind(&result, self.takes_number(args));
                *is_patient = !is_passing(&result);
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
                    // It would go on trying for as long as the one before it did.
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
            self.note_database(args, result.is_ok());
            // To a read that can't be answered any more the rest owes nothing.
            stop = stop.or(stop_behind(&result, mark.is_some()).filter(|_| !is_past));
            is_cut_off |= matches!(result, Err(ClientError::Unreachable { .. }));
            results.push(result);
        }
        stop
    }

    /// Whether the session's next number is known.
    fn is_sure(&self) -> bool {
        self.session.as_ref().is_some_and(|session| !session.is_unsure)
    }

    /// Queues what may go ahead of its replies; what each is in the session, if it is of it.
    fn queue_window(&mut self, commands: &[Vec<impl AsRef<[u8]>>]) -> Vec<Option<SessionMark>> {
        let mut marks: Vec<Option<SessionMark>> = Vec::new();
        let mut next = self.session.as_ref().filter(|_| self.is_sure()).map(Session::next);
        for args in commands {
            let connection = self.connection.as_mut().expect("connected just now");
            let bytes = connection.queued_bytes() + encoded_bytes(args);
            let is_full =
                bytes > limits::CLIENT_PIPELINE_BYTES || marks.len() >= limits::SESSION_REPLIES;
            // One that is too large ends the window here; it is the next one's first.
            if !marks.is_empty() && (is_full || check_size(args).is_err()) {
                break;
            }
            let takes_number = self.takes_number(args);
            if takes_number && next.is_none() {
                break;
            }
            // A block has no number that would hold it up behind a write that is refused; and what
            // is sent again must not come into it.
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

    /// The replies to `queued`, as far as they come.
    fn receive_window(
        &mut self,
        queued: &[Vec<impl AsRef<[u8]>>],
    ) -> (Vec<Outcome>, Option<LinkError>) {
        let patience = self.options.reply_timeout;
        let connection = self.connection.as_mut().expect("its commands were just queued");
        let mut answers = Vec::with_capacity(queued.len());
        if let Err(error) = connection.flush(after(patience)) {
            return (answers, Some(error));
        }
        for args in queued {
            match connection.receive(after(patience.saturating_add(takes_longer(args)))) {
                Ok(value) => answers.push(result_of(value)),
                Err(error) => return (answers, Some(error)),
            }
        }
        (answers, None)
    }

    /// What the answer to a session's command comes to. It was sent once, behind what made `stop`.
    fn settle(
        &mut self,
        args: &[impl AsRef<[u8]>],
        mark: SessionMark,
        answer: Outcome,
        stop: Option<Stop>,
    ) -> Outcome {
        match answer {
            Err(ClientError::InDoubt(Doubt::Server(text))) if is_forgotten(&text) => {
                self.pass(mark, false);
                Err(ClientError::InDoubt(Doubt::Server(text)))
            }
            Err(ClientError::InDoubt(doubt)) => self.settle_doubt(args, mark, doubt, stop),
            Err(ClientError::Reply(reply)) if gap(&reply).is_some() => {
                // Behind a refusal the number that comes next is the refused one's.
                if !matches!(stop, Some(Stop::Refused)) {
                    self.pass(mark, true);
                }
                Err(ClientError::NotSent)
            }
            Err(ClientError::Reply(reply)) if is_of_node(&reply) => {
                if may_be_of_script(args, &reply) {
                    self.pass(mark, true);
                }
                Err(ClientError::Reply(reply))
            }
            answer => {
                self.pass(mark, false);
                answer
            }
        }
    }

    /// The same where there is no answer, or one that doesn't know.
    fn settle_doubt(
        &mut self,
        args: &[impl AsRef<[u8]>],
        mark: SessionMark,
        doubt: Doubt,
        stop: Option<Stop>,
    ) -> Outcome {
        // None of the session's commands was done, so those behind it weren't either.
        let is_over = matches!(&doubt, Doubt::Server(text) if is_over(text));
        if stop.is_none() && !is_over {
            return self.command_after(args, Some((mark, doubt)));
        }
        // It may be on its way yet. In a session that nobody goes on with, it stays behind the
        // number that was refused, and is never done.
        self.forget(mark);
        match stop {
            None => self.command_after(args, None),
            Some(Stop::InDoubt) if !is_over => Err(ClientError::InDoubt(doubt)),
            Some(_) => Err(ClientError::NotSent),
        }
    }
}

/// From which command on a node refused all that was sent, for now, but for reads: those can be done
/// again. `None` where it answered something else, or less, or where MULTI or WATCH is among them.
fn refused_from(sent: &[Vec<impl AsRef<[u8]>>], answers: &[Outcome]) -> Option<usize> {
    let ties = |args: &Vec<_>| is_command(args, "MULTI") || is_command(args, "WATCH");
    if answers.len() < sent.len() || sent.iter().any(ties) {
        return None;
    }
    let first = answers.iter().position(is_passing)?;
    let is_undone = |(args, answer): (&Vec<_>, &Outcome)| match answer {
        Err(ClientError::Reply(reply)) if is_of_node(reply) || gap(reply).is_some() => true,
        _ => is_repeatable(args),
    };
    sent.iter().zip(answers).skip(first).all(is_undone).then_some(first)
}

fn is_passing(result: &Outcome) -> bool {
    matches!(result, Err(ClientError::Reply(reply)) if reply.is_passing())
}

/// Whether, and why, what follows would be done behind something that perhaps was not.
fn stop_behind(result: &Outcome, is_in_session: bool) -> Option<Stop> {
    match result {
        Err(ClientError::InDoubt(_) | ClientError::Unreachable { .. }) => Some(Stop::InDoubt),
        Err(ClientError::NotSent) => Some(Stop::Refused),
        Err(ClientError::Reply(reply)) if is_in_session && is_of_node(reply) => Some(Stop::Refused),
        _ => None,
    }
}
