//! Progress of a long offline operation on stderr: a bar on a terminal, or else a line per 10%.
//!
//! This avoids `indicatif` so that raftkvd builds without the tools' dependencies.

use std::io::{self, IsTerminal, Write};
use std::time::{Duration, Instant};

/// The minimum interval between redraws on a terminal.
const INTERVAL: Duration = Duration::from_millis(100);

/// The width of the bar in characters.
const WIDTH: u64 = 30;

/// A progress indicator.
pub struct Progress {
    what: &'static str,
    total: u64,
    is_terminal: bool,
    shown_at: Option<Instant>,
    tenths: Option<u64>,
}

impl Progress {
    /// Starts an operation on `total` bytes.
    pub fn new(what: &'static str, total: u64) -> Progress {
        let is_terminal = io::stderr().is_terminal();
        Progress { what, total: total.max(1), is_terminal, shown_at: None, tenths: None }
    }

    /// Reports that `done` bytes have been processed.
    pub fn at(&mut self, done: u64) {
        let tenths = done * 10 / self.total;
        let is_due = match self.is_terminal {
            true => self.shown_at.is_none_or(|at| at.elapsed() >= INTERVAL) || done >= self.total,
            false => self.tenths != Some(tenths),
        };
        if is_due {
            self.tenths = Some(tenths);
            self.shown_at = Some(Instant::now());
            self.show(done);
        }
    }

    /// Ends the progress line, whether the operation completed or was abandoned.
    pub fn end(self) {
        if self.is_terminal && self.shown_at.is_some() {
            eprintln!();
        }
    }

    fn show(&self, done: u64) {
        let Progress { what, total, .. } = self;
        let percent = done.min(*total) * 100 / total;
        let line = format!("{what}: {percent:3}% of {total} bytes");
        // Failing to print progress must not abort the operation.
        let _lost = match self.is_terminal {
            true => {
                let filled = "#".repeat((percent * WIDTH / 100) as usize);
                write!(io::stderr(), "\r[{filled:<30}] {line}")
            }
            false => writeln!(io::stderr(), "{line}"),
        };
    }
}
