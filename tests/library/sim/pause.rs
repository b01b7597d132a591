//! `CLIENT PAUSE ... WRITE` while nodes fail.
//!
//! *pause-holds*: between its reply and its end no write takes effect, through any node or leader, and no
//! lease expires. The writes that it has held run afterwards.

use std::time::Duration;

use raftkv_client::Value;
use raftkv_sim::Cluster;
use raftkv_sim::script::Kind;

#[test]
fn no_write_runs_and_no_lease_expires_during_a_pause() {
    let ok = Value::Simple("OK".to_owned());
    for seed in 0..16 {
        let mut cluster = Cluster::new(3, seed);
        cluster.run_for(Duration::from_secs(3));
        let ids = cluster.ids();
        let (own, is_ended_early) = (ids[seed as usize % 3], seed % 2 == 0);
        let Value::Integer(lease) = cluster.call(own, "LEASE GRANT 2000") else { panic!() };
        assert_eq!(cluster.call(own, &format!("SET held 1 LEASE {lease}")), ok);
        let mut writers = Vec::new();
        let mut write = |cluster: &mut Cluster| {
            for id in cluster.alive() {
                writers.push(cluster.connect(id));
                cluster.send(writers[writers.len() - 1], &["INCR n"]);
            }
        };
        // These race with the pause.
        let pauser = cluster.connect(own);
        cluster.send(
            pauser,
            &[if is_ended_early {
                "CLIENT PAUSE 600000 WRITE"
            } else {
                "CLIENT PAUSE 12000 WRITE"
            }],
        );
        while cluster.replies(pauser).is_empty() {
            write(&mut cluster);
            cluster.run_for(Duration::from_micros(500));
        }
        let frozen = cluster.call(own, "MGET n held");
        for fault in [Kind::Kill, Kind::Isolate, Kind::KillAll].into_iter().take(seed as usize / 4)
        {
            cluster.call(own, "SAVE");
            cluster.strike(fault, 0, 0, 0);
            write(&mut cluster);
            cluster.run_for(Duration::from_millis(700));
            cluster.heal();
            ids.iter().for_each(|id| cluster.start(*id));
            cluster.run_for(Duration::from_millis(1500));
        }
        cluster.run_for(Duration::from_millis(2500));
        let last = cluster.connect(own);
        cluster.send(last, &["SET last 1"]);
        write(&mut cluster);
        cluster.run_for(Duration::from_millis(500));
        assert_eq!(cluster.call(own, "MGET n held"), frozen, "pause-holds: seed {seed}");
        assert_eq!(cluster.replies(last), []);
        if is_ended_early {
            assert_eq!(cluster.call(ids[(seed as usize + 1) % 3], "CLIENT UNPAUSE"), ok);
        }
        cluster.run_for(Duration::from_secs(if is_ended_early { 4 } else { 14 }));
        assert_eq!(cluster.replies(last), std::slice::from_ref(&ok), "pause-holds: seed {seed}");
        assert_eq!(cluster.call(own, "EXISTS held"), Value::Integer(0), "seed {seed}");
        if seed < 4 {
            // The writes that had left their node are not parked, so the configured timeout applies.
            let replies: Vec<_> = writers.into_iter().flat_map(|it| cluster.replies(it)).collect();
            let count = |code: &str| {
                replies
                    .iter()
                    .filter(|it| matches!(it, Value::Error(text) if text.starts_with(code)))
                    .count()
            };
            let least = (replies.len() - count("")) as i64;
            let Value::Integer(runs) = cluster.call(own, "INCRBY n 0") else { panic!() };
            assert!(
                (least..=least + count("INDOUBT") as i64).contains(&runs),
                "pause-holds: seed {seed}"
            );
            assert!(!is_ended_early || count("") == 0, "seed {seed}: {replies:?}");
        }
    }
}
