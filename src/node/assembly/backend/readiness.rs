//! The verdict on whether this node can serve, and the error for each reason why it cannot.
//!
//! The health checks, the status for proxies and the node's report all use [`Backend::readiness`].
//! The reasons for which the node refuses commands outright come first in it, so a node that refuses
//! a command for one of them also fails its health check with the same error.

use raftkv_base::types::{CommandSet, Instant, Lineage, ServerId};
use raftkv_commands::Stop;
use raftkv_kv::commands::server::fence;
use raftkv_kv::panic_site::Site;
use raftkv_proto::message::GrowthRefusal;
use raftkv_proto::reply::Reply;
use raftkv_proto::unready::{CONTRADICTED, DRAINING, FOUNDING, HALTED, denied};
use raftkv_replica::refusal;

use super::Backend;
use super::health::Impairment;
use crate::replies::{left_behind, loading};
use crate::status::Role;

/// Why a node fails its health check. Other programs read the error's text, and
/// [`Unready`](raftkv_proto::unready::Unready) interprets it for them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum NotReady<'a> {
    /// Its data directory has not been admitted, for this reason.
    Inactive(&'a str),
    /// It has panicked twice here.
    Halted(&'a Site),
    /// It has loaded this percentage of a snapshot, or replayed it of its log.
    Loading(u64),
    /// Its cluster has yielded to the one with this lineage.
    Fenced(Lineage),
    /// Its configured peer address is not the recorded one, as this text explains.
    Misplaced(String),
    /// The cluster was restored on this node, and too few of its members vote.
    Founding(ServerId),
    /// It has never had a leader, for this reason.
    NotStarted(String),
    Impaired(Impairment),
    /// A majority contradicts its contents.
    Contradicted,
    /// It leads, but has not committed an entry of its term.
    NewLeader,
    /// This command set is active, and the leader has not raised it to one that is served yet.
    OldCommandSet(CommandSet),
    /// Its gateway is not registered yet, so it cannot send writes.
    NotAdmitted,
    /// Only commands that add data are refused.
    Full(GrowthRefusal),
    /// It still serves, but asks clients to leave.
    Draining,
    /// Protected mode refuses the clients on other hosts, because they need no password.
    NoSecret,
    /// The cluster requires a login, and no user can log in on this node.
    NoLogin,
}

impl NotReady<'_> {
    pub(crate) fn reply(self) -> Reply {
        match self {
            Self::Loading(percent) => loading(percent),
            Self::Impaired(Impairment::DiskFull) => left_behind(),
            Self::Full(why) => refusal(why),
            Self::Draining => Reply::Error(DRAINING.into()),
            Self::NoSecret => Reply::Error(denied().into()),
            other => Reply::Error(format!("CLUSTERDOWN {}", other.cause()).into()),
        }
    }

    /// The text after `CLUSTERDOWN`.
    pub(super) fn cause(self) -> String {
        match self {
            Self::Loading(_) | Self::Full(_) | Self::Draining | Self::NoSecret => {
                unreachable!("these have errors of their own")
            }
            Self::Misplaced(problem) => problem,
            Self::Founding(id) => format!(
                "{FOUNDING}; start \
                 the others with empty data directories, or run RAFT PROMOTE {id} to serve from \
                 fewer disks"
            ),
            Self::NoLogin => "the cluster requires a login, but no user can log in on this node; \
                              set auth.password_file, or auth.recovery_password_file to repair the \
                              users"
                .to_owned(),
            Self::Inactive(reason) => format!("{}: {reason}", Impairment::Inactive),
            Self::Halted(site) => format!("{HALTED}: it has panicked twice while {site}"),
            Self::Fenced(successor) => fence::cause(successor),
            Self::NotStarted(problem) => format!("{}: {problem}", Impairment::NoLeader),
            Self::Impaired(cause) => cause.to_string(),
            Self::Contradicted => CONTRADICTED.to_owned(),
            Self::NewLeader => "this leader has not committed an entry of its term yet".to_owned(),
            Self::OldCommandSet(set) => format!(
                "command set {set} is active, and this node serves from {} on",
                CommandSet::PREVIOUS
            ),
            Self::NotAdmitted => "this node has not applied its admission yet".to_owned(),
        }
    }
}

impl From<NotReady<'_>> for Stop {
    fn from(why: NotReady<'_>) -> Stop {
        let Reply::Error(text) = why.reply() else { unreachable!("each reason has an error") };
        Stop::Error(text)
    }
}

