//! The client's side of a session: numbering commands and interpreting replies, without I/O.
//!
//! A command that goes through the log gets a number. If its reply is lost, it is resent to another
//! node with the same number and takes effect once.

use super::command::resolve;
use super::error::ErrorReply;
use crate::kv::commands::data::session::{REPLY_FORGOTTEN, SESSION_GAP, SESSION_OVER};
use crate::kv::dispatch::{Flags, Group};
use crate::proto::frame::SessionMark;
use crate::types::{RequestSeq, SessionId};

/// A session that was opened.
#[derive(Debug)]
pub(super) struct Session {
    pub(super) id: SessionId,
    /// The number of the next command.
    next: RequestSeq,
    /// Whether a command was refused before the session counted it, so that `next` may be too high.
    pub(super) is_unsure: bool,
}

impl Session {
    /// A session with no commands yet.
    pub(super) fn new(id: SessionId) -> Session {
        Session { id, next: RequestSeq(1), is_unsure: false }
    }

    /// The mark for the next command, with no earlier reply outstanding.
    pub(super) fn next(&self) -> SessionMark {
        SessionMark { session: self.id, number: self.next, awaited: self.next }
    }

    /// Advances past a number that was sent.
    pub(super) fn advance_past(&mut self, number: RequestSeq) {
        self.next = self.next.max(number.next());
    }

    /// Adopts the next number that the server expects.
    pub(super) fn reset_to(&mut self, next: RequestSeq) {
        self.next = next;
        self.is_unsure = false;
    }
}

/// Whether a command gets a session number: it is a valid, non-blocking write.
pub(super) fn has_number(args: &[impl AsRef<[u8]>]) -> bool {
    resolve(args)
        .is_some_and(|command| command.is_write() && !command.flags.contains(Flags::BLOCKING))
}

/// The number that the server expects next, if it reports a gap.
pub(super) fn gap(reply: &ErrorReply) -> Option<RequestSeq> {
    if reply.code() != SESSION_GAP {
        return None;
    }
    reply.text.split(' ').nth(1)?.parse().ok().map(RequestSeq)
}

/// Whether a node refused the command before the log, so that the session has not counted it.
pub(super) fn is_node_refusal(reply: &ErrorReply) -> bool {
    let codes = ["CLUSTERDOWN", "LOADING", "OOM", "MISCONF", "REDIRECT", "MOVED", "NOAUTH"];
    codes.contains(&reply.code())
}

/// Whether the error may be the result of a script instead, which its session has counted.
pub(super) fn may_be_script_error(args: &[impl AsRef<[u8]>], reply: &ErrorReply) -> bool {
    matches!(reply.code(), "OOM" | "MISCONF")
        && resolve(args).is_some_and(|command| command.group == Group::Scripting)
}

/// Whether an `-INDOUBT` reports that the session has ended.
pub(super) fn is_session_over(text: &str) -> bool {
    text == SESSION_OVER
}

/// Whether an `-INDOUBT` reports that the reply is no longer stored, so a retry is pointless.
pub(super) fn is_reply_forgotten(text: &str) -> bool {
    text == REPLY_FORGOTTEN
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn has_number_accepts_only_logged_writes() {
        assert!(has_number(&["set", "a", "1"]));
        assert!(has_number(&["SESSION", "close", "4"]));
        assert!(!has_number(&["GET", "a"]));
        assert!(!has_number(&["SET", "a"]), "its arity is wrong");
        assert!(!has_number(&["EXEC"]), "it depends on its connection");
        assert!(!has_number(&["RAFT", "REMOVE", "1"]));
        assert!(!has_number(&[] as &[&str]));
    }

    #[test]
    fn error_replies_are_classified() {
        let reply = |text: &str| ErrorReply { text: text.to_owned() };
        assert_eq!(gap(&reply("SESSIONGAP 5 is the next")), Some(RequestSeq(5)));
        assert_eq!(gap(&reply("ERR 5")), None);
        assert!(is_node_refusal(&reply("OOM command not allowed")));
        assert!(!is_node_refusal(&reply("ERR value is not an integer or out of range")));
        assert!(is_session_over(SESSION_OVER) && !is_session_over(REPLY_FORGOTTEN));
    }

    #[test]
    fn number_advances_and_rewinds_after_a_gap() {
        let mut session = Session::new(SessionId(3));
        session.advance_past(RequestSeq(4));
        session.advance_past(RequestSeq(2));
        assert_eq!(session.next().number, RequestSeq(5));
        session.reset_to(RequestSeq(3));
        assert_eq!(session.next().number, RequestSeq(3));
    }
}
