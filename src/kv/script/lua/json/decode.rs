//! `cjson.decode`, with Redis's error messages.

use mlua::{Lua, LuaString, Result, Table, Value};

use super::setting;
use crate::kv::script::lua::{budget, enforce_limits, fail};

pub fn decode(lua: &Lua, (text, changed): (LuaString, Option<Table>)) -> Result<Value> {
    let (text, changed) = (text.as_bytes(), changed.as_ref());
    if text.get(..2).is_some_and(|start| start.contains(&0)) {
        return fail("JSON parser does not support UTF-16 or UTF-32");
    }
    let mut parser = Parser {
        lua,
        text: &text,
        at: 0,
        token_at: 0,
        max_depth: super::depth(changed, "decode_max_depth")?,
        allows_invalid_numbers: setting(changed, "decode_invalid_numbers", 1)?.unwrap_or(true),
    };
    let first = parser.next()?;
    let value = parser.value(first, 0)?;
    match parser.next()? {
        Token::End => Ok(value),
        other => parser.unexpected("the end", &other),
    }
}

enum Token {
    /// One of `{}[]:,`.
    Mark(u8),
    Scalar(Value),
    End,
    Invalid(&'static str),
}

struct Parser<'a> {
    lua: &'a Lua,
    text: &'a [u8],
    at: usize,
    /// Where the last token, or its error, is.
    token_at: usize,
    max_depth: usize,
    allows_invalid_numbers: bool,
}

impl Parser<'_> {
    fn value(&mut self, token: Token, depth: usize) -> Result<Value> {
        let (close, expected) = match token {
            Token::Scalar(value) => return Ok(value),
            Token::Mark(b'[') => (b']', "comma or array end"),
            Token::Mark(b'{') => (b'}', "comma or object end"),
            other => return self.unexpected("value", &other),
        };
        if depth == self.max_depth {
            let (depth, at) = (depth + 1, self.at);
            return fail(format!(
                "Found too many nested data structures ({depth}) at character {at}"
            ));
        }
        let (table, mut token) = (self.lua.create_table()?, self.next()?);
        if matches!(token, Token::Mark(mark) if mark == close) {
            return Ok(Value::Table(table));
        }
        for index in 1.. {
            if close == b']' {
                table.raw_seti(index, self.value(token, depth + 1)?)?;
            } else {
                let Token::Scalar(key @ Value::String(_)) = token else {
                    return self.unexpected("object key string", &token);
                };
                let value = match self.next()? {
                    Token::Mark(b':') => self.next()?,
                    other => return self.unexpected("colon", &other),
                };
                table.raw_set(key, self.value(value, depth + 1)?)?;
            }
            token = match self.next()? {
                Token::Mark(b',') => self.next()?,
                Token::Mark(mark) if mark == close => break,
                other => return self.unexpected(expected, &other),
            };
        }
        Ok(Value::Table(table))
    }

    fn unexpected(&self, expected: &str, token: &Token) -> Result<Value> {
        let found = match token {
            Token::Mark(b'{') => "T_OBJ_BEGIN",
            Token::Mark(b'}') => "T_OBJ_END",
            Token::Mark(b'[') => "T_ARR_BEGIN",
            Token::Mark(b']') => "T_ARR_END",
            Token::Mark(b':') => "T_COLON",
            Token::Mark(_) => "T_COMMA",
            Token::Scalar(Value::String(_)) => "T_STRING",
            Token::Scalar(Value::Number(_)) => "T_NUMBER",
            Token::Scalar(Value::Boolean(_)) => "T_BOOLEAN",
            Token::Scalar(_) => "T_NULL",
            Token::End => "T_END",
            Token::Invalid(problem) => problem,
        };
        fail(format!("Expected {expected} but found {found} at character {}", self.token_at + 1))
    }

    /// Advances while `accepts` holds.
    fn skip(&mut self, accepts: impl Fn(u8) -> bool) -> Result<()> {
        const CHUNK: usize = 4096;
        loop {
            let chunk = self.text[self.at..].iter().take(CHUNK);
            let count = chunk.take_while(|byte| accepts(**byte)).count();
            self.at += count;
            if count < CHUNK {
                return Ok(());
            }
            budget::tick()?;
        }
    }

    fn next(&mut self) -> Result<Token> {
        enforce_limits(self.lua)?;
        self.skip(|byte| matches!(byte, b' ' | b'\t' | b'\n' | b'\r'))?;
        self.token_at = self.at;
        let (token, length) = match &self.text[self.at..] {
            [] | [0, ..] => (Token::End, 0),
            [b'"', ..] => return self.string(),
            [mark @ (b'{' | b'}' | b'[' | b']' | b':' | b','), ..] => (Token::Mark(*mark), 1),
            [b't', b'r', b'u', b'e', ..] => (Token::Scalar(Value::Boolean(true)), 4),
            [b'f', b'a', b'l', b's', b'e', ..] => (Token::Scalar(Value::Boolean(false)), 5),
            [b'n', b'u', b'l', b'l', ..] => (Token::Scalar(Value::NULL), 4),
            rest => match (rest[0] == b'-' || rest[0].is_ascii_digit(), is_invalid_number(rest)) {
                (true, true) if !self.allows_invalid_numbers => {
                    (Token::Invalid("invalid number"), 0)
                }
                (false, is_invalid) if !(is_invalid && self.allows_invalid_numbers) => {
                    (Token::Invalid("invalid token"), 0)
                }
                _ => parse_number(rest).map_or((Token::Invalid("invalid number"), 0), |parsed| {
                    (Token::Scalar(Value::Number(parsed.0)), parsed.1)
                }),
            },
        };
        self.at += length;
        Ok(token)
    }

    fn string(&mut self) -> Result<Token> {
        let mut unescaped = Vec::new();
        self.at += 1;
        loop {
            let start = self.at;
            self.skip(|byte| !matches!(byte, b'"' | b'\\' | 0))?;
            let plain = &self.text[start..self.at];
            let escape = match &self.text[self.at..] {
                [b'"', ..] => {
                    self.at += 1;
                    let bytes = if unescaped.is_empty() {
                        plain
                    } else {
                        unescaped.extend_from_slice(plain);
                        &unescaped
                    };
                    return Ok(Token::Scalar(Value::String(self.lua.create_string(bytes)?)));
                }
                rest @ [b'\\', b'u', ..] => {
                    unicode_escape(rest).ok_or("invalid unicode escape code")
                }
                [b'\\', rest @ ..] => (b"\"\\/bfnrt".iter().zip("\"\\/\x08\x0c\n\r\t".chars()))
                    .find(|(code, _)| rest.first() == Some(code))
                    .map(|(_, character)| (character, 2))
                    .ok_or("invalid escape code"),
                _ => Err("unexpected end of string"),
            };
            match escape {
                Ok((character, length)) => {
                    budget::tick()?;
                    unescaped.extend_from_slice(plain);
                    unescaped.extend(character.encode_utf8(&mut [0; 4]).bytes());
                    self.at += length;
                }
                Err(problem) => {
                    self.token_at = self.at;
                    return Ok(Token::Invalid(problem));
                }
            }
        }
    }
}

