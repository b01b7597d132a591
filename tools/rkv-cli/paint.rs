//! ANSI colour for terminal output.
//!
//! Colour is enabled on a terminal unless NO_COLOR is set or TERM is `dumb`. `--color` overrides
//! this.

use std::ffi::OsString;

use clap::ValueEnum;

/// When to use colour.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, ValueEnum)]
pub enum When {
    /// At a terminal, unless NO_COLOR is set
    #[default]
    Auto,
    /// Always
    Always,
    /// Never
    Never,
}

/// A text colour or style.
#[derive(Clone, Copy, Debug)]
pub enum Colour {
    /// Errors and deletions.
    Red,
    /// Healthy states and new values.
    Green,
    /// Changes and warnings.
    Yellow,
    /// Names.
    Cyan,
    /// Headings.
    Bold,
    /// Secondary information.
    Dim,
}

/// Whether output is coloured.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Paint {
    is_on: bool,
}

impl Paint {
    /// No colour.
    #[cfg(test)]
    pub const OFF: Paint = Paint { is_on: false };

    /// Decides from `--color`, the output's destination and the environment.
    pub fn new(when: When, is_terminal: bool) -> Paint {
        Paint::decide(when, is_terminal, std::env::var_os("NO_COLOR"), std::env::var_os("TERM"))
    }

    fn decide(
        when: When,
        is_terminal: bool,
        no_color: Option<OsString>,
        term: Option<OsString>,
    ) -> Paint {
        let is_wanted = no_color.is_none_or(|value| value.is_empty());
        let is_able = term.is_some_and(|name| name != "dumb");
        Paint {
            is_on: match when {
                When::Always => true,
                When::Never => false,
                When::Auto => is_terminal && is_wanted && is_able,
            },
        }
    }

    /// Whether colour is enabled.
    pub fn is_on(self) -> bool {
        self.is_on
    }

    /// Wraps `text` in the colour's escape codes, if colour is enabled.
    pub fn paint(self, colour: Colour, text: &str) -> String {
        if !self.is_on {
            return text.to_owned();
        }
        let code = match colour {
            Colour::Red => "31",
            Colour::Green => "32",
            Colour::Yellow => "33",
            Colour::Cyan => "36",
            Colour::Bold => "1",
            Colour::Dim => "2",
        };
        format!("\x1b[{code}m{text}\x1b[0m")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn colour_follows_flag_terminal_and_environment() {
        let decided = |when, is_terminal, no_color: Option<&str>, term: Option<&str>| {
            Paint::decide(when, is_terminal, no_color.map(Into::into), term.map(Into::into)).is_on
        };
        let term = Some("xterm");
        assert!(decided(When::Auto, true, None, term));
        assert!(decided(When::Auto, true, Some(""), term), "an empty NO_COLOR is ignored");
        assert!(!decided(When::Auto, true, Some("1"), term));
        assert!(!decided(When::Auto, false, None, term));
        assert!(!decided(When::Auto, true, None, Some("dumb")));
        assert!(!decided(When::Auto, true, None, None));
        assert!(decided(When::Always, false, Some("1"), None));
        assert!(!decided(When::Never, true, None, term));
    }

    #[test]
    fn paint_resets_the_colour() {
        let paint = Paint { is_on: true };
        assert_eq!(paint.paint(Colour::Red, "no"), "\x1b[31mno\x1b[0m");
        assert_eq!(Paint::OFF.paint(Colour::Red, "no"), "no");
    }
}
