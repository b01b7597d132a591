//! Replies and reply fragments that several components share.

use std::fmt::Display;
use std::time::Duration;

use bytes::Bytes;

use crate::kv::error::OUT_OF_MEMORY;
use crate::proto::message::GrowthRefusal;
use crate::proto::reply::Reply;

/// No answer at all.
pub const SILENCE: Reply = Reply::Encoded(Bytes::new());

/// The health check's error while a node drains.
pub const DRAINING: &str = "CLUSTERDOWN this node is draining before it stops";

/// The command was surely not done.
pub fn not_done(timeout: Duration) -> Reply {
    not_executed(within(timeout, "no leader could be reached"))
}

/// The command was not run, for this reason.
pub fn not_executed(cause: impl Display) -> Reply {
    Reply::Error(format!("CLUSTERDOWN {cause}; the command was not executed").into())
}

/// What didn't happen in the time that was left for it. A node that stops leaves none.
pub fn within(timeout: Duration, what: &str) -> String {
    match timeout.as_millis() {
        0 => "this node is stopping".to_owned(),
        ms => format!("{what} within {ms} ms"),
    }
}

/// The state machine is being made from a snapshot: nothing was done.
pub fn loading(percent: u64) -> Reply {
    let text = format!("LOADING raftkv is loading the dataset in memory ({percent}%)");
    Reply::Error(text.into())
}

/// This node's disk is full, and the cluster goes on without it: nothing was done.
pub fn left_behind() -> Reply {
    let text = "CLUSTERDOWN this node's disk is full and it can't replicate: try another node";
    Reply::Error(text.into())
}

/// Growth is refused: nothing was done.
pub fn refusal(refused: GrowthRefusal) -> Reply {
    Reply::Error(match refused {
        GrowthRefusal::Disk => {
            "MISCONF too many of the nodes' disks are full: only commands that don't grow the \
             store are accepted until space is freed"
                .into()
        }
        GrowthRefusal::Memory => OUT_OF_MEMORY.into(),
    })
}

/// Host and port of `host:port`; the configuration checked the form.
pub fn split_address(address: &str) -> (String, u16) {
    let (host, port) = address.rsplit_once(':').unwrap_or((address, "0"));
    (host.trim_matches(['[', ']']).to_owned(), port.parse().unwrap_or(0))
}
