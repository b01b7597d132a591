//! Classifies a node's reply to one copy of a command.

use crate::kv::commands::data::session::{REPLY_FORGOTTEN, SESSION_GAP, SESSION_OVER};
use crate::proto::proxy::EXECUTED;
use crate::proto::reply_decoder::{ReplyDecoder, Value};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Answer<'a> {
    /// Anything but an error.
    Value,
    /// The error of a command that its session has counted.
    Executed(&'a [u8]),
    /// Any other error that another node would repeat, such as `OOM` or `NOPERM`. If the command
    /// has a number, this copy was not executed.
    Refused(&'a [u8]),
    /// The node cannot serve now.
    Unavailable { is_in_doubt: bool },
    /// This copy was not executed, because an earlier number of its session is unused.
    Gap,
    /// This copy was not executed, because its session was evicted.
    SessionOver,
    /// An earlier copy was executed, but its reply is no longer cached.
    Forgotten,
}

impl Answer<'_> {
    pub fn of(reply: &[u8]) -> Answer<'_> {
        let [b'-', text @ .., b'\r', b'\n'] = reply else { return Answer::Value };
        if let Some(error) = text.strip_prefix(EXECUTED.as_bytes()) {
            return Answer::Executed(error);
        }
        let cause = text.strip_prefix(b"EXECABORT Transaction discarded because of: ");
        let starts = |prefix: &str| cause.unwrap_or(text).starts_with(prefix.as_bytes());
        match text {
            _ if text == SESSION_OVER.as_bytes() => Answer::SessionOver,
            _ if text == REPLY_FORGOTTEN.as_bytes() => Answer::Forgotten,
            _ if starts(SESSION_GAP) => Answer::Gap,
            _ if starts("INDOUBT ") => Answer::Unavailable { is_in_doubt: true },
            _ if starts("CLUSTERDOWN ") || starts("LOADING ") || starts("ERR not executed: ") => {
                Answer::Unavailable { is_in_doubt: false }
            }
            _ => Answer::Refused(text),
        }
    }
}

pub(super) fn is_nil(reply: &[u8]) -> bool {
    matches!(reply, b"*-1\r\n" | b"$-1\r\n" | b"_\r\n")
}

/// Decodes the replies or pushes in a payload.
pub(super) fn values(mut payload: &[u8]) -> impl Iterator<Item = Value> {
    let mut decoder = ReplyDecoder::new();
    std::iter::from_fn(move || decoder.decode(&mut payload).ok()?)
}

pub(super) fn integer(reply: &[u8]) -> Option<i64> {
    if let Some(Value::Integer(number)) = values(reply).next() { Some(number) } else { None }
}

pub(super) fn error(text: &[u8]) -> Vec<u8> {
    [b"-", text, b"\r\n"].concat()
}
