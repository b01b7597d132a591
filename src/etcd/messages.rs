//! The messages of the API and of the `ETCD` commands.
//!
//! A field has its protobuf number, its name (and that in JSON, if it differs) and its type. The
//! alternatives of a `oneof` are separate fields, which are the same on the wire. Requests are stored
//! in the log, so a new field needs a new command set.

use bytes::Bytes;
use serde_json::Value;

use crate::json::{Json, is_field, separate};

/// Defines a module for each enumeration, with a constant for each value.
macro_rules! enumerations {
    ($($name:ident { $($value:ident = $number:literal),* })*) => {$(
        pub mod $name {
            $(pub const $value: i32 = $number;)*
            pub(crate) const NAMES: &[&str] = &[$(stringify!($value)),*];
        }
    )*};
}

enumerations! {
    sort_order { NONE = 0, ASCEND = 1, DESCEND = 2 }
    sort_target { KEY = 0, VERSION = 1, CREATE = 2, MOD = 3, VALUE = 4 }
    compare_result { EQUAL = 0, GREATER = 1, LESS = 2, NOT_EQUAL = 3 }
    compare_target { VERSION = 0, CREATE = 1, MOD = 2, VALUE = 3, LEASE = 4 }
    filter { NOPUT = 0, NODELETE = 1 }
    event_kind { PUT = 0, DELETE = 1 }
    alarm_action { GET = 0, ACTIVATE = 1, DEACTIVATE = 2 }
    alarm { NONE = 0, NOSPACE = 1, CORRUPT = 2 }
}

/// Its first argument.
macro_rules! first {
    ($first:expr $(, $other:expr)?) => {
        $first
    };
}

