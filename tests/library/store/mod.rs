//! Tests the state machine against models, and against a second replica.

mod apply_any;
mod bulk;
mod field_model;
mod lease_model;
mod scan;
mod snapshot_model;
mod store_model;

use raftkv::kv::dispatch::{Call, Executor, ReadContext, Spec, Stop};
use raftkv::kv::engine::work::Until;
use raftkv::kv::error::CommandError;
use raftkv::kv::rng::Rng;
use raftkv::kv::state::store::Store;
use raftkv::kv::table::TABLE;
use raftkv::proto::args::Args;
use raftkv::proto::reply::Reply;

/// Runs a data command to its end, at the time of the store's clock.
pub fn execute(
    store: &mut Store,
    spec: &'static Spec,
    args: Args<'_>,
) -> Result<Reply, CommandError> {
    let (rng, context) = (Rng::new(store.revision().0), &mut None);
    let executor = if spec.is_write() {
        Executor::for_log(&TABLE, store, Until::UNLIMITED)
    } else {
        let context =
            context.insert(ReadContext { store, now: store.clock(), rng: &rng, is_logged: false });
        Executor::for_read(&TABLE, context, Until::UNLIMITED)
    };
    match Call::new(executor, spec).run_handler(args) {
        Ok(reply) => Ok(reply),
        Err(Stop::Invalid(error)) => Err(error),
        Err(Stop::Error(text)) => Ok(Reply::Error(text)),
        Err(Stop::Pause) => unreachable!("the budget is unlimited"),
    }
}
