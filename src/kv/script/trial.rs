//! A leader's trial run of batches. It must see exactly what applying them will see.

use bytes::Bytes;

use super::commands::{CODES, INTERNAL, push_part};
use crate::kv::commands::data::scoped::Owned;
use crate::kv::commands::data::{session, transaction, txn};
use crate::kv::commands::{self, Command, Group};
use crate::kv::engine::work::Until;
use crate::kv::machine::StateMachine;
use crate::kv::state::dedup::{Gateways, Verdict};
use crate::kv::state::store::{Savepoint, Store};
use crate::limits;
use crate::proto::args::Args;
use crate::proto::batch::{Batch, BatchBuilder, BatchCommand};
use crate::proto::entry::{Entry, EntryKind};
use crate::proto::reply::Reply;
use crate::types::{ClusterTime, LogIndex, Term};

/// The size of a batch with its outcomes. The rest of a frame is for the outcomes' overhead.
const ENTRY_BYTES: usize = limits::FRAME_BYTES - 1024 * 1024;
/// The framing of one outcome.
pub(super) const OVERHEAD_BYTES: usize = 16;

/// Whether a command, or one nested in it, has a wanted code.
fn contains(command: BatchCommand<'_>, is_wanted: fn(u16) -> bool) -> bool {
    let (sent, mut found) = (session::sent(command), false);
    let mut visit = |command: &Command, args: Args<'_>| {
        found |= contains(BatchCommand { code: command.code, args }, is_wanted)
    };
    if transaction::is_composite(sent.code) {
        transaction::each_command(sent.args, &mut visit);
    } else if sent.code == txn::CODE {
        txn::each_command(sent.args, &mut visit);
    }
    found || is_wanted(sent.code) || is_wanted(commands::data::scoped::inner(command).code)
}

#[inline]
pub fn has_script(command: BatchCommand<'_>) -> bool {
    // The plain string and key commands have the lowest codes.
    command.code >= transaction::INTERNAL[0].command.code
        && contains(command, |code| CODES.contains(&code))
}

pub fn has_scripts(payload: &[u8]) -> bool {
    crate::proto::batch::commands_of(payload).any(has_script)
}

fn uses_sessions(command: BatchCommand<'_>) -> bool {
    contains(command, |code| {
        commands::by_code(code).is_some_and(|command| command.group == Group::Connection)
    })
}

#[derive(Debug)]
pub struct Trial {
    savepoint: Savepoint,
    gateways: Gateways,
    time: ClusterTime,
    has_sessions: bool,
    batches: Vec<Bytes>,
    /// How many batches have been replaced by their resolved form.
    done: usize,
    current: Option<BatchBuilder>,
    #[cfg(feature = "testing")]
    fingerprint: u32,
}

impl Trial {
    /// The batches must become the next entries, in the current term and with this `time`.
    pub fn begin(
        machine: &mut StateMachine,
        time: ClusterTime,
        batches: Vec<Bytes>,
        refusal: Option<Reply>,
    ) -> Trial {
        let store = &mut machine.store;
        let mut savepoint = store.savepoint();
        let has_sessions = batches
            .iter()
            .flat_map(|payload| crate::proto::batch::commands_of(payload))
            .any(uses_sessions);
        if has_sessions {
            savepoint.cover_sessions(store);
        }
        (store.scripts.room, store.scripts.refusal) = (Some(0), refusal);
        Trial {
            savepoint,
            gateways: machine.gateways.clone(),
            time,
            has_sessions,
            batches,
            done: 0,
            current: None,
            #[cfg(feature = "testing")]
            fingerprint: store.fingerprint(),
        }
    }

    /// Returns whether all batches are resolved.
    pub fn advance(&mut self, machine: &mut StateMachine, until: Until) -> bool {
        while let Some(payload) = self.batches.get(self.done).cloned() {
            let batch = Batch::decode(&payload).expect("it was checked when it arrived");
            if self.current.is_none() {
                self.begin_entry(&mut machine.store, payload.len());
                self.current = (self.gateways.admit(batch.id) == Verdict::Apply
                    && !batch.is_empty())
                .then(BatchBuilder::default);
            }
            if let Some(resolved) = &mut self.current {
                for command in batch.commands().skip(resolved.len()) {
                    if machine.store.work().is_over(until)
                        || machine.execute_slice(command, until).is_none()
                    {
                        return false;
                    }
                    let mut outcomes = Vec::new();
                    machine
                        .store
                        .scripts
                        .outcomes
                        .drain(..)
                        .for_each(|outcome| push_part(&mut outcomes, &[&outcome]));
                    if outcomes.is_empty() {
                        resolved.push(command.code, &command.args);
                    } else {
                        let wrapped =
                            Owned::wrapping(&INTERNAL[0].command, [&outcomes, b""], command);
                        resolved.push(wrapped.command.code, &wrapped.args());
                    }
                }
            }
            self.batches[self.done] = match self.current.take() {
                None => payload.clone(),
                Some(resolved) if resolved.bytes() <= limits::FRAME_BYTES - 512 * 1024 => {
                    resolved.finish(batch.id)
                }
                // Later batches have run on the effects of this one, so they are tried again.
                Some(_) => {
                    self.batches.truncate(self.done + 1);
                    batch.emptied(crate::proto::batch::Standing::RefusedMemory)
                }
            };
            self.done += 1;
        }
        true
    }

    fn begin_entry(&self, store: &mut Store, bytes: usize) {
        let entry = Entry {
            index: LogIndex::ZERO,
            term: Term::ZERO,
            time: self.time,
            kind: EntryKind::Batch,
            payload: Bytes::new(),
        };
        store.begin_entry(&entry, false);
        if self.has_sessions {
            store.sessions.expire(store.clock());
        }
        store.scripts.room = Some(ENTRY_BYTES.saturating_sub(bytes));
    }

    /// Rolls back, and returns the entries' time and the batches that were resolved.
    pub fn end(mut self, machine: &mut StateMachine) -> (ClusterTime, Vec<Bytes>) {
        machine.unfinished = None;
        let store = &mut machine.store;
        store.roll_back(self.savepoint);
        store.scripts = super::Environment { limits: store.scripts.limits, ..Default::default() };
        #[cfg(feature = "testing")]
        assert_eq!(
            store.fingerprint(),
            self.fingerprint,
            "state-machine-safety: a trial run left a trace"
        );
        self.batches.truncate(self.done);
        (self.time, self.batches)
    }
}
