//! Finds the members, reserves the backup's position on each, and reports its state to the cluster.
//! All of it is best effort.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use raftkv::client::Options;

use super::Backup;
use super::node::{Failure, Node};
use super::status::Problems;
use crate::connect::connector;

/// How often the nodes learn the position, so that they keep their logs readable.
const RESERVE_INTERVAL: Duration = Duration::from_secs(2);
/// How often the cluster learns how current the backup is.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

/// The last report that the cluster has accepted.
struct Reported {
    at: Instant,
    lineage: u64,
    gap_ms: Option<i64>,
    is_unread: bool,
}

pub fn run(backup: &Arc<Backup>) {
    let quick = Options { reply_timeout: backup.options.connect_timeout, ..backup.options.clone() };
    let (mut nodes, mut problems) = (BTreeMap::new(), Problems::default());
    let (mut client, mut reported) = (None, None::<Reported>);
    loop {
        let endpoints = backup.shared.lock().endpoints.clone();
        let options = Options { endpoints, ..backup.options.clone() };
        let finder = client.get_or_insert_with(|| connector().client(options));
        let is_found = finder.discover().is_ok();
        let endpoints = finder.endpoints().to_vec();
        // A new client has not seen the cluster's earlier lineage.
        client.take_if(|_| !is_found);
        let (position, complete_ms, gap_ms, is_unread) = {
            let mut status = backup.shared.lock();
            status.endpoints.clone_from(&endpoints);
            status.has_all_members = is_found;
            (status.position, status.complete_ms, status.gap_ms, status.is_unread)
        };
        for endpoint in endpoints {
            let node = nodes.remove(&endpoint).or_else(|| Node::open(&endpoint, &quick).ok());
            let Some((mut node, position)) = node.zip(position) else { continue };
            // After a crash, the next process needs every entry that was not synced.
            if node.lineage() != Some(position.lineage)
                || matches!(
                    node.read(position.synced.next(), 0, &mut || ()),
                    Err(Failure::Other(_))
                )
            {
                continue;
            }
            let is_due = reported.as_ref().is_none_or(|last| {
                last.at.elapsed() >= REPORT_INTERVAL
                    || (last.lineage, last.gap_ms) != (position.lineage, gap_ms)
                    || last.is_unread != is_unread
            });
            if let Some(complete_ms) = complete_ms.filter(|_| is_due) {
                if let Err(Failure::Other(problem)) =
                    report(&mut node, complete_ms, gap_ms, is_unread)
                {
                    problems.log(format!("{endpoint}: cannot report the backup's age: {problem}"));
                    continue;
                }
                problems.clear("the backup's age is reported again");
                reported = Some(Reported {
                    at: Instant::now(),
                    lineage: position.lineage,
                    gap_ms,
                    is_unread,
                });
            }
            nodes.insert(endpoint, node);
        }
        std::thread::sleep(RESERVE_INTERVAL);
    }
}

fn report(
    node: &mut Node,
    complete_ms: i64,
    gap_ms: Option<i64>,
    is_unread: bool,
) -> Result<(), Failure> {
    let (complete, gap) = (complete_ms.to_string(), gap_ms.map(|ms| ms.to_string()));
    let mut args = vec!["RAFT", "BACKEDUP", &complete];
    args.extend(gap.iter().flat_map(|gap| ["GAP", gap]));
    args.extend(is_unread.then_some("UNREAD"));
    node.call(&args, &mut || ()).map(drop)
}
