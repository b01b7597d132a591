//! Redis 8's conditional string commands.

use crate::kv::commands::{Flags, Group, Handler, Keys, ReadContext, Spec};
use crate::kv::error::CommandError;
use crate::kv::state::store::Item;
use crate::proto::args::Args;
use crate::proto::reply::Reply;

pub(in crate::kv) const COMMANDS: &[Spec] =
    &[Spec::data("digest", 105, 2, Handler::Read { check: |_| Ok(()), run: digest })
        .group(Group::String)
        .with(Flags::FAST)
        .keys(Keys::one(&["RO", "access"]))
        .doc("key", "Get the XXH3 hash of a value", "16 hexadecimal digits, or nil.")];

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

fn digest(context: &ReadContext<'_>, args: Args<'_>) -> Result<Reply, CommandError> {
    let item = context.store.get(args.get(1).unwrap_or_default());
    Ok(item.map_or(Reply::Nil, |item| Reply::Bulk(digest_of(item.value).into())))
}
