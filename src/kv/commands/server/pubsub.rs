//! Pub/Sub declarations and keyspace event names.
//!
//! Messages go through the log, so subscribers on every node receive them in the same order.
//! Publishing does not change the store.

use crate::config::NotifyFlags;
use crate::kv::commands::data::{transaction, txn};
use crate::kv::commands::spec::Events;
use crate::kv::commands::{
    Command, ConnectionCommand, Extension, Flags, Group, Handler, Keys, ROW, Spec, WriteContext,
    commands_of, manual,
};
use crate::kv::error::CommandError;
use crate::kv::state::history::{Change, ChangeKind};
use crate::kv::{commands, glob};
use crate::limits;
use crate::proto::args::Args;
use crate::proto::reply::Reply;
use crate::types::CommandSet;

const ALWAYS: Flags = Flags::PUBSUB.and(Flags::NOSCRIPT).and(Flags::LOADING).and(Flags::STALE);

const SUBSCRIBING: Command =
    Command { group: Group::PubSub, flags: ALWAYS, since: "2.0.0", keys: Keys::NONE, ..ROW };

const fn plain(command: ConnectionCommand) -> Handler {
    Handler::Connection { check: |_| Ok(()), command }
}

/// PUBLISH's code in the log.
pub const PUBLISH: u16 = 80;

const SPUBLISH: u16 = 109;

/// The channels on which Sentinel clients expect to hear only from a Sentinel.
const SENTINEL_CHANNELS: &str = "\
    +switch-master +sdown -sdown +odown -odown +slave +sentinel -dup-sentinel +reboot \
    +reset-master +new-epoch +try-failover +elected-leader +failover-end \
    +failover-end-for-timeout +promoted-slave +selected-slave +convert-to-slave \
    +fix-slave-config +role-change -role-change +slave-reconf-sent +slave-reconf-inprog \
    +slave-reconf-done +replica-reconf-done +tilt -tilt +monitor -monitor __sentinel__:hello";

pub(in crate::kv) fn is_sentinel_channel(name: &[u8]) -> bool {
    matches!(name, [b'+' | b'-' | b'_', ..])
        && SENTINEL_CHANNELS.split(' ').any(|reserved| reserved.as_bytes() == name)
}

const fn sharded(name: &'static str, arity: i32, like: ConnectionCommand) -> Spec {
    Spec::local(name, arity, Extension::Sharded(like)).group(Group::PubSub).with(Flags::PUBSUB)
}

