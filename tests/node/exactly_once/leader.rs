//! The leader's side: forwarded batches, followers' reads, growth, the timekeeper, stopping.

use std::time::Duration;

use raftkv::limits;
use raftkv::node::Input;
use raftkv::proto::batch::{Batch, Standing};
use raftkv::proto::message::{Message, ReadId, RequestVote};
use raftkv::types::Room;
use raftkv::types::{Boot, Term};

use super::support::*;

/// A batch as the gateway of node 3 would send it: taken from node 1's and renamed.
fn foreign_batch(commands: &str) -> bytes::Bytes {
    let mut world = World::following();
    world.request(1, commands);
    let mut payload = world.forwarded(2)[0].to_vec();
    payload[0] = 3;
    payload[8] = 33;
    payload.into()
}

#[test]
fn forwarded_batch_is_appended_by_the_leader_and_by_no_one_else() {
    let batch = foreign_batch("INCR n");
    let forward = || Message::Forward { batch: batch.clone() };

    let mut leader = World::leading();
    leader.receive(3, forward());
    leader.confirm();
    assert_eq!(leader.logged(), std::slice::from_ref(&batch));
    assert_eq!(leader.value("n").as_deref(), Some("1"));

    let mut follower = World::following();
    follower.receive(3, forward());
    assert_eq!(follower.logged().len(), 0);
    assert_eq!(follower.forwarded(2).len(), 0, "its gateway sends it again itself");
}

#[test]
fn forwarded_nonsense_is_dropped() {
    let mut leader = World::leading();
    let batch = foreign_batch("INCR n");
    leader.receive(3, Message::Forward { batch: batch.slice(..20) });
    leader.receive(2, Message::Forward { batch });
    assert_eq!(leader.logged().len(), 0, "neither half a batch nor another's");
}

#[test]
fn forwarded_growth_is_appended_emptied_while_it_is_refused() {
    let mut leader = World::leading();
    leader.fill_all(Room::Scarce);
    leader.receive(3, Message::Forward { batch: foreign_batch("SET a 1") });
    leader.receive(3, Message::Forward { batch: foreign_batch("DEL a") });
    let standings: Vec<Standing> = leader
        .logged()
        .iter()
        .map(|payload| Batch::decode(payload).expect("a batch").standing)
        .collect();
    assert_eq!(standings, [Standing::RefusedDisk, Standing::Whole]);
}

#[test]
fn full_log_of_the_leader_appends_nothing_and_serves_reads() {
    let mut leader = World::leading();
    leader.request(1, "SET a 1");
    leader.confirm();
    assert_eq!(leader.replies(1), ["+OK"]);
    leader.fill_all(Room::Exhausted);
    leader.request(1, "SET a 2");
    assert!(leader.replies(1)[0].starts_with("-MISCONF "));
    leader.request(1, "GET a");
    leader.confirm();
    assert_eq!(leader.replies(1), ["$1 1"]);
    // Nor where both come at once.
    leader.request(1, "SET a 2;GET a");
    leader.confirm();
    let replies = leader.replies(1);
    assert!(replies[0].starts_with("-MISCONF ") && replies[1] == "$1 1", "{replies:?}");
    assert_eq!(leader.logged().len(), 1);
}

#[test]
fn leaders_commands_gather_while_its_last_entry_is_on_its_way_to_the_disk() {
    let commands = |payload: &bytes::Bytes| Batch::decode(payload).expect("a batch").len();
    let mut leader = World::leading();

    // 1. The first one is appended at once. What comes while the disk is at it is not.
    leader.disk_works = false;
    leader.request(1, "INCR n");
    leader.request(2, "INCR n");
    leader.request(3, "INCR n;GET n");
    assert_eq!(leader.logged().iter().map(commands).collect::<Vec<_>>(), [1]);

    // 2. The disk has it: the others are one entry, in the order in which they came.
    leader.disk_works = true;
    leader.durable();
    assert_eq!(leader.logged().iter().map(commands).collect::<Vec<_>>(), [1, 2]);
    leader.confirm();
    assert_eq!(
        (leader.replies(1), leader.replies(2), leader.replies(3)),
        (vec![":1".into()], vec![":2".into()], vec![":3".into(), "$1 3".into()])
    );
}

