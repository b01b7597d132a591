//! GETSET, GETDEL and GETEX: atomically return a value and modify its key, as in Redis.

use raftkv_commands::data::get_and_modify::{NewExpiry, parse_getex};

use crate::commands::first_ttl::admit_deadline;
use crate::dispatch::prelude::*;
use crate::state::store::Item;

pub(crate) const HANDLERS: &[Handler] = &[
    Handler::data("getset", getset)
        .needs(|store, args| Need::to_set(store, args.get(1), args.get(2))),
    Handler::data("getdel", getdel),
    Handler::data("getex", getex),
];

fn value_of(item: Option<Item<'_>>) -> Reply {
    item.map_or(Reply::Nil, |item| Reply::bulk(item.value))
}

fn getset(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let store = call.store_mut();
    let mut words = args.iter().skip(1);
    let (Some(key), Some(value)) = (words.next(), words.next()) else {
        return Err(CommandError::WrongArity("getset").into());
    };
    let before = value_of(store.get(key));
    store.set(key, value, None);
    Ok(before)
}

fn getdel(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let store = call.store_mut();
    let key = args.get(1).unwrap_or_default();
    let before = value_of(store.get(key));
    store.delete(key);
    Ok(before)
}

fn getex(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let store = call.store_mut();
    let expiry = parse_getex(args)?;
    let key = args.get(1).unwrap_or_default();

    let Some(item) = store.get(key) else {
        return Ok(Reply::Nil);
    };
    let reply = Reply::bulk(item.value);
    match expiry {
        NewExpiry::Keep => {}
        NewExpiry::Persist if item.deadline.is_none() => {}
        NewExpiry::Persist => drop(store.set_deadline(key, None)),
        NewExpiry::Set(lifetime) => {
            let deadline = store.deadline_of(lifetime, "getex")?;
            admit_deadline(store, &item, deadline)?;
            store.set_deadline(key, Some(deadline));
        }
    }
    Ok(reply)
}
