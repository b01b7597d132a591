//! A second process that ends the command if `rkv-cli lock` is killed, and so cannot renew the lock.
//!
//! It reads a pipe from `rkv-cli`, whose end tells it that `rkv-cli` has exited. Unless it was dismissed
//! first, it then kills the command's process group, and the processes that have inherited a variable
//! with a random name. Their parents may have died, so nothing else shows whose they are.
//!
//! It has a process group and a name of its own, so that a signal meant for `rkv-cli` misses it.

use std::io::{self, Write as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, ExitCode, Stdio};
use std::{env, fs, thread};

use rand::TryRng as _;
use rand::rngs::SysRng;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};

use super::descendants;
use super::group::{KILL_INTERVAL, KILL_ROUNDS};

const NAME: &str = "lock-watchdog";
const DISMISSED: &str = "dismissed";

pub struct Watchdog {
    process: Child,
    /// The variable that the command must have.
    pub variable: String,
}

impl Watchdog {
    pub fn start() -> io::Result<Watchdog> {
        let variable =
            format!("RAFTKV_LOCK_{:016X}", SysRng.try_next_u64().map_err(io::Error::other)?);
        let mut command = Command::new(env::current_exe()?);
        command.arg0(NAME).arg(&variable).process_group(0);
        let process =
            command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        Ok(Watchdog { process, variable })
    }

    /// Names the command's process group, or `None` once it has ended.
    pub fn set_group(&self, group: Option<Pid>) {
        self.send(&Pid::as_raw(group).to_string());
    }

    fn send(&self, line: &str) {
        // If someone has killed the watchdog, the command still runs under its lock.
        let _ = self.process.stdin.as_ref().map(|mut pipe| writeln!(pipe, "{line}"));
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        if !thread::panicking() {
            self.send(DISMISSED);
        }
        let _may_have_been_reaped = self.process.wait();
    }
}

/// Whether this process was started as a watchdog.
pub fn is_requested() -> bool {
    env::args_os().next().is_some_and(|name| name == NAME)
}

pub fn run() -> ExitCode {
    let _only_on_linux = fs::write("/proc/self/comm", NAME);
    let variable = env::args().nth(1).unwrap_or_default();
    let last = io::stdin().lines().map_while(Result::ok).last().unwrap_or_default();
    if last == DISMISSED {
        return ExitCode::SUCCESS;
    }
    let mut group = last.parse().ok().and_then(Pid::from_raw);
    for _ in 0..KILL_ROUNDS {
        let processes = descendants::with_variable(&variable);
        group.take().inspect(|group| _ = kill_process_group(*group, Signal::KILL));
        if processes.is_empty() {
            break;
        }
        processes.iter().for_each(|process| _ = kill_process(process.id, Signal::KILL));
        thread::sleep(KILL_INTERVAL);
    }
    ExitCode::SUCCESS
}
