//! Hands log lines to a thread, so that a full pipe or a slow disk never blocks the loop.
//!
//! The queue is bounded. Lines that do not fit are dropped and counted.

use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, SyncSender};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

const QUEUED_LINES: usize = 1024;
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

static DROPPED: AtomicU64 = AtomicU64::new(0);
static UNWRITTEN: AtomicU64 = AtomicU64::new(0);

/// The logger's end of the queue.
pub struct LogQueue {
    line: Vec<u8>,
    sender: SyncSender<(SystemTime, Vec<u8>)>,
}

impl LogQueue {
    /// Starts the thread, which passes each line and the time it was logged to `write`.
    pub fn start(
        mut write: impl FnMut(SystemTime, &[u8]) + Send + 'static,
    ) -> io::Result<LogQueue> {
        let (sender, lines) = mpsc::sync_channel::<(SystemTime, Vec<u8>)>(QUEUED_LINES);
        thread::Builder::new().name("logger".to_owned()).spawn(move || {
            for (time, line) in lines {
                write(time, &line);
                UNWRITTEN.fetch_sub(1, Ordering::Relaxed);
            }
        })?;
        Ok(LogQueue { line: Vec::new(), sender })
    }
}

impl Write for LogQueue {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.line.extend_from_slice(bytes);
        if self.line.ends_with(b"\n") {
            UNWRITTEN.fetch_add(1, Ordering::Relaxed);
            if self.sender.try_send((SystemTime::now(), std::mem::take(&mut self.line))).is_err() {
                UNWRITTEN.fetch_sub(1, Ordering::Relaxed);
                DROPPED.fetch_add(1, Ordering::Relaxed);
            }
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub fn dropped_lines() -> u64 {
    DROPPED.load(Ordering::Relaxed)
}

/// Before an exit: waits a bounded time for the queued lines, and for `error` on stderr.
pub fn drain(error: Option<String>) {
    let print = |error| thread::Builder::new().spawn(move || writeln!(io::stderr(), "{error}"));
    let printer = error.and_then(|error| print(error).ok());
    let is_done = || {
        UNWRITTEN.load(Ordering::Relaxed) == 0
            && printer.as_ref().is_none_or(|printer| printer.is_finished())
    };
    let started = Instant::now();
    while !is_done() && started.elapsed() < DRAIN_TIMEOUT {
        thread::sleep(Duration::from_millis(1));
    }
}
