//! Matches reports to members, and decides the state of each member.

use raftkv_proto::unready::{REPAIRING, Unready};
use serde::Serialize;

use super::remedy::{Remedy, cli, cli_at, command, remedy};
use super::report::{Listed, Report, explain_found};
use super::{
    AWAIT_PAGES, Answer, Findings, Missing, RELAYED, access_advice, delays, nodes, salvage,
};

/// A member that lacks more entries than this is catching up. The alert rule has the same value.
const LAG_ENTRIES: u64 = 1000;

/// Entries can be large, so a smaller lag counts too once it has lasted for this long.
const LAG_MS: u64 = 1000;

/// The state of a member.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// It serves commands and is up to date.
    Ok,
    /// It is far behind, loads a snapshot, or waits for its promotion.
    CatchingUp,
    /// It takes part in the cluster but fails its health check, as it does while it drains.
    NotReady,
    /// It cannot serve, for example because it has no leader or its disk is stalled.
    Failing,
    /// It votes and stores entries, but one of them makes it panic, so it serves no data.
    Halted,
    /// Its log has lost entries. It votes only for a node that has them, until it has them again.
    Repairing,
    /// It answers, but the leader cannot reach it.
    CutOff,
    /// It has lost its data, and waits to be readmitted.
    Recovering,
    /// It gave no report, and the best informed node cannot reach it.
    Down,
    /// It does not answer, although the best informed node reaches it.
    NoAnswer,
    /// It is reachable, but gave no report.
    NotChecked,
}

impl State {
    /// Whether a voter in this state may still help to commit entries.
    fn may_vote(self) -> bool {
        !matches!(self, State::Failing | State::CutOff | State::Recovering | State::Down)
    }
}

/// A member's row. A figure is `None` if it is unknown or does not apply.
#[derive(Clone, Debug, Serialize)]
#[allow(missing_docs, reason = "docs/MONITORING.md describes the fields")]
pub struct Member {
    pub id: u64,
    pub address: String,
    pub role: &'static str,
    pub state: State,
    pub version: Option<String>,
    pub lag_entries: Option<u64>,
    pub memory_used_bytes: Option<u64>,
    pub memory_evictable_bytes: Option<u64>,
    pub memory_limit_bytes: Option<u64>,
    pub disk_free_bytes: Option<u64>,
    pub clock_offset_ms: Option<i64>,
    pub certificate_expires_in_seconds: Option<i64>,
    pub sync_us: Option<u64>,
    pub round_trip_us: Option<u64>,
    pub loop_percent: Option<u64>,
}

/// Everything that is known about one member.
pub(super) struct Evidence<'a> {
    pub(crate) listed: &'a Listed,
    pub(crate) report: Result<&'a Report, Missing>,
    state: State,
    lag: Option<u64>,
    /// Its address leads nowhere from here, so its report has come through another member.
    is_relayed: bool,
}

pub(super) struct Cluster<'a> {
    /// The report of the best informed node.
    pub(crate) view: &'a Report,
    pub(crate) evidence: Vec<Evidence<'a>>,
    answers: &'a [Answer],
}

fn is_same_cluster(a: &Report, b: &Report) -> bool {
    a.cluster == b.cluster && (a.lineage.is_none() || b.lineage.is_none() || a.lineage == b.lineage)
}

/// The reports that members have passed on.
fn relayed(answers: &[Answer]) -> impl Iterator<Item = &Report> {
    let all = answers.iter().flat_map(|answer| &answer.report);
    all.filter(|report| report.is_available).flat_map(|report| &report.relayed)
}

