//! Encodes commands, and classifies which of them are safe to resend.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::kv::dispatch::{Group, Handler, Spec};
use crate::kv::table::TABLE;
use crate::proto::args::{Args, push_arg};
use crate::proto::integer::parse_integer;
use crate::proto::reply::{push_bulk, push_count};

/// Appends one command to `out` as a RESP array of bulk strings.
pub fn encode_command(args: &[impl AsRef<[u8]>], out: &mut Vec<u8>) {
    push_count(out, b'*', args.len());
    args.iter().for_each(|arg| push_bulk(out, arg.as_ref()));
}

/// Looks up the command. Returns `None` if it is unknown or its arguments are invalid.
pub(super) fn resolve(args: &[impl AsRef<[u8]>]) -> Option<&'static Spec> {
    resolve_with(args, |spec, _| spec)
}

fn resolve_with<T>(
    args: &[impl AsRef<[u8]>],
    look: impl FnOnce(&'static Spec, Args<'_>) -> T,
) -> Option<T> {
    let mut encoded = Vec::new();
    args.iter().for_each(|arg| push_arg(&mut encoded, arg.as_ref()));
    let args = Args::new(u32::try_from(args.len()).ok()?, &encoded);
    TABLE.resolve(args).ok().map(|spec| look(spec, args))
}

/// The keys that a command reads or writes.
#[derive(PartialEq, Eq, Debug)]
enum Touched {
    Nothing,
    Keys(Vec<Vec<u8>>),
    /// All keys, or an unknown set.
    All,
}

fn touched(args: &[impl AsRef<[u8]>]) -> Touched {
    let of_spec = |spec: &'static Spec, args: Args<'_>| match spec.handler {
        Handler::Write(..) if spec.group == Group::PubSub => Touched::Nothing,
        Handler::Read(..) | Handler::Write(..) if spec.keys.first == 0 => Touched::All,
        Handler::Read(..) | Handler::Write(..) => {
            Touched::Keys(spec.keys.of(args).map(<[u8]>::to_vec).collect())
        }
        // These execute other commands.
        _ if matches!(spec.name, "exec" | "session|do") => Touched::All,
        _ => Touched::Nothing,
    };
    resolve_with(args, of_spec).unwrap_or(Touched::All)
}

/// For each command in `sent`, whether it is a read that cannot be retried because it could see a
/// later write of the same pipeline.
pub(super) fn overtaken(sent: &[Vec<impl AsRef<[u8]>>]) -> Vec<bool> {
    let (mut written, mut has_written, mut has_written_all) = (BTreeSet::new(), false, false);
    let mut overtaken = vec![false; sent.len()];
    for (place, args) in sent.iter().enumerate().rev() {
        let touched = touched(args);
        if is_repeatable(args) {
            overtaken[place] = match touched {
                Touched::Nothing => false,
                Touched::Keys(keys) => {
                    has_written_all || keys.iter().any(|key| written.contains(key))
                }
                Touched::All => has_written,
            };
            continue;
        }
        has_written |= touched != Touched::Nothing;
        match touched {
            Touched::Nothing => {}
            Touched::Keys(keys) => written.extend(keys),
            Touched::All => has_written_all = true,
        }
    }
    overtaken
}

/// Commands other than data reads that change at most their own connection, and so are safe to
/// resend.
const REPEATABLE: [&str; 12] = [
    "COMMAND",
    "ECHO",
    "HELLO",
    "INFO",
    "LASTSAVE",
    "PING",
    "READONLY",
    "READWRITE",
    "ROLE",
    "SELECT",
    "TIME",
    "AUTH",
];

/// Subcommands that are safe to resend.
const REPEATABLE_PAIRS: [(&str, &str); 11] = [
    ("CLIENT", "GETNAME"),
    ("CLIENT", "ID"),
    ("CLIENT", "INFO"),
    ("CLIENT", "LIST"),
    ("CLIENT", "READMODE"),
    ("CLIENT", "SETINFO"),
    ("CLIENT", "SETNAME"),
    ("CONFIG", "GET"),
    ("RAFT", "HEALTH"),
    ("RAFT", "INFO"),
    ("RAFT", "NODES"),
];

