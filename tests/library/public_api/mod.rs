//! The public Rust API of release 0.1.0, from its rustdoc JSON. If this stops compiling, so may a
//! user's program.
//!
//! Patterns are exhaustive, so adding a field or a variant to a released type fails here too.
//! Generic methods and signatures are not covered.
#![allow(unused_imports, reason = "importing a path is the test")]

macro_rules! members {
    ($type:ident: $($name:ident)*) => { let _ = || { $(let _ = $type::$name;)* }; };
}

macro_rules! variants {
    ($type:ident: $($name:ident)*) => { let _ = |value: $type| match value { $($type::$name { .. } => {})* }; };
}

macro_rules! fields {
    ($type:ident: $($name:ident)* $(; $rest:tt)?) => { let _ = |$type { $($name: _,)* $($rest)? }: $type| {}; };
}

// Declared after the macros, which it uses.
mod added_in_0_2_0;
mod added_in_0_3_0;
mod added_in_0_4_0;
mod added_in_0_5_0;
mod added_in_0_6_0;

const _: () = {
    use raftkv::limits::{
        ACCEPT_RETRY, ACCEPTS, ADDRESS_BYTES, ADMIN_ANSWERS, ADMIN_BYTES, ADMIN_REQUESTS,
        APPEND_BYTES, APPEND_ENTRIES, APPEND_TURN_BYTES, APPLY_BYTES, ARG_COST_BYTES, ARGS,
        ASIDE_REASON_CHARS, BATCH_BYTES, BROADCASTS, BURIED_BYTES, BURIED_VALUE_BYTES,
        CHECKPOINT_ENTRIES, CHECKPOINT_MS, CHECKPOINTS, CLIENT_AWAITED_COMMANDS,
        CLIENT_CLOSE_TIMEOUT, CLIENT_OUTPUT_BYTES, CLIENT_OUTPUT_PAUSE_BYTES,
        CLIENT_PIPELINE_BYTES, CLIENT_PROGRESS_BYTES, CLIENT_WATCHES, CLIENTS, CLIENTS_MAX,
        CLUSTER_NAME_BYTES, COMMAND_ARGS, COMMAND_BYTES, COMPACT_ENTRIES, COUNTED_DEAD_KEYS,
        DAMAGED_KEPT, DEBUG_SLEEP_S, DIAL_BY_LARGER, DIAL_RETRY_MAX, DIAL_RETRY_MIN,
        DIAL_RETRY_STRANGER, DIAL_TIMEOUT, DISCARD_BYTES, DISCARD_KEYS, ECHO_BYTES,
        ELECTION_TIMEOUT_MS_MAX, ELECTION_TIMEOUT_MS_MIN, ENTRY_WORK, EXPIRE_KEYS, EXPIRE_SESSIONS,
        EXPIRY_ENTRIES, EXPIRY_OVERDUE_MS, EXPORT_DEFERS, EXPORT_PATIENCE, EXPORT_PIECE_BYTES,
        EXPORT_PIECES, FILL_AHEAD_BYTES, FILL_AT_OPEN_BYTES, FILL_SLICE_BYTES, FIRST_PROBE_BYTES,
        FLOAT_BYTES, FLUSHED_CLIENTS, FOUNDING_ALONE, FRAME_BUFFER_KEPT_BYTES, FRAME_BYTES,
        GATEWAY_READ_GROUPS, GATEWAY_WAITING_BYTES, GATEWAY_WINDOW_BATCHES, GATEWAY_WINDOW_BYTES,
        GATHER_BYTES, GONE_PIVOTS_BYTES, GOODBYE_TIMEOUT, GUESTS, HELD_BYTES, HELD_CLIENT_BYTES,
        HELLO_TIMEOUT, HISTORY_BYTES, HISTORY_CHUNK_BYTES, HISTORY_UNHEARD_BYTES,
        HISTORY_UNHEARD_SHARE, IDLE_TIMEOUT_MS_MAX, INLINE_BYTES, INSTALL_ASK_DOUBLINGS,
        INSTALL_FULL_PAUSE, INSTALL_PATIENCE, INSTALL_RETRY_MAX, INSTALL_RETRY_MIN, JOIN_RETRY,
        KEPT_REPLY_DEPTH, KEY_BYTES, KEYS_SLICE, KNOWN_PEERS, KNOWN_STRANGERS, LATENCY_SAMPLES,
        LCS_CELLS, LEADER_READ_REQUESTS, LEASE_KEYS, LEASE_OUTAGE_MS, LEASES, LEASES_BYTES,
        LISTEN_BACKLOG, LISTINGS, LOADING_LOG_BYTES, LOCK_WAIT, LOG_ENTRY_BYTES,
        LOG_EXHAUSTED_BYTES, LOG_INSTALL_TAILS, LOG_SCARCE_BYTES, LOG_STATE_SHARE, LOG_TAIL_BYTES,
        LOG_TAIL_ENTRIES, LOG_TAIL_SHARE, LOG_WRITE_BYTES, LONG_TURN, LOOKUP_RETRY, LOOKUP_WORK,
        MATCH_STEPS, MATCH_STEPS_AT_ONCE, MEMBERS, META_BYTES, MONITORS, NOTICES, OBSERVE_INTERVAL,
        PASSED_WORK, PATTERN_BYTES, PATTERN_COST_BYTES, PATTERNS, PAUSE_MS_MAX, PEER_CONNECTIONS,
        PEER_OUTPUT_BYTES, PEER_SILENCE, PEER_WINDOW_BYTES, PEER_WINDOW_MESSAGES, PUSH_LIMIT_BYTES,
        PUSH_WINDOW_BYTES, PUSHED_BYTES, RANGE_DEAD_KEYS, RANGE_DELETE_KEYS, RANGE_REPLY_BYTES,
        RANGE_REPLY_KEYS, READ_BUDGET_BYTES, READ_SCRATCH_BYTES, RECORD_BYTES, REFUSAL_BYTES,
        REPLY_BYTES, REPLY_DEPTH, REQUEST_TIMEOUT_MS_MAX, RESEND_SHARE, RESTORE_REVISIONS,
        RESTORE_REVISIONS_A_MS, SCAN_KEYS, SCAN_PAGE_KEYS, SEGMENT_BYTES, SEGMENT_BYTES_MAX,
        SEGMENT_BYTES_MIN, SEGMENT_BYTES_MULTIPLE, SEGMENT_PREPARE_BYTES, SESSION_IDLE_MS,
        SESSION_REPLIES, SESSION_REPLY_BYTES, SESSION_REPLY_COST, SESSION_TOKEN_BYTES,
        SESSION_TOUCH_MS, SESSIONS, SESSIONS_BYTES, SLOWLOG_ARGUMENT_BYTES, SLOWLOG_ARGUMENTS,
        SLOWLOG_DEFAULT, SLOWLOG_ENTRIES, SLOWLOG_SHOWN, SNAPSHOT_BACKLOG_BYTES,
        SNAPSHOT_BLOCK_BYTES, SNAPSHOT_BYTES_PER_S, SNAPSHOT_CHUNK_BYTES, SNAPSHOT_HEADER_BYTES,
        SNAPSHOT_IDLE_BYTES_PER_S, SNAPSHOT_LOAD_BYTES, SNAPSHOT_LOG_BYTES,
        SNAPSHOT_LOG_BYTES_DOUBLED, SNAPSHOT_LOG_BYTES_MAX, SNAPSHOT_LOG_BYTES_MIN,
        SNAPSHOT_PACE_SHARE, SNAPSHOT_PACE_SLACK, SNAPSHOT_QUEUE_BYTES, SNAPSHOT_READS,
        SNAPSHOT_RECORD_BYTES, SNAPSHOT_RETRY, SNAPSHOT_SLICE_BYTES, SNAPSHOT_SLICE_KEYS,
        SNAPSHOT_SYNC_BYTES, SNAPSHOT_WINDOW_BYTES, SNAPSHOT_WINDOW_BYTES_MIN,
        SNAPSHOT_WRITE_AHEAD_BYTES, SNAPSHOT_WRITE_BYTES, SNAPSHOTS_KEPT, SPARE_BUFFER_BYTES,
        SPARE_BUFFERS, SPARE_DESCRIPTORS, STOP_TIMEOUT, STORE_PAGE_BYTES, STRAY_LAPSE,
        SUBSCRIBERS_TOLD_BYTES, SWEEP_CLIENTS, SWEEP_INTERVAL, SWEEP_STEP_BYTES, TOLD_CLIENTS,
        TOLD_SHARE, TRACKED_BYTES, TRACKED_FORGOTTEN_BYTES, TRACKED_PREFIXES, TRANSACTION_KEYS,
        TRANSACTION_WORK, TRANSACTIONS_BYTES, TURN_BYTES, TURN_WORK, UNCOMMITTED_BYTES,
        VALUE_BYTES, WAITING_CLIENTS, WARMED_KEYS, WATCH_BYTES, WATCH_CATCH_UP_BYTES,
        WATCH_MARK_INTERVAL, WATCH_MARKS, WATCH_SLICE_BYTES, WATCHED_KEY_BYTES, WATCHES_BYTES,
        WITHHELD_MESSAGES,
    };
};

