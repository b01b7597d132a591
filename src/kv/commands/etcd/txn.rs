//! etcd's transactions. A put and a deletion are transactions with one operation.
//!
//! As in etcd, all comparisons, also the nested ones, see the state before the transaction. They select
//! a list of operations, which is checked as a whole before the first runs. Each stage can pause
//! between two pages of a range, and keeps its place in a [`Progress`].

use raftkv_base::limits;
use raftkv_base::limits::scaled;
use raftkv_etcd::messages::*;
use raftkv_etcd::{KeyRange, Operation, Status};

use super::permissions::{check, covers, covers_lease};
use super::ranges::{check_revision, read_page, visit_page};
use super::{end_leases, fail, request, require, respond};
use crate::acl::User;
use crate::dispatch::prelude::*;
use crate::state::etcd::{Head, Version};
use crate::state::store::Store;

#[derive(Default)]
struct Progress {
    /// It is stored only at the end, so the state does not depend on the size of a page.
    head: Option<Head>,
    /// The results of the comparisons so far, in the order in which they are evaluated.
    verdicts: Vec<bool>,
    /// How many operations have been checked, and the memory that their responses will take.
    checked: usize,
    response_bytes: usize,
    responses: Vec<ResponseOp>,
    /// The range that is being read or deleted.
    page: Page,
}

/// The branch that each transaction takes, in the order of their starts, and the other operations there.
#[derive(Default)]
struct Plan<'a> {
    comparisons: usize,
    branches: Vec<bool>,
    operations: Vec<Operation<'a>>,
}

/// A full store admits small puts that have a lease or replace a key, as locks and elections make.
pub(super) fn need(store: &Store, args: Args<'_>) -> Need {
    let revision = store.etcd_head().revision;
    let may_grow =
        |put: &PutRequest| match store.etcd_version(&put.key, revision).filter(Version::exists) {
            Some(old) => put.ignore_value && old.bytes() > limits::LOCK_COMMAND_BYTES,
            None => put.lease == 0,
        };
    let txn: TxnRequest = request(args).unwrap_or_default();
    let grows = txn.has(&mut |it| matches!(it, Operation::Put(put) if may_grow(put)));
    if grows { Need::Memory } else { Need::Lock }
}

fn is_permitted(rules: &User, store: &Store, txn: &TxnRequest) -> bool {
    let may_compare = |txn: &TxnRequest| {
        txn.compare
            .iter()
            .all(|it| covers(rules, &KeyRange::new(&it.key, &it.range_end), Access::Read))
    };
    let access = |prev_kv| if prev_kv { Access::ReadWrite } else { Access::Write };
    let is_denied = &mut |operation| !match operation {
        Operation::Range(it) => covers(rules, &KeyRange::new(&it.key, &it.range_end), Access::Read),
        Operation::Delete(it) => {
            covers(rules, &KeyRange::new(&it.key, &it.range_end), access(it.prev_kv))
        }
        Operation::Put(it) => {
            rules.may_access(Target::Key(&it.key), access(it.prev_kv))
                && covers_lease(rules, store, it.lease, Access::Write)
        }
        Operation::Txn(nested) => may_compare(nested),
    };
    may_compare(txn) && !txn.has(is_denied)
}

pub(super) fn run(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    require(
        args.get(2).unwrap_or_default().len() <= limits::ETCD_REQUEST_BYTES,
        Status::TOO_LARGE,
    )?;
    let txn: TxnRequest = request(args)?;
    txn.check().map_err(fail)?;
    let is_declared = (call.spec.flags.contains(Flags::DENYOOM) || !txn.has_put())
        && (call.spec.is_write() || !txn.has_deletion());
    require(is_declared, Status::MALFORMED)?;
    check(call, |rules| is_permitted(rules, call.store(), &txn))?;

    let mut progress = match call.job.is_resumed {
        true => std::mem::take(call.job.state::<Progress>()),
        false => Progress::default(),
    };
    let outcome = progress.advance(call, &txn);
    if matches!(outcome, Err(Stop::Pause)) {
        *call.job.state() = progress;
    }
    outcome
}