impl Backend {
    /// Whether this node can serve a linearizable write now. A drain does not count, because the
    /// node serves until it stops.
    pub(crate) fn readiness(&self, now: Instant, has_gateway: bool) -> Result<(), NotReady<'_>> {
        self.check_following()?;
        if let Some(successor) = self.replica.outline().fenced_for() {
            return Err(NotReady::Fenced(successor));
        }
        self.find_refusal().map_or(Ok(()), Err)?;
        if let Some(cause) = self.impairment(now) {
            let problem = self.start_problem().filter(|_| cause == Impairment::NoLeader);
            return Err(problem.map_or(NotReady::Impaired(cause), NotReady::NotStarted));
        }
        let raft = self.replica.raft();
        if raft.is_leader() && !raft.is_ready() {
            Err(NotReady::NewLeader)
        } else if !has_gateway {
            Err(NotReady::NotAdmitted)
        } else if self.replay.is_behind() {
            Err(NotReady::Loading(self.replay_percent().unwrap_or(0)))
        } else if !self.replica.machine().command_set().is_served() {
            Err(NotReady::OldCommandSet(self.replica.machine().command_set()))
        } else {
            self.growth_refusal().map_or(Ok(()), |why| Err(NotReady::Full(why)))
        }
    }

    /// Fails if this node is inactive, removed, halted, repairing its log or loading, and so does not
    /// follow the cluster's changes.
    pub(crate) fn check_following(&self) -> Result<(), NotReady<'_>> {
        if let Some(reason) = self.members.recovering_reason() {
            return Err(NotReady::Inactive(reason));
        }
        // The rest of its log may be from before its admission.
        if let Some(repairing) = self.repairing().filter(|_| !self.is_halted()) {
            return Err(NotReady::Impaired(repairing));
        }
        if self.role() == Role::Removed {
            return Err(NotReady::Impaired(Impairment::Removed));
        }
        let loading = || self.snapshots.loading_percent().map(NotReady::Loading);
        self.halt().or_else(|| self.claim()).or_else(loading).map_or(Ok(()), Err)
    }

    /// Whether [`Backend::halt`] has a reason.
    #[inline]
    pub(crate) fn is_halted(&self) -> bool {
        self.replica.raft().is_halted() || self.health.has_lost_files
    }

    /// The reason if this node is halted before a committed entry, or has lost its files.
    pub(crate) fn halt(&self) -> Option<NotReady<'_>> {
        if self.health.has_lost_files {
            return Some(NotReady::Impaired(Impairment::FilesLost));
        }
        self.replica.halt_cause().map(NotReady::Halted)
    }

    /// The reason if this node is empty and another cluster has added it.
    fn claim(&self) -> Option<NotReady<'_>> {
        self.health.holds_writes().filter(|it| *it == Impairment::Claimed).map(NotReady::Impaired)
    }

    /// What a node that has no log yet is waiting for.
    fn start_problem(&self) -> Option<String> {
        const RESTORE: &str = "this node was prepared for a restore, and waits for the node that \
                               has the restored data";
        let awaits_restore = self.config.awaits_restore && self.replica.is_blank();
        self.members.bootstrap_problem(&self.replica).or(awaits_restore.then(|| RESTORE.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use raftkv_base::types::{LogIndex, ServerId};
    use raftkv_kv::panic_site::Stage;
    use raftkv_proto::unready::Unready;

    use super::*;

    #[test]
    fn other_programs_understand_each_reason_from_its_text() {
        let site = Site { stage: Stage::Loading, commands: Vec::new(), key: None };
        let impaired = NotReady::Impaired;
        for (reason, meaning) in [
            (NotReady::Inactive("its data directory is empty"), Unready::Other),
            (NotReady::Halted(&site), Unready::Halted),
            (NotReady::Loading(40), Unready::CatchingUp),
            (NotReady::Fenced(Lineage(7)), Unready::Fenced),
            (NotReady::NotStarted("waiting for node 2".to_owned()), Unready::Other),
            (NotReady::Contradicted, Unready::Contradicted),
            (NotReady::NewLeader, Unready::Other),
            (NotReady::OldCommandSet(CommandSet::FIRST), Unready::Other),
            (NotReady::NotAdmitted, Unready::Other),
            (NotReady::Full(GrowthRefusal::Memory), Unready::MemoryFull),
            (NotReady::Full(GrowthRefusal::Disk), Unready::DisksFull),
            (NotReady::Draining, Unready::Draining),
            (NotReady::NoSecret, Unready::NoSecret),
            (NotReady::NoLogin, Unready::Other),
            (impaired(Impairment::Inactive), Unready::Other),
            (impaired(Impairment::Removed), Unready::Other),
            (impaired(Impairment::FilesLost), Unready::FilesLost),
            (impaired(Impairment::ForeignPeers), Unready::ForeignPeers),
            (impaired(Impairment::Claimed), Unready::Other),
            (impaired(Impairment::Halted(LogIndex(9))), Unready::Halted),
            (impaired(Impairment::CannotLoad), Unready::Halted),
            (impaired(Impairment::Repairing(LogIndex(9), Default::default())), Unready::Repairing),
            (impaired(Impairment::NoLeader), Unready::Other),
            (impaired(Impairment::NoQuorum(ServerId(2))), Unready::Other),
            (impaired(Impairment::Unheard(ServerId(2))), Unready::Other),
            (impaired(Impairment::DiskFull), Unready::Other),
            (impaired(Impairment::DiskStalled), Unready::Other),
            (impaired(Impairment::Lagging), Unready::CatchingUp),
        ] {
            let Reply::Error(text) = reason.reply() else { panic!("the reply is no error") };
            assert_eq!(Unready::of(&text), meaning, "{text}");
        }
    }
}
