//! A raftkvd process with its own directory, configuration and log.
//!
//! The process never outlives the test.

use std::fs::OpenOptions;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use super::cluster::WAIT_TIMEOUT;
use super::eventually;

/// A node, running or stopped.
pub struct Node {
    pub id: u64,
    /// Where clients reach it.
    pub client: String,
    pub file: PathBuf,
    pub data: PathBuf,
    pub log: PathBuf,
    child: Option<Child>,
}

impl Node {
    pub fn new(id: u64, client: String, file: PathBuf, data: PathBuf, log: PathBuf) -> Node {
        Node { id, client, file, data, log, child: None }
    }

    /// Starts the node. `wrapper` is a command that runs it, such as strace with its options.
    pub fn start(&mut self, wrapper: &[String], environment: &[(&str, &str)]) {
        assert!(self.child.is_none(), "node {} is already running", self.id);
        let log = OpenOptions::new().create(true).append(true).open(&self.log).unwrap();
        let program = env!("CARGO_BIN_EXE_raftkvd").to_owned();
        let args: Vec<String> = wrapper.iter().cloned().chain([program]).collect();
        let child = Command::new(&args[0])
            .args(&args[1..])
            .arg("-c")
            .arg(&self.file)
            // Make the node exit if the test is killed. A wrapper that remains our direct child
            // breaks this; `strace -D` does not.
            .arg("--end-with-parent")
            .arg(std::process::id().to_string())
            .envs(environment.iter().copied())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .unwrap_or_else(|error| panic!("{}: {error}", args[0]));
        self.child = Some(child);
    }

    pub fn is_running(&self) -> bool {
        self.child.is_some()
    }

    /// The exit status, if the node was started and has since exited on its own.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        self.child.as_mut()?.try_wait().unwrap()
    }

    pub fn process_id(&self) -> u32 {
        self.child.as_ref().expect("the node is running").id()
    }

    pub fn signal(&self, signal: Signal) {
        let pid = Pid::from_raw(self.process_id().cast_signed()).unwrap();
        kill_process(pid, signal).unwrap();
    }

    /// Sends SIGKILL and reaps the process.
    pub fn kill(&mut self) {
        if self.child.is_some() {
            self.signal(Signal::KILL);
            self.wait(WAIT_TIMEOUT);
        }
    }

    /// Waits for the process to exit.
    pub fn wait(&mut self, within: Duration) -> ExitStatus {
        let child = self.child.as_mut().expect("the node is running");
        let what = format!("node {} exits", self.id);
        let status = eventually(&what, within, || child.try_wait().unwrap());
        self.child = None;
        status
    }

    /// Everything that the node has logged since its first start.
    pub fn logged(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            // Ignore errors: the process may already have exited.
            let _ended = child.kill();
            let _collected = child.wait();
        }
        if std::thread::panicking() {
            let log = self.logged();
            let lines: Vec<&str> = log.lines().collect();
            let tail = &lines[lines.len().saturating_sub(40)..];
            eprintln!("--- node {}'s log, its end:\n{}\n", self.id, tail.join("\n"));
        }
    }
}
