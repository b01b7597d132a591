//! Decides whether a cluster is all right, for `rkv-cli status` and the dashboard.
//!
//! [`diagnose`] takes a [`Report`] from each node, or the reason why there is none. `rkv-cli` gets
//! the reports from the client ports. For the dashboard, nodes send them to each other in notes.
//!
//! A healthy verdict needs evidence: every member has reported, and every check has had its data. A
//! member's own report is not enough, because a node that is cut off notices that late. The
//! membership, the links and the lags therefore come from the best informed node, which is normally
//! the leader.

mod checks;
mod delays;
mod integrity;
pub mod limits;
mod members;
mod remedy;
pub(crate) mod report;
mod takeover;
#[cfg(test)]
mod tests;

pub(crate) use delays::{Blockers, ClientPause, RunningScript, SLOW_US, Sender, Speed};
pub use limits::hide_key_prefixes;
pub use members::{Member, State};
use raftkv_proto::unready::Unready;
pub(crate) use remedy::Remedy;
pub use remedy::quoted;
use remedy::{cli_at, command, remedy};
pub(crate) use report::is_compared;
pub use report::{EtcdKeys, Report, explain_found};
use serde::Serialize;

/// What is wrong with a member whose configuration lists only itself, and how to fix that. `peers`
/// has the other members' peer addresses.
pub fn missing_join(id: raftkv_base::types::ServerId, peers: &[&str]) -> String {
    format!(
        "node {id} would start a second cluster if it lost its disk, because its configuration \
         lists no other node; add the line `join = {peers:?}` at the top of its configuration \
         file, or if it has no file of its own, always start it with RAFTKV_JOIN={} (with Helm, \
         raise replicas and restart its pod instead)",
        peers.join(",")
    )
}

/// The code of the note that a member was judged by the report that another has passed on.
pub const RELAYED: &str = "unreachable_from_here";

/// The result of asking one node.
#[derive(Clone, Debug)]
pub struct Answer {
    /// The client address that was asked.
    pub address: String,
    /// Whether the user named this address. The others come from lists of members, which may be
    /// outdated.
    pub is_given: bool,
    /// What the node reported.
    pub report: Result<Report, Missing>,
}

/// Why a node has no report.
#[derive(Clone, Debug)]
pub enum Missing {
    /// It failed as it would for any client. This counts against the node.
    Silent(String),
    /// No connection to its address could be made, or it sent nothing. If other members have recent
    /// reports from it, the fault lies between it and the asker.
    Unreachable(String),
    /// It answered without a report, for example for lack of permission. It may be healthy.
    Refused(String),
}

impl std::fmt::Display for Missing {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (Missing::Silent(why) | Missing::Unreachable(why) | Missing::Refused(why)) = self;
        f.write_str(why)
    }
}

/// The overall result.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// Everything was checked, and there is no problem.
    Healthy,
    /// No problem was found, but something could not be checked.
    Unknown,
    /// The cluster serves commands, and has a problem.
    Degraded,
    /// No node answers, those that do have no working majority, or the cluster is fenced.
    Unavailable,
}

/// A problem, a note or a check that was not made.
#[derive(Clone, Debug, Serialize)]
pub struct Finding {
    /// A stable name for scripts.
    pub code: &'static str,
    /// The member that it concerns, if it concerns only one.
    pub(crate) node: Option<u64>,
    /// What was found.
    pub message: String,
    /// What to do about it.
    #[serde(flatten, serialize_with = "remedy::serialize")]
    pub action: Option<Remedy>,
}

