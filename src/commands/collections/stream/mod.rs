//! Declares the commands of streams and consumer groups.

pub mod ids;
pub mod reading;

use crate::Kind::Stream;
use crate::prelude::*;

const APPROXIMATE: &str = "`~` can keep a surplus of at most 4 KiB and a tenth of the stream. It removes all of a \
                           larger one, up to its LIMIT.";

pub(crate) const COMMANDS: &[Spec] = &[
    Spec::new("xadd", -5, Write(212, SET_3))
        .of(Stream)
        .marked(Trait::Pushes)
        .with(&[Flags::DENYOOM, Flags::FAST])
        .keys(Keys::CHANGES)
        .doc(
            "key [NOMKSTREAM] [KEEPREF|DELREF|ACKED] [IDMP producer idempotent-id | IDMPAUTO \
             producer] [MAXLEN|MINID [=|~] threshold [LIMIT count]] *|id field value [field value \
             ...]",
            "Append an entry",
            "Its ID, or nil.",
        )
        .differs(APPROXIMATE).since("5.0.0"),
    Spec::new("xtrim", -4, Write(213, SET_3))
        .of(Stream)
        .keys(Keys::REMOVES)
        .doc(
            "key MAXLEN|MINID [=|~] threshold [LIMIT count] [KEEPREF|DELREF|ACKED]",
            "Remove the oldest entries",
            "The number removed.",
        )
        .differs(APPROXIMATE).since("5.0.0"),
    Spec::new("xdel", -3, Write(214, SET_3))
        .of(Stream)
        .with(&[Flags::FAST])
        .keys(Keys::REMOVES)
        .doc("key id [id ...]", "Delete entries", "The number deleted.").since("5.0.0"),
    Spec::new(
        "xdelex",
        -5,
        Write(284, SET_5),
    )
    .of(Stream)
    .with(&[Flags::FAST])
    .keys(Keys::REMOVES)
    .since("8.2.0")
    .doc(
        "key [KEEPREF|DELREF|ACKED] IDS numids id [id ...]",
        "Delete entries, with or without their pending entries",
        "Per ID: 1 if deleted, -1 if missing, or 2 if a group has yet to acknowledge it.",
    ),
    Spec::new(
        "xackdel",
        -6,
        Write(285, SET_5),
    )
    .of(Stream)
    .with(&[Flags::FAST])
    .keys(Keys::one(&["RW", "update", "delete"]))
    .since("8.2.0")
    .doc(
        "key group [KEEPREF|DELREF|ACKED] IDS numids id [id ...]",
        "Acknowledge entries and delete them",
        "Per ID: 1 if deleted, -1 if not pending, or 2 if another group has yet to acknowledge it.",
    ),
    Spec::new("xnack", -7, Write(286, SET_5))
        .of(Stream)
        .with(&[Flags::FAST])
        .keys(Keys::CHANGES)
        .expansion(expansion)
        .since("8.8.0")
        .doc(
            "key group SILENT|FAIL|FATAL IDS numids id [id ...] [RETRYCOUNT count] [FORCE]",
            "Release pending entries, so that any consumer can claim them at once",
            "The number released.",
        ),
    Spec::new("xcfgset", -2, Write(287, SET_5))
        .of(Stream)
        .with(&[Flags::FAST])
        .keys(Keys::CHANGES)
        .since("8.6.0")
        .doc(
            "key [IDMP-DURATION seconds] [IDMP-MAXSIZE count]",
            "Set how long, and how many per producer, a stream remembers idempotent IDs",
            help::OK,
        ),
    Spec::new("xidmprecord", 5, Write(288, SET_5))
        .of(Stream)
        .with(&[Flags::DENYOOM, Flags::FAST])
        .keys(Keys::CHANGES)
        .since("8.6.2")
        .doc("key producer idempotent-id id", "Record an idempotent ID for an entry", help::OK),
    Spec::new("xlen", 2, Read(215, SET_3))
        .of(Stream)
        .with(&[Flags::FAST])
        .keys(Keys::INSPECTS)
        .doc("key", "Count the entries", "The count.").since("5.0.0"),
    Spec::new("xrange", -4, Read(216, SET_3))
        .of(Stream)
        .keys(Keys::READS)
        .doc("key start end [COUNT count]", "Get a range of entries", "An array.").since("5.0.0"),
    Spec::new("xrevrange", -4, Read(217, SET_3))
        .of(Stream)
        .keys(Keys::READS)
        .doc("key end start [COUNT count]", "Get a range of entries, newest first", "An array.").since("5.0.0"),
    Spec::new("xsetid", -3, Write(218, SET_3))
        .of(Stream)
        .with(&[Flags::DENYOOM, Flags::FAST])
        .keys(Keys::CHANGES)
        .doc(
            "key last-id [ENTRIESADDED count] [MAXDELETEDID id]",
            "Set a stream's last ID",
            "`OK`",
        ).since("5.0.0"),
    Spec::new("xread", -4, Read(219, SET_3))
        .of(Stream)
        .targets(reading::targets)
        .blocks(|args| reading::wait(args, false))
        .marked(Trait::MovableKeys)
        .doc(
            "[COUNT count] [BLOCK milliseconds] STREAMS key [key ...] id [id ...]",
            "Read the entries after an ID",
            "Entries per stream, or nil.",
        ).since("5.0.0"),
    Spec::new("xreadgroup", -7, Write(220, SET_3))
        .of(Stream)
        .targets(reading::targets)
        .expansion(expansion)
        .blocks(|args| reading::wait(args, true))
        .marked(Trait::MovableKeys)
        .doc(
            "GROUP group consumer [COUNT count] [BLOCK milliseconds] [CLAIM min-idle] [NOACK] \
             STREAMS key [key ...] id [id ...]",
            "Read entries as a consumer",
            "Entries per stream, or nil.",
        )
        .differs(
            "While blocked, CLAIM looks for idle entries every quarter of min-idle, but between 0.1 \
             and 1 s apart. Once it has met a pending entry that was deleted, it does not claim a \
             new entry with that ID, which only XSETID makes possible.",
        ).since("5.0.0"),
    Spec::new("xsetpending", -6, Write(273, SET_4))
        .of(Stream)
        .with(&[Flags::DENYOOM])
        .keys(Keys::CHANGES)
        .expansion(expansion)
        .doc(
            "key group consumer seen-time active-time [id delivery-time delivery-count ...]",
            "Create a consumer and its pending entries exactly, as an import does",
            help::OK,
        )
        .own()
        .since("0.3.0"),
    Spec::new("xack", -4, Write(221, SET_3))
        .of(Stream)
        .with(&[Flags::FAST])
        .keys(Keys::CHANGES)
        .doc("key group id [id ...]", "Acknowledge entries", "The number acknowledged.").since("5.0.0"),
    Spec::new("xpending", -3, Read(222, SET_3)).of(Stream).keys(Keys::READS).doc(
        "key group [[IDLE milliseconds] start end count [consumer]]",
        "Get the unacknowledged entries",
        "A summary, or an array.",
    ).since("5.0.0"),
    Spec::new("xclaim", -6, Write(223, SET_3))
        .of(Stream)
        .with(&[Flags::FAST])
        .keys(Keys::CHANGES)
        .expansion(expansion)
        .doc(
            "key group consumer min-idle id [id ...] [IDLE ms] [TIME unix-ms] [RETRYCOUNT count] \
             [FORCE] [JUSTID] [LASTID id]",
            "Take over pending entries",
            "The entries.",
        ).since("5.0.0"),
    Spec::new("xautoclaim", -6, Write(224, SET_3))
        .of(Stream)
        .with(&[Flags::FAST])
        .keys(Keys::REMOVES)
        .expansion(expansion)
        .doc(
            "key group consumer min-idle start [COUNT count] [JUSTID]",
            "Find and take over idle entries",
            "The next ID, the entries and the deleted IDs.",
        ).since("6.2.0"),
    Spec::new("xgroup", -2, Container).subcommands(GROUP).doc(
        "",
        "A container for consumer group commands",
        "",
    ).since("5.0.0"),
    Spec::new("xinfo", -2, Container).subcommands(INFO).doc(
        "",
        "A container for stream introspection commands",
        "",
    ).since("5.0.0"),
];

