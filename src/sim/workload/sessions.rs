//! Simulated client sessions: numbered writes and their retries.
//!
//! A write whose reply is lost is retried on other servers until its outcome is known. The history
//! records it once, from the first attempt to the reply.

use std::collections::VecDeque;

use super::clients::Words;
use crate::kv::commands::data::session::{REPLY_FORGOTTEN, SESSION_GAP, SESSION_OVER};
use crate::proto::reply_decoder::Value;
use crate::sim::checkers::history::Operation;

/// A command that waits for its reply.
pub(crate) struct Said {
    pub operation: Operation,
    /// Its number in the session; 0: it has none.
    pub number: u64,
    /// It was said before.
    pub is_repeated: bool,
    /// How it was answered then, if it was.
    pub answer: Option<Value>,
}

impl Said {
    /// A command that has no number.
    pub fn apart(operation: Operation) -> Said {
        Said { operation, number: 0, is_repeated: false, answer: None }
    }

    /// *exactly-once*: what was answered before has the same answer again, or none.
    pub fn check_again(&self, answer: &Value, value: &Value) {
        let is_of_node = |text: &String| OF_NODE.iter().any(|code| text.starts_with(code));
        let is_unanswered = match value {
            // It was still awaited: its answer is kept.
            Value::Error(text) if text == REPLY_FORGOTTEN => false,
            Value::Error(text) => text == SESSION_OVER || is_of_node(text),
            _ => false,
        };
        let words = self.operation.words.join(&b' ');
        let words = words.escape_ascii();
        assert!(
            is_unanswered || value == answer,
            "exactly-once: {words} is answered {answer:?}, and said again {value:?}"
        );
    }
}

/// A command that was answered, and is to be said again.
pub(crate) struct Answered {
    pub words: Words,
    pub number: u64,
    pub answer: Value,
}

/// How errors begin that say nothing of what became of a command before.
const OF_NODE: [&str; 5] = ["CLUSTERDOWN", "MISCONF", "OOM", "LOADING", "INDOUBT"];

/// What a reply means for a numbered command.
pub(crate) enum Meaning {
    /// It is the command's.
    Answered,
    /// The command was surely not done, now or ever.
    NotDone,
    /// Nobody knows what became of it.
    Unknown,
    /// It has to be asked for again.
    Again,
}

/// A client's session, and what it has yet to ask for again.
#[derive(Default)]
pub(crate) struct Session {
    /// Its number; 0: it has to be opened.
    id: u64,
    next: u64,
    /// It is being opened: the next reply says its number.
    pub is_opening: bool,
    /// A number was not used, or may not have been: another session has to follow.
    is_left: bool,
    /// What was said and not answered, in order.
    pub again: VecDeque<Said>,
    /// What was answered, and is said again all the same before anything new.
    pub answered: Option<Answered>,
}

impl Session {
    /// Whether the next thing to say is that one is to be opened.
    pub fn must_open(&mut self) -> bool {
        if self.is_left && self.again.is_empty() {
            (self.id, self.is_left) = (0, false);
        }
        self.is_opening = self.id == 0 && self.again.is_empty();
        self.is_opening
    }

    /// Whether it says what was answered once more.
    pub fn says_again(&self) -> bool {
        self.answered.is_some() && self.again.is_empty() && !self.is_left
    }

    /// It was asked to be opened, and this came of it.
    pub fn opened(&mut self, value: &Value) {
        self.is_opening = false;
        if let Value::Integer(id) = value {
            (self.id, self.next) = (*id as u64, 1);
        }
    }

    /// The number of a new command; 0 where it is one that reads.
    pub fn number(&mut self, words: &Words) -> u64 {
        let reads: [&[u8]; 6] = [b"GET", b"MGET", b"EXISTS", b"STRLEN", b"HELLO", b"CLIENT"];
        if reads.contains(&&words[0][..]) {
            return 0;
        }
        self.next += 1;
        self.next - 1
    }

    /// A number is lost: the command that it belonged to is never said.
    pub fn skip(&mut self) {
        self.next += 1;
    }

    /// A command as one of the session, where `awaited` is the first that is not answered.
    pub fn marked(&self, words: &Words, number: u64, awaited: u64) -> Words {
        let mut marked = vec![b"SESSION".to_vec(), b"DO".to_vec()];
        for number in [self.id, number, awaited] {
            marked.push(number.to_string().into_bytes());
        }
        marked.extend(words.iter().cloned());
        marked
    }

    /// What this reply means for a numbered command. The first one that has to be asked for again
    /// knows that what was before it is decided.
    pub fn judge(&mut self, said: &Said, value: &Value) -> Meaning {
        let Value::Error(text) = value else {
            return Meaning::Answered;
        };
        let is_first = self.again.is_empty();
        if text == SESSION_OVER {
            self.is_left = true;
            return if said.is_repeated { Meaning::Unknown } else { Meaning::NotDone };
        }
        if text.starts_with("INDOUBT") {
            return Meaning::Again;
        }
        if text.starts_with(SESSION_GAP) {
            // The one that is missing won't be said any more, so this one is never done either.
            self.is_left = true;
            return if said.is_repeated && !is_first { Meaning::Again } else { Meaning::NotDone };
        }
        match OF_NODE.iter().any(|code| text.starts_with(code)) {
            // It says nothing of what was said before.
            true if said.is_repeated => Meaning::Again,
            true => {
                self.is_left = true;
                Meaning::NotDone
            }
            false => Meaning::Answered,
        }
    }
}
