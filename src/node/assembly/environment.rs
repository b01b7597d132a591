//! What a driver supplies when it starts a node, besides the settings and the recovered log.

use raftkv_base::types::{CommandSet, LogIndex};
use raftkv_kv::script::Timer;
use raftkv_proto::stored_log::RecoveredPrefix;
use raftkv_replica::Panics;

use crate::FormerMembers;

/// A node's surroundings. The default suits a test that keeps the whole log in memory.
#[derive(Debug)]
pub struct Environment {
    /// Decides all of the node's random choices.
    pub seed: u64,
    /// The part of the log that stays on disk. With one, the driver must call `driver::align` in
    /// every turn.
    pub prefix: Option<RecoveredPrefix>,
    /// What earlier processes were told to save with `Effect::SavePanics`, and their own panics.
    pub panics: Panics,
    /// What the previous process was last told to save with `Effect::SaveCopiedAt`.
    pub copied_at: LogIndex,
    /// What an earlier process has noted of [`Node::unlisted_members`](crate::Node::unlisted_members).
    pub former_members: FormerMembers,
    /// Measures the time of scripts.
    pub script_timer: Timer,
    /// Identifies the machine whose RAM this node shares with others; 0 if it has its own.
    pub machine: u64,
    /// The source of `ACL GENPASS`.
    pub entropy: Option<fn(&mut [u8]) -> bool>,
    /// Whether the driver executes `Effect::Reload`.
    pub can_reload: bool,
    /// The newest command set that the node supports. Tests lower it to imitate another release.
    pub known_command_set: CommandSet,
    /// Makes writes of more than this size go into the log in parts, in place of the usual limit.
    pub unsplit_bytes: Option<usize>,
    /// Makes the node record what it leaves out of its entries, for the simulator's checks.
    pub records_omissions: bool,
}

impl Default for Environment {
    fn default() -> Environment {
        Environment {
            seed: 1,
            prefix: None,
            panics: Panics::default(),
            copied_at: LogIndex::ZERO,
            former_members: FormerMembers::default(),
            script_timer: raftkv_kv::state::scripts::ScriptSettings::default().timer,
            machine: 0,
            entropy: None,
            can_reload: false,
            known_command_set: CommandSet::NEWEST,
            unsplit_bytes: None,
            records_omissions: false,
        }
    }
}
