//! Simulator tests: a short sweep of seeds, recorded traces and regression scripts.
//!
//! `rkv-sim --seeds A..B` runs more seeds. The scripts in `tests/library/sim/` are minimized
//! failures.

mod bystanders;
mod channels;
mod departures;
mod fairness;
mod fence;
mod full_disks;
mod leaks;
mod locks;
mod marks;
mod mutants;
mod neighbours;
mod pause;
mod protection;
mod slowness;
mod two_clusters;

use std::path::PathBuf;

use raftkv_sim as sim;
use raftkv_sim::script::Script;
use raftkv_sim::swarm;

/// The seeds given by `SIM_SEEDS`, or else `default`.
fn seeds(default: std::ops::Range<u64>) -> std::ops::Range<u64> {
    let Ok(text) = std::env::var("SIM_SEEDS") else {
        return default;
    };
    let (from, to) = text.split_once("..").expect("SIM_SEEDS is from..to");
    from.parse().expect("a number")..to.parse().expect("a number")
}

fn run_all(range: std::ops::Range<u64>) {
    for seed in range {
        if let Err(failure) = sim::run_seed(seed) {
            let (_, story) = sim::tell(&swarm::script(seed));
            panic!("seed {seed}: {}\n  at {}\n{story}", failure.what, failure.at);
        }
    }
}

#[test]
fn every_seed_keeps_every_invariant() {
    run_all(seeds(0..40));
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    let trace = |seed| sim::run_seed(seed).expect("the seed passes").trace_hash;
    assert_eq!(trace(3), trace(3), "reproducible");
    assert_ne!(trace(3), trace(4));
}

/// These seeds cover membership changes, an old disk copy, corruption, snapshots, an upgrade and
/// watches, so any machine-dependent behaviour should show in one of them. None has visitors, whose
/// traces include all of INFO.
#[test]
fn seeds_leave_the_same_traces_on_any_machine() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/library/sim/traces.txt");
    let kept = std::fs::read_to_string(path).expect("traces.txt exists");
    let trace = |line: &str| {
        let seed = line.split(' ').next().and_then(|word| word.parse().ok()).expect("a seed");
        let trace_hash = sim::run_seed(seed).expect("the seed passes").trace_hash;
        format!("{seed} {trace_hash:016x}")
    };
    let made = kept.lines().map(|line| match line.starts_with('#') {
        true => line.to_owned() + "\n",
        false => trace(line) + "\n",
    });
    let made: String = made.collect();
    if std::env::var_os("UPDATE_STORIES").is_some() {
        std::fs::write(path, made).expect("a writable file");
    } else {
        assert!(made == kept, "reproducible: a seed in {path} produced a different trace:\n{made}");
    }
}

/// A sweep requires an eviction, which only a small budget makes possible.
#[test]
fn client_that_does_not_read_is_evicted_under_a_small_budget() {
    let script = Script::parse("seed 1\nclients 12\nodd_pc 100\npeer_output_kib 100\n").unwrap();
    let outcome = sim::run(&script).unwrap_or_else(|failure| panic!("{}", failure.what));
    assert!(outcome.strikes.contains_key("client-cut-off"), "{:?}", outcome.strikes);
}

/// The scripts in `tests/library/sim/`, sorted by path.
fn scripts() -> Vec<(PathBuf, Script)> {
    let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/library/sim");
    let mut paths: Vec<PathBuf> = std::fs::read_dir(directory)
        .expect("the script directory exists")
        .map(|entry| entry.expect("a readable directory").path())
        .filter(|path| path.extension().is_some_and(|suffix| suffix == "script"))
        .collect();
    paths.sort();
    let read = |path: PathBuf| {
        let text = std::fs::read_to_string(&path).expect("a readable script");
        let script = Script::parse(&text).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
        (path, script)
    };
    paths.into_iter().map(read).collect()
}

/// A script with a `.story` file must produce exactly that trace and hash on any machine.
/// `UPDATE_STORIES=1` rewrites the files. Commit a changed one only if you understand the change.
#[test]
fn scripts_produce_the_same_trace_on_any_machine() {
    let mut compared = 0;
    for (path, script) in scripts() {
        let path = path.with_extension("story");
        let Ok(expected) = std::fs::read_to_string(&path) else { continue };
        let (result, story) = sim::tell(&script);
        let outcome = result.unwrap_or_else(|failure| panic!("{}", failure.what));
        let text = format!("{story}trace {:016x}\n", outcome.trace_hash);
        if std::env::var_os("UPDATE_STORIES").is_some() {
            std::fs::write(&path, &text).expect("a writable story");
        } else {
            let first = text.lines().zip(expected.lines()).position(|(one, other)| one != other);
            let line = first.map_or("the end".into(), |line| format!("line {}", line + 1));
            assert!(
                text == expected,
                "reproducible: {} differs at {line}:\n{text}",
                path.display()
            );
        }
        compared += 1;
    }
    assert!(compared >= 2, "expected at least two .story files");
}
