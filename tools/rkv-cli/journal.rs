//! Messages of the commands that run unattended. systemd's journal gets the priority of each line.

use std::io::{self, Write as _};
use std::os::fd::AsFd as _;

use raftkv::sys::service::is_journal;

/// The numbers are those of syslog.
#[derive(Clone, Copy)]
pub enum Priority {
    Error = 3,
    Warning = 4,
    Info = 6,
}

/// Writes a message to stderr.
pub fn write(priority: Priority, text: &str) {
    let mut stderr = io::stderr();
    let prefix =
        if is_journal(stderr.as_fd()) { format!("<{}>", priority as u8) } else { "".into() };
    let lines: String = text.lines().map(|line| format!("{prefix}{line}\n")).collect();
    // The log may be on the disk that is full, and that must not end a backup.
    let _ = stderr.write_all(lines.as_bytes());
}