const _: () = {
    use raftkv::testing::mark::{Mark, reached};
    variants!(Mark: FoundingElection HurriedPreVote PreVoteLeaderHeard PreVoteLogBehind
        VoteLogBehind VoteGivenAway VoteAskedAgain CandidateAwaitsDisk WithheldDropped
        DeposedLeaderTold LeaderLostQuorum PartAnswered ConflictHint ConflictStale DuplicateEntry
        LogTruncated TruncatedWhileWriting OldTermNotCounted WindowClosed FullLogRefusesEntry
        StalledDiskHandsOver FullDiskHandsOver TransferAborted TransferTaken ClockFromVotes
        ClockFromWall SnapshotInstalled StepDownWithReads RemoteReadsForgotten EarlyRead LeaseRead
        VoteAwaitsLease ReadAskedAgain ReadAnswerLate ReadAwaitsApply ParkedInParts BatchInterrupted
        TurnBehindLongOne ReadsCutShort ReadPutOff ReadTimedOut CommandParked ParkedFreedByTimeOut
        ReadJoinsBatch BatchEmptied EmptiedTookEffect GivenUpTookEffect UnnumberedTimedOut GapSeen
        GapSentAgain SessionRepeat SessionExpired SessionGap DuplicateBatch DeadEpoch NewEpoch
        GrowthRefused GrowthEmptied CommandSetRaised CommandNotYet ExpiryEntry ReadAwaitsExpiry
        ClockWordLate JointInherited DirectoryRecorded LearnerPromoted MemberReplaced LeaderLeaves
        LeftCandidate FarewellTold QuorumAtRisk MemberReadmitted InstallNotNeeded SnapshotDoubted
        OldCopyTold LostDiskTold DirectoryInUse TornTailCut TornWriteIncomplete TailRewritten
        SealFound CorruptionRefused SegmentRolled NextSegmentFound HeldForZeros DamageSetAside
        DiskFull RoomExhausted);
};

const _: () = {
    use raftkv::testing::mutation::{Mutation, is_on};
    variants!(Mutation: FollowerAcksBeforeSync LeaderCountsBeforeSync MajorityTooSmall
        CommitsOldTerm LeadsWithoutEntry CommitsUnverified SkipsLogMatching TruncatesOnDuplicate
        TruncationKeepsPending PreVoteIgnoresLog SkipsPreVote LeadsUnheard VoteIgnoresLog VotesTwice
        VoteNotSaved TermNotSaved VoteNotWithheld ReadWithoutRound QuestionIsMajority
        ReadBeforeTermCommits LeaseTooLong VotesInLease ContactStampedBeforeRead LeaseFromAnswer
        OldTermAcksCount AnswerServesLaterQuestion WriteOvertakesRead ReadOvertakesWrite
        ExecIgnoresWatch ExecDiscardsAtWill AppliesDuplicate AppliesBehindGap RetryRenumbers
        NeverSendsAgain MaybeReportedAsFailure GivenUpLeavesGap ExpiryByOwnClock LeadsByWallClock
        AcceptsOldCopy LostDiskTakesPart BootNotSaved CutsCorruption SetsOnlyCopyAside
        IgnoresChecksum TornWriteCounts TornTailStays IgnoresSyncError SkipsDirectorySync
        RenamesUnsynced LosesForeignWrite ZerosOverRecords JointCountsNewHalf SkipsJoint
        ChangesBeforeTermCommits ChangesTwice LearnerCounts PromotesAtOnce RemovedLeaderCounts
        WatchOutlivesInstall WatchResumesTooFar InstallIgnoresTerm InstallAckedBeforeDurable
        SnapshotAheadOfApplied SnapshotForgetsMembers SnapshotForgetsGateways
        SnapshotForgetsSessions SnapshotWithoutDigest SnapshotKeepsNewValues SessionForgetsReplies
        CompactsPastSnapshot RaisesCommandSetAlone TakesCommandsEarly);
};

