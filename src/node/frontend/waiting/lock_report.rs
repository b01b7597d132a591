//! The reply to `LOCKINFO` or `LOCKLIST`, while the waiters of other nodes are being collected.

use raftkv_base::types::{ClusterTime, ServerId};
use raftkv_proto::peer_note::Arrival;
use raftkv_proto::reply::Reply;

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct LockReport {
    /// The fields of each lock, starting with its key.
    pub(crate) locks: Vec<Vec<Reply>>,
    /// Where `LOCKLIST` continues. `LOCKINFO` has none.
    pub(crate) next: Option<Reply>,
    pub(crate) now: ClusterTime,
}

impl LockReport {
    pub(crate) fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.locks.iter().filter_map(|lock| match &lock[0] {
            Reply::Bulk(key) => Some(&key[..]),
            _ => None,
        })
    }

    /// What a node reports about a waiter for the lock at `position`.
    pub(crate) fn row(
        position: usize,
        node: ServerId,
        (arrival, owner): (Arrival, &[u8]),
    ) -> Reply {
        let numbers = [position as u64, arrival.0, node.0].map(|it| Reply::Integer(it as i64));
        Reply::Array(numbers.into_iter().chain([Reply::bulk(owner)]).collect())
    }

    /// Builds the reply from the rows of all nodes.
    pub(crate) fn finish(self, rows: Vec<Reply>) -> Reply {
        use Reply::{Array, Integer};
        let mut queues = vec![Vec::new(); self.locks.len()];
        for row in rows {
            if let Array(row) = row
                && let Ok([Integer(position), Integer(arrival), Integer(node), owner]) =
                    <[Reply; 4]>::try_from(row)
                && let Some(queue) = queues.get_mut(position as usize)
            {
                queue.push((arrival as u64, node, owner));
            }
        }
        let mut locks = Vec::from_iter(self.locks.into_iter().zip(queues));
        locks.sort_by_key(|(_, queue)| queue.is_empty());
        let mut locks = locks.into_iter().map(|(mut lock, mut queue)| {
            // The sort is stable, so a node's own order decides among equal arrivals.
            queue.sort_by_key(|(arrival, node, _)| (*arrival, *node));
            let waiters = queue.into_iter().map(|(arrival_us, node, owner)| {
                let waited_ms = self.now.0.saturating_sub(arrival_us / 1000);
                Array(vec![owner, Integer(node), Integer(waited_ms as i64)])
            });
            lock.push(Array(waiters.collect()));
            Array(lock)
        });
        match self.next {
            Some(next) => Array(vec![Array(locks.collect()), next]),
            None => locks.next().unwrap_or(Reply::NilArray),
        }
    }
}
