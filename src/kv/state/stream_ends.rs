//! Where streams have ended during the last seconds.
//!
//! `XREAD BLOCK` with `$` waits for the entries after the time at which it was sent. If its first node
//! hangs, a proxy sends it to another one later, which must look up that time here. Like the history,
//! this is not replicated state.

use std::collections::VecDeque;

use raftkv_base::limits;
use raftkv_base::types::ClusterTime;
use raftkv_commands::collections::stream::ids::{Id, format_id};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// So many of the latest additions are searched for one to the same stream in the same millisecond.
const NEIGHBOURS: usize = 8;

/// Each addition's time, the hash of its stream, and the ID before it. The oldest is first.
#[derive(Clone, Default, Debug)]
pub struct StreamEnds(VecDeque<(ClusterTime, u64, Id)>);

fn hash((database, key): (u8, &[u8])) -> u64 {
    xxh3_64_with_seed(key, database.into())
}

impl StreamEnds {
    /// Records that an entry is added after the ID `last`.
    pub(crate) fn note_addition(&mut self, stream: (u8, &[u8]), now: ClusterTime, last: Id) {
        let stream = hash(stream);
        let mut recent = self.0.iter().rev().take(NEIGHBOURS).take_while(|it| it.0 == now);
        if recent.any(|it| it.1 == stream) {
            return;
        }
        let is_old = |it: &mut (ClusterTime, _, _)| it.0.plus_ms(limits::STREAM_ENDS_MS) < now;
        while self.0.pop_front_if(is_old).is_some() {}
        if self.0.len() >= limits::STREAM_ENDS {
            self.0.pop_front();
        }
        self.0.push_back((now, stream, last));
    }

    /// The last ID that a stream had at `time`, if it has grown since.
    pub fn at(&self, stream: (u8, &[u8]), time: ClusterTime) -> Option<String> {
        let (stream, later) = (hash(stream), self.0.partition_point(|it| it.0 <= time));
        self.0.range(later..).find(|it| it.1 == stream).map(|it| format_id(it.2))
    }
}
