//! `HGETDEL`, `HGETEX` and `HSETEX`, which read or write fields and change how long they live.

use raftkv_base::limits;
use raftkv_base::types::ClusterTime;
use raftkv_commands::Kind::Hash;
use raftkv_commands::data::expiry::Unit;
use raftkv_proto::reply::escape_echo;

use super::field_expiry::{BAD_COUNT, Since};
use super::{field_expiry, members};
use crate::commands::first_ttl::admit_field_deadline;
use crate::dispatch::prelude::*;
use crate::state::collection::Saving;

pub(crate) const HANDLERS: &[Handler] = &[
    Handler::data("hgetdel", get_and_delete),
    Handler::data("hgetex", get_and_expire),
    Handler::data("hsetex", set),
];

/// What becomes of the fields.
#[derive(Clone, Copy, PartialEq)]
enum Expiry {
    Keep,
    Clear,
    At(ClusterTime),
    /// The deadline has passed.
    Delete,
}

struct Options<'a> {
    /// The names, or for `HSETEX` the names and values.
    fields: ArgSlice<'a>,
    expiry: Expiry,
    fields_must_exist: Option<bool>,
    key_must_exist: Option<bool>,
}

/// Parses the arguments after the key. Options may also follow the fields.
fn parse<'a>(call: &Call<'_>, mut rest: ArgSlice<'a>, sets: bool) -> Outcome<Options<'a>> {
    const TOO_FEW: &str = "ERR wrong number of arguments";
    let (mut fields, mut expiry, mut fields_must_exist, mut key_must_exist) = Default::default();
    let last_option = if sets { "KEEPTTL" } else { "PERSIST" };
    while let Some(word) = rest.split_off_first() {
        let option = word.to_ascii_lowercase();
        let is_time = matches!(&option[..], b"ex" | b"px" | b"exat" | b"pxat");
        if option == b"fields" {
            ensure(Option::is_none(&fields), "ERR FIELDS keyword specified multiple times")?;
            ensure(!rest.is_empty(), call.wrong_arity())?;
            ensure(rest.len() >= 2, TOO_FEW)?;
            let count = at_least(operand(&mut rest)?, 1, "ERR invalid number of fields")?;
            fields = Some(rest.split_off(..count << usize::from(sets)).ok_or(TOO_FEW)?);
        } else if is_time || is(word, last_option) {
            if Option::is_some(&expiry) {
                let all = format!("EX, PX, EXAT, PXAT or {last_option}");
                return Err(format!("ERR Only one of {all} arguments can be specified").into());
            }
            expiry = Some(match is_time {
                true => parse_time(call, &option, &mut rest)?,
                false if sets => Expiry::Keep,
                false => Expiry::Clear,
            });
        } else if sets && matches!(&option[..], b"fnx" | b"fxx") {
            let earlier = Option::replace(&mut fields_must_exist, option == b"fxx");
            ensure(earlier.is_none(), "ERR Only one of FXX or FNX arguments can be specified")?;
        } else if sets && matches!(&option[..], b"nx" | b"xx") {
            let earlier = Option::replace(&mut key_must_exist, option == b"xx");
            ensure(earlier.is_none_or(|it| key_must_exist == Some(it)), SYNTAX)?;
        } else {
            let shown = escape_echo(word, limits::ECHO_BYTES);
            return Err(format!("ERR unknown argument: {shown}").into());
        }
    }
    Ok(Options {
        fields: fields.ok_or("ERR missing FIELDS argument")?,
        expiry: expiry.unwrap_or(if sets { Expiry::Clear } else { Expiry::Keep }),
        fields_must_exist,
        key_must_exist,
    })
}

/// Takes the operand of `EX`, `PX`, `EXAT` or `PXAT`, whose name is in lower case.
fn parse_time(call: &Call<'_>, option: &[u8], rest: &mut ArgSlice<'_>) -> Outcome<Expiry> {
    let time = operand(rest).or(Err("ERR missing expire time"))?;
    let unit = if option[0] == b'e' { Unit::Seconds } else { Unit::Milliseconds };
    let since = if option.ends_with(b"at") { Since::Epoch } else { Since::Now };
    let deadline = field_expiry::deadline(call, time, unit, since)?;
    Ok(if deadline <= call.store().expiry_clock() { Expiry::Delete } else { Expiry::At(deadline) })
}

