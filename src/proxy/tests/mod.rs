//! Sends each kind of request through the proxy, with each way in which an attempt can end.
//!
//! A case picks one command of a pipeline, and the endings of its first attempts. Its result is
//! compared with that of a node that has no proxy and no failures. That node gets the acknowledged
//! commands once and in order, none of the refused ones, and any subset of those in doubt. For some
//! subset, the replies and the data must be the same. The client may see an error, or lose its
//! connection, only where `docs/PROXY.md` allows that.

mod channels;
mod closures;
mod delays;
mod large;
mod large_replies;
mod links;
mod mutations;
mod network;
mod scenarios;
pub(crate) mod server;

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};

use network::Ending::{self, *};
use network::Fate::*;
use network::Network;
use network::Symptom::{self, *};
use raftkv_commands::error::CommandError;
use server::Server;

use crate::{Effect, Proxy, SocketId};

/// The commands that are answered beforehand, and the pipeline whose attempts fail.
const REQUESTS: &[(&str, &str)] = &[
    ("", "PING"),
    ("", "LLEN full"),
    ("", "KEYS l*; RPUSH log a"),
    ("", "RPUSH log a"),
    ("", "INCR full"),
    ("", "PUBLISH news a"),
    ("", "RPUSH log a; LPOP full; RPUSH log b"),
    ("", "LLEN log; RPUSH log a; LRANGE log 0 -1"),
    ("", "RPUSH log a; SELECT 1; RPUSH log b"),
    ("", "AUTH operator any; RPUSH log a"),
    ("", "SUBSCRIBE other; UNSUBSCRIBE other"),
    ("", "RPUSH log a; QUIT"),
    ("", ADMINISTRATIVE),
    ("MULTI; RPUSH log a; PUBLISH news a", "EXEC"),
    ("MULTI; LLEN log", "EXEC; RPUSH log a"),
    ("MULTI; RPUSH log a", "DISCARD"),
    ("MULTI; RPUSH log a; UNKNOWN", "EXEC"),
    ("WATCH full; MULTI; RPUSH log a", "EXEC"),
    ("WATCH log; MULTI; RPUSH log a", "EXEC"),
    ("WATCH full; LPOP full; MULTI; RPUSH log a", "EXEC"),
    ("", "WATCH log; MULTI; RPUSH log a; EXEC"),
    ("", "RPUSH log a; MULTI; RPUSH log b; EXEC; RPUSH log c"),
    ("", "WATCH log; RPUSH log a; KEYS l*; MULTI; EXEC"),
    ("", "BLPOP full 0"),
    ("RPUSH log a", "BLPOP log 0.2"),
    ("", "BLPOP missing 0.2"),
    ("", "BLPOP full 0; BLPOP missing 0.2; BRPOP full 0"),
    ("", "BLMOVE empty log LEFT RIGHT 0; RPUSH log a"),
    ("", "XREAD BLOCK 0 STREAMS stream 0"),
    ("", "EVAL return(redis.call('RPUSH','log','a')) 0"),
    // These scripts return errors that look like those of a node.
    ("", "EVAL redis.call('RPUSH','log','a')return{err='LOADING\\32a'} 0"),
    ("", "EVAL_RO return{err='LOADING\\32a'} 0"),
];

/// A command that the proxy must never resend.
const ADMINISTRATIVE: &str = "CONFIG RESETSTAT";

/// Follows each pipeline, and reveals a session or a connection that was left in the wrong state.
const NEXT_WRITE: &str = "RPUSH log next";

const IN_DOUBT: Symptom = Error("INDOUBT no majority");

/// These endings are tested alone and in all pairs.
const PAIRED: &[Ending] = &[
    Failure(Error("CLUSTERDOWN no leader"), Never),
    Failure(IN_DOUBT, AtOnce),
    Failure(IN_DOUBT, AfterReply),
    Failure(Reset, Never),
    Failure(Reset, AtOnce),
    Failure(Reset, AfterNextWrite),
    Failure(Outage, AfterReply),
    OutOfMemory,
    DiskFull,
    NoPermission,
    SessionEvicted,
    ReplyEvicted,
];