/// Whether a command is safe to resend when its outcome is unknown. An unknown command is not.
pub fn is_repeatable(args: &[impl AsRef<[u8]>]) -> bool {
    let arg_is = |place: usize, expected: &str| {
        args.get(place).is_some_and(|arg| arg.as_ref().eq_ignore_ascii_case(expected.as_bytes()))
    };
    REPEATABLE.iter().any(|name| arg_is(0, name))
        || REPEATABLE_PAIRS.iter().any(|(name, second)| arg_is(0, name) && arg_is(1, second))
        || resolve(args).is_some_and(|spec| matches!(spec.handler, Handler::Read(..)))
}

/// The extra reply timeout that a command needs: WAIT waits for its own timeout, and SAVE until a
/// snapshot is durable.
pub(super) fn extra_timeout(args: &[impl AsRef<[u8]>]) -> Duration {
    const HOUR: Duration = Duration::from_secs(3600);
    let is = |name: &str| {
        args.first().is_some_and(|arg| arg.as_ref().eq_ignore_ascii_case(name.as_bytes()))
    };
    match args {
        [_, _, timeout] if is("WAIT") => match parse_integer(timeout.as_ref()) {
            Some(ms @ 1..) => Duration::from_millis(ms.unsigned_abs()).min(HOUR),
            _ => HOUR,
        },
        _ if is("SAVE") => HOUR,
        _ => Duration::ZERO,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encode_command_writes_an_array_of_bulks() {
        let mut out = Vec::new();
        encode_command(&["SET", "k", "a value of 21 bytes.."], &mut out);
        assert_eq!(out, b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$21\r\na value of 21 bytes..\r\n");
        out.clear();
        encode_command(&[""], &mut out);
        assert_eq!(out, b"*1\r\n$0\r\n\r\n");
    }

    #[test]
    fn is_repeatable_accepts_only_reads() {
        assert!(is_repeatable(&["get", "a"]));
        assert!(is_repeatable(&["Raft", "nodes"]));
        assert!(!is_repeatable(&["SET", "a", "1"]));
        assert!(!is_repeatable(&["RAFT", "REMOVE", "1"]));
        assert!(!is_repeatable(&["RAFT"]));
        assert!(!is_repeatable(&["GETSET", "a", "1"]));
        assert!(is_repeatable(&["krange", "a", "", "VALUES"]));
        assert!(is_repeatable(&["LEASE", "TTL", "1"]));
        assert!(!is_repeatable(&["LEASE", "REVOKE", "1"]));
        assert!(!is_repeatable(&[] as &[&str]));
    }

    #[test]
    fn overtaken_marks_reads_of_keys_written_later() {
        let unretryable = |lines: &[&str]| {
            let sent: Vec<Vec<&str>> = lines.iter().map(|line| line.split(' ').collect()).collect();
            overtaken(&sent)
        };
        assert_eq!(
            unretryable(&["GET a", "SET a 1", "GET a", "GET b"]),
            [true, false, false, false]
        );
        assert_eq!(
            unretryable(&["GET b", "MGET b a", "DEL a c", "PING"]),
            [false, true, false, false]
        );
        // A command without keys may access any key.
        assert_eq!(unretryable(&["KEYS *", "PING", "SET a 1"]), [true, false, false]);
        assert_eq!(unretryable(&["GET b", "CLIENT ID", "FLUSHALL"]), [true, false, false]);
        assert!(unretryable(&["GET b", "MULTI", "SET a 1", "EXEC"])[0]);
        assert_eq!(unretryable(&["KEYS *", "WAIT 1 1", "PUBLISH a 1", "GET a"]), [false; 4]);
    }

    #[test]
    fn extra_timeout_follows_the_command() {
        assert_eq!(extra_timeout(&["wait", "1", "9000"]), Duration::from_secs(9));
        assert!(extra_timeout(&["WAIT", "1", "0"]) > Duration::from_secs(60));
        assert!(extra_timeout(&["SAVE"]) > Duration::from_secs(60));
        assert_eq!(extra_timeout(&["SET", "a", "1"]), Duration::ZERO);
    }
}