const _: () = {
    use raftkv::testing::{Mark, Mutation, is_on, reached};
    variants!(Mark: FoundingElection HurriedPreVote PreVoteLeaderHeard PreVoteLogBehind
        VoteLogBehind VoteGivenAway VoteAskedAgain CandidateAwaitsDisk WithheldDropped
        DeposedLeaderTold LeaderLostQuorum PartAnswered ConflictHint ConflictStale DuplicateEntry
        LogTruncated TruncatedWhileWriting OldTermNotCounted WindowClosed FullLogRefusesEntry
        StalledDiskHandsOver FullDiskHandsOver TransferAborted TransferTaken ClockFromVotes
        ClockFromWall SnapshotInstalled StepDownWithReads RemoteReadsForgotten EarlyRead LeaseRead
        VoteAwaitsLease ReadAskedAgain ReadAnswerLate ReadAwaitsApply ParkedInParts BatchInterrupted
        TurnBehindLongOne ReadsCutShort ReadPutOff ReadTimedOut CommandParked ParkedFreedByTimeOut
        ReadJoinsBatch BatchEmptied EmptiedTookEffect GivenUpTookEffect UnnumberedTimedOut GapSeen
        GapSentAgain SessionRepeat SessionExpired SessionGap DuplicateBatch DeadEpoch NewEpoch
        GrowthRefused GrowthEmptied CommandSetRaised CommandNotYet ExpiryEntry ReadAwaitsExpiry
        ClockWordLate JointInherited DirectoryRecorded LearnerPromoted MemberReplaced LeaderLeaves
        LeftCandidate FarewellTold QuorumAtRisk MemberReadmitted InstallNotNeeded SnapshotDoubted
        OldCopyTold LostDiskTold DirectoryInUse TornTailCut TornWriteIncomplete TailRewritten
        SealFound CorruptionRefused SegmentRolled NextSegmentFound HeldForZeros DamageSetAside
        DiskFull RoomExhausted);
    variants!(Mutation: FollowerAcksBeforeSync LeaderCountsBeforeSync MajorityTooSmall
        CommitsOldTerm LeadsWithoutEntry CommitsUnverified SkipsLogMatching TruncatesOnDuplicate
        TruncationKeepsPending PreVoteIgnoresLog SkipsPreVote LeadsUnheard VoteIgnoresLog VotesTwice
        VoteNotSaved TermNotSaved VoteNotWithheld ReadWithoutRound QuestionIsMajority
        ReadBeforeTermCommits LeaseTooLong VotesInLease ContactStampedBeforeRead LeaseFromAnswer
        OldTermAcksCount AnswerServesLaterQuestion WriteOvertakesRead ReadOvertakesWrite
        ExecIgnoresWatch ExecDiscardsAtWill AppliesDuplicate AppliesBehindGap RetryRenumbers
        NeverSendsAgain MaybeReportedAsFailure GivenUpLeavesGap ExpiryByOwnClock LeadsByWallClock
        AcceptsOldCopy LostDiskTakesPart BootNotSaved CutsCorruption SetsOnlyCopyAside
        IgnoresChecksum TornWriteCounts TornTailStays IgnoresSyncError SkipsDirectorySync
        RenamesUnsynced LosesForeignWrite ZerosOverRecords JointCountsNewHalf SkipsJoint
        ChangesBeforeTermCommits ChangesTwice LearnerCounts PromotesAtOnce RemovedLeaderCounts
        WatchOutlivesInstall WatchResumesTooFar InstallIgnoresTerm InstallAckedBeforeDurable
        SnapshotAheadOfApplied SnapshotForgetsMembers SnapshotForgetsGateways
        SnapshotForgetsSessions SnapshotWithoutDigest SnapshotKeepsNewValues SessionForgetsReplies
        CompactsPastSnapshot RaisesCommandSetAlone TakesCommandsEarly);
};

const _: () = {
    use raftkv::types::{
        BatchSeq, Boot, ClientId, ClusterId, ClusterTime, CommandSet, Divergence, Identity,
        Incarnation, Instant, LeaseId, Lineage, LogIndex, LogRoom, Nonce, ReadRound, RequestSeq,
        Revision, Room, ServerId, SessionId, SnapshotId, SnapshotKind, SnapshotReader, Term,
        WalSeq, WallClock,
    };
    members!(ClusterId: ZERO next prev from_name of_lineage);
    members!(Lineage: ZERO next prev);
    members!(ServerId: ZERO next prev);
    members!(Incarnation: ZERO next prev);
    members!(Boot: ZERO next prev);
    members!(Nonce: ZERO next prev);
    members!(Term: ZERO next prev);
    members!(LogIndex: ZERO next prev plus);
    members!(WalSeq: ZERO next prev);
    members!(Revision: ZERO next prev signed);
    members!(BatchSeq: ZERO next prev);
    members!(ReadRound: ZERO next prev);
    members!(SessionId: ZERO next prev);
    members!(LeaseId: ZERO next prev);
    members!(RequestSeq: ZERO next prev);
    members!(WallClock: ZERO next prev);
    members!(ClusterTime: ZERO next prev plus_ms);
    members!(Instant: ZERO next prev after since NEVER);
    variants!(Room: Ample Scarce Exhausted);
    members!(LogRoom: is_starved);
    fields!(LogRoom: state entry_bytes);
    fields!(ClientId: slot generation);
    fields!(Identity: cluster server incarnation boot nonce);
    fields!(Divergence: index own majority);
    fields!(SnapshotId: index term);
    variants!(SnapshotKind: Own Received);
    variants!(SnapshotReader: Load Peer Client);
    members!(CommandSet: FIRST);
};

const _: () = {
    use raftkv::config::{
        ClientConfig, ClusterConfig, Config, LimitsConfig, ListenConfig, LogConfig, Mistake,
        NodeConfig, NotifyFlags, Overrides, RaftConfig, Readmit, Redirect, StorageConfig, SyncMode,
        address_problem,
    };
    fields!(Mistake: line key problem);
    members!(NotifyFlags: GENERIC STRING EXPIRED KEYSPACE KEYEVENT parse contains);
    fields!(ClientConfig: request_timeout idle_timeout notify_keyspace_events debug_commands
        redirect);
    fields!(ClusterConfig: name nodes readmit);
    members!(Config: parse single own client_listen peer_listen);
    fields!(Config: id data_dir cluster join listen raft client storage limits log);
    fields!(LimitsConfig: max_memory max_clients turn_work);
    fields!(ListenConfig: client peer http);
    fields!(LogConfig: level file);
    fields!(NodeConfig: id peer client http);
    fields!(RaftConfig: election_timeout heartbeat lease);
    variants!(Readmit: Manual Auto);
    variants!(Redirect: None Moved);
    fields!(StorageConfig: sync segment_bytes snapshot_log_bytes);
    variants!(SyncMode: Auto Uring Thread);
    fields!(Overrides: id data_dir join);
};

const _: () = {
    use raftkv::proto::admin::{
        Addresses, Admin, AdminId, AdminRequest, Answer, pack_words, unpack_words,
    };
    fields!(Addresses: peer client http);
    fields!(Admin: request dry_run);
    variants!(AdminRequest: Add Remove Promote Replace Move Transfer);
    fields!(AdminId: boot number);
    members!(Answer: parts from_parts);
    variants!(Answer: Done Text Refused);
};

const _: () = {
    use raftkv::proto::args::{Args, ArgsIter, push_arg};
    members!(Args: new checked len is_empty get iter behind first encoded);
};

const _: () = {
    use raftkv::proto::batch::{Batch, BatchBuilder, BatchCommand, Standing};
    variants!(Standing: Whole GivenUp RefusedDisk RefusedMemory);
    members!(Batch: decode len is_empty commands emptied);
    fields!(Batch: id standing; ..);
    fields!(BatchCommand: code args);
    members!(BatchBuilder: push fits len is_empty bytes finish);
};