/// The ways in which an attempt ends after these earlier ones.
fn endings_after(earlier: &[Ending]) -> Vec<Ending> {
    match earlier {
        [] => {
            let refused = Error("EXECABORT Transaction discarded because of: LOADING a snapshot");
            let mut endings =
                vec![Gap, Failure(Error("LOADING a snapshot"), Never), Failure(refused, Never)];
            for fate in [Never, AtOnce, AfterReply, AfterNextWrite] {
                endings.extend([IN_DOUBT, Reset, Silence, Outage].map(|it| Failure(it, fate)));
            }
            endings.retain(|ending| !PAIRED.contains(ending));
            [&endings, PAIRED].concat()
        }
        [first] if PAIRED.contains(first) || *first == Gap => PAIRED.to_vec(),
        // The third attempt is the `PROXY SETTLE` that follows the refusal of a copy in doubt.
        [Failure(IN_DOUBT, _), DiskFull] => PAIRED.to_vec(),
        _ => Vec::new(),
    }
}

fn plan(command: &str, endings: &[Ending]) -> (Vec<Vec<u8>>, Vec<Ending>) {
    (command.split(' ').map(Vec::from).collect(), endings.to_vec())
}

fn error_code(reply: &str) -> Option<&str> {
    let text = reply.strip_prefix('-')?;
    text.trim_start_matches("EXECABORT Transaction discarded because of: ").split(' ').next()
}

/// Whether the client may get an error that it would not get without these endings.
fn allows_error(endings: &[Ending], code: &str) -> bool {
    let mut is_resent = false;
    endings.iter().any(|ending| {
        is_resent |= matches!(ending, Failure(..));
        match (ending, code) {
            (Failure(Outage, _), "LOADING" | "INDOUBT")
            | (OutOfMemory, "OOM" | "EXECABORT")
            | (DiskFull, "MISCONF" | "EXECABORT")
            | (NoPermission, "NOPERM" | "EXECABORT") => true,
            (SessionEvicted | ReplyEvicted | NoPermission, "INDOUBT") => is_resent,
            _ => false,
        }
    })
}

/// Whether the proxy may close the connection.
fn allows_close(endings: &[Ending], pipeline: &[&str], target: &str) -> bool {
    let has = |name| pipeline.iter().any(|command| command.starts_with(name));
    let has_outage = endings.iter().any(|it| matches!(it, Failure(Outage, _)));
    has("QUIT")
        || target == ADMINISTRATIVE
        || has_outage && ["SELECT", "AUTH", "SUBSCRIBE", "WATCH"].into_iter().any(has)
        || matches!(target, "MULTI" | "SELECT 1")
            && matches!(endings, [Failure(..), .., NoPermission])
}

/// Whether a case gives a wrong reply because of a known bug. Such a case must fail, so that its
/// entry is removed with the fix.
fn has_known_bug(before: &[&str], target: &str, endings: &[Ending]) -> bool {
    match (target, endings) {
        // A reply that `PROXY SETTLE` takes from the cache counts no subscribers.
        ("PUBLISH news a", [Failure(_, AtOnce), NoPermission]) => true,
        ("EXEC", [Failure(_, AtOnce), NoPermission | OutOfMemory | DiskFull]) => {
            before.contains(&"PUBLISH news a")
        }
        _ => false,
    }
}

/// The replies to a list of commands, and the state after them.
type Outcome = (Vec<String>, String);

#[derive(Default)]
struct Checker {
    direct_runs: BTreeMap<Vec<&'static str>, Outcome>,
    /// The codes of the errors that the endings have caused.
    errors: BTreeSet<String>,
}

impl Checker {
    /// Runs commands without a proxy. After `QUIT`, they continue on a new connection.
    fn run_directly(&mut self, commands: Vec<&'static str>) -> &Outcome {
        self.direct_runs.entry(commands).or_insert_with_key(|commands| {
            let (mut server, mut replies) = (Server::new(), Vec::new());
            let mut connection = server.connect();
            server.feed();
            for command in commands {
                replies.push(server.call(connection, command));
                if *command == "QUIT" {
                    connection = server.connect();
                }
            }
            (replies, server.state())
        })
    }

