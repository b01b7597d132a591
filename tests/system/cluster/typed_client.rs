//! The Rust client's typed commands, watches and locks.

use std::time::Duration;

use raftkv::client::{Client, LockError};

use crate::common::{Cluster, eventually};

#[test]
fn commands_and_a_watch_survive_the_loss_of_each_node() {
    let mut cluster = Cluster::start();
    let builder = cluster.nodes.iter().fold(Client::builder(), |b, node| b.endpoint(&node.client));
    let mut client = builder.database(2).build().unwrap();
    let mut watch = client.watch("config/", None).unwrap();
    for position in 0..3 {
        client.set("config/a", "1").unwrap();
        cluster.kill(position);
        client.set("other", "x").unwrap();
        assert!(!client.cas("config/a", "0", "2").unwrap());
        assert!(client.cas("config/a", "1", "2").unwrap());
        assert_eq!(client.get("config/a").unwrap().unwrap(), b"2");
        assert!(client.delete("config/a").unwrap());
        assert_eq!(client.get("config/a").unwrap(), None);
        for (event, value) in [("set", Some("1")), ("set", Some("2")), ("del", None)] {
            let change = watch.next().unwrap().unwrap();
            assert_eq!((&*change.event, &*change.key), (event, &b"config/a"[..]));
            assert_eq!(change.value, value.map(Vec::from));
        }
        cluster.restart(position);
        cluster.wait_until_caught_up();
    }
}

#[test]
fn watch_of_commits_yields_whole_transactions_across_the_loss_of_each_node() {
    let mut cluster = Cluster::start();
    let builder = cluster.nodes.iter().fold(Client::builder(), |b, node| b.endpoint(&node.client));
    let mut client = builder.build().unwrap();
    let mut commits = client.watch_commits("config/", None).unwrap();
    let pairs = (0..1500).flat_map(|number| [format!("config/{number}"), "v".repeat(500)]);
    let mset: Vec<String> = ["MSET".to_owned()].into_iter().chain(pairs).collect();
    for position in 0..3 {
        client.command(&mset).unwrap();
        cluster.kill(position);
        client.set("config/a", "1").unwrap();
        let sizes = [(); 2].map(|()| commits.next().unwrap().unwrap().changes.len());
        assert_eq!(sizes, [1500, 1]);
        cluster.restart(position);
        cluster.wait_until_caught_up();
    }
}

fn client_of(cluster: &Cluster) -> Client {
    Client::builder().endpoint(&cluster.nodes[0].client).build().unwrap()
}

#[test]
fn prefix_read_returns_exactly_the_keys_with_the_prefix() {
    let cluster = Cluster::start();
    let mut client = client_of(&cluster);
    let keys: [&[u8]; 8] = [b"", b"a", b"a\0", b"a\xff", b"a\xff\xff", b"b", b"\xff", b"\xff\xff"];
    keys.iter().for_each(|key| client.set(key, key).unwrap());
    for prefix in keys.into_iter().chain([&b"missing"[..]]) {
        let listing = client.get_prefix(prefix).unwrap();
        let found = listing.entries.iter().map(|it| (&it.key[..], &it.value[..]));
        let expected = keys.into_iter().filter(|key| key.starts_with(prefix));
        assert!(found.eq(expected.map(|key| (key, key))), "{prefix:?}: {listing:?}");
    }
}

#[test]
fn prefix_read_exceeds_the_limits_of_one_reply() {
    let cluster = Cluster::start();
    let mut client = client_of(&cluster);
    for (prefix, count, bytes) in [("sessions:", 70_000, 1), ("reports:", 20, 1 << 20)] {
        let keys: Vec<_> = (0..count).map(|number| format!("{prefix}{number:05}")).collect();
        let value = "x".repeat(bytes);
        for chunk in keys.chunks(count / 20) {
            let pairs = chunk.iter().flat_map(|key| [key.as_str(), &value]);
            client.command(&["MSET"].into_iter().chain(pairs).collect::<Vec<_>>()).unwrap();
        }
        let listing = client.get_prefix(prefix).unwrap();
        assert!(listing.entries.iter().map(|it| &it.key).eq(keys.iter().map(String::as_bytes)));
        assert!(listing.is_atomic && listing.entries.iter().all(|it| it.value.len() == bytes));
    }
}

#[test]
fn lock_guard_notices_any_change_of_its_key() {
    let cluster = Cluster::start();
    let mut client = client_of(&cluster);
    client.command(&["SELECT", "3"]).unwrap();
    let ttl = Duration::from_secs(10);
    let changes: [&[&str]; 3] =
        [&["DEL", "lock:a"], &["SET", "lock:b", "other"], &["EXPIRE", "lock:c", "600"]];
    let locks = changes.map(|change| client.lock(change[1], ttl).unwrap());
    assert!(locks.iter().all(|lock| lock.is_held()));
    for change in changes {
        client.command(change).unwrap();
    }
    for lock in locks {
        eventually("the loss of the lock", 3 * ttl, || (!lock.is_held()).then_some(()));
        assert!(!lock.release().unwrap());
    }
    let taken = client.try_lock("lock:b", ttl, Duration::ZERO);
    assert!(matches!(taken, Err(LockError::Held { holder }) if holder == "other"));

    client.command(&["RPUSH", "jobs", "first"]).unwrap();
    assert!(client.lock("jobs", ttl).unwrap_err().to_string().contains("WRONGTYPE"));
    for ttl in [Duration::ZERO, Duration::MAX] {
        assert!(matches!(client.lock("lock:a", ttl), Err(LockError::InvalidTtl)));
    }
}
