//! Runs a node under strace and parses the trace.
//!
//! strace runs detached (`-D`) so that the node remains our child and keeps its exit code. It
//! writes one file per thread (`-ff`) so that no line is split.

use std::path::{Path, PathBuf};

/// A finished system call.
#[derive(Clone, Debug)]
pub struct Call {
    pub name: String,
    /// When it began and when it returned, in seconds since the Unix epoch.
    pub began: f64,
    pub ended: f64,
    /// The whole line.
    pub line: String,
}

impl Call {
    /// The first argument. With the option `-y`, a descriptor looks like `5</data/file>`.
    pub fn first_argument(&self) -> &str {
        self.line.split(['(', ',', ')']).nth(1).unwrap_or_default()
    }

    /// The returned value, without an error's name or the duration.
    pub fn result(&self) -> &str {
        let (_, rest) = self.line.rsplit_once(" = ").unwrap_or_default();
        rest.split(' ').next().unwrap_or_default()
    }
}

/// The command line that traces `calls` into `prefix.TID`, with the extra options in `more`.
pub fn wrapper(prefix: &Path, calls: &str, more: &[&str]) -> Vec<String> {
    let options = ["strace", "-D", "-ff", "-q", "-ttt", "-T", "-e", calls];
    let mut args: Vec<String> = options.iter().map(|arg| (*arg).to_owned()).collect();
    args.extend(more.iter().map(|arg| (*arg).to_owned()));
    args.extend(["-o".to_owned(), prefix.display().to_string()]);
    args
}

/// All calls in the files `prefix.TID`, sorted by completion time.
pub fn calls(prefix: &Path) -> Vec<Call> {
    let mut calls = Vec::new();
    for path in files(prefix) {
        let text = std::fs::read_to_string(path).unwrap();
        calls.extend(text.lines().filter_map(parse));
    }
    calls.sort_by(|a, b| a.ended.total_cmp(&b.ended));
    calls
}

/// When the last thread exited, in seconds since the epoch, if it has.
pub fn ended(prefix: &Path) -> Option<f64> {
    let exits = files(prefix).into_iter().filter_map(|path| {
        let text = std::fs::read_to_string(path).unwrap();
        let line = text.lines().rev().find(|line| line.contains("+++ exited with"))?;
        line.split_whitespace().next()?.parse::<f64>().ok()
    });
    exits.max_by(f64::total_cmp)
}

fn files(prefix: &Path) -> Vec<PathBuf> {
    let name = prefix.file_name().unwrap().to_string_lossy().into_owned() + ".";
    let entries = std::fs::read_dir(prefix.parent().unwrap()).unwrap();
    let paths = entries.map(|entry| entry.unwrap().path());
    paths.filter(|path| path.file_name().unwrap().to_string_lossy().starts_with(&name)).collect()
}

/// Parses a line such as `1700000000.123456 fdatasync(5) = 0 <0.000123>`.
fn parse(line: &str) -> Option<Call> {
    let (began, rest) = line.split_once(' ')?;
    let (name, _) = rest.split_once('(')?;
    let took = rest.rsplit_once('<').and_then(|(_, took)| took.strip_suffix('>'));
    let took: f64 = took.and_then(|took| took.parse().ok()).unwrap_or(0.0);
    let began: f64 = began.parse().ok()?;
    Some(Call { name: name.to_owned(), began, ended: began + took, line: line.to_owned() })
}
