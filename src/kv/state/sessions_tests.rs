//! Session table tests: sequence numbers, cached replies, limits, expiry and snapshots.

use super::*;

const ID: SessionId = SessionId(7);

fn mark(number: u64, awaited: u64) -> SessionMark {
    let (number, awaited) = (RequestSeq(number), RequestSeq(awaited));
    SessionMark { session: ID, number, awaited }
}

fn opened() -> Sessions {
    let mut sessions = Sessions::default();
    sessions.open(ID, None, ClusterTime(1000));
    sessions
}

/// Submits a command. If it takes effect, its reply is its own number.
fn submit(sessions: &mut Sessions, number: u64, awaited: u64, now: u64) -> Verdict {
    let verdict = sessions.admit(mark(number, awaited), ClusterTime(now));
    if verdict == Verdict::Next {
        sessions.keep(ID, &Reply::Integer(number as i64));
    }
    verdict
}

fn kept(number: i64) -> Verdict {
    Verdict::Kept(Reply::Integer(number))
}

#[test]
fn admit_accepts_each_number_once_and_in_order() {
    let mut sessions = opened();
    assert_eq!(submit(&mut sessions, 2, 1, 1000), Verdict::Gap(RequestSeq(1)));
    assert_eq!(submit(&mut sessions, 1, 1, 1000), Verdict::Next);
    assert_eq!(submit(&mut sessions, 1, 1, 1000), kept(1));
    assert_eq!(submit(&mut sessions, 2, 1, 1000), Verdict::Next);
    assert_eq!(submit(&mut sessions, 1, 1, 1000), kept(1));
    assert_eq!(submit(&mut sessions, 2, 1, 1000), kept(2));
    assert_eq!(submit(&mut sessions, 9, 1, 1000), Verdict::Gap(RequestSeq(3)));
    let other = SessionMark { session: SessionId(8), ..mark(1, 1) };
    assert_eq!(sessions.admit(other, ClusterTime(1000)), Verdict::Over);
}

#[test]
fn admit_drops_replies_that_are_no_longer_awaited() {
    let mut sessions = opened();
    (1..=5).for_each(|number| assert_eq!(submit(&mut sessions, number, 1, 1000), Verdict::Next));
    // 1. Replies below the lowest awaited number are dropped, but never the command's own.
    assert_eq!(submit(&mut sessions, 5, 4, 1000), kept(5));
    assert_eq!(submit(&mut sessions, 3, 3, 1000), Verdict::Forgotten);
    assert_eq!(submit(&mut sessions, 4, 3, 1000), kept(4));
    assert_eq!(submit(&mut sessions, 5, 99, 1000), kept(5));
    assert_eq!(submit(&mut sessions, 4, 4, 1000), Verdict::Forgotten);
    // 2. After the next command, only its reply remains.
    assert_eq!(submit(&mut sessions, 6, 6, 1000), Verdict::Next);
    let one = 9 + limits::SESSION_REPLY_COST;
    assert_eq!(sessions.bytes(), one);
}

#[test]
fn reply_cache_stays_within_its_limits() {
    // 1. The count limit.
    let mut sessions = opened();
    let many = limits::SESSION_REPLIES as u64 + 1;
    (1..=many).for_each(|number| assert_eq!(submit(&mut sessions, number, 1, 1000), Verdict::Next));
    assert_eq!(submit(&mut sessions, 1, 1, 1000), Verdict::Forgotten);
    assert_eq!(submit(&mut sessions, 2, 1, 1000), kept(2));
    // 2. The size limit: an oversized reply also evicts all earlier ones.
    assert_eq!(sessions.admit(mark(many + 1, 1), ClusterTime(1000)), Verdict::Next);
    sessions.keep(ID, &Reply::bulk(&vec![0; limits::SESSION_REPLY_BYTES]));
    assert_eq!(sessions.bytes(), 0);
    assert_eq!(submit(&mut sessions, many + 1, 1, 1000), Verdict::Forgotten);
    assert_eq!(submit(&mut sessions, many + 2, 1, 1000), Verdict::Next);
    assert_eq!(submit(&mut sessions, many + 2, 1, 1000), kept(many as i64 + 2));
}