#[test]
fn leaders_own_disk_keeps_nothing_back_that_a_majority_takes() {
    let mut leader = World::leading();
    leader.disk_works = false;
    leader.request(1, "SET a 1");
    leader.request(2, "SET b 1");
    assert_eq!(leader.logged().len(), 1);
    // Server 2 and server 3 are a majority without us.
    leader.confirm_as(2);
    leader.confirm_as(3);
    assert_eq!(leader.replies(1), ["+OK"]);
    assert_eq!(leader.logged().len(), 2);
}

#[test]
fn leaders_own_commands_wait_for_no_entry_that_others_forward_behind_the_first() {
    let mut leader = World::leading();
    leader.disk_works = false;
    leader.request(1, "INCR n");
    leader.request(2, "INCR n");
    assert_eq!(leader.logged().len(), 1, "the second one gathers");
    // There is always something under way, and yet it is not kept back any longer.
    leader.durable_behind(|leader| {
        leader.receive(3, Message::Forward { batch: foreign_batch("SET a 1") });
        assert_eq!(leader.logged().len(), 2);
    });
    assert_eq!(leader.logged().len(), 3);
}

#[test]
fn leaders_gathered_commands_are_surely_not_done_where_nobody_confirms_the_first() {
    let mut leader = World::leading();
    leader.disk_works = false;
    leader.request(1, "SET a 1");
    leader.request(2, "SET b 1");
    leader.wait(REQUEST_TIMEOUT);
    assert!(leader.replies(1)[0].starts_with("-INDOUBT "));
    assert!(leader.replies(2)[0].starts_with("-CLUSTERDOWN "));
}

#[test]
fn followers_question_is_answered_once_its_round_is_confirmed() {
    let mut leader = World::leading();
    let id = ReadId { boot: Boot(4), number: 9 };
    leader.receive(3, Message::ReadIndex { id });
    leader.confirm();
    let last = leader.node.raft().commit_index();
    assert_eq!(leader.read_answers(), [(3, id, last.0)]);
}

#[test]
fn read_is_not_released_by_a_leader_that_is_deposed_meanwhile() {
    // 1. A read waits for its round; a newer term shows up instead.
    let mut world = World::leading();
    world.request(1, "GET a");
    world.append_from(2, 5, 1);
    assert_eq!(world.replies(1), [""; 0]);

    // 2. It is asked again of the new leader.
    let [(2, id)] = world.asked()[..] else {
        panic!("one question");
    };
    world.answer_read(id, 1);
    assert_eq!(world.replies(1), ["$-1"]);
}

#[test]
fn deadline_of_a_due_key_on_a_full_log_is_not_in_the_past() {
    // 1. A key with a deadline; then the log is full.
    let mut leader = World::leading();
    leader.request(1, "SET a 1 PX 100");
    leader.confirm();
    leader.input(Input::LogRoom { room: Room::Exhausted.into() });
    leader.turn();

    // 2. The key is due, and nothing can be appended for it: the driver isn't woken in vain.
    for _ in 0..100 {
        let deadline = leader.node.deadline(leader.now);
        assert!(deadline > leader.now);
        leader.wait(deadline.since(leader.now));
        leader.confirm();
    }

    // 3. There is room again: the key expires.
    leader.input(Input::LogRoom { room: Room::Ample.into() });
    leader.turn();
    leader.wait(Duration::from_millis(50));
    leader.confirm();
    assert_eq!(leader.value("a"), None);
}

#[test]
fn lease_that_falls_due_is_ended_by_an_entry_with_all_of_its_keys() {
    let mut leader = World::leading();
    leader.request(1, "LEASE GRANT 200 7;SET a 1 LEASE 7;SET b 1 LEASE 7;SET c 1");
    leader.confirm();
    assert_eq!(leader.replies(1), [":7", "+OK", "+OK", "+OK"]);
    // 1. Kept alive it lasts longer, and nothing is appended for it in the meantime.
    leader.wait(Duration::from_millis(150));
    leader.request(1, "LEASE KEEPALIVE 7");
    leader.confirm();
    let last = leader.node.raft().log().last_index();
    leader.wait(Duration::from_millis(150));
    leader.confirm();
    assert_eq!(leader.node.raft().log().last_index(), last);
    assert_eq!(leader.value("a").as_deref(), Some("1"));
    // 2. When it is due the leader says so, once.
    leader.wait(Duration::from_millis(100));
    leader.confirm();
    assert_eq!(leader.node.raft().log().last_index(), last.next());
    assert_eq!((leader.value("a"), leader.value("b")), (None, None));
    assert_eq!(leader.value("c").as_deref(), Some("1"));
    leader.wait(Duration::from_millis(100));
    leader.confirm();
    assert_eq!(leader.node.raft().log().last_index(), last.next());
}

