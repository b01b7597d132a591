//! `--pipe`: commands from a pipe, many ahead of their replies: for loading much at once.
//!
//! Takes what a node's client port takes, RESP arrays and inline lines, and only counts the replies.
//! Where a connection breaks, what may have been done is counted as in doubt and not sent again, and
//! what surely was not sent goes on with the next node. Called by `main`. Holds a few MiB.

use std::io::{self, IsTerminal, Read, Write};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use raftkv::client::{Client, ClientError};
use raftkv::proto::args::Args;
use raftkv::proto::reply::Reply;
use raftkv::proto::reply_decoder::Value;
use raftkv::proto::resp::{Decoded, ProtocolError, RequestDecoder};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::fstat;
use serde_json::json;

use super::Outcome;
use super::render::{Look, Style};

/// Bytes that are read at once.
const READ_BYTES: usize = 256 * 1024;
/// Commands that are sent in one go, and bytes of them: the client parts them further.
const CHUNK_COMMANDS: usize = 10_000;
const CHUNK_BYTES: usize = 4 * 1024 * 1024;
/// How many errors are shown as they come; all are counted.
const SHOWN: u64 = 10;

type Command = Vec<Vec<u8>>;

/// What came of the commands.
#[derive(Clone, Copy, Default, Debug)]
struct Tally {
    replies: u64,
    errors: u64,
    in_doubt: u64,
    not_sent: u64,
}

impl Tally {
    fn text(self, style: Style) -> String {
        let Tally { replies, errors, in_doubt, not_sent } = self;
        match style {
            Style::Json => {
                let object = json!({
                    "replies": replies, "errors": errors, "in_doubt": in_doubt,
                    "not_sent": not_sent,
                });
                format!("{object}\n")
            }
            Style::Csv => format!(
                "\"replies\",\"errors\",\"in_doubt\",\"not_sent\"\r\n\
                 {replies},{errors},{in_doubt},{not_sent}\r\n"
            ),
            Style::Typed | Style::Raw => {
                let mut text = format!("replies: {replies}, errors: {errors}");
                for (count, what) in [(in_doubt, "in doubt"), (not_sent, "not sent")] {
                    if count > 0 {
                        text += &format!(", {what}: {count}");
                    }
                }
                text + "\n"
            }
        }
    }
}

/// Sends all that comes from the pipe; an error of the replies shows in the exit code.
pub fn run(client: &mut Client, look: Look) -> io::Result<Outcome> {
    // Only an extra: without it fail-over goes to the given endpoints alone.
    let _ = client.discover();
    let mut load = Load {
        client,
        waiting: Vec::new(),
        waiting_bytes: 0,
        tally: Tally::default(),
        is_over: false,
        in_vain: 0,
        lines: Vec::new(),
        line: 1,
        command_line: 1,
        is_in_comment: false,
        bar: progress(),
    };
    let ended = load.read(&mut io::stdin().lock(), has_more)?;
    let mut stdout = io::stdout();
    if let Some(bar) = &load.bar {
        bar.finish_and_clear();
    }
    let tally = load.tally;
    stdout.write_all(tally.text(look.style).as_bytes())?;
    stdout.flush()?;
    if let Err(problem) = ended {
        writeln!(io::stderr(), "rkv-cli: {problem}")?;
        return Ok(Outcome::BadUsage);
    }
    let is_well = tally.errors + tally.in_doubt + tally.not_sent == 0;
    Ok(if is_well { Outcome::Done } else { Outcome::Failed })
}

struct Load<'a> {
    client: &'a mut Client,
    waiting: Vec<Command>,
    waiting_bytes: usize,
    tally: Tally,
    /// No node could be reached any more, or all of them refuse: nothing further is read.
    is_over: bool,
    /// How often, one time after the other, nothing was done because of what will pass.
    in_vain: u32,
    bar: Option<ProgressBar>,
    /// The first line of each waiting command.
    lines: Vec<usize>,
    /// The current line, and the one on which the current command began.
    line: usize,
    command_line: usize,
    is_in_comment: bool,
}

