//! Redis's conversions between replies and Lua values.

use mlua::{IntoLua, Lua, Table, Value};

use super::{OUTPUT_LIMIT, budget, fail};
use crate::kv::commands::output::Output;
use crate::proto::reply::{Protocol, Reply, push_count};
use crate::proto::reply_decoder::{ReplyDecoder, Value as Wire};

const DEPTH: usize = 100;

pub fn number(value: &Value) -> Option<f64> {
    value.as_number().or(value.as_integer().map(|integer| integer as f64))
}

pub fn tagged(lua: &Lua, tag: &str, value: impl IntoLua) -> mlua::Result<Value> {
    lua.create_table_from([(tag, value)]).map(Value::Table)
}

/// The length of a table whose keys are all positive integers, and the number of its entries.
pub fn shape(table: &Table) -> mlua::Result<(Option<usize>, usize)> {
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

pub fn error(text: &[u8]) -> Reply {
    Reply::Error(String::from_utf8_lossy(text).trim_end_matches(['\r', '\n']).to_owned().into())
}

pub fn from_reply(lua: &Lua, reply: &Reply, is_resp3: bool) -> mlua::Result<Value> {
    let mut encoded = Vec::new();
    match reply {
        Reply::Integer(number) => return Ok(Value::Number(*number as f64)),
        Reply::Bulk(bytes) => return lua.create_string(bytes).map(Value::String),
        _ => reply.encode(if is_resp3 { Protocol::Resp3 } else { Protocol::Resp2 }, &mut encoded),
    }
    match ReplyDecoder::new().decode(&mut &encoded[..]) {
        Ok(Some(wire)) => from_wire(lua, wire, is_resp3),
        _ => fail("the reply is too large for a script"),
    }
}

fn from_wire(lua: &Lua, wire: Wire, is_resp3: bool) -> mlua::Result<Value> {
    let table = |pairs: &mut dyn Iterator<Item = (Wire, Wire)>| {
        let table = lua.create_table()?;
        for (key, value) in pairs {
            super::enforce_limits(lua)?;
            table.raw_set(from_wire(lua, key, is_resp3)?, from_wire(lua, value, is_resp3)?)?;
        }
        mlua::Result::Ok(Value::Table(table))
    };
    match wire {
        Wire::Simple(text) => tagged(lua, "ok", text),
        Wire::Error(text) => tagged(lua, "err", text),
        Wire::Double(number) => tagged(lua, "double", number),
        Wire::BigNumber(digits) => tagged(lua, "big_number", digits),
        Wire::Integer(number) => Ok(Value::Number(number as f64)),
        Wire::Boolean(value) => Ok(Value::Boolean(value)),
        Wire::Nil => Ok(if is_resp3 { Value::Nil } else { Value::Boolean(false) }),
        Wire::Bulk(bytes) | Wire::Text(bytes) => lua.create_string(bytes).map(Value::String),
        Wire::Array(items) | Wire::Push(items) => table(&mut (1..).map(Wire::Integer).zip(items)),
        Wire::Map(pairs) => tagged(lua, "map", table(&mut pairs.into_iter())?),
        Wire::Set(items) => tagged(
            lua,
            "set",
            table(&mut items.into_iter().map(|item| (item, Wire::Boolean(true))))?,
        ),
    }
}

/// Encodes a script's result for its client.
pub struct Encoder {
    pub is_resp3: bool,
    pub has_resp3_booleans: bool,
    pub room: usize,
    pub out: Vec<u8>,
}

impl Encoder {
    pub fn finish(mut self, result: &Value) -> mlua::Result<Reply> {
        self.push(result, 0)?;
        Ok(match &self.out[..] {
            [b'-', text @ ..] => error(text),
            _ => Reply::Encoded(self.out.into()),
        })
    }

    fn push(&mut self, value: &Value, depth: usize) -> mlua::Result<()> {
        budget::tick()?;
        if self.out.len() > self.room {
            return Err(budget::exceed(OUTPUT_LIMIT));
        }
        let reply = match value {
            Value::String(text) => Reply::bulk(&text.as_bytes()),
            Value::Boolean(value) if self.has_resp3_booleans && self.is_resp3 => {
                line(b'#', if *value { b"t" } else { b"f" })
            }
            Value::Boolean(value) if self.has_resp3_booleans || *value => {
                Reply::Integer((*value).into())
            }
            Value::Table(_) if depth == DEPTH => error(b"ERR reached lua stack limit"),
            Value::Table(table) => match self.tagged_scalar(table)? {
                Some(reply) => reply,
                None => return self.push_aggregate(table, depth + 1),
            },
            other => number(other).map_or(Reply::Nil, |number| Reply::Integer(number as i64)),
        };
        reply.encode(if self.is_resp3 { Protocol::Resp3 } else { Protocol::Resp2 }, &mut self.out);
        Ok(())
    }

    fn tagged_scalar(&self, table: &Table) -> mlua::Result<Option<Reply>> {
        for tag in ["err", "ok", "double", "big_number", "verbatim_string"] {
            return Ok(match (tag, table.raw_get(tag)?) {
                ("err", Value::String(text)) => Some(error(&text.as_bytes())),
                ("ok", Value::String(text)) => Some(line(b'+', &text.as_bytes())),
                ("double", value @ (Value::Number(_) | Value::Integer(_))) => {
                    number(&value).map(|number| Output::new(self.is_resp3).double(number))
                }
                ("big_number", Value::String(text)) if self.is_resp3 => {
                    Some(line(b'(', &text.as_bytes()))
                }
                ("big_number", Value::String(text)) => {
                    Some(Reply::bulk(&one_line(&text.as_bytes())))
                }
                ("verbatim_string", Value::Table(parts)) => parts
                    .raw_get::<Value>("string")?
                    .as_string()
                    .map(|text| Reply::Text(text.as_bytes().to_vec().into())),
                _ => continue,
            });
        }
        Ok(None)
    }

    fn push_aggregate(&mut self, table: &Table, depth: usize) -> mlua::Result<()> {
        for (tag, marker, width) in [("map", b'%', 2), ("set", b'~', 1)] {
            if let Value::Table(inner) = table.raw_get(tag)? {
                let (marker, count) = if self.is_resp3 { (marker, 1) } else { (b'*', width) };
                push_count(&mut self.out, marker, count * shape(&inner)?.1);
                return inner.for_each(|key: Value, value| {
                    [key, value][..width].iter().try_for_each(|item| self.push(item, depth))
                });
            }
        }
        let mut count = 0;
        while !table.raw_get::<Value>(count + 1)?.is_nil() {
            budget::tick()?;
            count += 1;
        }
        push_count(&mut self.out, b'*', count);
        (1..=count).try_for_each(|index| self.push(&table.raw_get(index)?, depth))
    }
}

fn one_line(text: &[u8]) -> Vec<u8> {
    text.iter().map(|&byte| if matches!(byte, b'\r' | b'\n') { b' ' } else { byte }).collect()
}

fn line(marker: u8, text: &[u8]) -> Reply {
    Reply::Encoded([&[marker][..], &one_line(text), b"\r\n"].concat().into())
}
