//! Live progress: a line per second and a progress bar.
//!
//! Output goes to stderr, so that the result on stdout can be redirected.

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::sync::mpsc::Receiver;

use indicatif::{ProgressBar, ProgressStyle};

use crate::report::{Report, Second};
use crate::worker::Measure;

/// Intervals that not every thread has reported yet, each with the number of threads that have.
type PendingSeconds = BTreeMap<u64, (usize, Report)>;

/// Merges and prints the workers' interval results until all workers finish. Returns the results.
pub fn follow(
    seconds: &Receiver<Second>,
    threads: usize,
    measure: Measure,
    is_quiet: bool,
) -> Vec<Second> {
    let bar = if is_quiet { ProgressBar::hidden() } else { bar(measure) };
    let mut pending = PendingSeconds::new();
    let mut merged = Vec::new();
    let mut answered = 0;
    while let Ok(second) = seconds.recv() {
        let entry = pending.entry(second.number).or_insert_with(|| (0, Report::new()));
        entry.0 += 1;
        entry.1.merge(&second.report);
        answered += second.report.requests();
        bar.set_position(match measure {
            Measure::For(_) => second.number + 1,
            Measure::Requests(_) => answered,
        });
        while pending.first_key_value().is_some_and(|(_, (sent, _))| *sent == threads) {
            merged.extend(pop(&mut pending).inspect(|second| show(&bar, second, is_quiet)));
        }
    }
    // Flush the intervals that some thread never reported because it had finished.
    while let Some(second) = pop(&mut pending) {
        show(&bar, &second, is_quiet);
        merged.push(second);
    }
    bar.finish_and_clear();
    merged
}

fn pop(pending: &mut PendingSeconds) -> Option<Second> {
    pending.pop_first().map(|(number, (_, report))| Second { number, report })
}

fn show(bar: &ProgressBar, second: &Second, is_quiet: bool) {
    if is_quiet || second.report.requests() == 0 && second.report.errors.is_empty() {
        return;
    }
    let line = second.report.line(second.number + 1);
    // A bar that is not on a terminal discards what it is asked to print.
    match std::io::stderr().is_terminal() {
        true => bar.println(line),
        false => eprintln!("{line}"),
    }
}

fn bar(measure: Measure) -> ProgressBar {
    let (length, unit) = match measure {
        Measure::For(duration) => (duration.as_secs(), "s"),
        Measure::Requests(requests) => (requests, "requests"),
    };
    let template = format!("{{wide_bar}} {{pos}}/{{len}} {unit}, {{eta}} left");
    let style = ProgressStyle::with_template(&template).expect("the progress template is valid");
    ProgressBar::new(length).with_style(style)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;
    use std::time::Duration;

    use super::*;

    #[test]
    fn follow_merges_each_second_across_threads() {
        let (sender, receiver) = channel();
        for number in [0, 0, 1, 2, 1] {
            let mut report = Report::new();
            report.record(Duration::from_millis(number + 1));
            sender.send(Second { number, report }).unwrap();
        }
        drop(sender);
        let seconds = follow(&receiver, 2, Measure::Requests(5), true);
        let seen: Vec<(u64, u64)> =
            seconds.iter().map(|second| (second.number, second.report.requests())).collect();
        assert_eq!(seen, [(0, 2), (1, 2), (2, 1)]);
    }
}
