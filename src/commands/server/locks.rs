//! Declares `LOCKINFO` and `LOCKLIST`.

use crate::data::describe::Listing;
use crate::prelude::*;

const fn declare(name: &'static str, arity: i32) -> Spec {
    Spec::new(name, arity, Node)
        .with(&[Flags::NOSCRIPT])
        .marked(Trait::NotInTransactions)
        .marked(Trait::AwaitsEarlier)
        .marked(Trait::ShowsKeys)
}

pub(crate) const COMMANDS: &[Spec] = &[
    declare("lockinfo", -2)
        .check(|args| parse_info(args).map(drop))
        .keys(Keys::READS)
        .doc(
            "key [ALL]",
            "Get a lock's owner, token, remaining time and waiters",
            "`[key, owner, token, remaining ms or -1, lease or nil, waiters]`, or nil if the key \
             is not a lock. Each waiter is `[owner, node, ms waited]`, and the next holder is first.",
        )
        .complexity("O(N) where N is the number of waiters.")
        .since("0.8.0")
        .differs(
            "Not in Redis. A key counts as a lock if `ACQUIRE` has made it, or if it has a lease or a \
             waiter. With `ALL`, so does any string of at most 1,024 bytes with a time to live, such \
             as a lock of `SET NX`. The owner is the key's value, or nil if that is no such string. \
             The waiters of a node that does not answer are left out.",
        ),
    declare("locklist", -3)
        .check(|args| parse_list(args).map(drop))
        .targets(|args, visit| visit(Target::Prefix(args.get(1).unwrap_or_default()), Access::Read))
        .doc(
            "prefix limit [AFTER key] [ALL|CONTENDED]",
            "Get a page of the locks and leased keys with a prefix",
            "The locks as in LOCKINFO, and the key to continue after or nil. A page can be short \
             or empty without being the last. Its locks with waiters come first, and `CONTENDED` \
             lists only those.",
        )
        .complexity("O(N) where N is the number of keys with the prefix and of their waiters.")
        .own()
        .since("0.8.0"),
];

/// The keys that count as locks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Selection {
    /// Those with a waiter.
    Contended,
    /// Also those with a lease, and those that `ACQUIRE` has made.
    Known,
    /// Also every short string with a TTL.
    All,
}

pub fn parse_info(args: Args<'_>) -> Result<Selection, CommandError> {
    match (args.len(), args.get(2)) {
        (2, _) => Ok(Selection::Known),
        (3, Some(option)) if is(option, "all") => Ok(Selection::All),
        _ => Err(CommandError::Syntax),
    }
}

pub fn parse_list(args: Args<'_>) -> Result<(Listing<'_>, Selection), CommandError> {
    Ok(match Listing::parse_with(args, ["contended", "all"])? {
        (listing, [true, _]) => (listing, Selection::Contended),
        (listing, [_, true]) => (listing, Selection::All),
        (listing, _) => (listing, Selection::Known),
    })
}
