//! Picks a random key without scanning the store.
//!
//! The caller supplies the random numbers; the same numbers select the same key on every node.

use super::Store;
use crate::limits;

/// Bytes at which [`Store::random_key`] goes one way or another: behind so many that differ it
/// takes the first key.
const RANDOM_KEY_STEPS: usize = 64;

impl Store {
    /// Some living key. Any can come, but not all as often: at each byte in which keys that begin
    /// alike differ, each way is as likely, however many keys lie that way. Where very many are
    /// dead and not yet removed it may be one of them, as on a replica of Redis.
    pub fn random_key(&self, draw: impl Fn() -> u64) -> Option<&[u8]> {
        let mut prefix = Vec::new();
        let mut key = self.first_from(b"")?;
        for _ in 0..RANDOM_KEY_STEPS {
            let last = self.last_with(&prefix)?;
            let common = key.iter().zip(last).take_while(|(one, other)| one == other).count();
            if common == last.len() {
                break;
            }
            prefix.clear();
            prefix.extend_from_slice(&last[..common]);
            key = self.random_way(&prefix, key, last, &draw);
            match key.get(common) {
                Some(byte) => prefix.push(*byte),
                None => break,
            }
        }
        // The first key that lives, from there on or else from the beginning.
        let most = limits::COUNTED_DEAD_KEYS;
        let living = |start| self.walk_from(start).take(most).find(|(_, item)| item.is_some());
        let found = living(key).or_else(|| living(b"")).map(|(key, _)| key);
        found.or_else(|| (self.count_in(self.scope().database).0 > most).then_some(key))
    }

    /// The keys from `first` to `last` all begin with `prefix`: for one of the bytes that follow it
    /// in some, or for its end, the first that goes on so.
    fn random_way<'a>(
        &'a self,
        prefix: &[u8],
        first: &'a [u8],
        last: &[u8],
        draw: impl Fn() -> u64,
    ) -> &'a [u8] {
        let (mut chosen, mut way, mut ways) = (first, first, 1);
        let mut start = prefix.to_vec();
        while way.get(prefix.len()) < last.get(prefix.len()) {
            start.truncate(prefix.len());
            start.push(way.get(prefix.len()).map_or(0, |byte| byte + 1));
            way = self.first_from(&start).expect("the last one is not behind it");
            ways += 1;
            if draw().is_multiple_of(ways) {
                chosen = way;
            }
        }
        chosen
    }

    /// The first record's key from `start` on, living or dead.
    fn first_from(&self, start: &[u8]) -> Option<&[u8]> {
        self.work.touch(0);
        self.records
            .iter_from(&self.locate(start))
            .next()
            .and_then(|record| self.name_of(record.key))
    }

    /// The last record's key that begins with `prefix`, living or dead.
    fn last_with(&self, prefix: &[u8]) -> Option<&[u8]> {
        self.work.touch(0);
        let kept = prefix.iter().rposition(|byte| *byte != u8::MAX).map_or(0, |last| last + 1);
        let mut end = prefix[..kept].to_vec();
        if let Some(last) = end.last_mut() {
            *last += 1;
        }
        self.records
            .iter_down_from(self.upper_bound(&end).as_deref())
            .next()
            .and_then(|record| self.name_of(record.key))
    }
}
