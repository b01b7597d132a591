//! Answers the commands about this node that a running script calls, such as `INFO`.
//!
//! The state machine knows nothing of the node, so the script pauses with a question, and continues
//! in the next turn with the answer. A logged script runs only on the leader, so the nodes still
//! agree on its outcome.

use super::server::wait_aof_reply;
use super::{NodeCall, ProcessControl};
use crate::kv::state::scripts::Question;
use crate::kv::table::TABLE;
use crate::node::backend::Backend;
use crate::node::effect::Effect;
use crate::node::frontend::data::{DataPath, Routing};
use crate::node::frontend::waiting::Waits;
use crate::proto::args::Args;
use crate::proto::reply::Reply;
use crate::types::{ClientId, Instant};

/// A script has no connection of its own, and its client may be on another node.
pub(super) const NO_CLIENT: ClientId = ClientId { slot: u32::MAX, generation: 0 };

/// Answers the question of a paused script, if there is one.
#[inline]
pub fn answer_script(
    (data, waits, process): (&mut DataPath, &mut Waits, &mut ProcessControl),
    backend: &mut Backend,
    now: Instant,
    effects: &mut Vec<Effect>,
) {
    let question = &backend.replica.store().scripts.question;
    let asked = question.borrow_mut().take_if(|it| matches!(it, Question::Asked(..)));
    let Some(Question::Asked(count, encoded, scope)) = asked else { return };
    let (id, origin, routing) = (NO_CLIENT, None, &Routing::default());
    let call = NodeCall { data, waits, process, backend, now, id, origin, routing, effects };
    let outer = call.backend.replica.store().enter(scope);
    let reply = run(call, Args::new(count, &encoded));
    backend.replica.store().enter(outer);
    *backend.replica.store().scripts.question.borrow_mut() = Some(Question::Answered(reply));
}

fn run(mut call: NodeCall<'_>, args: Args<'_>) -> Reply {
    let command = TABLE.named(args).expect("the script's host has resolved it");
    // Nobody sees a script's effects or its reply before a majority has synced them.
    let replicas = call.backend.replica.raft().membership().voters().count() / 2;
    match command.name {
        "wait" => Reply::count(replicas),
        "waitaof" => wait_aof_reply(replicas),
        _ => call.run(command, args).expect("no reply can come later without a slot"),
    }
}
