//! `KINFO` and `KLIST`: keys together with their metadata, as the HTTP API serves them.

use crate::kv::commands::{Access, Handler, Keys, ReadContext, Spec, Target};
use crate::kv::error::CommandError;
use crate::kv::state::store::Item;
use crate::limits;
use crate::proto::args::Args;
use crate::proto::integer::parse_integer;
use crate::proto::kept_reply::stable_size;
use crate::proto::reply::Reply;

pub(in crate::kv) const COMMANDS: &[Spec] = &[
    Spec::data("kinfo", 100, -2, Handler::Read { check: |_| Ok(()), run: kinfo })
        .keys(Keys::all(1, &["RO", "access"]))
        .doc(
            "key [key ...]",
            "Get keys with their metadata",
            "Per key, nil or `[key, type, revision, TTL in ms or -1, size, value]`. The size is \
             a string's bytes or a collection's elements. A collection's value is its first 100 \
             elements, or about 64 KiB.",
        )
        .complexity("O(N) where N is the number of keys.")
        .own(),
    Spec::data(
        "klist",
        101,
        -3,
        Handler::Read { check: |args| Listing::parse(args).map(drop), run: klist },
    )
    .doc(
        "prefix limit [AFTER key] [NOVALUES]",
        "Get a page of the keys with a prefix, with their metadata",
        "The store revision, the items as in KINFO, and the key to continue after or nil.",
    )
    .complexity("O(log N + M) where M is the number of keys returned.")
    .targets(|args, visit| visit(Target::Prefix(args.get(1).unwrap_or_default()), Access::Read))
    .own(),
];

/// A page ends after the item that exceeds this size.
const PAGE_BYTES: usize = 1024 * 1024;

fn describe(context: &ReadContext<'_>, key: &[u8], item: Item<'_>, with_value: bool) -> Reply {
    let ttl_ms =
        item.deadline.map_or(-1, |deadline| deadline.0.saturating_sub(context.now.0) as i64);
    let (kind, size, value) = crate::kv::commands::collections::preview(
        context.store,
        key,
        with_value,
    )
    .unwrap_or_else(|| {
        ("string", item.value.len(), if with_value { Reply::bulk(item.value) } else { Reply::Nil })
    });
    Reply::Array(vec![
        Reply::bulk(key),
        Reply::Word(kind),
        Reply::Integer(item.revision.signed()),
        Reply::Integer(ttl_ms),
        Reply::count(size),
        value,
    ])
}

fn kinfo(context: &ReadContext<'_>, args: Args<'_>) -> Result<Reply, CommandError> {
    let (mut items, mut bytes) = (Vec::new(), 0);
    for key in args.iter().skip(1) {
        let item =
            context.store.get(key).map_or(Reply::Nil, |item| describe(context, key, item, true));
        bytes += stable_size(&item) + limits::PASSED_WORK;
        if bytes > limits::RANGE_REPLY_BYTES {
            let limit = limits::RANGE_REPLY_BYTES >> 20;
            return Ok(Reply::Error(
                format!("ERR the reply exceeds {limit} MiB; ask for fewer keys").into(),
            ));
        }
        items.push(item);
    }
    Ok(Reply::Array(items))
}

struct Listing<'a> {
    prefix: &'a [u8],
    limit: usize,
    after: Option<&'a [u8]>,
    with_values: bool,
}

impl Listing<'_> {
    fn parse(args: Args<'_>) -> Result<Listing<'_>, CommandError> {
        let limit = args
            .get(2)
            .and_then(parse_integer)
            .filter(|limit| *limit > 0)
            .ok_or(CommandError::NotAnInteger)?;
        let mut listing = Listing {
            prefix: args.get(1).unwrap_or_default(),
            limit: limit as usize,
            after: None,
            with_values: true,
        };
        let mut options = args.iter().skip(3);
        while let Some(option) = options.next() {
            match &option.to_ascii_lowercase()[..] {
                b"after" => listing.after = Some(options.next().ok_or(CommandError::Syntax)?),
                b"novalues" => listing.with_values = false,
                _ => return Err(CommandError::Syntax),
            }
        }
        Ok(listing)
    }
}

fn klist(context: &ReadContext<'_>, args: Args<'_>) -> Result<Reply, CommandError> {
    let Listing { prefix, limit, after, with_values } = Listing::parse(args)?;
    let keys = context.store.walk_from(prefix.max(after.unwrap_or_default()));
    let keys = keys
        .skip_while(|(key, _)| Some(*key) == after)
        .take_while(|(key, _)| key.starts_with(prefix));
    let (mut items, mut bytes, mut last, mut next) = (Vec::new(), 0, prefix, Reply::Nil);
    for (seen, (key, item)) in keys.enumerate() {
        if items.len() == limit || bytes > PAGE_BYTES || seen == limits::RANGE_DEAD_KEYS {
            next = Reply::bulk(last);
            break;
        }
        last = key;
        let item = item.map(|item| describe(context, key, item, with_values));
        bytes += item.as_ref().map_or(0, stable_size);
        items.extend(item);
    }
    context.store.work().add(bytes);
    Ok(Reply::Array(vec![
        Reply::Integer(context.store.revision().signed()),
        Reply::Array(items),
        next,
    ]))
}
