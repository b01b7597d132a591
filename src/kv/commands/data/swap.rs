//! SWAPDB.
//!
//! Keys are moved one by one, in slices, so each gets a new revision and `WATCH`, `KWATCH`, client
//! tracking and blocked clients see ordinary changes. The store is hidden until the last slice.

use crate::kv::commands::dispatch::{Executor, Progress, Resume, SliceResult, run_whole};
use crate::kv::commands::server::general::{self, ServerCommand};
use crate::kv::commands::{Command, Flags, Group, Handler, ROW, Spec, manual};
use crate::kv::engine::work::Until;
use crate::kv::error::CommandError;
use crate::kv::state::scope::Scope;
use crate::kv::state::store::Store;
use crate::limits;
use crate::proto::args::Args;
use crate::proto::integer::parse_integer;
use crate::proto::reply::Reply;
use crate::types::{ClusterTime, LeaseId};

pub(crate) const CODE: u16 = 119;

const HANDLER: Handler = Handler::Write {
    check: |args| parse(args).map(drop),
    apply: |context, args| {
        run_whole(run, &COMMANDS[0], Executor::for_log(context.store, Until::UNLIMITED), args)
    },
};

pub(in crate::kv) const COMMANDS: &[Spec] = &[Spec::data("swapdb", CODE, 3, HANDLER)
    .with(Flags::FAST.and(Flags::CATEGORY_KEYSPACE).and(Flags::CATEGORY_DANGEROUS))
    .group(Group::Server)
    .complexity("O(N) where N is the size of both databases.")
    .doc("index1 index2", "Swap the contents of two databases", manual::OK)
    .errors("`ERR invalid first DB index`, `ERR DB index is out of range`")
    .differs(
        "The swap is atomic but moves every key, and other commands wait for it. Keys keep their \
         TTLs and leases and get new revisions.",
    )
    .sliced(run)];

/// Release 0.1.0 answers `SWAPDB 0 0`, so it must also work before command set 3 is in force.
pub(crate) fn local_equivalent(command: &Command, args: Args<'_>) -> Option<&'static Command> {
    const LOCAL: Command = Command {
        name: "swapdb",
        arity: 3,
        handler: general::plain(ServerCommand::Nothing),
        ..ROW
    };
    (command.code == CODE && parse(args) == Ok([0, 0])).then_some(&LOCAL)
}

fn parse(args: Args<'_>) -> Result<[u8; 2], CommandError> {
    let index = |at, which| {
        let index = args.get(at).and_then(parse_integer);
        index.and_then(|index| i32::try_from(index).ok()).ok_or(CommandError::SwapIndex(which))
    };
    let database = |index| {
        let database = u8::try_from(index).ok().filter(|database| *database < limits::DATABASES);
        database.ok_or(CommandError::DatabaseRange)
    };
    let (first, second) = (index(1, "first")?, index(2, "second")?);
    Ok([database(first)?, database(second)?])
}

fn run(
    executor: &mut Executor<'_>,
    _: &'static Spec,
    args: Args<'_>,
    resume: &mut Resume,
) -> SliceResult {
    let scopes = parse(args)?.map(|database| Scope { database, ..executor.store().scope() });
    if scopes[0] == scopes[1] {
        return Ok(Some(Reply::OK));
    }
    executor.store_mut()?.begin_command(CODE);
    let mut next_key = Progress::take(resume).next_key;
    loop {
        let store = executor.store_mut()?;
        let first = |scope| store.within(scope, || Some(store.walk_from(&next_key).next()?.0));
        let Some(key) = scopes.into_iter().filter_map(first).min().map(Vec::from) else {
            return Ok(Some(Reply::OK));
        };
        swap_key(store, scopes, &key);
        next_key = key;
        next_key.push(0);
        if executor.is_spent() {
            *resume = Some(Box::new(Progress { next_key, ..Progress::default() }));
            return Ok(None);
        }
    }
}

/// A string or a collection's root, with what moves with it.
struct Stored {
    value: Vec<u8>,
    is_root: bool,
    deadline: Option<ClusterTime>,
    lease: Option<LeaseId>,
}

fn read(store: &Store, key: &[u8]) -> Option<Stored> {
    let (item, root) = (store.get(key)?, store.root(key));
    Some(Stored {
        value: root.unwrap_or(item.value).to_vec(),
        is_root: root.is_some(),
        deadline: item.deadline,
        lease: store.leases().of_key(&store.locate(key)),
    })
}

fn write(store: &mut Store, key: &[u8], stored: Option<&Stored>) {
    let Some(Stored { value, is_root, deadline, lease }) = stored else {
        store.delete(key);
        return;
    };
    if *is_root {
        store.set_root(key, value, Some(*deadline));
        store.log_event(key, b'g', "");
    } else {
        store.set(key, value, *deadline);
    }
    lease.inspect(|lease| store.attach(key, *lease));
}

fn swap_key(store: &mut Store, scopes: [Scope; 2], key: &[u8]) {
    let values = scopes.map(|scope| store.within(scope, || read(store, key)));
    for (scope, value) in scopes.into_iter().zip(values.iter().rev()) {
        let outer = store.enter(scope);
        write(store, key, value.as_ref());
        store.enter(outer);
    }
    // Replacing a root discarded its pages, which now belong to the other key.
    for stored in values.iter().flatten().filter(|stored| stored.is_root) {
        store.keep_pages(&stored.value);
    }
}