impl Progress {
    fn advance(&mut self, call: &mut Call<'_>, txn: &TxnRequest) -> Outcome {
        if call.spec.is_write() && self.head.is_none() {
            end_leases(call)?;
        }
        let (mut head, mut plan) =
            (*self.head.get_or_insert_with(|| call.store().etcd_head()), Plan::default());
        self.decide(call, (txn, head.revision), &mut plan)?;
        while let Some(operation) = plan.operations.get(self.checked) {
            let is_done = self.check(call.store(), &head, *operation, &plan)?;
            self.checked += usize::from(is_done);
            ensure(!call.is_spent(), Stop::Pause)?;
        }
        // Only a write has operations that are not answered yet.
        while let Some(operation) = plan.operations.get(self.responses.len()) {
            self.execute(call.store_mut(), &mut head, *operation);
            self.head = Some(head);
            ensure(!call.is_spent(), Stop::Pause)?;
        }
        if head.seen_revision() > head.revision {
            call.store_mut().publish_etcd(&mut head);
            call.store_mut().set_etcd_head(head);
        }
        let revision = head.revision;
        let responses = &mut std::mem::take(&mut self.responses).into_iter();
        let response = assemble(txn, &mut plan.branches.into_iter(), responses);
        respond(&TxnResponse { header: ResponseHeader::at(revision), ..response })
    }

    fn decide<'a>(
        &mut self,
        call: &Call<'_>,
        (txn, revision): (&'a TxnRequest, i64),
        plan: &mut Plan<'a>,
    ) -> Outcome<()> {
        let mut holds = true;
        for compare in &txn.compare {
            while holds && self.verdicts.len() == plan.comparisons {
                self.compare(call.store(), compare, revision);
                ensure(!call.is_spent(), Stop::Pause)?;
            }
            if holds {
                holds = self.verdicts[plan.comparisons];
                plan.comparisons += 1;
            }
        }
        plan.branches.push(holds);
        for operation in branch(txn, holds) {
            match operation {
                Operation::Txn(nested) => self.decide(call, (nested, revision), plan)?,
                other => plan.operations.push(other),
            }
        }
        Ok(())
    }

    /// Evaluates a comparison on one more page of its range.
    fn compare(&mut self, store: &Store, compare: &Compare, revision: i64) {
        let (range, mut holds) = (KeyRange::new(&compare.key, &compare.range_end), true);
        let has_ended = visit_page(store, (range, revision), &mut self.page, |page, version| {
            let (numbers, value) = version.parts();
            store.work().add(value.len().min(compare.value.len()));
            page.count += 1;
            holds = compare.holds(Some((&numbers, value)));
            holds
        });
        if has_ended {
            let is_empty = std::mem::take(&mut self.page).count == 0;
            self.verdicts.push(if is_empty { compare.holds(None) } else { holds });
        }
    }

    /// Takes a step to find out whether an operation can run, and returns whether that is known. It reads
    /// what the operation would return, to bound that. Before the first write, that is already the response.
    fn check(
        &mut self,
        store: &Store,
        head: &Head,
        operation: Operation<'_>,
        plan: &Plan<'_>,
    ) -> Outcome<bool> {
        let (page, bytes) = (&mut self.page, &mut self.response_bytes);
        let is_done = match operation {
            Operation::Range(range) => {
                check_revision(range, head)?;
                let is_done = read_page(store, (range, head.revision), page, bytes);
                let keys = KeyRange::new(&range.key, &range.range_end);
                for other in plan.operations.iter().filter(|_| is_done) {
                    if let Operation::Put(put) = other
                        && keys.contains(&put.key)
                    {
                        *bytes += put.key.len() + put.value.len();
                    }
                }
                if is_done && plan.operations.iter().take(self.checked).all(is_range) {
                    self.finish_range(range, head.revision);
                }
                is_done
            }
            Operation::Delete(DeleteRangeRequest { key, range_end, prev_kv }) => {
                let range = RangeRequest {
                    key: key.clone(),
                    range_end: range_end.clone(),
                    ..Default::default()
                };
                !prev_kv || read_page(store, (&range, head.revision), page, bytes)
            }
            Operation::Put(put) => {
                if put.prev_kv || put.ignore_value || put.ignore_lease {
                    let old = store.etcd_version(&put.key, head.revision).filter(Version::exists);
                    require(
                        old.is_some() || !put.ignore_value && !put.ignore_lease,
                        Status::KEY_NOT_FOUND,
                    )?;
                    *bytes += old.map_or(0, |old| old.bytes());
                }
                let has_lease = put.lease == 0 || store.etcd_lease(head, put.lease).is_some();
                require(has_lease, Status::LEASE_NOT_FOUND).map(|()| true)?
            }
            Operation::Txn(_) => unreachable!("a plan has none"),
        };
        require(
            self.response_bytes <= scaled(limits::ETCD_RESPONSE_BYTES),
            Status::RESPONSE_TOO_LARGE,
        )?;
        if is_done {
            self.page = Page::default();
        }
        Ok(is_done)
    }

