//! `cjson`.

use std::borrow::Cow;

use mlua::{Lua, LuaString, Result, Table, Value};
use serde::de::{self, DeserializeSeed, MapAccess, SeqAccess};

use super::{budget, fail, message, values};

const DEPTH: usize = 120;
/// cjson passes any bytes through. While decoding, invalid ones are these private-use characters.
const RAW_BYTES: u32 = 0x10_ff00;

pub fn encode(
    lua: &Lua,
    (value, depth, allows_infinity): (Value, Option<usize>, bool),
) -> Result<LuaString> {
    let mut encoder = Encoder { lua, allows_infinity, out: Vec::new() };
    encoder.push(value, depth.unwrap_or(DEPTH).min(DEPTH))?;
    lua.create_string(encoder.out)
}

struct Encoder<'a> {
    lua: &'a Lua,
    allows_infinity: bool,
    out: Vec<u8>,
}

impl Encoder<'_> {
    fn push(&mut self, value: Value, depth: usize) -> Result<()> {
        budget::tick_with(self.out.len())?;
        match value {
            Value::Nil | Value::LightUserData(_) => self.out.extend(b"null"),
            Value::Boolean(value) => self.out.extend(value.to_string().bytes()),
            Value::Number(number) if !number.is_finite() && !self.allows_infinity => {
                return fail("Cannot serialise number: must not be NaN or Inf");
            }
            Value::Number(_) | Value::Integer(_) => {
                self.out.extend(self.lua.unpack::<LuaString>(value)?.as_bytes().iter())
            }
            Value::String(text) => self.push_string(&text.as_bytes())?,
            Value::Table(_) if depth == 0 => return fail("Cannot serialise, excessive nesting"),
            Value::Table(table) => self.push_table(&table, depth - 1)?,
            other => {
                return fail(format!("Cannot serialise {}: type not supported", other.type_name()));
            }
        }
        Ok(())
    }

    fn push_string(&mut self, text: &[u8]) -> Result<()> {
        self.out.push(b'"');
        for chunk in text.chunks(4096) {
            budget::tick_with(self.out.len())?;
            for &byte in chunk {
                match byte {
                    b'"' | b'\\' | b'/' => self.out.extend([b'\\', byte]),
                    8..=10 | 12 | 13 => self.out.extend([b'\\', b"btn fr"[usize::from(byte - 8)]]),
                    ..0x20 | 0x7f => self.out.extend(format!("\\u{byte:04x}").bytes()),
                    _ => self.out.push(byte),
                }
            }
        }
        self.out.push(b'"');
        Ok(())
    }

    fn push_table(&mut self, table: &Table, depth: usize) -> Result<()> {
        let end = match values::shape(table)? {
            (Some(length @ 11..), count) if length > 2 * count => {
                return fail("Cannot serialise table: excessively sparse array");
            }
            (Some(length @ 1..), _) => {
                self.out.push(b'[');
                (1..=length).try_for_each(|index| {
                    self.push(table.raw_get(index)?, depth).map(|()| self.out.push(b','))
                })?;
                b']'
            }
            _ => {
                self.out.push(b'{');
                table.for_each(|key, value| {
                    let Some(key) = self.lua.coerce_string(key)? else {
                        return fail("Cannot serialise: table key must be a number or string");
                    };
                    self.push_string(&key.as_bytes())?;
                    self.out.push(b':');
                    self.push(value, depth).map(|()| self.out.push(b','))
                })?;
                b'}'
            }
        };
        self.out.pop_if(|byte| *byte == b',');
        self.out.push(end);
        Ok(())
    }
}

pub fn decode(lua: &Lua, (text, depth): (LuaString, Option<usize>)) -> Result<Value> {
    let bytes = text.as_bytes();
    let escape = |byte: &u8| char::from_u32(RAW_BYTES + u32::from(*byte));
    let text = str::from_utf8(&bytes).map_or_else(
        |_| {
            bytes
                .utf8_chunks()
                .flat_map(|chunk| {
                    chunk.valid().chars().chain(chunk.invalid().iter().filter_map(escape))
                })
                .collect()
        },
        Cow::from,
    );
    let mut parser = serde_json::Deserializer::from_str(&text);
    let decoder =
        Decoder { lua, depth: depth.unwrap_or(DEPTH), has_raw_bytes: text.len() != bytes.len() };
    decoder
        .deserialize(&mut parser)
        .and_then(|value| parser.end().and(Ok(value)))
        .or_else(|error| fail(format!("invalid JSON: {error}")))
}

#[derive(Clone, Copy)]
struct Decoder<'a> {
    lua: &'a Lua,
    depth: usize,
    has_raw_bytes: bool,
}

type Decoded<E, T = Value> = std::result::Result<T, E>;

fn lift<T, E: de::Error>(result: Result<T>) -> Decoded<E, T> {
    result.map_err(|error| E::custom(message(&error)))
}

impl Decoder<'_> {
    fn nested<E: de::Error>(self) -> Decoded<E, (Self, Table)> {
        let depth = self
            .depth
            .checked_sub(1)
            .ok_or_else(|| E::custom("Found too many nested data structures"))?;
        Ok((Decoder { depth, ..self }, lift(self.lua.create_table())?))
    }
}

impl<'de> DeserializeSeed<'de> for Decoder<'_> {
    type Value = Value;

    fn deserialize<D: de::Deserializer<'de>>(self, parser: D) -> Decoded<D::Error> {
        lift(super::enforce_limits(self.lua)).and_then(|()| parser.deserialize_any(self))
    }
}

impl<'de> de::Visitor<'de> for Decoder<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("JSON")
    }

    fn visit_unit<E>(self) -> Decoded<E> {
        Ok(Value::NULL)
    }

    fn visit_bool<E>(self, value: bool) -> Decoded<E> {
        Ok(Value::Boolean(value))
    }

    fn visit_i64<E>(self, value: i64) -> Decoded<E> {
        Ok(Value::Number(value as f64))
    }

    fn visit_u64<E>(self, value: u64) -> Decoded<E> {
        Ok(Value::Number(value as f64))
    }

    fn visit_f64<E>(self, value: f64) -> Decoded<E> {
        Ok(Value::Number(value))
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Decoded<E> {
        let mut raw = Vec::new();
        for character in text.chars().take_while(|_| self.has_raw_bytes) {
            match u32::from(character).checked_sub(RAW_BYTES) {
                Some(byte) => raw.push(byte as u8),
                None => raw.extend(character.encode_utf8(&mut [0; 4]).bytes()),
            }
        }
        lift(self.lua.create_string(if self.has_raw_bytes { &raw } else { text.as_bytes() }))
            .map(Value::String)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Decoded<A::Error> {
        let (inner, table) = self.nested()?;
        while let Some(item) = items.next_element_seed(inner)? {
            lift(table.raw_push(item))?;
        }
        Ok(Value::Table(table))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Decoded<A::Error> {
        let (inner, table) = self.nested()?;
        while let Some((key, value)) = entries.next_entry_seed(inner, inner)? {
            lift(table.raw_set(key, value))?;
        }
        Ok(Value::Table(table))
    }
}
