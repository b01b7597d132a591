//! Measures and shows how far the cluster is behind the source of a live import.
//!
//! The lag in bytes is the difference between the two offsets. For the lag in seconds, the source's
//! offset is sampled regularly, and the lag is the age of the oldest sample that the cluster has
//! not reached yet.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use indicatif::ProgressStyle;

use super::Report;

/// How often the lag is printed if there is no terminal.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

pub struct Lag {
    /// The samples of the source's offset that the cluster had not reached at the last update, and
    /// the latest sample. Each has the time at which it was taken.
    ahead: VecDeque<(u64, Instant)>,
    logged: Option<Instant>,
    has_caught_up: bool,
}

impl Lag {
    pub fn new(report: &Report) -> Lag {
        report.bar.set_style(ProgressStyle::with_template("{msg}").expect("the template is valid"));
        Lag { ahead: VecDeque::new(), logged: None, has_caught_up: false }
    }

    /// Records that the cluster is at `offset` and the source at `target`, and shows the lag.
    pub fn update(&mut self, offset: u64, target: u64, report: &Report) {
        let was_measured = !self.ahead.is_empty();
        self.ahead.retain(|(target, _)| *target > offset);
        let is_caught_up = was_measured && self.ahead.is_empty();
        self.ahead.push_back((target, Instant::now()));
        let (bytes, seconds) =
            (target.saturating_sub(offset), self.ahead[0].1.elapsed().as_secs_f64());
        let text = format!("lag: {bytes} bytes, {seconds:.1} s, problems: {}", report.problems);
        if is_caught_up && !std::mem::replace(&mut self.has_caught_up, true) {
            report.note(
                "caught up; to cut over, stop the writers and run `rkv-cli import URL --finish`",
            );
        }
        if report.bar.is_hidden() && self.logged.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            report.note(&text);
            self.logged = Some(Instant::now());
        }
        report.bar.set_message(text);
    }
}
