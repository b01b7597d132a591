//! The configuration error type. It always displays as a single line, whatever the file contains.

use std::fmt;
use std::ops::Range;

/// An error in a configuration.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub struct ConfigError {
    /// The 1-based line in the file. `None` for a missing key or a command-line option.
    pub line: Option<usize>,
    /// The key with its table, such as `raft.heartbeat_ms`. Empty if the text is not valid TOML.
    pub key: String,
    /// What is wrong and what was expected.
    pub problem: String,
}

impl ConfigError {
    /// Creates an error located at the byte range `span` of `text`.
    pub(super) fn at(
        text: &str,
        span: Option<Range<usize>>,
        key: &str,
        problem: &str,
    ) -> ConfigError {
        ConfigError {
            line: span
                .filter(|span| span.start != usize::MAX)
                .map(|span| line_of(text, span.start)),
            key: key.to_owned(),
            problem: one_line(problem),
        }
    }
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(line) = self.line {
            write!(f, "line {line}: ")?;
        }
        if !self.key.is_empty() {
            write!(f, "{}: ", self.key)?;
        }
        f.write_str(&self.problem)
    }
}

fn line_of(text: &str, offset: usize) -> usize {
    let before = &text.as_bytes()[..offset.min(text.len())];
    before.iter().filter(|&&byte| byte == b'\n').count() + 1
}

fn one_line(problem: &str) -> String {
    let lines: Vec<&str> = problem.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    lines.join(", ").chars().map(|c| if c.is_control() { '?' } else { c }).collect()
}