const _: () = {
    use raftkv::proto::entry::{Entry, EntryKind, HardState, LogWrite, Recovered};
    members!(EntryKind: from_code);
    variants!(EntryKind: Empty Batch Membership CommandSet);
    fields!(Entry: index term time kind payload);
    fields!(HardState: current_term voted_for);
    members!(LogWrite: is_empty);
    fields!(LogWrite: reset truncate_from entries hard_state);
    fields!(Recovered: identity lineage hard_state snapshot entries known_peers recovering);
};

const _: () = {
    use raftkv::proto::frame::{
        ClientTag, FLAG_IN_SESSION, FLAG_MORE, FRAME_VERSION, Frame, FrameDecoder, FrameError,
        FrameKind, HEADER_BYTES, PREFACE, PREFACE_BYTE, SessionMark, encode_client_reply,
        encode_frame,
    };
    members!(FrameKind: from_code);
    variants!(FrameKind: Hello HelloRefused Peer ClientRequest ClientReply);
    fields!(Frame: kind flags payload);
    variants!(FrameError: BadPreface UnknownVersion TooLarge Empty ReservedNotZero UnknownKind
        BadChecksum Truncated BadMark);
    members!(FrameDecoder: new decode pending_bytes);
    members!(ClientTag: BYTES encode decode);
    fields!(ClientTag: session sequence);
    members!(SessionMark: BYTES tag encode decode);
    fields!(SessionMark: session number awaited);
};

const _: () = {
    use raftkv::proto::hello::{Hello, HelloError, HelloRefused, PROTOCOL_VERSION, Refusal, Role};
    variants!(Role: Peer Client);
    members!(Hello: client encode decode);
    fields!(Hello: role cluster sender receiver sender_incarnation receiver_incarnation boot nonce
        membership_index lineage is_blank command_set);
    variants!(HelloError: Version Truncated TrailingBytes BadFlag UnknownRole TextTooLong
        TextNotUtf8);
    members!(Refusal: is_stranger);
    variants!(Refusal: Unknown Malformed Version Cluster Receiver ReceiverIncarnation Sender
        LostDisk Role OldCopy Lineage DiskFull CommandSet InUse);
    members!(HelloRefused: encode decode);
    fields!(HelloRefused: code text);
};

const _: () = {
    use raftkv::proto::inline::{UnbalancedQuotes, split_line};
};

const _: () = {
    use raftkv::proto::integer::{parse_integer, push_integer};
};

const _: () = {
    use raftkv::proto::kept_reply::{decode_reply, encode_reply};
};

const _: () = {
    use raftkv::proto::message::{
        AppendEntries, AppendEntriesResponse, AppendOutcome, BatchId, Envelope, GatewayId,
        GrowthRefusal, InstallOutcome, InstallSnapshot, InstallSnapshotResponse, Message, Packet,
        ReadId, RequestVote, Vote,
    };
    fields!(Envelope: cluster from from_incarnation to to_incarnation);
    fields!(Packet: envelope message);
    variants!(Message: RequestVote Vote AppendEntries AppendEntriesResponse TimeoutNow Forward
        ReadIndex Admin AdminResponse ReadIndexResponse Checkpoint InstallSnapshot
        InstallSnapshotResponse);
    fields!(ReadId: boot number);
    fields!(RequestVote: term pre_vote transfer bootstrap last_log_index last_log_term);
    fields!(Vote: term pre_vote granted cluster_time wall);
    variants!(GrowthRefusal: Disk Memory);
    fields!(AppendEntries: term prev_log_index prev_log_term leader_commit read_round cluster_time
        refuses_growth entries);
    fields!(AppendEntriesResponse: term read_round room outcome);
    variants!(AppendOutcome: Match Conflict);
    fields!(InstallSnapshot: term snapshot offset total cluster_time bytes);
    fields!(InstallSnapshotResponse: term snapshot asked outcome);
    variants!(InstallOutcome: Next Refused);
    fields!(GatewayId: server incarnation admitted);
    fields!(BatchId: gateway epoch seq);
};

const _: () = {
    use raftkv::proto::peer_message::{PeerError, decode, encode};
    variants!(PeerError: Truncated TrailingBytes UnknownKind BadField);
};

const _: () = {
    use raftkv::proto::record::{
        ALIGN, Body, Decoded, HEADER_BYTES, Record, RecordDecoder, RecordError, SegmentKey,
        check_chunks, decode, encode,
    };
    fields!(SegmentKey: number salt);
    members!(Body: encoded_len);
    variants!(Body: Entry HardState Truncation Continues Seal Reset Continued);
    fields!(Record: write ends_write body);
    variants!(Decoded: Record Blank Incomplete);
    variants!(RecordError: TooLong OtherSegment BadChecksum UnknownKind BadPayload);
    members!(RecordDecoder: new push next_record);
};

const _: () = {
    use raftkv::proto::reply::{
        Protocol, Reply, escape_echo, push_bulk, push_count, push_nil, push_number,
    };
    variants!(Protocol: Resp2 Resp3);
    members!(Reply: OK bulk count held_bytes encode size_hint);
    variants!(Reply: Simple Error Integer Bulk Word Text Nil NilArray Encoded Array Items Set Map);
};

const _: () = {
    use raftkv::proto::reply_decoder::{ReplyDecoder, ReplyError, Value};
    variants!(Value: Simple Error Integer Bulk Text Nil Array Map Set Push Double Boolean
        BigNumber);
    variants!(ReplyError: UnknownType BadLength BadNumber BadLineEnd LineTooLong TooDeep TooLarge);
    members!(ReplyDecoder: new decode is_within_reply);
};

const _: () = {
    use raftkv::proto::resp::{Decoded, ProtocolError, Refusal, RequestDecoder};
    variants!(Decoded: Incomplete Command Refused Closed);
    members!(Refusal: reply);
    variants!(Refusal: CommandTooLarge);
    members!(ProtocolError: reply);
    variants!(ProtocolError: InvalidMultibulkLength InvalidBulkLength ExpectedDollar ExpectedBulkEnd
        TooBigCountLine TooBigBulkLine TooBigInline UnbalancedQuotes ZeroByte Http NotText);
    members!(RequestDecoder: new held_bytes decode);
};

const _: () = {
    use raftkv::proto::snapshot::{
        BLOCK_HEADER_BYTES, FORMAT_VERSION, MAGIC, Section, SnapshotEnd, SnapshotError,
        SnapshotFault, SnapshotHeader, SnapshotRecord,
    };
    variants!(Section: Sessions Leases);
    fields!(SnapshotHeader: cluster id membership_index membership clock revision digest used_bytes
        command_set gateways);
    members!(SnapshotRecord: encoded_len);
    fields!(SnapshotRecord: key value revision deadline is_early);
    fields!(SnapshotEnd: records bytes);
    fields!(SnapshotError: offset fault);
    variants!(SnapshotFault: BadLength BadKind NotZero BadNumber BadMagic BadChecksum UnknownVersion
        BadHeader BadRecord BadSection DuplicateKey OutOfOrder BadCount Cut TrailingBytes);
};