#[test]
fn deadline_of_a_leader_whose_own_batch_takes_long_is_not_in_the_past() {
    let mut leader = World::leading();
    leader.disk_works = false;
    leader.request(1, "SET a 1");
    let begin = leader.now;
    while leader.now.since(begin) < Duration::from_secs(2) {
        let deadline = leader.node.deadline(leader.now);
        assert!(deadline > leader.now, "after {:?}", leader.now.since(begin));
        leader.wait(deadline.since(leader.now));
        leader.hear_from(3);
    }
    assert!(leader.node.raft().is_leader());
}

/// Followers that answer and write nothing, as their disks hang: every gateway sends again and again.
#[test]
fn log_that_nobody_else_writes_is_bounded_and_goes_on_when_they_do() {
    // 1. Server 3 forwards 240 MiB.
    let mut leader = World::leading();
    let batch = foreign_batch(&format!("SET k {}", "v".repeat(limits::VALUE_BYTES)));
    for _ in 0..30 {
        leader.receive(3, Message::Forward { batch: batch.clone() });
    }
    let held = leader.node.raft().log().bytes();
    let tail = limits::LOG_INSTALL_TAILS * limits::LOG_TAIL_BYTES as usize;
    let least = limits::UNCOMMITTED_BYTES + tail;
    assert!((least..=least + limits::BATCH_BYTES).contains(&held), "{held}");
    // 2. Its own clients' writes wait, and are done when the disks go on.
    leader.request(1, "SET a 1");
    assert!(leader.replies(1).is_empty());
    for _ in 0..20 {
        leader.wait(Duration::from_millis(10));
        leader.confirm();
    }
    assert_eq!(leader.replies(1), ["+OK"]);
}

#[test]
fn stop_hands_over_and_answers_everyone() {
    // 1. A leader with an undecided write is asked to stop.
    let mut leader = World::leading();
    leader.request(1, "SET a 1");
    leader.input(Input::Stop);
    leader.turn();
    assert!(!leader.node.accepts_requests() && !leader.node.may_exit());

    // 2. The write is decided; the successor has everything, takes over, and is followed.
    leader.confirm();
    assert_eq!(leader.replies(1), ["+OK"]);
    assert!(leader.told_to_campaign().contains(&(3, Term(2))));
    let mut successor_log = leader.whole_log();
    std::mem::swap(&mut leader.log, &mut successor_log);
    leader.append_from(3, 3, 1);
    assert!(leader.node.may_exit());
}

#[test]
fn stop_without_a_successor_ends_all_the_same() {
    let mut leader = World::leading();
    leader.request(1, "SET a 1");
    leader.peer_down(2);
    leader.peer_down(3);
    leader.input(Input::Stop);
    leader.turn();
    leader.wait(Duration::from_millis(1500));
    assert!(leader.node.may_exit());
    assert!(leader.replies(1)[0].starts_with("-INDOUBT this node is stopping; "));
}

#[test]
fn stop_lets_go_who_waits_and_does_what_is_behind() {
    // 1. One waits for more nodes than there are: it is answered, and what it has sent behind is done.
    let mut world = World::following();
    world.request(1, "WAIT 9 60000;SET a 1");
    assert!(world.replies(1).is_empty());
    world.input(Input::Stop);
    world.turn();
    assert!(!world.node.may_exit());
    let batches = world.forwarded(2);
    world.commit(&batches);
    assert_eq!(world.replies(1), [":1", "+OK"]);
    assert!(world.node.may_exit());

    // 2. What a pause holds back is not done.
    let mut world = World::following();
    world.request(2, "CLIENT PAUSE 60000");
    world.request(3, "SET a 2");
    world.input(Input::Stop);
    world.turn();
    assert!(world.node.may_exit() && world.forwarded(2).is_empty());
    assert_eq!((world.replies(2), world.replies(3)), (vec!["+OK".to_owned()], Vec::new()));
}

