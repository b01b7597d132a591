//! Lineages: data from before a restore is never accepted after it, and empty nodes are admitted.
//!
//! These tests exchange hellos between two nodes directly. `cluster/backup.rs` uses real processes.

use std::time::Duration;

use raftkv_base::types::{
    ClusterId, Identity, Incarnation, Instant, Lineage, LogIndex, ServerId, Term,
};
use raftkv_config::{Overrides, Settings, SyncMode};
use raftkv_node::{Input, Node};
use raftkv_proto::entry::Recovered;
use raftkv_proto::hello::Refusal;
use raftkv_proto::message::{Envelope, Message, Packet, RequestVote};
use raftkv_raft::membership::Member;
use raftkv_storage::{Options, Storage, StorageError};

use super::fixtures::{self, config_text, incarnation, membership_entry, recovered};
use crate::node::fixtures::{refuse, warnings};

const NOW: Instant = Instant(5_000_000_000);
const OLD: Lineage = Lineage::ZERO;
const NEW: Lineage = Lineage(0x5eed);

fn member(id: u64, is_met: bool) -> Member {
    let voter = fixtures::member(id);
    if is_met {
        return voter;
    }
    let (incarnation, admitted) = (Incarnation::ZERO, LogIndex(0));
    Member { incarnation, admitted, voter: false, promote: true, ..voter }
}

/// A node whose log has one membership entry, or is empty if `members` is.
fn node(id: u64, lineage: Lineage, members: Vec<Member>) -> Node {
    let join = vec!["10.0.0.9:7201".to_owned()];
    let overrides = Overrides { join, ..Overrides::default() };
    let config = Settings::parse(&config_text(id), &overrides).unwrap();
    let cluster = ClusterId::from_name(&config.cluster.name).of_lineage(lineage);
    let mut recovered = Recovered { lineage, ..recovered(cluster, id, Vec::new()) };
    if members.is_empty() {
        recovered.hard_state.current_term = Term::ZERO;
    } else {
        recovered.entries.push(membership_entry(members, 1));
    }
    Node::new(&config, recovered, Default::default(), NOW)
}

#[test]
fn empty_node_adopts_the_lineage_of_the_cluster_that_admits_it() {
    let mut member_one = node(1, NEW, vec![member(1, true), member(2, false)]);
    let mut blank = node(2, OLD, Vec::new());
    // 1. The member accepts the empty node, whichever sends its hello first.
    let verdict = member_one.judge_hello(NOW, &blank.hello_to(ServerId(1))).unwrap();
    assert_eq!(verdict.adopt, None);
    // 2. The empty node adopts the member's lineage once it has found it at a configured address.
    let refused = blank.judge_hello(NOW, &member_one.hello_to(ServerId(2))).unwrap_err();
    assert!(refused.text.contains("--join"), "{refused:?}");
    blank.note_answer(NOW, &member_one.hello_to(ServerId(2)));
    let verdict = blank.judge_hello(NOW, &member_one.hello_to(ServerId(2))).unwrap();
    assert_eq!(verdict.adopt, Some(NEW));
    let recorded = verdict.record.unwrap();
    assert_eq!(recorded.cluster, ClusterId::from_name("main").of_lineage(NEW));
    assert_eq!(blank.hello_to(ServerId(1)).lineage, NEW);
    assert_eq!(warnings(&mut blank, NOW).len(), 1, "the adoption is logged");
    // 3. It adopts the lineage only once.
    let verdict = blank.judge_hello(NOW, &member_one.hello_to(ServerId(2))).unwrap();
    assert_eq!(verdict.adopt, None);
}

#[test]
fn empty_node_keeps_its_lineage_when_the_handshake_is_refused() {
    let member_one = node(1, NEW, vec![member(1, true), member(2, true)]);
    let mut blank = node(2, OLD, Vec::new());
    let mut hello = member_one.hello_to(ServerId(2));
    hello.receiver_incarnation = Incarnation(99);
    assert_eq!(blank.judge_hello(NOW, &hello).unwrap_err().code, Refusal::ReceiverIncarnation);
    assert_eq!(blank.hello_to(ServerId(1)).lineage, OLD);
}