fn get_and_delete(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    let (hash, names) = (call.open(args[0], Hash)?, field_expiry::fields(&args[1..], BAD_COUNT)?);
    get(call, hash, names, Expiry::Delete)
}

fn get_and_expire(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    // As in Redis, a wrong type is reported before invalid arguments.
    let (hash, options) = (call.open(args[0], Hash)?, parse(call, &args[1..], false)?);
    get(call, hash, options.fields, options.expiry)
}

/// The first pass adds up the values. A reply that is too large must fail before any is deleted.
fn get(call: &mut Call<'_>, mut hash: Open<'_>, names: ArgSlice<'_>, expiry: Expiry) -> Outcome {
    call.steps(&mut hash, 0..2 * names.len(), |call, hash, step| {
        let key = members::key(names[step % names.len()]);
        let value = hash.get_live(call.executor.store(), &key);
        if step < names.len() {
            if let (Some(_), Expiry::At(_)) = (value, expiry) {
                admit_field_deadline(call.store(), || {
                    hash.field_deadline(call.store(), &key).is_none()
                })?;
            }
            call.job.total += value.map_or(0, <[u8]>::len) + ITEM_BYTES;
            return REPLY_LIMIT.check(call.store(), call.job.total, names.len() == 1);
        }
        let Some(value) = value else {
            call.job.out.push(&Reply::Nil);
            return Ok(());
        };
        call.job.out.bulk(value);
        call.store().work().add(value.len());
        match expiry {
            Expiry::Keep => {}
            Expiry::Clear => _ = hash.set_field_deadline(call.store_mut(), &key, None),
            Expiry::At(time) => {
                hash.set_field_deadline(call.store_mut(), &key, Some(time));
                hash.is_changed = true;
            }
            Expiry::Delete => _ = hash.remove_field(call.store_mut(), &key),
        }
        Ok(())
    })?;
    call.save(&mut hash, event(expiry));
    Ok(call.job.out.array())
}

/// The most bytes that the protocol adds to a value.
const ITEM_BYTES: usize = 16;
const REPLY_LIMIT: sizes::ReplyLimit = sizes::ReplyLimit {
    basic_bytes: limits::CLIENT_OUTPUT_BYTES,
    error: ["ERR the reply exceeds", "; ask for fewer fields"],
};

fn event(expiry: Expiry) -> &'static str {
    match expiry {
        Expiry::Keep | Expiry::Clear => "hpersist",
        Expiry::At(_) => "hexpire",
        Expiry::Delete => "hdel",
    }
}

/// The first pass checks the condition on the fields, and the second writes.
fn set(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    let Options { fields, expiry, fields_must_exist, key_must_exist } =
        parse(call, &args[1..], true)?;
    let (mut hash, pairs) = (call.open(args[0], Hash)?, fields.as_chunks().0);
    let exists = hash.stored_fields() > hash.expired_fields(call.store());
    if !call.job.is_resumed && key_must_exist == Some(!exists) {
        return Ok(Reply::Integer(0));
    }
    let first = if fields_must_exist.is_some() { 0 } else { pairs.len() };
    let written = call.steps(&mut hash, first..2 * pairs.len(), |call, hash, step| {
        let [name, value] = pairs[step % pairs.len()];
        let key = members::key(name);
        if step < pairs.len() {
            call.stop_if(fields_must_exist != Some(hash.get_live(call.store(), &key).is_some()));
            return Ok(());
        }
        call.job.total = 1;
        let store = call.store_mut();
        match expiry {
            Expiry::Keep if !hash.is_expired(store, &key) => _ = hash.put(store, &key, value),
            Expiry::Keep | Expiry::Clear => _ = hash.put_field(store, &key, value),
            Expiry::At(time) => {
                hash.put(store, &key, value);
                hash.set_field_deadline(store, &key, Some(time));
            }
            Expiry::Delete => _ = hash.remove_field(store, &key),
        }
        Ok(())
    })?;
    if written > 0 {
        // Each event needs a revision, so the root is written once for each.
        hash.is_changed = true;
        hash.save(call.store_mut(), args[0], Saving::Change);
        call.store_mut().log_event(hash.key, Hash.event_class(), "hset");
        if let Expiry::At(_) | Expiry::Delete = expiry {
            call.save(&mut hash, event(expiry));
        }
    }
    Ok(Reply::count(written))
}
