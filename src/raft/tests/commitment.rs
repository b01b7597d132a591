//! Committing: §3.6.2, figure 3.7, and the leader's own disk: §10.2.1.

use raftkv_base::limits;
use raftkv_base::types::{LogIndex, WalSeq};
use raftkv_proto::entry::EntryKind;

use crate::RoleName;
use crate::tests::support::*;

#[test]
fn section_3_6_2_commits_no_entry_of_an_older_term_by_counting() {
    // Figure 3.7, (c): a leader of term 4 has entry 2 of term 2, and so does a majority.
    let mut leader = elect(Start::member(1, &[1, 2]).of(5).term(3));
    assert_eq!((leader.term(), leader.terms()), (4, vec![1, 2, 4]));
    leader.deliver(2, matched(4, 2));
    leader.deliver(3, matched(4, 2));
    assert_eq!(leader.commit(), 0, "entry 2 could still be overwritten, as in (d)");

    // (e): entry 3 of its own term commits both.
    leader.deliver(2, matched(4, 3));
    assert_eq!(leader.commit(), 0);
    leader.deliver(3, matched(4, 3));
    assert_eq!(leader.commit(), 3);
}

#[test]
fn section_3_6_3_new_leader_appends_an_empty_entry_of_its_term_at_once() {
    let leader = elect(Start::member(1, &[1, 1]));
    let last = leader.raft.log().last().expect("just appended");
    assert_eq!((last.kind, last.index), (EntryKind::Empty, LogIndex(3)));
    assert_eq!(leader.terms(), [1, 1, 2]);
}

#[test]
fn section_10_2_1_leader_replicates_before_its_own_disk_is_done() {
    let mut leader = elect(Start::member(1, &[1]));
    leader.deliver(2, matched(2, 2));
    leader.settle();
    leader.propose();
    let messages = leader.flush();
    assert_eq!(appends(&messages, 2)[0].entries.len(), 1);
    assert_eq!(leader.raft.durable_index(), LogIndex(2));
}

#[test]
fn section_10_2_1_leader_counts_itself_only_when_durable() {
    // 1. An entry, sent to both, acknowledged by one.
    let mut leader = elect(Start::member(1, &[1]));
    leader.deliver(2, matched(2, 2));
    assert_eq!(leader.commit(), 2);
    leader.propose();
    leader.flush();
    leader.deliver(2, matched(2, 3));
    assert_eq!(leader.commit(), 2, "one of three has it on disk");

    // 2. Its own disk makes two.
    leader.sync();
    assert_eq!(leader.commit(), 3);
}

#[test]
fn section_10_2_1_two_followers_commit_without_the_leaders_disk() {
    let mut leader = elect(Start::member(1, &[1]));
    leader.deliver(2, matched(2, 2));
    leader.propose();
    leader.flush();
    leader.deliver(2, matched(2, 3));
    leader.deliver(3, matched(2, 3));
    assert_eq!(leader.commit(), 3);
    assert_eq!(leader.raft.durable_index(), LogIndex(2));
}

#[test]
fn section_10_2_1_late_write_completion_does_not_cover_replaced_entries() {
    // 1. A follower writes entries 2 and 3 of term 2.
    let mut server = Start::member(1, &[1]).term(2).start();
    server.deliver(2, append(2, (1, 1), &[2, 2], 0));
    server.flush();

    // 2. A leader of term 3 replaces them while that write is in flight.
    server.deliver(3, append(3, (1, 1), &[3, 3, 3], 0));
    server.flush();
    let (_, write) = server.writes.last().expect("a second write");
    assert_eq!(write.truncate_from, Some(LogIndex(2)));

    // 3. The first write's completion proves entry 1 and nothing else.
    server.raft.persisted(server.now, WalSeq(1));
    assert_eq!(server.raft.durable_index(), LogIndex(1));
    assert_eq!(acknowledged(&server.flush()), [0_u64; 0], "not even the term is durable");
    server.raft.persisted(server.now, WalSeq(2));
    assert_eq!(acknowledged(&server.flush()), [4]);
}

#[test]
fn section_10_2_1_stale_write_completion_commits_nothing_new() {
    // 1. A single-node leader has one entry on disk and another being written.
    let mut server = Start::member(1, &[1]).of(1).start();
    server.time_out();
    server.settle();
    assert_eq!(server.raft.role(), RoleName::Leader);
    server.settle();
    assert_eq!(server.commit(), 2);
    server.propose();
    server.flush();

    // 2. An old sequence number changes nothing; the new one commits the entry.
    server.raft.persisted(server.now, WalSeq(1));
    assert_eq!(server.commit(), 2);
    server.sync();
    assert_eq!(server.commit(), 3);
}

#[test]
fn section_3_5_follower_commits_no_further_than_it_has_verified() {
    // 1. A log with two entries that the leader of term 3 doesn't have.
    let mut server = Start::member(1, &[1, 1, 2, 2]).start();
    // 2. Its heartbeat covers entry 2 only, though it has committed four.
    server.answer(3, append(3, (2, 1), &[], 4));
    assert_eq!(server.commit(), 2);
    server.answer(3, append(3, (2, 1), &[3, 3], 4));
    assert_eq!((server.commit(), server.terms()), (4, vec![1, 1, 3, 3]));
}