const _: () = {
    use raftkv::proto::snapshot_decoder::{SnapshotDecoder, SnapshotItem};
    variants!(SnapshotItem: Header Section Record End);
    members!(SnapshotDecoder: new of_store duplicate decode finish bytes);
};

const _: () = {
    use raftkv::proto::snapshot_encoder::SnapshotEncoder;
    members!(SnapshotEncoder: new section record finish records bytes);
};

const _: () = {
    use raftkv::kv::admin::parse;
};

const _: () = {
    use raftkv::kv::capture::SnapshotProgress;
    fields!(SnapshotProgress: id records total_records bytes backlog_bytes);
};

const _: () = {
    use raftkv::kv::clients::{
        ClientCommand, ClientKind, Kill, List, Paused, ReplyMode, kill, list, pause, redirects,
        reply_mode, unblock,
    };
    variants!(ClientCommand: List Kill Pause Unpause Reply Unblock Nothing GetRedir TrackingInfo
        Capa);
    variants!(ClientKind: Normal Peer PubSub);
    variants!(List: All Kind Ids);
    fields!(Kill: is_old_form id kind address local_address includes_self);
    variants!(Paused: Writes All);
    variants!(ReplyMode: On Off Skip);
};

const _: () = {
    use raftkv::kv::cluster::{ClusterCommand, SLOTS, key_slot};
    members!(ClusterCommand: is_cluster);
    variants!(ClusterCommand: Info MyId Nodes Slots Shards KeySlot MasterAddress Masters Master
        Replicas Sentinels);
};

const _: () = {
    use raftkv::kv::command::{
        CODE_LIMIT, Check, Command, ConnectionCommand, Flags, Group, Handler, Keys, NEVER_LOGGED,
        ReadContext, WriteContext, all, by_code, lookup, named, resolve,
    };
    members!(Command: is_write grows takes);
    fields!(Command: name code arity flags keys group since complexity summary usage tips
        subcommands handler);
    variants!(Handler: Write Read Connection Container);
    fields!(WriteContext: store);
    fields!(ReadContext: store now luck is_logged);
    variants!(ConnectionCommand: Ping Echo Quit Select Multi Exec Discard Watch Unwatch KWatch
        KUnwatch Subscribe PSubscribe Unsubscribe PUnsubscribe PubSubChannels PubSubNumSub
        PubSubNumPat Monitor Hello Command Help SessionDo CommandCount CommandInfo CommandDocs
        CommandList CommandGetKeys ClientId ClientSetName ClientGetName ClientSetInfo ClientTracking
        ClientCaching ClientInfo ClientReadMode Client Cluster Server Info ConfigGet Role ReadOnly
        ReadWrite RaftInfo RaftNodes RaftHealth RaftAdmin RaftSnapshot RaftExport);
    members!(Flags: NONE WRITE READONLY DENYOOM ADMIN NOSCRIPT LOADING STALE FAST NO_AUTH ALLOW_BUSY
        SKIP_SLOWLOG PUBSUB CATEGORY_ADMIN CATEGORY_DANGEROUS CATEGORY_KEYSPACE CATEGORY_CONNECTION
        and contains);
    members!(Keys: NONE one all two of_subcommand of);
    fields!(Keys: first last step access second);
    members!(Group: name);
    variants!(Group: Generic String Bitmap Connection Server Transactions PubSub Scripting Sentinel
        Cluster Raft);
};

const _: () = {
    use raftkv::kv::command_set::{Build, THIS, decode, encode};
    members!(Build: newest needed needed_in_log);
    fields!(Build: known newer);
};

const _: () = {
    use raftkv::kv::connection::{
        ClientAttribute, Hello, ReadMode, client_attribute, hello, read_mode,
    };
    fields!(Hello: protocol name);
    variants!(ClientAttribute: LibraryName LibraryVersion);
    variants!(ReadMode: Linearizable Lease Stale);
};

const _: () = {
    use raftkv::kv::error::CommandError;
    members!(CommandError: message is_found_early reply);
    variants!(CommandError: NotYet UnknownCommand UnknownSubcommand WrongArity WrongCount
        TooManyArguments Syntax NotAnInteger InvalidExpire IncrementOverflow DecrementOverflow
        ValueTooLong KeyTooLong ChannelTooLong UnsupportedOption NxWithCondition GtWithLt
        NotAnInteger32 DatabaseRange ProtocolNotAnInteger ProtocolUnsupported HelloOption
        WrongPassword ClientName ClientAttribute ReadMode InvalidCommand InvalidArgumentCount NoKeys
        ServerId Address NotAFloat NotFinite OffsetRange BitOffset BitValue LcsLenAndIdx LcsTooLarge
        NoSuchKey NoLease LeaseExists TooManyLeases TooManyLeasedKeys SameKey NestedMulti
        ExecWithoutMulti DiscardWithoutMulti WatchInMulti NotInMulti WhileSubscribed WhileMonitoring
        TooManyClients MonitorInMulti TooManyPrefixes PrefixWithoutBroadcast PrefixOverlap
        OptInAndOut OptWithBroadcast NoRedirectTarget SwitchesBroadcast SwitchesOpt
        CachingWithoutOpt CachingYes CachingNo Aborted TransactionTooLong WatchTooWide
        TransactionTooWide TransactionKeys TransactionsFull IdleTime Frequency InvalidCursor
        ValuesReply TransactionTakesLong RangeReply RangeKeys RangeDelete RangeDead PatternTooLong
        Matching ScanPage TooManyNames RequestTooLong TimeoutNotAnInteger TimeoutNegative NoPassword
        SwapIndex NoShutdown FlushMode NotBusy NoRewrite UnknownParameter Parameter SlowlogCount
        DebugOff ClientType ClientId ClientIdPositive NoSuchUser NoSuchClient PauseMode
        UnblockReason SubcommandSyntax Moved Redirect);
};

const _: () = {
    use raftkv::kv::export::{ExportedPiece, parse};
    fields!(ExportedPiece: snapshot offset length);
};

const _: () = {
    use raftkv::kv::gateways::{Gateways, Verdict};
    variants!(Verdict: Apply Duplicate Gap Stranger);
    members!(Gateways: admit rows of_rows);
};

const _: () = {
    use raftkv::kv::glob::{literal_prefix, matches, matches_counted};
};

const _: () = {
    use raftkv::kv::history::{Change, ChangeKind, History, Position};
    variants!(ChangeKind: Set Appended Deadline Deleted Expired Cleared Message);
    fields!(Change: revision kind command key value deadline);
    members!(Position: END);
    members!(History: floor bytes end behind_revision next bytes_behind has);
};

const _: () = {
    use raftkv::kv::in_session::{
        InSession, REPLY_FORGOTTEN, SESSION_GAP, SESSION_OVER, parse_do, sent,
    };
    members!(InSession: new row args);
};