const GROUP: &[Spec] = &[
    Spec::new("xgroup|create", -5, Write(225, SET_3))
        .of(Stream)
        .with(&[Flags::DENYOOM])
        .keys(Keys::of_subcommand(&["RW", "insert"]))
        .doc("key group id|$ [MKSTREAM] [ENTRIESREAD count]", "Create a consumer group", "`OK`")
        .since("5.0.0"),
    Spec::new("xgroup|setid", -5, Write(226, SET_3))
        .of(Stream)
        .keys(Keys::of_subcommand(Keys::CHANGES.access))
        .doc("key group id|$ [ENTRIESREAD count]", "Set a group's last delivered ID", "`OK`")
        .since("5.0.0"),
    Spec::new("xgroup|destroy", 4, Write(227, SET_3))
        .of(Stream)
        .keys(Keys::of_subcommand(Keys::REMOVES.access))
        .doc("key group", "Delete a group", "1 or 0.")
        .since("5.0.0"),
    Spec::new("xgroup|createconsumer", 5, Write(228, SET_3))
        .of(Stream)
        .with(&[Flags::DENYOOM])
        .keys(Keys::of_subcommand(&["RW", "insert"]))
        .doc("key group consumer", "Create a consumer", "1 or 0.")
        .since("6.2.0"),
    Spec::new("xgroup|delconsumer", 5, Write(229, SET_3))
        .of(Stream)
        .keys(Keys::of_subcommand(Keys::REMOVES.access))
        .doc("key group consumer", "Delete a consumer", "The number of its pending entries.")
        .since("5.0.0"),
];

const INFO: &[Spec] = &[
    Spec::new("xinfo|stream", -3, Read(230, SET_3))
        .of(Stream)
        .keys(Keys::of_subcommand(&["RO", "access"]))
        .doc("key [FULL [COUNT count]]", "Describe a stream", "A map.")
        .since("5.0.0"),
    Spec::new("xinfo|groups", 3, Read(231, SET_3))
        .of(Stream)
        .keys(Keys::of_subcommand(&["RO", "access"]))
        .doc("key", "Describe a stream's groups", "An array of maps.")
        .since("5.0.0"),
    Spec::new("xinfo|consumers", 4, Read(232, SET_3))
        .of(Stream)
        .keys(Keys::of_subcommand(&["RO", "access"]))
        .doc("key group", "Describe a group's consumers", "An array of maps.")
        .since("5.0.0"),
];

/// Every pending entry repeats its group's and its consumer's name.
fn expansion(args: Args<'_>) -> Expansion {
    const LONG_NAME_BYTES: usize = 256;
    let has_long_name = args.iter().skip(2).any(|arg| arg.len() > LONG_NAME_BYTES);
    if has_long_name { Expansion::Unbounded } else { Expansion::None }
}
