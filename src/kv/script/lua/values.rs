//! Redis's conversions between replies and Lua values.

use mlua::{IntoLua, Lua, Table, Value};

use super::{budget, fail};
use crate::kv::dispatch::Output;
use crate::kv::script::Halt;
use crate::proto::reply::{Protocol, Reply, push_count};

const DEPTH: usize = 1000;
/// A longer error stays encoded, because a [`Reply::Error`] is validated and copied without pauses.
const ERROR_BYTES: usize = 1024 * 1024;

pub fn number(value: &Value) -> Option<f64> {
    value.as_number().or(value.as_integer().map(|integer| integer as f64))
}

pub fn tagged(lua: &Lua, tag: &str, value: impl IntoLua) -> mlua::Result<Value> {
    lua.create_table_from([(tag, value)]).map(Value::Table)
}

/// Visits the entries of a table. `Table::for_each` cannot be nested deeply, because each call
/// takes one of Lua's 200 levels of C calls.
pub fn for_each(
    table: &Table,
    mut visit: impl FnMut(Value, Value) -> mlua::Result<()>,
) -> mlua::Result<()> {
    table.pairs().try_for_each(|pair| pair.and_then(|(key, value)| visit(key, value)))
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
    match reply {
        Reply::Integer(number) => Ok(Value::Number(*number as f64)),
        Reply::Bulk(bytes) => lua.create_string(bytes).map(Value::String),
        Reply::Simple(text) => tagged(lua, "ok", *text),
        Reply::Encoded(bytes) => take(lua, &mut &bytes[..], is_resp3),
        Reply::Items { count, encoded } => {
            let mut rest = &encoded[..];
            list(lua, *count, |_| take(lua, &mut rest, is_resp3))
        }
        Reply::Array(items) => list(lua, items.len(), |at| from_reply(lua, &items[at], is_resp3)),
        _ => {
            let mut encoded = Vec::new();
            reply.encode(if is_resp3 { Protocol::Resp3 } else { Protocol::Resp2 }, &mut encoded);
            take(lua, &mut &encoded[..], is_resp3)
        }
    }
}

fn list(
    lua: &Lua,
    count: usize,
    mut item: impl FnMut(usize) -> mlua::Result<Value>,
) -> mlua::Result<Value> {
    let table = lua.create_table_with_capacity(count, 0)?;
    for at in 0..count {
        super::enforce_limits(lua)?;
        table.raw_seti(at + 1, item(at)?)?;
    }
    Ok(Value::Table(table))
}

/// Converts the next RESP value of a reply that this server encoded, without an intermediate copy.
fn take(lua: &Lua, rest: &mut &[u8], is_resp3: bool) -> mlua::Result<Value> {
    let line =
        rest.iter().position(|byte| *byte == b'\r').and_then(|end| rest.split_off(..end + 2));
    let Some([marker, text @ .., _, _]) = line else { return fail("malformed reply") };
    let number =
        || str::from_utf8(text).ok().and_then(|text| text.parse().ok()).unwrap_or(f64::NAN);
    match marker {
        b'_' | b'$' | b'*' if matches!(text, b"" | b"-1") => {
            Ok(if is_resp3 { Value::Nil } else { Value::Boolean(false) })
        }
        b'+' => tagged(lua, "ok", lua.create_string(text)?),
        b'-' => tagged(lua, "err", lua.create_string(text)?),
        b'(' => tagged(lua, "big_number", lua.create_string(text)?),
        b',' => tagged(lua, "double", number()),
        b':' => Ok(Value::Number(number())),
        b'#' => Ok(Value::Boolean(text == b"t")),
        b'$' | b'=' => match (marker, rest.split_off(..number() as usize + 2)) {
            (b'=', Some([_, _, _, b':', bytes @ .., _, _])) | (_, Some([bytes @ .., _, _])) => {
                lua.create_string(bytes).map(Value::String)
            }
            _ => fail("malformed reply"),
        },
        b'%' | b'~' => {
            let (table, is_map) = (lua.create_table()?, *marker == b'%');
            for _ in 0..number() as usize {
                super::enforce_limits(lua)?;
                let key = take(lua, rest, is_resp3)?;
                let value = if is_map { take(lua, rest, is_resp3)? } else { Value::Boolean(true) };
                table.raw_set(key, value)?;
            }
            tagged(lua, if is_map { "map" } else { "set" }, table)
        }
        _ => list(lua, number() as usize, |_| take(lua, rest, is_resp3)),
    }
}

