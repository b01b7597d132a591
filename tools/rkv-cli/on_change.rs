//! `--watch PREFIX -- COMMAND`: runs a command once, and again whenever the prefix has changed.
//!
//! Each run follows a read of the store's revision, and the next run follows the first change after
//! that revision. No change can therefore be later than the last run. If the watch fails, a change may
//! have been missed, so the command runs as soon as the cluster serves again.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Command, ExitCode};
use std::time::Duration;

use raftkv::client::{Client, ClientError, Options, Value, Watch};

use crate::connect::connector;
use crate::lock::{FAILED, Failure, cannot_run, report};
use crate::locks::parts;

const RETRY_PAUSE: Duration = Duration::from_secs(1);

pub fn run(options: Options, prefix: &[u8], command: &[Vec<u8>], runs: Option<u64>) -> ExitCode {
    let mut client = connector().client(options);
    // Best effort: if discovery fails, failover uses only the given endpoints.
    let _ = client.discover();
    repeat(&mut client, prefix, command, runs).map_or_else(report, |()| 0).into()
}

fn repeat(
    client: &mut Client,
    prefix: &[u8],
    command: &[Vec<u8>],
    runs: Option<u64>,
) -> Result<(), Failure> {
    let program = OsStr::from_bytes(&command[0]);
    let mut done = 0;
    loop {
        let mut watch = match watch_from_now(client, prefix) {
            Ok(watch) => watch,
            Err(error) if done > 0 && (error.is_temporary() || is_compacted(&error)) => {
                eprintln!("rkv-cli: cannot watch the prefix, and will retry: {error}");
                std::thread::sleep(RETRY_PAUSE);
                continue;
            }
            Err(error) => return Err((FAILED, format!("cannot watch the prefix: {error}"))),
        };
        let arguments = command[1..].iter().map(|arg| OsStr::from_bytes(arg));
        let status = Command::new(program).args(arguments).status();
        let status = status.map_err(|error| cannot_run(program, &error))?;
        // To go on would leave the change unapplied, with no sign of it.
        if let Some(code @ 1..) = status.code().or(status.signal().map(|signal| 128 + signal)) {
            return Err((code as u8, format!("{} has failed with {status}", program.display())));
        }
        done += 1;
        if Some(done) == runs {
            return Ok(());
        }
        watch.next();
    }
}

/// Unlike a watch, the read fails without a quorum.
fn watch_from_now(client: &mut Client, prefix: &[u8]) -> Result<Watch, ClientError> {
    let page = client.command(&[b"KLIST", prefix, b"1", b"NOVALUES"])?;
    let revision = match parts(&page) {
        [Value::Integer(revision), ..] => Some(*revision as u64),
        _ => None,
    };
    client.watch(prefix, revision)
}

fn is_compacted(error: &ClientError) -> bool {
    matches!(error, ClientError::Reply(reply) if reply.code() == "COMPACTED")
}
