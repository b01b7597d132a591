//! Keeps two slow scripts out of one turn, where they could delay heartbeats enough for an election.
//!
//! Several stages of a turn can run a script. Once a turn is long, its remaining stages wait for the
//! next one. Waiting stages run in order before any other, so none starves.

use std::collections::VecDeque;

use crate::kv::engine::work::{Until, Work};

/// About 30 ms of a script.
const LONG_TURN_WORK: u64 = 16 * 1024 * 1024;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    Reads,
    ParkedCommands,
    Trial,
}

#[derive(Debug)]
pub struct SlowWork {
    long_turn: Until,
    waiting: VecDeque<Stage>,
    has_skipped: bool,
}

impl SlowWork {
    pub fn new() -> SlowWork {
        SlowWork { long_turn: Until::UNLIMITED, waiting: VecDeque::new(), has_skipped: false }
    }

    /// Whether `stage` may run now.
    #[inline]
    pub fn admits(&mut self, stage: Stage, work: &Work) -> bool {
        let is_long = work.is_over(self.long_turn);
        if !is_long && self.waiting.is_empty() {
            return true;
        }
        let may_run = !is_long && self.waiting.front().is_none_or(|first| *first == stage);
        if may_run {
            self.waiting.pop_front();
        } else if is_long && !self.waiting.contains(&stage) {
            self.waiting.push_back(stage);
        }
        self.has_skipped |= !may_run;
        may_run
    }

    pub fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Whether the last turn skipped a stage, so that the next is due at once.
    pub fn has_skipped(&self) -> bool {
        self.has_skipped
    }

    pub fn begin_stages(&mut self) {
        self.has_skipped = false;
    }

    pub fn end_turn(&mut self, work: &Work) {
        self.long_turn = work.until(LONG_TURN_WORK);
    }
}

#[cfg(test)]
mod tests {
    use super::Stage::*;
    use super::*;

    /// Runs a turn in which every admitted stage does `cost` work, and returns those stages.
    fn turn(slow_work: &mut SlowWork, work: &Work, cost: u64) -> Vec<Stage> {
        slow_work.end_turn(work);
        slow_work.begin_stages();
        let stages = [Reads, ParkedCommands, Trial, Reads].into_iter();
        let admitted = stages.filter(|stage| slow_work.admits(*stage, work));
        admitted.inspect(|_| work.add(cost as usize)).collect()
    }

    #[test]
    fn slow_stages_alternate_and_fast_ones_return_to_one_turn() {
        let (mut slow_work, work) = (SlowWork::new(), Work::default());
        for stage in [Reads, ParkedCommands, Trial].into_iter().cycle().take(8) {
            assert_eq!(turn(&mut slow_work, &work, LONG_TURN_WORK), [stage]);
            assert!(slow_work.has_skipped());
        }
        for _ in 0..3 {
            turn(&mut slow_work, &work, 1);
        }
        assert_eq!(turn(&mut slow_work, &work, 1).len(), 4);
        assert!(!slow_work.has_skipped());
    }
}
