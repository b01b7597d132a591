//! `DUMP` and `RESTORE`, with payloads that Redis and Valkey can exchange.

pub(in crate::kv) mod export;
mod import;

use export::Exporter;
use import::Importer;

use crate::config::NotifyFlags;
use crate::kv::commands::data::expiry::Lifetime;
use crate::kv::dispatch::prelude::*;
use crate::kv::state::collection::{Collection, GENERIC_EVENT};
use crate::limits::{self, scaled};
use crate::proto::rdb::{self, Decoder, Type};

pub(in crate::kv) const COMMANDS: &[Spec] = &[
    Spec::new("dump", 2, Read(249, SET_4, dump))
        .keys(Keys::READS)
        .doc("key", "Serialize a value in Redis's format", "The payload, or nil.")
        .complexity(help::PER_ELEMENT)
        .since("2.6.0")
        .tips(&["nondeterministic_output"])
        .differs("The payload is not compressed, and has at most 160 MiB."),
    Spec::new("restore", -4, Write(250, SET_4, restore))
        .with(&[Flags::DENYOOM, Flags::CATEGORY_DANGEROUS])
        .keys(Keys::one(&["OW", "update"]))
        .marked(Trait::ParsesFirst)
        .notifies("restore", NotifyFlags::GENERIC)
        .expansion(expansion)
        .doc(
            "key ttl payload [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ frequency]",
            "Create a key from a payload of DUMP",
            help::OK,
        )
        .complexity(help::PER_ELEMENT)
        .since("2.6.0")
        .errors(
            "`BUSYKEY Target key name already exists.`, `ERR DUMP payload version or checksum are \
             wrong`, `ERR Bad data format`",
        )
        .differs(
            "Accepts payloads from Redis 6 to 8 and Valkey, of up to 64 MiB like any argument. \
             IDLETIME and FREQ have no effect.",
        ),
];

/// The most memory that a byte of a payload can become: compression gains at most a factor of 88,
/// and a packed item grows less than sixfold.
const EXPANSION: u64 = 512;

fn expansion(args: Args<'_>) -> Expansion {
    let payload = args.get(3).unwrap_or_default();
    let decoder = payload.first().and_then(|tag| Decoder::new(*tag, 0, 0, SET_4).ok());
    let bytes = payload.len() as u64 * EXPANSION;
    match decoder.map(|decoder| decoder.value_type()) {
        // Every entry can repeat the same long field names.
        Some(Type::Stream) => Expansion::Unbounded,
        Some(Type::String) => {
            let expanded = decompressed_bytes(&payload[1..]).unwrap_or(0);
            Expansion::Padding(expanded.min(bytes).min(scaled(limits::LARGE_VALUE_BYTES) as u64))
        }
        _ => Expansion::Padding(bytes),
    }
}

/// The length that a compressed string declares. Such a string starts with a byte that is not a
/// length, and then has its lengths with and without compression.
fn decompressed_bytes(mut string: &[u8]) -> Option<u64> {
    match [(); 3].map(|()| rdb::primitives::length(&mut string).ok()) {
        [None, Some(_), expanded] => expanded,
        _ => None,
    }
}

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
    let Some(root) = store.root(key) else {
        return Ok(store.get(key).map_or(Reply::Nil, |item| {
            // The tag, the length and the footer take at most 16 bytes.
            let mut body = Vec::with_capacity(item.value.len() + 16);
            body.push(rdb::tag::STRING);
            rdb::primitives::push_string(&mut body, item.value);
            Reply::Bulk(rdb::payload(body, rdb::version_for(rdb::tag::STRING)).into())
        }));
    };
    let tree = Collection::decode(root);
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
        ms if is_absolute => Some(Lifetime::Until(ms).deadline(call.store(), "restore")?),
        ms => Some(Lifetime::For(ms).deadline(call.store(), "restore")?),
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
            store.set_root(key, &tree.encode(), Some(deadline));
            store.log_event(key, GENERIC_EVENT, "restore");
        }
    }
    Ok(Reply::OK)
}