#[test]
fn refusal_between_empty_nodes_is_not_a_cluster_mismatch() {
    let mut adopted = node(2, NEW, Vec::new());
    let mut waiting = node(3, OLD, Vec::new());
    let refused = waiting.judge_hello(NOW, &adopted.hello_to(ServerId(3))).unwrap_err();
    assert_eq!(refused.code, Refusal::Lineage);
    refuse(&mut adopted, NOW, ServerId(3), &refused);
    assert!(warnings(&mut adopted, NOW).is_empty());
    assert!(warnings(&mut waiting, NOW).is_empty());
}

#[test]
fn nodes_with_data_of_different_lineages_refuse_each_other() {
    let members = || vec![member(1, true), member(2, true)];
    let mut new = node(1, NEW, members());
    let mut old = node(2, OLD, members());
    // 1. Each refuses the other, and both name the node from the old cluster.
    let refused_by_new = new.judge_hello(NOW, &old.hello_to(ServerId(1))).unwrap_err();
    let refused_by_old = old.judge_hello(NOW, &new.hello_to(ServerId(2))).unwrap_err();
    for refused in [&refused_by_new, &refused_by_old] {
        assert_eq!(refused.code, Refusal::Lineage);
        assert!(refused.text.contains("server 2 belongs to the old cluster"), "{refused:?}");
        assert!(refused.text.len() <= raftkv_base::limits::REFUSAL_BYTES, "{}", refused.text.len());
    }
    // 2. Each logs it once, however often they retry.
    new.judge_hello(NOW, &old.hello_to(ServerId(1))).unwrap_err();
    refuse(&mut new, NOW, ServerId(2), &refused_by_old);
    assert_eq!(warnings(&mut new, NOW).len(), 1);
    refuse(&mut old, NOW, ServerId(1), &refused_by_new);
    let logged = warnings(&mut old, NOW);
    assert_eq!(logged.len(), 1, "{logged:?}");
    // 3. A message from the old lineage is ignored even if it gets through.
    let envelope = Envelope {
        cluster: ClusterId::from_name("main"),
        from: ServerId(2),
        from_incarnation: incarnation(2),
        to: ServerId(1),
        to_incarnation: incarnation(1),
    };
    let request = |cluster| Packet {
        envelope: Envelope { cluster, ..envelope },
        message: Message::RequestVote(RequestVote {
            term: Term(9),
            pre_vote: false,
            transfer: false,
            bootstrap: false,
            last_log_index: LogIndex(9),
            last_log_term: Term(9),
        }),
    };
    let later = NOW.after(Duration::from_secs(1));
    let packet = request(envelope.cluster);
    new.handle(later, Input::Receive { packet }, &mut Vec::new());
    assert_eq!(new.status().current_term, Term(1));
    let packet = request(envelope.cluster.of_lineage(NEW));
    new.handle(later, Input::Receive { packet }, &mut Vec::new());
    assert_eq!(new.status().current_term, Term(9), "a message of its own lineage is accepted");
}

#[test]
fn adopted_lineage_survives_reopening_the_directory() {
    let directory = tempfile::tempdir().unwrap();
    let options = Options {
        dir: directory.path().join("data"),
        cluster: "main".to_owned(),
        server: ServerId(2),
        has_others: true,
        sync: SyncMode::Thread,
        segment_bytes: raftkv_base::limits::SEGMENT_BYTES_MIN,
    };
    let named = ClusterId::from_name("main");
    let (mut storage, recovered) = Storage::open(&options).unwrap();
    assert_eq!((recovered.lineage, recovered.identity.cluster), (Lineage::ZERO, named));
    storage.adopt_lineage(NEW).unwrap();
    storage.record_peer(Identity { cluster: named.of_lineage(NEW), ..recovered.identity }).unwrap();
    storage.close().unwrap();
    let (storage, again) = Storage::open(&options).unwrap();
    assert_eq!((again.lineage, again.identity.cluster), (NEW, named.of_lineage(NEW)));
    assert_eq!(again.identity.incarnation, recovered.identity.incarnation);
    assert_eq!(again.known_peers[0].cluster, named.of_lineage(NEW));
    storage.close().unwrap();
    let other = Options { cluster: "other".to_owned(), ..options };
    assert!(matches!(Storage::open(&other), Err(StorageError::Foreign { .. })));
}