/// Earlier releases copy such a reply and then evict it, and all nodes must reach the same state.
#[test]
fn reply_that_is_too_long_to_copy_leaves_the_same_state_as_its_eviction() {
    let long = |bytes| Reply::Encoded(vec![b'x'; bytes].into());
    for (id, set) in [(ID, CommandSet::FIRST), (pooled(1), CommandSet::SIXTH)] {
        let most = cache_bytes(id);
        for bytes in [most - 1000, most - 8, most, most + 1] {
            let halves = Reply::Array(vec![long(bytes / 2), Reply::Nil, long(bytes.div_ceil(2))]);
            for reply in [long(bytes), halves] {
                let mut sessions = Sessions::default();
                sessions.raise(set);
                sessions.open(id, None, ClusterTime(1000));
                sessions.keep(id, &Reply::OK);
                let mut expected = Session::clone(&sessions.table[&id]);
                let mut encoded = Vec::new();
                encode_reply(&reply, &mut encoded);
                expected.last = expected.last.next();
                expected.push(id, Cached::take(&mut encoded, set));
                sessions.keep(id, &reply);
                assert!(*sessions.table[&id] == expected, "{bytes}");
                assert_eq!(sessions.bytes(), expected.bytes);
            }
        }
    }
}

#[test]
fn keep_and_open_evict_the_least_recently_used_session() {
    // 1. The limit on the total size of replies.
    let large = Reply::bulk(&vec![0; limits::SESSION_REPLY_BYTES - 100]);
    let mut sessions = Sessions::default();
    for id in 1..=17 {
        sessions.open(SessionId(id), None, ClusterTime(id));
        let mark = SessionMark { session: SessionId(id), ..mark(1, 1) };
        assert_eq!(sessions.admit(mark, ClusterTime(id)), Verdict::Next);
        sessions.keep(SessionId(id), &large);
        assert!(sessions.bytes() <= limits::SESSIONS_BYTES);
    }
    assert_eq!(sessions.len(), 16);
    let first = SessionMark { session: SessionId(1), ..mark(1, 1) };
    assert_eq!(sessions.admit(first, ClusterTime(20)), Verdict::Over);
    // 2. The limit on the number of sessions.
    let mut sessions = Sessions::default();
    (1..=limits::SESSIONS as u64).for_each(|id| sessions.open(SessionId(id), None, ClusterTime(5)));
    sessions.admit(first, ClusterTime(5 + limits::SESSION_TOUCH_MS));
    sessions.open(SessionId(1 << 40), None, ClusterTime(6 + limits::SESSION_TOUCH_MS));
    assert_eq!(sessions.len(), limits::SESSIONS);
    let second = SessionMark { session: SessionId(2), ..first };
    let now = ClusterTime(7 + limits::SESSION_TOUCH_MS);
    assert_eq!(sessions.admit(second, now), Verdict::Over);
    assert_eq!(sessions.admit(first, now), Verdict::Next);
}

#[test]
fn session_expires_after_an_idle_hour_even_if_not_yet_removed() {
    let hour = limits::SESSION_IDLE_MS;
    let mut sessions = opened();
    assert_eq!(submit(&mut sessions, 1, 1, 1000 + hour - 1), Verdict::Next);
    assert_eq!(submit(&mut sessions, 1, 1, 1000 + hour), kept(1));
    let mut removed = sessions.clone();
    let over = 1000 + hour - 1 + hour;
    removed.expire(ClusterTime(over - 1));
    assert_eq!(removed.len(), 1);
    removed.expire(ClusterTime(over));
    assert_eq!((removed.len(), removed.bytes()), (0, 0));
    assert_eq!(submit(&mut sessions, 1, 1, over), Verdict::Over);
    assert_eq!(submit(&mut removed, 1, 1, over), Verdict::Over);
    assert_eq!(submit(&mut sessions, 2, 1, over - 1), Verdict::Next, "a millisecond earlier");
}

