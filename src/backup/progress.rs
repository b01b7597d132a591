//! Progress of a long transfer on stderr: a bar on a terminal, or else a line per 10%.

use std::io::{self, Write};

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};

/// A progress indicator. Its bar stays on the screen when it is dropped.
pub struct Progress(ProgressBar);

impl Progress {
    /// Starts an operation on `total` bytes.
    pub fn new(what: &'static str, total: u64) -> Progress {
        let template = "{msg} [{wide_bar}] {bytes} of {total_bytes}, {bytes_per_sec}, {eta} left";
        let style = ProgressStyle::with_template(template).expect("the template is valid");
        let bar = ProgressBar::new(total).with_style(style).with_message(what);
        Progress(bar.with_finish(ProgressFinish::Abandon))
    }

    /// Reports that `done` bytes have been processed.
    pub fn at(&self, done: u64) {
        let (bar, total) = (&self.0, self.0.length().unwrap_or(0).max(1));
        let percent = |done: u64| done.min(total) * 10 / total * 10;
        if bar.is_hidden() && (bar.position() == 0 || percent(bar.position()) != percent(done)) {
            // The operation continues even if stderr is closed.
            _ = writeln!(io::stderr(), "{}: {:3}% of {total} bytes", bar.message(), percent(done));
        }
        bar.set_position(done);
    }
}
