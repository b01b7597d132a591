//! A table of channel patterns that finds those which may match a channel without trying them all.

use std::collections::BTreeMap;
use std::ops::{Bound, Deref};

use crate::testing::recount;

/// The bytes that end a pattern's literal prefix.
const WILDCARDS: [u8; 4] = *b"*?[\\";

/// The offset of the first wildcard, or the pattern's length if it has none.
fn wildcard_at(pattern: &[u8]) -> usize {
    pattern.iter().position(|byte| WILDCARDS.contains(byte)).unwrap_or(pattern.len())
}

#[derive(Default, Debug)]
pub struct Patterns<T> {
    all: BTreeMap<Box<[u8]>, T>,
    /// The number of patterns whose first wildcard is at each offset.
    wildcards_at: BTreeMap<usize, usize>,
}

impl<T> Deref for Patterns<T> {
    type Target = BTreeMap<Box<[u8]>, T>;

    fn deref(&self) -> &Self::Target {
        &self.all
    }
}

impl<T: Default> Patterns<T> {
    /// The value of a pattern, which is added if it is missing.
    pub fn entry(&mut self, pattern: &[u8]) -> &mut T {
        self.all.entry(pattern.into()).or_insert_with(|| {
            *self.wildcards_at.entry(wildcard_at(pattern)).or_default() += 1;
            T::default()
        })
    }

    pub fn remove(&mut self, pattern: &[u8]) {
        if self.all.remove(pattern).is_some() {
            let at = wildcard_at(pattern);
            let count = self.wildcards_at.get_mut(&at).expect("each pattern was counted");
            *count -= 1;
            if *count == 0 {
                self.wildcards_at.remove(&at);
            }
        }
    }

    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.all.values_mut()
    }

    /// The patterns whose literal prefix matches `channel`, in sorted order. A turn with a thousand
    /// PUBLISH commands cannot compare each with thousands of patterns.
    pub fn likely(&self, channel: &[u8]) -> Vec<(&[u8], &T)> {
        let mut likely = Vec::new();
        for at in self.wildcards_at.keys().take_while(|at| **at <= channel.len()) {
            for wildcard in WILDCARDS {
                let start = [&channel[..*at], &[wildcard]].concat();
                let from = (Bound::Included(&start[..]), Bound::Unbounded);
                let after = self.all.range::<[u8], _>(from);
                let same = after.take_while(|(pattern, _)| pattern.starts_with(&start));
                likely.extend(same.map(|(pattern, value)| (&**pattern, value)));
            }
        }
        if wildcard_at(channel) == channel.len()
            && let Some((pattern, value)) = self.all.get_key_value(channel)
        {
            likely.push((pattern, value));
        }
        likely.sort_unstable_by_key(|(pattern, _)| *pattern);
        // A channel that itself contains a wildcard can lead to one pattern several times.
        likely.dedup_by_key(|(pattern, _)| *pattern);
        likely
    }

    pub fn recount(&self) {
        let offsets = recount::tally(self.all.keys().map(|pattern| wildcard_at(pattern)));
        recount::same("the table of wildcards", &self.wildcards_at, &offsets);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::glob;

    #[test]
    fn likely_patterns_are_few_and_all_that_match_in_their_order() {
        let mut table = Patterns::<()>::default();
        let patterns = [
            "", "*", "**", "?ews", "[mn]ews", "\\news", "n*", "ne?s", "news", "news*", "news.*",
            "other*", "newt*", "news*s",
        ];
        patterns.iter().for_each(|pattern| *table.entry(pattern.as_bytes()));
        for channel in ["", "n", "news", "news.a", "news*", "news*s", "other", "\\news", "x"] {
            let channel = channel.as_bytes();
            let is_match = |pattern: &&[u8]| glob::matches(pattern, channel);
            let all = table.keys().map(|pattern| &**pattern).filter(is_match);
            let likely = table.likely(channel).into_iter().map(|(pattern, _)| pattern);
            assert!(all.eq(likely.filter(is_match)), "{channel:?}");
        }
        let likely = table.likely(b"other");
        assert_eq!(likely.len(), 6, "five with a leading wildcard, and other*: {likely:?}");
        patterns.iter().for_each(|pattern| table.remove(pattern.as_bytes()));
        assert!(table.wildcards_at.is_empty());
    }
}