#[test]
fn close_removes_a_session_and_its_replies() {
    let mut sessions = opened();
    assert_eq!(submit(&mut sessions, 1, 1, 1000), Verdict::Next);
    assert!(sessions.close(ID));
    assert!(!sessions.close(ID));
    assert_eq!(submit(&mut sessions, 1, 1, 1000), Verdict::Over);
    assert_eq!(sessions.bytes(), 0);
}

#[test]
fn sections_round_trip_and_truncated_rows_are_rejected() {
    let mut sessions = opened();
    let large = Reply::bulk(&vec![b'v'; limits::SNAPSHOT_BLOCK_BYTES]);
    for id in 100..103 {
        sessions.open(SessionId(id), None, ClusterTime(1000 + id));
        let mark = SessionMark { session: SessionId(id), ..mark(1, 1) };
        assert_eq!(sessions.admit(mark, ClusterTime(1000 + id)), Verdict::Next);
        sessions.keep(SessionId(id), &large);
    }
    (1..=3).for_each(|number| assert_eq!(submit(&mut sessions, number, 2, 1000), Verdict::Next));
    // 1. A large table is split between sessions.
    let sections: Vec<Vec<u8>> = sessions.captured().collect();
    assert_eq!(sections.len(), 3);
    let mut restored = Sessions::default();
    sections.iter().for_each(|section| restored.restore(section).expect("the section is valid"));
    assert_eq!(restored, sessions);
    assert_eq!(submit(&mut restored, 2, 2, 1000), kept(2));
    // 2. A truncated section or a duplicate session is rejected.
    let small: Vec<u8> = opened().captured().flatten().collect();
    let is_valid = |cut: usize| Sessions::default().restore(&small[..cut]).is_some();
    let valid_lengths: Vec<usize> = (0..=small.len()).filter(|cut| is_valid(*cut)).collect();
    assert_eq!(valid_lengths, [8, small.len()], "zero sessions or one");
    assert!(restored.restore(&small).is_none());
    // 3. A table that was never used has no section.
    assert_eq!(Sessions::default().captured().count(), 0);
}

#[test]
fn captured_sessions_ignore_later_changes() {
    let mut sessions = opened();
    (1..=3).for_each(|number| assert_eq!(submit(&mut sessions, number, 1, 1000), Verdict::Next));
    let before = sessions.clone();
    let captured = sessions.captured();
    // Add a reply, drop two, open another session and close the first.
    assert_eq!(submit(&mut sessions, 4, 3, 9000), Verdict::Next);
    sessions.open(SessionId(100), None, ClusterTime(9000));
    assert!(sessions.close(ID));
    let mut restored = Sessions::default();
    captured.for_each(|section| restored.restore(&section).expect("the section is valid"));
    assert_eq!(restored, before);
    assert_ne!(restored, sessions);
}

#[test]
fn digest_tracks_commands_and_outlives_the_last_session() {
    let (mut one, mut other) = (opened(), opened());
    assert_eq!(one.digest(), other.digest());
    assert_eq!(submit(&mut one, 1, 1, 1000), Verdict::Next);
    assert_ne!(one.digest(), other.digest());
    assert_eq!(submit(&mut other, 1, 1, 1000), Verdict::Next);
    assert_eq!(one.digest(), other.digest());
    one.close(ID);
    let digest = one.digest();
    assert_ne!(digest, 0);
    let mut restored = Sessions::default();
    one.captured().for_each(|section| restored.restore(&section).expect("the section is valid"));
    assert_eq!(restored.digest(), digest);
}