pub(in crate::kv) const COMMANDS: &[Spec] = &[
    Command {
        name: "subscribe",
        arity: -2,
        complexity: "O(N) where N is the number of channels to subscribe to.",
        summary: "Listen for messages published to the given channels",
        usage: "channel [channel ...]",
        handler: plain(ConnectionCommand::Subscribe),
        ..SUBSCRIBING
    }
    .replies("A message for each channel.")
    .errors("`ERR too many subscriptions on this node`")
    .differs("A client with 8 MiB of unread messages is disconnected."),
    Command {
        name: "psubscribe",
        arity: -2,
        complexity: "O(N) where N is the number of patterns the client is already subscribed to.",
        summary: "Listen for messages published to channels matching the given patterns",
        usage: "pattern [pattern ...]",
        handler: Handler::Connection {
            check: |args| glob::check(args.iter().skip(1)),
            command: ConnectionCommand::PSubscribe,
        },
        ..SUBSCRIBING
    }
    .replies("A message for each pattern.")
    .errors(
        "`ERR too many subscriptions on this node`: at most 4,096 different patterns; `ERR the \
         pattern is longer than 1024 bytes`",
    )
    .differs("As SUBSCRIBE."),
    Command {
        name: "unsubscribe",
        arity: -1,
        complexity: "O(N) where N is the number of clients already subscribed to a channel.",
        summary: "Stop listening for messages posted to the given channels",
        usage: "[channel ...]",
        handler: plain(ConnectionCommand::Unsubscribe),
        ..SUBSCRIBING
    }
    .replies("A message for each channel, or one with nil."),
    Command {
        name: "punsubscribe",
        arity: -1,
        complexity: "O(N+M) where N is the number of patterns the client is already subscribed and \
                     M is the number of total patterns subscribed in the system (by any client).",
        summary: "Stop listening for messages posted to channels matching the given patterns",
        usage: "[pattern ...]",
        handler: plain(ConnectionCommand::PUnsubscribe),
        ..SUBSCRIBING
    }
    .replies("A message for each pattern, or one with nil."),
    Command {
        name: "publish",
        code: PUBLISH,
        arity: 3,
        flags: Flags::WRITE.and(Flags::FAST),
        complexity: "O(N+M) where N is the number of clients subscribed to the receiving channel \
                     and M is the total number of subscribed patterns (by any client).",
        summary: "Post a message to a channel",
        usage: "channel message",
        handler: Handler::Write {
            // It is compared with each pattern that somebody listens to.
            check: |args| match args.get(1).is_some_and(|name| name.len() > limits::KEY_BYTES) {
                true => Err(CommandError::ChannelTooLong),
                false => Ok(()),
            },
            apply: publish,
        },
        ..SUBSCRIBING
    }
    .replies("The number of subscribers on this node that receive the message.")
    .errors(
        "`ERR channel exceeds maximum allowed size (65536 bytes)`, `ERR this channel is reserved \
         for Sentinel events`",
    )
    .differs(
        "Messages go through the log, so subscribers on every node receive all of them in the same \
         order.",
    ),
    sharded("ssubscribe", -2, ConnectionCommand::Subscribe).doc(
        "shardchannel [shardchannel ...]",
        "Listen to shard channels",
        "A confirmation per channel.",
    ),
    sharded("sunsubscribe", -1, ConnectionCommand::Unsubscribe).doc(
        "[shardchannel ...]",
        "Stop listening to shard channels",
        "A confirmation per channel.",
    ),
    Spec::data("spublish", SPUBLISH, 3, Handler::Write { check: |_| Ok(()), apply: spublish })
        .group(Group::PubSub)
        .with(Flags::PUBSUB.and(Flags::FAST))
        .doc(
            "shardchannel message",
            "Post a message to a shard channel",
            "The number of receivers on this node.",
        ),
    Command {
        name: "pubsub",
        arity: -2,
        flags: Flags::NONE,
        since: "2.8.0",
        complexity: "Depends on subcommand.",
        summary: "A container for Pub/Sub commands",
        subcommands: commands_of!(PUBSUB_SUBCOMMANDS),
        ..SUBSCRIBING
    }
    .spec()
    .subcommands(PUBSUB_SUBCOMMANDS),
];

const PUBSUB_SUBCOMMANDS: &[Spec] = &[
    Command {
        name: "pubsub|channels",
        arity: -2,
        since: "2.8.0",
        summary: "List active channels",
        usage: "[pattern]",
        handler: Handler::Connection {
            check: |args| match args.len() <= 3 {
                true => glob::check(args.iter().skip(2)),
                false => Err(CommandError::subcommand_syntax(args, "PUBSUB")),
            },
            command: ConnectionCommand::PubSubChannels,
        },
        ..SUBSCRIBING
    }
    .replies("An array of channels.")
    .errors("`ERR the pattern is longer than 1024 bytes`")
    .differs("Covers the subscribers of all reachable nodes."),
    Command {
        name: "pubsub|numsub",
        arity: -2,
        since: "2.8.0",
        summary: "Get the count of subscribers for channels",
        usage: "[channel ...]",
        handler: plain(ConnectionCommand::PubSubNumSub),
        ..SUBSCRIBING
    }
    .replies("An array of channels, each followed by its subscriber count.")
    .differs("Covers the subscribers of all reachable nodes."),
    sharded("pubsub|shardchannels", -2, ConnectionCommand::PubSubChannels).doc(
        "[pattern]",
        "List the active shard channels of all reachable nodes",
        "An array.",
    ),
    sharded("pubsub|shardnumsub", -2, ConnectionCommand::PubSubNumSub).doc(
        "[shardchannel ...]",
        "Count the subscribers on all reachable nodes",
        "Channels with counts.",
    ),
    Command {
        name: "pubsub|numpat",
        arity: 2,
        since: "2.8.0",
        summary: "Get the number of unique subscribed patterns",
        handler: plain(ConnectionCommand::PubSubNumPat),
        ..SUBSCRIBING
    }
    .replies("The number of patterns.")
    .differs(manual::PER_NODE),
];

