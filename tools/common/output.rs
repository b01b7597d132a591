//! Replacements for std's print macros, which panic if the output cannot be written.
//!
//! A reader that closes the pipe, as `head` does, wants no more output, so the program finishes its
//! work and keeps its exit code. Any other failure on stdout, such as a full disk, is reported once
//! and turns a success into exit code 1. Failures on stderr are ignored.
//!
//! Each program declares this module first and with `#[macro_use]`, so the macros apply to all its
//! other modules.
#![allow(unused_macros, reason = "not every program uses all four")]

use std::fmt::Arguments;
use std::io::{self, Write as _};
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};

macro_rules! print {
    ($($format:tt)+) => { $crate::output::to_stdout(format_args!($($format)+)) };
}

macro_rules! println {
    () => { print!("\n") };
    ($($format:tt)+) => { print!("{}\n", format_args!($($format)+)) };
}

macro_rules! eprint {
    ($($format:tt)+) => { $crate::output::to_stderr(format_args!($($format)+)) };
}

macro_rules! eprintln {
    () => { eprint!("\n") };
    ($($format:tt)+) => { eprint!("{}\n", format_args!($($format)+)) };
}

static HAS_LOST_OUTPUT: AtomicBool = AtomicBool::new(false);

pub fn to_stdout(text: Arguments<'_>) {
    if let Err(error) = io::stdout().write_fmt(text)
        && error.kind() != io::ErrorKind::BrokenPipe
        && !HAS_LOST_OUTPUT.swap(true, Ordering::Relaxed)
    {
        eprintln!("{}: cannot write to stdout: {error}", env!("CARGO_BIN_NAME"));
    }
}

pub fn to_stderr(text: Arguments<'_>) {
    let _ignored = io::stderr().write_fmt(text);
}

/// The exit code of a program whose work has ended with `code`.
pub fn exit_code(code: ExitCode) -> ExitCode {
    let has_failed = code == ExitCode::SUCCESS && HAS_LOST_OUTPUT.load(Ordering::Relaxed);
    if has_failed { ExitCode::FAILURE } else { code }
}