/// Whether a relayed report may stand in for its node's answer. It may not if the user has named
/// that node's address, or if the node has answered there with an error.
fn is_relayable(report: &Report, answers: &[Answer]) -> bool {
    let is_own = |other: &Report| other.id == report.id && is_same_cluster(report, other);
    let address = report.member(report.id).map(|own| &own.client);
    let direct = answers.iter().find(|answer| Some(&answer.address) == address);
    !answers.iter().flat_map(|answer| &answer.report).any(is_own)
        && direct.is_some_and(|answer| match &answer.report {
            Err(Missing::Unreachable(_)) => !answer.is_given,
            // In a container, a published address of a member can lead to the container's own node.
            Ok(other) => {
                is_same_cluster(report, other)
                    && raftkv_proto::address::is_loopback(&answer.address)
            }
            Err(_) => false,
        })
}

impl<'a> Cluster<'a> {
    /// `None` if no node has reported.
    pub(crate) fn new(answers: &'a [Answer]) -> Option<Cluster<'a>> {
        let all = || answers.iter().filter_map(|answer| answer.report.as_ref().ok());
        // A member that has started a second cluster must not pass for the real one.
        let is_stray = |report: &Report| {
            let own = report.member(report.id).map(|own| &own.client);
            let lists =
                |it: &Report| it.member(report.id).is_some_and(|it| Some(&it.client) == own);
            report.claimed_by.is_some() && all().any(|it| !is_same_cluster(report, it) && lists(it))
        };
        let first = all().min_by_key(|report| (report.lineage.is_none(), is_stray(report)))?;
        let relayed = relayed(answers).filter(|report| is_relayable(report, answers));
        // A deposed leader may still claim its role, but it has an older term.
        let known = relayed.chain(all()).filter(|report| is_same_cluster(first, report));
        let view = known.max_by_key(|report| {
            let term = if report.is_available { report.term } else { 0 };
            // A restarted node may know no commit index, but knows more than one without data.
            let has_data = !report.members.is_empty();
            (report.is_available, has_data, term, report.role == "leader", report.commit_index)
        })?;
        let evidence = view.members.iter().map(|listed| Evidence::new(view, listed, answers));
        Some(Cluster { view, evidence: evidence.collect(), answers })
    }

    /// The members' reports.
    pub(crate) fn reports(&self) -> impl Iterator<Item = &'a Report> {
        self.evidence.iter().filter_map(|member| member.report.as_ref().ok().copied())
    }

