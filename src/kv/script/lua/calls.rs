//! The functions through which a script gets its arguments and runs commands.

use mlua::{Lua, Result};
use raftkv_proto::args::{Args, push_arg};
use raftkv_proto::reply::Reply;

use super::builder::build;
use super::run::Shared;
use super::{budget, fail, values};
use crate::dispatch::with_double;
use crate::fiber::native::{Arguments, Native, Raise, Stack, StackValue};
use crate::script::Halt;
use crate::script::host::Request;

type Outcome = std::result::Result<(), Raise>;

/// Returns the lists of the script's keys and of its other arguments, once.
pub(crate) struct TakeArguments;

impl Native for TakeArguments {
    fn run(lua: &Lua, _: Arguments<'_>, stack: &mut Stack) -> Outcome {
        build(lua, stack, |builder| {
            let (keys, count, encoded) = builder.shared.arguments.take();
            let mut args = Args::new(count, &encoded).iter();
            [keys, count as usize - keys].into_iter().try_for_each(|count| {
                builder.push_list(count, |builder, _| {
                    builder.push_string(args.next().unwrap_or_default());
                    Ok(())
                })
            })
        })
    }
}

/// With `RAISES`, this is `redis.call`, which raises a command's error. Otherwise it is
/// `redis.pcall`, which returns the error.
pub(crate) struct Call<const RAISES: bool>;

impl<const RAISES: bool> Native for Call<RAISES> {
    fn run(lua: &Lua, arguments: Arguments<'_>, stack: &mut Stack) -> Outcome {
        let is_error = build(lua, stack, |builder| {
            let reply = match encode(builder.shared, arguments)? {
                Ok(request) => builder.shared.call(request)?,
                Err(error) => Reply::Error(error.into()),
            };
            builder.push_reply(&reply).map(|()| matches!(reply, Reply::Error(_)))
        })?;
        if RAISES && is_error { Err(Raise) } else { Ok(()) }
    }
}

/// `redis.acl_check_cmd`.
pub(crate) struct IsPermitted;

impl Native for IsPermitted {
    fn run(lua: &Lua, arguments: Arguments<'_>, stack: &mut Stack) -> Outcome {
        build(lua, stack, |builder| {
            let request = encode(builder.shared, arguments)?.or_else(fail)?;
            match builder.shared.call(Request { is_dry_run: true, ..request })? {
                Reply::Error(error) => return fail(error),
                reply => builder.push_boolean(reply == Reply::Integer(1)),
            }
            Ok(())
        })
    }
}

#[inline]
fn encode(
    shared: &Shared,
    arguments: Arguments<'_>,
) -> Result<std::result::Result<Request, &'static str>> {
    let count = arguments.iter().len() as u32;
    if count == 0 {
        return Ok(Err("ERR Please specify at least one argument for this redis lib call"));
    }
    let mut encoded = Vec::with_capacity(256);
    for argument in arguments.iter() {
        match argument {
            StackValue::String(text) => {
                // As in `push_arg`, but with pauses.
                encoded.extend_from_slice(&(text.len() as u32).to_le_bytes());
                values::extend(&mut encoded, text)?;
            }
            StackValue::Number(number) => {
                with_double(number, |text| push_arg(&mut encoded, text.as_bytes()))
            }
            _ => return Ok(Err("ERR Lua redis lib command arguments must be strings or integers")),
        }
        if encoded.len() > shared.budget_bytes.get() {
            return Err(budget::exceed(Halt::Effects));
        }
        if encoded.len() > values::CHUNK_BYTES {
            budget::tick_for(shared)?;
        }
    }
    Ok(Ok(Request { count, encoded, is_resp3: shared.is_resp3.get(), is_dry_run: false }))
}
