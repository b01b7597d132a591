//! Declares the basic string commands.

use raftkv_proto::notify::NotifyFlags;

use crate::data::expiry::{Lifetime, Unit};
use crate::data::set;
use crate::prelude::*;

/// MSET's code in the log.
pub const MSET: u16 = 6;

pub(crate) const COMMANDS: &[Spec] = &[
    Spec::new("set", -3, Write(1, SET_1))
        .check(|args| set::parse(args).map(drop))
        .group(Group::String)
        .with(&[Flags::DENYOOM])
        .keys(Keys::one(&["RW", "access", "update", "variable_flags"]))
        .notifies_expire()
        .accepts_any_type(|args| !set::reads_value(args))
        .permissions(set::permissions)
        .databases(set::databases)
        .marked(Trait::TakesLease)
        .doc(
            "key value [NX | XX | IFEQ old | IFNE old | IFDEQ digest | IFDNE digest | IFREV revision] \
             [GET | REV] [LEASE lease] [EX seconds | PX milliseconds | EXAT unix-time-seconds \
             | PXAT unix-time-milliseconds | KEEPTTL]",
            "Set the string value of a key",
            "`OK`, or nil if a condition fails; with GET, the old value or nil.",
        )
        .errors("`ERR syntax error`, `ERR invalid expire time in 'set' command`")
        .differs(
            "`IFEQ value` comes from Valkey. `IFREV revision` sets the key only if it has that \
             revision; 0 means \"must not exist\". Otherwise both return nil for a missing key. \
             `REV` returns the new revision, a fencing token, instead of `OK`. `LEASE lease` \
             attaches the key to a lease, so it is deleted when the lease ends (at most 10,000 \
             keys per lease; `NOLEASE no such lease` if it does not exist). A write that keeps the \
             time to live (KEEPTTL, APPEND, INCR) keeps the lease, and any other detaches the key.",
        ),
    Spec::new("get", 2, Read(2, SET_1))
        .group(Group::String)
        .with(&[Flags::FAST])
        .keys(Keys::READS)
        .doc("key", "Get the value of a key", help::VALUE),
    Spec::new("mget", -2, Read(5, SET_1))
        .group(Group::String)
        .with(&[Flags::FAST])
        .keys(Keys::READS_ALL)
        .accepts_any_type(|_| true)
        .doc(
            "key [key ...]",
            "Get the values of all the given keys",
            "An array of values, with nil for each missing key.",
        )
        .complexity("O(N) where N is the number of keys to retrieve.")
        .tips(&["request_policy:multi_shard"])
        .errors("`ERR the values exceed 160 MiB together: ask for fewer keys`")
        .differs("All keys are read atomically. The reply is limited to 160 MiB."),
    Spec::new("mset", -3, Write(MSET, SET_1))
        .check(|args| check_pairs(args, "mset"))
        .group(Group::String)
        .with(&[Flags::DENYOOM])
        .keys(Keys::all(2, &["OW", "update"]))
        .accepts_any_type(|_| true)
        .doc("key value [key value ...]", "Set multiple keys to multiple values", help::OK)
        .complexity("O(N) where N is the number of keys to set.")
        .since("1.0.1")
        .tips(&["request_policy:multi_shard", "response_policy:all_succeeded"])
        .differs("At most 160 MiB in one command."),
    Spec::new("setnx", 3, Write(7, SET_1))
        .group(Group::String)
        .with(&[Flags::DENYOOM, Flags::FAST])
        .keys(Keys::one(&["OW", "insert"]))
        .accepts_any_type(|_| true)
        .doc(
            "key value",
            "Set the value of a key, only if the key does not exist",
            "1 if set, 0 if the key already exists.",
        ),
    Spec::new("setex", 4, Write(55, SET_1))
        .check(|args| lifetime(args, Unit::Seconds, "setex").map(drop))
        .group(Group::String)
        .with(&[Flags::DENYOOM])
        .keys(Keys::one(&["OW", "update"]))
        .notifies_expire()
        .accepts_any_type(|_| true)
        .doc("key seconds value", "Set the value and expiration in seconds of a key", help::OK)
        .since("2.0.0")
        .errors(help::INVALID_EXPIRE),
    Spec::new(
        "psetex",
        4,
        Write(56, SET_1),
    )
    .check(|args| lifetime(args, Unit::Milliseconds, "psetex").map(drop))
    .group(Group::String)
    .with(&[Flags::DENYOOM])
    .keys(Keys::one(&["OW", "update"]))
    .notifies_expire()
    .accepts_any_type(|_| true)
    .doc(
        "key milliseconds value",
        "Set the value and expiration in milliseconds of a key",
        help::OK,
    )
    .since("2.6.0")
    .errors(help::INVALID_EXPIRE),
    Spec::new("msetnx", -3, Write(57, SET_1))
        .check(|args| check_pairs(args, "msetnx"))
        .group(Group::String)
        .with(&[Flags::DENYOOM])
        .keys(Keys::all(2, &["OW", "insert"]))
        .accepts_any_type(|_| true)
        .doc(
            "key value [key value ...]",
            "Set multiple keys to multiple values, only if none of the keys exist",
            "1 if all keys were set; 0 if any already exists, in which case none is set.",
        )
        .complexity("O(N) where N is the number of keys to set.")
        .since("1.0.1")
        .tips(&["request_policy:multi_shard", "response_policy:agg_min"]),
    Spec::new("append", 3, Write(8, SET_1))
        .group(Group::String)
        .with(&[Flags::DENYOOM, Flags::FAST])
        .keys(Keys::INSERTS)
        .notifies("append", NotifyFlags::STRING)
        .doc("key value", "Append a value to a key", "The new length.")
        .complexity("O(1) amortized over the bytes appended.")
        .since("2.0.0")
        .errors(help::TOO_LONG),
    Spec::new("strlen", 2, Read(16, SET_1))
        .group(Group::String)
        .with(&[Flags::FAST])
        .keys(Keys::INSPECTS)
        .doc(
            "key",
            "Get the length of the value stored in a key",
            "The length, or 0 if the key does not exist.",
        )
        .since("2.2.0"),
];

pub fn check_pairs(args: Args<'_>, command: &'static str) -> Result<(), CommandError> {
    if args.len() % 2 == 1 { Ok(()) } else { Err(CommandError::WrongCount(command)) }
}

pub fn lifetime(
    args: Args<'_>,
    unit: Unit,
    command: &'static str,
) -> Result<Lifetime, CommandError> {
    Lifetime::relative(args.get(2).unwrap_or_default(), unit, command)
}
