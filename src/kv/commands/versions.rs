//! Command set versions: which a build supports and which a command requires.
//!
//! The version in force is replicated state. A log entry raises it only once every member supports
//! the new version, so no node finds a command in the log that it cannot execute.

use super::data::{session, txn};
use super::table::SPECS;
use super::{Command, Spec};
use crate::kv::commands;
use crate::proto::args::Args;
use crate::proto::batch::BatchCommand;
use crate::types::CommandSet;

/// A version of the table: what it knows beyond the first one.
#[derive(Clone, Copy, Debug)]
pub struct Build {
    /// The newest version that it knows.
    pub known: CommandSet,
    /// The commands that came after the first version, each with the one that brought it.
    pub newer: &'static [(&'static str, CommandSet)],
}

/// This build. A release that adds logged commands raises `known`, and their specs name that
/// version. Existing commands must keep their meaning under the versions that they had.
pub const THIS: Build = Build { known: CommandSet::FOURTH, newer: NEWER.0.split_at(NEWER.1).0 };

/// The commands whose spec names a version after the first, and how many there are.
const NEWER: ([(&str, CommandSet); SPECS.len()], usize) = {
    let (mut newer, mut count) = ([("", CommandSet::FIRST); SPECS.len()], 0);
    let mut specs: &[&Spec] = &SPECS;
    while let [spec, rest @ ..] = specs {
        if spec.version.0 > CommandSet::FIRST.0 {
            newer[count] = (spec.command.name, spec.version);
            count += 1;
        }
        specs = rest;
    }
    (newer, count)
};

impl Build {
    /// The newest version that any command is of.
    pub fn newest(&self) -> CommandSet {
        self.newer.iter().map(|(_, set)| *set).max().unwrap_or_default()
    }

    /// The version that a command needs, with all that it carries.
    pub fn needed(&self, row: &Command, args: Args<'_>) -> CommandSet {
        let own =
            if uses_third_set_option(row, args) { CommandSet::THIRD } else { self.brought_by(row) };
        match row.code {
            txn::CODE => {
                let mut needed = own;
                txn::each_command(args, &mut |row, args| {
                    needed = needed.max(self.needed(row, args))
                });
                needed
            }
            _ => own,
        }
    }

    /// The version that a command of the log needs; `None` where this build doesn't know it.
    pub fn needed_in_log(&self, command: BatchCommand<'_>) -> Option<CommandSet> {
        let sent = session::sent(command);
        commands::by_code(sent.code).map(|row| self.needed(row, sent.args))
    }

    fn brought_by(&self, row: &Command) -> CommandSet {
        let found = self.newer.iter().find(|(name, _)| *name == row.name);
        found.map_or(CommandSet::FIRST, |(_, set)| *set)
    }
}

/// What an entry that raises the version carries.
pub fn encode(set: CommandSet) -> [u8; 4] {
    set.0.to_le_bytes()
}

/// The version in such an entry; `None` where it is none.
pub fn decode(payload: &[u8]) -> Option<CommandSet> {
    Some(CommandSet(u32::from_le_bytes(payload.try_into().ok()?)))
}

/// Options that command set 3 added to older commands.
fn uses_third_set_option(command: &Command, args: Args<'_>) -> bool {
    let mut options = args.iter().zip(args.iter().skip(1)).skip(3);
    match command.name {
        "select" => args.get(1) != Some(b"0"),
        "copy" => options.any(|(name, value)| name.eq_ignore_ascii_case(b"db") && value != b"0"),
        "set" => super::data::set::has_third_set_condition(args),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::args::push_arg;

    const LATER: Build = Build { known: CommandSet(3), newer: &[("append", CommandSet(2))] };

    #[test]
    fn this_build_names_commands_that_exist_and_versions_that_it_knows() {
        for (name, set) in THIS.newer {
            assert!(
                (0..=u16::MAX).filter_map(commands::by_code).any(|row| row.name == *name),
                "there is no {name}"
            );
            assert!(CommandSet::FIRST < *set && *set <= THIS.known, "{name}");
        }
    }

    #[test]
    fn needed_looks_into_what_a_command_carries() {
        let needed = |line: &str| {
            let words: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
            let mut bytes = Vec::new();
            words.iter().for_each(|word| push_arg(&mut bytes, word));
            let args = Args::new(words.len() as u32, &bytes);
            LATER.needed(commands::resolve(args).unwrap(), args)
        };
        assert_eq!(LATER.newest(), CommandSet(2));
        assert_eq!(needed("SET a 1"), CommandSet::FIRST);
        assert_eq!(needed("APPEND a 1"), CommandSet(2));
        assert_eq!(needed("TXN IF EXISTS a THEN 3 SET a 1"), CommandSet::FIRST);
        assert_eq!(needed("TXN IF EXISTS a ELSE 3 APPEND a 1"), CommandSet(2));
    }

    #[test]
    fn decode_takes_what_encode_gives_and_nothing_else() {
        assert_eq!(decode(&encode(CommandSet(7))), Some(CommandSet(7)));
        assert_eq!(decode(&[1, 0, 0]), None);
        assert_eq!(decode(&[1, 0, 0, 0, 0]), None);
    }
}