    /// The address at which a member has answered.
    fn route_to(&self, id: u64) -> Option<&'a str> {
        let is_own = |report: &Report| report.id == id && is_same_cluster(self.view, report);
        let answer = self.answers.iter().find(|answer| answer.report.as_ref().is_ok_and(is_own));
        answer.map(|answer| answer.address.as_str())
    }

    /// For each member's client address, the one at which it has answered.
    pub(crate) fn routes(&self) -> Vec<(String, String)> {
        let route = |it: &Listed| Some((it.client.clone(), self.route_to(it.id)?.to_owned()));
        self.view.members.iter().filter_map(route).collect()
    }

    /// The address of the best informed node that has answered.
    pub(crate) fn entry(&self) -> Option<&'a str> {
        let others = self.reports().filter(|it| it.is_available).chain(self.reports());
        [self.view].into_iter().chain(others).find_map(|report| self.route_to(report.id))
    }

    /// An `rkv-cli` command line that reaches that node.
    pub(crate) fn command(&self, arguments: impl Into<String>) -> Remedy {
        match self.entry() {
            Some(address) => cli_at(address, arguments),
            None => cli(arguments),
        }
    }

    /// A command line for each member that has reported.
    pub(crate) fn command_on_each(&self, arguments: &str) -> Remedy {
        let asked = self.evidence.iter().filter(|member| member.report.is_ok());
        asked.flat_map(|it| [", ".into(), cli_at(&it.listed.client, arguments)]).skip(1).collect()
    }

    /// Whether each member takes anonymous commands. One that does refuses a login, and so may
    /// have reported only to the others.
    pub(crate) fn openness(&self) -> impl Iterator<Item = (u64, bool)> {
        self.evidence.iter().filter_map(|Evidence { listed, report, .. }| {
            let is_own = |it: &&Report| it.id == listed.id && is_same_cluster(self.view, it);
            let report = report.as_ref().ok().copied().or(relayed(self.answers).find(is_own))?;
            Some((listed.id, report.is_open?))
        })
    }

    /// Whether a node can serve, and no majority is known to be lost. A leader still hears from
    /// followers whose disks have failed, so its own report is not enough.
    pub(crate) fn is_available(&self) -> bool {
        self.reports().any(|it| it.is_available) && self.spare_voters(State::may_vote).is_some()
    }

    /// The voters that must return before another one can stop without an outage.
    pub(crate) fn needed_voters(&self) -> Vec<u64> {
        let has_no_spare = self.spare_voters(State::may_vote) == Some(0);
        let absent =
            self.evidence.iter().filter(|it| it.listed.vote != "no" && !it.state.may_vote());
        absent.filter(|_| has_no_spare).map(|it| it.listed.id).collect()
    }

    pub(crate) fn has_member(&self, state: State) -> bool {
        self.evidence.iter().any(|member| member.state == state)
    }

    /// By how many the voters that `counts` accepts exceed a majority, or `None` if they are no
    /// majority. During a membership change, both the old and the new voters need one (§4.3).
    pub(crate) fn spare_voters(&self, counts: impl Fn(State) -> bool) -> Option<usize> {
        let spare = |changing: &str| {
            let votes = |it: &&Evidence<'_>| it.listed.vote == "yes" || it.listed.vote == changing;
            let voters = || self.evidence.iter().filter(votes);
            voters().filter(|it| counts(it.state)).count().checked_sub(voters().count() / 2 + 1)
        };
        Some(spare("joining")?.min(spare("leaving")?))
    }

    pub(crate) fn members(&self, now_seconds: u64) -> Vec<Member> {
        let row = |Evidence { listed, report, state, lag, .. }: &Evidence<'_>| {
            let report = report.as_ref().ok();
            let expiry = report.and_then(|it| it.certificate_expiry);
            let leads = self.view.is_available && self.view.leader == Some(listed.id);
            Member {
                id: listed.id,
                address: listed.client.clone(),
                role: match listed.vote.as_str() {
                    _ if leads => "leader",
                    "no" => "learner",
                    _ => "follower",
                },
                state: *state,
                version: report.map(|it| it.version.clone()),
                // In an idle cluster, the lag of a dead member stays 0.
                lag_entries: lag.filter(|_| report.is_some() && listed.is_reachable),
                memory_used_bytes: report.map(|it| it.memory_used_bytes),
                memory_evictable_bytes: report.map(|it| it.memory_evictable_bytes),
                memory_limit_bytes: report.map(|it| it.memory_limit_bytes).filter(|it| *it > 0),
                disk_free_bytes: report.map(|it| it.disk_free_bytes).filter(|it| *it < u64::MAX),
                clock_offset_ms: report.map(|it| it.clock_offset_ms),
                sync_us: report.and_then(|it| it.speed.sync_us),
                round_trip_us: report.and_then(|it| delays::round_trip_us(self, it)),
                loop_percent: report.and_then(|it| it.speed.loop_percent),
                certificate_expires_in_seconds: expiry
                    .map(|at| at.wrapping_sub(now_seconds).cast_signed()),
            }
        };
        self.evidence.iter().map(row).collect()
    }

    /// Finds the problems with members, with their links, and with the given addresses.
    pub(crate) fn check(&self, found: &mut Findings) {
        for member in &self.evidence {
            self.check_member(member, found);
        }
        self.check_links(found);
        let relayed = self.evidence.iter().filter(|member| member.is_relayed);
        if let ids @ [_, ..] = &relayed.map(|member| member.listed.id).collect::<Vec<_>>()[..] {
            let message = format!(
                "{} cannot be reached from here, and reported through the other members",
                nodes(ids)
            );
            let action = "if clients run here too, check the client addresses and the firewall";
            found.note(RELAYED, message, Some(action.into()));
        }
        for answer in self.answers.iter().filter(|answer| answer.is_given) {
            self.check_given(answer, found);
        }
    }

    fn check_member(&self, member: &Evidence<'_>, found: &mut Findings) {
        let Listed { id, client, .. } = member.listed;
        let (node, observer) = (Some(*id), self.view.id);
        let cause = match &member.report {
            Ok(report) => report.health_error.as_deref().unwrap_or("it cannot serve commands"),
            Err(Missing::Silent(why) | Missing::Unreachable(why) | Missing::Refused(why)) => why,
        };
        let readmit = self.command(format!("RAFT ADD {id}"));
        if let Some(claimant) = member.report.as_ref().ok().and_then(|it| it.claimed_by) {
            let message = format!(
                "node {id} has started a cluster of its own, but node {claimant} of another cluster \
                 counts it as a member"
            );
            let action = remedy![
                "if it was meant to join, stop it, move its data directory away, and start it with \
                 --join, and if it was a member before, run ",
                command(format!("RAFT ADD {id}")),
                " on the other cluster, whose own status says what to do if it has no majority; \
                 otherwise run ",
                command(format!("RAFT REMOVE {id}")),
                " there"
            ];
            found.problem("cluster_mismatch", node, message, action);
        }
        let (code, message, action) = match member.state {
            State::Ok if member.lag.is_some() => return,
            State::Ok => {
                let message = format!("the lag of node {id} is unknown");
                return found.skip("lag", node, message, "ask again once the leader answers");
            }
            State::NotChecked => {
                let message = format!("node {id} gave no report: {cause}");
                let action = if self.answers.iter().any(|it| it.address == *client) {
                    access_advice(cause).into()
                } else {
                    remedy!["run ", cli("status"), ", which asks each node directly"]
                };
                return found.skip("no_report", node, message, action);
            }
            _ if member
                .report
                .as_ref()
                .is_ok_and(|it| it.unready() == Some(Unready::FilesLost)) =>
            {
                (
                    "member_lost_files",
                    format!(
                        "the files of node {id} were deleted while it ran; it has only its memory"
                    ),
                    match self.is_available() {
                        true => remedy![
                            "stop it, empty its data directory, start it, and run ",
                            readmit
                        ],
                        false => remedy![
                            "do not stop it before ",
                            cli_at(client, format!("snapshot save node{id}.rkv --stale")),
                            " has saved its data; see docs/RECOVERY.md"
                        ],
                    },
                )
            }
            // It has taken over, so it must be neither removed nor emptied.
            _ if member.listed.found.as_deref() == Some("other_cluster")
                && super::takeover::is_reported(self) =>
            {
                return;
            }
            _ if member.listed.found.is_some() => {
                let (cause, action) = explain_found(member.listed.found.as_deref().unwrap_or(""));
                ("cluster_mismatch", format!("node {id} is missing: {cause}"), action)
            }
            State::Down => {
                let start = remedy![
                    "start or restart it with ",
                    command("raftkvd -c FILE"),
                    ", and check its network"
                ];
                let lost = "; if it is lost for good, ";
                let action = match member.listed.vote.as_str() {
                    // A membership change needs a majority.
                    _ if !self.is_available() => start,
                    "no" => remedy![start, lost, self.command(format!("RAFT REMOVE {id}"))],
                    _ => remedy![
                        start,
                        lost,
                        "run ",
                        command(format!("raftkvd add-node -c FILE --replace {id} NEW_HOST")),
                        " with the file of a running member, and then the commands that it prints"
                    ],
                };
                ("member_down", format!("node {id} at {client} is down: {cause}"), action)
            }
            State::NoAnswer => (
                "no_answer",
                format!(
                    "node {id} does not answer at {client}, although node {observer} reaches it: \
                     {cause}"
                ),
                remedy![
                    "check its load, its number of clients and the firewall; if the address is \
                     wrong, ",
                    self.command(format!("RAFT MOVE {id} PEER_ADDRESS CLIENT_ADDRESS"))
                ],
            ),
            State::Recovering => {
                let first = match member.listed.role == "recovering" || member.listed.is_reachable {
                    _ if !self.is_available() => {
                        "check its disk; once a majority works again, ".to_owned()
                    }
                    true => "check its disk, then ".to_owned(),
                    false => format!(
                        "check its disk and the network to its peer address; once node {observer} \
                         has reached it, "
                    ),
                };
                (
                    "member_recovering",
                    format!("node {id} has lost its data, and does not vote"),
                    remedy![first, readmit],
                )
            }
            State::Repairing => {
                let needs = cause.split_once(REPAIRING).map_or(cause, |(_, needs)| needs);
                let mut message = format!("node {id} is repairing its damaged log{needs}");
                let damage =
                    member.report.as_ref().ok().and_then(|it| it.integrity.log_damage.as_ref());
                message.extend(damage.map(|damage| format!("; {damage}")));
                let is_absent =
                    |it: &&Evidence<'_>| it.listed.vote != "no" && it.state == State::Down;
                let absent: Vec<_> =
                    self.evidence.iter().filter(is_absent).map(|it| it.listed.id).collect();
                let action = match &absent[..] {
                    _ if self.is_available() => {
                        remedy![
                            "wait, and stop no other node; check its disk with ",
                            command("dmesg")
                        ]
                    }
                    [] => salvage(),
                    absent => remedy![nodes(absent), " may have those entries, so ", salvage()],
                };
                ("member_repairing", message, action)
            }
            State::CutOff => (
                "member_cut_off",
                format!("node {id} runs, but node {observer} cannot reach it"),
                remedy![
                    "check the network to its peer address, which ",
                    self.command("RAFT NODES"),
                    " shows"
                ],
            ),
            State::Halted => {
                let cause = cause.split_once("halted: ").map_or(cause, |(_, cause)| cause);
                let serves = |it: &Evidence<'_>| {
                    it.listed.vote != "no" && it.state != State::Halted && it.state.may_vote()
                };
                let other_way = match self.is_available() && self.evidence.iter().any(serves) {
                    true if cause.contains("loading a snapshot") => remedy![
                        "delete the keys that cannot be loaded, and restart no other node until \
                         then: run ",
                        self.command("snapshot save check.rkv"),
                        ", list them with ",
                        command(
                            "raftkvd snapshot restore check.rkv --drop-panicking --data-dir check"
                        ),
                        format!(
                            ", and do not confirm; delete them, {AWAIT_PAGES}, and run SAVE on \
                             each node that serves; then stop this node, move its data directory \
                             away, start it, and readmit it with "
                        ),
                        readmit
                    ],
                    true => remedy![
                        "try again with ",
                        cli_at(client, "RAFT RETRY"),
                        ", on which it exits if it panics again"
                    ],
                    false => remedy![
                        "stop all nodes if every voter halts, and drop the command or the key \
                         with ",
                        command("raftkvd recover-panic -c FILE")
                    ],
                };
                (
                    "member_halted",
                    format!("node {id} is halted: {cause}"),
                    remedy![
                        "install a binary without the bug, or ",
                        other_way,
                        "; see docs/RECOVERY.md"
                    ],
                )
            }
            // `integrity.rs` reports this, with its remedy.
            State::NotReady if Unready::of(cause) == Unready::Contradicted => return,
            State::NotReady if Unready::of(cause) == Unready::NoSecret => (
                "other_hosts_refused",
                format!("node {id} refuses clients on other hosts, because a user has no password"),
                raftkv_proto::unready::password_remedy().into(),
            ),
            State::Failing | State::NotReady => (
                "member_failing",
                format!("node {id} fails its health check: {cause}"),
                remedy![
                    "read its log, and remove the cause until ",
                    cli_at(client, "RAFT HEALTH"),
                    " succeeds"
                ],
            ),
            State::CatchingUp => {
                let snapshot = member.report.as_ref().map_or("", |it| &it.snapshot_state);
                let progress = match member.lag {
                    _ if is_installing(snapshot) => format!("its snapshot state is {snapshot}"),
                    Some(lag) if lag > 0 => format!("it lacks {lag} entries"),
                    _ if member.listed.promote => "it does not vote yet".to_owned(),
                    _ => "it has not applied all committed entries".to_owned(),
                };
                (
                    "member_catching_up",
                    format!("node {id} is catching up: {progress}"),
                    remedy![
                        "wait, and stop no other node; ",
                        cli_at(client, "RAFT INFO"),
                        " shows its progress"
                    ],
                )
            }
        };
        found.problem(code, node, message, action);
    }

    /// Two followers that cannot reach each other cannot elect a leader together.
    fn check_links(&self, found: &mut Findings) {
        let is_unsuspected = |it: &&Evidence<'_>| matches!(it.state, State::Ok | State::NotChecked);
        let working = || self.evidence.iter().filter(is_unsuspected);
        for report in working().filter_map(|member| member.report.as_ref().ok()) {
            let is_lost = |id: &u64| report.member(*id).is_some_and(|it| !it.is_reachable);
            let lost: Vec<_> = working().map(|it| it.listed.id).filter(is_lost).collect();
            if !lost.is_empty() {
                found.problem(
                    "link_down",
                    Some(report.id),
                    format!("node {} cannot reach {}", report.id, nodes(&lost)),
                    remedy![
                        "check the network between their peer addresses, which ",
                        self.command("RAFT NODES"),
                        " shows"
                    ],
                );
            }
        }
    }

    /// Clients that use a given address need a member there, even if all members are healthy.
    fn check_given(&self, Answer { address, report, .. }: &Answer, found: &mut Findings) {
        let is_explained = |it: &Evidence<'_>| it.listed.client == *address && it.report.is_err();
        if self.evidence.iter().any(is_explained) {
            return;
        }
        let message = match report {
            Err(Missing::Silent(why) | Missing::Unreachable(why) | Missing::Refused(why)) => {
                let message = format!("{address} gave no report: {why}");
                return found.skip("no_report", None, message, "check the addresses given with -c");
            }
            Ok(report) if !is_same_cluster(self.view, report) => {
                let message = format!("node {} at {address} belongs to another cluster", report.id);
                let action = "ask each address for its status alone, and send clients only to the \
                              cluster that has your data";
                return found.problem("not_a_member", None, message, action);
            }
            // No node that has answered knows the members.
            Ok(report) if self.view.members.is_empty() => {
                let cause = report.health_error.as_deref().unwrap_or("it has no data");
                let message =
                    format!("node {} at {address} has no members yet: {cause}", report.id);
                let action = remedy![
                    "start or reconnect the nodes that it waits for; ",
                    cli_at(address, "RAFT HEALTH"),
                    " shows its progress"
                ];
                return found.problem("not_a_member", None, message, action);
            }
            Ok(report) if self.view.member(report.id).is_none() => {
                format!("node {} at {address} is not a member", report.id)
            }
            // A second process with a member's ID, such as one on an old copy of its data.
            Ok(report) if !report.is_available && self.is_working(report.id) => {
                format!("the process at {address} has the ID {}, and cannot serve", report.id)
            }
            Ok(_) => return,
        };
        let action =
            remedy!["send clients only to the members that ", self.command("RAFT NODES"), " lists"];
        found.problem("not_a_member", None, message, action);
    }

    fn is_working(&self, id: u64) -> bool {
        self.evidence.iter().any(|member| member.listed.id == id && member.state == State::Ok)
    }
}

