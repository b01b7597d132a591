//! What the requests of the KV service mean, and which of them are valid, apart from any data.

use std::cmp::Ordering;

use bytes::Bytes;
use raftkv_base::limits;

use crate::Status;
use crate::messages::*;

/// The keys from `start` up to, but excluding, `end`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct KeyRange {
    pub start: Bytes,
    /// In etcd's form: empty for only `start`, and one zero byte for no bound.
    end: Bytes,
}

impl KeyRange {
    pub fn new(key: &Bytes, range_end: &Bytes) -> KeyRange {
        KeyRange { start: key.clone(), end: range_end.clone() }
    }

    /// The range of the keys that start with `prefix`.
    pub fn of_prefix(prefix: &[u8]) -> KeyRange {
        let last = prefix.iter().rposition(|byte| *byte < u8::MAX);
        let end = last.map_or(vec![0], |at| [&prefix[..at], &[prefix[at] + 1]].concat());
        KeyRange { start: Bytes::copy_from_slice(prefix), end: end.into() }
    }

    pub fn is_one_key(&self) -> bool {
        self.end.is_empty()
    }

    /// The first key after it. `None` if it has no bound or is one key.
    pub fn end(&self) -> Option<&Bytes> {
        Some(&self.end).filter(|end| !matches!(end[..], [] | [0]))
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        match self.is_one_key() {
            true => self.start == key,
            false => self.start <= key && self.end().is_none_or(|end| *end > key),
        }
    }
}