/// Defines each message, with its protobuf and JSON encodings.
macro_rules! messages {
    ($($(#[$doc:meta])* $name:ident {
        $($tag:tt $field:ident $(as $json:literal)?: $type:ty = ($($kind:tt)*) $(in $values:ident)?,)*
    })*) => {$(
        $(#[$doc])*
        #[derive(Clone, PartialEq, prost::Message)]
        pub struct $name {
            $(#[prost($($kind)*, tag = $tag)] pub $field: $type,)*
        }

        #[allow(unused_mut, unused_variables, reason = "a message may have no fields")]
        impl Json for $name {
            fn write_json(&self, _: &[&str], out: &mut String) {
                out.push('{');
                $(if self.$field != <$type>::default() {
                    separate(out);
                    out.push_str(concat!('"', first!($($json,)? stringify!($field)), "\":"));
                    self.$field.write_json(first!($($values::NAMES,)? &[]), out);
                })*
                out.push('}');
            }

            fn from_json(value: &Value, _: &[&str]) -> Result<$name, String> {
                let (fields, mut message) = (value.as_object().ok_or("expected an object")?, $name::default());
                for (given, value) in fields.iter().filter(|(_, value)| !value.is_null()) {
                    $(if is_field(given, first!($($json,)? stringify!($field))) {
                        message.$field = Json::from_json(value, first!($($values::NAMES,)? &[]))
                            .map_err(|problem| format!("{given}: {problem}"))?;
                    })*
                }
                Ok(message)
            }
        }
    )*};
}

messages! {
    ResponseHeader {
        1 cluster_id: u64 = (uint64),
        2 member_id: u64 = (uint64),
        3 revision: i64 = (int64),
        4 raft_term: u64 = (uint64),
    }
    /// A request without fields.
    Empty {}
    /// A response that has only its header.
    HeaderResponse {
        1 header: Option<ResponseHeader> = (message, optional),
    }
    KeyValue {
        1 key: Bytes = (bytes = "bytes"),
        2 create_revision: i64 = (int64),
        3 mod_revision: i64 = (int64),
        4 version: i64 = (int64),
        5 value: Bytes = (bytes = "bytes"),
        6 lease: i64 = (int64),
    }
    RangeRequest {
        1 key: Bytes = (bytes = "bytes"),
        2 range_end: Bytes = (bytes = "bytes"),
        3 limit: i64 = (int64),
        4 revision: i64 = (int64),
        5 sort_order: i32 = (int32) in sort_order,
        6 sort_target: i32 = (int32) in sort_target,
        7 serializable: bool = (bool),
        8 keys_only: bool = (bool),
        9 count_only: bool = (bool),
        10 min_mod_revision: i64 = (int64),
        11 max_mod_revision: i64 = (int64),
        12 min_create_revision: i64 = (int64),
        13 max_create_revision: i64 = (int64),
    }
    RangeResponse {
        1 header: Option<ResponseHeader> = (message, optional),
        2 kvs: Vec<KeyValue> = (message, repeated),
        3 more: bool = (bool),
        4 count: i64 = (int64),
    }
    PutRequest {
        1 key: Bytes = (bytes = "bytes"),
        2 value: Bytes = (bytes = "bytes"),
        3 lease: i64 = (int64),
        4 prev_kv: bool = (bool),
        5 ignore_value: bool = (bool),
        6 ignore_lease: bool = (bool),
    }
    PutResponse {
        1 header: Option<ResponseHeader> = (message, optional),
        2 prev_kv: Option<KeyValue> = (message, optional),
    }
    DeleteRangeRequest {
        1 key: Bytes = (bytes = "bytes"),
        2 range_end: Bytes = (bytes = "bytes"),
        3 prev_kv: bool = (bool),
    }
    DeleteRangeResponse {
        1 header: Option<ResponseHeader> = (message, optional),
        2 deleted: i64 = (int64),
        3 prev_kvs: Vec<KeyValue> = (message, repeated),
    }
    RequestOp {
        1 request_range: Option<Box<RangeRequest>> = (message, optional, boxed),
        2 request_put: Option<Box<PutRequest>> = (message, optional, boxed),
        3 request_delete_range: Option<Box<DeleteRangeRequest>> = (message, optional, boxed),
        4 request_txn: Option<Box<TxnRequest>> = (message, optional, boxed),
    }
    ResponseOp {
        1 response_range: Option<Box<RangeResponse>> = (message, optional, boxed),
        2 response_put: Option<Box<PutResponse>> = (message, optional, boxed),
        3 response_delete_range: Option<Box<DeleteRangeResponse>> = (message, optional, boxed),
        4 response_txn: Option<Box<TxnResponse>> = (message, optional, boxed),
    }
    Compare {
        1 result: i32 = (int32) in compare_result,
        2 target: i32 = (int32) in compare_target,
        3 key: Bytes = (bytes = "bytes"),
        4 version: i64 = (int64),
        5 create_revision: i64 = (int64),
        6 mod_revision: i64 = (int64),
        7 value: Bytes = (bytes = "bytes"),
        8 lease: i64 = (int64),
        64 range_end: Bytes = (bytes = "bytes"),
    }
    TxnRequest {
        1 compare: Vec<Compare> = (message, repeated),
        2 success: Vec<RequestOp> = (message, repeated),
        3 failure: Vec<RequestOp> = (message, repeated),
    }
    TxnResponse {
        1 header: Option<ResponseHeader> = (message, optional),
        2 succeeded: bool = (bool),
        3 responses: Vec<ResponseOp> = (message, repeated),
    }
    CompactionRequest {
        1 revision: i64 = (int64),
    }
    WatchRequest {
        1 create_request: Option<WatchCreateRequest> = (message, optional),
        2 cancel_request: Option<WatchCancelRequest> = (message, optional),
        3 progress_request: Option<Empty> = (message, optional),
    }
    WatchCreateRequest {
        1 key: Bytes = (bytes = "bytes"),
        2 range_end: Bytes = (bytes = "bytes"),
        3 start_revision: i64 = (int64),
        4 progress_notify: bool = (bool),
        5 filters: Vec<i32> = (int32, repeated) in filter,
        6 prev_kv: bool = (bool),
        7 watch_id: i64 = (int64),
        8 fragment: bool = (bool),
    }
    WatchCancelRequest {
        1 watch_id: i64 = (int64),
    }
    Event {
        1 kind as "type": i32 = (int32) in event_kind,
        2 kv: Option<KeyValue> = (message, optional),
        3 prev_kv: Option<KeyValue> = (message, optional),
    }
    WatchResponse {
        1 header: Option<ResponseHeader> = (message, optional),
        2 watch_id: i64 = (int64),
        3 created: bool = (bool),
        4 canceled: bool = (bool),
        5 compact_revision: i64 = (int64),
        6 cancel_reason: String = (string),
        7 fragment: bool = (bool),
        11 events: Vec<Event> = (message, repeated),
    }
    LeaseGrantRequest {
        1 ttl as "TTL": i64 = (int64),
        2 id as "ID": i64 = (int64),
    }
    /// The request to revoke, renew or inspect a lease, and an item of the list of leases.
    LeaseRequest {
        1 id as "ID": i64 = (int64),
        2 keys: bool = (bool),
    }
    /// The argument of `ETCD TTL` and `ETCD LEASES`, which return long lists in pages.
    LeaseQuery {
        1 id: i64 = (int64),
        2 keys: bool = (bool),
        3 start: Bytes = (bytes = "bytes"),
    }
    /// The response to any call on one lease. Only `LeaseTimeToLive` has the fields after the TTL.
    /// `next` is the start of the next page, and is never sent to a client.
    LeaseResponse {
        1 header: Option<ResponseHeader> = (message, optional),
        2 id as "ID": i64 = (int64),
        3 ttl as "TTL": i64 = (int64),
        4 granted_ttl as "grantedTTL": i64 = (int64),
        5 keys: Vec<Bytes> = (bytes = "bytes", repeated),
        15 next: Bytes = (bytes = "bytes"),
    }
    LeaseLeasesResponse {
        1 header: Option<ResponseHeader> = (message, optional),
        2 leases: Vec<LeaseRequest> = (message, repeated),
        15 next: Bytes = (bytes = "bytes"),
    }
    Member {
        1 id as "ID": u64 = (uint64),
        2 name: String = (string),
        3 peer_urls as "peerURLs": Vec<String> = (string, repeated),
        4 client_urls as "clientURLs": Vec<String> = (string, repeated),
        5 is_learner as "isLearner": bool = (bool),
    }
    MemberListResponse {
        1 header: Option<ResponseHeader> = (message, optional),
        2 members: Vec<Member> = (message, repeated),
    }
    StatusResponse {
        1 header: Option<ResponseHeader> = (message, optional),
        2 version: String = (string),
        3 db_size as "dbSize": i64 = (int64),
        4 leader: u64 = (uint64),
        5 raft_index as "raftIndex": u64 = (uint64),
        6 raft_term as "raftTerm": u64 = (uint64),
        7 raft_applied_index as "raftAppliedIndex": u64 = (uint64),
        8 errors: Vec<String> = (string, repeated),
        9 db_size_in_use as "dbSizeInUse": i64 = (int64),
        10 is_learner as "isLearner": bool = (bool),
    }
    AlarmRequest {
        1 action: i32 = (int32) in alarm_action,
        3 alarm: i32 = (int32) in alarm,
    }
    AlarmMember {
        1 member_id as "memberID": u64 = (uint64),
        2 alarm: i32 = (int32) in alarm,
    }
    AlarmResponse {
        1 header: Option<ResponseHeader> = (message, optional),
        2 alarms: Vec<AlarmMember> = (message, repeated),
    }
    AuthenticateRequest {
        1 name: String = (string),
        2 password: String = (string),
    }
    AuthenticateResponse {
        1 header: Option<ResponseHeader> = (message, optional),
        2 token: String = (string),
    }
    /// The request to lock or to campaign, and, with only a name, to find or observe a leader.
    CampaignRequest {
        1 name: Bytes = (bytes = "bytes"),
        2 lease: i64 = (int64),
        3 value: Bytes = (bytes = "bytes"),
    }
    LockResponse {
        1 header: Option<ResponseHeader> = (message, optional),
        2 key: Bytes = (bytes = "bytes"),
    }
    UnlockRequest {
        1 key: Bytes = (bytes = "bytes"),
    }
    LeaderKey {
        1 name: Bytes = (bytes = "bytes"),
        2 key: Bytes = (bytes = "bytes"),
        3 rev: i64 = (int64),
        4 lease: i64 = (int64),
    }
    CampaignResponse {
        1 header: Option<ResponseHeader> = (message, optional),
        2 leader: Option<LeaderKey> = (message, optional),
    }
    /// The request to proclaim or, without a value, to resign.
    ProclaimRequest {
        1 leader: Option<LeaderKey> = (message, optional),
        2 value: Bytes = (bytes = "bytes"),
    }
    LeaderResponse {
        1 header: Option<ResponseHeader> = (message, optional),
        2 kv: Option<KeyValue> = (message, optional),
    }
    /// The reply to `ETCD PAGE`: the keys in order, and the key to continue at unless the range has ended.
    Page {
        1 revision: i64 = (int64),
        2 kvs: Vec<KeyValue> = (message, repeated),
        3 count: i64 = (int64),
        4 next: Bytes = (bytes = "bytes"),
    }
    /// The argument of `ETCD WATCH` and `ETCD FLOW`. The client chooses the number of its stream.
    StreamRequest {
        1 stream: u64 = (uint64),
        2 request: Option<WatchRequest> = (message, optional),
        3 is_paused: bool = (bool),
        4 is_closed: bool = (bool),
    }
    /// The reply to `ETCD STATUS`.
    Report {
        1 status: Option<StatusResponse> = (message, optional),
        2 members: Vec<Member> = (message, repeated),
        3 alarms: Vec<AlarmMember> = (message, repeated),
    }
}

impl ResponseHeader {
    /// A header that has only its revision.
    pub fn at(revision: i64) -> Option<ResponseHeader> {
        Some(ResponseHeader { revision, ..ResponseHeader::default() })
    }
}
