//! `cmsgpack`.

use std::borrow::Cow;

use byteorder::{BigEndian, ByteOrder as _};
use mlua::{ExternalResult as _, Lua, LuaString, MultiValue, Result, Value};
use rmp::{Marker, encode as write};

use super::builder::{Builder, build};
use super::json::format_general;
use super::{STACK_VALUES, budget, fail, values};
use crate::fiber::native::{Arguments, Native, Raise, Stack, StackValue};

/// Deeper tables are encoded as nil, which also ends cycles.
const ENCODE_DEPTH: usize = 16;

pub(crate) fn encode(lua: &Lua, items: MultiValue) -> Result<LuaString> {
    let mut out = Vec::new();
    items.iter().try_for_each(|item| push(&mut out, item, 0))?;
    if out.is_empty() { fail("MessagePack pack needs input.") } else { lua.create_string(out) }
}

fn push(out: &mut Vec<u8>, value: &Value, depth: usize) -> Result<()> {
    budget::tick_into(out)?;
    match *value {
        Value::Boolean(value) => write::write_bool(out, value).into_lua_err(),
        Value::Integer(number) => write::write_sint(out, number).map(drop).into_lua_err(),
        Value::Number(number) if f64::from(number as f32) == number => {
            write::write_f32(out, number as f32).into_lua_err()
        }
        Value::Number(number) => write::write_f64(out, number).into_lua_err(),
        Value::String(ref text) => {
            write::write_str_len(out, text.as_bytes().len() as u32).into_lua_err()?;
            values::extend(out, &text.as_bytes())
        }
        Value::Table(ref table) if depth < ENCODE_DEPTH => {
            let (length, count) = values::shape(table)?;
            if length == Some(count) {
                write::write_array_len(out, count as u32).into_lua_err()?;
                return (1..=count)
                    .try_for_each(|index| push(out, &table.raw_get(index)?, depth + 1));
            }
            write::write_map_len(out, count as u32).into_lua_err()?;
            table.for_each(|key, value| {
                push(out, &key, depth + 1).and_then(|()| push(out, &value, depth + 1))
            })
        }
        _ => write::write_nil(out).into_lua_err(),
    }
}

/// Returns the values in a string. With `IN_PART`, the arguments also give the most values and the
/// offset to start at, and the first result is the offset after the values, or -1 at the end.
pub(crate) struct Decode<const IN_PART: bool>;

impl<const IN_PART: bool> Native for Decode<IN_PART> {
    fn run(
        lua: &Lua,
        arguments: Arguments<'_>,
        stack: &mut Stack,
    ) -> std::result::Result<(), Raise> {
        let size = |position| match arguments.get(position) {
            _ if !IN_PART => Ok(None),
            StackValue::Nil => Ok(None),
            StackValue::Number(number) if number > -1.0 => Ok(Some(number as usize)),
            _ => fail("the offset and the limit must be numbers, 0 or above"),
        };
        build(lua, stack, |builder| {
            let bytes = match arguments.get(0) {
                StackValue::String(bytes) => Cow::Borrowed(bytes),
                StackValue::Number(number) if number.is_finite() => {
                    format_general(number, 14).into_bytes().into()
                }
                StackValue::Number(number) => number.to_string().to_lowercase().into_bytes().into(),
                _ => return fail("bad argument #1 to 'unpack' (string expected)"),
            };
            let (limit, offset) = (size(1)?, size(2)?);
            let Some(mut rest) = bytes.get(offset.unwrap_or(0)..) else {
                return fail("Start offset greater than input length.");
            };
            while !rest.is_empty() && Some(builder.count()) != limit {
                if builder.count() == STACK_VALUES {
                    return fail(
                        "too many return values at once; use unpack_one or unpack_limit instead.",
                    );
                }
                take(builder, &mut rest, 0)?;
            }
            if IN_PART {
                let end = bytes.len() - rest.len();
                builder.push_number(if rest.is_empty() { -1.0 } else { end as f64 });
                builder.make_first();
            }
            Ok(())
        })
    }
}

fn bytes<'a>(rest: &mut &'a [u8], count: usize) -> Result<&'a [u8]> {
    rest.split_off(..count).map_or_else(|| fail("Missing bytes in input."), Ok)
}

/// Pushes the next value.
fn take(builder: &mut Builder<'_>, rest: &mut &[u8], depth: usize) -> Result<()> {
    use Marker::*;
    builder.enforce_limits()?;
    let marker = Marker::from_u8(bytes(rest, 1)?[0]);
    let width = match marker {
        U8 | I8 | Str8 | Bin8 => 1,
        U16 | I16 | Str16 | Bin16 | Array16 | Map16 => 2,
        U32 | I32 | F32 | Str32 | Bin32 | Array32 | Map32 => 4,
        U64 | I64 | F64 => 8,
        _ => 0,
    };
    let field = bytes(rest, width)?;
    let size = match marker {
        FixPos(size) | FixStr(size) | FixArray(size) | FixMap(size) => size.into(),
        _ => field.iter().fold(0, |size, byte| size << 8 | u64::from(*byte)),
    };
    match marker {
        Null => builder.push_nil(),
        True | False => builder.push_boolean(marker == True),
        FixPos(_) | U8 | U16 | U32 | U64 => builder.push_number(size as f64),
        FixNeg(number) => builder.push_number(number.into()),
        I8 | I16 | I32 | I64 => builder.push_number(BigEndian::read_int(field, width) as f64),
        F32 => builder.push_number(BigEndian::read_f32(field).into()),
        F64 => builder.push_number(BigEndian::read_f64(field)),
        FixStr(_) | Str8 | Str16 | Str32 | Bin8 | Bin16 | Bin32 => {
            builder.push_string(bytes(rest, size as usize)?)
        }
        FixArray(_) | Array16 | Array32 | FixMap(_) | Map16 | Map32 => {
            if depth == STACK_VALUES {
                return fail(format!(
                    "stack overflow (the input is nested too deeply; at most {STACK_VALUES} levels)"
                ));
            }
            // A table that grows as in Redis also has Redis's length and order of keys.
            builder.push_table(0, 0);
            for index in 1..=size as usize {
                take(builder, rest, depth + 1)?;
                if matches!(marker, FixMap(_) | Map16 | Map32) {
                    take(builder, rest, depth + 1)?;
                    builder.set_entry().or_else(fail)?;
                } else {
                    builder.set_item(index);
                }
            }
        }
        _ => return fail("Bad data format in input."),
    }
    Ok(())
}
