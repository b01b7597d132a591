//! The grace period of a clean shutdown.
//!
//! During it the node transfers leadership, accepts no new commands and answers pending ones.

use std::time::Duration;

use crate::types::Instant;

/// How long what is undecided is waited for.
const PATIENCE: Duration = Duration::from_millis(1500);

/// The part of it in which long reads continue. Their replies can be large, and must still be sent.
const LONG_READS: Duration = Duration::from_millis(500);

/// How far a node is on its way out.
#[derive(Default, Debug)]
pub(super) struct Stopping {
    /// It was asked to stop: when everybody is answered, decided or not.
    deadline: Option<Instant>,
    /// That has passed.
    is_abandoned: bool,
}

impl Stopping {
    /// The driver asks for it.
    pub fn begin(&mut self, now: Instant) {
        self.deadline = Some(now.after(PATIENCE));
    }

    /// Whether it was asked for.
    pub fn has_begun(&self) -> bool {
        self.deadline.is_some()
    }

    /// Whether everybody is to be answered now, decided or not.
    pub fn is_over(&self, now: Instant) -> bool {
        self.deadline.is_some_and(|deadline| now >= deadline)
    }

    #[inline]
    pub fn ends_long_reads(&self, now: Instant) -> bool {
        self.deadline.is_some_and(|deadline| now.after(PATIENCE - LONG_READS) >= deadline)
    }

    /// Everybody was.
    pub fn abandon(&mut self) {
        self.is_abandoned = true;
    }

    /// Whether the grace period has ended and every client has been answered.
    pub fn is_abandoned(&self) -> bool {
        self.is_abandoned
    }

    /// When that is due.
    pub fn deadline(&self) -> Instant {
        self.deadline.filter(|_| !self.is_abandoned).unwrap_or(Instant::NEVER)
    }
}