const _: () = {
    use raftkv::kv::introspection::{commands, count, docs, get_keys, help, info, list};
};

const _: () = {
    use raftkv::kv::latency::{BUCKETS, bucket, bucket_end_us};
};

const _: () = {
    use raftkv::kv::leases::{Lease, Leases};
    fields!(Lease: ttl_ms deadline keys);
    members!(Leases: count keys bytes get ids of_key);
};

const _: () = {
    use raftkv::kv::loader::Loader;
    members!(Loader: new feed bytes give_up finish);
};

const _: () = {
    use raftkv::kv::luck::Luck;
    members!(Luck: new draw);
};

const _: () = {
    use raftkv::kv::machine::{SnapshotContext, StateMachine};
    members!(StateMachine: store last_applied digest command_set raise begin bound_history admit
        warm execute begin_snapshot snapshot_slice abandon_snapshot snapshot_progress discard bury
        has_graveyard is_crowded free_slice);
    fields!(SnapshotContext: cluster membership_index membership);
};

const _: () = {
    use raftkv::kv::manual::{ENTRIES, Entry, entry};
    fields!(Entry: name replies errors differs);
};

const _: () = {
    use raftkv::kv::monitor::{is_shown, line};
};

const _: () = {
    use raftkv::kv::pubsub::{PUBLISH, count_receivers, events};
};

const _: () = {
    use raftkv::kv::scan::{ListedSlice, first_listed, is_listing, list_slice};
    fields!(ListedSlice: count next);
};

const _: () = {
    use raftkv::kv::server::{Debug, ServerCommand, debug, slowlog_count, wait};
    variants!(ServerCommand: Time Wait Auth Reset ConfigSet ConfigResetStat ConfigRewrite Debug
        Shutdown LastSave BackgroundSave Save Nothing NoFunctions FunctionStats ScriptExists
        SlowlogGet SlowlogLen SlowlogReset LatencyLatest LatencyHistory LatencyReset LatencyDoctor
        LatencyHistogram MemoryDoctor MemoryStats);
    variants!(Debug: Sleep SetActiveExpire Protocol Error Log);
};

const _: () = {
    use raftkv::kv::sessions::{Sessions, Verdict};
    variants!(Verdict: Next Kept Forgotten Gap Over);
    members!(Sessions: len is_empty bytes);
};

const _: () = {
    use raftkv::kv::store::{Item, Store};
    fields!(Item: value revision deadline);
    members!(Store: leases new work clock advance_clock revision len dead expiring is_empty
        used_bytes next_deadline history expire_due get revision_of length_of contains iter_from
        walk_from walk_down_from scan_start scan_cursor bytes_of set append patch set_deadline
        delete sessions clear stored);
};

const _: () = {
    use raftkv::kv::tracking::{Mode, Tracking, add_prefixes, caching, parse, read_keys};
    variants!(Mode: All OptIn OptOut Broadcast);
    fields!(Tracking: mode redirect prefixes noloop);
};

const _: () = {
    use raftkv::kv::transaction::{Composite, Effect};
    members!(Effect: of row);
    variants!(Effect: Reads Writes Grows);
    members!(Composite: new push_command push_reply args);
};

const _: () = {
    use raftkv::kv::watches::{
        Watch, as_arrays, parse, push_change, push_compacted, push_progress,
    };
    fields!(Watch: prefix from);
};

const _: () = {
    use raftkv::kv::work::{Until, Work};
    members!(Work: add until is_over);
};

const _: () = {
    use raftkv::raft::change::{Change, ChangeRefused, Plan, addresses_of};
    variants!(Change: Add Readmit Remove Promote Move);
    members!(ChangeRefused: is_passing);
    variants!(ChangeRefused: NotLeader NotReady Underway Transferring LogFull BadId TooMany IdTaken
        AddressTaken NotMember LastVoter QuorumAtRisk NotSuccessor);
    members!(Plan: keeps_quorum);
    fields!(Plan: target voters in_touch);
};

const _: () = {
    use raftkv::raft::clock::ClusterClock;
    members!(ClusterClock: new estimate hear observe_wall wall lead slew until);
};

const _: () = {
    use raftkv::raft::durability::Durability;
    members!(Durability: new durable_index hard_state_seq is_persisted is_hard_state_persisted stall
        took append truncate_from reset save_hard_state take_write persisted);
};

const _: () = {
    use raftkv::raft::log::{Base, Log};
    fields!(Base: last time);
    members!(Log: new base bytes largest_bytes first_index last_index last_term last_time last entry
        term_at includes append truncate_from compact reset index_past slice last_possible_match
        is_up_to_date);
};

const _: () = {
    use raftkv::raft::membership::{Member, Membership};
    members!(Member: is_met is_learner is_awaiting_promotion);
    fields!(Member: id incarnation admitted voter outgoing_voter promote replaces peer client http);
    members!(Membership: new nobody is_empty members member is_joint voters is_voter encode decode);
};

const _: () = {
    use raftkv::raft::progress::Progress;
    members!(Progress: new answered heard_part under_way is_open is_probed is_full sent probed
        matched conflicted restart send_snapshot restart_without_snapshot refused_snapshot
        takes_snapshot needs_behind sending is_taking is_sent);
    fields!(Progress: match_index next_index last_heard has_answered room read_round commit_told
        round_told; ..);
};

const _: () = {
    use raftkv::raft::sending::Sending;
    members!(Sending: new snapshot total next_piece answered is_moving is_stalled look_after ask);
};

const _: () = {
    use raftkv::raft::{Action, Founder, Piece, Raft, RoleName, Setup, Snapshot};
    variants!(Action: Persist Send ReadSnapshot WriteSnapshot AbandonSnapshot);
    fields!(Founder: id peer client http);
    members!(Raft: receive_part is_dismissed membership_index committed_membership_index
        incarnation_of link take_part_again farewells concerned may_campaign plan_change
        propose_change change_concluded last_contact is_heard founds_not_alone ask_for_life
        snapshot_read is_ready request_read read_index_for confirmed_round has_lease propose
        accepts_proposals growth_refusal is_left_behind new id current_term voted_for commit_index
        log durable_index membership leader role is_leader refused_messages is_recovering
        cluster_time until has_link match_indexes held is_in_touch staleness lost_disk deadline tick
        peer_up peer_down receive persisted flush snapshot membership_at oldest_membership
        wants_snapshot receiving receiving_held snapshot_taken pinned_snapshot most_log_bytes
        compact piece_written snapshot_full snapshot_refused install hand_over hand_over_to
        is_handing_over is_disk_stalled);
    variants!(RoleName: Follower PreCandidate Candidate Leader);
    fields!(Setup: id incarnation config founders hard_state snapshot log_tail_bytes entries seed);
    fields!(Piece: snapshot total offset bytes);
    fields!(Snapshot: id bytes time membership_index membership);
};

const _: () = {
    use raftkv::node::refound::{
        NewCluster, RefoundError, Refounding, begin_snapshot_of, refounded, replay,
    };
    fields!(NewCluster: cluster server incarnation peer client http founded);
    variants!(RefoundError: Damaged CommandSet Exhausted);
    members!(Refounding: new feed finish);
};

