//! Runs a command from the log, whether it stands alone or inside EXEC, TXN or a session.

use super::{Command, Handler, ReadContext, WriteContext};
use crate::kv::error::CommandError;
use crate::kv::rng::Luck;
use crate::kv::state::store::Store;
use crate::proto::args::Args;
use crate::proto::reply::Reply;

/// Runs a data command on `store`. This is the only caller of write handlers.
#[inline]
pub fn execute(
    store: &mut Store,
    command: &Command,
    args: Args<'_>,
) -> Result<Reply, CommandError> {
    match command.handler {
        Handler::Write { apply, .. } => {
            store.begin_command(command.code);
            apply(&mut WriteContext { store }, args)
        }
        Handler::Read { run, .. } => {
            let luck = Luck::new(store.revision().0);
            run(&ReadContext { store, now: store.clock(), luck: &luck, is_logged: true }, args)
        }
        Handler::Connection { .. } | Handler::Container => Err(CommandError::NotInMulti),
    }
}
