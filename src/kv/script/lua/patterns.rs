//! `string.find` for Lua 5.1 patterns, bounded in time and in recursion.

use mlua::{Lua, LuaString, MultiValue, Result, Value};

use super::{budget, fail};

const DEPTH: usize = 200;
const CAPTURES: usize = 32;

#[derive(Clone, Copy, PartialEq)]
enum End {
    Open,
    Position,
    At(usize),
}

struct Matcher<'a> {
    text: &'a [u8],
    captures: Vec<(usize, End)>,
    steps: usize,
}

pub fn find(
    lua: &Lua,
    (text, pattern, start, is_plain): (LuaString, LuaString, Option<f64>, bool),
) -> Result<MultiValue> {
    let (text, pattern) = (text.as_bytes(), pattern.as_bytes());
    let start = match start.unwrap_or(1.0) {
        start if start < 0.0 => (text.len() as f64 + start) as usize,
        start => text.len().min((start - 1.0) as usize),
    };
    let anchored = pattern.strip_prefix(b"^").filter(|_| !is_plain);
    let mut matcher = Matcher { text: &text, captures: Vec::new(), steps: 0 };
    for first in start..=if anchored.is_some() { start } else { text.len() } {
        let end = match is_plain {
            true => matcher.literal(first, &pattern)?,
            false => matcher.run(first, anchored.unwrap_or(&pattern), 0)?,
        };
        let Some(end) = end else { continue };
        let index = |at: usize| Ok(Value::Number(at as f64));
        let captures = matcher.captures.iter().map(|&(start, end)| match end {
            End::Open => fail("unfinished capture"),
            End::Position => index(start + 1),
            End::At(end) => lua.create_string(&text[start..end]).map(Value::String),
        });
        return [index(first + 1), index(end)].into_iter().chain(captures).collect();
    }
    Ok(MultiValue::from_vec(vec![Value::Nil]))
}

/// Splits off the item that matches one byte.
fn split_item(pattern: &[u8]) -> Result<(&[u8], &[u8])> {
    let mut length = match pattern {
        [b'%'] => return fail("malformed pattern (ends with '%')"),
        [b'%', ..] => return Ok(pattern.split_at(2)),
        [b'[', b'^', ..] => 2,
        [b'[', ..] => 1,
        _ => return Ok(pattern.split_at(1)),
    };
    while let Some(byte) = pattern.get(length) {
        length += if *byte == b'%' { 2 } else { 1 };
        if pattern.get(length) == Some(&b']') {
            return Ok(pattern.split_at(length + 1));
        }
    }
    fail("malformed pattern (missing ']')")
}

fn in_class(class: u8, byte: u8) -> bool {
    class.is_ascii_lowercase()
        == match class.to_ascii_lowercase() {
            b'a' => byte.is_ascii_alphabetic(),
            b'c' => byte.is_ascii_control(),
            b'd' => byte.is_ascii_digit(),
            b'l' => byte.is_ascii_lowercase(),
            b'p' => byte.is_ascii_punctuation(),
            b's' => matches!(byte, b' ' | b'\t'..=b'\r'),
            b'u' => byte.is_ascii_uppercase(),
            b'w' => byte.is_ascii_alphanumeric(),
            b'x' => byte.is_ascii_hexdigit(),
            b'z' => byte == 0,
            _ => return class == byte,
        }
}

fn in_set(mut set: &[u8], byte: u8) -> bool {
    let mut is_member = false;
    while !is_member {
        (is_member, set) = match set {
            [] => break,
            [b'%', class, rest @ ..] => (in_class(*class, byte), rest),
            [low, b'-', high, rest @ ..] => ((*low..=*high).contains(&byte), rest),
            [literal, rest @ ..] => (*literal == byte, rest),
        };
    }
    is_member
}

fn accepts(item: &[u8], byte: u8) -> bool {
    match item {
        [b'%', class] => in_class(*class, byte),
        [b'[', b'^', set @ .., _] => !in_set(set, byte),
        [b'[', set @ .., _] => in_set(set, byte),
        _ => item == b"." || item == [byte],
    }
}

