//! Backup and restore of a running cluster, using the operator's tools: `rkv-cli snapshot save`,
//! `raftkvd snapshot restore`, `raftkvd snapshot inspect` and `raftkvd recover-quorum`.

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use crate::common::cluster::WAIT_TIMEOUT;
use crate::common::history::Action;
use crate::common::load::Load;
use crate::common::{Cluster, Options, Reply, eventually};

const REVISION_BUMP: u64 = 1 << 40;

fn run(program: &str, args: &[&str]) -> Output {
    let mut command = Command::new(program);
    command.args(args).stdin(Stdio::null()).output().unwrap()
}

fn raftkvd(args: &[&str]) -> Output {
    run(env!("CARGO_BIN_EXE_raftkvd"), args)
}

fn save(address: &str, args: &[&str]) -> Output {
    let args: Vec<&str> = ["-c", address, "snapshot", "save"].iter().chain(args).copied().collect();
    run(env!("CARGO_BIN_EXE_rkv-cli"), &args)
}

fn output_text(output: &Output) -> String {
    let (out, err) = (&output.stdout, &output.stderr);
    format!("{}{}", String::from_utf8_lossy(out), String::from_utf8_lossy(err))
}

/// Asserts the exit code and returns the combined output.
fn expect(output: &Output, code: i32) -> String {
    let text = output_text(output);
    assert_eq!(output.status.code(), Some(code), "{text}");
    text
}

fn name(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Waits until the voters are exactly `expected`.
fn wait_for_voters(cluster: &Cluster, expected: &[u64]) {
    eventually(&format!("the voters are {expected:?}"), WAIT_TIMEOUT, || {
        let leader = cluster.leader()?;
        let text = cluster.client(leader).must(&["RAFT", "NODES"]).text();
        let voter = |line: &str| {
            let id = line.split_whitespace().next()?.strip_prefix("id=")?.parse().ok()?;
            line.contains(" vote=yes ").then_some(id)
        };
        let voters: Vec<Option<u64>> = text.lines().map(voter).collect();
        voters.into_iter().eq(expected.iter().map(|id| Some(*id))).then_some(())
    });
}

fn add(cluster: &Cluster, position: usize) {
    let [id, peer, client] = cluster.member_args(position);
    let reply = cluster.client(0).must(&["RAFT", "ADD", &id, &peer, &client]);
    assert_eq!(reply, Reply::ok());
}

/// Restores the file into a single-node cluster and starts it.
fn restored(file: &Path) -> Cluster {
    let mut cluster = Cluster::prepare(Options { nodes: 1, ..Options::default() });
    let toml = cluster.nodes[0].file.clone();
    let text = expect(&raftkvd(&["snapshot", "restore", name(file), "-c", name(&toml)]), 0);
    assert!(text.contains("only member of a new cluster"), "{text}");
    cluster.restart(0);
    cluster.wait_for_leader();
    cluster
}

#[test]
fn backup_works_on_a_follower_that_redirects_clients() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("backup");
    let toml = "\n[client]\nredirect = \"moved\"\n".to_owned();
    let cluster = Cluster::start_with(Options { toml, ..Options::default() });
    let follower = cluster.others(cluster.wait_for_leader())[0];
    expect(&save(&cluster.nodes[follower].client, &[name(&file)]), 0);
    let text = expect(&raftkvd(&["snapshot", "inspect", name(&file)]), 0);
    assert!(text.contains("intact"), "{text}");
}

