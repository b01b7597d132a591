//! The grace period of a clean shutdown.
//!
//! During it the node transfers leadership, accepts no new commands and answers pending ones.

use std::time::Duration;

use crate::types::Instant;

/// How long a stopping node waits for pending commands.
const GRACE_PERIOD: Duration = Duration::from_millis(1500);

/// The part of it in which long reads continue. Their replies can be large, and must still be sent.
const LONG_READS: Duration = Duration::from_millis(500);

/// The progress of a shutdown.
#[derive(Default, Debug)]
pub(super) struct Stopping {
    /// When all pending commands are answered, decided or not. `None` until the shutdown starts.
    deadline: Option<Instant>,
    is_abandoned: bool,
}

impl Stopping {
    /// Starts the grace period.
    pub fn begin(&mut self, now: Instant) {
        self.deadline = Some(now.after(GRACE_PERIOD));
    }

    pub fn has_begun(&self) -> bool {
        self.deadline.is_some()
    }

    /// Whether the grace period has ended, so that all pending commands must be answered now.
    pub fn is_over(&self, now: Instant) -> bool {
        self.deadline.is_some_and(|deadline| now >= deadline)
    }

    #[inline]
    pub fn ends_long_reads(&self, now: Instant) -> bool {
        self.deadline.is_some_and(|deadline| now.after(GRACE_PERIOD - LONG_READS) >= deadline)
    }

    pub fn abandon(&mut self) {
        self.is_abandoned = true;
    }

    /// Whether the grace period has ended and every client has been answered.
    pub fn is_abandoned(&self) -> bool {
        self.is_abandoned
    }

    /// The end of the grace period, until it has been handled.
    pub fn deadline(&self) -> Instant {
        self.deadline.filter(|_| !self.is_abandoned).unwrap_or(Instant::NEVER)
    }
}
