//! `LOCKINFO` and `LOCKLIST`, which add the waiters of all nodes to what the store has on a lock.
//!
//! The node reads the locks after a barrier, and then asks its peers for the waiters of those keys.
//! The question is [`QUESTION`], a database and the keys. The answer has one row for each waiter.

use raftkv_commands::Outcome;
use raftkv_commands::server::locks::{parse_info, parse_list};
use raftkv_kv::commands::server::locks::Finder;
use raftkv_proto::args::{Args, push_arg};
use raftkv_proto::reply::Reply;
use raftkv_replica::Replica;

use super::cluster_view::ask_peers;
use super::{Handlers, NodeCall};
use crate::frontend::waiting::census::{Merge, Tally};
use crate::frontend::waiting::lock_report::LockReport;
use crate::frontend::waiting::{Waits, census};
use crate::replies::visible_store;

pub(crate) const HANDLERS: Handlers = &[
    ("lockinfo", |call, args| report(call, args, false)),
    ("locklist", |call, args| report(call, args, true)),
];

pub(crate) const QUESTION: &[u8] = b"lock waiters";

fn report(call: &mut NodeCall<'_>, args: Args<'_>, is_list: bool) -> Outcome {
    call.backend.check_following()?;
    let (origin, replica) = (call.slot()?, &call.backend.replica);
    let (database, store) = (origin.scope.database, visible_store(replica)?);
    let (listing, selection) = match is_list {
        true => parse_list(args).map(|(listing, selection)| (Some(listing), selection))?,
        false => (None, parse_info(args)?),
    };
    let finder = Finder {
        store,
        selection,
        now: replica.estimate(call.now),
        is_awaited: |key: &[u8]| {
            call.waits.blocking.is_contended(&(database, key.to_vec()), None, replica.id())
        },
    };
    let (locks, next) = store.within(origin.scope, || match listing.map(|it| finder.page(it)) {
        Some((locks, next)) => (locks, Some(next)),
        None => (Vec::from_iter(finder.one(args.get(1).unwrap_or_default())), None),
    });
    let report = LockReport { locks, next, now: replica.raft().guess_cluster_time(call.now) };

    let mut encoded = Vec::new();
    let head = [QUESTION, &[database][..]];
    let count = head.into_iter().chain(report.keys()).map(|it| push_arg(&mut encoded, it)).count();
    let question = Args::new(count as u32, &encoded);
    let tally = Tally {
        reply: own_waiters(call.waits, &call.backend.replica, question),
        awaited: if count > 2 { census::reachable_peers(call.backend) } else { Vec::new() },
        merge: Merge::Locks(Box::new(report)),
        if_silent: None,
    };
    ask_peers(call, question, tally)
}

/// This node's answer to the question.
pub(crate) fn own_waiters(waits: &Waits, replica: &Replica, question: Args<'_>) -> Reply {
    let database = question.get(1).and_then(<[u8]>::first).copied().unwrap_or_default();
    let mut rows = Vec::new();
    for (position, key) in question.iter().skip(2).enumerate() {
        let waiters = waits.blocking.lock_waiters(&(database, key.to_vec()));
        rows.extend(waiters.map(|it| LockReport::row(position, replica.id(), it)));
    }
    Reply::Array(rows)
}
