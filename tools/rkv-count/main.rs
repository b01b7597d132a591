//! rkv-count: fixed workloads for counting instructions with a profiler.
//!
//! `matrix` lists the benchmarks. `count` runs one on an in-memory `cluster` of `server`s, each
//! with the real node, storage and codecs on a fake `disk`. `bench/instructions` runs this program
//! under callgrind; on its own it only prints each benchmark's command count. Every run takes the
//! same steps on every machine.

#[macro_use]
#[path = "../common/output.rs"]
mod output;

mod cluster;
mod count;
mod disk;
mod matrix;
mod server;

use std::process::ExitCode;

use clap::Parser;
use matrix::Row;

/// The command line.
#[derive(Parser)]
#[command(name = "rkv-count", version, about = "Run fixed workloads for a profiler to measure")]
struct Arguments {
    /// Run only these benchmarks
    only: Vec<String>,

    /// Include benchmarks that take minutes
    #[arg(long)]
    deep: bool,

    /// List the benchmark names without running them
    #[arg(long)]
    list: bool,
}

fn main() -> ExitCode {
    output::exit_code(parse_and_run())
}

fn parse_and_run() -> ExitCode {
    let arguments = Arguments::parse();
    let only = &arguments.only;
    let is_wanted = |row: &Row| only.is_empty() || only.contains(&row.name());
    for row in matrix::rows(arguments.deep).into_iter().filter(is_wanted) {
        if arguments.list {
            println!("{}", row.name());
            continue;
        }
        match count::run(&row) {
            Ok(commands) => println!("{} {commands}", row.name()),
            Err(error) => {
                eprintln!("rkv-count: {}: {error}", row.name());
                return ExitCode::FAILURE;
            }
        }
        count::row_ends(&row);
    }
    ExitCode::SUCCESS
}
