//! Helpers that read Lua values.

use mlua::{Table, Value};
use raftkv_proto::reply::Reply;

use super::budget;
use crate::script::Halt;
use crate::state::buffer;

/// The bytes that are copied between two pauses.
pub(crate) const CHUNK_BYTES: usize = 64 * 1024;

pub(crate) fn number(value: &Value) -> Option<f64> {
    value.as_number().or(value.as_integer().map(|integer| integer as f64))
}

/// Visits the entries of a table. `Table::for_each` cannot be nested deeply, because each call
/// takes one of Lua's 200 levels of C calls.
pub(crate) fn for_each(
    table: &Table,
    mut visit: impl FnMut(Value, Value) -> mlua::Result<()>,
) -> mlua::Result<()> {
    table.pairs().try_for_each(|pair| pair.and_then(|(key, value)| visit(key, value)))
}

/// The length of a table whose keys are all positive integers, and the number of its entries.
pub(crate) fn shape(table: &Table) -> mlua::Result<(Option<usize>, usize)> {
    let (mut length, mut count) = (Some(0), 0);
    table.for_each(|key: Value, _: Value| {
        length = length
            .zip(key.as_usize().filter(|index| *index > 0))
            .map(|(length, index)| index.max(length));
        count += 1;
        budget::tick()
    })?;
    Ok((length, count))
}

pub(crate) fn error(text: &[u8]) -> Reply {
    Reply::Error(String::from_utf8_lossy(text).trim_end_matches(['\r', '\n']).to_owned().into())
}

/// Converts the result of sandbox.lua's `load_libraries`: an error, or a list of lists in which
/// `false` stands for nil.
pub(crate) fn registrations(result: &Value, mut budget_bytes: usize) -> mlua::Result<Reply> {
    let Value::Table(libraries) = result else {
        return Ok(error(&result.as_string().map_or(Vec::new(), |text| text.as_bytes().to_vec())));
    };
    let mut field = |value: mlua::Result<Value>| {
        budget::tick()?;
        let Value::String(text) = value? else { return Ok(Reply::Nil) };
        let (size, exceeded) =
            (size_of::<Reply>() + text.as_bytes().len(), || budget::exceed(Halt::Effects));
        budget_bytes = budget_bytes.checked_sub(size).ok_or_else(exceeded)?;
        Ok(Reply::bulk(&text.as_bytes()))
    };
    let libraries = libraries.sequence_values::<Table>().map(|library| {
        library?.sequence_values().map(&mut field).collect::<mlua::Result<_>>().map(Reply::Array)
    });
    libraries.collect::<mlua::Result<_>>().map(Reply::Array)
}

/// Copies a string of any size without blocking the loop.
#[inline(always)]
pub(crate) fn extend(out: &mut Vec<u8>, bytes: &[u8]) -> mlua::Result<()> {
    if out.len() + bytes.len() > CHUNK_BYTES {
        return extend_with_pauses(out, bytes);
    }
    out.extend_from_slice(bytes);
    Ok(())
}

fn extend_with_pauses(out: &mut Vec<u8>, mut bytes: &[u8]) -> mlua::Result<()> {
    buffer::prepare(out);
    while let Some((chunk, rest @ [_, ..])) = bytes.split_at_checked(CHUNK_BYTES) {
        out.extend_from_slice(chunk);
        bytes = rest;
        budget::step()?;
        buffer::prepare(out);
    }
    out.extend_from_slice(bytes);
    Ok(())
}
