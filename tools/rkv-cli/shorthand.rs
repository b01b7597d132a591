//! Shorthands and help, which the client handles instead of the server.

use std::borrow::Cow;

use clap::Command;
use raftkv::kv::table::TABLE;

/// `delete key` and `set key=value`.
pub fn expand(args: &[Vec<u8>]) -> Cow<'_, [Vec<u8>]> {
    match args {
        [name, keys @ ..] if name.eq_ignore_ascii_case(b"delete") => {
            [&[b"DEL".to_vec()], keys].concat().into()
        }
        [name, pair] if name.eq_ignore_ascii_case(b"set") => [name.clone()]
            .into_iter()
            .chain(pair.splitn(2, |byte| *byte == b'=').map(Vec::from))
            .collect(),
        _ => args.into(),
    }
}

/// The text for `help` and `help COMMAND`.
pub fn help(args: &[Vec<u8>], program: fn() -> Command) -> Option<String> {
    args.first().filter(|name| name.eq_ignore_ascii_case(b"help"))?;
    let Some(topic) = args.get(1) else { return Some(program().render_long_help().to_string()) };
    let Some(command) = TABLE.lookup(topic) else {
        return Some(format!("no such command: {}", topic.escape_ascii()));
    };
    let entries = [command].into_iter().chain(command.subcommands).map(|command| {
        format!(
            "{} {}\n    {}",
            command.name.replace('|', " ").to_uppercase(),
            command.usage,
            command.summary
        )
    });
    Some(entries.collect::<Vec<_>>().join("\n"))
}

/// Everything after the command's name is sent to the server, also what looks like a flag.
pub fn warn_about_flags(program: &Command, args: &[Vec<u8>]) {
    let flags = program.get_arguments().flat_map(|flag| {
        [
            flag.get_short().map(|short| format!("-{short}")),
            flag.get_long().map(|long| format!("--{long}")),
        ]
    });
    for flag in flags.flatten() {
        if args.iter().any(|arg| arg.split(|byte| *byte == b'=').next() == Some(flag.as_bytes())) {
            eprintln!(
                "rkv-cli: warning: {flag} is sent as an argument; put flags before the command"
            );
        }
    }
}