    /// Checks one case, and returns the number of attempts that the proxy has made.
    fn check(
        &mut self,
        before: &[&'static str],
        pipeline: &[&'static str],
        target: &str,
        endings: &[Ending],
    ) -> usize {
        let mut network = Network::new();
        if pipeline.contains(&target) {
            // This puts a session into the pool, so that opening one does not split the pipeline.
            network.send(&["DEL missing"]);
            network.receive(1);
        }
        network.send(before);
        let mut replies = network.receive(before.len());
        network.plan = vec![plan(target, endings)];
        network.send(pipeline);
        network.server.feed();
        replies.extend(network.receive(pipeline.len()));
        let is_closed = network.client.is_none();
        assert!(!is_closed || allows_close(endings, pipeline, target), "closed after {replies:?}");
        assert!(target != ADMINISTRATIVE || network.attempts == 1, "it was resent");

        network.plan.clear();
        network.release(AfterReply);
        network.send(&[NEXT_WRITE]);
        let next_reply = network.receive(1).pop().expect("the connection stays open");
        let state = network.server.state();
        network.release(AfterNextWrite);
        assert_eq!(network.server.state(), state, "a write has run after a later one");

        // Each history lists the commands that have run, with their replies if those are known.
        let mut histories = vec![Vec::new()];
        let commands = [before, pipeline].concat();
        let usual_replies = self.run_directly(commands.clone()).0.clone();
        for (index, (command, usual)) in commands.into_iter().zip(usual_replies).enumerate() {
            let reply = replies.get(index);
            let error = reply.filter(|it| **it != usual).and_then(|it| error_code(it));
            // `ERR` can follow from an earlier refusal, and the direct run must then give it too.
            let error = error.filter(|code| *code != "ERR" || command == ADMINISTRATIVE);
            if let Some(code) = error.filter(|_| command != ADMINISTRATIVE) {
                // A chained pop is refused without a reason, so the proxy notices an eviction only later.
                let is_chained = target.contains("POP ")
                    && pipeline[0].starts_with("BLPOP")
                    && pipeline[0] != target;
                let reversed = Vec::from_iter(endings.iter().rev().copied());
                let is_allowed =
                    allows_error(endings, code) || is_chained && allows_error(&reversed, code);
                assert!(is_allowed, "{command} has failed: {replies:?}");
                self.errors.insert(code.to_owned());
            }
            // An invalid command has no effect, except that it aborts or ends a transaction.
            let refused = (if command == "EXEC" { "EXEC invalid" } else { "UNKNOWN" }, None);
            let choices = match (reply, error) {
                (Some(_), None) => vec![(command, reply)],
                (None, _) | (_, Some("INDOUBT")) if command == "MULTI" => vec![(command, None)],
                (None, _) | (_, Some("INDOUBT")) => vec![(command, None), refused],
                _ => vec![refused],
            };
            let extend = |choice| histories.iter().map(move |it| [&it[..], &[choice]].concat());
            histories = choices.into_iter().flat_map(extend).collect();
        }
        let is_explained = histories.into_iter().any(|mut history| {
            history.extend(is_closed.then_some(("QUIT", None)));
            history.push((NEXT_WRITE, Some(&next_reply)));
            let (commands, known): (_, Vec<_>) = history.into_iter().unzip();
            let (direct_replies, direct_state) = self.run_directly(commands);
            let mut pairs = known.iter().zip(direct_replies);
            *direct_state == state && pairs.all(|(known, reply)| known.is_none_or(|it| it == reply))
        });
        assert!(is_explained, "no direct run gives {replies:?}, {next_reply:?} and {state:?}");
        network.attempts
    }
}

#[test]
fn each_request_keeps_the_promise_however_its_attempts_end() {
    let mut checker = Checker::default();
    for (before, pipeline) in REQUESTS {
        let [before, pipeline] =
            [before, pipeline].map(|it| Vec::from_iter(it.split_terminator("; ")));
        for target in pipeline.iter().chain(&["PROXY OPEN"]) {
            let mut cases = vec![Vec::new()];
            while let Some(endings) = cases.pop() {
                let check = || checker.check(&before, &pipeline, target, &endings);
                let result = catch_unwind(AssertUnwindSafe(check));
                assert_eq!(
                    result.is_err(),
                    has_known_bug(&before, target, &endings),
                    "{pipeline:?} after {before:?}, where {target} ends with {endings:?}"
                );
                let attempts = result.unwrap_or(0);
                if attempts > endings.len() && (endings.is_empty() || pipeline.contains(target)) {
                    let next = endings_after(&endings).into_iter();
                    cases.extend(next.map(|ending| [&endings[..], &[ending]].concat()));
                }
            }
        }
    }
    let codes = ["EXECABORT", "INDOUBT", "LOADING", "MISCONF", "NOPERM", "OOM"];
    assert_eq!(Vec::from_iter(checker.errors), codes, "an ending no longer has its effect");
}

/// Runs a transaction whose link is then lost, and whose write the next node refuses to queue.
fn resend_transaction(refusal: &'static str, exec_endings: &[Ending]) -> Vec<String> {
    let mut network = Network::new();
    network.send(&["DEL missing"]);
    network.receive(1);
    let write_endings = [Failure(Reset, AtOnce), NotQueued(refusal)];
    network.plan = vec![plan("RPUSH log a", &write_endings), plan("EXEC", exec_endings)];
    network.send(&["MULTI", "RPUSH log a", "EXEC"]);
    let replies = network.receive(3);
    assert_eq!(network.server.operate("LLEN log"), ":1\r\n");
    replies
}

#[test]
fn a_transaction_that_has_run_shows_no_refusal_of_its_resend() {
    let full = CommandError::TransactionsFull.message().into_owned().leak();
    let large = "ERR argument is larger than 16777216 bytes";
    for refusal in ["OOM no memory", "MISCONF no disk space", "NOPERM no rights", large, full] {
        let replies = resend_transaction(refusal, &[]);
        assert_eq!(replies.concat(), "+OK\r\n+QUEUED\r\n*1\r\n:1\r\n", "{refusal}");
    }
}

#[test]
fn a_transaction_that_has_run_stays_in_doubt_until_it_is_answered() {
    let outage = Failure(Outage, Never);
    for refusal in ["OOM no memory", "ERR unknown command"] {
        for endings in [&[outage][..], &[Failure(Reset, Never), outage]] {
            let replies = resend_transaction(refusal, endings);
            assert_eq!(error_code(&replies[2]), Some("INDOUBT"), "{refusal}, {endings:?}");
        }
    }
}

/// A lagging node accepts an old password at first, and then refuses every command.
#[test]
fn a_repeated_login_that_is_refused_late_closes_the_connection() {
    const REFUSAL: &str = "WRONGPASS invalid username-password pair or user is disabled.";
    let aborted = format!("EXECABORT Transaction discarded because of: {REFUSAL}").leak();
    let cases = [
        ("RPUSH log a", REFUSAL, true),
        ("LLEN log", REFUSAL, true),
        ("BLPOP full 0", REFUSAL, true),
        ("MULTI; RPUSH log a; EXEC", aborted, true),
        ("AUTH operator mistyped", REFUSAL, false),
        ("HELLO 2 AUTH operator mistyped", REFUSAL, false),
    ];
    for (pipeline, refusal, closes) in cases {
        for fate in [Never, AtOnce, AfterNextWrite] {
            let pipeline = Vec::from_iter(pipeline.split("; "));
            let mut network = Network::new();
            network.send(&["AUTH operator any", "DEL missing"]);
            network.receive(2);
            let endings = [Failure(Reset, fate), NotQueued(refusal), NotQueued(refusal)];
            network.plan = vec![plan(pipeline.last().unwrap(), &endings)];
            network.send(&pipeline);
            let replies = network.receive(pipeline.len());
            assert_eq!(network.client.is_none(), closes, "{pipeline:?}, {fate:?}: {replies:?}");

            network.plan.clear();
            network.send(&["AUTH operator any", NEXT_WRITE]);
            network.receive(2);
            let state = network.server.state();
            network.release(AfterNextWrite);
            assert_eq!(network.server.state(), state, "{pipeline:?} has run after a later write");
        }
    }
}

#[test]
fn the_error_of_a_script_is_no_refusal_of_the_login() {
    let text = CommandError::WrongPassword.message();
    let script = format!("EVAL_RO return{{err='{}'}} 0", text.replace(' ', "\\32"));
    let mut network = Network::new();
    network.plan = vec![plan(&script, &[Failure(Reset, Never)])];
    network.send(&["AUTH operator any"]);
    network.receive(1);
    network.send(&[&script]);
    assert_eq!(network.receive(1), [format!("-{text}\r\n")]);
}
