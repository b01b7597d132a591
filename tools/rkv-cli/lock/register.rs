//! `rkv-cli register KEY VALUE -- COMMAND`: keeps a key on a lease while a command runs.
//!
//! Unlike a lock, a lost registration does not end the command. The key is written again instead.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt as _;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use clap::Parser;
use raftkv::client::{Client, ClientError, Lease, Options};

use super::signals::Signals;
use super::{FAILED, Failure, parse_ttl, run_to_end, start_watchdog};
use crate::connect::connector;

const AFTER_HELP: &str = "\
The key is deleted when the command ends, and expires if this machine dies. If it disappears while
the command runs, it is written again.

Exit code: that of the command; 125 if the key could not be written at the start; 126 or 127 if
the command could not be started.";

/// Keep a key registered while a command runs
#[derive(Parser)]
#[command(override_usage = "rkv-cli [CONNECTION FLAGS] register KEY VALUE [OPTIONS] -- COMMAND...")]
#[command(after_help = AFTER_HELP)]
pub struct Arguments {
    /// The instance's key, such as service:web:1
    key: OsString,

    /// Its value, such as its address
    value: OsString,

    /// How long the key outlasts a dead machine
    #[arg(long, value_name = "PERIOD", default_value = "10s", value_parser = parse_ttl)]
    ttl: Duration,

    /// The program and its arguments, which are run without a shell
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

struct Entry<'a> {
    client: Client,
    arguments: &'a Arguments,
    lease: Lease,
}

impl<'a> Entry<'a> {
    fn write(mut client: Client, arguments: &'a Arguments) -> Result<Entry<'a>, ClientError> {
        // Best effort: if discovery fails, failover uses only the given endpoints.
        let _ = client.discover();
        let lease = client.grant_lease(arguments.ttl)?;
        client.set_with_lease(arguments.key.as_bytes(), arguments.value.as_bytes(), lease)?;
        Ok(Entry { client, arguments, lease })
    }

    /// A value from another process stays, or an instance and its replacement would take turns.
    fn renew(&mut self) -> Result<(), ClientError> {
        let Arguments { key, value, ttl, .. } = self.arguments;
        if !self.client.renew_lease(self.lease)? {
            self.lease = self.client.grant_lease(*ttl)?;
        }
        let id = self.lease.0.to_string();
        let set = [b"SET", key.as_bytes(), value.as_bytes(), b"NX", b"LEASE", id.as_bytes()];
        self.client.command(&set).map(drop)
    }

    /// Renews the key until the sender of `stop` is dropped, and then removes it.
    fn keep(mut self, stop: &mpsc::Receiver<()>) {
        let (key, mut has_failed) = (self.arguments.key.display(), false);
        while stop.recv_timeout(self.arguments.ttl / 4) == Err(RecvTimeoutError::Timeout) {
            let error = self.renew().err();
            if let Some(error) = error.as_ref().filter(|_| !has_failed) {
                eprintln!("rkv-cli: cannot renew {key}, and will retry: {error}");
            }
            has_failed = error.is_some();
        }
        if let Err(error) = self.client.revoke_lease(self.lease) {
            eprintln!("rkv-cli: warning: {key} may stay until its TTL ends: {error}");
        }
    }
}

pub fn run(mut options: Options, arguments: &Arguments, signals: &Signals) -> Result<u8, Failure> {
    let key = arguments.key.display();
    if arguments.key.is_empty() {
        return Err((crate::Outcome::BadUsage as u8, "the key is empty".to_owned()));
    }
    // A node that hangs must leave time for a renewal through another one.
    options.reply_timeout = options.reply_timeout.min(arguments.ttl / 4);
    options.connect_timeout = options.connect_timeout.min(arguments.ttl / 4);
    let watchdog = start_watchdog()?;
    let entry = Entry::write(connector().client(options), arguments).map_err(|error| {
        (FAILED, format!("cannot register {key}, so the command was not run: {error}"))
    })?;
    thread::scope(|scope| {
        let (_keeps_running, stop) = mpsc::channel();
        scope.spawn(move || entry.keep(&stop));
        run_to_end(&arguments.command, signals, &watchdog)
    })
}
