//! Identifies the commands that a node answers itself.

use super::clients::ClientCommand;
use super::cluster::ClusterCommand;
use super::general::ServerCommand;

/// The commands that `node/` answers by itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ConnectionCommand {
    /// `PING [message]`
    Ping,
    /// `ECHO message`
    Echo,
    /// `QUIT`
    Quit,
    /// `SELECT 0`; the check refused every other index.
    Select,
    /// `MULTI`
    Multi,
    /// `EXEC`
    Exec,
    /// `DISCARD`
    Discard,
    /// `WATCH key ...`
    Watch,
    /// `UNWATCH`
    Unwatch,
    /// `KWATCH prefix [FROM revision]`
    KWatch,
    /// `KUNWATCH [prefix ...]`
    KUnwatch,
    /// `SUBSCRIBE channel ...`
    Subscribe,
    /// `PSUBSCRIBE pattern ...`
    PSubscribe,
    /// `UNSUBSCRIBE [channel ...]`
    Unsubscribe,
    /// `PUNSUBSCRIBE [pattern ...]`
    PUnsubscribe,
    /// `PUBSUB CHANNELS [pattern]`
    PubSubChannels,
    /// `PUBSUB NUMSUB [channel ...]`
    PubSubNumSub,
    /// `PUBSUB NUMPAT`
    PubSubNumPat,
    /// `MONITOR`
    Monitor,
    /// `HELLO`
    Hello,
    /// `COMMAND`
    Command,
    /// `HELP` of a command with subcommands
    Help,
    /// `SESSION DO session number awaited command ...`  Whoever takes commands
    /// from clients takes the one that it carries instead.
    SessionDo,
    /// `COMMAND COUNT`
    CommandCount,
    /// `COMMAND INFO`
    CommandInfo,
    /// `COMMAND DOCS`
    CommandDocs,
    /// `COMMAND LIST`
    CommandList,
    /// `COMMAND GETKEYS`
    CommandGetKeys,
    /// `CLIENT ID`
    ClientId,
    /// `CLIENT SETNAME name`
    ClientSetName,
    /// `CLIENT GETNAME`
    ClientGetName,
    /// `CLIENT SETINFO attribute value`
    ClientSetInfo,
    /// `CLIENT TRACKING ON|OFF ...`
    ClientTracking,
    /// `CLIENT CACHING YES|NO`
    ClientCaching,
    /// `CLIENT INFO`
    ClientInfo,
    /// `CLIENT READMODE mode`
    ClientReadMode,
    /// CLIENT's commands about other connections.
    Client(ClientCommand),
    /// CLUSTER's and SENTINEL's commands.
    Cluster(ClusterCommand),
    /// Commands about the server as a whole.
    Server(ServerCommand),
    /// `INFO [section ...]`
    Info,
    /// `CONFIG GET pattern ...`
    ConfigGet,
    /// `ROLE`
    Role,
    /// `READONLY`
    ReadOnly,
    /// `READWRITE`
    ReadWrite,
    /// `RAFT INFO`
    RaftInfo,
    /// `RAFT NODES`
    RaftNodes,
    /// `RAFT HEALTH`
    RaftHealth,
    /// `RAFT ADD`, `REMOVE`, `PROMOTE`, `REPLACE`, `MOVE`, `TRANSFER`  The
    /// leader carries them out, so the answer takes a while.
    RaftAdmin,
    /// `RAFT SNAPSHOT`
    RaftSnapshot,
    /// `RAFT EXPORT index term offset length`  It is answered once the disk
    /// has been read.
    RaftExport,
}

/// Further local commands. [`ConnectionCommand`] is public and exhaustive, so it cannot grow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Extension {
    Report,
    Reload,
    Acl,
    AclChange,
    ScriptKill,
    /// The counterpart of a pub/sub command for shard channels.
    Sharded(ConnectionCommand),
}

impl Extension {
    /// The handler that all extensions declare.
    pub const COMMAND: ConnectionCommand = ConnectionCommand::Server(ServerCommand::Nothing);
}
