//! Checks that replies and data do not depend on the work budget, which decides where a command
//! pauses. The smallest budget pauses it at every opportunity, and the largest never does.

use std::ops::Range;

use super::checks::grammar::{self, BASE_TEXT, LARGE_TEXT, Rules, quote};
use super::checks::{self, replay};
use super::{cases, input, print_seed, requested_seeds};

const SEEDS: Range<u64> = 0..3;
const STEPS: usize = 60;
const UNLIMITED: u64 = 1 << 40;

/// One client waits for each reply, because the budget changes how clients interleave.
const SEQUENTIAL: &str = "
== step
6: <large-burst>
6: { <data> ; }
2: MULTI ; { <data> ; } EXEC
2: <eval>|<txn>
2: <grow>|<dump>
.sleep <0..3000>
== nested
<data>
";

fn compare_budgets(rules: &Rules, template: &str, data: &[u8], budgets: [u64; 2]) {
    let run = |budget: u64| {
        let (template, mut replies) = (format!(".start {budget} 0 ;\n{template}"), Vec::new());
        let observer = &mut |command: &[Vec<u8>], reply: &[u8]| {
            replies.push((command.to_vec(), reply.to_vec()));
        };
        let keys =
            replay::keys(checks::generate(rules, &template, data, observer).server().machine());
        (replies, keys)
    };
    let (expected_replies, expected_keys) = run(UNLIMITED);
    for budget in budgets {
        let (replies, keys) = run(budget);
        for (found, expected) in replies.iter().zip(&expected_replies) {
            assert!(
                found == expected,
                "the reply to {:.500} differs\nbudget {budget}: {:.500}\nunlimited: {:.500}",
                quote(&found.0),
                found.1.escape_ascii().to_string(),
                expected.1.escape_ascii().to_string(),
            );
        }
        assert_eq!(replies.len(), expected_replies.len());
        for name in keys.keys().chain(expected_keys.keys()) {
            let is_equal = keys.get(name) == expected_keys.get(name);
            assert!(is_equal, "{} differs with budget {budget}", quote(name));
        }
    }
}

#[test]
fn generated_commands_do_not_depend_on_the_budget() {
    let rules = grammar::rules(&[BASE_TEXT, LARGE_TEXT, SEQUENTIAL]);
    for seed in requested_seeds().unwrap_or(SEEDS) {
        print_seed(seed);
        let budgets = [1, [300, 2000, 20_000][seed as usize % 3]];
        compare_budgets(
            &rules,
            "[ HELLO 3 ; ] <populate> ; <all-large>",
            &input(seed, STEPS),
            budgets,
        );
    }
}

#[test]
fn commands_across_windows_do_not_depend_on_the_budget() {
    for (title, template) in cases(include_str!("windows.txt")) {
        println!("{title}");
        compare_budgets(&grammar::LARGE, template, &[], [1, 5000]);
    }
}
