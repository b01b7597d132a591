//! What the clients of a proxy get from the connection that they share.
//!
//! *channels-fair*: on a slow link, a short command waits for about one chunk in each direction, whatever
//! the other clients send or fail to read.

use std::time::Duration;

use raftkv_base::limits::{CHANNEL_CHUNK_BYTES, CHANNEL_UNSENT_BYTES};
use raftkv_base::types::ServerId;
use raftkv_client::Value;
use raftkv_sim::script::Settings;
use raftkv_sim::{Cluster, Connection};

const MS: Duration = Duration::from_millis(1);
const BYTES_PER_MS: usize = 1000;
/// The chunk and what the kernel holds in one direction, and the time of a commit.
const LONGEST_WAIT_MS: usize = (CHANNEL_CHUNK_BYTES + CHANNEL_UNSENT_BYTES) / BYTES_PER_MS + 40;

#[derive(Clone, Copy, Debug)]
enum Load {
    SmallWrites,
    LargeWrites,
    LargeReads,
    UnreadReplies,
}

fn start() -> (Cluster, ServerId) {
    let mut cluster = Cluster::with(1, Settings { segment_kib: 4096, ..Cluster::calm() });
    cluster.converge(10_000 * MS);
    let proxy = cluster.start_proxy();
    (cluster, proxy)
}

fn replies(cluster: &mut Cluster, client: Connection, count: usize) -> Vec<Value> {
    let (mut replies, deadline) = (Vec::new(), cluster.now().after(30_000 * MS));
    while replies.len() < count {
        assert!(cluster.now() < deadline, "{} of {count} replies", replies.len());
        cluster.run_for(MS);
        replies.extend(cluster.replies(client));
    }
    replies
}

/// The longest wait for the renewal of a lock while four other clients fill the link.
fn longest_renewal(load: Load) -> Duration {
    let (mut cluster, proxy) = start();
    let set_large = format!("SET large {}", "x".repeat(900_000));
    cluster.call(proxy, &set_large);
    let clients = [(); 5].map(|()| cluster.connect(proxy));
    // Each of them leaves a session in the pool.
    clients.iter().for_each(|client| cluster.send(*client, &["SET lock held PX 60000"]));
    clients.iter().for_each(|client| _ = replies(&mut cluster, *client, 1));
    let [holder, others @ ..] = clients;
    cluster.slow_down_proxy(1000 * BYTES_PER_MS as u64);
    let set_small = format!("SET small {}", "x".repeat(1000));
    let pipeline = match load {
        Load::SmallWrites => vec![&set_small[..]; 600],
        Load::LargeWrites => vec![&set_large[..]],
        Load::LargeReads | Load::UnreadReplies => vec!["GET large"; 2],
    };
    for client in others {
        cluster.send(client, &pipeline);
        if matches!(load, Load::UnreadReplies) {
            cluster.stop_reading_from_proxy(client);
        }
    }
    let mut longest = Duration::ZERO;
    for _ in 0..20 {
        cluster.run_for(37 * MS);
        let since = cluster.now();
        cluster.send(holder, &["PEXPIRE lock 60000"]);
        assert_eq!(replies(&mut cluster, holder, 1), [Value::Integer(1)]);
        longest = longest.max(cluster.now().since(since));
    }
    for client in others.into_iter().filter(|_| !matches!(load, Load::UnreadReplies)) {
        let replies = replies(&mut cluster, client, pipeline.len());
        assert!(!replies.iter().any(|it| matches!(it, Value::Error(_))), "{load:?} has failed");
    }
    longest
}

#[test]
fn renewal_waits_for_one_chunk_whatever_other_clients_do() {
    for load in [Load::SmallWrites, Load::LargeWrites, Load::LargeReads, Load::UnreadReplies] {
        let longest = longest_renewal(load);
        assert!(
            longest <= LONGEST_WAIT_MS as u32 * MS,
            "channels-fair: {longest:?} beside {load:?}"
        );
    }
}

#[test]
fn pipelined_pops_share_log_entries_and_keep_their_order() {
    let (mut cluster, proxy) = start();
    let jobs = Vec::from_iter((0..200).map(|job| job.to_string()));
    cluster.call(proxy, &format!("RPUSH jobs {}", jobs.join(" ")));
    let (worker, leader) = (cluster.connect(proxy), cluster.leader().unwrap());
    let applied = |cluster: &Cluster| cluster.node(leader).unwrap().last_applied().0;
    let before = applied(&cluster);
    let pops = [vec!["BLPOP jobs 0"; 100], vec!["BLPOP none 0.01"; 3], vec!["BLPOP jobs 0"; 100]];
    cluster.send(worker, &pops.concat());
    let popped = replies(&mut cluster, worker, 203).into_iter().map(|reply| match reply {
        Value::Array(mut parts) => parts.pop(),
        _ => None,
    });
    let mut expected = Vec::from_iter(jobs.into_iter().map(|it| Some(Value::Bulk(it.into()))));
    expected.splice(100..100, [None, None, None]);
    assert_eq!(Vec::from_iter(popped), expected);
    let entries = applied(&cluster) - before;
    assert!(entries < 30, "{entries} entries");
}
