//! Redis 8's conditional string commands.

use super::expiry::{Lifetime, Unit};
use crate::kv::dispatch::prelude::*;
use crate::kv::state::store::Item;
use crate::limits;
use crate::proto::integer::parse_integer;

pub(in crate::kv) const COMMANDS: &[Spec] = &[
    Spec::new("digest", 2, Read(105, SET_3, digest))
        .group(Group::String)
        .with(&[Flags::FAST])
        .keys(Keys::READS)
        .doc("key", "Get the XXH3 hash of a value", "16 hexadecimal digits, or nil.")
        .since("8.4.0"),
    Spec::new("delex", -2, Write(107, SET_3, delex))
        .group(Group::String)
        .with(&[Flags::FAST])
        .keys(Keys::TAKES)
        .accepts_any_type(|_| true)
        .marked(Trait::ParsesFirst)
        .doc(
            "key [IFEQ value | IFNE value | IFDEQ digest | IFDNE digest]",
            "Delete a key if its value meets a condition",
            "1 if deleted, otherwise 0.",
        )
        .complexity(help::PER_ELEMENT)
        .since("8.4.0"),
    Spec::new("msetex", -4, Write(108, SET_3, msetex))
        .group(Group::String)
        .with(&[Flags::DENYOOM])
        .notifies_expire()
        .targets(|args, visit| {
            let count = args.get(1).and_then(parse_integer).unwrap_or(0).max(0) as usize;
            args.iter()
                .skip(2)
                .step_by(2)
                .take(count)
                .for_each(|key| visit(Target::Key(key), Access::Write));
        })
        .marked(Trait::ParsesFirst)
        .marked(Trait::MovableKeys)
        .doc(
            "numkeys key value [key value ...] [NX|XX] [EX s | PX ms | EXAT s | PXAT ms | KEEPTTL]",
            "Set keys with one expiry",
            "1 if all were set, otherwise 0.",
        )
        .complexity(help::PER_ELEMENT)
        .since("8.4.0"),
];

fn digest_of(value: &[u8]) -> String {
    format!("{:016x}", xxhash_rust::xxh3::xxh3_64(value))
}

/// `IFEQ`, `IFNE`, `IFDEQ` or `IFDNE` with its operand.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Comparison<'a> {
    operand: &'a [u8],
    is_digest: bool,
    wants_equal: bool,
}

impl<'a> Comparison<'a> {
    pub fn parse(option: &[u8], operand: &'a [u8]) -> Result<Comparison<'a>, CommandError> {
        let option = option.to_ascii_lowercase();
        let is_digest = match &option[..] {
            b"ifeq" | b"ifne" => false,
            b"ifdeq" | b"ifdne" if operand.len() == 16 => true,
            _ => return Err(CommandError::Syntax),
        };
        Ok(Comparison { operand, is_digest, wants_equal: option.ends_with(b"eq") })
    }

    pub fn holds(self, item: Option<Item<'_>>) -> bool {
        self.wants_equal
            == item.is_some_and(|item| match self.is_digest {
                true => self.operand.eq_ignore_ascii_case(digest_of(item.value).as_bytes()),
                false => self.operand == item.value,
            })
    }
}

fn digest(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let item = call.store().get(args.get(1).unwrap_or_default());
    Ok(item.map_or(Reply::Nil, |item| Reply::Bulk(digest_of(item.value).into())))
}

fn delex(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    ensure(matches!(args.len(), 1 | 3), call.wrong_arity())?;
    call.require_store()?;
    let holds = match *args {
        [key, option, operand] => {
            ensure(
                call.store().root(key).is_none(),
                "ERR Key should be of string type if conditions are specified",
            )?;
            Comparison::parse(option, operand)?.holds(call.store().get(key))
        }
        _ => true,
    };
    Ok(Reply::Integer((holds && call.store_mut().delete(args[0])).into()))
}

fn msetex(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    let count = at_least(args[0], 1, "ERR invalid numkeys value")?;
    let (pairs, mut rest) =
        args[1..].split_at_checked(2 * count).ok_or("ERR wrong number of key-value pairs")?;
    let (mut must_exist, mut deadline, mut keeps_ttl) = (None, None, false);
    while let Some(option) = rest.split_off_first().map(|option| option.to_ascii_lowercase()) {
        match &option[..] {
            b"nx" | b"xx" if must_exist.is_none() => must_exist = Some(option == b"xx"),
            b"keepttl" if deadline.is_none() => keeps_ttl = true,
            b"ex" | b"px" | b"exat" | b"pxat" if deadline.is_none() && !keeps_ttl => {
                let parse = if option.len() == 2 { Lifetime::relative } else { Lifetime::absolute };
                let unit = if option[0] == b'e' { Unit::Seconds } else { Unit::Milliseconds };
                deadline = Some(
                    parse(operand(&mut rest)?, unit, "msetex")?.deadline(call.store(), "msetex")?,
                );
            }
            _ => return Err(SYNTAX),
        }
    }
    // The first pass checks every key, and the second writes.
    let written = call.each(0..2 * count, |call, step| {
        let [key, value] = pairs.as_chunks().0[step % count];
        if step < count {
            call.stop_if(must_exist.is_some_and(|wanted| call.store().contains(key) != wanted));
            return ensure(key.len() <= limits::KEY_BYTES, CommandError::KeyTooLong);
        }
        let store = call.store_mut();
        match keeps_ttl {
            true => store.edit(key, value, store.get(key).and_then(|item| item.deadline)),
            false => store.set(key, value, deadline),
        };
        call.job.total = 1;
        Ok(())
    })?;
    Ok(Reply::count(written))
}
