//! Describes what was running when a panic began, without any of the client's data.

use std::fmt;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::dispatch::{Task, Trait, logged, with_tasks};
use super::table::TABLE;
use crate::proto::args::Args;
use crate::proto::batch::BatchCommand;

/// The error for a command that is refused because it has caused a panic.
pub const REFUSAL: &str = "PANICKED this command has crashed a node, so it is refused and was not \
    executed; see `rkv-cli status`";

/// A hash of a command with its arguments, by which a copy of it is recognised.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Fingerprint(u64);

impl Fingerprint {
    pub(crate) fn of(args: Args<'_>) -> Fingerprint {
        Fingerprint(xxh3_64(args.encoded()))
    }

    /// Like [`Fingerprint::of`], but a whole transaction counts as the `EXEC` that the client sent.
    pub(crate) fn of_request(args: Args<'_>) -> Fingerprint {
        match args.get(0).is_some_and(|name| name.eq_ignore_ascii_case(b"exec")) {
            true => Fingerprint(0),
            false => Fingerprint::of(args),
        }
    }
}

/// What a node was doing with a command.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stage {
    /// It was checking or answering this command outside the log.
    Serving(Fingerprint),
    /// It was running this command in a trial.
    Trying(Fingerprint),
    /// It was replaying the entry with this index in a trial. The entry may never commit.
    Replaying(u64),
    /// It was applying a committed entry.
    Applying {
        /// The entry's index.
        index: u64,
        /// The command's position in the batch, from 0; `None` outside any command.
        position: Option<usize>,
        /// The index and the term of the last entry that is safe to apply.
        after: (u64, u64),
    },
}

/// The command, or the entry, during which a panic began.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Site {
    /// What the node was doing.
    pub stage: Stage,
    /// The names of the running commands, outermost first, such as `exec`, `evalsha`, `xadd`.
    pub commands: Vec<String>,
}

impl Site {
    /// What this thread is running now; `None` if that is neither a command nor an entry.
    pub fn current() -> Option<Site> {
        with_tasks(|tasks| {
            let unwrapped = |command| {
                let BatchCommand { code, args } = logged::sent(command);
                (TABLE.by_code(code), args)
            };
            let (mut running, mut position) = (Vec::new(), None);
            for task in tasks {
                match *task {
                    Task::Serve(args) => running.push((TABLE.named(args).ok(), args)),
                    Task::Try(command) => running.push(unwrapped(command)),
                    Task::Nested(spec, args) => running.push(unwrapped(spec.logged(args))),
                    Task::Logged(at, command) => {
                        position = Some(at);
                        running.push(unwrapped(command));
                    }
                    Task::Replay(_) | Task::Apply { .. } => {}
                }
            }
            // A client resends a script, and not the calls that the script makes.
            let script =
                running.iter().find(|(spec, _)| spec.is_some_and(|it| it.has(Trait::RunsScript)));
            let sent = script.or(running.last()).map(|(_, args)| *args);
            let stage = match *tasks.first()? {
                Task::Serve(_) => Stage::Serving(Fingerprint::of_request(sent?)),
                Task::Try(_) => Stage::Trying(Fingerprint::of(sent?)),
                Task::Replay(index) => Stage::Replaying(index.0),
                Task::Apply { index, after } => Stage::Applying {
                    index: index.0,
                    position,
                    after: (after.index.0, after.term.0),
                },
                Task::Logged(..) | Task::Nested(..) => return None,
            };
            let specs = running.iter().filter_map(|(spec, _)| *spec);
            let names = specs.map(|it| if logged::is_exec(it.code) { "exec" } else { it.name });
            let mut commands: Vec<_> = names.map(str::to_owned).collect();
            commands.dedup();
            Some(Site { stage, commands })
        })
    }

    /// The index of the committed entry that was being applied.
    pub fn applied_index(&self) -> Option<u64> {
        if let Stage::Applying { index, .. } = self.stage { Some(index) } else { None }
    }
}

/// A command's name as a client writes it, such as `XGROUP DESTROY`.
pub(super) fn spelled(name: &str) -> String {
    name.replace('|', " ").to_ascii_uppercase()
}

/// For example `applying entry 40, command 2 (XADD in EVALSHA)`.
impl fmt::Display for Site {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.stage {
            Stage::Serving(_) => write!(f, "serving a command"),
            Stage::Trying(_) => write!(f, "trying a command"),
            Stage::Replaying(index) => write!(f, "replaying entry {index} before a script"),
            Stage::Applying { index, position: None, .. } => write!(f, "applying entry {index}"),
            Stage::Applying { index, position: Some(position), .. } => {
                write!(f, "applying entry {index}, command {}", position + 1)
            }
        }?;
        let names: Vec<_> = self.commands.iter().rev().map(|name| spelled(name)).collect();
        if names.is_empty() { Ok(()) } else { write!(f, " ({})", names.join(" in ")) }
    }
}
