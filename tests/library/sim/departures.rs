//! Clients that leave with unanswered commands, while nodes fail.
//!
//! *resend-runs-once*: a library that gives up, reconnects to its node or proxy and repeats its pipeline runs no
//! write twice. A write that is acknowledged to it has run once.
//!
//! *sent-write-runs*: the write of a client that does not wait for its reply runs, if a majority returns in time.

use std::time::Duration;

use raftkv_base::types::ServerId;
use raftkv_client::Value;
use raftkv_sim::script::Kind;
use raftkv_sim::{Cluster, Connection};

const PIPELINES: [&[&str]; 3] =
    [&["INCR a"], &["INCR a", "GET a", "INCR b"], &["MULTI", "INCR a", "INCR b", "EXEC"]];

/// Sends a pipeline until it is answered within the timeout, and returns its last reply.
fn call_like_a_library(
    cluster: &mut Cluster,
    id: ServerId,
    lines: &[&str],
    timeout_ms: u64,
) -> Value {
    for attempt in 0..100 {
        if attempt == 2 {
            cluster.heal();
        }
        let connection: Connection = cluster.connect(id);
        cluster.send(connection, lines);
        cluster.run_for(Duration::from_millis(timeout_ms));
        let mut replies = cluster.replies(connection);
        cluster.end_input(connection);
        cluster.disconnect(connection);
        cluster.run_for(Duration::from_millis(5));
        let is_refused = |it: &Value| matches!(it, Value::Error(text) if text.contains("LOADING"));
        if replies.len() == lines.len() && !replies.iter().any(is_refused) {
            return replies.pop().unwrap();
        }
    }
    panic!("{lines:?} is never answered");
}

#[test]
fn a_resent_pipeline_runs_at_most_once() {
    let mut outcomes = [0; 2];
    for (seed, is_proxied) in (0..36).flat_map(|seed| [(seed, false), (seed, true)]) {
        let mut cluster = Cluster::new(3, seed);
        let proxy = is_proxied.then(|| cluster.start_proxy());
        cluster.run_for(Duration::from_secs(3));
        let (id, lines) = (ServerId(1 + seed % 3), PIPELINES[seed as usize / 3 % 3]);
        let others = cluster.ids().into_iter().filter(|other| *other != id);
        match seed / 9 % 2 {
            0 => others.for_each(|other| cluster.strike(Kind::Pause, other.0, 900, 0)),
            _ => others.for_each(|other| cluster.cut(id, other)),
        }
        cluster.run_for(Duration::from_millis(seed / 18 * 400));
        let reply = call_like_a_library(&mut cluster, proxy.unwrap_or(id), lines, 300);
        cluster.heal();
        cluster.run_for(Duration::from_secs(5));
        let is_acknowledged = !matches!(reply, Value::Error(_));
        for key in ["a", "b"].into_iter().take(lines.len()) {
            let Value::Integer(runs) = cluster.call(id, &format!("INCRBY {key} 0")) else {
                panic!()
            };
            let allowed = i64::from(is_acknowledged && lines.len() != 3)..=1;
            assert!(
                allowed.contains(&runs),
                "resend-runs-once: seed {seed}, {reply:?}, {runs} runs"
            );
        }
        outcomes[usize::from(is_acknowledged)] += 1;
    }
    assert!(outcomes.iter().all(|count| *count > 0), "{outcomes:?}");
}

/// What keeps a cluster from answering for 900 ms.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Delay {
    Leader,
    Majority,
    /// The process to which the client is connected.
    Server,
}

/// A cluster, and the node or the proxy that its clients use.
fn delayed_clusters() -> impl Iterator<Item = (Cluster, ServerId, Delay)> {
    let delays = [Delay::Leader, Delay::Majority, Delay::Server];
    (0..18).map(move |seed| {
        let mut cluster = Cluster::new(3, seed);
        let proxy = (seed % 2 == 1).then(|| cluster.start_proxy());
        cluster.run_for(Duration::from_secs(3));
        (cluster, proxy.unwrap_or(ServerId(1 + seed / 6)), delays[seed as usize / 2 % 3])
    })
}

