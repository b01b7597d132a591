//! KWATCH on real nodes. A watcher whose node is killed resumes on another from its last revision,
//! with no missed or duplicated events. Also covers slow watchers and many watchers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Instant;

use crate::common::Cluster;
use crate::common::client::{Client, Reply};

const WATCHERS: usize = 1000;

/// A message to a watcher: event, revision, key, value.
fn message(reply: Reply) -> (String, i64, Vec<String>) {
    let Reply::Array(fields) = reply else { panic!("{reply:?}") };
    assert_eq!(fields[0].text(), "kwatch");
    let revision = fields[3].number().expect("the fourth element is a revision");
    (fields[2].text(), revision, fields[4..].iter().map(Reply::text).collect())
}

/// Writes numbers to a few keys until told to stop; returns how many were acknowledged.
fn write_on(address: String, stop: Arc<AtomicBool>) -> thread::JoinHandle<u64> {
    thread::spawn(move || {
        let mut client = Client::connect(&address).unwrap();
        let mut number = 0;
        while !stop.load(Ordering::Relaxed) {
            number += 1;
            let (key, value) = (format!("w:{}", number % 5), number.to_string());
            assert_eq!(client.must(&["SET", &key, &value]), Reply::ok());
        }
        number
    })
}

#[test]
fn watcher_resumes_on_another_node_after_its_node_is_killed() {
    let mut cluster = Cluster::start();
    let leader = cluster.wait_for_leader();
    let writer_at = cluster.others(leader)[0];
    let stop = Arc::new(AtomicBool::new(false));
    let writer = write_on(cluster.nodes[writer_at].client.clone(), stop.clone());

    let mut last = 0;
    let mut values: Vec<u64> = Vec::new();
    let mut position = leader;
    for round in 0..4 {
        // 1. Resume watching from the last revision.
        let mut client = cluster.client(position);
        let begun = client.must(&["KWATCH", "w:", "FROM", &last.to_string()]);
        assert_eq!(begun, Reply::Integer(last));
        let wanted = values.len() + 300;
        while values.len() < wanted {
            let (event, revision, fields) = message(client.receive().unwrap());
            assert!(revision > last || event == "progress", "{event} {revision} after {last}");
            last = revision;
            if event == "set" {
                values.push(fields[1].parse().unwrap());
            }
        }
        // 2. Its node dies; the writer's node stays.
        let victim = position;
        cluster.kill(victim);
        position = if round % 2 == 0 { writer_at } else { cluster.others(writer_at)[0] };
        if position == victim {
            position = writer_at;
        }
        cluster.restart(victim);
        cluster.wait_until_caught_up();
        if position == writer_at && round < 3 {
            // The next one to die must not be the writer's.
            position = cluster.others(writer_at)[round % 2];
        }
    }
    stop.store(true, Ordering::Relaxed);
    let written = writer.join().unwrap();

    // 3. Read the rest on the writer's node. Every value was delivered once, in order.
    let mut client = cluster.client(writer_at);
    client.must(&["KWATCH", "w:", "FROM", &last.to_string()]);
    while values.last() != Some(&written) {
        let (event, revision, fields) = message(client.receive().unwrap());
        assert!(revision > last || event == "progress");
        last = revision;
        if event == "set" {
            values.push(fields[1].parse().unwrap());
        }
    }
    assert_eq!(values, (1..=written).collect::<Vec<_>>());
}

#[test]
fn watcher_that_falls_behind_the_history_gets_a_compacted_event() {
    let cluster = Cluster::start();
    let leader = cluster.wait_for_leader();
    let mut slow = cluster.client(leader);
    let mut last = slow.must(&["KWATCH", "k"]).number().unwrap();
    // 1. Write more than the history retains while the watcher is not reading.
    let mut writer = cluster.client(leader);
    let value = "v".repeat(1024 * 1024);
    for number in 0..40 {
        let key = format!("k{number}");
        assert_eq!(writer.must(&["SET", &key, &value]), Reply::ok());
    }
    // 2. Events arrive in order and end with `compacted`. The connection stays open.
    let mut received = 0;
    let end = loop {
        let (event, revision, _) = message(slow.receive().unwrap());
        if event != "set" {
            break (event, revision);
        }
        assert_eq!(revision, last + 1, "nothing is left out before the end");
        last = revision;
        received += 1;
    };
    assert_eq!(end.0, "compacted", "after {received} changes");
    assert!(end.1 > last && received < 30, "{received} changes, then {end:?}");
    assert_eq!(slow.must(&["PING"]), Reply::Simple("PONG".to_owned()));
    assert!(slow.must(&["KWATCH", "k", "FROM", "1"]).text().starts_with("COMPACTED "));
    let again = slow.must(&["KWATCH", "k", "FROM", &end.1.to_string()]);
    assert_eq!(again, Reply::Integer(end.1));
}

#[test]
fn thousand_watchers_of_one_prefix_receive_every_event() {
    const WRITES: usize = 200;
    let cluster = Cluster::start();
    let leader = cluster.wait_for_leader();
    let mut watchers: Vec<Client> = (0..WATCHERS).map(|_| cluster.client(leader)).collect();
    for watcher in &mut watchers {
        watcher.send(&["KWATCH", "k"]).unwrap();
    }
    let start = cluster.info_number(leader, "raft_revision") as i64;
    for watcher in &mut watchers {
        assert_eq!(watcher.receive().unwrap(), Reply::Integer(start));
    }
    let mut writer = cluster.client(leader);
    let begun = Instant::now();
    let commands: Vec<Vec<String>> = (0..WRITES)
        .map(|number| vec!["SET".to_owned(), format!("k{}", number % 9), number.to_string()])
        .collect();
    for chunk in commands.chunks(20) {
        writer.pipeline(chunk).unwrap();
    }
    let written = begun.elapsed();
    for watcher in &mut watchers {
        for number in 0..WRITES {
            let (event, revision, fields) = message(watcher.receive().unwrap());
            assert_eq!((event.as_str(), revision), ("set", start + number as i64 + 1));
            assert_eq!(fields[1], number.to_string());
        }
    }
    println!("{WRITES} writes took {written:?}; all {WATCHERS} told {:?}", begun.elapsed());
}
