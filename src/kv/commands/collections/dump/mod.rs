//! `DUMP` and `RESTORE`, with payloads that Redis and Valkey can exchange.

pub(crate) mod export;
mod import;

use export::Exporter;
use import::Importer;
use raftkv_base::limits;
use raftkv_commands::data::expiry::Lifetime;
use raftkv_proto::rdb;

use crate::dispatch::prelude::*;
use crate::state::collection::GENERIC_EVENT;

pub(crate) const HANDLERS: &[Handler] =
    &[Handler::data("dump", dump), Handler::data("restore", restore)];

const PAYLOAD_LIMIT: sizes::ReplyLimit = sizes::ReplyLimit {
    basic_bytes: limits::CLIENT_OUTPUT_BYTES,
    error: ["ERR the payload exceeds", "; use rkv-cli export"],
};

/// A payload that is being written.
struct Dump {
    exporter: Exporter,
    payload: Vec<u8>,
    /// Of the payload so far.
    checksum: rdb::Checksum,
}

fn dump(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let key = call.operands(args)?[0];
    let store = call.executor.store();
    let Some(tree) = super::peek(store, key) else {
        return Ok(store.get(key).map_or(Reply::Nil, |item| {
            // The tag, the length and the footer take at most 16 bytes.
            let mut body = Vec::with_capacity(item.value.len() + 16);
            body.push(rdb::tag::STRING);
            rdb::primitives::push_string(&mut body, item.value);
            Reply::Bulk(rdb::payload(body, rdb::version_for(rdb::tag::STRING)).into())
        }));
    };
    if tree.expired_fields(store) == tree.stored_fields() {
        return Ok(Reply::Nil);
    }
    let state = call.job.state::<Option<Dump>>();
    let Dump { exporter, payload, checksum } = state.get_or_insert_with(|| {
        let (payload, mut checksum) = (vec![export::tag(&tree)], rdb::checksum());
        checksum.update(&payload);
        Dump { exporter: Exporter::new(), payload, checksum }
    });
    loop {
        let before = payload.len();
        let has_more = exporter.advance(store, &tree, payload);
        checksum.update(&payload[before..]);
        store.work().add(payload.len() - before);
        PAYLOAD_LIMIT.check(store, payload.len(), false)?;
        if !has_more {
            rdb::seal(payload, rdb::version_for(export::tag(&tree)), checksum.clone());
            return Ok(Reply::Bulk(std::mem::take(payload).into()));
        }
        ensure(!call.executor.is_spent(), Stop::Pause)?;
    }
}

/// Returns whether the key may be replaced, and whether the TTL is a Unix time.
fn restore_options(mut rest: ArgSlice<'_>) -> Outcome<(bool, bool)> {
    let (mut replaces, mut is_absolute, mut hint) = (false, false, None);
    while let Some(option) = rest.split_off_first() {
        let name = ["idletime", "freq"].into_iter().find(|name| is(option, name));
        if is(option, "replace") {
            replaces = true;
        } else if is(option, "absttl") {
            is_absolute = true;
        } else if let Some(name) = name.filter(|name| *hint.get_or_insert(*name) == *name) {
            let value = integer(operand(&mut rest)?)?;
            match name {
                "freq" => ensure(
                    (0..=255).contains(&value),
                    "ERR Invalid FREQ value, must be >= 0 and <= 255",
                )?,
                _ => ensure(value >= 0, "ERR Invalid IDLETIME value, must be >= 0")?,
            }
        } else {
            return Err(SYNTAX);
        }
    }
    Ok((replaces, is_absolute))
}

fn restore(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    const BAD_FOOTER: &str = "ERR DUMP payload version or checksum are wrong";
    let args = &call.operands(args)?[..];
    let (key, payload, (replaces, is_absolute)) = (args[0], args[2], restore_options(&args[3..])?);
    call.require_store()?;
    ensure(replaces || !call.store().contains(key), "BUSYKEY Target key name already exists.")?;
    let deadline = match integer(args[1])? {
        ..0 => return Err("ERR Invalid TTL value, must be >= 0".into()),
        0 => None,
        ms if is_absolute => Some(call.store().deadline_of(Lifetime::Until(ms), "restore")?),
        ms => Some(call.store().deadline_of(Lifetime::For(ms), "restore")?),
    };
    let (body, version) = rdb::split_footer(payload).ok_or(BAD_FOOTER)?;
    if !call.job.is_resumed {
        call.store().work().add(payload.len());
        ensure(rdb::is_intact(payload), BAD_FOOTER)?;
        let importer = Importer::new(call.store(), body, version)?;
        *call.job.state() = Some(importer);
    }
    let mut importer = call.job.state::<Option<Importer>>().take().expect("it was just created");
    while importer.advance(call.store_mut(), body)? {
        if call.is_spent() {
            *call.job.state() = Some(importer);
            return Err(Stop::Pause);
        }
    }
    let store = call.store_mut();
    let is_past = deadline.is_some_and(|deadline| deadline <= store.expiry_clock());
    match importer.finish() {
        import::Value::String(value) => _ = store.set(key, &value, deadline),
        import::Value::Collection(tree) if is_past => {
            tree.discard(store);
            store.delete(key);
        }
        import::Value::Collection(tree) => {
            store.set_root(key, &tree.encode(store), Some(deadline));
            store.log_event(key, GENERIC_EVENT, "restore");
        }
    }
    Ok(Reply::OK)
}
