//! `redis.call` and its relatives: Lua values to a command, and the reply back.

use mlua::{Lua, MultiValue, Result, Table, Value};

use super::run::Shared;
use super::{budget, fail, values};
use crate::kv::dispatch::format_double;
use crate::kv::script::Halt;
use crate::kv::script::host::Request;
use crate::proto::args::push_arg;
use crate::proto::reply::Reply;

/// The arguments of a call.
pub enum Words {
    Few(MultiValue),
    Many(Table, u32),
}

/// Returns the reply, and whether it is an error. For `OK` it returns two nils, because Lua builds
/// that table faster.
pub fn call(lua: &Lua, words: Words) -> Result<(Value, Option<bool>)> {
    let shared = Shared::current();
    let reply = match encode(&shared, words)? {
        Ok(request) => shared.call(request)?,
        Err(error) => Reply::Error(error.into()),
    };
    if reply == Reply::OK {
        return Ok((Value::Nil, None));
    }
    let value = budget::without_allocation_limit(lua, || {
        values::from_reply(lua, &reply, shared.is_resp3.get())
    })?;
    Ok((value, Some(matches!(reply, Reply::Error(_)))))
}

/// `redis.acl_check_cmd`.
pub fn is_permitted(_: &Lua, (table, count): (Table, u32)) -> Result<bool> {
    let shared = Shared::current();
    let request = encode(&shared, Words::Many(table, count))?.or_else(fail)?;
    match shared.call(Request { is_dry_run: true, ..request })? {
        Reply::Error(error) => fail(error),
        reply => Ok(reply == Reply::Integer(1)),
    }
}

fn encode(shared: &Shared, mut words: Words) -> Result<std::result::Result<Request, &'static str>> {
    let count = match &words {
        Words::Few(values) => values.len() as u32,
        Words::Many(_, count) => *count,
    };
    if count == 0 {
        return Ok(Err("ERR Please specify at least one argument for this redis lib call"));
    }
    let mut encoded = Vec::with_capacity(128);
    for index in 1..=count {
        let word = match &mut words {
            Words::Few(values) => values.pop_front().unwrap_or_default(),
            Words::Many(table, _) => table.raw_get(index)?,
        };
        match (&word, values::number(&word)) {
            (Value::String(text), _) => {
                // As in `push_arg`, but with pauses.
                let text = text.as_bytes();
                encoded.extend((text.len() as u32).to_le_bytes());
                values::extend(&mut encoded, &text)?;
            }
            (_, Some(number)) => push_arg(&mut encoded, format_double(number).as_bytes()),
            _ => return Ok(Err("ERR Lua redis lib command arguments must be strings or integers")),
        }
        if encoded.len() > shared.budget_bytes.get() {
            return Err(budget::exceed(Halt::Effects));
        }
        if encoded.len() > 64 * 1024 {
            budget::tick()?;
        }
    }
    Ok(Ok(Request { count, encoded, is_resp3: shared.is_resp3.get(), is_dry_run: false }))
}
