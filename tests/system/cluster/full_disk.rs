//! Disks that run out of space or inodes. Writes that add data are rejected, reads and deletions
//! continue, nothing is lost, and writes resume once space is freed.
//!
//! Each node gets its own small file system, or runs under strace with injected ENOSPC errors. The
//! tests are `#[ignore]`d because they need mount privileges or strace.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::common::client::Client;
use crate::common::cluster::WAIT_TIMEOUT;
use crate::common::{Cluster, Options, Reply, eventually, strace};

const DISK: &str = "size=12m,nr_inodes=300";
const THREAD: &str = "\n[storage]\nsync = \"thread\"\nsegment_bytes = 1048576\n";
const VALUE_BYTES: usize = 16 * 1024;

/// A mounted tmpfs, unmounted at the end.
struct SmallDisk {
    path: PathBuf,
}

impl SmallDisk {
    fn mount(path: &Path) -> Result<SmallDisk, String> {
        std::fs::create_dir_all(path).unwrap();
        let mut command = Command::new("mount");
        command.args(["-t", "tmpfs", "-o", DISK, "tmpfs"]).arg(path);
        let output = command.output().map_err(|error| format!("mount: {error}"))?;
        if !output.status.success() {
            return Err(String::from_utf8_lossy(&output.stderr).trim().to_owned());
        }
        Ok(SmallDisk { path: path.to_owned() })
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let mut command = Command::new("umount");
        // Unmount lazily: an exiting node may hold files for a moment.
        let status = command.arg("-l").arg(&self.path).status().unwrap();
        assert!(status.success() || std::thread::panicking(), "umount {}", self.path.display());
    }
}

/// Starts three nodes, each on a small disk. Fails if mounting does.
fn start(directory: &Path) -> Result<(Vec<SmallDisk>, Cluster), String> {
    let mount = |number| SmallDisk::mount(&directory.join(format!("disk{number}")));
    let disks: Vec<SmallDisk> = (0..3).map(mount).collect::<Result<_, String>>()?;
    let cluster = Cluster::start_with(Options {
        toml: "\n[storage]\nsegment_bytes = 1048576\n".to_owned(),
        data: disks.iter().map(|disk| disk.path.join("data")).collect(),
        ..Options::default()
    });
    Ok((disks, cluster))
}

/// Uses up all free space on a disk.
fn fill(disk: &SmallDisk) -> Vec<PathBuf> {
    let path = disk.path.join("ballast");
    let mut file = std::fs::File::create(&path).unwrap();
    let block = [0; 4096];
    let full = loop {
        if let Err(error) = file.write_all(&block) {
            break error;
        }
    };
    assert_eq!(full.kind(), std::io::ErrorKind::StorageFull);
    vec![path]
}

/// Uses up all free inodes. No file can be created, but existing files can grow.
fn exhaust_inodes(disk: &SmallDisk) -> Vec<PathBuf> {
    let mut made = Vec::new();
    loop {
        let path = disk.path.join(format!("ballast{}", made.len()));
        match std::fs::File::create(&path) {
            Ok(_) => made.push(path),
            Err(full) => {
                assert_eq!(full.kind(), std::io::ErrorKind::StorageFull);
                return made;
            }
        }
    }
}

