//! MULTI and WATCH against scripted servers: what the client does when the connection that has them
//! is gone, or refuses.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use raftkv::client::{Client, ClientError};
use raftkv::proto::reply_decoder::Value;

use crate::clients::client_sessions::{client_of, reply};
use crate::clients::scripted::{Act, Server};

/// A node that is well.
fn serves(line: &str) -> Act {
    reply(match line {
        "SESSION OPEN" => ":6",
        "GET a" => "$1\r\n1",
        "EXEC" => "*1\r\n+OK",
        _ => "+OK",
    })
}

fn say(client: &mut Client, line: &str) -> Result<Value, ClientError> {
    client.command(&line.split(' ').collect::<Vec<_>>())
}

fn lines(lines: &[&'static str]) -> Vec<Vec<&'static str>> {
    lines.iter().map(|line| line.split(' ').collect()).collect()
}

/// Says these, each of which must be refused because its block is lost.
fn must_be_lost(client: &mut Client, lines: &[&str]) {
    for line in lines {
        let result = say(client, line);
        assert!(matches!(result, Err(ClientError::BlockLost)), "{line}: {result:?}");
    }
}

#[test]
fn exec_behind_a_lost_watch_is_refused_and_the_next_one_is_done() {
    // 1. The node that watches closes at the read; nothing behind it is asked of the other one.
    let first = Server::start_with_sessions(|line| match line {
        "WATCH a" => reply("+OK"),
        _ => Act::Close,
    });
    let second = Server::start_with_sessions(serves);
    let mut client = client_of(&[&first, &second]);
    say(&mut client, "WATCH a").unwrap();
    must_be_lost(&mut client, &["GET a", "MULTI", "SET a 2", "WATCH b", "EXEC"]);
    assert!(second.asked().is_empty());
    // 2. The EXEC was the end of it: the caller's next attempt is whole.
    let again = ["WATCH a", "GET a", "MULTI", "SET a 2", "EXEC"];
    again.iter().for_each(|line| drop(say(&mut client, line).unwrap()));
    assert_eq!(second.asked(), again);
}

#[test]
fn watch_is_lost_with_a_connection_that_was_closed_while_idle() {
    let first = Server::start_with_sessions(|_| Act::Last(b"+OK\r\n".to_vec()));
    let mut client = client_of(&[&first]);
    say(&mut client, "WATCH a").unwrap();
    thread::sleep(Duration::from_millis(200));
    must_be_lost(&mut client, &["SET b 1"]);
    let transaction = client.transaction(&[vec!["SET", "b", "1"]]);
    assert!(matches!(transaction, Err(ClientError::BlockLost)), "{transaction:?}");
    assert_eq!(say(&mut client, "UNWATCH").unwrap(), Value::Simple("OK".to_owned()));
    assert_eq!(first.asked(), ["WATCH a"]);
}

#[test]
fn command_of_a_lost_multi_is_not_carried_out_alone() {
    let first = Server::start_with_sessions(|line| match line {
        "MULTI" => reply("+OK"),
        _ => Act::Close,
    });
    let second = Server::start_with_sessions(serves);
    let mut client = client_of(&[&first, &second]);
    say(&mut client, "MULTI").unwrap();
    // An UNWATCH would only be queued.
    must_be_lost(&mut client, &["SET a 1", "UNWATCH", "SET b 1"]);
    say(&mut client, "DISCARD").unwrap();
    assert!(second.asked().is_empty());
    say(&mut client, "SET a 1").unwrap();
    assert_eq!(second.asked(), ["SESSION OPEN", "6/1/1 SET a 1"]);
}

#[test]
fn refusal_within_a_multi_is_returned_and_not_taken_elsewhere() {
    let first = Server::start_with_sessions(|line| {
        reply(match line {
            "MULTI" => "+OK",
            "SET a 1" => "-LOADING raftkv is loading the dataset in memory (1%)",
            _ => "-EXECABORT Transaction discarded because of previous errors.",
        })
    });
    let second = Server::start_with_sessions(serves);
    let mut client = client_of(&[&first, &second]);
    say(&mut client, "MULTI").unwrap();
    for (line, code) in [("SET a 1", "LOADING"), ("EXEC", "EXECABORT")] {
        let result = say(&mut client, line);
        assert!(matches!(&result, Err(ClientError::Reply(it)) if it.code() == code), "{result:?}");
    }
    assert_eq!(first.asked(), ["MULTI", "SET a 1", "EXEC"]);
    assert!(second.asked().is_empty());
}

#[test]
fn refusal_behind_a_watch_passes_on_the_connection_that_watches() {
    let asked = Arc::new(AtomicUsize::new(0));
    let first = Server::start_with_sessions(move |line| match line {
        "GET a" if asked.fetch_add(1, Ordering::SeqCst) < 2 => reply("-CLUSTERDOWN no leader"),
        line => serves(line),
    });
    let second = Server::start_with_sessions(serves);
    let mut client = client_of(&[&first, &second]);
    ["WATCH a", "GET a", "MULTI"].iter().for_each(|line| drop(say(&mut client, line).unwrap()));
    assert_eq!(first.asked(), ["WATCH a", "GET a", "GET a", "GET a", "MULTI"]);
}

#[test]
fn write_behind_a_watch_is_done_once_though_the_watch_is_lost() {
    let first = Server::start_with_sessions(|line| match line {
        "5/1/1 INCR n" => Act::Close,
        "SESSION OPEN" => reply(":5"),
        line => serves(line),
    });
    let second = Server::start_with_sessions(|_| reply(":1"));
    let mut client = client_of(&[&first, &second]);
    say(&mut client, "WATCH a").unwrap();
    assert_eq!(say(&mut client, "INCR n").unwrap(), Value::Integer(1));
    must_be_lost(&mut client, &["MULTI", "EXEC"]);
    assert_eq!(second.asked(), ["5/1/1 INCR n"]);
}

#[test]
fn exec_whose_reply_is_lost_is_in_doubt_and_ends_its_block() {
    let first = Server::start_with_sessions(|line| match line {
        "EXEC" => Act::Close,
        line => serves(line),
    });
    let second = Server::start_with_sessions(serves);
    let mut client = client_of(&[&first, &second]);
    ["WATCH a", "MULTI", "SET a 1"].iter().for_each(|line| drop(say(&mut client, line).unwrap()));
    assert!(matches!(say(&mut client, "EXEC"), Err(ClientError::InDoubt(_))));
    say(&mut client, "GET a").unwrap();
    assert_eq!(second.asked(), ["GET a"]);
}

#[test]
fn block_that_a_follower_refuses_is_begun_anew_at_the_leader() {
    let leader = Server::start(|_| Act::Reply(b"+OK\r\n".to_vec()));
    let refusal = format!("-MOVED 12706 {}\r\n", leader.endpoint);
    let follower = Server::start(move |line| match line {
        "EXEC" => Act::Reply(b"-EXECABORT Transaction discarded\r\n".to_vec()),
        "SET a 1" | "GET a" => Act::Reply(refusal.clone().into_bytes()),
        _ => Act::Reply(b"+OK\r\n".to_vec()),
    });
    // 1. Together, and one by one: the refusal is the caller's to see.
    let mut client = client_of(&[&follower]);
    let results = client.pipeline(&lines(&["MULTI", "SET a 1", "EXEC"]));
    assert!(results[0].is_ok() && results[1].is_err() && results[2].is_err(), "{results:?}");
    assert!(client.pipeline(&lines(&["MULTI", "SET a 1", "EXEC"])).iter().all(Result::is_ok));
    // 2. So it is where keys are watched there.
    let mut client = client_of(&[&follower]);
    client.command(&["WATCH", "a"]).unwrap();
    client.command(&["GET", "a"]).unwrap_err();
    client.command(&["UNWATCH"]).unwrap();
    client.command(&["WATCH", "a"]).unwrap();
    client.command(&["GET", "a"]).unwrap();
    assert_eq!(client.endpoint(), leader.endpoint);
}

#[test]
fn pipeline_does_nothing_of_a_block_that_is_lost() {
    // 1. The connection is gone before the block's end was sent.
    let is_closed = Arc::new(Mutex::new(false));
    let closes = is_closed.clone();
    let first = Server::start_with_sessions(move |line| match *closes.lock().unwrap() {
        true => Act::Close,
        false => serves(line),
    });
    let second = Server::start_with_sessions(serves);
    let mut client = client_of(&[&first, &second]);
    client.pipeline(&lines(&["WATCH a", "GET a", "MULTI"]));
    *is_closed.lock().unwrap() = true;
    let results = client.pipeline(&lines(&["SET a 1", "GET a"]));
    assert!(results.iter().all(Result::is_err), "{results:?}");
    // 2. What stands behind the EXEC goes on.
    let results = client.pipeline(&lines(&["SET b 1", "EXEC", "SET c 1"]));
    assert!(results[..2].iter().all(|it| matches!(it, Err(ClientError::BlockLost))), "{results:?}");
    assert!(results[2].is_ok());
    assert_eq!(second.asked(), ["SESSION OPEN", "6/1/1 SET c 1"]);
}