/// The state of a cluster. Its JSON form is a documented interface.
#[derive(Clone, Debug, Serialize)]
pub struct Diagnosis {
    /// The overall result.
    pub verdict: Verdict,
    /// One sentence that explains the verdict.
    pub summary: String,
    /// The cluster's name.
    pub cluster: Option<String>,
    /// The leader's ID.
    pub(crate) leader: Option<u64>,
    /// How many more voters can fail. Only voters that are known to work count.
    pub(crate) failures_tolerated: Option<usize>,
    /// The age of the continuous backup, if one has reported.
    pub backup_age_seconds: Option<u64>,
    /// The part of that age by which the backup was behind when it reported.
    pub backup_lag_seconds: Option<u64>,
    /// The key space of etcd's API, once it is used.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub etcd: Option<EtcdKeys>,
    /// The members, by ID.
    pub members: Vec<Member>,
    /// What is wrong. Each has an action.
    pub problems: Vec<Finding>,
    /// What could not be checked.
    pub not_checked: Vec<Finding>,
    /// Information that does not affect the verdict.
    pub notes: Vec<Finding>,
    #[serde(skip)]
    commit_index: u64,
    /// An address at which the best informed node, or else any other, has answered.
    #[serde(skip)]
    entry: Option<String>,
    /// For each member's client address, the one at which it has answered.
    #[serde(skip)]
    routes: Vec<(String, String)>,
}

/// The findings so far.
#[derive(Default)]
struct Findings {
    problems: Vec<Finding>,
    not_checked: Vec<Finding>,
    notes: Vec<Finding>,
}

impl Findings {
    fn problem(
        &mut self,
        code: &'static str,
        node: Option<u64>,
        message: String,
        action: impl Into<Remedy>,
    ) {
        self.problems.push(Finding { code, node, message, action: Some(action.into()) });
    }

    fn skip(
        &mut self,
        code: &'static str,
        node: Option<u64>,
        message: String,
        action: impl Into<Remedy>,
    ) {
        self.not_checked.push(Finding { code, node, message, action: Some(action.into()) });
    }

    fn note(&mut self, code: &'static str, message: String, action: Option<Remedy>) {
        self.notes.push(Finding { code, node: None, message, action });
    }

    fn note_on(&mut self, code: &'static str, node: u64, message: String, action: Remedy) {
        self.notes.push(Finding { code, node: Some(node), message, action: Some(action) });
    }

    /// Puts a warning before each remedy that may stop a voter, if the cluster cannot spare one.
    fn protect_majority(&mut self, absent: &[u64]) {
        const MAY_STOP_A_NODE: [&str; 7] = [
            "clients_near_limit",
            "contents_differ",
            "diverged",
            "member_halted",
            "setting_differs",
            "task_panicked",
            "versions_differ",
        ];
        for Finding { code, node, action, .. } in self.problems.iter_mut().chain(&mut self.notes) {
            if !absent.is_empty()
                && MAY_STOP_A_NODE.contains(code)
                && node.is_none_or(|id| !absent.contains(&id))
                && let Some(action) = action
            {
                let warning = format!(
                    "bring back {} before you stop another voter, or the cluster loses its \
                     majority; ",
                    nodes(absent)
                );
                *action = remedy![warning, action.clone()];
            }
        }
    }
}

/// The pages of a collection outlast its key for a while, and may be what causes a panic.
const AWAIT_PAGES: &str = "wait until lazyfree_pending_objects in INFO is 0";

/// What to do if no leader is elected because logs are damaged.
fn salvage() -> Remedy {
    remedy![
        "start or reconnect every voter. If that elects no leader, or a voter is lost for good, \
         stop all nodes and combine their data directories with ",
        command("raftkvd salvage DIR... --output FILE"),
        "; see docs/RECOVERY.md"
    ]
}

/// What to do about a node that has answered with `why` instead of a report.
fn access_advice(why: &str) -> &'static str {
    let mentions = |words: &[&str]| words.iter().any(|word| why.contains(word));
    if mentions(&["NOPERM", "AUTH", "WRONGPASS", "password"]) {
        "check the login; the user needs +raft|report"
    } else if mentions(&["TLS", "ertificate"]) {
        "check the TLS flags"
    } else {
        "read that node's log, and ask again"
    }
}