#[test]
#[ignore = "needs mount"]
fn full_disk_refuses_growth_and_loses_nothing() {
    let directory = tempfile::tempdir().unwrap();
    // The disks are unmounted after the nodes have exited.
    let (_disks, mut cluster) = start(directory.path()).unwrap();

    // 1. Values are written until growth is refused, through each node in turn.
    let value = "v".repeat(VALUE_BYTES);
    let mut clients: Vec<_> = (0..3).map(|position| cluster.client(position)).collect();
    let mut written = Vec::new();
    let refusal = loop {
        let key = format!("key{}", written.len());
        let full = format!("{key}:{value}");
        match clients[written.len() % 3].must(&["SET", &key, &full]) {
            Reply::Simple(_) => written.push(key),
            other => break other,
        }
        assert!(written.len() * VALUE_BYTES < 64 << 20, "the disk never fills");
    };
    assert!(refusal.text().starts_with("MISCONF "), "{refusal:?}");
    assert!(written.len() > 50, "only {} values fit", written.len());

    // 2. Every node refuses growth but still serves reads, deletions and PING. If leadership was
    //    just transferred, the new leader must first learn how full the other disks are.
    eventually("growth is refused consistently", WAIT_TIMEOUT, || {
        // Compaction may still free some space, which a node notices within a second.
        std::thread::sleep(Duration::from_millis(1500));
        let before = written.len();
        for client in &mut clients {
            loop {
                let key = format!("key{}", written.len());
                if client.must(&["SET", &key, &format!("{key}:{value}")]).is_error() {
                    break;
                }
                written.push(key);
            }
        }
        (written.len() == before).then_some(())
    });
    for client in &mut clients {
        let reply = client.must(&["SET", "more", &value]);
        assert!(reply.text().starts_with("MISCONF "), "{reply:?}");
        let reply = client.must(&["INCR", "counter"]);
        assert!(reply.text().starts_with("MISCONF "), "{reply:?}");
        assert_eq!(client.must(&["PING"]), Reply::Simple("PONG".to_owned()));
        for key in &written {
            assert_eq!(client.must(&["GET", key]), Reply::bulk(&format!("{key}:{value}")));
        }
    }
    let deleted = written.remove(0);
    assert_eq!(clients[0].must(&["DEL", &deleted]), Reply::Integer(1));

    // 3. All writes and the deletion survive killing every node.
    cluster.kill_all();
    for position in 0..3 {
        cluster.restart(position);
    }
    let mut client = eventually("a node leads again", Duration::from_secs(20), || {
        cluster.leader().map(|leader| cluster.client(leader)).or_else(|| {
            // A node with a full disk is unhealthy, so check whether it answers reads instead.
            let mut client = cluster.client(0);
            client.call(&["GET", "key1"]).is_ok_and(|reply| !reply.is_error()).then_some(client)
        })
    });
    for key in &written {
        assert_eq!(client.must(&["GET", key]), Reply::bulk(&format!("{key}:{value}")));
    }
    assert_eq!(client.must(&["EXISTS", &deleted]), Reply::Integer(0));
}

#[test]
#[ignore = "needs mount"]
fn writes_resume_automatically_when_disk_space_is_freed() {
    resumes_after(fill);
}

#[test]
#[ignore = "needs mount"]
fn writes_resume_automatically_when_inodes_are_freed() {
    resumes_after(exhaust_inodes);
}

/// Fills all disks, then frees them.
fn resumes_after(fill: fn(&SmallDisk) -> Vec<PathBuf>) {
    let directory = tempfile::tempdir().unwrap();
    let (disks, mut cluster) = start(directory.path()).unwrap();
    // 1. Other files fill all disks. Growth is refused once the current segment is full.
    let ballast: Vec<PathBuf> = disks.iter().flat_map(fill).collect();
    let mut client = cluster.client(0);
    let value = "v".repeat(VALUE_BYTES);
    let mut written = 0;
    let refusal = loop {
        match client.must(&["SET", &format!("key{written}"), &value]) {
            Reply::Simple(_) => written += 1,
            other => break other,
        }
        assert!(written * VALUE_BYTES < 4 << 20, "the disk never fills");
    };
    assert!(refusal.text().starts_with("MISCONF "), "{refusal:?}");

    // 2. A snapshot, which would free space, does not fit either. This is logged and harmless.
    for position in 0..3 {
        eventually("the node logs the lack of space", WAIT_TIMEOUT, || {
            cluster.nodes[position].logged().contains("no space for a snapshot").then_some(())
        });
        assert_eq!(cluster.client(position).must(&["STRLEN", "key0"]).number(), Some(16 * 1024));
    }

    // 3. Free the space without restarting anything.
    ballast.iter().for_each(|path| std::fs::remove_file(path).unwrap());
    eventually("growth is accepted again", WAIT_TIMEOUT, || {
        let reply = client.must(&["SET", &format!("key{written}"), &value]);
        assert!(reply == Reply::ok() || reply.text().starts_with("MISCONF "), "{reply:?}");
        (reply == Reply::ok()).then_some(())
    });
    eventually("the snapshots are tried again, and taken", WAIT_TIMEOUT, || {
        let taken = |position| cluster.info_number(position, "raft_snapshot_index") > 0;
        (0..3).all(taken).then_some(())
    });
    cluster.wait_until_caught_up();
    for position in 0..3 {
        let size = cluster.client(position).must(&["DBSIZE"]).number();
        assert_eq!(size, Some(written as i64 + 1), "node {}", position + 1);
    } // 4. No node exited.
    assert!(cluster.nodes.iter_mut().all(|node| node.ended().is_none()));
}

