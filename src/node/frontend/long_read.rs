//! A read that takes several turns, such as a huge MGET or a read-only transaction.
//!
//! It must see one state, so nothing is applied until it ends. No other read starts meanwhile, or
//! overlapping reads could starve writes.

use std::sync::Arc;
use std::time::Duration;

use super::Frontend;
use crate::kv::acl::User;
use crate::kv::dispatch::Spec;
use crate::kv::dispatch::{Executor, Resume};
use crate::kv::script::Halt;
use crate::kv::table::TABLE;
use crate::node::backend::Backend;
use crate::node::clients::{Clients, Origin};
use crate::node::effect::Effect;
use crate::node::replies::{loading, not_done};
use crate::proto::args::Args;
use crate::testing::bugs::{Mutation, is_on};
use crate::types::Instant;

#[derive(Debug)]
pub struct LongRead {
    origin: Origin,
    spec: &'static Spec,
    count: u32,
    encoded_args: Vec<u8>,
    resume: Resume,
    user: Option<Arc<User>>,
}

impl LongRead {
    pub fn new(
        origin: Origin,
        spec: &'static Spec,
        args: Args<'_>,
        resume: Resume,
        user: Option<Arc<User>>,
    ) -> LongRead {
        LongRead {
            origin,
            spec,
            count: args.len() as u32,
            encoded_args: args.encoded().to_vec(),
            resume,
            user,
        }
    }
}

impl Frontend {
    pub fn has_long_read(&self) -> bool {
        self.long_read.is_some()
    }

    /// Whether a long read or a half-applied command keeps other commands away from the store.
    pub(super) fn is_store_busy(&self, backend: &Backend) -> bool {
        let is_exposed = is_on(Mutation::TrialIsVisible) && backend.replica.is_in_trial();
        self.has_long_read() || backend.replica.machine().is_mid_command() && !is_exposed
    }

    /// Runs the next slice of the long read, if there is one.
    pub fn advance_long_read(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        effects: &mut Vec<Effect>,
    ) {
        let Some(mut read) = self.long_read.take() else { return };
        if !backend.clients.awaits(read.origin) {
            // A script frees its memory in slices.
            match backend.replica.store().scripts.has_script() {
                true => backend.replica.store().scripts.stop(Halt::Killed),
                false => return,
            }
        }
        let context = backend.replica.read_context(now, &self.rng);
        let until = context.store.work().until(backend.config.limits.turn_work);
        let args = Args::new(read.count, &read.encoded_args);
        let executor = Executor::for_read(&TABLE, &context, until).with_user(read.user.clone());
        match context
            .store
            .within(read.origin.scope, || executor.run(read.spec, args, &mut read.resume))
        {
            Some(reply) => backend.clients.answer(read.origin, reply, effects),
            None => self.long_read = Some(read),
        }
    }

    /// Refuses every read that takes several turns, because the node is stopping.
    pub fn refuse_long_reads(&mut self, clients: &mut Clients, effects: &mut Vec<Effect>) {
        let read = self.long_read.take().map(|read| read.origin);
        for origin in self.listings.abandon().chain(read) {
            clients.answer(origin, not_done(Duration::ZERO), effects);
        }
    }

    /// Refuses the long read, because a snapshot is about to replace the state.
    pub fn abort_long_read(&mut self, clients: &mut Clients, effects: &mut Vec<Effect>) {
        if let Some(read) = self.long_read.take() {
            clients.answer(read.origin, loading(0), effects);
        }
    }
}
