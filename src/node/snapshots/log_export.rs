//! `RAFT LOG`: serves committed entries to a continuous backup.

use crate::kv::commands::server::export::parse_log;
use crate::node::replica::Replica;
use crate::proto::args::Args;
use crate::proto::log_archive;
use crate::proto::reply::Reply;
use crate::types::Instant;

/// `reader` identifies the connection.
pub fn read(replica: &mut Replica, now: Instant, reader: u64, args: Args<'_>) -> Reply {
    let (from, max_bytes) = parse_log(args).expect("the arguments were validated");
    let committed = replica.raft().commit_index();
    let from = if from.0 == 0 { committed.next() } else { from };
    let Some(entries) = replica.raft_mut().read_committed(now, reader, from, max_bytes) else {
        return Reply::Nil;
    };
    Reply::Array(vec![
        Reply::Integer(committed.0 as i64),
        Reply::Integer(replica.unix_time(now).0 as i64),
        Reply::Bulk(log_archive::encode(entries).into()),
    ])
}
