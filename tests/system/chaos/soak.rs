//! Soak test that replaces every member under client load while nodes are killed, paused and
//! partitioned. The cluster grows from three to five nodes, shrinks to three, and then replaces
//! each initial member. No acknowledged write may be lost or applied twice, and resource use must
//! stay bounded.
//!
//! Needs root, `ip` and `nft`. `RAFTKV_SOAK_SECONDS` sets the duration (default 60; 1800 for a
//! thorough run) and `RAFTKV_CHAOS_SEED` seeds the faults. `.ci/extended soak` runs it.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::{Duration, Instant};

use super::faults::Faults;
use super::gauge::{Bounds, Gauge};
use super::network::Network;
use super::operator::Change;
use super::workload::Workload;
use super::{from_environment, seed, verdict};
use crate::common::{Client, Cluster, Options, Reply, eventually};

const SECONDS: u64 = 60;
const CONVERGENCE: Duration = Duration::from_secs(20);
/// Small limits, so that nodes take snapshots, compact logs and send snapshots to new members.
const TOML: &str = "\n[client]\nrequest_timeout_ms = 1500\n\n[storage]\n\
                    segment_bytes = 4194304\nsnapshot_log_bytes = 1048576\n\n[auth]\nprotected_mode = false\n";
/// Delay between faults, in milliseconds: long enough to add or remove a member.
const NEXT_MS: Range<u64> = 300..5_000;
/// Delay between a client's pipelines. It limits the history, which is kept in memory.
const PAUSE_MS: Range<u64> = 10..80;
const BOUNDS: Bounds = Bounds { memory: 128 << 20, files: 128, directory: 128 << 20 };
/// Minimum length of the final fault-free period.
const QUIET_PERIOD: Duration = Duration::from_secs(8);
/// Memory growth allowed during the final fault-free period, while keys are still being written.
const SLACK: u64 = 8 << 20;

/// One membership change.
#[derive(Clone, Copy)]
enum Step {
    Add,
    Remove(usize),
    Replace(usize),
}

/// Grow to five nodes, shrink to three, then replace those three.
const STEPS: [Step; 7] = [
    Step::Add,
    Step::Add,
    Step::Remove(3),
    Step::Remove(4),
    Step::Replace(0),
    Step::Replace(1),
    Step::Replace(2),
];
const SERVERS: usize = 8;

/// State of a running soak test.
struct Soak<'a> {
    faults: Faults<'a>,
    load: Workload,
    gauge: Gauge,
    began: Instant,
}

impl Soak<'_> {
    fn addresses(&self) -> Vec<String> {
        let members = self.faults.members.iter();
        members.map(|position| self.faults.cluster.nodes[*position].client.clone()).collect()
    }

    fn ids(&self, positions: &[usize]) -> BTreeSet<u64> {
        positions.iter().map(|position| self.faults.cluster.nodes[*position].id).collect()
    }

    /// Runs one membership change to completion while injecting faults.
    fn change(&mut self, step: Step) {
        let before = self.faults.members.clone();
        let leaves = match step {
            Step::Add => None,
            Step::Remove(position) | Step::Replace(position) => Some(position),
        };
        let joins = match step {
            Step::Remove(_) => None,
            Step::Add | Step::Replace(_) => {
                let position = self.faults.cluster.prepare_another();
                self.faults.cluster.restart(position);
                self.faults.members.push(position);
                Some(position)
            }
        };
        let member_args = joins.map(|position| self.faults.cluster.member_args(position).to_vec());
        let member_args = member_args.unwrap_or_default();
        let id = leaves.map(|position| self.faults.cluster.nodes[position].id.to_string());
        let args = match step {
            Step::Add => vec!["RAFT".to_owned(), "ADD".to_owned()],
            Step::Remove(_) => vec!["RAFT".to_owned(), "REMOVE".to_owned()],
            Step::Replace(_) => vec!["RAFT".to_owned(), "REPLACE".to_owned()],
        };
        let args = args.into_iter().chain(id).chain(member_args).collect();
        let mut stay = self.faults.members.clone();
        stay.retain(|position| Some(*position) != leaves);
        let targets = before.iter().filter(|position| stay.contains(position));
        let targets = targets.map(|at| self.faults.cluster.nodes[*at].client.clone()).collect();
        let change = Change::begin(targets, args, self.ids(&stay));
        while !change.is_over() {
            self.inject();
        }
        change.finish();
        if let Some(position) = leaves {
            self.faults.retire(position);
        }
        self.load.move_to(&self.addresses());
    }

    fn inject(&mut self) {
        self.faults.inject_one();
        self.gauge.sample_nodes(self.faults.cluster, self.began.elapsed());
    }

    /// Runs without faults until `until`. Returns when the measured period began.
    fn calm(&mut self, until: Instant) -> Duration {
        self.faults.heal();
        // Let recently started nodes reach their steady-state size.
        self.faults.wait_until(Instant::now() + Duration::from_secs(5));
        let since = self.began.elapsed();
        // Keep the minimum length even if the changes overran.
        let until = until.max(Instant::now() + QUIET_PERIOD);
        while Instant::now() < until {
            self.gauge.sample_nodes(self.faults.cluster, self.began.elapsed());
            self.faults.wait_until(Instant::now() + Duration::from_secs(2));
        }
        self.gauge.sample_nodes(self.faults.cluster, self.began.elapsed());
        since
    }
}

