//! A command's process group, with its signals and its use of the terminal.
//!
//! The group gets the terminal only when it stops for lack of it, so a pager after `rkv-cli` in a
//! pipeline keeps working. Ctrl-Z suspends neither side: a suspended `rkv-cli` would not renew the
//! lock, and a suspended command would keep the terminal from the shell.

use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::time::{Duration, Instant};

use raftkv::sys::process::{ignore, tie_to_this_process};
use rustix::io::Errno;
use rustix::process::{self, Pid, Signal, WaitOptions};
use rustix::termios::{tcgetpgrp, tcsetpgrp};
use signal_hook::consts::signal::*;

use super::descendants;
use super::signals::Signals;

/// How often to look for a stopped descendant, of which only its own parent is notified.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);

const KILL_ROUNDS: u32 = 100;
const KILL_INTERVAL: Duration = Duration::from_millis(20);

pub struct Group<'a> {
    /// The ID of the command's process, and of its group.
    id: Pid,
    signals: &'a Signals,
    exit_code: Option<u8>,
    terminal: Option<File>,
    needs_terminal: bool,
}

impl<'a> Group<'a> {
    pub fn spawn(mut command: Command, signals: &'a Signals) -> io::Result<Group<'a>> {
        ignore(SIGTSTP);
        tie_to_this_process(&mut command);
        let id = Pid::from_child(&command.process_group(0).spawn()?);
        // The command must not inherit these two, because they show that it needs the terminal.
        ignore(SIGTTIN);
        ignore(SIGTTOU);
        let terminal = File::open("/dev/tty").ok();
        Ok(Group { id, signals, exit_code: None, terminal, needs_terminal: false })
    }

    /// Sends a signal to all processes, and wakes those that are stopped so that they handle it.
    pub fn signal(&self, signal: Signal) {
        // Parents come first, or a script could see its child die and start the next one.
        let others = descendants::list().into_iter().map(|process| process.group);
        let mut seen = HashSet::new();
        for group in [self.id].into_iter().chain(others).filter(|group| seen.insert(*group)) {
            // The group may have ended. If it refuses the signal, the caller sees it survive.
            let _ = process::kill_process_group(group, signal);
            let _ = process::kill_process_group(group, Signal::CONT);
        }
    }

    /// Kills all processes, including those that start meanwhile. Returns the command's exit code,
    /// unless a process survives.
    pub fn kill(&mut self) -> Option<u8> {
        (0..KILL_ROUNDS).find_map(|_| {
            self.signal(Signal::KILL);
            let killed_at = Instant::now();
            self.wait_while(KILL_INTERVAL, || killed_at.elapsed() < KILL_INTERVAL)
        })
    }

    /// Forwards signals while `condition` holds, which is checked every `tick`. Returns the
    /// command's exit code as soon as the whole group has ended.
    pub fn wait_while(&mut self, tick: Duration, condition: impl Fn() -> bool) -> Option<u8> {
        let mut searched_at = Instant::now();
        loop {
            self.reap();
            if self.exit_code.is_some()
                && process::test_kill_process_group(self.id) == Err(Errno::SRCH)
                && descendants::list().is_empty()
            {
                return self.exit_code;
            }
            if !condition() {
                return None;
            }
            if self.terminal.is_some() && searched_at.elapsed() >= SEARCH_INTERVAL {
                self.needs_terminal |= descendants::list().iter().any(|it| it.is_stopped);
                searched_at = Instant::now();
            }
            if self.needs_terminal && self.pass_terminal(process::getpgrp(), self.id) {
                self.needs_terminal = false;
                self.signal(Signal::CONT);
            }
            if let Some(signal) = self.signals.next(tick) {
                self.signal(signal);
            }
        }
    }

    /// Collects the status of every child, including the orphans that this process has adopted.
    fn reap(&mut self) {
        while let Ok(Some((id, status))) =
            process::wait(WaitOptions::NOHANG | WaitOptions::UNTRACED)
        {
            match status.stopping_signal() {
                Some(SIGTTIN | SIGTTOU) => self.needs_terminal = true,
                Some(SIGTSTP) => self.signal(Signal::CONT),
                None if id == self.id => {
                    let killed = status.terminating_signal().map(|signal| 128 + signal);
                    self.exit_code = status.exit_status().or(killed).map(|code| code as u8);
                }
                _ => {}
            }
        }
    }

    /// Makes `to` the foreground group if `from` is, and returns whether it did.
    fn pass_terminal(&self, from: Pid, to: Pid) -> bool {
        self.terminal
            .as_ref()
            .is_some_and(|it| tcgetpgrp(it) == Ok(from) && tcsetpgrp(it, to).is_ok())
    }
}

impl Drop for Group<'_> {
    fn drop(&mut self) {
        self.pass_terminal(self.id, process::getpgrp());
    }
}
