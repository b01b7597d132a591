//! Deliberate bugs, called mutations. Each breaks one correctness rule where it is enforced.
//!
//! They show that the simulator catches bugs: with any one enabled, some seed must fail (`rkv-sim
//! --mutants`, `tests/library/sim/mutants.rs`). One is enabled at a time, per thread. Shipped
//! builds contain none.
//!
//! To add one, add it to the list below, check it with [`is_on`] where the rule is enforced, and
//! record a seed that catches it in `tests/library/sim/mutants.txt`.

#[cfg(feature = "testing")]
use std::cell::Cell;

macro_rules! mutations {
    ($($mutation:ident = $name:literal: $what:literal,)*) => {
        /// A deliberate bug.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        #[non_exhaustive]
        pub enum Mutation { $(#[doc = $what] $mutation,)* }

        #[cfg(feature = "testing")]
        impl Mutation {
            /// Every mutation.
            pub const ALL: &'static [Mutation] = &[$(Mutation::$mutation,)*];

            /// The mutation with this name, if there is one.
            pub fn named(name: &str) -> Option<Mutation> {
                Mutation::ALL.iter().copied().find(|mutation| mutation.name() == name)
            }

            /// Its name on the `rkv-sim` command line and in `tests/library/sim/mutants.txt`.
            pub fn name(self) -> &'static str {
                match self { $(Mutation::$mutation => $name,)* }
            }

            /// What the node does wrong while it is enabled.
            pub fn what(self) -> &'static str {
                match self { $(Mutation::$mutation => $what,)* }
            }
        }
    };
}

