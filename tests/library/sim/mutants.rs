//! Mutation tests: deliberately breaking any rule of the server must make a seed fail.
//!
//! `tests/library/sim/mutants.txt` records a seed for each mutation. If that seed no longer catches
//! it, the first few seeds are tried. If those pass too, give the mutation a script, as
//! docs/SIMULATOR.md describes. `marks.rs` checks those scripts.

use std::collections::BTreeMap;
use std::sync::Mutex;

use raftkv_base::testing::bugs;
use raftkv_base::testing::bugs::Mutation;
use raftkv_sim::mutants::{Caught, invariant};
use raftkv_sim::script::Script;
use raftkv_sim::{run, run_seed, shrink, swarm};

/// The number of seeds to try if the recorded one does not catch the mutation.
const MORE_SEEDS: u64 = 60;

/// The mutations that these tests name need no seed.
const PROXY_SCENARIOS: &str = include_str!("../../../src/proxy/tests/mutations.rs");

/// The recorded seed of each mutation.
fn recorded() -> BTreeMap<String, u64> {
    let lines = include_str!("mutants.txt").lines().filter(|line| !line.starts_with('#'));
    let parse = |line: &str| {
        let mut words = line.split(' ');
        let (name, seed) = (words.next().expect("a name"), words.next().expect("a seed"));
        (name.to_owned(), seed.parse().expect("a number"))
    };
    lines.map(parse).collect()
}

#[test]
#[ignore = "slow"]
fn every_mutation_without_a_script_is_caught_by_a_seed_that_otherwise_passes() {
    let (recorded, scripted) = (recorded(), super::marks::mutations_with_a_script());
    let left = Mutex::new(Mutation::ALL.iter().copied());
    let table = Mutex::new(BTreeMap::new());
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                loop {
                    let next = left.lock().expect("the lock is not poisoned").next();
                    let Some(mutation) = next else { return };
                    if scripted.iter().any(|name| name == mutation.name())
                        || PROXY_SCENARIOS.contains(&format!("with(Mutation::{mutation:?},"))
                    {
                        continue;
                    }
                    let first = recorded.get(mutation.name()).copied();
                    let caught =
                        raftkv_sim::mutants::hunt(mutation, first.into_iter().chain(0..MORE_SEEDS));
                    let good = caught.as_ref().map(|caught| run_seed(caught.seed));
                    let mut table = table.lock().expect("the lock is not poisoned");
                    table.insert(mutation, (caught, good));
                }
            });
        }
    });
    let table = table.into_inner().expect("the lock is not poisoned");
    let mut problems = Vec::new();
    for (mutation, (caught, good)) in &table {
        let name = mutation.name();
        match caught {
            Some(Caught { seed, runs, failure }) => {
                println!("{name:28} seed {seed:6} {runs:4} runs  {}", invariant(failure));
            }
            None => problems.push(format!("{name} survives: {}", mutation.what())),
        }
        if let Some(Err(failure)) = good {
            problems.push(format!("{name}: its seed fails without it: {}", failure.what));
        }
    }
    assert!(problems.is_empty(), "\n{}", problems.join("\n"));
    assert!(table.len() >= 15, "too few mutations");
    let names: Vec<&str> = Mutation::ALL.iter().map(|mutation| mutation.name()).collect();
    let unknown: Vec<&String> =
        recorded.keys().filter(|name| !names.contains(&name.as_str())).collect();
    assert!(unknown.is_empty(), "no such mutation: {unknown:?}");
}

/// Developers debug the script printed for a failing seed, so it must be smaller than the original
/// and fail in the same way.
#[test]
fn a_failing_seed_shrinks_to_a_script_with_the_same_failure() {
    let seed = recorded()[Mutation::VotesTwice.name()];
    bugs::with(Some(Mutation::VotesTwice), || {
        let script = swarm::script(seed);
        let failure = run(&script).expect_err("the recorded seed fails");
        let (small, _) = shrink::shrink(&script, &failure);
        let printed = Script::parse(&small.to_string()).expect("the printed script parses");
        assert!(printed.faults.len() <= script.faults.len());
        assert!(small.to_string().len() < script.to_string().len());
        let again = run(&printed).expect_err("the small one fails too");
        assert_eq!(again.invariant, failure.invariant);
    });
}