const _: () = {
    use raftkv::node::{
        ClientInfo, Effect, Facts, Input, Node, Peer, PeersStamp, Queue, Request, Requests, Role,
        SnapshotReader, Status, Verdict,
    };
    variants!(Effect: Persist Send Reply Push Close WriteSnapshot FinishSnapshot AbandonSnapshot
        ReadSnapshot Diverged Outdated CompactLog);
    fields!(Verdict: peer incarnation record known adopt);
    fields!(ClientInfo: id address local_address);
    fields!(Facts: storage_engine resident_bytes process_id client_port cpu_user_us cpu_system_us
        connections_accepted connections_refused client_input_bytes client_output_bytes peer_rejects
        longest_turn);
    variants!(Input: Tick PeerUp PeerDown Receive ReceivePart ClientArrived Requests Drained Behind
        ClientGone Persisted SnapshotWritten SnapshotDurable SnapshotFull SnapshotRead LogRoom
        Observed EndOfTurn Stop);
    members!(Node: has_admin_requests peers peers_stamp asks_to_join take_notices last_applied
        hello_to judge_hello take_back knows hello_refused recovering_reason is_disk_stalled recover
        handle deadline listens accepts_requests status raft machine client_bounds queues
        is_asked_to_stop may_exit of_build is_raising_command_set);
    fields!(Queue: name held most);
    variants!(Request: Command InSession Refused Malformed);
    members!(Requests: arena push_command push_in_session push_refused push_malformed is_empty len
        bytes cost split_behind get push_from);
    fields!(Peer: id address dial);
    members!(Role: name);
    variants!(Role: Follower PreCandidate Candidate Leader Learner Removed Recovering);
    fields!(Status: server incarnation role current_term leader commit_index last_applied
        last_log_index first_log_index snapshot receiving loading_percent);
    variants!(SnapshotReader: Load Peer Client);
};

const _: () = {
    use raftkv::storage::ahead::Ahead;
    members!(Ahead: new stop_filling segment_bytes is_starved retry is_under_way is_ready promised
        take_ready prepare prepared write_or_hold filled go_on);
};

const _: () = {
    use raftkv::storage::allocator::{give_back, keep_freed};
};

const _: () = {
    use raftkv::storage::aside::{Fate, begin, fate, finish, path, recovering, unknown_owner};
    variants!(Fate: SetAside Refused);
};

const _: () = {
    use raftkv::storage::buffer::{BLOCK_BYTES, BlockBuffer, Window, ZEROS, Zeros};
    members!(BlockBuffer: blocks);
    members!(Window: new first);
    members!(Zeros: first);
};

const _: () = {
    use raftkv::storage::compaction::{Compaction, Held};
    members!(Held: new);
    fields!(Held: number highest stands_alone);
    members!(Compaction: new cover stop pass void_all is_under_way go_on ended);
};

const _: () = {
    use raftkv::storage::disk::{Disk, Done, FileId, FileKind, Open, Operation, Outcome, Token};
    variants!(Open: Existing ReadOnly New Segment NewSegment Directory);
    variants!(FileKind: Regular Directory Other);
    variants!(Token: Log Fill Prepare Compact Snapshot Sweep Read);
    variants!(Operation: WriteDurable WriteZeros Write Release SyncFile SyncDirectory Remove Rename
        Open Read);
    variants!(Outcome: Done Bytes File);
    fields!(Done: token result);
};

const _: () = {
    use raftkv::storage::error::{DiskError, StorageError};
    members!(DiskError: new is_full is_unsupported);
    fields!(DiskError: operation file source);
    variants!(StorageError: Disk Corrupt Foreign Diverged Outdated Unfinished NotEmpty NoSpace
        Locked TooManyPeers);
};

const _: () = {
    use raftkv::storage::founding::Founding;
    members!(Founding: begin begin_over cluster incarnation write finish);
};

const _: () = {
    use raftkv::storage::inspection::{
        FileReport, Report, SegmentReport, SnapshotReport, Start, Verdict, inspect, inspect_on,
        records,
    };
    members!(Report: first_bad);
    fields!(Report: dir meta files snapshots segments start);
    fields!(FileReport: path bytes verdict);
    variants!(Verdict: Sound Torn Bad Leftover NotRead);
    fields!(SnapshotReport: path bytes header error);
    fields!(SegmentReport: number path bytes used records entries hard_state sealed continues);
    variants!(Start: Recovers SetsAside Refuses);
};

const _: () = {
    use raftkv::storage::lock::{Lock, acquire, look};
    fields!(Lock: file; ..);
};

const _: () = {
    use raftkv::storage::meta::{Aside, Meta, Standing, path};
    members!(Meta: keep_spare replace replace_if_room read adopt note_peer);
    fields!(Meta: named cluster lineage cluster_name server incarnation boot standing peers);
    variants!(Standing: Sound OldCopy Contradicted Unfinished SettingAside Recovering);
    members!(Aside: new);
    fields!(Aside: number why);
};

const _: () = {
    use raftkv::storage::pages::StorePages;
};

const _: () = {
    use raftkv::storage::read_only::ReadOnly;
};

const _: () = {
    use raftkv::storage::real::{Brought, Ended, RealDisk, make_directory};
    members!(RealDisk: open blocking engine);
    fields!(Ended: token path result);
    variants!(Brought: Nothing Bytes File);
};

const _: () = {
    use raftkv::storage::recovery::{Place, RecoveredLog, Torn, recover};
    fields!(RecoveredLog: entries terms reset_due hard_state last_write current position tail next
        passed current_held is_sealed torn);
    fields!(Torn: write cut at what; ..);
    fields!(Place: log names owner boot segment_bytes);
};

const _: () = {
    use raftkv::storage::replay::{Replay, with_term};
    members!(Replay: new read_segment apply);
    fields!(Replay: entries terms reset hard_state last_write last_place pending sealed continues
        held; ..);
};

const _: () = {
    use raftkv::storage::scan::{Behind, Records, Step, behind};
    members!(Records: new at step);
    variants!(Step: Record Stop);
    fields!(Behind: written_to later);
};

const _: () = {
    use raftkv::storage::segment::{
        FIRST_RECORD, Owner, Segment, allocate, create, header, number, numbers, open, path,
    };
    members!(Owner: of);
    fields!(Owner: cluster server incarnation);
    fields!(Segment: key path file capacity filled promised);
};

const _: () = {
    use raftkv::storage::shelf::{
        Damaged, Shelf, ids, name, parse, path, read, read_header, verify,
    };
    members!(Shelf: open newest_id refusal put_aside);
    fields!(Shelf: directory names newest older damaged);
    fields!(Damaged: id; ..);
};

const _: () = {
    use raftkv::storage::snapshot_reads::{Kept, PieceRead, Read, Reads, opened};
    fields!(PieceRead: id offset length reader);
    fields!(Kept: id length file);
    members!(Reads: push is_under_way stop);
};