/// Converts the result of sandbox.lua's `load_libraries`: an error, or a list of lists in which
/// `false` stands for nil.
pub fn registrations(result: &Value, mut budget_bytes: usize) -> mlua::Result<Reply> {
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

/// Encodes a script's result for its client.
pub struct Encoder {
    pub is_resp3: bool,
    pub has_resp3_booleans: bool,
    pub budget_bytes: usize,
    pub out: Vec<u8>,
}

impl Encoder {
    pub fn finish(mut self, result: &Value) -> mlua::Result<Reply> {
        self.push(result, 0)?;
        Ok(match &self.out[..] {
            [b'-', text @ ..] if text.len() <= ERROR_BYTES => error(text),
            _ => Reply::Encoded(self.out.into()),
        })
    }

    fn push(&mut self, value: &Value, depth: usize) -> mlua::Result<()> {
        budget::tick()?;
        if self.out.len() > self.budget_bytes {
            return Err(budget::exceed(Halt::Effects));
        }
        let reply = match value {
            Value::String(text) => return self.push_bulk(b'$', b"", &text.as_bytes()),
            Value::Boolean(value) if self.has_resp3_booleans && self.is_resp3 => {
                return self.push_line(b'#', if *value { b"t" } else { b"f" });
            }
            Value::Boolean(value) if self.has_resp3_booleans || *value => {
                Reply::Integer((*value).into())
            }
            Value::Table(_) if depth == DEPTH => error(b"ERR reached lua stack limit"),
            Value::Table(table) => return self.push_table(table, depth + 1),
            other => number(other).map_or(Reply::Nil, |number| Reply::Integer(number as i64)),
        };
        self.push_reply(&reply)
    }

    fn push_reply(&mut self, reply: &Reply) -> mlua::Result<()> {
        reply.encode(if self.is_resp3 { Protocol::Resp3 } else { Protocol::Resp2 }, &mut self.out);
        Ok(())
    }

    fn push_bulk(&mut self, marker: u8, prefix: &[u8], text: &[u8]) -> mlua::Result<()> {
        push_count(&mut self.out, marker, prefix.len() + text.len());
        [prefix, text, b"\r\n"].iter().try_for_each(|part| extend(&mut self.out, part))
    }

    fn push_line(&mut self, marker: u8, text: &[u8]) -> mlua::Result<()> {
        self.out.push(marker);
        self.end_line(text)
    }

    /// Appends the text with spaces in place of its line breaks, and ends the line.
    fn end_line(&mut self, text: &[u8]) -> mlua::Result<()> {
        for chunk in text.chunks(4096) {
            budget::tick()?;
            self.out.extend(
                chunk.iter().map(|&it| if matches!(it, b'\r' | b'\n') { b' ' } else { it }),
            );
        }
        self.out.extend(b"\r\n");
        Ok(())
    }

    fn push_table(&mut self, table: &Table, depth: usize) -> mlua::Result<()> {
        for tag in ["err", "ok", "double", "big_number", "verbatim_string"] {
            return match (tag, table.raw_get(tag)?) {
                ("err", Value::String(text)) => match text.as_bytes() {
                    text if text.len() > ERROR_BYTES => self.push_line(b'-', &text),
                    text => self.push_reply(&error(&text)),
                },
                ("ok", Value::String(text)) => self.push_line(b'+', &text.as_bytes()),
                ("double", value) => match number(&value) {
                    Some(number) => self.push_reply(&Output::new(self.is_resp3, 0).double(number)),
                    None => continue,
                },
                ("big_number", Value::String(text)) if self.is_resp3 => {
                    self.push_line(b'(', &text.as_bytes())
                }
                ("big_number", Value::String(text)) => {
                    push_count(&mut self.out, b'$', text.as_bytes().len());
                    self.end_line(&text.as_bytes())
                }
                ("verbatim_string", Value::Table(parts)) => match parts.raw_get("string")? {
                    Value::String(text) if self.is_resp3 => {
                        self.push_bulk(b'=', b"txt:", &text.as_bytes())
                    }
                    Value::String(text) => self.push_bulk(b'$', b"", &text.as_bytes()),
                    _ => break,
                },
                _ => continue,
            };
        }
        for (tag, marker, width) in [("map", b'%', 2), ("set", b'~', 1)] {
            if let Value::Table(inner) = table.raw_get(tag)? {
                let (marker, count) = if self.is_resp3 { (marker, 1) } else { (b'*', width) };
                push_count(&mut self.out, marker, count * shape(&inner)?.1);
                return for_each(&inner, |key, value| {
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

/// Copies a string of any size without blocking the loop.
pub fn extend(out: &mut Vec<u8>, bytes: &[u8]) -> mlua::Result<()> {
    for (number, chunk) in bytes.chunks(64 * 1024).enumerate() {
        if number > 0 {
            budget::step()?;
        }
        out.extend_from_slice(chunk);
    }
    Ok(())
}
