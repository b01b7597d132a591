//! Bounds the scripts that one connection has in flight, so that other clients' writes get between
//! those of a long pipeline.
//!
//! A full window drains before more are taken. Its size follows the time between its first and its
//! last reply, which is how long its scripts ran, whatever the round-trip time is.

use std::time::Duration;

use crate::types::Instant;

/// How long a window of scripts should run.
const TARGET: Duration = Duration::from_millis(20);
const INITIAL: u32 = 64;
const SMALLEST: u32 = 8;
const LARGEST: u32 = 1024;

#[derive(Debug)]
pub struct ScriptWindow {
    size: u32,
    in_flight: u32,
    /// The replies since the window was last empty, and the time of the first.
    answered: u32,
    first_answer: Instant,
}

impl Default for ScriptWindow {
    fn default() -> ScriptWindow {
        ScriptWindow { size: INITIAL, in_flight: 0, answered: 0, first_answer: Instant::ZERO }
    }
}

impl ScriptWindow {
    pub fn is_full(&self) -> bool {
        self.in_flight >= self.size
    }

    pub fn sent(&mut self) {
        self.in_flight += 1;
    }

    pub fn answered(&mut self, now: Instant) {
        if self.answered == 0 {
            self.first_answer = now;
        }
        (self.answered, self.in_flight) =
            (self.answered.saturating_add(1), self.in_flight.saturating_sub(1));
        if self.in_flight == 0 && self.answered >= SMALLEST {
            let each = now.since(self.first_answer) / self.answered;
            let fitting = (TARGET.as_nanos() / each.as_nanos().max(1)) as u32;
            self.size = fitting.clamp(SMALLEST, LARGEST.min(8 * self.size));
        }
        if self.in_flight == 0 {
            self.answered = 0;
        }
    }

    /// Nothing is in flight any more. Scripts that timed out were never counted as answered.
    pub fn clear(&mut self) {
        (self.in_flight, self.answered) = (0, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fills the window, answers one script per `each`, and returns how many there were.
    fn round(window: &mut ScriptWindow, each: Duration) -> u32 {
        let mut count = 0;
        while !window.is_full() {
            window.sent();
            count += 1;
        }
        (0..count).for_each(|number| window.answered(Instant::ZERO.after(each * number)));
        count
    }

    #[test]
    fn window_grows_for_short_scripts_and_shrinks_for_long_ones() {
        let mut window = ScriptWindow::default();
        let sizes =
            [5, 5, 5, 1000, 50_000, 5].map(|us| round(&mut window, Duration::from_micros(us)));
        assert_eq!(sizes, [64, 512, 1024, 1024, 20, 8]);
    }
}
