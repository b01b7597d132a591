//! rkv-count: fixed workloads for counting instructions with a profiler.
//!
//! `matrix` lists the benchmarks. `count` runs one on an in-memory `cluster` of `server`s, each
//! with the real node, storage and codecs on a fake `disk`. `replay` sends recorded commands
//! instead, and `handlers` runs commands without a node. `bench/instructions` runs this program
//! under callgrind; on its own it only prints each benchmark's command count. Every run takes the
//! same steps on every machine.

#[macro_use]
#[path = "../common/output.rs"]
mod output;

mod cluster;
mod count;
mod disk;
mod handlers;
mod matrix;
mod replay;
mod server;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Parser;
use raftkv_storage::StorageError;

/// Runs a benchmark and returns the number of commands counted.
type Run = Box<dyn FnOnce() -> Result<usize, StorageError>>;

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
    let of_cluster = matrix::rows(arguments.deep)
        .into_iter()
        .map(|row| -> (String, Run) { (row.name(), Box::new(move || count::run(&row))) });
    let of_handler = handlers::ROWS
        .into_iter()
        .map(|row| -> (String, Run) { (row.name(), Box::new(move || Ok(row.run()))) });
    let is_wanted = |name: &String| arguments.only.is_empty() || arguments.only.contains(name);
    for (name, run) in of_cluster.chain(of_handler).filter(|(name, _)| is_wanted(name)) {
        if arguments.list {
            println!("{name}");
            continue;
        }
        match run() {
            Ok(commands) => println!("{name} {commands}"),
            Err(error) => {
                eprintln!("rkv-count: {name}: {error}");
                return ExitCode::FAILURE;
            }
        }
        count::row_ends(&name);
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