/// `\uXXXX` or a surrogate pair of them: the character and the length of its text.
fn unicode_escape(text: &[u8]) -> Option<(char, usize)> {
    let unit = |at: usize| {
        let digits = text.get(at..at + 6)?.strip_prefix(b"\\u")?;
        digits
            .iter()
            .try_fold(0, |unit, digit| Some(unit << 4 | char::from(*digit).to_digit(16)? as u16))
    };
    let character = char::decode_utf16([0, 6].into_iter().map_while(unit)).next()?.ok()?;
    Some((character, 6 * character.len_utf16()))
}

fn starts_with(text: &[u8], prefix: &str) -> bool {
    text.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix.as_bytes()))
}

/// Whether the text starts like a number that C reads and JSON forbids.
fn is_invalid_number(text: &[u8]) -> bool {
    let digits = text.strip_prefix(b"-").unwrap_or(text);
    text[0] == b'+'
        || matches!(digits, [b'0', b'0'..=b'9', ..])
        || ["0x", "inf", "nan"].iter().any(|prefix| starts_with(digits, prefix))
}

/// C's `strtod`: the number that starts the text, and its length.
fn parse_number(text: &[u8]) -> Option<(f64, usize)> {
    let count = |from: usize, radix| {
        let rest = text.get(from..).unwrap_or_default();
        rest.iter().take_while(|byte| char::from(**byte).is_digit(radix)).count()
    };
    let sign_at = |at: usize| usize::from(matches!(text.get(at), Some(b'+' | b'-')));
    let parse = |from: usize, to: usize| str::from_utf8(&text[from..to]).ok()?.parse::<f64>().ok();
    let start = sign_at(0);
    if let Some(word) = ["infinity", "inf", "nan"].iter().find(|w| starts_with(&text[start..], w)) {
        return Some((parse(0, start + word.len())?, start + word.len()));
    }
    let is_hex = starts_with(&text[start..], "0x") && count(start + 2, 16) > 0;
    let (start, radix, mark) = if is_hex { (start + 2, 16, "p") } else { (start, 10, "e") };
    let point = start + count(start, radix);
    let fraction = (text.get(point) == Some(&b'.')).then(|| count(point + 1, radix));
    let mantissa_end = fraction.map_or(point, |digits| point + 1 + digits);
    let exponent = mantissa_end + 1 + sign_at(mantissa_end + 1);
    let has_exponent = starts_with(&text[mantissa_end..], mark) && count(exponent, 10) > 0;
    let end = if has_exponent { exponent + count(exponent, 10) } else { mantissa_end };
    if !is_hex {
        return Some((parse(0, end)?, end));
    }
    let digits = text[start..mantissa_end].iter().filter_map(|byte| char::from(*byte).to_digit(16));
    let mantissa = digits.fold(0.0, |value, digit| value * 16.0 + f64::from(digit));
    let power = parse(end.min(mantissa_end + 1), end).unwrap_or(0.0);
    let magnitude = mantissa * (power - 4.0 * fraction.unwrap_or(0) as f64).exp2();
    Some((if text[0] == b'-' { -magnitude } else { magnitude }, end))
}