fn is_installing(snapshot_state: &str) -> bool {
    snapshot_state.starts_with("receiving") || snapshot_state.starts_with("loading")
}

impl<'a> Evidence<'a> {
    fn new(view: &'a Report, listed: &'a Listed, answers: &'a [Answer]) -> Evidence<'a> {
        let is_own = |report: &&Report| report.id == listed.id && is_same_cluster(view, report);
        // A member may also have answered under another name, or through a proxy.
        let direct = answers.iter().find(|answer| answer.address == listed.client);
        let mut reports = direct.into_iter().chain(answers).flat_map(|answer| &answer.report);
        let passed_on = relayed(answers)
            .filter(|report| is_own(report) && listed.is_reachable && is_relayable(report, answers))
            .max_by_key(|report| report.applied_index);
        let report =
            reports.find(is_own).or(passed_on).ok_or_else(|| match direct.map(|it| &it.report) {
                Some(Err(missing)) => missing.clone(),
                Some(Ok(other)) if is_same_cluster(view, other) => {
                    Missing::Silent(format!("node {} answers at its address", other.id))
                }
                Some(Ok(_)) => {
                    Missing::Silent("a node of another cluster has its address".to_owned())
                }
                None if listed.is_reachable => {
                    Missing::Refused("it has just started, or has a broken link".to_owned())
                }
                None => Missing::Silent(format!("node {} cannot reach it", view.id)),
            });
        let replication_lag = match view.leader {
            _ if !view.is_available => None,
            leader if leader == Some(listed.id) => Some(0),
            _ => listed.lag,
        };
        let unapplied =
            report.as_ref().map_or(0, |it| it.commit_index.saturating_sub(it.applied_index));
        let lag = replication_lag.map(|lag| lag.saturating_add(unapplied));
        let is_relayed = passed_on.is_some();
        Evidence { state: state(view, listed, &report, lag), listed, report, lag, is_relayed }
    }
}

fn state(
    view: &Report,
    listed: &Listed,
    report: &Result<&Report, Missing>,
    lag: Option<u64>,
) -> State {
    let report = match report {
        Ok(report) if report.role == "recovering" => return State::Recovering,
        _ if listed.role == "recovering" => return State::Recovering,
        // A halted node gives no report if it cannot check the login.
        Err(Missing::Silent(why)) if Unready::of(why) == Unready::Halted => return State::Halted,
        Err(Missing::Silent(why)) if Unready::of(why) == Unready::Repairing => {
            return State::Repairing;
        }
        Err(_) if !listed.is_reachable => return State::Down,
        Err(Missing::Silent(_) | Missing::Unreachable(_)) => return State::NoAnswer,
        Err(Missing::Refused(_)) => return State::NotChecked,
        Ok(report) => report,
    };
    let unready = report.unready();
    // A fence and a lack of space are problems of the whole cluster.
    let is_unready =
        report.fenced_for.is_none() && unready.is_some_and(|it| !it.is_lack_of_space());
    let allowed_lag = if report.staleness_ms > LAG_MS { 0 } else { LAG_ENTRIES };
    match () {
        () if unready == Some(Unready::FilesLost) => State::Failing,
        () if !listed.is_reachable && view.is_available => State::CutOff,
        () if report.halted_by.is_some() => State::Halted,
        () if unready == Some(Unready::Repairing) => State::Repairing,
        () if is_installing(&report.snapshot_state) => State::CatchingUp,
        () if unready == Some(Unready::CatchingUp) => State::CatchingUp,
        () if !report.is_available => State::Failing,
        () if lag.is_some_and(|lag| lag > allowed_lag) => State::CatchingUp,
        () if report.applied_index < report.due_index => State::CatchingUp,
        () if listed.promote && listed.vote == "no" => State::CatchingUp,
        () if is_unready => State::NotReady,
        () => State::Ok,
    }
}
