//! The methods of the API, by their paths in both transports.

mod cluster;
mod coordination;
mod kv;
mod leases;
mod streams;

pub use cluster::token_of;

use crate::call::{Io, Task};
use crate::{Code, Status};

/// One method of a service.
#[derive(Debug)]
pub struct Method {
    grpc_path: &'static str,
    /// What follows `/v3/` in the JSON gateway.
    json_paths: &'static [&'static str],
    /// Whether it can have several responses.
    pub is_streaming: bool,
    start: fn(Io) -> Task,
}

/// Lists the methods, each with its paths, whether it streams, and its function.
macro_rules! methods {
    ($($grpc:literal $json:tt $is_streaming:literal $run:path;)*) => {
        &[$(Method {
            grpc_path: $grpc,
            json_paths: &$json,
            is_streaming: $is_streaming,
            start: |io| Box::pin(async move {
                let outcome = $run(&io).await;
                io.unwatch().await;
                outcome
            }),
        }),*]
    };
}

static METHODS: &[Method] = methods! {
    "/etcdserverpb.KV/Range" ["kv/range"] false kv::range;
    "/etcdserverpb.KV/Put" ["kv/put"] false kv::put;
    "/etcdserverpb.KV/Txn" ["kv/txn"] false kv::txn;
    "/etcdserverpb.KV/DeleteRange" ["kv/deleterange"] false kv::delete;
    "/etcdserverpb.KV/Compact" ["kv/compaction"] false kv::compact;
    "/etcdserverpb.Watch/Watch" ["watch"] true streams::watch;
    "/etcdserverpb.Lease/LeaseGrant" ["lease/grant"] false leases::grant;
    "/etcdserverpb.Lease/LeaseRevoke" ["lease/revoke", "kv/lease/revoke"] false leases::revoke;
    "/etcdserverpb.Lease/LeaseKeepAlive" ["lease/keepalive"] true streams::keep_alive;
    "/etcdserverpb.Lease/LeaseTimeToLive" ["lease/timetolive", "kv/lease/timetolive"] false leases::time_to_live;
    "/etcdserverpb.Lease/LeaseLeases" ["lease/leases", "kv/lease/leases"] false leases::list;
    "/v3lockpb.Lock/Lock" ["lock/lock"] false coordination::lock;
    "/v3lockpb.Lock/Unlock" ["lock/unlock"] false coordination::unlock;
    "/v3electionpb.Election/Campaign" ["election/campaign"] false coordination::campaign;
    "/v3electionpb.Election/Proclaim" ["election/proclaim"] false coordination::proclaim;
    "/v3electionpb.Election/Leader" ["election/leader"] false coordination::leader;
    "/v3electionpb.Election/Observe" ["election/observe"] true coordination::observe;
    "/v3electionpb.Election/Resign" ["election/resign"] false coordination::resign;
    "/etcdserverpb.Auth/Authenticate" ["auth/authenticate"] false cluster::authenticate;
    "/etcdserverpb.Cluster/MemberList" ["cluster/member/list"] false cluster::members;
    "/etcdserverpb.Maintenance/Status" ["maintenance/status"] false cluster::status;
    "/etcdserverpb.Maintenance/Alarm" ["maintenance/alarm"] false cluster::alarm;
    "/etcdserverpb.Maintenance/Defragment" ["maintenance/defragment"] false cluster::defragment;
};

/// What to use instead of the methods whose paths contain one of these words.
const ALTERNATIVES: &[(&[&str], &str)] = &[
    (&["auth"], "ACL SETUSER"),
    (&["memberadd", "member/add"], "RAFT ADD"),
    (&["memberremove", "member/remove"], "RAFT REMOVE"),
    (&["memberupdate", "member/update"], "RAFT MOVE"),
    (&["memberpromote", "member/promote"], "RAFT PROMOTE"),
    (&["moveleader", "transfer-leadership"], "RAFT TRANSFER"),
    (&["snapshot"], "rkv-cli backup"),
    (&["hash"], "RAFT COMPARE"),
    (&["downgrade"], "the steps in UPGRADE.md"),
];

impl Method {
    pub fn of_grpc_path(path: &str) -> Result<&'static Method, Status> {
        METHODS.iter().find(|it| it.grpc_path == path).ok_or_else(|| unimplemented(path))
    }

    /// `None` if the path is outside the JSON gateway.
    pub fn of_json_path(path: &[u8]) -> Option<Result<&'static Method, Status>> {
        let rest = path.strip_prefix(b"/v3")?;
        let prefixes = [&b"/"[..], b"beta/", b"alpha/"];
        let name = String::from_utf8_lossy(prefixes.iter().find_map(|it| rest.strip_prefix(*it))?);
        let method = METHODS.iter().find(|it| it.json_paths.contains(&&*name));
        method.map(Ok).or_else(|| alternative(&name).map(|_| Err(unimplemented(&name))))
    }

    pub(crate) fn start(&self, io: Io) -> Task {
        (self.start)(io)
    }
}

fn alternative(path: &str) -> Option<&'static str> {
    let lower = path.to_ascii_lowercase();
    let found = ALTERNATIVES.iter().find(|(words, _)| words.iter().any(|it| lower.contains(it)));
    found.map(|(_, own)| *own)
}

fn unimplemented(path: &str) -> Status {
    let advice = alternative(path).map_or(String::new(), |own| format!("; use {own} instead"));
    Status::new(Code::Unimplemented, format!("raftkv does not implement {path:.128}{advice}"))
}