#[test]
fn backup_taken_under_load_restores_into_a_new_cluster() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("backup");
    let mut old = Cluster::start();
    old.wait_until_caught_up();
    let leader = old.wait_for_leader();
    let follower = old.others(leader)[0];
    // 1. A backup is taken from a follower, while clients of another node write.
    let load = Load::begin(&[old.nodes[leader].client.clone()], 2, 8, |_, _| Action::Increment(0));
    eventually("the load is running", WAIT_TIMEOUT, || (load.answered() > 500).then_some(()));
    let mut client = old.client(leader);
    let with_deadline = client.must(&["SET", "mortal", "x", "EX", "5000"]);
    assert_eq!((with_deadline, client.must(&["SET", "before", "1"])), (Reply::ok(), Reply::ok()));
    let answered = load.answered();
    let text = expect(&save(&old.nodes[follower].client, &[name(&file)]), 0);
    assert!(text.contains("saving: 100%") && text.contains("saved "), "{text}");
    // 2. An existing file is overwritten only with --force.
    let text = expect(&save(&old.nodes[follower].client, &[name(&file)]), 1);
    assert!(text.contains("already exists"), "{text}");
    expect(&save(&old.nodes[leader].client, &[name(&file), "--force"]), 0);
    let total = load.finish()[0].operations[0].action.args()[1].clone();
    assert_eq!(client.must(&["SET", "after", "1"]), Reply::ok());
    old.wait_until_caught_up();
    let last_revision = old.info_number(leader, "raft_revision");
    // 3. `inspect` describes the contents.
    let text = expect(&raftkvd(&["snapshot", "inspect", name(&file)]), 0);
    assert!(text.contains("intact") && text.contains("member 3"), "{text}");
    let text = expect(&raftkvd(&["snapshot", "inspect", name(&file), "--json"]), 0);
    assert!(text.contains("\"expiring\":1,"), "{text}");
    let lost_one = old.nodes[1].data.clone();
    old.kill_all();
    // 4. The restored node has every write acknowledged before the backup and none from after it.
    let mut new = restored(&file);
    let mut client = new.client(0);
    assert_eq!(client.must(&["GET", "before"]), Reply::bulk("1"));
    assert_eq!(client.must(&["GET", "after"]), Reply::Nil);
    let count = client.must(&["GET", &total]).number().unwrap();
    assert!(count >= answered as i64, "{count} of {answered}");
    let left = client.must(&["TTL", "mortal"]).number().unwrap();
    assert!((4900..=5000).contains(&left), "{left}");
    // 5. Revisions never decrease.
    assert_eq!(client.must(&["SET", "new", "1"]), Reply::ok());
    let revision = new.info_number(0, "raft_revision");
    assert!(
        revision > last_revision && revision > REVISION_BUMP,
        "{revision} after {last_revision}"
    );
    // 6. A second and a third node join.
    for voters in [&[1, 2][..], &[1, 2, 3]] {
        let position = new.prepare_another();
        new.restart(position);
        add(&new, position);
        wait_for_voters(&new, voters);
    }
    new.wait_until_caught_up();
    assert_eq!(new.client(2).must(&["GET", "before"]), Reply::bulk("1"));
    assert_ne!(new.info(0).unwrap()["raft_lineage"], "0000000000000000");
    assert_eq!(new.info(0).unwrap()["raft_lineage"], new.info(2).unwrap()["raft_lineage"]);
    // 7. The new cluster keeps its lineage across a restart.
    new.kill_all();
    (0..3).for_each(|position| new.restart(position));
    new.wait_until_caught_up();
    // 8. A node with the old cluster's data is rejected, and both sides log the reason.
    new.kill(1);
    std::fs::rename(&new.nodes[1].data, directory.path().join("aside")).unwrap();
    std::fs::rename(lost_one, &new.nodes[1].data).unwrap();
    new.restart(1);
    for position in [0, 1] {
        eventually("the node logs the lineage mismatch", WAIT_TIMEOUT, || {
            new.nodes[position].logged().contains("the cluster was restored").then_some(())
        });
    }
    assert_eq!(new.client(2).must(&["SET", "new", "2"]), Reply::ok());
    assert!(!new.is_healthy(1), "the rejected node does not participate");
    // 9. With an empty directory the node is admitted.
    new.kill(1);
    std::fs::remove_dir_all(&new.nodes[1].data).unwrap();
    new.restart(1);
    eventually("it is recovering", WAIT_TIMEOUT, || {
        (new.info(1)?.get("raft_role")? == "recovering").then_some(())
    });
    // The leader must have completed a handshake with the node first.
    eventually("it is admitted again", WAIT_TIMEOUT, || {
        (new.client(0).must(&["RAFT", "ADD", "2"]) == Reply::ok()).then_some(())
    });
    wait_for_voters(&new, &[1, 2, 3]);
    new.wait_until_caught_up();
    assert_eq!(new.client(1).must(&["GET", "new"]), Reply::bulk("2"));
}