fn begin(cluster: &mut Cluster, id: ServerId, delay: Delay) {
    let others = cluster.ids().into_iter().filter(|other| *other != id).take(2);
    match delay {
        Delay::Leader => cluster.strike(Kind::Pause, 0, 900, 0),
        Delay::Majority => others.for_each(|other| cluster.strike(Kind::Pause, other.0, 900, 0)),
        Delay::Server if id == ServerId::ZERO => cluster.pause_proxy(),
        Delay::Server => cluster.strike(Kind::Pause, id.0, 900, 0),
    }
}

/// Lets the delay end, and the cluster settle.
fn finish(cluster: &mut Cluster, id: ServerId, delay: Delay) {
    if delay == Delay::Server && id == ServerId::ZERO {
        cluster.resume_proxy();
    }
    cluster.run_for(Duration::from_secs(6));
}

fn connect_all<const N: usize>(cluster: &mut Cluster, id: ServerId) -> [Connection; N] {
    let connections = [(); N].map(|()| cluster.connect(id));
    connections.iter().for_each(|it| cluster.send(*it, &["SET ready 1"]));
    cluster.run_for(Duration::from_millis(500));
    connections.iter().for_each(|it| assert_eq!(cluster.replies(*it).len(), 1));
    connections
}

#[test]
fn shared_connection_that_times_out_while_it_sends_runs_no_write_twice() {
    for (mut cluster, id, delay) in delayed_clusters() {
        let [first, second] = connect_all(&mut cluster, id);
        begin(&mut cluster, id, delay);
        let lines: Vec<_> =
            (0..30).map(|n| [format!("INCR job:{n}"), format!("EXISTS job:{n}")]).collect();
        // Some seeds have reads between the writes, which makes a node park those.
        let step = 1 + cluster.draw(2) as usize;
        let lines: Vec<&str> =
            lines.as_flattened().iter().step_by(step).map(String::as_str).collect();
        for line in &lines {
            cluster.send(first, &[line]);
            cluster.run_for(Duration::from_millis(10 * step as u64));
        }
        let answered = cluster.replies(first).len();
        // After an election, the last commands are on their way, as they would be without a fault.
        if answered > 0 {
            continue;
        }
        cluster.end_input(first);
        cluster.run_for(Duration::from_millis(5));
        cluster.send(second, &lines);
        finish(&mut cluster, id, delay);
        let replies = cluster.replies(second);
        assert_eq!(replies.len(), lines.len());
        for (line, reply) in lines.iter().zip(replies).filter(|(line, _)| line.starts_with("INCR"))
        {
            let runs = cluster.call(id, &format!("{} 0", line.replace("INCR", "INCRBY")));
            let least = i64::from(!matches!(reply, Value::Error(_)));
            let is_right = matches!(runs, Value::Integer(runs) if (least..=1).contains(&runs));
            assert!(is_right, "resend-runs-once: {id} {delay:?} {line}: {reply:?}, {runs:?}");
        }
    }
}

#[test]
fn write_of_a_client_that_closes_at_once_runs() {
    for (mut cluster, id, delay) in delayed_clusters() {
        let [impatient, senders @ ..] = connect_all::<13>(&mut cluster, id);
        begin(&mut cluster, id, delay);
        // The same write is remembered of a client that has given up.
        cluster.send(impatient, &["INCR n"]);
        for (number, sender) in senders.into_iter().enumerate() {
            cluster.run_for(Duration::from_millis(50));
            if number == 5 {
                cluster.end_input(impatient);
            }
            cluster.send(sender, &["CLIENT REPLY OFF", "INCR n"][usize::from(number % 3 < 2)..]);
            cluster.end_input(sender);
        }
        finish(&mut cluster, id, delay);
        let [reader] = connect_all(&mut cluster, id);
        cluster.send(reader, &["GET n"]);
        cluster.run_for(Duration::from_secs(1));
        let runs = cluster.replies(reader).remove(0);
        let is_right = ["12", "13"].iter().any(|it| runs == Value::Bulk(it.as_bytes().into()));
        assert!(is_right, "sent-write-runs: {id} {delay:?}: {runs:?}");
    }
}