#[test]
#[ignore = "needs mount"]
fn one_full_disk_is_tolerated_and_two_refuse_growth() {
    let directory = tempfile::tempdir().unwrap();
    let (disks, mut cluster) = start(directory.path()).unwrap();
    assert_eq!(cluster.client(0).must(&["SET", "a", "1"]), Reply::ok());
    cluster.wait_until_caught_up();
    // 1. The leader's disk fills. A node with free space takes over, and clients of other nodes
    //    notice nothing. The old leader follows for as long as it can, then returns errors.
    let first = cluster.wait_for_leader();
    let mut ballast = fill(&disks[first]);
    let value = "v".repeat(VALUE_BYTES);
    let mut clients: Vec<_> = (0..3).map(|position| cluster.client(position)).collect();
    let mut refusal = None;
    for number in 0..200 {
        let key = format!("key{number}");
        let reply = clients[number % 3].must(&["SET", &key, &value]);
        if number % 3 != first {
            assert_eq!(reply, Reply::ok(), "{key}");
        } else if reply != Reply::ok() && !reply.text().starts_with("INDOUBT ") {
            refusal = Some(reply);
        }
    }
    let refusal = refusal.expect("the log eventually fills");
    assert!(refusal.text().starts_with("LOADING this node's disk is full"), "{refusal:?}");
    let health = clients[first].must(&["RAFT", "HEALTH"]);
    assert_eq!(health.text(), refusal.text().replacen("LOADING", "CLUSTERDOWN", 1));
    assert_eq!(clients[first].must(&["READONLY"]), Reply::ok());
    assert_eq!(clients[first].must(&["GET", "a"]), Reply::bulk("1"));
    let next = cluster.wait_for_leader();
    assert_ne!(next, first);

    // 2. The new leader's disk fills too, so only deletions succeed.
    ballast.extend(fill(&disks[next]));
    let refusal = eventually("growth is refused", WAIT_TIMEOUT, || {
        let reply = clients[next].must(&["SET", "more", &value]);
        (reply != Reply::ok()).then_some(reply)
    });
    assert!(refusal.text().starts_with("MISCONF too many "), "{refusal:?}");
    assert_eq!(clients[next].must(&["DEL", "key0"]), Reply::Integer(1));

    // 3. Once space is freed, the lagging nodes catch up.
    ballast.iter().for_each(|path| std::fs::remove_file(path).unwrap());
    eventually("growth is accepted again", WAIT_TIMEOUT, || {
        (clients[first].must(&["SET", "more", "1"]) == Reply::ok()).then_some(())
    });
    cluster.wait_until_caught_up();
    assert!(cluster.nodes.iter_mut().all(|node| node.ended().is_none()));
}

#[test]
#[ignore = "needs mount"]
fn peer_restart_does_not_crash_nodes_with_full_disks() {
    let directory = tempfile::tempdir().unwrap();
    let (disks, mut cluster) = start(directory.path()).unwrap();
    assert_eq!(cluster.client(0).must(&["SET", "a", "1"]), Reply::ok());
    cluster.wait_until_caught_up();
    // 1. Two disks are completely full while the third node restarts repeatedly. The others must
    //    persist each new boot before it counts, and they reserve space for that.
    let ballast: Vec<PathBuf> = disks[..2].iter().flat_map(fill).collect();
    for _ in 0..3 {
        cluster.kill(2);
        cluster.restart(2);
        eventually("the node has rejoined", WAIT_TIMEOUT, || {
            let info = cluster.info(2)?;
            (info["raft_leader_id"] != "0" && info["raft_role"] != "recovering").then_some(())
        });
        assert!(cluster.nodes.iter_mut().all(|node| node.ended().is_none()));
    }
    for position in 0..3 {
        assert_eq!(cluster.client(position).must(&["GET", "a"]), Reply::bulk("1"));
    }
    // 2. Free the space.
    ballast.iter().for_each(|path| std::fs::remove_file(path).unwrap());
    cluster.wait_until_caught_up();
    let mut client = cluster.client(2);
    eventually("growth is accepted again", WAIT_TIMEOUT, || {
        (client.must(&["SET", "b", "2"]) == Reply::ok()).then_some(())
    });
    assert!(cluster.nodes.iter_mut().all(|node| node.ended().is_none()));
}

