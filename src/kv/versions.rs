//! Command set versions: which a build supports and which a command requires.
//!
//! The version in force is replicated state. A log entry raises it only once every member supports
//! the new version, so no node finds a command in the log that it cannot execute.

use super::dispatch::{Spec, logged};
use super::table::{SPECS, TABLE};
use crate::proto::args::Args;
use crate::proto::batch::BatchCommand;
use crate::types::CommandSet;

/// The command set versions that a build supports.
#[derive(Clone, Copy, Debug)]
pub struct Build {
    /// The newest supported version.
    pub known: CommandSet,
    /// The commands added after the first version, each with the version that introduced it.
    pub newer: &'static [(&'static str, CommandSet)],
}

/// This build. A release that adds logged commands raises `known`, and their specs name that
/// version. Existing commands must keep their meaning under the versions that they had.
pub const THIS: Build = Build { known: CommandSet::EIGHTH, newer: NEWER.0.split_at(NEWER.1).0 };

/// The commands whose spec names a version after the first, and how many there are.
const NEWER: ([(&str, CommandSet); SPECS.len()], usize) = {
    let (mut newer, mut count) = ([("", CommandSet::FIRST); SPECS.len()], 0);
    let mut specs: &[&Spec] = &SPECS;
    while let [spec, rest @ ..] = specs {
        if spec.version.0 > CommandSet::FIRST.0 {
            newer[count] = (spec.name, spec.version);
            count += 1;
        }
        specs = rest;
    }
    (newer, count)
};

impl Build {
    /// The newest version that any command requires.
    pub fn newest(&self) -> CommandSet {
        self.newer.iter().map(|(_, set)| *set).max().unwrap_or_default()
    }

    /// The version that a command requires, including the commands nested in a `TXN`.
    pub(crate) fn needed_by(&self, spec: &Spec, args: Args<'_>) -> CommandSet {
        let listed = self.newer.iter().find(|(name, _)| *name == spec.name);
        let mut needed = listed.map_or(CommandSet::FIRST, |(_, set)| *set);
        needed = spec.newer_version(args).unwrap_or(needed);
        if spec.code == logged::TXN {
            TABLE.visit_carried(spec.logged(args), &mut |spec, args| {
                needed = needed.max(self.needed_by(spec, args))
            });
        }
        needed
    }

    /// The version that a logged command needs; `None` if this build does not know the command.
    pub fn needed_in_log(&self, command: BatchCommand<'_>) -> Option<CommandSet> {
        let sent = logged::sent(command);
        TABLE.by_code(sent.code).map(|spec| self.needed_by(spec, sent.args))
    }
}

/// Encodes the payload of a log entry that raises the version.
pub fn encode(set: CommandSet) -> [u8; 4] {
    set.0.to_le_bytes()
}

/// Decodes the payload of a log entry that raises the version. Returns `None` if it is malformed.
pub fn decode(payload: &[u8]) -> Option<CommandSet> {
    Some(CommandSet(u32::from_le_bytes(payload.try_into().ok()?)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::args::push_arg;

    const LATER: Build = Build { known: CommandSet(3), newer: &[("append", CommandSet(2))] };

    #[test]
    fn this_build_lists_existing_commands_and_supported_versions() {
        for (name, set) in THIS.newer {
            assert!(
                (0..=u16::MAX).filter_map(|code| TABLE.by_code(code)).any(|row| row.name == *name),
                "unknown command {name}"
            );
            assert!(CommandSet::FIRST < *set && *set <= THIS.known, "{name}");
        }
    }

    #[test]
    fn needed_version_includes_nested_commands() {
        let needed = |line: &str| {
            let words: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
            let mut bytes = Vec::new();
            words.iter().for_each(|word| push_arg(&mut bytes, word));
            let args = Args::new(words.len() as u32, &bytes);
            LATER.needed_by(TABLE.resolve(args).unwrap(), args)
        };
        assert_eq!(LATER.newest(), CommandSet(2));
        assert_eq!(needed("SET a 1"), CommandSet::FIRST);
        assert_eq!(needed("APPEND a 1"), CommandSet(2));
        assert_eq!(needed("TXN IF EXISTS a THEN 3 SET a 1"), CommandSet::FIRST);
        assert_eq!(needed("TXN IF EXISTS a ELSE 3 APPEND a 1"), CommandSet(2));
    }

    #[test]
    fn decode_round_trips_and_rejects_wrong_lengths() {
        assert_eq!(decode(&encode(CommandSet(7))), Some(CommandSet(7)));
        assert_eq!(decode(&[1, 0, 0]), None);
        assert_eq!(decode(&[1, 0, 0, 0, 0]), None);
    }
}