#[test]
fn section_3_5_commit_index_is_sent_without_waiting_for_a_heartbeat() {
    let mut leader = elect(Start::member(1, &[1]));
    leader.answer(2, matched(2, 2));
    leader.answer(3, matched(2, 2));
    leader.propose();
    leader.settle();
    leader.deliver(2, matched(2, 3));
    let messages = leader.flush();
    assert_eq!(appends(&messages, 2)[0].leader_commit, LogIndex(3));
    assert_eq!(appends(&messages, 3)[0].leader_commit, LogIndex(3));
}

#[test]
fn section_3_5_commit_only_update_is_acknowledged_only_on_a_new_link() {
    // 1. The leader expects a response to its first message, whatever it contains.
    let mut server = Start::member(1, &[1, 1, 1]).start();
    server.peer_up(2);
    assert_eq!(acknowledged(&server.answer(2, append(1, (3, 1), &[], 1))), [3]);

    // 2. After that, a commit update gets no response but a heartbeat does.
    assert_eq!(acknowledged(&server.answer(2, append(1, (3, 1), &[], 2))), [0_u64; 0]);
    assert_eq!(server.commit(), 2);
    assert_eq!(acknowledged(&server.answer(2, append(1, (3, 1), &[], 2))), [3]);

    // 3. A new link starts over, because responses on the old one may have been lost.
    server.peer_up(2);
    assert_eq!(acknowledged(&server.answer(2, append(1, (3, 1), &[], 3))), [3]);
}

#[test]
fn section_3_5_heartbeat_is_sent_separately_from_a_commit_update() {
    // 1. A heartbeat is due in the moment in which an entry is committed.
    let mut leader = elect(Start::member(1, &[1]));
    leader.answer(2, matched(2, 2));
    leader.answer(3, matched(2, 2));
    leader.propose();
    leader.settle();
    leader.time_out();
    leader.deliver(2, matched(2, 3));

    // 2. Both messages are sent, because a follower responds only to the heartbeat.
    let messages = leader.flush();
    let commits: Vec<u64> =
        appends(&messages, 3).iter().map(|request| request.leader_commit.0).collect();
    assert_eq!(commits, [3, 3]);
    assert!(appends(&messages, 3).iter().all(|request| request.entries.is_empty()));
}

#[test]
fn section_3_6_3_committed_entry_is_never_overwritten() {
    let mut server = Start::member(1, &[1, 1, 1]).start();
    server.answer(2, append(1, (3, 1), &[], 3));
    assert_eq!(server.commit(), 3);
    let messages = server.answer(3, append(9, (1, 1), &[9, 9, 9], 4));
    assert_eq!((server.terms(), server.commit()), (vec![1, 1, 1], 3));
    assert_eq!(acknowledged(&messages), [1], "only the matching prefix is acknowledged");
}

/// Commits one entry, and returns the commit indexes that a follower is then sent without entries.
fn commit_one(leader: &mut Server) -> Vec<u64> {
    let (commit, index) = (leader.commit(), leader.propose().unwrap());
    assert_eq!(appends(&leader.settle(), 2)[0].leader_commit.0, commit);
    leader.deliver(2, matched(2, index));
    assert_eq!(leader.commit(), index);
    appends(&leader.flush(), 2).iter().map(|it| it.leader_commit.0).collect()
}

fn leader_in_a_run_of_writes() -> Server {
    let mut leader = elect(Start::member(1, &[1]));
    leader.time_out();
    leader.answer(2, matched(2, 2));
    for _ in 1..limits::COMMIT_DELAY_RUN {
        assert_eq!(commit_one(&mut leader), [leader.commit()]);
    }
    assert_eq!(commit_one(&mut leader), [0_u64; 0]);
    assert_eq!(commit_one(&mut leader), [0_u64; 0]);
    leader
}

#[test]
fn delayed_commit_index_is_sent_when_no_entries_follow_and_that_ends_the_run() {
    let mut leader = leader_in_a_run_of_writes();
    assert_eq!(leader.raft.deadline(), leader.now.after(limits::COMMIT_DELAY));
    leader.time_out();
    assert_eq!(appends(&leader.flush(), 2)[0].leader_commit.0, leader.commit());
    assert!(leader.raft.deadline() > leader.now);
    assert_eq!(commit_one(&mut leader), [leader.commit()]);
}

#[test]
fn commit_index_is_not_delayed_while_a_follower_waits_for_it() {
    for note in [crate::Raft::note_forwarded, crate::Raft::note_waiting_follower] {
        let mut leader = leader_in_a_run_of_writes();
        note(&mut leader.raft, leader.now);
        assert_eq!(appends(&leader.flush(), 2)[0].leader_commit.0, leader.commit());
        for _ in 0..2 * limits::COMMIT_DELAY_RUN {
            assert_eq!(commit_one(&mut leader), [leader.commit()]);
        }
    }
}