impl Matcher<'_> {
    fn spend(&mut self, steps: usize) -> Result<()> {
        self.steps += steps;
        if self.steps > 256 {
            self.steps = 0;
            budget::tick()?;
        }
        Ok(())
    }

    fn literal(&mut self, at: usize, wanted: &[u8]) -> Result<Option<usize>> {
        self.spend(1 + wanted.len() / 32)?;
        Ok(self.text[at..].starts_with(wanted).then_some(at + wanted.len()))
    }

    fn single(&mut self, at: usize, item: &[u8]) -> Result<bool> {
        self.spend(item.len())?;
        Ok(self.text.get(at).is_some_and(|byte| accepts(item, *byte)))
    }

    /// Where a match of `pattern` that starts at `at` ends.
    fn run(&mut self, mut at: usize, mut pattern: &[u8], depth: usize) -> Result<Option<usize>> {
        if depth > DEPTH || self.captures.len() > CAPTURES {
            return fail("pattern too complex");
        }
        loop {
            self.spend(1)?;
            let (next, rest) = match pattern {
                [] => return Ok(Some(at)),
                [b'$'] => return Ok((at == self.text.len()).then_some(at)),
                [b'(' | b')', ..] => return self.capture(at, pattern, depth + 1),
                [b'%', b'b', open, close, rest @ ..] => (self.balanced(at, *open, *close)?, rest),
                [b'%', b'f', b'[', ..] => {
                    let (set, rest) = split_item(&pattern[2..])?;
                    self.spend(set.len())?;
                    let [before, here] = [at.wrapping_sub(1), at]
                        .map(|at| accepts(set, self.text.get(at).copied().unwrap_or(0)));
                    ((here && !before).then_some(at), rest)
                }
                [b'%', b'b' | b'f', ..] => {
                    return fail("malformed pattern (missing arguments to '%b' or '%f')");
                }
                [b'%', digit @ b'0'..=b'9', rest @ ..] => {
                    match self.captures.get(usize::from(digit.wrapping_sub(b'1'))) {
                        Some(&(start, End::At(end))) => {
                            (self.literal(at, &self.text[start..end])?, rest)
                        }
                        Some((_, End::Position)) => return Ok(None),
                        _ => return fail("invalid capture index"),
                    }
                }
                _ => match split_item(pattern)? {
                    (item, [repeat @ (b'?' | b'*' | b'+' | b'-'), rest @ ..]) => {
                        return self.repeat(at, (item, *repeat), rest, depth + 1);
                    }
                    (item, rest) => (self.single(at, item)?.then_some(at + 1), rest),
                },
            };
            let Some(next) = next else { return Ok(None) };
            (at, pattern) = (next, rest);
        }
    }

    fn capture(&mut self, at: usize, pattern: &[u8], depth: usize) -> Result<Option<usize>> {
        let (count, open) =
            (self.captures.len(), self.captures.iter().rposition(|(_, end)| *end == End::Open));
        match (pattern, open) {
            ([b'(', b')', ..], _) => self.captures.push((at, End::Position)),
            ([b'(', ..], _) => self.captures.push((at, End::Open)),
            (_, Some(open)) => self.captures[open].1 = End::At(at),
            (_, None) => return fail("invalid pattern capture"),
        }
        let end = self.run(at, pattern.strip_prefix(b"()").unwrap_or(&pattern[1..]), depth)?;
        if end.is_none() {
            self.captures.truncate(count);
            open.inspect(|open| self.captures[*open].1 = End::Open);
        }
        Ok(end)
    }

    fn balanced(&mut self, at: usize, open: u8, close: u8) -> Result<Option<usize>> {
        let (mut level, mut end) = (usize::from(self.text.get(at) == Some(&open)), at + 1);
        while level > 0
            && let Some(&byte) = self.text.get(end)
        {
            self.spend(1)?;
            (level, end) = (
                if byte == close { level - 1 } else { level + usize::from(byte == open) },
                end + 1,
            );
        }
        Ok((level == 0 && end > at + 1).then_some(end))
    }

    fn repeat(
        &mut self,
        start: usize,
        (item, repeat): (&[u8], u8),
        rest: &[u8],
        depth: usize,
    ) -> Result<Option<usize>> {
        let mut at = start;
        if repeat == b'-' {
            loop {
                let end = self.run(at, rest, depth)?;
                if end.is_some() || !self.single(at, item)? {
                    return Ok(end);
                }
                at += 1;
            }
        }
        while (repeat != b'?' || at == start) && self.single(at, item)? {
            at += 1;
        }
        (start + usize::from(repeat == b'+')..=at)
            .rev()
            .find_map(|at| self.run(at, rest, depth).transpose())
            .transpose()
    }
}
