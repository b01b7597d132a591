//! The output format of `MONITOR`.
//!
//! Lines match Redis 7 exactly: time, client and quoted arguments. Credentials are never shown.

use std::io::Write as _;
use std::sync::LazyLock;

use raftkv_base::types::ClusterTime;

use crate::dispatch::prelude::*;

/// Whether monitors see this command. Admin commands are hidden because they may contain secrets.
pub fn is_shown(command: &Spec) -> bool {
    !command.flags.contains(Flags::ADMIN) && !command.has(Trait::Etcd)
}

/// Formats a monitor line in RESP: `+1700000000.123000 [0 127.0.0.1:5000] "SET" "a" "1"`.
pub fn line(
    database: u8,
    at: ClusterTime,
    source: impl std::fmt::Display,
    command: &Spec,
    args: Args<'_>,
) -> Vec<u8> {
    // Enough for escaping every byte, so that a long line is never moved.
    let mut out = Vec::with_capacity(64 + 4 * args.encoded().len());
    let (seconds, us) = (at.0 / 1000, at.0 % 1000 * 1000);
    write!(out, "+{seconds}.{us:06} [{database} {source}]").expect("writing to a Vec cannot fail");
    let mut secrets = Secrets::of(command);
    for word in args.iter() {
        out.push(b' ');
        match secrets.is_next(word) {
            true => out.extend_from_slice(b"\"(redacted)\""),
            false => push_quoted(&mut out, word),
        }
    }
    out.extend_from_slice(b"\r\n");
    out.shrink_to_fit();
    out
}

/// Whether a password can follow this word, wherever the command that it belongs to is nested.
pub fn precedes_password(word: &[u8]) -> bool {
    let words = ["auth", "auth2", "setuser", "requirepass", "masterauth"];
    words.iter().any(|known| word.eq_ignore_ascii_case(known.as_bytes()))
}

/// Finds the arguments to redact, even if the command is otherwise invalid: all arguments of AUTH,
/// and the two after HELLO's AUTH option. In a command that carries others, they are all arguments
/// after a word that [`precedes_password`].
struct Secrets {
    command: &'static str,
    /// The number of upcoming arguments to redact.
    hidden: usize,
    /// Whether the next argument is the command name or SETNAME's operand, and so not an option.
    is_name: bool,
}

impl Secrets {
    fn of(command: &Spec) -> Secrets {
        Secrets { command: command.name, hidden: 0, is_name: true }
    }

    /// Whether `word` is secret. Must be called for every argument in order, starting with the
    /// command name, which is never secret.
    fn is_next(&mut self, word: &[u8]) -> bool {
        let is_first = std::mem::take(&mut self.is_name);
        if self.hidden > 0 {
            self.hidden -= 1;
            return true;
        }
        let carries_commands =
            ["txn", "session", "command"].iter().any(|it| self.command.starts_with(it));
        if is_first && self.command == "auth" || carries_commands && precedes_password(word) {
            self.hidden = usize::MAX;
        } else if !is_first && self.command == "hello" {
            self.hidden = if word.eq_ignore_ascii_case(b"auth") { 2 } else { 0 };
            self.is_name = word.eq_ignore_ascii_case(b"setname");
        }
        false
    }
}

/// Quotes an argument as Redis does, with C escapes for bytes that are not printable ASCII.
///
/// The loop has no branch on the data, because a binary value of 8 MiB must not stall the node.
fn push_quoted(out: &mut Vec<u8>, word: &[u8]) {
    static ESCAPES: LazyLock<[([u8; 4], u8); 256]> =
        LazyLock::new(|| std::array::from_fn(|byte| escape(byte as u8)));
    out.push(b'"');
    let escapes = &*ESCAPES;
    for &byte in word {
        let (text, length) = &escapes[usize::from(byte)];
        let end = out.len() + usize::from(*length);
        out.extend_from_slice(text);
        out.truncate(end);
    }
    out.push(b'"');
}

/// How a byte is shown, and the length of that text.
fn escape(byte: u8) -> ([u8; 4], u8) {
    let hex = |digit: u8| b"0123456789abcdef"[usize::from(digit)];
    let letter = match byte {
        b'\\' | b'"' => byte,
        b'\n' => b'n',
        b'\r' => b'r',
        b'\t' => b't',
        0x07 => b'a',
        0x08 => b'b',
        b' '..=b'~' => return ([byte, 0, 0, 0], 1),
        _ => return ([b'\\', b'x', hex(byte >> 4), hex(byte & 15)], 4),
    };
    ([b'\\', letter, 0, 0], 2)
}

#[cfg(test)]
mod tests {
    use raftkv_commands::TABLE;
    use raftkv_proto::args::push_arg;

    use super::*;

    fn shown(words: &[&[u8]]) -> String {
        let mut encoded = Vec::new();
        for word in words {
            push_arg(&mut encoded, word);
        }
        let args = Args::new(words.len() as u32, &encoded);
        let command = TABLE.lookup(words[0]).expect("the command exists");
        let address = std::net::SocketAddr::from(([127, 0, 0, 1], 5000));
        let line = line(0, ClusterTime(1_700_000_000_042), address, command, args);
        String::from_utf8(line).expect("the line is ASCII")
    }

    #[test]
    fn line_quotes_as_redis_does() {
        assert_eq!(
            shown(&[b"set", b"a", b"b\x00\"\\\r\n\t\x07\x08 \xff"]),
            "+1700000000.042000 [0 127.0.0.1:5000] \"set\" \"a\" \
             \"b\\x00\\\"\\\\\\r\\n\\t\\a\\b \\xff\"\r\n"
        );
    }

    #[test]
    fn line_shows_no_password() {
        let words = |line: &str| line.split_once("] ").expect("client prefix").1.to_owned();
        let auth = words(&shown(&[b"AUTH", b"ann", b"secret"]));
        assert_eq!(auth, "\"AUTH\" \"(redacted)\" \"(redacted)\"\r\n");
        let hello = words(&shown(&[b"HELLO", b"3", b"auth", b"ann", b"secret", b"SETNAME", b"x"]));
        let expected =
            "\"HELLO\" \"3\" \"auth\" \"(redacted)\" \"(redacted)\" \"SETNAME\" \"x\"\r\n";
        assert_eq!(hello, expected);
        // The first AUTH is SETNAME's operand, not an option.
        let named = words(&shown(&[b"HELLO", b"3", b"SETNAME", b"AUTH", b"AUTH", b"a", b"b"]));
        let expected =
            "\"HELLO\" \"3\" \"SETNAME\" \"AUTH\" \"AUTH\" \"(redacted)\" \"(redacted)\"\r\n";
        assert_eq!(named, expected);
    }
}