/// Nothing but the message's place in the order of changes. The node that the publisher is connected
/// to answers how many of its own clients get it; nobody knows of the others'.
fn publish(context: &mut WriteContext<'_>, args: Args<'_>) -> Result<Reply, CommandError> {
    if context.store.command_set() >= CommandSet::FOURTH
        && is_sentinel_channel(args.get(1).unwrap_or_default())
    {
        return Ok(Reply::Error("ERR this channel is reserved for Sentinel events".into()));
    }
    let mut words = args.iter().skip(1);
    let (Some(channel), Some(message)) = (words.next(), words.next()) else {
        return Err(CommandError::WrongArity("publish"));
    };
    context.store.publish(channel, message, false);
    Ok(Reply::Integer(0))
}

fn spublish(context: &mut WriteContext<'_>, args: Args<'_>) -> Result<Reply, CommandError> {
    context.store.publish(args.get(1).unwrap_or_default(), args.get(2).unwrap_or_default(), true);
    Ok(Reply::Integer(0))
}

/// Puts into a command's reply how many clients get each message that it has published, by itself or as
/// a transaction: only the node that answers knows how many of its own do.
pub fn count_receivers(
    code: u16,
    args: Args<'_>,
    reply: &mut Reply,
    receivers: &dyn Fn(&[u8]) -> usize,
) {
    count_all_receivers(code, args, reply, &|is_sharded, channel| {
        if is_sharded { 0 } else { receivers(channel) }
    });
}

pub(crate) fn count_all_receivers(
    code: u16,
    args: Args<'_>,
    reply: &mut Reply,
    receivers: &dyn Fn(bool, &[u8]) -> usize,
) {
    let mut count = |code, args: Args<'_>, reply: &mut Reply| {
        count_all_receivers(code, args, reply, receivers);
    };
    if transaction::is_composite(code) {
        transaction::each_reply(args, reply, &mut count);
    } else if code == txn::CODE {
        txn::each_reply(args, reply, &mut count);
    } else if matches!(code, PUBLISH | SPUBLISH) && matches!(reply, Reply::Integer(_)) {
        *reply = Reply::count(receivers(code == SPUBLISH, args.get(1).unwrap_or_default()));
    }
}

/// What Redis calls that which happened to a key, and the letter of its class; two names at most.
pub fn events(change: &Change<'_>) -> impl Iterator<Item = (&'static str, NotifyFlags)> {
    let events = commands::spec_by_code(change.command).map_or(Events::DEFAULT, |spec| spec.events);
    let first = match change.kind {
        ChangeKind::Set => Some(events.on_set),
        ChangeKind::Appended => Some(("append", NotifyFlags::STRING)),
        ChangeKind::Deadline if change.deadline.is_some() => Some(("expire", NotifyFlags::GENERIC)),
        ChangeKind::Deadline => Some(("persist", NotifyFlags::GENERIC)),
        ChangeKind::Deleted => Some((events.on_delete, NotifyFlags::GENERIC)),
        ChangeKind::Expired => Some(("expired", NotifyFlags::EXPIRED)),
        ChangeKind::Cleared | ChangeKind::Message => None,
    };

    let expires =
        change.kind == ChangeKind::Set && change.deadline.is_some() && events.expire_on_set;
    let second = expires.then_some(("expire", NotifyFlags::GENERIC));
    first.into_iter().chain(second)
}