mutations! {
    FollowerAcksBeforeSync = "follower-acks-before-sync":
        "A follower acknowledges entries that its disk doesn't have yet.",
    LeaderCountsBeforeSync = "leader-counts-before-sync":
        "A leader counts itself for entries that its own disk doesn't have yet.",
    MajorityTooSmall = "majority-too-small":
        "Half of the voters, rounded down, are a majority.",
    CommitsOldTerm = "commits-old-term":
        "A leader commits entries of older terms by counting replicas.",
    LeadsWithoutEntry = "leads-without-entry":
        "A new leader appends no entry of its own term.",
    CommitsUnverified = "commits-unverified":
        "A follower adopts the leader's commit index beyond the entries known to match.",
    SkipsLogMatching = "skips-log-matching":
        "A follower appends without checking the previous entry.",
    TruncatesOnDuplicate = "truncates-on-duplicate":
        "A follower that gets entries again truncates its log there.",
    TruncationKeepsPending = "truncation-keeps-pending":
        "A late completion marks as durable entries that were replaced meanwhile.",
    PreVoteIgnoresLog = "pre-vote-ignores-log":
        "A pre-vote doesn't compare the logs.",
    SkipsPreVote = "skips-pre-vote":
        "A node campaigns without asking first whether it could win.",
    LeadsUnheard = "leads-unheard":
        "A leader stays leader after losing contact with a majority.",
    VoteIgnoresLog = "vote-ignores-log":
        "A vote doesn't compare the logs.",
    VotesTwice = "votes-twice":
        "A node grants every vote request, ignoring its earlier vote.",
    VoteNotSaved = "vote-not-saved":
        "The vote is not written, only the term.",
    TermNotSaved = "term-not-saved":
        "A new term without a vote is not persisted.",
    VoteNotWithheld = "vote-not-withheld":
        "Votes are sent before they are durable.",
    ReadWithoutRound = "read-without-round":
        "A leader serves reads without asking whether it still leads.",
    QuestionIsMajority = "question-is-majority":
        "A leader treats a follower's read index request as a quorum, whatever the cluster size.",
    ReadBeforeTermCommits = "read-before-term-commits":
        "A new leader serves reads before an entry of its term is committed.",
    LeaseTooLong = "lease-too-long":
        "A lease outlasts the followers' election timeout.",
    VotesInLease = "votes-in-lease":
        "A node votes right after starting or hearing from a leader.",
    ContactStampedBeforeRead = "contact-stamped-before-read":
        "A node timestamps input with the time of its poll, not of the read.",
    LeaseFromAnswer = "lease-from-answer":
        "A lease counts from when its round was answered, not from when it was sent.",
    OldTermAcksCount = "old-term-acks-count":
        "A leader counts acknowledgements from earlier terms.",
    AnswerServesLaterQuestion = "answer-serves-later-question":
        "A read index serves reads that arrived after it was requested.",
    WriteOvertakesRead = "write-overtakes-read":
        "A write doesn't wait for the held read before it on its connection.",
    ReadOvertakesWrite = "read-overtakes-write":
        "A read doesn't wait for the unapplied write before it on its connection.",
    ExecIgnoresWatch = "exec-ignores-watch":
        "EXEC runs the queued commands although a watched key changed.",
    ExecDiscardsAtWill = "exec-discards-at-will":
        "EXEC after WATCH sometimes aborts although no watched key changed.",
    AppliesDuplicate = "applies-duplicate":
        "Duplicate batches in the log are all applied.",
    AppliesBehindGap = "applies-behind-gap":
        "A batch takes effect though one before it is missing.",
    RetryRenumbers = "retry-renumbers":
        "A batch that is sent again gets a new number.",
    NeverSendsAgain = "never-sends-again":
        "A batch is never resent.",
    MaybeReportedAsFailure = "maybe-reported-as-failure":
        "A batch that may have been applied is reported as not executed.",
    GivenUpLeavesGap = "given-up-leaves-gap":
        "An abandoned batch is dropped together with its sequence number.",
    ExpiryByOwnClock = "expiry-by-own-clock":
        "A node expires keys by its own clock, not by the log's.",
    LeadsByWallClock = "leads-by-wall-clock":
        "A new leader sets the cluster's clock by its own wall clock where that is ahead.",
    AcceptsOldCopy = "accepts-old-copy":
        "A node on an old copy of its directory participates.",
    LostDiskTakesPart = "lost-disk-takes-part":
        "A node that lost its disk participates under its old id.",
    BootNotSaved = "boot-not-saved":
        "The boot counter is used without being written.",
    CutsCorruption = "cuts-corruption":
        "Corruption in the middle of the log is truncated like a torn write.",
    SetsOnlyCopyAside = "sets-only-copy-aside":
        "A damaged node starts without a part of its data although no other node has it.",
    IgnoresSyncRecord = "ignores-sync-record":
        "A synced write that reads as unwritten is truncated like a torn write.",
    FlipIsTear = "flip-is-tear":
        "A complete last write with a flipped bit is truncated like a torn write.",
    VoteNotCopied = "vote-not-copied":
        "A vote is sent before its copy outside the log is durable.",
    RepairVotesFreely = "repair-votes-freely":
        "A node that has lost entries votes by the log that it has left.",
    KeepsLostMatch = "keeps-lost-match":
        "A leader never lowers a follower's match index.",
    IgnoresChecksum = "ignores-checksum":
        "Log record checksums are ignored.",
    TornWriteCounts = "torn-write-counts":
        "The readable part of a torn write is accepted.",
    TornTailStays = "torn-tail-stays":
        "A torn write is not overwritten with zeros.",
    IgnoresSyncError = "ignores-sync-error":
        "A failed write is treated as successful, as a retried sync would report.",
    SkipsDirectorySync = "skips-directory-sync":
        "A new segment is used before its name is durable.",
    RenamesUnsynced = "renames-unsynced":
        "The meta file is renamed before its contents are synced.",
    LosesForeignWrite = "loses-foreign-write":
        "Node 1 skips the writes of other nodes' clients.",
    ZerosOverRecords = "zeros-over-records":
        "A log write doesn't wait for in-flight zeroing of the same range.",
    JointCountsNewHalf = "joint-counts-new-half":
        "In a joint membership a majority of the new voters is enough.",
    SkipsJoint = "skips-joint":
        "The voters change by one entry, without a joint membership.",
    ChangesBeforeTermCommits = "changes-before-term-commits":
        "A new leader changes the members before an entry of its term is committed.",
    ChangesTwice = "changes-twice":
        "A leader starts a change while another is not committed.",
    LearnerCounts = "learner-counts":
        "A learner counts like a voter.",
    PromotesAtOnce = "promotes-at-once":
        "A learner is promoted before it has caught up.",
    RemovedLeaderCounts = "removed-leader-counts":
        "A removed leader counts itself in place of a voter.",
    WatchOutlivesInstall = "watch-outlives-install":
        "Up-to-date watchers are not rewound when a snapshot replaces their history.",
    WatchCommitsEarly = "watch-commits-early":
        "A watch reports a commit between two changes of one command.",
    WatchResumesTooFar = "watch-resumes-too-far":
        "A resumed watch skips one change.",
    InstallIgnoresTerm = "install-ignores-term":
        "A follower accepts snapshots from leaders of earlier terms.",
    InstallAckedBeforeDurable = "install-acked-before-durable":
        "A follower acknowledges a snapshot as soon as it is fully received.",
    SnapshotAheadOfApplied = "snapshot-ahead-of-applied":
        "A snapshot is labelled with the index after its last entry.",
    SnapshotForgetsMembers = "snapshot-forgets-members":
        "A snapshot names the oldest membership that the node remembers.",
    SnapshotForgetsGateways = "snapshot-forgets-gateways":
        "A snapshot leaves out which batches took effect.",
    SnapshotForgetsSessions = "snapshot-forgets-sessions":
        "A snapshot leaves out the clients' sessions.",
    SnapshotWithoutDigest = "snapshot-without-digest":
        "A snapshot omits the running digest.",
    SnapshotKeepsNewValues = "snapshot-keeps-new-values":
        "A snapshot includes changes made while it is being written.",
    SessionForgetsReplies = "session-forgets-replies":
        "A session's command takes effect as often as it is sent.",
    CompactsPastSnapshot = "compacts-past-snapshot":
        "Segments are removed whose entries no snapshot includes.",
    RaisesCommandSetAlone = "raises-command-set-alone":
        "A leader activates a command set without checking that all nodes support it.",
    EarlyTimestamp = "early-timestamp":
        "A write that waited for a script gets the time at which that script started.",
    TrialIsVisible = "trial-is-visible":
        "Reads see the writes of a running script.",
    TrialSkipsUnapplied = "trial-skips-unapplied":
        "A script runs without the effects of the entries that are not applied yet.",
    SnapshotDropsParts = "snapshot-drops-parts":
        "A snapshot replaces the first parts of a script's outcome without containing them.",
    SnapshotDropsMemoryLimit = "snapshot-drops-memory-limit":
        "A node that loads a snapshot accepts writes that the others refuse for lack of memory.",
    AnnouncesBeforeSync = "announces-before-sync":
        "A leader lets followers commit entries that its own disk doesn't have yet.",
    AnnouncesToMinority = "announces-to-minority":
        "A leader lets a follower commit although the two are not a quorum.",
    ReadIgnoresAnnouncement = "read-ignores-announcement":
        "Reads wait only for the leader's commit index, although a follower's may be higher.",
    WatchMissesCreation = "watch-misses-creation":
        "Only the client's own node checks whether a watched key was created and deleted again.",
    RefusalEndsWatch = "refusal-ends-watch":
        "A transaction that is resent after a refusal runs without its WATCH.",
    HashSkipsChangedRecords = "hash-skips-changed-records":
        "the hash of the contents omits records that change before its cursor reaches them",
    RepairKeepsDamage = "repair-keeps-damage":
        "a repair reports success but leaves the damaged files in place",
    SnapshotDropsCreations = "snapshot-drops-creations":
        "A node that loads a snapshot runs a transaction that the others abort.",
    TrialDropsParts = "trial-drops-parts":
        "A script runs without the effects of an unapplied script whose outcome is in parts.",
    ClockFromAnyTerm = "clock-from-any-term":
        "A new leader continues from the highest estimate, even if that is of an earlier term.",
    RestartIgnoresLag = "restart-ignores-lag":
        "After a full restart, the cluster clock jumps ahead by the lag that it had before.",
    SnapshotResetsSettings = "snapshot-resets-settings":
        "A node that loads a snapshot runs scripts with the default limits.",
    SubscribesAtOnce = "subscribes-at-once":
        "A new subscriber on a lagging node receives messages that were acknowledged earlier.",
    RefusesAtOnce = "refuses-at-once":
        "A lagging node refuses a login or a command that an acknowledged change allows.",
    AnonymousWriteUnchecked = "anonymous-write-unchecked":
        "A lagging node lets a client without a login write after a password was set.",
    LoginIsNotConfirmed = "login-is-not-confirmed":
        "A login with a removed password on a lagging node stays valid.",
    OomIgnoresPipeline = "oom-ignores-pipeline":
        "A write is refused although a deletion that was pipelined before it frees memory.",
    LeaseCountsOutage = "lease-counts-outage":
        "A lease counts down during an outage.",
    RaisesBeforeHoldIsKnown = "raises-before-hold-is-known":
        "A leader activates a command set before a member has reported whether it holds the upgrade.",
    ChainedPopAlwaysRuns = "chained-pop-always-runs":
        "A pipelined blocking pop runs although the one before it has to wait.",
    AttemptLosesNumber = "attempt-loses-number":
        "A woken pop from a proxy runs outside its session.",
    ProxiedMultiMayFail = "proxied-multi-may-fail":
        "A node runs the commands of a proxy's transaction one by one after refusing its MULTI.",
    ProxyRepeatsOvertakenRead = "proxy-repeats-overtaken-read":
        "A proxy repeats a read after a later write of its connection has run.",
    ProxyNumbersAfterWatch = "proxy-numbers-after-watch":
        "A proxy repeats a WATCH, and returns the older cached reply to a read after it.",
    ProxyForgetsMulti = "proxy-forgets-multi":
        "A proxy sends the rest of a transaction to another node without its MULTI.",
    ProxyForgetsAbort = "proxy-forgets-abort":
        "A proxy repeats a transaction without the command that aborted it.",
    ProxyForgetsDatabase = "proxy-forgets-database":
        "A proxy does not repeat SELECT on another node.",
    ProxyForgetsWatch = "proxy-forgets-watch":
        "A proxy lets EXEC run although its WATCH was lost with a node.",
    ProxyTrustsRefusal = "proxy-trusts-refusal":
        "A proxy reports the refusal of a resent write whose first copy may have run.",
    ProxySkipsSettling = "proxy-skips-settling":
        "A proxy repeats a blocking pop without asking the log whether it has run.",
    ProxyLeavesPopOfClosedClient = "proxy-leaves-pop-of-closed-client":
        "A proxy leaves a closed client's pop waiting on a node that it cannot reach.",
    ProxyRestartsTimeout = "proxy-restarts-timeout":
        "A blocking command's timeout starts again on each node.",
    ProxyForgetsStreamId = "proxy-forgets-stream-id":
        "A proxy repeats XREAD with `$`, and skips entries.",
    ProxyReusesDoubtfulSession = "proxy-reuses-doubtful-session":
        "A session returns to a proxy's pool with an outcome unknown.",
    ProxyResubscribesAtEnd = "proxy-resubscribes-at-end":
        "A proxy subscribes again without resuming, and misses messages.",
    ProxyForwardsEarlyMessages = "proxy-forwards-early-messages":
        "A proxy forwards messages that arrive before its subscriber has resumed.",
    ProxyRepeatsEvents = "proxy-repeats-events":
        "A proxy resumes a watch from its start.",
    ProxyKeepsCache = "proxy-keeps-cache":
        "A proxy does not invalidate a client's cache when its node is lost.",
    ProxyKeepsCachedRead = "proxy-keeps-cached-read":
        "A proxy lets a client cache the repeated reply to a read.",
    ProxyIgnoresFailedLogin = "proxy-ignores-failed-login":
        "A proxy continues although the repeated login has failed.",
    ProxyResendsForClosedClient = "proxy-resends-for-closed-client":
        "A proxy sends a write after its client has timed out and left.",
    UnchainedPopWaits = "unchained-pop-waits":
        "A node lets a proxy's pipelined pop wait for an element, although it was not chained.",
    BatchUserIsDecidedOnce = "batch-user-is-decided-once":
        "The user that batches state keeps its rights after a change of users.",
    ProxyOverlooksDeadLink = "proxy-overlooks-dead-link":
        "A proxy keeps waiting on a link whose packets are dropped while its node is healthy.",
    ProxyLeavesSessionOpen = "proxy-leaves-session-open":
        "A write that got INDOUBT from a proxy can take effect after the client's later writes.",
    ProxyStopsMidPipeline = "proxy-stops-mid-pipeline":
        "A proxy that stops closes a connection after a part of a pipeline has run.",
    ProxyWatchesAfresh = "proxy-watches-afresh":
        "A proxy repeats a WATCH without its original revisions.",
    CarriedWatchMissesCreation = "carried-watch-misses-creation":
        "A repeated WATCH misses a key that was created and deleted during the failover.",
    ProxyReportsDoubtAsRefusal = "proxy-reports-doubt-as-refusal":
        "A proxy answers LOADING for a write that may have run.",
    KeepsSubscriberCounts = "keeps-subscriber-counts":
        "PUBLISH still counts the last subscriber of a channel that has left another node.",
    IdleLeaderLogsNoTime = "idle-leader-logs-no-time":
        "An idle leader logs nothing until the next deadline, so a successor's clock can lag.",
    ScriptReadsNotTracked = "script-reads-not-tracked":
        "A tracking client is not told when a key that its script has read changes.",
    CensusSkipsPeers = "census-skips-peers":
        "CLIENT LIST leaves out the answers of the other nodes.",
    EvictsChangedKey = "evicts-changed-key":
        "An eviction deletes a key that was written after the leader chose it.",
    EtcdLeaseEndsByKeys = "etcd-lease-ends-by-keys":
        "Each key of one of etcd's leases is deleted in a revision of its own.",
    EtcdProgressOvertakes = "etcd-progress-overtakes":
        "A watch stream reports progress although a watcher still has events to get.",
}