/// Restarts a follower under strace, which fails `calls` with ENOSPC. `when` selects the failing
/// calls in strace's syntax.
fn with_failing_calls(calls: &str, when: &str) -> (Cluster, usize, PathBuf) {
    let toml = THREAD.to_owned();
    let mut cluster = Cluster::start_with(Options { toml, ..Options::default() });
    assert_eq!(cluster.client(0).must(&["SET", "a", "1"]), Reply::ok());
    cluster.wait_until_caught_up();
    let leader = cluster.wait_for_leader();
    let victim = cluster.others(leader)[0];
    cluster.kill(victim);
    let prefix = cluster.directory().join("trace");
    let inject = format!("inject={calls}:error=ENOSPC:when={when}");
    let wrapper = strace::wrapper(&prefix, &format!("trace={calls}"), &["-e", &inject]);
    cluster.set_wrapper(victim, wrapper);
    cluster.restart(victim);
    cluster.wait_until_caught_up();
    (cluster, victim, prefix)
}

/// Writes values through a node other than `victim`. Each must be acknowledged.
fn write_beside(cluster: &Cluster, victim: usize, from: usize, count: usize) {
    let mut client = cluster.client(cluster.others(victim)[0]);
    let value = "v".repeat(VALUE_BYTES);
    for number in from..from + count {
        assert_eq!(client.must(&["SET", &format!("key{number}"), &value]), Reply::ok());
    }
}

#[test]
#[ignore = "needs strace"]
fn rename_failing_with_enospc_is_retried() {
    // strace counts calls per thread. The event loop's first rename is the meta file's at startup,
    // and the background thread's is the first snapshot's.
    let renames = "rename,renameat,renameat2";
    let (mut cluster, victim, prefix) = with_failing_calls(renames, "2..3");
    assert_eq!(cluster.client(victim).must(&["RAFT", "SNAPSHOT"]), Reply::ok());
    let first = eventually("the first snapshot is taken", WAIT_TIMEOUT, || {
        Some(cluster.info_number(victim, "raft_snapshot_index")).filter(|index| *index > 0)
    });
    write_beside(&cluster, victim, 200, 1);
    cluster.wait_until_caught_up();
    // 1. Renaming both a snapshot and a log segment fails. The other nodes are unaffected.
    assert_eq!(cluster.client(victim).must(&["RAFT", "SNAPSHOT"]), Reply::ok());
    write_beside(&cluster, victim, 0, 200);
    eventually("the node logs the lack of space", WAIT_TIMEOUT, || {
        let log = cluster.nodes[victim].logged();
        let has_logged = log.contains("no space for a snapshot") && log.contains("WAL space:");
        has_logged.then_some(())
    });
    // 2. Renames succeed again, and the log and snapshot resume automatically.
    cluster.wait_until_caught_up();
    eventually("the next snapshot is taken", WAIT_TIMEOUT, || {
        (cluster.info_number(victim, "raft_snapshot_index") > first).then_some(())
    });
    assert!(cluster.nodes[victim].ended().is_none());
    let failed = strace::calls(&prefix);
    let failed = failed.iter().filter(|call| call.line.contains("INJECTED")).count();
    assert_eq!(failed, 4, "all injected failures occurred");
    assert_eq!(cluster.client(victim).must(&["DBSIZE"]).number(), Some(202));
}

#[test]
#[ignore = "needs strace"]
fn directory_sync_failing_with_enospc_exits_without_data_loss() {
    // Only directories are synced with fsync. A failed sync is fatal, whatever the error.
    let (mut cluster, victim, prefix) = with_failing_calls("fsync", "10+");
    let mut written = 0;
    while strace::ended(&prefix).is_none() {
        write_beside(&cluster, victim, written, 10);
        written += 10;
        assert!(written < 2000, "no directory was synced");
        // The node may be exiting right now.
        if let Ok(mut client) = Client::connect(&cluster.nodes[victim].client) {
            let _asked = client.call(&["RAFT", "SNAPSHOT"]);
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    assert_eq!(cluster.nodes[victim].wait(WAIT_TIMEOUT).code(), Some(1));
    let log = cluster.nodes[victim].logged();
    assert!(log.contains("fsync failed on") && log.contains("os error 28"), "{log}");
    cluster.set_wrapper(victim, Vec::new());
    cluster.restart(victim);
    cluster.wait_until_caught_up();
    let size = cluster.client(victim).must(&["DBSIZE"]).number();
    assert_eq!(size, Some(written as i64 + 1));
}