    fn finish_range(&mut self, range: &RangeRequest, revision: i64) {
        let response = range.respond(Page { revision, ..std::mem::take(&mut self.page) });
        self.responses
            .push(ResponseOp { response_range: Some(response.into()), ..ResponseOp::default() });
    }

    /// Takes a step of an operation that has been checked. The last one adds its response.
    fn execute(&mut self, store: &mut Store, head: &mut Head, operation: Operation<'_>) {
        let mut response = ResponseOp::default();
        match operation {
            Operation::Range(range) => {
                if read_page(store, (range, head.seen_revision()), &mut self.page, &mut 0) {
                    self.finish_range(range, head.seen_revision());
                }
                return;
            }
            Operation::Put(put) => {
                let needs_old = put.prev_kv || put.ignore_value || put.ignore_lease;
                let old = needs_old.then(|| store.etcd_version(&put.key, head.revision)).flatten();
                let old = old.filter(Version::exists).map(Version::to_message);
                let value =
                    old.as_ref().filter(|_| put.ignore_value).map_or(&put.value, |it| &it.value);
                let lease =
                    old.as_ref().filter(|_| put.ignore_lease).map_or(put.lease, |it| it.lease);
                store.write_etcd(head, &put.key, Some((value, lease)));
                let (header, prev_kv) =
                    (ResponseHeader::at(head.seen_revision()), old.filter(|_| put.prev_kv));
                response.response_put = Some(PutResponse { header, prev_kv }.into());
            }
            Operation::Delete(delete) => {
                let (range, mut keys) = (KeyRange::new(&delete.key, &delete.range_end), Vec::new());
                let has_ended = visit_page(
                    store,
                    (range, head.seen_revision()),
                    &mut self.page,
                    |page, version| {
                        // This limits a page to the keys that can be deleted in about the same time.
                        store.work().add(4 * limits::LOOKUP_WORK);
                        page.kvs.extend(delete.prev_kv.then(|| version.to_message()));
                        page.count += 1;
                        keys.push(version.key());
                        true
                    },
                );
                keys.iter().for_each(|key| store.write_etcd(head, key, None));
                if !has_ended {
                    return;
                }
                let Page { kvs: prev_kvs, count: deleted, .. } = std::mem::take(&mut self.page);
                let header = ResponseHeader::at(head.seen_revision());
                response.response_delete_range =
                    Some(DeleteRangeResponse { header, deleted, prev_kvs }.into());
            }
            Operation::Txn(_) => unreachable!("a plan has none"),
        }
        self.responses.push(response);
    }
}

fn is_range(operation: &Operation<'_>) -> bool {
    matches!(operation, Operation::Range(_))
}

fn branch(txn: &TxnRequest, holds: bool) -> impl Iterator<Item = Operation<'_>> {
    (if holds { &txn.success } else { &txn.failure }).iter().filter_map(RequestOp::operation)
}

/// Nests the responses of a plan's operations as their requests are.
fn assemble(
    txn: &TxnRequest,
    branches: &mut impl Iterator<Item = bool>,
    responses: &mut impl Iterator<Item = ResponseOp>,
) -> TxnResponse {
    let succeeded = branches.next().expect("each transaction has taken a branch");
    let responses = branch(txn, succeeded).map(|operation| match operation {
        Operation::Txn(nested) => {
            let response_txn = Some(assemble(nested, branches, responses).into());
            ResponseOp { response_txn, ..ResponseOp::default() }
        }
        _ => responses.next().expect("each operation has run"),
    });
    TxnResponse { header: ResponseHeader::at(0), succeeded, responses: responses.collect() }
}