/// A cluster of one with some data, and a backup of it.
fn small_backup(directory: &Path) -> (Cluster, PathBuf) {
    let cluster = Cluster::start_with(Options { nodes: 1, ..Options::default() });
    let mut client = cluster.client(0);
    for key in 0..50 {
        assert_eq!(client.must(&["SET", &format!("key{key}"), "value"]), Reply::ok());
    }
    let file = directory.join("backup");
    expect(&save(&cluster.nodes[0].client, &[name(&file)]), 0);
    (cluster, file)
}

#[test]
fn restore_rejects_corrupt_backup_with_offset_and_leaves_only_its_mark() {
    let directory = tempfile::tempdir().unwrap();
    let (_cluster, file) = small_backup(directory.path());
    let whole = std::fs::read(&file).unwrap();
    let data = directory.path().join("data");
    let refused = |bytes: &[u8]| {
        std::fs::write(&file, bytes).unwrap();
        let args = ["snapshot", "restore", name(&file), "--data-dir", name(&data)];
        let text = expect(&raftkvd(&args), 1);
        assert!(text.contains("at byte "), "{text}");
        let files = std::fs::read_dir(&data).unwrap().map(|it| it.unwrap().file_name());
        assert_eq!(Vec::from_iter(files), ["awaits-restore"]);
    };
    for at in [0, 4, 9, whole.len() / 2, whole.len() - 1] {
        let mut flipped = whole.clone();
        flipped[at] ^= 1;
        refused(&flipped);
    }
    for length in [0, 1, 100, whole.len() / 2, whole.len() - 1] {
        refused(&whole[..length]);
    }
    refused(&[&whole[..], b"x"].concat());
    // The intact file is accepted, but not into a non-empty directory.
    std::fs::write(&file, &whole).unwrap();
    let args = ["snapshot", "restore", name(&file), "--data-dir", name(&data)];
    expect(&raftkvd(&args), 0);
    let text = expect(&raftkvd(&args), 1);
    assert!(text.contains("is not empty"), "{text}");
    let missing = directory.path().join("none");
    expect(&raftkvd(&["snapshot", "inspect", name(&missing)]), 1);
}

/// A mounted tmpfs, unmounted at the end.
struct SmallDisk {
    path: PathBuf,
}

impl SmallDisk {
    fn mount(path: PathBuf, size: &str) -> Option<SmallDisk> {
        std::fs::create_dir_all(&path).unwrap();
        let mut command = Command::new("mount");
        command.args(["-t", "tmpfs", "-o", size, "tmpfs"]).arg(&path);
        let output = command.output().ok()?;
        output.status.success().then_some(SmallDisk { path })
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let status = Command::new("umount").arg("-l").arg(&self.path).status().unwrap();
        assert!(status.success() || std::thread::panicking(), "umount {}", self.path.display());
    }
}

