//! Redis's conversion of a script's result to a reply.

use mlua::{Lua, Result};
use raftkv_proto::reply::{Protocol, Reply, push_count};

use super::run::Shared;
use super::values::{error, extend};
use super::{budget, message};
use crate::dispatch::Output;
use crate::fiber::native::{Arguments, Native, Raise, Stack, StackValue};
use crate::script::Halt;
use crate::state::buffer;

const DEPTH: usize = 1000;
/// A longer error stays encoded, because a [`Reply::Error`] is validated and copied without pauses.
const ERROR_BYTES: usize = 1024 * 1024;

/// Encodes its only argument for the script's client, and leaves that in [`Shared::reply`].
pub(crate) struct SetReply;

impl Native for SetReply {
    fn run(_: &Lua, _: Arguments<'_>, stack: &mut Stack) -> std::result::Result<(), Raise> {
        let shared = Shared::current();
        let is_resp3 = shared.is_client_resp3;
        let mut encoder = Encoder { shared: &shared, is_resp3, out: Vec::with_capacity(64) };
        stack.push_copy(0);
        if let Err(problem) = encoder.take(stack, 0) {
            stack.push_string(message(&problem).as_bytes());
            return Err(Raise);
        }
        shared.reply.set(Some(match &encoder.out[..] {
            [b'-', text @ ..] if text.len() <= ERROR_BYTES => error(text),
            _ => Reply::Encoded(buffer::finish(encoder.out).into()),
        }));
        Ok(())
    }
}

struct Encoder<'a> {
    shared: &'a Shared,
    is_resp3: bool,
    out: Vec<u8>,
}

