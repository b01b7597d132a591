//! Lets the blocking pops of a pipeline share one log entry.
//!
//! In `BLPOP a 0`, `BLPOP b 0`, the second command must not run before the first has ended, so it is
//! parked. It is also sent ahead, directly after the first one's attempt and in the same batch. The
//! state machine runs such a *chained* pop only if the command before it has found a short element.
//! If it then finds one too, it is answered and leaves the parked commands. Otherwise it has had no
//! effect, and is routed as usual when its turn comes; see `clients/chain.rs`. `ACQUIRE` counts as a
//! pop here, and a free lock as its element.
//!
//! A proxy numbers its pops, and renumbers them when one takes nothing. A pop that it has sent before
//! the previous one was answered therefore runs only as a chained one, and is refused otherwise.

use raftkv_base::limits;
use raftkv_base::types::{ClientId, Instant};
use raftkv_kv::dispatch::{Task, during};

use super::Frontend;
use super::admission::{Admission, Condition, Modes, Verdict};
use super::data::Routing;
use super::resolved::Resolved;
use crate::assembly::backend::Backend;
use crate::clients::large_pop_bytes;
use crate::effect::Effect;

impl Frontend {
    /// Sends the first of some commands ahead, if it can be chained. The caller must then park them.
    pub(super) fn chain_pop(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        id: ClientId,
        request: &Resolved<'_>,
        condition: &Condition,
        effects: &mut Vec<Effect>,
    ) {
        let Resolved::Command(call @ (_, args), mark) = *request else { return };
        let Some(client) = backend.clients.get(id).filter(|it| it.may_chain()) else { return };
        if mark.is_some() && !request.must_be_chained(client) {
            return;
        }
        let (replica, data) = (&backend.replica, &self.data);
        let is_chained = during(Task::Serve(args), || {
            let modes = Modes::of(backend, id, client);
            // A monitor must not see a command twice.
            args.encoded().len() <= limits::LIGHT_REQUEST_BYTES
                && backend.subscriptions.monitors.is_empty()
                && !self.waits.pause.holds(now, true)
                && data.gateway.can_follow(id, client.newest_slot())
                && self.waits.blocking.may_chain(id, (call, mark.is_some()), replica.id())
                && large_pop_bytes(replica.uncommitted_store(), client.scope(), call) == 0
                && matches!(
                    Admission { backend, data, condition, id, client, modes }.admit(request),
                    Verdict::Data
                )
        });
        if is_chained {
            let origin = backend.clients.open_chained(id, call);
            self.data.route(
                backend,
                now,
                origin,
                call,
                &Routing { mark, ..Routing::default() },
                effects,
            );
        }
    }
}