/// The alternative that a [`RequestOp`] has.
#[derive(Clone, Copy, Debug)]
pub enum Operation<'a> {
    Range(&'a RangeRequest),
    Put(&'a PutRequest),
    Delete(&'a DeleteRangeRequest),
    Txn(&'a TxnRequest),
}

impl RequestOp {
    pub fn operation(&self) -> Option<Operation<'_>> {
        (self.request_range.as_deref().map(Operation::Range))
            .or(self.request_put.as_deref().map(Operation::Put))
            .or(self.request_delete_range.as_deref().map(Operation::Delete))
            .or(self.request_txn.as_deref().map(Operation::Txn))
    }
}

/// Lets each kind of request be converted to an operation.
macro_rules! operations {
    ($($field:ident: $type:ty),*) => {$(
        impl From<$type> for RequestOp {
            fn from(request: $type) -> RequestOp {
                RequestOp { $field: Some(Box::new(request)), ..RequestOp::default() }
            }
        }
    )*};
}

operations!(
    request_range: RangeRequest,
    request_put: PutRequest,
    request_delete_range: DeleteRangeRequest,
    request_txn: TxnRequest
);

fn require(holds: bool, otherwise: Status) -> Result<(), Status> {
    if holds { Ok(()) } else { Err(otherwise) }
}

/// The keys that some operations may put, and the ranges that they may delete.
#[derive(Default)]
struct Writes<'a> {
    puts: Vec<&'a [u8]>,
    deletions: Vec<KeyRange>,
}

impl<'a> Writes<'a> {
    /// Fails if one run of the operations could change a key twice.
    fn of(operations: &'a [RequestOp]) -> Result<Writes<'a>, Status> {
        let mut all = Writes::default();
        for operation in operations.iter().filter_map(RequestOp::operation) {
            let mut own = Writes::default();
            match operation {
                Operation::Range(_) => {}
                Operation::Put(put) => own.puts.push(&put.key),
                Operation::Delete(it) => own.deletions.push(KeyRange::new(&it.key, &it.range_end)),
                Operation::Txn(txn) => {
                    own.append(Writes::of(&txn.success)?);
                    own.append(Writes::of(&txn.failure)?);
                }
            }
            let is_deleted =
                |key: &&[u8], by: &Writes| by.deletions.iter().any(|it| it.contains(key));
            let overlaps =
                own.puts.iter().any(|key| all.puts.contains(key) || is_deleted(key, &all))
                    || !own.deletions.is_empty()
                        && all.puts.iter().any(|key| is_deleted(key, &own));
            require(!overlaps, Status::DUPLICATE_KEY)?;
            all.append(own);
        }
        Ok(all)
    }

    fn append(&mut self, mut other: Writes<'a>) {
        self.puts.append(&mut other.puts);
        self.deletions.append(&mut other.deletions);
    }
}

impl TxnRequest {
    /// A transaction that only runs `operation`.
    pub fn of(operation: impl Into<RequestOp>) -> TxnRequest {
        TxnRequest { success: vec![operation.into()], ..TxnRequest::default() }
    }

    /// Whether `test` passes for any operation, at any depth and in either branch.
    pub fn has<'a>(&'a self, test: &mut impl FnMut(Operation<'a>) -> bool) -> bool {
        self.success.iter().chain(&self.failure).filter_map(RequestOp::operation).any(|operation| {
            test(operation) || matches!(operation, Operation::Txn(txn) if txn.has(test))
        })
    }

    pub fn has_put(&self) -> bool {
        self.has(&mut |it| matches!(it, Operation::Put(_)))
    }

    pub fn has_deletion(&self) -> bool {
        self.has(&mut |it| matches!(it, Operation::Delete(_)))
    }

    pub fn check(&self) -> Result<(), Status> {
        let mut count = 0;
        let is_excessive = self.has(&mut |_| {
            count += 1;
            count > limits::ETCD_NESTED_OPERATIONS
        });
        require(!is_excessive, Status::TOO_MANY_OPERATIONS)?;
        self.check_parts(limits::ETCD_OPERATIONS, 1)?;
        for branch in [&self.success, &self.failure].into_iter().filter(|_| count > 1) {
            Writes::of(branch)?;
        }
        Ok(())
    }

    fn check_parts(&self, most: usize, depth: usize) -> Result<(), Status> {
        let count = self.compare.len().max(self.success.len()).max(self.failure.len());
        require(count <= most && depth <= limits::ETCD_DEPTH, Status::TOO_MANY_OPERATIONS)?;
        require(self.compare.iter().all(|it| !it.key.is_empty()), Status::EMPTY_KEY)?;
        self.success.iter().chain(&self.failure).try_for_each(|it| match it.operation() {
            None => Err(Status::KEY_NOT_FOUND),
            Some(Operation::Range(range)) => range.check(),
            Some(Operation::Put(put)) => {
                require(!put.key.is_empty(), Status::EMPTY_KEY)?;
                require(!put.ignore_value || put.value.is_empty(), Status::VALUE_PROVIDED)?;
                require(!put.ignore_lease || put.lease == 0, Status::LEASE_PROVIDED)?;
                require(put.key.len() <= limits::KEY_BYTES, Status::KEY_TOO_LONG)
            }
            Some(Operation::Delete(delete)) => require(!delete.key.is_empty(), Status::EMPTY_KEY),
            Some(Operation::Txn(txn)) => txn.check_parts(most - count, depth + 1),
        })
    }
}

impl Compare {
    /// Whether it holds for one key, or with `None`, for a range that has no key.
    pub fn holds(&self, kv: Option<(&KeyValue, &[u8])>) -> bool {
        let number = |field: fn(&KeyValue) -> i64| kv.map_or(0, |(kv, _)| field(kv));
        let order = match (self.target, kv) {
            (compare_target::VALUE, None) => return false,
            (compare_target::VALUE, Some((_, value))) => value.cmp(&self.value),
            (compare_target::VERSION, _) => number(|kv| kv.version).cmp(&self.version),
            (compare_target::CREATE, _) => {
                number(|kv| kv.create_revision).cmp(&self.create_revision)
            }
            (compare_target::MOD, _) => number(|kv| kv.mod_revision).cmp(&self.mod_revision),
            (compare_target::LEASE, _) => number(|kv| kv.lease).cmp(&self.lease),
            _ => Ordering::Equal,
        };
        match self.result {
            compare_result::EQUAL => order.is_eq(),
            compare_result::GREATER => order.is_gt(),
            compare_result::LESS => order.is_lt(),
            compare_result::NOT_EQUAL => order.is_ne(),
            _ => true,
        }
    }
}

impl RangeRequest {
    pub fn check(&self) -> Result<(), Status> {
        require(!self.key.is_empty(), Status::EMPTY_KEY)?;
        let is_known = (0..=sort_order::DESCEND).contains(&self.sort_order)
            && (0..=sort_target::VALUE).contains(&self.sort_target);
        require(is_known, Status::INVALID_SORT)
    }

    /// Whether a key passes its filters. All keys count, whether they pass or not.
    pub fn admits(&self, kv: &KeyValue) -> bool {
        let is_within = |revision, min, max| revision >= min && (max == 0 || revision <= max);
        is_within(kv.mod_revision, self.min_mod_revision, self.max_mod_revision)
            && is_within(kv.create_revision, self.min_create_revision, self.max_create_revision)
    }

    pub fn needs_values(&self) -> bool {
        !self.keys_only || self.sort_target == sort_target::VALUE
    }

    pub(crate) fn is_in_key_order(&self) -> bool {
        self.sort_target == sort_target::KEY && !self.is_descending()
    }

    pub(crate) fn most(&self) -> usize {
        if self.limit > 0 { self.limit as usize } else { usize::MAX }
    }

    /// How many of the first keys that pass the filters decide the response.
    pub fn needed(&self) -> usize {
        match self.is_in_key_order() {
            _ if self.count_only => 0,
            true => self.most().saturating_add(1),
            false => usize::MAX,
        }
    }

    /// A key's place in the ascending order. `number` counts the keys, so that equal ones stay in the order
    /// of their keys in either direction.
    pub(crate) fn rank(&self, kv: &KeyValue, number: i64) -> (i64, Bytes, i64) {
        let tie = if self.is_descending() { -number } else { number };
        match self.sort_target {
            sort_target::VERSION => (kv.version, Bytes::new(), tie),
            sort_target::CREATE => (kv.create_revision, Bytes::new(), tie),
            sort_target::MOD => (kv.mod_revision, Bytes::new(), tie),
            sort_target::VALUE => (0, kv.value.clone(), tie),
            _ => (0, kv.key.clone(), tie),
        }
    }

    pub(crate) fn is_descending(&self) -> bool {
        self.sort_order == sort_order::DESCEND
    }

    /// Sorts keys, and returns those that cannot be in the response or decide whether it has `more`.
    pub fn prune(&self, kvs: &mut Vec<KeyValue>) -> Vec<KeyValue> {
        if !self.is_in_key_order() {
            let mut numbers = 0..;
            kvs.sort_by_cached_key(|kv| self.rank(kv, numbers.next().unwrap_or_default()));
            if self.is_descending() {
                kvs.reverse();
            }
        }
        kvs.split_off(kvs.len().min(self.most().saturating_add(1)))
    }

    /// The response for the keys that were [needed](RangeRequest::needed).
    pub fn respond(&self, Page { revision, mut kvs, count, .. }: Page) -> RangeResponse {
        self.prune(&mut kvs);
        let more = kvs.len() > self.most();
        kvs.truncate(self.most());
        kvs.iter_mut().filter(|_| self.keys_only).for_each(|kv| kv.value.clear());
        RangeResponse { header: ResponseHeader::at(revision), kvs, more, count }
    }
}
