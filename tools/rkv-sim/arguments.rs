//! The command line of rkv-sim.

use std::ops::Range;
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use clap::Parser;

/// Runs the simulator: a whole cluster with all its faults in one thread, from one seed.
#[derive(Parser, Debug)]
#[command(version, max_term_width = 100)]
pub struct Arguments {
    /// Runs one seed; a failure is traced and shrunk.
    #[arg(long)]
    pub seed: Option<u64>,
    /// Runs the seeds A..B and prints a summary; every kind of fault must be injected.
    #[arg(long, value_name = "A..B", value_parser = range)]
    pub seeds: Option<Range<u64>>,
    /// Enables each mutation in turn. One of the seeds (--seeds, default 0..2000) must catch it,
    /// and no seed may fail without a mutation.
    #[arg(long)]
    pub mutants: bool,
    /// Enables this mutation while --seed or --script runs.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["mutants", "seeds"])]
    pub mutation: Option<String>,
    /// Only mutations whose name contains this.
    #[arg(long, value_name = "PART", requires = "mutants")]
    pub only: Option<String>,
    /// Writes which seed caught which mutation.
    #[arg(long, value_name = "FILE", requires = "mutants")]
    pub record: Option<PathBuf>,
    /// Runs a script, such as one printed by shrinking a seed.
    #[arg(long, value_name = "FILE")]
    pub script: Option<PathBuf>,
    /// Prints the trace of a passing run too.
    #[arg(long)]
    pub story: bool,
    /// Threads for a range of seeds; by default one per processor.
    #[arg(long, default_value_t = processors())]
    pub jobs: usize,
    /// Does not shrink a failing seed.
    #[arg(long)]
    pub no_shrink: bool,

    /// Does not require every fault and branch to occur, which takes thousands of seeds
    #[arg(long, requires = "seeds")]
    pub no_coverage: bool,
}

fn processors() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

fn range(text: &str) -> Result<Range<u64>> {
    let parsed = text.split_once("..").and_then(|(from, to)| {
        let (from, to): (u64, u64) = (from.parse().ok()?, to.parse().ok()?);
        (from < to).then_some(from..to)
    });
    parsed.with_context(|| format!("'{text}' is not a range of seeds, such as 0..100"))
}
