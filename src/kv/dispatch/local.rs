//! Identifies the commands that a node answers itself.

/// The commands that `node/` answers by itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ConnectionCommand {
    /// `PING [message]`
    Ping,
    /// `ECHO message`
    Echo,
    /// `QUIT`
    Quit,
    /// `SELECT index`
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
    /// `SESSION DO session number awaited command ...`. The node routes the command that it
    /// carries instead.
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
    /// `RAFT ADD`, `REMOVE`, `PROMOTE`, `REPLACE`, `MOVE`, `TRANSFER`. The leader executes them.
    RaftAdmin,
    /// `RAFT SNAPSHOT`
    RaftSnapshot,
    /// `RAFT EXPORT index term offset length`. The reply waits for a disk read.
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
    WaitAof,
    RaftLog,
    GetKeysAndFlags,
    /// The counterpart of a pub/sub command for shard channels.
    Sharded(ConnectionCommand),
}

/// The `CLIENT` subcommands that concern other connections or reply handling.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClientCommand {
    /// `CLIENT LIST [TYPE type | ID id ...]`
    List,
    /// `CLIENT KILL ...`
    Kill,
    /// `CLIENT PAUSE timeout [WRITE | ALL]`
    Pause,
    /// `CLIENT UNPAUSE`
    Unpause,
    /// `CLIENT REPLY ON | OFF | SKIP`
    Reply,
    /// `CLIENT UNBLOCK id [TIMEOUT | ERROR]`
    Unblock,
    /// `CLIENT NO-EVICT`, `CLIENT NO-TOUCH`: these have no effect.
    Nothing,
    /// `CLIENT GETREDIR`
    GetRedir,
    /// `CLIENT TRACKINGINFO`
    TrackingInfo,
    /// `CLIENT CAPA capability ...`
    Capa,
}

/// The subcommands of `CLUSTER` and `SENTINEL`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClusterCommand {
    /// `CLUSTER INFO`
    Info,
    /// `CLUSTER MYID`
    MyId,
    /// `CLUSTER NODES`
    Nodes,
    /// `CLUSTER SLOTS`
    Slots,
    /// `CLUSTER SHARDS`
    Shards,
    /// `CLUSTER KEYSLOT key`
    KeySlot,
    /// `SENTINEL GET-MASTER-ADDR-BY-NAME name`
    MasterAddress,
    /// `SENTINEL MASTERS`
    Masters,
    /// `SENTINEL MASTER name`
    Master,
    /// `SENTINEL REPLICAS name`, `SENTINEL SLAVES name`
    Replicas,
    /// `SENTINEL SENTINELS name`
    Sentinels,
}

impl ClusterCommand {
    /// Whether it belongs to `CLUSTER`, which is refused unless clients are redirected.
    pub fn is_cluster(self) -> bool {
        use ClusterCommand as C;
        matches!(self, C::Info | C::MyId | C::Nodes | C::Slots | C::Shards | C::KeySlot)
    }
}

/// The commands about the server as a whole.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ServerCommand {
    /// `TIME`
    Time,
    /// `WAIT numreplicas timeout`
    Wait,
    /// `AUTH [username] password`
    Auth,
    /// `RESET`
    Reset,
    /// `CONFIG SET parameter value ...`
    ConfigSet,
    /// `CONFIG RESETSTAT`
    ConfigResetStat,
    /// `CONFIG REWRITE`
    ConfigRewrite,
    /// `DEBUG subcommand ...`
    Debug,
    /// `SHUTDOWN`
    Shutdown,
    /// `LASTSAVE`
    LastSave,
    /// `BGSAVE`
    BackgroundSave,
    /// `SAVE`
    Save,
    /// A command without an effect, such as `FUNCTION FLUSH` before command set 4.
    Nothing,
    /// `FUNCTION LIST` before command set 4: there are none.
    NoFunctions,
    /// `FUNCTION STATS`
    FunctionStats,
    /// `SCRIPT EXISTS sha1 ...` in release 0.1.0.
    ScriptExists,
    /// `SLOWLOG GET [count]`
    SlowlogGet,
    /// `SLOWLOG LEN`
    SlowlogLen,
    /// `SLOWLOG RESET`
    SlowlogReset,
    /// `LATENCY LATEST`
    LatencyLatest,
    /// `LATENCY HISTORY event`
    LatencyHistory,
    /// `LATENCY RESET [event ...]`
    LatencyReset,
    /// `LATENCY DOCTOR`
    LatencyDoctor,
    /// `LATENCY HISTOGRAM [command ...]`
    LatencyHistogram,
    /// `MEMORY DOCTOR`
    MemoryDoctor,
    /// `MEMORY STATS`
    MemoryStats,
}
