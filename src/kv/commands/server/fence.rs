//! `RAFT FENCE` and `RAFT UNFENCE`: stop a cluster that another has replaced, and undo that.
//!
//! The fence is replicated state, and it is checked where a command meets the store: when a write
//! is applied, and when a read has reached its read index. Once the fence is committed, no node can
//! therefore acknowledge a later write or answer a later linearizable read, however far it lags.
//!
//! The store does not know its cluster's lineage, so the receiving node checks that argument, and
//! then logs `STORE_FENCE`. A cluster also fences itself; see `base/meeting.rs`. During
//! a held upgrade, that fence is only in memory. A fenced cluster accepts no new member.

use raftkv_base::types::Lineage;
use raftkv_proto::batch::ACL_CODE;

use crate::dispatch::prelude::*;

pub(crate) const HANDLERS: &[Handler] = &[Handler::data("raft|store-fence", store_fence)];

/// Parses either command into the lineage that it is meant for and, for a fence, the successor.
pub fn parse(args: Args<'_>) -> Outcome<(Lineage, Option<Lineage>)> {
    let lineage = |arg: &[u8]| {
        let lineage = str::from_utf8(arg).ok().and_then(Lineage::parse);
        lineage.ok_or("ERR a lineage has 16 hexadecimal digits, as raft_lineage in INFO raft has")
    };
    Ok((lineage(args.get(2).unwrap_or_default())?, args.get(3).map(lineage).transpose()?))
}

fn store_fence(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let (store, (_, successor)) = (call.store_mut(), parse(args)?);
    let earlier = std::mem::replace(&mut store.fenced_for, successor);
    if successor.is_none() && store.command_set().remembers_lifted_fence() {
        store.unfenced_from = earlier.or(store.unfenced_from);
    }
    Ok(Reply::OK)
}

/// Whether a fenced cluster refuses this data command. It can still be administered, and clients
/// may need a session for that.
pub fn is_refused(spec: &Spec) -> bool {
    !spec.flags.contains(Flags::ADMIN) && spec.code != ACL_CODE && !spec.has(Trait::ManagesSessions)
}

/// Why a fenced cluster does not serve.
pub fn cause(successor: Lineage) -> String {
    format!("this cluster is fenced in favour of lineage {}", successor.hex())
}

/// The reply to a refused command. Its code makes clients try another node.
#[cold]
pub fn refusal(successor: Lineage) -> Reply {
    Reply::Error(format!("CLUSTERDOWN {}; the command was not executed", cause(successor)).into())
}
