//! Per-thread accounting: the measurement window and the results of each reporting interval.
//!
//! All drivers share this module, so that every protocol is measured by the same rules.

use std::io;
use std::sync::mpsc::Sender;
use std::time::{Duration, Instant};

use crate::report::{Report, Second};
use crate::schedule::Schedule;
use crate::worker::{Measure, Plan};

/// Whether new batches are sent and measured.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Phase {
    /// Batches are sent but not measured.
    WarmUp,
    /// Batches are sent and measured.
    Measured,
    /// No more batches are sent.
    Over,
}

/// A batch that may be sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Batch {
    /// The number of commands.
    pub count: usize,
    /// The time from which its latency is measured.
    pub began: Instant,
    /// False during the warm-up.
    pub is_measured: bool,
}

/// One thread's counters and measurement window.
#[derive(Debug)]
pub struct Tally {
    pipeline: usize,
    measure: Measure,
    interval: Duration,
    seconds: Sender<Second>,
    /// The results of the current interval.
    second: Second,
    report: Report,
    warm_until: Instant,
    measure_until: Option<Instant>,
    /// Measured requests that may still be sent.
    quota: u64,
    /// The last reply to a measured request.
    last_measured: Instant,
    /// The last reply to any request.
    last_reply: Instant,
}

impl Tally {
    /// Starts counting for thread `thread` of `threads`.
    pub fn new(plan: &Plan, thread: usize, threads: usize, seconds: &Sender<Second>) -> Tally {
        let begin = Instant::now();
        let warm_until = begin + plan.warm_up;
        let (measure_until, quota) = match plan.measure {
            Measure::For(duration) => (Some(warm_until + duration), u64::MAX),
            Measure::Requests(requests) => (None, share(requests, thread, threads)),
        };
        Tally {
            pipeline: plan.pipeline,
            measure: plan.measure,
            interval: plan.interval,
            seconds: seconds.clone(),
            second: Second { number: 0, report: Report::new() },
            report: Report::new(),
            warm_until,
            measure_until,
            quota,
            last_measured: warm_until,
            last_reply: begin,
        }
    }

    /// The phase of a batch that starts at `now`.
    pub fn phase(&self, now: Instant) -> Phase {
        if now < self.warm_until {
            Phase::WarmUp
        } else if self.quota == 0 || self.measure_until.is_some_and(|end| now >= end) {
            Phase::Over
        } else {
            Phase::Measured
        }
    }

    /// Reserves a batch that starts at `began`. Returns `None` once the run is over.
    pub fn take_batch(&mut self, began: Instant) -> Option<Batch> {
        let phase = self.phase(began);
        if phase == Phase::Over {
            return None;
        }
        let mut count = self.pipeline;
        if phase == Phase::Measured {
            count = count.min(usize::try_from(self.quota).unwrap_or(usize::MAX));
            self.quota -= count as u64;
        }
        Some(Batch { count, began, is_measured: phase == Phase::Measured })
    }

    /// Records a reply received at `now`. `error` is its label if it is an error.
    pub fn replied(&mut self, batch: Batch, now: Instant, error: Option<&str>) {
        if batch.is_measured {
            match error {
                Some(label) => self.second.report.record_errors(label, 1),
                None => self.second.report.record(now - batch.began),
            }
            self.last_measured = now;
        }
        self.last_reply = now;
    }

    /// Counts resends.
    pub fn retried(&mut self, count: u64) {
        self.second.report.retries += count;
    }

    /// Counts failed commands.
    pub fn failed(&mut self, label: &str, count: usize) {
        self.second.report.record_errors(label, count as u64);
    }

    /// Counts every command of a batch as failed.
    #[cfg(feature = "etcd")]
    pub fn failed_batch(&mut self, batch: Batch, label: &str) {
        if batch.is_measured {
            self.failed(label, batch.count);
        }
    }

    /// Counts batches that were due at these times but never sent, except those of the warm-up.
    pub fn never_sent(&mut self, due: impl Iterator<Item = Instant>) {
        let batches = due.filter(|due| *due >= self.warm_until).count();
        self.failed("not-sent", batches * self.pipeline);
    }

    /// The end of the measurement window. `None` if the run is limited by a request count.
    #[cfg(feature = "etcd")]
    pub fn ends_at(&self) -> Option<Instant> {
        self.measure_until
    }

    /// The time since the last reply.
    pub fn silence(&self) -> Duration {
        self.last_reply.elapsed()
    }

    /// If the current interval has ended, adds it to the total and sends it.
    pub fn end_second_if_over(&mut self, now: Instant) {
        let intervals = |time: Duration| (time.as_nanos() / self.interval.as_nanos()) as u64;
        let mut number = intervals(now.saturating_duration_since(self.warm_until));
        if let Measure::For(duration) = self.measure {
            // Replies that arrive after the last interval are counted in it.
            number = number.min(intervals(duration).saturating_sub(1));
        }
        if number > self.second.number {
            self.end_second();
            self.second.number = number;
        }
    }

    /// Sends the last interval and returns the total.
    pub fn finish(&mut self) -> Report {
        self.end_second();
        self.report.elapsed = self.last_measured.saturating_duration_since(self.warm_until);
        std::mem::replace(&mut self.report, Report::new())
    }

    fn end_second(&mut self) {
        self.report.merge(&self.second.report);
        let next = Second { number: self.second.number + 1, report: Report::new() };
        // The receiver may have stopped.
        let _ignored = self.seconds.send(std::mem::replace(&mut self.second, next));
    }
}

/// This thread's schedule, or `None` for a closed loop.
///
/// # Errors
/// The OS cannot create a timer.
pub fn schedule(plan: &Plan, thread: usize, threads: usize) -> io::Result<Option<Schedule>> {
    let own = (thread..plan.connections).step_by(threads).count();
    let batches_per_second = plan.rate.map(|rate| rate / plan.pipeline as f64);
    batches_per_second.map(|rate| Schedule::new(rate, thread, threads, own)).transpose()
}

/// One thread's share of `total`.
fn share(total: u64, thread: usize, threads: usize) -> u64 {
    let (thread, threads) = (thread as u64, threads as u64);
    total / threads + u64::from(thread < total % threads)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn share_adds_up() {
        for (total, threads) in [(10, 3), (1, 4), (0, 2), (1000, 7)] {
            let shares: u64 = (0..threads).map(|thread| share(total, thread, threads)).sum();
            assert_eq!(shares, total);
        }
    }
}