#[test]
#[ignore = "needs mount"]
fn full_disk_leaves_no_partial_backup_or_startable_partial_restore() {
    let directory = tempfile::tempdir().unwrap();
    let disk = SmallDisk::mount(directory.path().join("disk"), "size=1m").unwrap();
    let cluster = Cluster::start_with(Options { nodes: 1, ..Options::default() });
    let mut client = cluster.client(0);
    let value = "v".repeat(100_000);
    for key in 0..40 {
        assert_eq!(client.must(&["SET", &format!("key{key}"), &value]), Reply::ok());
    }
    // 1. The backup doesn't fit.
    let file = disk.path.join("backup");
    let text = expect(&save(&cluster.nodes[0].client, &[name(&file)]), 1);
    assert!(text.contains("backup.tmp: No space left on device"), "{text}");
    assert_eq!(std::fs::read_dir(&disk.path).unwrap().count(), 0, "no partial file remains");
    assert_eq!(client.must(&["SET", "key0", "1"]), Reply::ok());
    // 2. The restore does not fit either, and the partial directory refuses to start.
    let file = directory.path().join("backup");
    expect(&save(&cluster.nodes[0].client, &[name(&file)]), 0);
    let data = disk.path.join("data");
    let text =
        expect(&raftkvd(&["snapshot", "restore", name(&file), "--data-dir", name(&data)]), 1);
    assert!(text.to_lowercase().contains("no space left"), "{text}");
    if data.join("meta").exists() {
        let text = expect(&raftkvd(&["--data-dir", name(&data)]), 1);
        assert!(text.contains("recover-quorum was interrupted"), "{text}");
        let text = expect(&raftkvd(&["verify", name(&data)]), 1);
        assert!(
            text.contains("cannot start") && text.contains("recover-quorum was interrupted"),
            "{text}"
        );
    }
}

#[test]
fn recover_quorum_turns_the_last_survivor_into_a_new_cluster() {
    let mut cluster = Cluster::start();
    let leader = cluster.wait_for_leader();
    let mut client = cluster.client(leader);
    assert_eq!(client.must(&["SET", "a", "1"]), Reply::ok());
    assert_eq!(client.must(&["INCR", "b"]).number(), Some(1));
    cluster.wait_until_caught_up();
    let revision = cluster.info_number(leader, "raft_revision");
    let toml = cluster.nodes[0].file.clone();
    let args = ["recover-quorum", "-c", name(&toml), "--yes-i-lost-the-majority-for-good"];
    // 1. The command refuses while the node is running.
    let text = expect(&raftkvd(&args), 1);
    assert!(text.contains("in use"), "{text}");
    // 2. Two of three nodes lose their disks. Nothing changes without confirmation.
    cluster.kill_all();
    for position in [1, 2] {
        std::fs::remove_dir_all(&cluster.nodes[position].data).unwrap();
    }
    let text = expect(&raftkvd(&args[..3]), 2);
    assert!(text.contains("WARNING") && text.contains("nothing was changed"), "{text}");
    assert!(text.contains("voter 1") && text.contains("this one"), "{text}");
    // 3. With confirmation, the node forms a new cluster and keeps the old files.
    let text = expect(&raftkvd(&args), 0);
    assert!(text.contains("is the only member"), "{text}");
    let entries = std::fs::read_dir(&cluster.nodes[0].data).unwrap();
    let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let quarantine = names.into_iter().find(|name| name.starts_with("before-")).unwrap();
    for kept in ["meta", "log", "snap"] {
        assert!(cluster.nodes[0].data.join(&quarantine).join(kept).exists(), "{kept}");
    }
    cluster.restart(0);
    cluster.wait_for_leader();
    let mut client = cluster.client(0);
    assert_eq!(client.must(&["GET", "a"]), Reply::bulk("1"));
    assert_eq!(client.must(&["INCR", "b"]).number(), Some(2));
    assert!(cluster.info_number(0, "raft_revision") > revision + REVISION_BUMP);
    // 4. The others rejoin with empty directories and their old configuration.
    for position in [1, 2] {
        cluster.restart(position);
        add(&cluster, position);
        wait_for_voters(&cluster, &[1, 2, 3][..=position]);
    }
    cluster.kill(0);
    cluster.wait_for_leader();
    assert_eq!(cluster.client(2).must(&["GET", "b"]), Reply::bulk("2"));
    // 5. Recovery fails without a data directory.
    std::fs::remove_dir_all(&cluster.nodes[0].data).unwrap();
    let text = expect(&raftkvd(&args), 1);
    assert!(text.contains("is not a data directory: not found"), "{text}");
}
