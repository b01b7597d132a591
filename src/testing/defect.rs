//! Further mutations. [`Mutation`](super::Mutation) is public and exhaustive, so it cannot grow.

#[cfg(feature = "testing")]
use std::cell::Cell;

/// A rule that can be broken on purpose.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Defect {
    EarlyTimestamp,
    TrialIsVisible,
    TrialSkipsUnapplied,
    SnapshotDropsParts,
    SnapshotDropsMemoryLimit,
    AnnouncesBeforeSync,
    AnnouncesToMinority,
    ReadIgnoresAnnouncement,
    WatchMissesCreation,
    SnapshotDropsCreations,
    TrialDropsParts,
    ClockFromAnyTerm,
    RestartIgnoresLag,
    SnapshotResetsSettings,
    SubscribesAtOnce,
    RefusesAtOnce,
    AnonymousWriteUnchecked,
    LoginIsNotConfirmed,
    OomIgnoresPipeline,
    LeaseCountsOutage,
}

/// Each defect with its name in tables and its description.
#[cfg(feature = "testing")]
pub(crate) const ALL: &[(Defect, &str, &str)] = &[
    (
        Defect::EarlyTimestamp,
        "early-timestamp",
        "A write that waited for a script gets the time at which that script started.",
    ),
    (Defect::TrialIsVisible, "trial-is-visible", "Reads see the writes of a running script."),
    (
        Defect::TrialSkipsUnapplied,
        "trial-skips-unapplied",
        "A script runs without the effects of the entries that are not applied yet.",
    ),
    (
        Defect::SnapshotDropsParts,
        "snapshot-drops-parts",
        "A snapshot replaces the first parts of a script's outcome without containing them.",
    ),
    (
        Defect::SnapshotDropsMemoryLimit,
        "snapshot-drops-memory-limit",
        "A node that loads a snapshot accepts writes that the others refuse for lack of memory.",
    ),
    (
        Defect::AnnouncesBeforeSync,
        "announces-before-sync",
        "A leader lets followers commit entries that its own disk doesn't have yet.",
    ),
    (
        Defect::AnnouncesToMinority,
        "announces-to-minority",
        "A leader lets a follower commit although the two are not a quorum.",
    ),
    (
        Defect::ReadIgnoresAnnouncement,
        "read-ignores-announcement",
        "Reads wait only for the leader's commit index, although a follower's may be higher.",
    ),
    (
        Defect::WatchMissesCreation,
        "watch-misses-creation",
        "Only the client's own node checks whether a watched key was created and deleted again.",
    ),
    (
        Defect::SnapshotDropsCreations,
        "snapshot-drops-creations",
        "A node that loads a snapshot runs a transaction that the others abort.",
    ),
    (
        Defect::TrialDropsParts,
        "trial-drops-parts",
        "A script runs without the effects of an unapplied script whose outcome is in parts.",
    ),
    (
        Defect::ClockFromAnyTerm,
        "clock-from-any-term",
        "A new leader continues from the highest estimate, even if that is of an earlier term.",
    ),
    (
        Defect::RestartIgnoresLag,
        "restart-ignores-lag",
        "After a full restart, the cluster clock jumps ahead by the lag that it had before.",
    ),
    (
        Defect::SnapshotResetsSettings,
        "snapshot-resets-settings",
        "A node that loads a snapshot runs scripts with the default limits.",
    ),
    (
        Defect::SubscribesAtOnce,
        "subscribes-at-once",
        "A new subscriber on a lagging node receives messages that were acknowledged earlier.",
    ),
    (
        Defect::RefusesAtOnce,
        "refuses-at-once",
        "A lagging node refuses a login or a command that an acknowledged change allows.",
    ),
    (
        Defect::AnonymousWriteUnchecked,
        "anonymous-write-unchecked",
        "A lagging node lets a client without a login write after a password was set.",
    ),
    (
        Defect::LoginIsNotConfirmed,
        "login-is-not-confirmed",
        "A login with a removed password on a lagging node stays valid.",
    ),
    (
        Defect::OomIgnoresPipeline,
        "oom-ignores-pipeline",
        "A write is refused although a deletion that was pipelined before it frees memory.",
    ),
    (Defect::LeaseCountsOutage, "lease-counts-outage", "A lease counts down during an outage."),
];

#[cfg(feature = "testing")]
thread_local! {
    static ON: Cell<Option<Defect>> = const { Cell::new(None) };
}

/// A constant `false` in every shipped build.
#[inline(always)]
pub(crate) fn has_defect(_defect: Defect) -> bool {
    #[cfg(feature = "testing")]
    return ON.get() == Some(_defect);
    #[cfg(not(feature = "testing"))]
    false
}

/// Runs something on this thread with the rule broken.
#[cfg(feature = "testing")]
pub(crate) fn with<T>(defect: Defect, run: impl FnOnce() -> T) -> T {
    /// Also restores the rule after a panic.
    struct Restore(Option<Defect>);
    impl Drop for Restore {
        fn drop(&mut self) {
            ON.set(self.0);
        }
    }
    let _restore = Restore(ON.replace(Some(defect)));
    run()
}
