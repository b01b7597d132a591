//! `--watch PREFIX -- COMMAND`: runs a command once, and again whenever the prefix has changed.
//!
//! Each run follows a read of the store's revision, and the next run follows the first change after
//! that revision. No change can therefore be later than the last run. If the watch fails, a change may
//! have been missed, so the command runs as soon as the cluster serves again.

use std::ffi::OsString;
use std::time::Duration;

use raftkv::client::{Client, ClientError, Options, Value, Watch};

use super::signals::Signals;
use super::{FAILED, Failure, run_to_end, start_watchdog};
use crate::connect::connector;
use crate::locks::parts;

const RETRY_PAUSE: Duration = Duration::from_secs(1);

pub fn run(
    options: Options,
    (prefix, command, runs): (&[u8], &[OsString], Option<u64>),
    signals: &Signals,
) -> Result<u8, Failure> {
    let (client, watchdog) = (&mut connector().client(options), start_watchdog()?);
    // Best effort: if discovery fails, failover uses only the given endpoints.
    let _ = client.discover();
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
        // To go on after a failure would leave the change unapplied, with no sign of it.
        if let code @ 1.. = run_to_end(command, signals, &watchdog)? {
            return Err((code, format!("{} has ended with code {code}", command[0].display())));
        }
        done += 1;
        if let Some(code) = signals.exit_code().or((Some(done) == runs).then_some(0)) {
            return Ok(code);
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