#[test]
fn token_survives_a_snapshot_and_ends_on_use_expiry_or_close() {
    let mut sessions = Sessions::default();
    sessions.open(ID, Some(b"mine"), ClusterTime(1000));
    let found = |sessions: &Sessions, now| sessions.opened(b"mine", ClusterTime(now));
    // 1. The token does not count as a reply.
    assert_eq!(sessions.bytes(), 0);
    let mut restored = Sessions::default();
    sessions
        .captured()
        .for_each(|section| restored.restore(&section).expect("the section is valid"));
    assert_eq!(restored, sessions);
    assert_eq!(found(&restored, 1000), Some(ID));
    assert_eq!(restored.opened(b"yours", ClusterTime(1000)), None);
    // 2. The session is used.
    assert_eq!(submit(&mut restored, 1, 1, 1000), Verdict::Next);
    assert_eq!(found(&restored, 1000), None);
    assert_eq!(submit(&mut restored, 1, 1, 1000), kept(1));
    // 3. The session expires: a new one takes the token and the old one is closed.
    assert_eq!(found(&sessions, 1000 + limits::SESSION_IDLE_MS), None);
    sessions.open(SessionId(8), Some(b"mine"), ClusterTime(2000));
    assert_eq!((found(&sessions, 2000), sessions.len()), (Some(SessionId(8)), 1));
    assert!(sessions.close(SessionId(8)));
    assert_eq!(found(&sessions, 2000), None);
}

#[test]
fn eviction_does_not_depend_on_the_wording_of_errors() {
    let cached = |set: CommandSet, length: usize| {
        let (mut sessions, id) = (Sessions::default(), SessionId(1));
        sessions.open(id, None, ClusterTime(1));
        let error = Reply::Error("e".repeat(length).into());
        sessions.keep(id, &error);
        sessions.raise(set);
        (0..1000).for_each(|_| sessions.keep(id, &Reply::Array(vec![error.clone(); 20])));
        (sessions.table[&id].first_kept(), sessions.bytes())
    };
    assert_ne!(cached(CommandSet::FIRST, 60), cached(CommandSet::FIRST, 70));
    assert_eq!(cached(CommandSet::SECOND, 60), cached(CommandSet::SECOND, 70));
}

fn pooled(number: u64) -> SessionId {
    SessionId::pooled(raftkv_base::types::Revision(number))
}

/// Runs or repeats a command whose reply has `bytes` bytes, and returns the verdict.
fn run_pooled(
    sessions: &mut Sessions,
    id: SessionId,
    number: u64,
    bytes: usize,
    at: u64,
) -> Verdict {
    let mark = SessionMark { session: id, number: RequestSeq(number), awaited: RequestSeq(1) };
    let verdict = sessions.admit(mark, ClusterTime(at));
    if verdict == Verdict::Next {
        sessions.keep(id, &Reply::bulk(&vec![b'x'; bytes]));
    }
    verdict
}

fn restored(sessions: &Sessions) -> Sessions {
    let mut copy = Sessions::default();
    copy.raise(sessions.command_set);
    sessions.captured().for_each(|section| copy.restore(&section).unwrap());
    copy
}

#[test]
fn idle_pooled_session_loses_its_replies_but_keeps_its_number() {
    let (mut sessions, id, late) = (Sessions::default(), pooled(1), 100 * limits::SESSION_IDLE_MS);
    sessions.open(id, None, ClusterTime(0));
    run_pooled(&mut sessions, id, 1, 10, 0);
    let before = sessions.clone();
    sessions.open_savepoint();
    sessions.expire(ClusterTime(late));
    sessions.roll_back();
    assert_eq!(sessions, before);

    sessions.expire(ClusterTime(late));
    assert_eq!(sessions.pooled_totals(), (1, 0));
    assert_eq!(restored(&sessions), sessions);
    assert_eq!(run_pooled(&mut sessions, id, 1, 10, late), Verdict::Forgotten);
    assert_eq!(run_pooled(&mut sessions, id, 2, 10, late), Verdict::Next);
    assert_eq!(restored(&sessions), sessions);
}

