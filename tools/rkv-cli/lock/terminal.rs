//! Decides when a stopped command continues, and lends it the terminal if it needs that.
//!
//! `rkv-cli` never stops, because it must renew the lock. So the shell may not notice that the
//! command has stopped, and would not continue it. A command that has stopped for lack of the
//! terminal continues once its job is in the foreground. If it has a process group of its own, that
//! group then gets the terminal.

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::{Duration, Instant};

use raftkv::sys::process::{ignore, is_ignored};
use rustix::process::{Pid, getpgrp, test_kill_process_group};
use rustix::termios::{tcgetpgrp, tcsetpgrp};
use signal_hook::consts::signal::*;
use signal_hook::flag;

use super::descendants::Process;

/// How often to look for a stopped descendant, of which only its own parent is notified.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);
/// How long Ctrl-Z suspends the command. If it has also suspended a calling script, the shell takes
/// the terminal meanwhile. A prompt that kept waiting would read the next line meant for the shell.
const SUSPENSION: Duration = Duration::from_secs(1);

pub struct Terminal {
    device: Option<File>,
    is_needed: Arc<AtomicBool>,
    has_suspended: Arc<AtomicBool>,
    resume_at: Option<Instant>,
    searched_at: Instant,
}

impl Terminal {
    /// From now on, the terminal's signals do not stop this process.
    pub fn open() -> io::Result<Terminal> {
        let (is_needed, has_suspended) = (Arc::default(), Arc::default());
        // A command inherits an ignored signal, but not a handler. An interactive shell ignores all
        // three in `$(...)`, where a read would then fail instead of waiting for the terminal.
        for (signal, flag) in
            [(SIGTTIN, &is_needed), (SIGTTOU, &is_needed), (SIGTSTP, &has_suspended)]
        {
            if signal == SIGTTIN || !is_ignored(signal) {
                flag::register(signal, Arc::clone(flag))?;
            }
        }
        let device = File::open("/dev/tty").ok();
        Ok(Terminal {
            device,
            is_needed,
            has_suspended,
            resume_at: None,
            searched_at: Instant::now(),
        })
    }

    pub fn exists(&self) -> bool {
        self.device.is_some()
    }

    /// Records that a signal has stopped a child.
    pub fn note_stop(&self, signal: i32) {
        match signal {
            SIGTTIN | SIGTTOU => self.is_needed.store(true, SeqCst),
            SIGTSTP => self.has_suspended.store(true, SeqCst),
            _ => {}
        }
    }

    /// Whether to send SIGCONT to the processes of `command` now.
    pub fn poll(&mut self, command: Pid, processes: impl Fn() -> Vec<Process>) -> bool {
        let now = Instant::now();
        if self.has_suspended.swap(false, SeqCst) {
            self.resume_at = Some(now + SUSPENSION);
        }
        if self.resume_at.is_some() {
            return self.resume_at.take_if(|at| *at <= now).is_some();
        }
        if !(self.exists() && self.is_foreground(getpgrp())) {
            return false;
        }
        let mut is_needed = self.is_needed.swap(false, SeqCst);
        if now - self.searched_at >= SEARCH_INTERVAL {
            is_needed |= processes().iter().any(|it| it.is_stopped && it.group.is_some());
            self.searched_at = now;
        }
        // Linux would also accept a process that leads no group.
        if is_needed && test_kill_process_group(command) != Err(rustix::io::Errno::SRCH) {
            self.set_foreground(command);
        }
        is_needed
    }

    /// Takes the terminal back from `command`, and returns whether that had it.
    pub fn take_back(&self, command: Pid) -> bool {
        ignore(SIGTTOU);
        self.is_foreground(command) && self.set_foreground(getpgrp())
    }

    fn is_foreground(&self, group: Pid) -> bool {
        self.device.as_ref().is_some_and(|it| tcgetpgrp(it) == Ok(group))
    }

    fn set_foreground(&self, group: Pid) -> bool {
        self.device.as_ref().is_some_and(|it| tcsetpgrp(it, group).is_ok())
    }
}