#[cfg(feature = "testing")]
thread_local! {
    static ON: Cell<Option<Mutation>> = const { Cell::new(None) };
}

/// Whether the mutation is enabled on this thread. In shipped builds this is a constant `false`.
#[cfg(feature = "testing")]
#[inline]
pub fn is_on(mutation: Mutation) -> bool {
    ON.get() == Some(mutation)
}

/// Whether the mutation is enabled on this thread. In shipped builds this is a constant `false`.
#[cfg(not(feature = "testing"))]
#[inline(always)]
pub const fn is_on(_: Mutation) -> bool {
    false
}

/// Calls `run` with one mutation enabled on this thread, or with none.
#[cfg(feature = "testing")]
pub fn with<T>(mutation: Option<Mutation>, run: impl FnOnce() -> T) -> T {
    /// Restores the previous mutation, also after a panic.
    struct Off(Option<Mutation>);
    impl Drop for Off {
        fn drop(&mut self) {
            ON.set(self.0);
        }
    }
    let _off = Off(ON.replace(mutation));
    run()
}

#[cfg(all(test, feature = "testing"))]
mod tests {
    use super::*;

    #[test]
    fn with_restores_the_rule_after_a_return_or_panic() {
        let on = || is_on(Mutation::VotesTwice);
        assert!(with(Some(Mutation::VotesTwice), on));
        assert!(!with(Some(Mutation::VoteNotSaved), on));
        let panicked = std::panic::catch_unwind(|| {
            with(Some(Mutation::VotesTwice), || std::panic::resume_unwind(Box::new(())));
        });
        assert!(panicked.is_err());
        assert!(!on());
    }

    #[test]
    fn names_are_unique() {
        let mut names: Vec<_> = Mutation::ALL.iter().map(|mutation| mutation.name()).collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), Mutation::ALL.len());
    }
}