impl Encoder<'_> {
    /// Encodes the value on top of the stack, and pops it.
    fn take(&mut self, stack: &mut Stack, depth: usize) -> Result<()> {
        budget::tick_for(self.shared)?;
        if self.out.len() > self.shared.budget_bytes.get() {
            return Err(budget::exceed(Halt::Effects));
        }
        buffer::prepare(&mut self.out);
        let has_booleans = self.shared.is_resp3.get();
        match stack.top() {
            StackValue::String(text) => self.push_bulk(b'$', b"", text)?,
            StackValue::Number(number) => self.push_reply(&Reply::Integer(number as i64)),
            StackValue::Boolean(value) if has_booleans && self.is_resp3 => {
                self.push_line(b'#', if value { b"t" } else { b"f" })?
            }
            StackValue::Boolean(value) if has_booleans || value => {
                self.push_reply(&Reply::Integer(value.into()))
            }
            StackValue::Table { .. } if depth == DEPTH => {
                self.push_reply(&error(b"ERR reached lua stack limit"))
            }
            StackValue::Table { may_have_fields } => {
                if !(may_have_fields && self.push_tagged(stack, depth + 1)?) {
                    self.push_list(stack, depth + 1)?
                }
            }
            _ => self.push_reply(&Reply::Nil),
        }
        stack.pop();
        Ok(())
    }

    fn push_reply(&mut self, reply: &Reply) {
        reply.encode(if self.is_resp3 { Protocol::Resp3 } else { Protocol::Resp2 }, &mut self.out);
    }

    fn push_bulk(&mut self, marker: u8, prefix: &[u8], text: &[u8]) -> Result<()> {
        // Growing by doubling would copy a long text again. A larger buffer is left to `prepare`.
        self.out.reserve(text.len().min(1024 * 1024) + 32);
        push_count(&mut self.out, marker, prefix.len() + text.len());
        self.out.extend_from_slice(prefix);
        extend(&mut self.out, text)?;
        self.out.extend_from_slice(b"\r\n");
        Ok(())
    }

    fn push_line(&mut self, marker: u8, text: &[u8]) -> Result<()> {
        self.out.push(marker);
        self.end_line(text)
    }

    /// Appends the text with spaces in place of its line breaks, and ends the line.
    fn end_line(&mut self, text: &[u8]) -> Result<()> {
        for chunk in text.chunks(4096) {
            budget::tick_for(self.shared)?;
            buffer::prepare(&mut self.out);
            self.out.extend(
                chunk.iter().map(|&it| if matches!(it, b'\r' | b'\n') { b' ' } else { it }),
            );
        }
        self.out.extend(b"\r\n");
        Ok(())
    }

    /// Encodes the table on top if one of its fields gives it a type, and returns whether one does.
    fn push_tagged(&mut self, stack: &mut Stack, depth: usize) -> Result<bool> {
        for tag in ["err", "ok", "double", "big_number", "verbatim_string", "map", "set"] {
            stack.push_field(tag);
            let is_tagged = self.push_field(tag, stack, depth)?;
            stack.pop();
            if is_tagged {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The same for the value of one field, which is on top.
    fn push_field(&mut self, tag: &str, stack: &mut Stack, depth: usize) -> Result<bool> {
        match (tag, stack.top()) {
            ("err", StackValue::String(text)) if text.len() > ERROR_BYTES => {
                self.push_line(b'-', text)?
            }
            ("err", StackValue::String(text)) => self.push_reply(&error(text)),
            ("ok", StackValue::String(text)) => self.push_line(b'+', text)?,
            ("double", StackValue::Number(number)) => {
                self.push_reply(&Output::new(self.is_resp3, 0).double(number))
            }
            ("big_number", StackValue::String(text)) if self.is_resp3 => {
                self.push_line(b'(', text)?
            }
            ("big_number", StackValue::String(text)) => {
                push_count(&mut self.out, b'$', text.len());
                self.end_line(text)?
            }
            ("verbatim_string", StackValue::Table { .. }) => return self.push_verbatim(stack),
            ("map", StackValue::Table { .. }) => self.push_entries(stack, true, depth)?,
            ("set", StackValue::Table { .. }) => self.push_entries(stack, false, depth)?,
            _ => return Ok(false),
        }
        Ok(true)
    }

    fn push_verbatim(&mut self, stack: &mut Stack) -> Result<bool> {
        stack.push_field("string");
        let text = if let StackValue::String(text) = stack.top() { Some(text) } else { None };
        let (marker, prefix) = if self.is_resp3 { (b'=', &b"txt:"[..]) } else { (b'$', &b""[..]) };
        let pushed = text.map(|text| self.push_bulk(marker, prefix, text)).transpose()?;
        stack.pop();
        Ok(pushed.is_some())
    }

    /// Encodes the table on top as a map, or its keys as a set.
    fn push_entries(&mut self, stack: &mut Stack, is_map: bool, depth: usize) -> Result<()> {
        let mut count = 0;
        stack.for_each_entry(|_| {
            count += 1;
            budget::tick_for(self.shared)
        })?;
        match (self.is_resp3, is_map) {
            (true, true) => push_count(&mut self.out, b'%', count),
            (true, false) => push_count(&mut self.out, b'~', count),
            (false, _) => push_count(&mut self.out, b'*', count << usize::from(is_map)),
        }
        stack.for_each_entry(|stack| {
            stack.push_copy(1);
            self.take(stack, depth)?;
            if is_map {
                stack.push_copy(0);
                self.take(stack, depth)?;
            }
            Ok(())
        })
    }

    /// Encodes the items of the table on top, up to the first nil.
    fn push_list(&mut self, stack: &mut Stack, depth: usize) -> Result<()> {
        let mut count = 0;
        loop {
            stack.push_item(count + 1);
            let is_end = matches!(stack.top(), StackValue::Nil);
            stack.pop();
            if is_end {
                break;
            }
            budget::tick_for(self.shared)?;
            count += 1;
        }
        push_count(&mut self.out, b'*', count);
        (1..=count).try_for_each(|index| {
            stack.push_item(index);
            self.take(stack, depth)
        })
    }
}
