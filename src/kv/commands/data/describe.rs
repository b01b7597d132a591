//! `KINFO` and `KLIST`: keys together with their metadata, as the HTTP API serves them.

use crate::kv::commands::collections::preview;
use crate::kv::dispatch::prelude::*;
use crate::kv::state::store::Item;
use crate::limits::{self, scaled};
use crate::proto::integer::parse_integer;
use crate::proto::kept_reply::stable_size;

pub(in crate::kv) const COMMANDS: &[Spec] = &[
    Spec::new("kinfo", -2, Read(100, SET_3, kinfo))
        .keys(Keys::READS_ALL)
        .marked(Trait::GetOverHttp)
        .doc(
            "key [key ...]",
            "Get keys with their metadata",
            "Per key, nil or `[key, type, revision, TTL in ms or -1, size, value]`. The size is a \
             string's bytes or a collection's elements. A collection's value is its first 100 \
             elements, or about 64 KiB.",
        )
        .complexity("O(N) where N is the number of keys.")
        .own()
        .since("0.2.0"),
    Spec::new("klist", -3, Read(101, SET_3, klist))
        .check(|args| Listing::parse(args).map(drop))
        .targets(|args, visit| visit(Target::Prefix(args.get(1).unwrap_or_default()), Access::Read))
        .doc(
            "prefix limit [AFTER key] [NOVALUES]",
            "Get a page of the keys with a prefix, with their metadata",
            "The store revision, the items as in KINFO, and the key to continue after or nil.",
        )
        .complexity("O(log N + M) where M is the number of keys returned.")
        .own()
        .since("0.2.0"),
];

/// A page ends after the item that exceeds this size.
const PAGE_BYTES: usize = 1024 * 1024;

fn describe(call: &Call<'_>, key: &[u8], item: Item<'_>, with_value: bool) -> Reply {
    let ttl_ms =
        item.deadline.map_or(-1, |deadline| deadline.0.saturating_sub(call.now().0) as i64);
    let (kind, size, value) = preview(call.store(), key, with_value).unwrap_or_else(|| {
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

fn kinfo(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    const LIMIT: sizes::ReplyLimit = sizes::ReplyLimit {
        basic_bytes: limits::RANGE_REPLY_BYTES,
        error: ["ERR the reply exceeds", "; ask for fewer keys"],
    };
    let mut rest = call.resume_args(args.skip(1));
    while let Some(key) = rest.get(0) {
        let item = call.store().get(key).map_or(Reply::Nil, |item| describe(call, key, item, true));
        call.job.total += stable_size(&item) + limits::PASSED_WORK;
        LIMIT.check(call.store(), call.job.total, args.len() == 2)?;
        call.job.parts().push(item);
        rest = rest.skip(1);
        if call.job.total > scaled(LIMIT.basic_bytes) && call.is_spent() && !rest.is_empty() {
            return call.pause_before(rest);
        }
    }
    Ok(Reply::Array(std::mem::take(call.job.parts())))
}

pub(crate) struct Listing<'a> {
    pub prefix: &'a [u8],
    pub limit: usize,
    pub after: Option<&'a [u8]>,
    pub with_values: bool,
}

impl Listing<'_> {
    pub fn parse(args: Args<'_>) -> Result<Listing<'_>, CommandError> {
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

fn klist(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let Listing { prefix, limit, after, with_values } = Listing::parse(args)?;
    let keys = call.store().walk_prefix(prefix, after);
    let (mut items, mut bytes, mut last, mut next) = (Vec::new(), 0, prefix, Reply::Nil);
    for (seen, (key, item)) in keys.enumerate() {
        if items.len() == limit || bytes > PAGE_BYTES || seen == limits::RANGE_DEAD_KEYS {
            next = Reply::bulk(last);
            break;
        }
        last = key;
        let item = item.map(|item| describe(call, key, item, with_values));
        bytes += item.as_ref().map_or(0, stable_size);
        items.extend(item);
    }
    call.store().work().add(bytes);
    Ok(Reply::Array(vec![
        Reply::Integer(call.store().revision().signed()),
        Reply::Array(items),
        next,
    ]))
}
