//! *etcd-model*: etcd's API behaves like a list of whole states, one for each revision.
//!
//! Each committed write also runs on that list, which shares no code with the store. Responses, reads
//! and events are then compared with it. The store decides when a lease ends and when it compacts by
//! itself. The model checks that the lease was due, outages excluded, and that it ends in one revision.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raftkv_base::limits;
use raftkv_commands::{TABLE, Trait, logged};
use raftkv_etcd::messages::*;
use raftkv_etcd::{Message, Operation, Status};
use raftkv_kv::state::store::Store;
use raftkv_proto::batch::BatchCommand;
use raftkv_proto::reply::Reply;

type State = BTreeMap<Bytes, KeyValue>;

#[derive(Default)]
pub(crate) struct Model {
    /// The states from revision 2 on.
    states: Vec<State>,
    pub(crate) compacted: i64,
    /// The TTL of each lease, and the most that may be left of it, in milliseconds.
    leases: BTreeMap<i64, (i64, i64)>,
    clock_ms: i64,
    /// The response to each transaction that has run, and those whose clients were told that it has not.
    responses: BTreeMap<Vec<u8>, TxnResponse>,
    refused: BTreeSet<Vec<u8>>,
}

fn is_within(key: &[u8], start: &[u8], end: &[u8]) -> bool {
    if end.is_empty() { key == start } else { start <= key && key < end }
}

fn range(state: &State, request: &RangeRequest, revision: i64) -> RangeResponse {
    let all = state.values().filter(|kv| is_within(&kv.key, &request.key, &request.range_end));
    let most = if request.limit > 0 { request.limit as usize } else { usize::MAX };
    let (kvs, count) = (Vec::from_iter(all.clone().take(most).cloned()), all.count());
    RangeResponse {
        header: ResponseHeader::at(revision),
        more: count > most,
        count: count as i64,
        kvs,
    }
}

impl Model {
    pub(crate) fn revision(&self) -> i64 {
        self.states.len() as i64 + 1
    }

    fn at(&self, revision: i64) -> &State {
        static EMPTY: State = State::new();
        assert!(revision <= self.revision(), "etcd-model: revision {revision} is not committed");
        usize::try_from(revision - 2).map_or(&EMPTY, |at| &self.states[at])
    }

    /// Follows the start of an entry.
    pub(super) fn begin_entry(&mut self, store: &Store) {
        let (head, now_ms) = (store.etcd_head(), store.clock().0 as i64);
        let gap_ms = now_ms - std::mem::replace(&mut self.clock_ms, now_ms);
        for (ttl_ms, left_ms) in self.leases.values_mut() {
            let tick_ms =
                (*ttl_ms as u64 / limits::LEASE_TICK_SHARE).max(limits::LEASE_TICK_MS_MIN);
            *left_ms -= gap_ms.min((tick_ms + limits::LEASE_OUTAGE_MS) as i64);
        }
        for revision in self.revision() + 1..=head.revision {
            let is_gone = |kv: &&KeyValue| {
                store.etcd_version(&kv.key, revision).is_none_or(|it| !it.exists())
            };
            let leased = self.at(revision - 1).values().filter(|kv| kv.lease != 0).find(is_gone);
            let id =
                leased.expect("etcd-model: only the end of a lease takes a revision here").lease;
            self.expire(id);
            self.end_lease(id);
        }
        self.compacted = head.compacted;
    }

    /// The store has found that a lease does not exist.
    fn expire(&mut self, id: i64) {
        let left_ms = self.leases.remove(&id).map_or(0, |(_, left_ms)| left_ms);
        assert!(left_ms <= 0, "etcd-model: lease {id} ends {left_ms} ms early");
    }

    fn end_lease(&mut self, id: i64) {
        let mut state = self.at(self.revision()).clone();
        state.retain(|_, kv| kv.lease != id);
        self.leases.remove(&id);
        self.publish(state);
    }

    fn publish(&mut self, state: State) {
        if state != *self.at(self.revision()) {
            self.states.push(state);
        }
    }

    /// Follows a command of the log, to which the reference store has given this reply.
    pub(super) fn execute(&mut self, command: BatchCommand<'_>, reply: &Reply, store: &Store) {
        let sent = logged::sent(command);
        let Some(spec) = TABLE.by_code(sent.code).filter(|spec| spec.has(Trait::Etcd)) else {
            return;
        };
        let request = sent.args.get(2).unwrap_or_default();
        match (spec.short_name(), reply) {
            ("txn" | "delete", Reply::Bulk(response)) => {
                let expected = self.transact(&TxnRequest::decode(request).unwrap_or_default());
                assert_eq!(
                    TxnResponse::decode(&response[..]).as_ref(),
                    Ok(&expected),
                    "etcd-model: a response"
                );
                assert!(
                    !self.refused.contains(request),
                    "etcd-model: a refused transaction has run"
                );
                let is_first = self.responses.insert(request.to_vec(), expected).is_none();
                assert!(is_first, "etcd-model: a transaction has run twice");
            }
            ("grant" | "keepalive", Reply::Bulk(response)) => {
                let LeaseResponse { id, ttl, .. } =
                    Message::decode(&response[..]).unwrap_or_default();
                if spec.short_name() == "grant" || ttl == 0 {
                    self.expire(id);
                } else {
                    assert!(self.leases.contains_key(&id), "etcd-model: lease {id} has returned");
                }
                self.leases.extend((ttl > 0).then_some((id, (ttl * 1000, ttl * 1000))));
            }
            ("revoke", _) => {
                let LeaseRequest { id, .. } = Message::decode(request).unwrap_or_default();
                match reply {
                    Reply::Bulk(_) => self.end_lease(id),
                    Reply::Error(error) if *error == Status::LEASE_NOT_FOUND.reply() => {
                        self.expire(id)
                    }
                    _ => {}
                }
            }
            _ => {}
        }
        assert_eq!(
            store.etcd_head().revision,
            self.revision(),
            "etcd-model: the revision after {}",
            spec.name
        );
        self.compacted = store.etcd_head().compacted;
    }

