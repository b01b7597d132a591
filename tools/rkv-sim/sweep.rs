//! Many seeds: on several threads, with one summary.

use std::collections::BTreeMap;
use std::ops::Range;
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use raftkv::sim::script::Kind;
use raftkv::sim::{Failure, Outcome, STRIKES, run_seed, swarm};

use crate::marks::Marks;

/// Failing seeds that are printed; the sweep ends there.
const FAILURES: usize = 10;

/// Behind each so many seeds a sweep says how far it is.
const PROGRESS_SEEDS: u64 = 5000;

/// How long a night is, for what the summary says of one.
const NIGHT_HOURS: f64 = 10.0;

/// What all threads have found so far.
#[derive(Default)]
struct Sum {
    strikes: BTreeMap<&'static str, u64>,
    marks: Marks,
    simulated: Duration,
    answered: u64,
    refused: u64,
    in_doubt: u64,
    committed: u64,
    /// The share of its time that the longest *convergence* took, and its seed.
    convergence: (f64, u64),
    /// How long the slowest run took, and its seed.
    slowest: (Duration, u64),
    runs: u64,
    /// The sum of all traces: the same for the same seeds, in whatever order they end.
    traces: u64,
    failures: BTreeMap<u64, Failure>,
}

impl Sum {
    fn add(&mut self, seed: u64, took: Duration, result: Result<Outcome, Failure>) {
        self.runs += 1;
        self.slowest = self.slowest.max((took, seed));
        self.marks.add(seed);
        match result {
            Ok(outcome) => {
                for (name, times) in outcome.strikes {
                    *self.strikes.entry(name).or_default() += times;
                }
                self.traces = self.traces.wrapping_add(outcome.trace_hash);
                self.simulated += outcome.simulated;
                self.answered += outcome.answered;
                self.refused += outcome.refused;
                self.in_doubt += outcome.in_doubt;
                self.committed += outcome.committed;
                let (took, patience) = outcome.convergence;
                let share = took.as_secs_f64() / patience.as_secs_f64();
                self.convergence =
                    if share > self.convergence.0 { (share, seed) } else { self.convergence };
            }
            Err(failure) => {
                let first = failure.what.lines().next().unwrap_or_default();
                println!("seed {seed} FAILED {first}\n  at {}", failure.at);
                self.failures.insert(seed, failure);
            }
        }
    }
}

/// Runs all seeds of the range, or until enough have failed.
pub fn sweep(range: Range<u64>, jobs: usize, shrinks: bool, needs_coverage: bool) -> ExitCode {
    let began = Instant::now();
    let next = AtomicU64::new(range.start);
    let sum = Mutex::new(Sum::default());
    std::thread::scope(|scope| {
        for _ in 0..jobs.clamp(1, 64) {
            scope.spawn(|| work(&next, &range, began, &sum));
        }
    });
    let sum = sum.into_inner().expect("a run's panic is caught before it gets here");
    print_sum(&sum, began.elapsed());
    if let Some((seed, failure)) = sum.failures.first_key_value() {
        if shrinks {
            super::report(&swarm::script(*seed), failure);
        }
        return ExitCode::FAILURE;
    }
    if !needs_coverage {
        return ExitCode::SUCCESS;
    }
    let names = Kind::ALL.iter().map(|kind| kind.name()).chain(STRIKES.iter().copied());
    let missing: Vec<&str> =
        names.filter(|name| sum.strikes.get(name).is_none_or(|times| *times == 0)).collect();
    if !missing.is_empty() {
        println!("FAILED these faults were never injected: {}", missing.join(" "));
    }
    let unreached = sum.marks.missing();
    if !unreached.is_empty() {
        println!("FAILED these branches were never reached: {}", unreached.join(" "));
    }
    match missing.is_empty() && unreached.is_empty() {
        true => ExitCode::SUCCESS,
        false => ExitCode::FAILURE,
    }
}

fn work(next: &AtomicU64, range: &Range<u64>, since: Instant, sum: &Mutex<Sum>) {
    loop {
        let seed = next.fetch_add(1, Ordering::Relaxed);
        if seed >= range.end {
            return;
        }
        let began = Instant::now();
        let result = run_seed(seed);
        let took = began.elapsed();
        let mut sum = sum.lock().expect("a run's panic is caught before it gets here");
        sum.add(seed, took, result);
        if sum.runs.is_multiple_of(PROGRESS_SEEDS) {
            let (all, failed) = (range.end - range.start, sum.failures.len());
            let seconds = since.elapsed().as_secs();
            eprintln!("{} of {all} seeds after {seconds} s, {failed} failed", sum.runs);
        }
        if sum.failures.len() >= FAILURES {
            return;
        }
    }
}

fn print_sum(sum: &Sum, took: Duration) {
    println!("how often each fault was injected:");
    for (name, times) in &sum.strikes {
        println!("  {name:24} {times}");
    }
    sum.marks.print();
    let seconds = took.as_secs_f64();
    let (rate, speed) = (sum.runs as f64 / seconds, sum.simulated.as_secs_f64() / seconds);
    println!(
        "{} seeds, {} failed, {seconds:.1} s: {rate:.1} seeds/s, {:.2} simulated hours/min",
        sum.runs,
        sum.failures.len(),
        speed / 60.0
    );
    println!(
        "projected for {NIGHT_HOURS} hours: {:.1} million seeds, {:.2} simulated years",
        rate * NIGHT_HOURS * 3600.0 / 1e6,
        speed * NIGHT_HOURS / (24.0 * 365.25)
    );
    println!(
        "{} entries committed; {} commands answered, {} refused, {} in doubt",
        sum.committed, sum.answered, sum.refused, sum.in_doubt
    );
    println!("combined trace hash: {:016x}", sum.traces);
    let (share, seed) = sum.convergence;
    let (slowest, of) = sum.slowest;
    println!("the slowest run took {:.1} s: seed {of}", slowest.as_secs_f64());
    println!("the longest convergence took {:.0} % of its time limit: seed {seed}", 100.0 * share);
}
