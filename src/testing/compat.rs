//! The mutation API of releases 0.1.0 and 0.2.0, kept so that programs written against it still
//! compile. Its enum is exhaustive and so cannot grow. Everything here forwards to [`bugs`].

#[cfg(any(feature = "testing", doc))]
use super::bugs;

macro_rules! released {
    ($($mutation:ident)*) => {
        /// The released subset of [`bugs::Mutation`].
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum Mutation { $($mutation,)* }

        #[cfg(feature = "testing")]
        impl Mutation {
            /// Every released mutation.
            pub const ALL: &'static [Mutation] = &[$(Mutation::$mutation,)*];

            pub(crate) fn to_internal(self) -> bugs::Mutation {
                match self { $(Mutation::$mutation => bugs::Mutation::$mutation,)* }
            }
        }
    };
}

released! {
    FollowerAcksBeforeSync LeaderCountsBeforeSync MajorityTooSmall CommitsOldTerm LeadsWithoutEntry
    CommitsUnverified SkipsLogMatching TruncatesOnDuplicate TruncationKeepsPending PreVoteIgnoresLog
    SkipsPreVote LeadsUnheard VoteIgnoresLog VotesTwice VoteNotSaved TermNotSaved VoteNotWithheld
    ReadWithoutRound QuestionIsMajority ReadBeforeTermCommits LeaseTooLong VotesInLease
    ContactStampedBeforeRead LeaseFromAnswer OldTermAcksCount AnswerServesLaterQuestion
    WriteOvertakesRead ReadOvertakesWrite ExecIgnoresWatch ExecDiscardsAtWill AppliesDuplicate
    AppliesBehindGap RetryRenumbers NeverSendsAgain MaybeReportedAsFailure GivenUpLeavesGap
    ExpiryByOwnClock LeadsByWallClock AcceptsOldCopy LostDiskTakesPart BootNotSaved CutsCorruption
    SetsOnlyCopyAside IgnoresChecksum TornWriteCounts TornTailStays IgnoresSyncError
    SkipsDirectorySync RenamesUnsynced LosesForeignWrite ZerosOverRecords JointCountsNewHalf
    SkipsJoint ChangesBeforeTermCommits ChangesTwice LearnerCounts PromotesAtOnce
    RemovedLeaderCounts WatchOutlivesInstall WatchResumesTooFar InstallIgnoresTerm
    InstallAckedBeforeDurable SnapshotAheadOfApplied SnapshotForgetsMembers SnapshotForgetsGateways
    SnapshotForgetsSessions SnapshotWithoutDigest SnapshotKeepsNewValues SessionForgetsReplies
    CompactsPastSnapshot RaisesCommandSetAlone TakesCommandsEarly
}

#[cfg(feature = "testing")]
impl Mutation {
    /// See [`bugs::Mutation::name`].
    pub fn name(self) -> &'static str {
        self.to_internal().name()
    }

    /// See [`bugs::Mutation::what`].
    pub fn what(self) -> &'static str {
        self.to_internal().what()
    }
}

/// See [`bugs::is_on`].
#[cfg(feature = "testing")]
#[inline]
pub fn is_on(mutation: Mutation) -> bool {
    bugs::is_on(mutation.to_internal())
}

/// See [`bugs::is_on`].
#[cfg(not(feature = "testing"))]
#[inline(always)]
pub const fn is_on(_: Mutation) -> bool {
    false
}

/// See [`bugs::with`].
#[cfg(feature = "testing")]
pub fn with<T>(mutation: Option<Mutation>, run: impl FnOnce() -> T) -> T {
    bugs::with(mutation.map(Mutation::to_internal), run)
}

#[cfg(all(test, feature = "testing"))]
mod tests {
    use super::*;

    #[test]
    fn released_mutation_enables_the_internal_one() {
        with(Some(Mutation::VotesTwice), || {
            assert!(bugs::is_on(bugs::Mutation::VotesTwice));
            assert!(is_on(Mutation::VotesTwice));
            assert!(!is_on(Mutation::VoteNotSaved));
        });
        assert_eq!(Mutation::VotesTwice.name(), "votes-twice");
    }
}