#[test]
fn pooled_sessions_keep_the_largest_value_within_a_budget_of_their_own() {
    let mut sessions = Sessions::default();
    sessions.open(SessionId(1), None, ClusterTime(0));
    run_pooled(&mut sessions, SessionId(1), 1, 10, 0);
    let count = (limits::POOLED_SESSIONS_BYTES / limits::VALUE_BYTES) as u64 + 1;
    for number in 2..2 + count {
        sessions.open(pooled(number), None, ClusterTime(number));
        run_pooled(&mut sessions, pooled(number), 1, limits::VALUE_BYTES, number);
        assert!(sessions.pooled_totals().1 <= limits::POOLED_SESSIONS_BYTES);
    }
    let mut repeat = |id| run_pooled(&mut sessions, id, 1, 0, 100);
    assert_eq!(repeat(pooled(2)), Verdict::Forgotten);
    assert!(matches!(repeat(pooled(1 + count)), Verdict::Kept(_)));
    assert!(matches!(repeat(SessionId(1)), Verdict::Kept(_)));
}

#[test]
fn pooled_sessions_evict_only_each_other() {
    let (mut sessions, count) = (Sessions::default(), limits::POOLED_SESSIONS as u64);
    sessions.open(SessionId(1), None, ClusterTime(0));
    (2..count + 3).for_each(|number| sessions.open(pooled(number), None, ClusterTime(number)));
    assert_eq!(sessions.pooled_totals().0, limits::POOLED_SESSIONS);
    assert_eq!(
        [SessionId(1), pooled(2), pooled(3)].map(|id| sessions.contains(id)),
        [true, false, true]
    );
    assert_eq!(restored(&sessions), sessions);
}

#[test]
fn large_replies_evict_no_others() {
    let large = Reply::bulk(&vec![b'x'; limits::LARGE_REPLY_BYTES]);
    let mut sessions = Sessions::default();
    sessions.raise(CommandSet::SEVENTH);
    for id in (1..=10).map(pooled) {
        sessions.open(id, None, ClusterTime(0));
        sessions.keep(id, &Reply::Integer(1));
        [true, false, true].into_iter().for_each(|it| sessions.keep_within(id, &large, it));
    }
    assert_eq!(sessions.large_bytes(), 20 * stable_size(&large));
    assert!(sessions.bytes() > limits::POOLED_SESSIONS_BYTES);
    let repeated = [1, 2, 3].map(|number| run_pooled(&mut sessions, pooled(1), number, 0, 0));
    assert!(repeated == [kept(1), Verdict::Kept(large), Verdict::Forgotten]);
    sessions.close(pooled(1));
    sessions.expire(ClusterTime(limits::SESSION_IDLE_MS));
    assert_eq!(sessions.bytes(), 0);
}

#[test]
fn large_replies_keep_their_account_through_a_raise_a_rollback_and_a_snapshot() {
    let (mut sessions, id) = (Sessions::default(), pooled(1));
    sessions.open(id, None, ClusterTime(0));
    for (number, set) in [(1, CommandSet::SIXTH), (2, CommandSet::SEVENTH)] {
        sessions.raise(set);
        run_pooled(&mut sessions, id, number, limits::LARGE_REPLY_BYTES, 0);
    }
    assert_eq!(sessions.large_bytes(), sessions.pooled_totals().1 - limits::SESSION_REPLY_COST);
    sessions.open_savepoint();
    sessions.release(id, RequestSeq(3));
    assert_eq!(sessions.bytes(), 0);
    sessions.roll_back();
    assert!(restored(&sessions) == sessions);
    sessions.release(id, RequestSeq(2));
    assert!(sessions.captured().all(|it| it.len() < 2 * limits::SNAPSHOT_BLOCK_BYTES));
}