    /// The workload compares only the `mod_revision` of single keys, for equality.
    fn transact(&mut self, txn: &TxnRequest) -> TxnResponse {
        let (before, next) = (self.at(self.revision()), self.revision() + 1);
        let holds =
            |it: &Compare| before.get(&it.key).map_or(0, |kv| kv.mod_revision) == it.mod_revision;
        let (succeeded, mut state) = (txn.compare.iter().all(holds), before.clone());
        let seen = |state: &State| next - i64::from(state == before);
        let mut responses = Vec::new();
        for operation in if succeeded { &txn.success } else { &txn.failure } {
            let response = responses.push_mut(ResponseOp::default());
            match operation.operation().expect("the transaction is valid") {
                Operation::Put(PutRequest { key, value, lease, .. }) => {
                    assert!(
                        *lease == 0 || self.leases.contains_key(lease),
                        "etcd-model: no lease {lease}"
                    );
                    let (create_revision, version) = state
                        .get(key)
                        .map_or((next, 1), |old| (old.create_revision, old.version + 1));
                    let (key, value, lease) = (key.clone(), value.clone(), *lease);
                    let kv = KeyValue {
                        key: key.clone(),
                        create_revision,
                        mod_revision: next,
                        version,
                        value,
                        lease,
                    };
                    let prev_kv = state.insert(key, kv);
                    response.response_put =
                        Some(PutResponse { header: ResponseHeader::at(next), prev_kv }.into());
                }
                Operation::Delete(DeleteRangeRequest { key, range_end, .. }) => {
                    let deleted = state.extract_if(.., |other, _| is_within(other, key, range_end));
                    let prev_kvs = Vec::from_iter(deleted.map(|(_, kv)| kv));
                    let (header, deleted) =
                        (ResponseHeader::at(seen(&state)), prev_kvs.len() as i64);
                    response.response_delete_range =
                        Some(DeleteRangeResponse { header, deleted, prev_kvs }.into());
                }
                Operation::Range(request) => {
                    response.response_range = Some(range(&state, request, seen(&state)).into())
                }
                Operation::Txn(_) => unreachable!("the workload nests no transactions"),
            }
        }
        let header = ResponseHeader::at(seen(&state));
        self.publish(state);
        TxnResponse { header, succeeded, responses }
    }

    /// Checks what a client was told of a transaction that writes. `None` means that it has not run.
    pub(crate) fn check_outcome(&mut self, request: &TxnRequest, response: Option<&TxnResponse>) {
        let request = request.encode_to_vec();
        assert_eq!(self.responses.get(&request), response, "etcd-model: a transaction's outcome");
        self.refused.extend(response.is_none().then_some(request));
    }

    /// Checks a read that was sent when the revision `least` had been committed.
    pub(crate) fn check_range(&self, request: &RangeRequest, response: &RangeResponse, least: i64) {
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        assert!(
            revision >= least || request.serializable,
            "etcd-model: read {revision} after {least}"
        );
        let state = self.at(if request.revision > 0 { request.revision } else { revision });
        assert_eq!(*response, range(state, request, revision), "etcd-model: {request:?}");
    }

    /// Checks that a watcher which had everything up to `after` has everything up to `through` with these.
    pub(crate) fn check_events(
        &self,
        watch: &WatchCreateRequest,
        (after, through): (i64, i64),
        events: &[Event],
    ) {
        assert!(through >= after, "etcd-model: a watch goes back from {after} to {through}");
        let mut expected = Vec::new();
        for revision in after + 1..=through {
            let (old, new) = (self.at(revision - 1), self.at(revision));
            let keys = BTreeSet::from_iter(old.keys().chain(new.keys()));
            for key in keys.into_iter().filter(|key| is_within(key, &watch.key, &watch.range_end)) {
                let deleted =
                    KeyValue { key: key.clone(), mod_revision: revision, ..KeyValue::default() };
                let kind = if new.contains_key(key) { event_kind::PUT } else { event_kind::DELETE };
                let kv = Some(new.get(key).cloned().unwrap_or(deleted));
                let event = Event { kind, kv, prev_kv: old.get(key).cloned() };
                expected.extend((old.get(key) != new.get(key)).then_some(event));
            }
        }
        // The workload's transactions write their keys in order. A compaction may have taken a previous value.
        for (expected, event) in expected.iter_mut().zip(events) {
            let is_compacted =
                event.kv.as_ref().is_some_and(|kv| kv.mod_revision <= self.compacted);
            expected.prev_kv.take_if(|_| is_compacted && event.prev_kv.is_none());
        }
        assert_eq!(events, expected, "etcd-model: the events after {after} up to {through}");
    }
}
