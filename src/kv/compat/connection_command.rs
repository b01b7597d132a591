//! The enums by which releases 0.1.0 and 0.2.0 identified local commands.
//!
//! They are exhaustive, so they cannot grow. A command that they have no variant for is reported as
//! [`ServerCommand::Nothing`].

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

impl ConnectionCommand {
    /// The variant for the local command with this name.
    pub(super) fn named(name: &str) -> ConnectionCommand {
        use ConnectionCommand as C;
        match name {
            "auth" => C::Server(ServerCommand::Auth),
            "bgsave" => C::Server(ServerCommand::BackgroundSave),
            "client|caching" => C::ClientCaching,
            "client|capa" => C::Client(ClientCommand::Capa),
            "client|getname" => C::ClientGetName,
            "client|getredir" => C::Client(ClientCommand::GetRedir),
            "client|id" => C::ClientId,
            "client|info" => C::ClientInfo,
            "client|kill" => C::Client(ClientCommand::Kill),
            "client|list" => C::Client(ClientCommand::List),
            "client|no-evict" | "client|no-touch" => C::Client(ClientCommand::Nothing),
            "client|pause" => C::Client(ClientCommand::Pause),
            "client|readmode" => C::ClientReadMode,
            "client|reply" => C::Client(ClientCommand::Reply),
            "client|setinfo" => C::ClientSetInfo,
            "client|setname" => C::ClientSetName,
            "client|tracking" => C::ClientTracking,
            "client|trackinginfo" => C::Client(ClientCommand::TrackingInfo),
            "client|unblock" => C::Client(ClientCommand::Unblock),
            "client|unpause" => C::Client(ClientCommand::Unpause),
            "cluster|info" => C::Cluster(ClusterCommand::Info),
            "cluster|keyslot" => C::Cluster(ClusterCommand::KeySlot),
            "cluster|myid" => C::Cluster(ClusterCommand::MyId),
            "cluster|nodes" => C::Cluster(ClusterCommand::Nodes),
            "cluster|shards" => C::Cluster(ClusterCommand::Shards),
            "cluster|slots" => C::Cluster(ClusterCommand::Slots),
            "command" => C::Command,
            "command|count" => C::CommandCount,
            "command|docs" => C::CommandDocs,
            "command|getkeys" => C::CommandGetKeys,
            "command|info" => C::CommandInfo,
            "command|list" => C::CommandList,
            "config|get" => C::ConfigGet,
            "config|resetstat" => C::Server(ServerCommand::ConfigResetStat),
            "config|rewrite" => C::Server(ServerCommand::ConfigRewrite),
            "config|set" => C::Server(ServerCommand::ConfigSet),
            "debug" => C::Server(ServerCommand::Debug),
            "discard" => C::Discard,
            "echo" => C::Echo,
            "exec" => C::Exec,
            "function|stats" => C::Server(ServerCommand::FunctionStats),
            "hello" => C::Hello,
            "help" | "lease|help" | "session|help" => C::Help,
            "info" => C::Info,
            "kunwatch" => C::KUnwatch,
            "kwatch" => C::KWatch,
            "lastsave" => C::Server(ServerCommand::LastSave),
            "latency|doctor" => C::Server(ServerCommand::LatencyDoctor),
            "latency|histogram" => C::Server(ServerCommand::LatencyHistogram),
            "latency|history" => C::Server(ServerCommand::LatencyHistory),
            "latency|latest" => C::Server(ServerCommand::LatencyLatest),
            "latency|reset" => C::Server(ServerCommand::LatencyReset),
            "memory|doctor" => C::Server(ServerCommand::MemoryDoctor),
            "memory|stats" => C::Server(ServerCommand::MemoryStats),
            "monitor" => C::Monitor,
            "multi" => C::Multi,
            "ping" => C::Ping,
            "psubscribe" => C::PSubscribe,
            "pubsub|channels" => C::PubSubChannels,
            "pubsub|numpat" => C::PubSubNumPat,
            "pubsub|numsub" => C::PubSubNumSub,
            "punsubscribe" => C::PUnsubscribe,
            "quit" => C::Quit,
            "raft|add" | "raft|move" | "raft|promote" | "raft|remove" | "raft|replace"
            | "raft|transfer" => C::RaftAdmin,
            "raft|export" => C::RaftExport,
            "raft|health" => C::RaftHealth,
            "raft|info" => C::RaftInfo,
            "raft|nodes" => C::RaftNodes,
            "raft|snapshot" => C::RaftSnapshot,
            "readonly" => C::ReadOnly,
            "readwrite" => C::ReadWrite,
            "reset" => C::Server(ServerCommand::Reset),
            "role" => C::Role,
            "save" => C::Server(ServerCommand::Save),
            "select" => C::Select,
            "sentinel|get-master-addr-by-name" => C::Cluster(ClusterCommand::MasterAddress),
            "sentinel|master" => C::Cluster(ClusterCommand::Master),
            "sentinel|masters" => C::Cluster(ClusterCommand::Masters),
            "sentinel|replicas" | "sentinel|slaves" => C::Cluster(ClusterCommand::Replicas),
            "sentinel|sentinels" => C::Cluster(ClusterCommand::Sentinels),
            "session|do" => C::SessionDo,
            "shutdown" => C::Server(ServerCommand::Shutdown),
            "slowlog|get" => C::Server(ServerCommand::SlowlogGet),
            "slowlog|len" => C::Server(ServerCommand::SlowlogLen),
            "slowlog|reset" => C::Server(ServerCommand::SlowlogReset),
            "subscribe" => C::Subscribe,
            "time" => C::Server(ServerCommand::Time),
            "unsubscribe" => C::Unsubscribe,
            "unwatch" => C::Unwatch,
            "wait" => C::Server(ServerCommand::Wait),
            "watch" => C::Watch,
            _ => C::Server(ServerCommand::Nothing),
        }
    }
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
