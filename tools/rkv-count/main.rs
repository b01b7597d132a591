//! rkv-count: fixed workloads for counting instructions with a profiler.
//!
//! `matrix` lists the benchmarks. `count` runs one on an in-memory `cluster` of `server`s, each
//! with the real node, storage and codecs on a fake `disk`. `replay` sends recorded commands
//! instead. `bench/instructions` runs this program under callgrind; on its own it only prints each
//! benchmark's command count. Every run takes the same steps on every machine.

#[macro_use]
#[path = "../common/output.rs"]
mod output;

mod cluster;
mod count;
mod disk;
mod matrix;
mod replay;
mod server;

use std::path::{Path, PathBuf};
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

    /// Send the commands in this file, as a client wrote them, instead of running the benchmarks
    #[arg(long, value_name = "FILE", conflicts_with_all = ["only", "list"])]
    replay: Option<PathBuf>,
}

fn main() -> ExitCode {
    output::exit_code(parse_and_run())
}

fn parse_and_run() -> ExitCode {
    let arguments = Arguments::parse();
    if let Some(path) = &arguments.replay {
        return replay_file(path);
    }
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

fn replay_file(path: &Path) -> ExitCode {
    let recording = std::fs::read(path).map_err(|error| error.to_string());
    match recording.and_then(|bytes| replay::run(&bytes).map_err(|error| error.to_string())) {
        Ok(commands) => {
            println!("replay {commands}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("rkv-count: {}: {error}", path.display());
            ExitCode::FAILURE
        }
    }
}
