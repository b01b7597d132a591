//! Compare-and-set commands (CAS, CAD, DELIFEQ), and GETREV, which returns the revision for IFREV.

use super::expiry::{Lifetime, Unit};
use super::set::set_keeping_ttl;
use crate::kv::dispatch::prelude::*;
use crate::kv::state::store::Store;

pub(in crate::kv) const COMMANDS: &[Spec] = &[
    Spec::new("cas", -4, Write(13, SET_1, cas))
        .check(|args| parse_cas(args).map(drop))
        .group(Group::String)
        .with(&[Flags::DENYOOM, Flags::FAST])
        .needs(need_of_cas)
        .keys(Keys::UPDATES)
        .notifies_expire()
        .doc(
            "key old new [EX seconds | PX milliseconds | KEEPTTL]",
            "Set a key only if its current value matches",
            "1 if swapped, 0 if the value differs, -1 if the key does not exist.",
        )
        .errors(help::INVALID_EXPIRE)
        .own(),
    Spec::new("cad", 3, Write(14, SET_1, cad))
        .group(Group::String)
        .with(&[Flags::FAST])
        .keys(Keys::TAKES)
        .doc(
            "key old",
            "Delete a key, only if it has the given value",
            "1 if deleted, 0 if the value differs, -1 if the key does not exist.",
        )
        .own(),
    Spec::new("delifeq", 3, Write(54, SET_1, delifeq))
        .group(Group::String)
        .with(&[Flags::FAST])
        .keys(Keys::TAKES)
        .doc(
            "key value",
            "Delete a key, only if it has the given value (Valkey's command; see CAD)",
            "1 if deleted, otherwise 0.",
        )
        .since("0.1.0")
        .differs("A Valkey command."),
    Spec::new("getrev", 2, Read(15, SET_1, getrev))
        .group(Group::String)
        .with(&[Flags::FAST])
        .keys(Keys::READS)
        .marked(Trait::GetOverHttp)
        .doc(
            "key",
            "Get the value of a key and its revision",
            "An array of value and revision, or nil.",
        )
        .own(),
];

/// The replies of CAS and CAD: success, value mismatch and missing key.
const DONE: Reply = Reply::Integer(1);
const OTHER_VALUE: Reply = Reply::Integer(0);
const NO_KEY: Reply = Reply::Integer(-1);

struct Cas<'a> {
    key: &'a [u8],
    old: &'a [u8],
    new: &'a [u8],
    lifetime: Option<Lifetime>,
    keeps_ttl: bool,
}

fn parse_cas(args: Args<'_>) -> Result<Cas<'_>, CommandError> {
    let mut words = args.iter().skip(1);
    let (Some(key), Some(old), Some(new)) = (words.next(), words.next(), words.next()) else {
        return Err(CommandError::WrongArity("cas"));
    };
    let option = words.next();
    let keeps_ttl = option.is_some_and(|option| is(option, "keepttl"));
    let lifetime = match (option, words.next(), words.next()) {
        (None, ..) => None,
        (_, None, _) if keeps_ttl => None,
        (Some(unit), Some(text), None) if unit.eq_ignore_ascii_case(b"ex") => {
            Some(Lifetime::relative(text, Unit::Seconds, "cas")?)
        }
        (Some(unit), Some(text), None) if unit.eq_ignore_ascii_case(b"px") => {
            Some(Lifetime::relative(text, Unit::Milliseconds, "cas")?)
        }
        _ => return Err(CommandError::Syntax),
    };
    Ok(Cas { key, old, new, lifetime, keeps_ttl })
}

fn need_of_cas(store: &Store, args: Args<'_>) -> Need {
    let swaps = |cas: &Cas<'_>| store.get(cas.key).is_some_and(|item| item.value == cas.old);
    let grows = parse_cas(args).is_ok_and(|cas| cas.new.len() > cas.old.len() && swaps(&cas));
    if grows { Need::Memory } else { Need::Nothing }
}

fn cas(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let store = call.store_mut();
    let Cas { key, old, new, lifetime, keeps_ttl } = parse_cas(args)?;
    ensure(!keeps_ttl || store.command_set().keeps_leases(), CommandError::Syntax)?;
    let deadline = lifetime.map(|lifetime| lifetime.deadline(store, "cas")).transpose()?;
    match store.get(key) {
        None => Ok(NO_KEY),
        Some(item) if item.value != old => Ok(OTHER_VALUE),
        Some(item) if keeps_ttl => {
            set_keeping_ttl(store, key, new, item.deadline);
            Ok(DONE)
        }
        Some(_) => {
            store.set(key, new, deadline);
            Ok(DONE)
        }
    }
}

fn cad(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let store = call.store_mut();
    let mut words = args.iter().skip(1);
    let (Some(key), Some(old)) = (words.next(), words.next()) else {
        return Err(CommandError::WrongArity("cad").into());
    };
    match store.get(key) {
        None => Ok(NO_KEY),
        Some(item) if item.value != old => Ok(OTHER_VALUE),
        Some(_) => {
            store.delete(key);
            Ok(DONE)
        }
    }
}

/// Like CAD, but replies 0 for a missing key, as for a value mismatch.
fn delifeq(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    Ok(if cad(call, args)? == DONE { DONE } else { Reply::Integer(0) })
}

fn getrev(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let key = args.get(1).unwrap_or_default();
    let Some(item) = call.store().get(key) else {
        return Ok(Reply::Nil);
    };
    let revision = Reply::Integer(item.revision.signed());
    Ok(Reply::Array(vec![Reply::bulk(item.value), revision]))
}
