//! Lists the files that have handlers.

use crate::commands::{collections, data, etcd, server};
use crate::dispatch::{Handler, Handlers, list_subcommands};
use crate::script;

/// The handlers of all commands that the store runs.
pub static HANDLERS: Handlers = Handlers::new(&[
    server::connection::HANDLERS,
    collections::algebra::HANDLERS,
    collections::dump::HANDLERS,
    collections::field_access::HANDLERS,
    collections::field_expiry::HANDLERS,
    collections::geo::HANDLERS,
    collections::hash::HANDLERS,
    collections::list::HANDLERS,
    collections::set::HANDLERS,
    collections::sort::HANDLERS,
    collections::sorted_ranges::HANDLERS,
    collections::sorted_set::HANDLERS,
    collections::stream::HANDLERS,
    etcd::HANDLERS,
    data::bitfield::HANDLERS,
    data::bits::HANDLERS,
    data::bounded_counter::HANDLERS,
    data::compare::HANDLERS,
    data::conditional::HANDLERS,
    data::counters::HANDLERS,
    data::describe::HANDLERS,
    data::expiry::HANDLERS,
    data::get_and_modify::HANDLERS,
    data::hyperloglog::HANDLERS,
    data::keys::HANDLERS,
    data::lcs::HANDLERS,
    data::lease::HANDLERS,
    data::lock::HANDLERS,
    data::mirror::HANDLERS,
    data::object::HANDLERS,
    data::proxy::HANDLERS,
    data::range::HANDLERS,
    data::rename::HANDLERS,
    data::scan::HANDLERS,
    data::scoped::HANDLERS,
    data::session::HANDLERS,
    data::strings::HANDLERS,
    data::substrings::HANDLERS,
    data::swap::HANDLERS,
    data::transaction::HANDLERS,
    data::txn::HANDLERS,
    data::upload::HANDLERS,
    server::acl::HANDLERS,
    server::clients::HANDLERS,
    server::config::HANDLERS,
    server::export::HANDLERS,
    server::fence::HANDLERS,
    server::general::HANDLERS,
    server::introspection::HANDLERS,
    server::pubsub::HANDLERS,
    script::commands::HANDLERS,
    script::functions::HANDLERS,
    &[Handler::local("help", list_subcommands)],
]);

/// Runs a valid command as the log would.
#[cfg(test)]
pub(crate) fn run_for_test(
    store: &mut crate::state::store::Store,
    line: &str,
) -> raftkv_proto::reply::Reply {
    use raftkv_commands::logged::Owned;
    use raftkv_commands::{HELP, TABLE};

    use crate::dispatch::Executor;

    let command = Owned::new(&HELP, line.split(' '));
    let spec = TABLE.resolve(command.args()).expect("the command is valid");
    let executor = Executor::for_log(&HANDLERS, store, crate::engine::work::Until::UNLIMITED);
    executor.run(spec, command.args(), &mut None).expect("the budget is unlimited")
}