/// Waits until all members are healthy and have the same commit and applied index.
fn wait_until_converged(cluster: &Cluster, members: &[usize]) {
    eventually("all members serve, and reach one commit index", CONVERGENCE, || {
        let mut indices = Vec::new();
        for position in members {
            let info = cluster.info(*position)?;
            indices.push(info.get("raft_commit_index")?.clone());
            indices.push(info.get("raft_applied_index")?.clone());
        }
        let one = indices.windows(2).all(|pair| pair[0] == pair[1]);
        let healthy = members.iter().all(|position| cluster.is_healthy(*position));
        (one && healthy).then_some(())
    });
}

#[test]
#[ignore = "run by `.ci/extended soak`"]
fn soak_replaces_every_member_under_faults() {
    let seconds = from_environment("RAFTKV_SOAK_SECONDS").unwrap_or(SECONDS);
    let seed = seed();
    let network = Network::make(SERVERS).unwrap();
    println!("RAFTKV_CHAOS_SEED={seed}, {seconds} s");
    let mut cluster = Cluster::start_with(Options {
        nodes: 3,
        toml: TOML.to_owned(),
        product_defaults: true,
        addresses: (0..SERVERS).map(|position| network.address(position)).collect(),
        wrappers: (0..SERVERS).map(|position| network.wrapper(position)).collect(),
        ..Options::default()
    });

    // 1. Run the changes in sequence, with faults before, during and after each.
    let addresses: Vec<String> = cluster.nodes.iter().map(|node| node.client.clone()).collect();
    let load = Workload::begin(&addresses, PAUSE_MS, seed);
    let mut faults = Faults::new(&mut cluster, &network, seed);
    faults.next_ms = NEXT_MS;
    let began = Instant::now();
    let mut soak = Soak { faults, load, gauge: Gauge::default(), began };
    let all = Duration::from_secs(seconds);
    let share = all.mul_f64(0.8 / STEPS.len() as f64);
    for (number, step) in (1..).zip(STEPS) {
        soak.change(step);
        while began.elapsed() < share * number {
            soak.inject();
        }
    }

    // 2. Without faults the load continues and resource use stays flat.
    let calm = soak.calm(began + all);
    let Soak { faults, load, gauge, .. } = soak;
    let (members, injected) = (faults.members.clone(), faults.injected.clone());
    println!("{} commands were answered", load.answered());
    let histories = load.finish();
    drop(faults);
    wait_until_converged(&cluster, &members);
    gauge.print_peaks();
    gauge.assert_bounded(BOUNDS);
    gauge.assert_flat(calm, SLACK);

    // 3. Check the history against every member, with both linearizable and stale reads.
    let mut last: Vec<Client> = members.iter().map(|position| cluster.client(*position)).collect();
    for position in &members {
        let mut own = cluster.client(*position);
        assert_eq!(own.must(&["CLIENT", "READMODE", "stale"]), Reply::ok());
        last.push(own);
    }
    let checked = verdict::check_histories(&histories, &mut last);
    println!("{injected:?}\n{checked:?}");
    assert!(checked.operations > 100, "{checked:?}");
    assert_eq!(members, [5, 6, 7], "every initial member was replaced");
}
