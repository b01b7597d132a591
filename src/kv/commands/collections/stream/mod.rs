//! Streams and consumer groups.

mod entries;
mod groups;
mod info;
pub(super) mod layout;
mod pending;
pub(super) mod reading;

use super::length;
use super::syntax::BLIND;
use crate::kv::commands::call::{grow, read, write};
use crate::kv::commands::{Command, ROW, commands_of};
use crate::kv::commands::{Flags, Keys, Spec};
use crate::kv::state::collection::Kind::Stream;

const CLAIMS: Keys = Keys::one(&["RW", "delete"]);

pub(in crate::kv) const COMMANDS: &[Spec] = &[
    grow("xadd", 212, -5, entries::add).of(Stream).with(Flags::FAST).doc(
        "key [NOMKSTREAM] [MAXLEN|MINID [=|~] threshold [LIMIT count]] *|id field value \
             [field value ...]",
        "Append an entry",
        "Its ID, or nil.",
    ),
    write("xtrim", 213, -4, entries::trim)
        .of(Stream)
        .keys(BLIND)
        .differs("`~` trims exactly, up to its LIMIT.")
        .doc(
            "key MAXLEN|MINID [=|~] threshold [LIMIT count]",
            "Remove the oldest entries",
            "The number removed.",
        ),
    write("xdel", 214, -3, entries::delete).of(Stream).with(Flags::FAST).keys(BLIND).doc(
        "key id [id ...]",
        "Delete entries",
        "The number deleted.",
    ),
    read("xlen", 215, 2, |call, args| length(call, args, Stream))
        .of(Stream)
        .keys(super::COUNTED)
        .with(Flags::FAST)
        .doc("key", "Count the entries", "The count."),
    read("xrange", 216, -4, entries::range).of(Stream).doc(
        "key start end [COUNT count]",
        "Get a range of entries",
        "An array.",
    ),
    read("xrevrange", 217, -4, entries::range).of(Stream).doc(
        "key end start [COUNT count]",
        "Get a range of entries, newest first",
        "An array.",
    ),
    grow("xsetid", 218, -3, entries::set_id).of(Stream).with(Flags::FAST).doc(
        "key last-id [ENTRIESADDED count] [MAXDELETEDID id]",
        "Set a stream's last ID",
        "`OK`",
    ),
    read("xread", 219, -4, reading::run)
        .of(Stream)
        .with(Flags::BLOCKING)
        .keys(Keys::NONE)
        .targets(reading::targets)
        .doc(
            "[COUNT count] [BLOCK milliseconds] STREAMS key [key ...] id [id ...]",
            "Read the entries after an ID",
            "Entries per stream, or nil.",
        ),
    write("xreadgroup", 220, -7, reading::run)
        .of(Stream)
        .with(Flags::BLOCKING)
        .keys(Keys::NONE)
        .targets(reading::targets)
        .doc(
            "GROUP group consumer [COUNT count] [BLOCK milliseconds] [NOACK] STREAMS key \
             [key ...] id [id ...]",
            "Read entries as a consumer",
            "Entries per stream, or nil.",
        ),
    write("xack", 221, -4, pending::acknowledge).of(Stream).with(Flags::FAST).keys(BLIND).doc(
        "key group id [id ...]",
        "Acknowledge entries",
        "The number acknowledged.",
    ),
    read("xpending", 222, -3, pending::list).of(Stream).doc(
        "key group [[IDLE milliseconds] start end count [consumer]]",
        "Get the unacknowledged entries",
        "A summary, or an array.",
    ),
    write("xclaim", 223, -6, pending::claim).of(Stream).keys(CLAIMS).with(Flags::FAST).doc(
        "key group consumer min-idle id [id ...] [IDLE ms] [TIME unix-ms] [RETRYCOUNT \
             count] [FORCE] [JUSTID] [LASTID id]",
        "Take over pending entries",
        "The entries.",
    ),
    write("xautoclaim", 224, -6, pending::auto_claim)
        .of(Stream)
        .keys(CLAIMS)
        .with(Flags::FAST)
        .doc(
            "key group consumer min-idle start [COUNT count] [JUSTID]",
            "Find and take over idle entries",
            "The next ID, the entries and the deleted IDs.",
        ),
    Command {
        name: "xgroup",
        arity: -2,
        summary: "A container for consumer group commands",
        complexity: "Depends on subcommand.",
        subcommands: commands_of!(GROUP),
        ..ROW
    }
    .spec()
    .subcommands(GROUP),
    Command {
        name: "xinfo",
        arity: -2,
        summary: "A container for stream introspection commands",
        complexity: "Depends on subcommand.",
        subcommands: commands_of!(INFO),
        ..ROW
    }
    .spec()
    .subcommands(INFO),
];

const GROUP: &[Spec] = &[
    grow("xgroup|create", 225, -5, groups::position)
        .of(Stream)
        .keys(Keys::of_subcommand(&["RW", "insert"]))
        .doc("key group id|$ [MKSTREAM] [ENTRIESREAD count]", "Create a consumer group", "`OK`"),
    write("xgroup|setid", 226, -5, groups::position)
        .of(Stream)
        .keys(Keys::of_subcommand(&["RW", "insert"]))
        .doc("key group id|$ [ENTRIESREAD count]", "Set a group's last delivered ID", "`OK`"),
    write("xgroup|destroy", 227, 4, groups::destroy)
        .of(Stream)
        .keys(Keys::of_subcommand(&["RW", "insert"]))
        .doc("key group", "Delete a group", "1 or 0."),
    grow("xgroup|createconsumer", 228, 5, groups::create_consumer)
        .of(Stream)
        .keys(Keys::of_subcommand(&["RW", "insert"]))
        .doc("key group consumer", "Create a consumer", "1 or 0."),
    write("xgroup|delconsumer", 229, 5, groups::delete_consumer)
        .of(Stream)
        .keys(Keys::of_subcommand(&["RW", "insert"]))
        .doc("key group consumer", "Delete a consumer", "The number of its pending entries."),
];

const INFO: &[Spec] = &[
    read("xinfo|stream", 230, -3, info::stream)
        .of(Stream)
        .keys(Keys::of_subcommand(&["RO", "access"]))
        .doc("key [FULL [COUNT count]]", "Describe a stream", "A map."),
    read("xinfo|groups", 231, 3, info::groups)
        .of(Stream)
        .keys(Keys::of_subcommand(&["RO", "access"]))
        .doc("key", "Describe a stream's groups", "An array of maps."),
    read("xinfo|consumers", 232, 4, info::consumers)
        .of(Stream)
        .keys(Keys::of_subcommand(&["RO", "access"]))
        .doc("key group", "Describe a group's consumers", "An array of maps."),
];
