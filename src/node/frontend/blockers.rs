//! Finds the script or the pause that keeps commands waiting, for this node's report.

use super::data::DataPath;
use super::waiting::Waits;
use crate::diagnosis::{Blockers, RunningScript};
use crate::node::backend::Backend;
use crate::types::Instant;

pub fn find(data: &DataPath, waits: &Waits, backend: &Backend, now: Instant) -> Blockers {
    let Backend { clients, replica, .. } = backend;
    let age_seconds = replica.store().scripts.usage.get().time.as_secs();
    let script = (age_seconds > 0 && data.runs_script(backend)).then(|| RunningScript {
        name: replica.store().scripts.times.borrow().current.clone(),
        age_seconds,
        batch: replica.running_batch().map(|id| (id.gateway.server.0, id.seq.0)),
        reader: data.long_reader().and_then(|id| clients.sender(id)),
    });
    let sent_script = data
        .gateway
        .oldest_script()
        .and_then(|batch| Some((batch.seq.0, clients.sender(batch.client_at(0)?)?)));
    Blockers { script, sent_script, pause: waits.pause.describe(now) }
}