/// Judges the cluster of the first node that has reported. `now_seconds` is the Unix time.
pub fn diagnose(answers: &[Answer], now_seconds: u64) -> Diagnosis {
    let mut found = Findings::default();
    let Some(cluster) = members::Cluster::new(answers) else { return without_reports(answers) };
    let spare = cluster.spare_voters(|state| state == State::Ok);
    let is_available = cluster.is_available();
    let is_fenced = cluster.view.fenced_for.is_some();
    takeover::run(&cluster, &mut found);
    if !is_available {
        let action = match cluster.has_member(State::Halted) {
            _ if takeover::is_reported(&cluster) => {
                "recover nothing, and follow the advice for the first problem".into()
            }
            _ if cluster.reports().any(|it| it.unready() == Some(Unready::FilesLost)) => {
                "stop no node yet, and follow the advice for those that have lost their files"
                    .into()
            }
            _ if cluster.reports().any(|it| it.unready() == Some(Unready::ForeignPeers)) => {
                "two clusters share these addresses, so recover nothing; ask the other nodes for \
                 their status too, and decide which cluster has the data to keep"
                    .into()
            }
            _ if cluster.has_member(State::Repairing) => salvage(),
            _ if cluster.view.members.is_empty() => remedy![
                "the nodes that answered have no data, so recover nothing yet; start any missing \
                 node, or run ",
                cli_at("ADDRESS", "status"),
                " with another member's address. If all nodes have moved their files to \
                 damaged-N, stop them and use ",
                command("raftkvd salvage")
            ],
            _ if cluster.view.claimed_by.is_some() => {
                "recover nothing, and follow the advice for the node that is a cluster of its own"
                    .into()
            }
            true => "start any missing node, and follow the advice for the halted ones".into(),
            false => remedy![
                "start or reconnect the missing nodes; only if a majority is lost for good, or has \
                 lost its data, stop the survivors and run ",
                command("raftkvd recover-quorum -c FILE"),
                " on the one with the newest log; see docs/RECOVERY.md"
            ],
        };
        let message = "no node that answered is part of a working majority".to_owned();
        found.problem("no_quorum", None, message, action);
    }
    cluster.check(&mut found);
    delays::run(&cluster, &mut found);
    limits::run(&cluster, &mut found);
    checks::run(&cluster, now_seconds, &mut found);
    integrity::run(&cluster, &mut found);
    found.protect_majority(&cluster.needed_voters());

    let verdict = match () {
        () if !is_available || takeover::is_refusing(&cluster) => Verdict::Unavailable,
        () if !found.problems.is_empty() => Verdict::Degraded,
        () if !found.not_checked.is_empty() => Verdict::Unknown,
        () => Verdict::Healthy,
    };
    let members = cluster.members(now_seconds);
    let working = members.iter().filter(|member| member.state == State::Ok).count();
    let tolerated = is_available.then_some(spare.unwrap_or(0));
    let is_exact = members.iter().all(|member| member.state != State::NotChecked);
    let outlook = match (tolerated, is_exact) {
        _ if is_fenced => "the cluster is fenced".to_owned(),
        _ if takeover::is_refusing(&cluster) => "the cluster serves no data".to_owned(),
        (None, _) => "the cluster cannot serve commands".to_owned(),
        (Some(0), true) => "the cluster survives no further failure".to_owned(),
        (Some(0), false) => "the cluster may survive no further failure".to_owned(),
        (Some(spare), true) => format!("the cluster survives {}", count(spare, "more failure")),
        (Some(spare), false) => {
            format!("the cluster survives at least {}", count(spare, "more failure"))
        }
    };
    let mut summary = match members.len() {
        0 => "no node that answered knows the members yet, so none of them can serve".to_owned(),
        all => format!("{working} of {} ok; {outlook}", count(all, "member")),
    };
    if cluster.view.is_mirror {
        summary += "; a migration blocks writes";
    }
    if cluster.reports().any(|it| it.blockers.script.is_some()) {
        summary += "; a script keeps commands waiting";
    }
    if cluster.reports().any(|it| it.blockers.pause.is_some()) {
        summary += "; clients are paused";
    }
    if verdict == Verdict::Unknown {
        summary += "; not everything was checked";
    }
    Diagnosis {
        verdict,
        summary,
        cluster: Some(cluster.view.cluster.clone()),
        leader: cluster.view.leader.filter(|_| is_available),
        failures_tolerated: tolerated,
        backup_age_seconds: cluster.view.backup_age_seconds,
        backup_lag_seconds: cluster.view.backup_lag_seconds,
        etcd: cluster.view.etcd,
        members,
        commit_index: cluster.view.commit_index,
        entry: cluster.entry().map(str::to_owned),
        routes: cluster.routes(),
        problems: found.problems,
        not_checked: found.not_checked,
        notes: found.notes,
    }
}