#[test]
fn stop_awaits_a_keys_that_takes_several_turns() {
    // 1. There are more keys than a turn looks at.
    let mut world = World::following();
    for half in ["a", "b"] {
        let pairs: String = (0..4000).map(|key| format!(" {half}{key} 1")).collect();
        world.request(1, &format!("MSET{pairs}"));
        let batch = world.forwarded(2)[0].clone();
        world.commit(&[batch]);
    }
    assert_eq!(world.replies(1), ["+OK", "+OK"]);

    // 2. The node is asked to stop while they are listed.
    world.request(1, "CLIENT READMODE stale;KEYS *");
    assert_eq!(world.replies(1), ["+OK"]);
    world.input(Input::Stop);
    assert!(!world.node.may_exit());
    world.turn();
    assert!(world.replies(1)[0].starts_with("*8000 "));
    assert!(world.node.may_exit());
}

#[test]
fn wait_on_a_follower_counts_no_voters_that_are_not_yet_committed() {
    use raftkv::proto::entry::{Entry, EntryKind};
    use raftkv::raft::membership::{Member, Membership};
    use raftkv::types::{Incarnation, LogIndex, ServerId};
    let mut world = World::following();
    world.request(1, "SET a 1");
    let batch = world.forwarded(2)[0].clone();
    world.commit(&[batch]);
    assert_eq!(world.replies(1), ["+OK"]);
    // Server 2 leads, and 1 has it: a majority of three. Server 4 is about to vote; nobody has said
    // that it, or server 3, has the write.
    let index = LogIndex(world.log.len() as u64 + 1);
    let member = |id: u64| Member {
        id: ServerId(id),
        incarnation: Incarnation(id * 11),
        admitted: LogIndex(1),
        voter: true,
        outgoing_voter: id < 4,
        promote: false,
        replaces: None,
        peer: format!("10.0.0.{id}:7201"),
        client: format!("10.0.0.{id}:7101"),
        http: String::new(),
    };
    let mut payload = Membership::new((1..=4).map(member).collect()).encode().to_vec();
    payload[1] = 1;
    assert!(Membership::decode(&payload).is_some_and(|it| it.is_joint()));
    let entry = Entry {
        index,
        kind: EntryKind::Membership,
        payload: payload.into(),
        ..world.entry_of_term_2()
    };
    world.log.push(entry);
    world.append_from(2, 2, index.0 - 1);
    world.request(1, "WAIT 2 0");
    assert_eq!(world.replies(1), [":1"], "besides the leader only this node surely has it");
}

/// Followers answer heartbeats and put nothing on disk (their disks hang, or are full), while the
/// gateway of one sends its window of 16 MiB again every 600 ms.
#[test]
fn log_of_a_leader_that_commits_nothing_is_bounded() {
    let mut leader = World::leading();
    let value = "x".repeat(1 << 20);
    let batch = foreign_batch(&format!("SET a {value}"));
    for step in 0..600 {
        leader.wait(Duration::from_millis(100));
        leader.hear_from(3);
        leader.hear_from(2);
        if step % 6 == 0 {
            for _ in 0..16 {
                leader.receive(3, Message::Forward { batch: batch.clone() });
            }
        }
    }
    assert!(leader.node.raft().is_leader());
    let held = leader.node.raft().log().bytes() >> 20;
    assert!(held <= 256, "after a minute {held} MiB of uncommitted log are in memory");
}

/// A candidate that has just started continues the cluster clock from the time in this vote.
#[test]
fn vote_that_waited_for_the_disk_carries_the_time_at_which_it_is_sent() {
    let mut world = World::leading();
    let log = world.node.raft().log();
    let request = RequestVote {
        term: Term(3),
        pre_vote: false,
        transfer: true,
        bootstrap: false,
        last_log_index: log.last_index(),
        last_log_term: log.last_term(),
    };
    world.disk_works = false;
    world.receive(2, Message::RequestVote(request));
    world.wait(Duration::from_millis(100));
    world.durable();
    let times = world.take_sent().into_iter().filter_map(|(_, message)| match message {
        Message::Vote(vote) if vote.granted => vote.cluster_time,
        _ => None,
    });
    assert_eq!(times.collect::<Vec<_>>(), [world.node.raft().cluster_time(world.now).unwrap()]);
}
