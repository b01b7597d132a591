//! Simulates an operator who retries a membership change until it completes despite faults.
//!
//! It runs on its own thread and tries another node when one cannot answer. All of its commands are
//! safe to repeat.

use std::collections::BTreeSet;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::common::{Client, Reply};

/// A change needs an election or two, and a learner must catch up between faults.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(180);
const PAUSE: Duration = Duration::from_millis(100);
/// Command timeout. The reply comes only after the change completes.
const TIMEOUT: Duration = Duration::from_secs(5);

/// A membership change in progress.
pub struct Change {
    what: String,
    thread: JoinHandle<usize>,
    began: Instant,
}

impl Change {
    /// Sends `args` to `addresses` in turn until the voters are exactly `voters`.
    pub fn begin(addresses: Vec<String>, args: Vec<String>, voters: BTreeSet<u64>) -> Change {
        let what = args.join(" ");
        let thread = std::thread::spawn(move || retry_until_done(&addresses, &args, &voters));
        Change { what, thread, began: Instant::now() }
    }

    pub fn is_over(&self) -> bool {
        self.thread.is_finished()
    }

    /// Waits for the change and prints the number of attempts.
    pub fn finish(self) {
        let attempts = self.thread.join().unwrap_or_else(|_| panic!("{} failed", self.what));
        println!("{}: asked {attempts} times, done after {:?}", self.what, self.began.elapsed());
    }
}

fn retry_until_done(addresses: &[String], args: &[String], voters: &BTreeSet<u64>) -> usize {
    let end = Instant::now() + CHANGE_TIMEOUT;
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let mut attempts = 0;
    let mut last_reply = "nothing yet".to_owned();
    for address in addresses.iter().cycle() {
        assert!(Instant::now() < end, "{args:?} is not done; the last answer was: {last_reply}");
        std::thread::sleep(PAUSE);
        let Ok(mut client) = Client::connect(address) else { continue };
        client.set_timeout(TIMEOUT);
        if all_vote(&mut client, voters) {
            return attempts;
        }
        attempts += 1;
        last_reply = match client.call(&args) {
            Ok(reply) => reply.text(),
            Err(error) => error.to_string(),
        };
    }
    unreachable!("the address list is not empty, so the cycle never ends")
}

/// Whether a node reports exactly these members, all as voters.
fn all_vote(client: &mut Client, voters: &BTreeSet<u64>) -> bool {
    let Ok(Reply::Bulk(text)) = client.call(&["RAFT", "NODES"]) else { return false };
    let text = String::from_utf8_lossy(&text).into_owned();
    let id = |line: &str| line.split(' ').next()?.strip_prefix("id=")?.parse::<u64>().ok();
    let known: Option<BTreeSet<u64>> = text.lines().map(id).collect();
    known.as_ref() == Some(voters) && text.lines().all(|line| line.contains(" vote=yes "))
}