fn without_reports(answers: &[Answer]) -> Diagnosis {
    let mut found = Findings::default();
    for Answer { address, report, .. } in answers {
        match report {
            Ok(_) => {}
            // A halted node gives no report while it cannot check the login.
            Err(Missing::Silent(why)) if Unready::of(why) == Unready::Halted => found.problem(
                "member_halted",
                None,
                format!("{address} gave no report: {why}"),
                remedy![
                    "install a binary without the bug or, if every voter is halted, drop the \
                     command or the key with ",
                    command("raftkvd recover-panic"),
                    "; see docs/RECOVERY.md"
                ],
            ),
            Err(Missing::Silent(why)) if Unready::of(why) == Unready::Repairing => {
                let message = format!("{address} cannot check the login: {why}");
                found.problem("member_repairing", None, message, salvage());
            }
            Err(Missing::Silent(why)) if why.starts_with("LOADING") => found.problem(
                "member_failing",
                None,
                format!("{address} cannot check the login: {why}"),
                "start or reconnect the other voters, or log in as the recovery user",
            ),
            Err(Missing::Silent(why) | Missing::Unreachable(why)) => found.problem(
                "no_answer",
                None,
                format!("{address} does not answer: {why}"),
                remedy![
                    "start that node with ",
                    command("raftkvd -c FILE"),
                    ", or ask the others with ",
                    cli_at("HOST:PORT,...", "status")
                ],
            ),
            Err(Missing::Refused(why)) => {
                found.skip(
                    "no_report",
                    None,
                    format!("{address} gave no report: {why}"),
                    access_advice(why),
                );
            }
        }
    }
    let (verdict, summary) = match found.not_checked.is_empty() {
        true if found.problems.iter().any(|problem| problem.code != "no_answer") => {
            (Verdict::Unavailable, "the nodes that answer at the given addresses cannot serve")
        }
        true => (
            Verdict::Unavailable,
            "no node answers at the given addresses; the cluster may still serve at others",
        ),
        false => (Verdict::Unknown, "no node gave a report, so nothing was checked"),
    };
    Diagnosis {
        verdict,
        summary: summary.to_owned(),
        cluster: None,
        leader: None,
        failures_tolerated: None,
        backup_age_seconds: None,
        backup_lag_seconds: None,
        etcd: None,
        members: Vec::new(),
        commit_index: 0,
        entry: None,
        routes: Vec::new(),
        problems: found.problems,
        not_checked: found.not_checked,
        notes: found.notes,
    }
}

fn count(number: usize, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// `node 1` or `nodes 1, 2`.
fn nodes(ids: &[u64]) -> String {
    let list: Vec<_> = ids.iter().map(u64::to_string).collect();
    format!("node{} {}", if ids.len() == 1 { "" } else { "s" }, list.join(", "))
}

/// Formats a duration in its largest unit that gives at least 2, rounded down.
pub fn duration(seconds: u64) -> String {
    let units = [(86_400, "days"), (3600, "h"), (60, "min")];
    let (size, unit) = units.into_iter().find(|(size, _)| seconds >= 2 * size).unwrap_or((1, "s"));
    format!("{} {unit}", seconds / size)
}

/// Formats a byte count with a binary unit.
pub fn size(bytes: u64) -> String {
    let units = ["B", "KiB", "MiB", "GiB", "TiB"];
    let mut size = bytes as f64;
    let mut unit = 0;
    while size >= 1024.0 && unit + 1 < units.len() {
        size /= 1024.0;
        unit += 1;
    }
    let digits = usize::from(unit > 0);
    format!("{size:.digits$} {}", units[unit])
}
