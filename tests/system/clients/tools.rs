//! rkv-cli and rkv-bench as processes, against a scripted server: output, exit codes, input from a
//! pipe, what a load run counts.

use std::io::Write;
use std::process::{Command, Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::clients::scripted::{Action, Server};

fn script(line: &str) -> Action {
    let reply: &[u8] = match line {
        "GET a" => b"$7\r\nx \"y\"\n\xff\r\n",
        "GET none" => b"$-1\r\n",
        "SET a -1" | "SET b two words" => b"+OK\r\n",
        "MGET a b" => b"*2\r\n:1\r\n$-1\r\n",
        "SET lost 1" => return Action::Close,
        "SET silent 1" => return Action::Silence,
        "SET doubt 1" => b"-INDOUBT may or may not have been done\r\n",
        _ => b"-ERR unknown command\r\n",
    };
    Action::Reply(reply.to_vec())
}

fn cli(server: &Server, args: &[&str], input: &str) -> Output {
    let mut child = Command::new(env!("CARGO_BIN_EXE_rkv-cli"))
        .args(["-c", &server.endpoint])
        .args(args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    // A one-shot command does not read stdin and may exit before it is written.
    let _ = child.stdin.take().unwrap().write_all(input.as_bytes());
    child.wait_with_output().unwrap()
}

fn shown(output: &Output) -> (Option<i32>, String) {
    (output.status.code(), String::from_utf8_lossy(&output.stdout).into_owned())
}

#[test]
fn one_shot_prints_the_reply_and_sets_the_exit_code() {
    let server = Server::start(script);
    let run = |args: &[&str]| shown(&cli(&server, args, ""));
    assert_eq!(run(&["SET", "a", "-1"]), (Some(0), "OK\n".to_owned()));
    assert_eq!(run(&["--text", "SET", "a", "-1"]), (Some(0), "OK\n".to_owned()));
    assert_eq!(run(&["GET", "none"]), (Some(0), "\n".to_owned()));
    assert_eq!(run(&["--no-raw", "GET", "none"]), (Some(0), "(nil)\n".to_owned()));
    let typed = "\"x \\\"y\\\"\\n\\xff\"\n".to_owned();
    assert_eq!(run(&["--no-raw", "GET", "a"]), (Some(0), typed));
    assert_eq!(run(&["--json", "MGET", "a", "b"]), (Some(0), "[1,null]\n".to_owned()));
    assert_eq!(run(&["NOPE"]), (Some(1), "ERR unknown command\n".to_owned()));
    assert_eq!(
        run(&["--json", "NOPE"]),
        (Some(1), "{\"error\":\"ERR unknown command\"}\n".to_owned())
    );
    assert_eq!(cli(&server, &["GET", "a"], "").stdout, b"x \"y\"\n\xff\n");
}

#[test]
fn one_shot_reports_an_in_doubt_write() {
    let server = Server::start(script);
    for key in ["lost", "silent", "doubt"] {
        let (code, out) = shown(&cli(&server, &["--timeout", "1", "SET", key, "1"], ""));
        assert_eq!(code, Some(1));
        assert!(out.starts_with("INDOUBT "), "{out}");
    }
    assert_eq!(server.received().len(), 3, "an in-doubt write is never resent");
}

#[test]
fn bad_usage_exits_2_and_sends_nothing() {
    let server = Server::start(script);
    assert_eq!(cli(&server, &["--bogus", "GET", "a"], "").status.code(), Some(2));
    assert_eq!(cli(&server, &["-c", "nowhere:x", "GET", "a"], "").status.code(), Some(2));
    assert!(server.received().is_empty());
}

#[test]
fn stdin_runs_one_command_per_line_and_exits_with_the_worst_code() {
    let server = Server::start(script);
    let output = cli(&server, &[], "SET b \"two words\"\r\n\n  GET none\n");
    assert_eq!(shown(&output), (Some(0), "OK\n\n".to_owned()));
    assert_eq!(server.received(), ["RAFT NODES", "SET b two words", "GET none"]);

    let output = cli(&server, &[], "NOPE\nMGET a b\n");
    assert_eq!(shown(&output), (Some(1), "ERR unknown command\n1\n\n".to_owned()));

    let output = cli(&server, &[], "GET \"a\nNOPE\n");
    assert_eq!(shown(&output), (Some(2), "ERR unknown command\n".to_owned()));
    assert!(String::from_utf8_lossy(&output.stderr).contains("unbalanced quotes"));
}

#[test]
fn stdin_reports_a_multi_lost_with_its_connection() {
    let server = Server::start(|line| match line {
        "SET a 1" => Action::Close,
        _ => Action::Reply(b"+OK\r\n".to_vec()),
    });
    let output = cli(&server, &[], "MULTI\nSET a 1\nSET b 1\nDISCARD\nSET c 1\n");
    assert_eq!(shown(&output), (Some(1), "OK\nOK\nOK\n".to_owned()));
    let lost = "rkv-cli: not executed: the connection was lost during MULTI or WATCH";
    let errors = String::from_utf8_lossy(&output.stderr);
    assert_eq!(errors.matches(lost).count(), 2, "{errors}");
    assert_eq!(server.received(), ["RAFT NODES", "MULTI", "SET a 1", "SET c 1"]);
}

/// Runs 20 measured requests of `workload`; returns the exit code and the result.
fn bench(endpoint: &str, workload: &str) -> (Option<i32>, serde_json::Value) {
    let output = Command::new(env!("CARGO_BIN_EXE_rkv-bench"))
        .args(["-c", endpoint, "-w", workload, "-n", "20", "--clients", "3", "-P", "4"])
        .args(["--warm-up", "0", "--json"])
        .output()
        .unwrap();
    (output.status.code(), serde_json::from_slice(&output.stdout).unwrap())
}

#[test]
fn bench_sends_exactly_the_counted_requests() {
    let server = Server::start(|_| Action::Reply(b"+OK\r\n".to_vec()));
    let (code, result) = bench(&server.endpoint, "set");
    assert_eq!(code, Some(0));
    assert_eq!(result["requests"], 20);
    assert_eq!(result["errors"], serde_json::json!({}));
    let received = server.received();
    assert_eq!(received.len(), 20);
    assert!(received.iter().all(|line| line.starts_with("SET bench:")), "{received:?}");
}

#[test]
fn bench_counts_errors_by_code() {
    let server = Server::start(|_| Action::Reply(b"-CLUSTERDOWN no leader\r\n".to_vec()));
    let (code, result) = bench(&server.endpoint, "incr");
    assert_eq!(code, Some(1));
    assert_eq!(result["requests"], 0);
    assert_eq!(result["errors"], serde_json::json!({"CLUSTERDOWN": 20}));
}

#[test]
fn bench_counts_requests_outstanding_on_a_lost_connection() {
    let server = Server::start(|_| Action::Close);
    let (code, result) = bench(&server.endpoint, "get");
    assert_eq!(code, Some(1));
    assert_eq!(result["requests"], 0);
    let errors = result["errors"].as_object().unwrap();
    let lost: u64 = errors.values().filter_map(serde_json::Value::as_u64).sum();
    assert_eq!(lost, 20, "{errors:?}");
    // A server that closes with requests unread resets the connection.
    assert!(errors.keys().all(|word| word == "closed" || word == "reset"), "{errors:?}");
}

#[test]
fn bench_with_sessions_resends_and_counts_unanswered_writes() {
    let lost = Arc::new(AtomicBool::new(false));
    let server = Server::start_with_sessions(move |line| match line {
        "SESSION OPEN" => Action::Reply(b":5\r\n".to_vec()),
        line if line.starts_with("5/7/") && !lost.swap(true, Ordering::SeqCst) => Action::Close,
        _ => Action::Reply(b":1\r\n".to_vec()),
    });
    let output = Command::new(env!("CARGO_BIN_EXE_rkv-bench"))
        .args(["-c", &server.endpoint, "-w", "incr", "-n", "20", "--clients", "1", "--sessions"])
        .args(["--warm-up", "0", "--json"])
        .output()
        .unwrap();
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    let result: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!((&result["requests"], &result["sent_again"]), (&20.into(), &1.into()));
    assert_eq!(result["errors"], serde_json::json!({}));
    // One extra request: the seventh was sent twice with the same number.
    let writes: Vec<String> =
        server.received().into_iter().filter(|line| line.contains("INCR")).collect();
    assert_eq!(writes.len(), 21);
    assert!(writes[6].starts_with("5/7/7 INCR") && writes[6] == writes[7], "{writes:?}");
}
