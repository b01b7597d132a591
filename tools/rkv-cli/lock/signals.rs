//! Receives the signals that would end `rkv-cli lock`.
//!
//! While the command runs, they are forwarded to it. Before and after, they end this process, but
//! leave it a moment to release a lock that it may just have acquired.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, mpsc};
use std::time::Duration;
use std::{io, thread};

use raftkv::sys::process::is_ignored;
use rustix::process::Signal;
use signal_hook::consts::signal::*;

const FORWARDED: [i32; 7] = [SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2, SIGALRM];

const RELEASE_TIME: Duration = Duration::from_secs(3);

pub struct Signals {
    received: mpsc::Receiver<i32>,
    /// The last signal, or 0.
    last: Arc<AtomicUsize>,
    is_forwarding: Arc<AtomicBool>,
}

impl Signals {
    pub fn install() -> io::Result<Signals> {
        let (sender, received) = mpsc::channel();
        let signals = Signals { received, last: Arc::default(), is_forwarding: Arc::default() };
        let mut arrivals = signal_hook::iterator::Signals::new([SIGCHLD])?;
        // Under `nohup`, the command must inherit that SIGHUP is ignored.
        for signal in FORWARDED.into_iter().filter(|signal| !is_ignored(*signal)) {
            signal_hook::flag::register_usize(signal, signals.last.clone(), signal as usize)?;
            arrivals.add_signal(signal)?;
        }
        let is_forwarding = signals.is_forwarding.clone();
        thread::spawn(move || {
            arrivals.forever().try_for_each(|signal| {
                if signal != SIGCHLD && !is_forwarding.load(SeqCst) {
                    thread::sleep(RELEASE_TIME);
                    signal_hook::low_level::exit(128 + signal);
                }
                sender.send(signal)
            })
        });
        Ok(signals)
    }

    /// A signal that [`exit_code`](Signals::exit_code) does not show after forwarding is turned on
    /// will be forwarded.
    pub fn set_forwarding(&self, is_on: bool) {
        self.is_forwarding.store(is_on, SeqCst);
    }

    /// The exit code for the last signal, if any has arrived.
    pub fn exit_code(&self) -> Option<u8> {
        Some(128 + self.last.load(SeqCst) as u8).filter(|code| *code > 128)
    }

    /// Waits for a signal to forward. Returns early if a child has changed its state.
    pub fn next(&self, timeout: Duration) -> Option<Signal> {
        let received = self.received.recv_timeout(timeout).ok();
        received.filter(|signal| *signal != SIGCHLD).and_then(Signal::from_named_raw)
    }

    /// Dies of SIGINT if that has caused `code`. A shell would otherwise continue its script after
    /// Ctrl-C. Process 1 cannot die of its own signal.
    pub fn repeat_interrupt(&self, code: u8) {
        if code == 128 + SIGINT as u8 && self.exit_code() == Some(code) && std::process::id() != 1 {
            let _ = signal_hook::low_level::emulate_default_handler(SIGINT);
        }
    }
}