const _: () = {
    use raftkv::storage::snapshots::{SnapshotEvent, Snapshots};
    variants!(SnapshotEvent: Written Durable Full Read);
    members!(Snapshots: new kept covered next_event has_event write finish abandon read read_ended
        is_under_way stop ended go_on_sweeping swept);
};

const _: () = {
    use raftkv::storage::sweep::Sweep;
    members!(Sweep: new push stop is_under_way go_on ended);
};

const _: () = {
    use raftkv::storage::terms::Terms;
    members!(Terms: new base last last_id term_at append truncate forget_before);
};

const _: () = {
    use raftkv::storage::thread::{Helper, LogThread};
    members!(Helper: start submit reap wait);
    fields!(Helper: event; ..);
    members!(LogThread: start submit reap wait);
};

const _: () = {
    use raftkv::storage::uring::{Direct, Uring};
    members!(Uring: new submit submit_name reap wait);
    fields!(Uring: event; ..);
    members!(Direct: open for_reading has_direct_access describe awaited);
};

const _: () = {
    use raftkv::storage::writer::Writer;
    members!(Writer: new append submit ended go_on compact room retry_room is_under_way is_reset_due
        stop seal sync);
};

const _: () = {
    use raftkv::storage::{
        DiskError, Options, PieceRead, SnapshotEvent, Storage, StorageError, check_owner,
    };
    members!(DiskError: new is_full is_unsupported);
    fields!(DiskError: operation file source);
    variants!(StorageError: Disk Corrupt Foreign Diverged Outdated Unfinished NotEmpty NoSpace
        Locked TooManyPeers);
    fields!(PieceRead: id offset length reader);
    variants!(SnapshotEvent: Written Durable Full Read);
    fields!(Options: dir cluster server has_others sync segment_bytes);
    members!(Storage: open open_to_rescue open_on append submit check completion_fd has_completion
        complete next_snapshot_event has_snapshot_event write_snapshot finish_snapshot
        abandon_snapshot read_snapshot snapshots compact room retry_room engine record_peer
        adopt_lineage note_old_copy note_divergence close);
};

const _: () = {
    use raftkv::driver::peers::{Hearing, News, Nonsense, dial_pause, first_dial, gives_way};
    variants!(News: Hello Refused Packet Part);
    variants!(Nonsense: Frame Hello Message Misplaced);
    members!(Hearing: new greeted receive);
};

const _: () = {
    use raftkv::driver::turn::{Steps, decide, has_read, hear, is_due, send_out};
};

const _: () = {
    use raftkv::driver::{carry_out, input, remember};
};

const _: () = {
    use raftkv::client::{
        Client, ClientError, Connection, Doubt, ErrorReply, LinkError, Options, Wire,
        encode_command, is_endpoint, is_repeatable,
    };
    members!(Connection: open queued_bytes flush receive is_stale);
    variants!(Wire: Frames Text);
    members!(ClientError: is_surely_not_done);
    variants!(ClientError: Unreachable NoEndpoint NoCommand TooLarge NotSent BlockLost Reply
        InDoubt);
    variants!(Doubt: Link Server);
    members!(ErrorReply: code is_passing leader);
    fields!(ErrorReply: text);
    variants!(LinkError: Resolve Connect Io Closed TimedOut Refused Hello Frame UnexpectedFrame
        UnexpectedTag Reply);
    members!(Client: endpoint endpoints connect discover new retries);
    members!(Options: new);
    fields!(Options: endpoints wire connect_timeout reply_timeout retry_timeout sessions);
};

const _: () = {
    use raftkv::event_loop::{Clock, Ended, Listeners, LoopError, Server, ignores_hangup};
    members!(Clock: start now wall);
    members!(Listeners: bind);
    variants!(LoopError: Bind Poll Storage Interrupted);
    variants!(Ended: Stopped OldCopy);
    members!(Server: new run);
};

const _: () = {
    use raftkv::sim::linearizability::{
        Answer, ClientId, Command, Contradiction, Failure, History, OperationId, STEPS,
        Transaction, Verdict, Word, check,
    };
    variants!(Answer: Ok Nil Integer Value Values Replies Error);
    members!(Command: from_words keys is_read);
    variants!(Command: Get Set SetNx Del Exists Cas Cad Incr Append Strlen MSet MGet Transaction);
    members!(History: new invoke answer not_done unknown reply may_be_written len is_empty);
    fields!(Contradiction: keys operations last states; ..);
    fields!(Transaction: compares then otherwise);
    fields!(Verdict: operations components steps);
    variants!(Failure: Contradiction OutOfBudget);
};

const _: () = {
    use raftkv::sim::script::{Fault, Kind, Script, Settings};
    members!(Settings: set all machines);
    fields!(Settings: nodes spares readmit repair clients chaos_ms election_min_ms election_max_ms
        heartbeat_ms request_timeout_ms watchers visitors client_timeout_ms segment_kib snapshot_kib
        delay_min_us delay_max_us loss_pm frame_loss_pm copy_pm copy_delay_ms hours_pm disk_min_us
        disk_max_us rough_disks turn_us turn_work stumble_pm stumble_ms skew_ppm kernel_kib
        peer_output_kib nonsense_pc pipeline commands readers think_ms keys value_bytes hello_pm
        lease odd_pc repeat_pc sessions upgrades transactions expiry half_healed move_pc);
    members!(Kind: ALL name is_request is_ruin only_arms);
    variants!(Kind: Kill PowerLoss KillAll PowerLossAll Start Pause Stumble SleepyVoter Suspend Stop
        Wipe Save OldCopy CrashAt CrashInStart ReadError MetaRot MetaCut MetaStale SegmentCut Rot
        Misdirected Stale Error Full Space Stall Hang Cut Split Bridge Ring Isolate Secession Flap
        Reset Slow Crawl StalledReads Swap Heal Launch Add Remove Promote Replace Move Transfer
        Snapshot SnapshotRot LateAnswers ForgetfulVoter WallJump ClientReset ClientCut ClientSlow
        HalfReply Upgrade IdleClients);
    fields!(Fault: at_ms kind a b c);
    members!(Script: parse);
    fields!(Script: seed settings faults);
};

const _: () = {
    use raftkv::sim::shrink::shrink;
};

const _: () = {
    use raftkv::sim::story::Story;
    members!(Story: new);
};

const _: () = {
    use raftkv::sim::swarm::script;
};

const _: () = {
    use raftkv::sim::{
        Cluster, Connection, Failure, INVARIANTS, Outcome, STRIKES, World, run, run_seed, tell,
    };
    members!(Cluster: new with calm calm_down slow_down now ids alive node leader trace_hash draw
        strike kill start wipe cut heal stop struck damage_snapshot give distrust connect send
        replies call step run_for converge);
    fields!(Failure: invariant what at);
    fields!(Outcome: trace_hash strikes simulated answered refused in_doubt committed convergence);
    members!(World: start kill new ids node alive leader trace_hash step run_for);
    fields!(World: now; ..);
};