impl Load<'_> {
    /// Reads to the end. What is wrong with the input is told once all before it was sent.
    /// What there is goes as soon as `has_more` says that nothing more waits.
    fn read(
        &mut self,
        input: &mut impl Read,
        has_more: impl Fn() -> bool,
    ) -> io::Result<Result<(), String>> {
        let mut decoder = RequestDecoder::new();
        let mut buffer = vec![0; READ_BYTES];
        let mut total = 0;
        // Whether the input ends where a command ends.
        let mut is_whole = true;
        loop {
            let count = input.read(&mut buffer)?;
            if count == 0 {
                break;
            }
            if self.is_over {
                return Ok(Ok(()));
            }
            total += count as u64;
            if let Err(problem) = self.take(&mut decoder, &buffer[..count], &mut is_whole)? {
                self.send();
                return Ok(Err(problem));
            }
            if let Some(bar) = &self.bar {
                bar.set_position(total);
            }
            if !has_more() {
                self.send();
            }
        }
        if !is_whole {
            // The last line may have no end.
            let ended = self.take(&mut decoder, b"\n", &mut is_whole)?;
            self.send();
            let is_cut =
                || Err(format!("line {}: the input ends within a command", self.command_line));
            return Ok(ended.and_then(|()| if is_whole { Ok(()) } else { is_cut() }));
        }
        self.send();
        Ok(Ok(()))
    }

    fn take(
        &mut self,
        decoder: &mut RequestDecoder,
        mut input: &[u8],
        is_whole: &mut bool,
    ) -> io::Result<Result<(), String>> {
        let mut encoded = Vec::new();
        loop {
            encoded.clear();
            if *is_whole {
                input = self.skip_comments(input);
                self.command_line = self.line;
            }
            let (used, decoded) = decoder.decode(input, &mut encoded);
            *is_whole &= input[..used].trim_ascii().is_empty();
            self.line += input[..used].iter().filter(|byte| **byte == b'\n').count();
            input = &input[used..];
            match decoded {
                Decoded::Incomplete => return Ok(Ok(())),
                Decoded::Command { count } => {
                    *is_whole = true;
                    let args = Args::new(count, &encoded);
                    self.waiting.push(args.iter().map(<[u8]>::to_vec).collect());
                    self.waiting_bytes += encoded.len();
                    self.lines.push(self.command_line);
                    let is_much = self.waiting.len() >= CHUNK_COMMANDS;
                    if is_much || self.waiting_bytes >= CHUNK_BYTES {
                        self.send();
                    }
                }
                Decoded::Refused(_) => {
                    *is_whole = true;
                    self.note_error(self.command_line, "a command is too large");
                }
                Decoded::Closed(error) => {
                    return Ok(Err(format!("line {}: {}", self.command_line, problem(error))));
                }
            }
        }
    }

    /// Skips blank space, `#` lines and a byte order mark between commands.
    fn skip_comments<'a>(&mut self, input: &'a [u8]) -> &'a [u8] {
        let mut input = input.strip_prefix("\u{feff}".as_bytes()).unwrap_or(input);
        while let [byte, rest @ ..] = input {
            self.is_in_comment =
                !matches!(byte, b'\n' | b'\r') && (self.is_in_comment || *byte == b'#');
            if !self.is_in_comment && !byte.is_ascii_whitespace() {
                break;
            }
            self.line += usize::from(*byte == b'\n');
            input = rest;
        }
        input
    }

    /// Sends what waits, and counts what comes of it.
    fn send(&mut self) {
        self.waiting_bytes = 0;
        while !self.waiting.is_empty() {
            let commands = std::mem::take(&mut self.waiting);
            let results = self.client.pipeline(&commands);
            self.note_refusals(&results);
            for ((command, result), line) in
                commands.into_iter().zip(results).zip(std::mem::take(&mut self.lines))
            {
                match result {
                    Ok(_) => self.tally.replies += 1,
                    Err(ClientError::Reply(reply)) => {
                        self.tally.replies += 1;
                        self.note_error(line, &reply.text);
                    }
                    Err(error @ ClientError::InDoubt(_)) => {
                        self.tally.in_doubt += 1;
                        self.show(&format!("line {line}: {error}"), self.tally.in_doubt);
                    }
                    Err(ClientError::NotSent) if !self.is_over => {
                        self.waiting.push(command);
                        self.lines.push(line);
                    }
                    Err(ClientError::NotSent) => self.tally.not_sent += 1,
                    Err(error @ ClientError::Unreachable { .. }) => {
                        self.is_over = true;
                        self.tally.not_sent += 1;
                        self.show(&error.to_string(), 1);
                    }
                    Err(error) => self.note_error(line, &error.to_string()),
                }
            }
        }
    }

    /// The client goes to other nodes while a refusal may pass. Where none does anything for the next
    /// command either, it is not that command.
    fn note_refusals(&mut self, results: &[Result<Value, ClientError>]) {
        let is_passing =
            |it: &_| matches!(it, Err(ClientError::Reply(reply)) if reply.is_passing());
        let is_undone = |it: &_| matches!(it, Err(ClientError::NotSent));
        let is_refused = results.iter().any(is_passing) && !results.iter().any(Result::is_ok)
            || results.iter().all(is_undone);
        self.in_vain = if is_refused { self.in_vain + 1 } else { 0 };
        if self.in_vain > 1 && !std::mem::replace(&mut self.is_over, true) {
            self.show("no node is accepting commands: the rest is not sent", 1);
        }
    }

    fn note_error(&mut self, line: usize, text: &str) {
        self.tally.errors += 1;
        self.show(&format!("line {line}: {text}"), self.tally.errors);
    }

    /// Shows one of the first of its kind.
    fn show(&self, text: &str, number: u64) {
        if number <= SHOWN {
            // Whether anybody reads it or not, the rest is to be sent.
            let _ = writeln!(io::stderr(), "{text}");
        }
    }
}

fn problem(error: ProtocolError) -> String {
    let text = match error.reply() {
        Some(Reply::Error(text)) => text,
        _ => "ERR expected RESP or one command per line".into(),
    };
    format!("the input is not a list of commands: {text}")
}

/// Whether the pipe has something now, or has ended.
fn has_more() -> bool {
    let now = Timespec { tv_sec: 0, tv_nsec: 0 };
    let stdin = io::stdin();
    let ready = poll(&mut [PollFd::new(&stdin, PollFlags::IN)], Some(&now));
    ready.is_ok_and(|count| count > 0)
}

/// A bar where somebody looks on: of the file's length where it is a file.
fn progress() -> Option<ProgressBar> {
    if !io::stderr().is_terminal() {
        return None;
    }
    let length = fstat(io::stdin()).ok().and_then(|stat| u64::try_from(stat.st_size).ok());
    let length = length.filter(|length| *length > 0);
    let template = match length {
        Some(_) => "[{bar:30}] {bytes} of {total_bytes}, {bytes_per_sec}, {eta} left",
        None => "{spinner} {bytes}, {bytes_per_sec}",
    };
    let style = ProgressStyle::with_template(template);
    let bar = ProgressBar::with_draw_target(length, ProgressDrawTarget::stderr());
    Some(bar.with_style(style.expect("the template is a constant, and a good one")))
}
