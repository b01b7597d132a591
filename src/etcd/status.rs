//! The errors of calls. Clients compare both the code and the text, so these are etcd's.

use std::borrow::Cow;

/// The gRPC status codes in use.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Code {
    Canceled = 1,
    Unknown = 2,
    InvalidArgument = 3,
    NotFound = 5,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    OutOfRange = 11,
    Unimplemented = 12,
    Unavailable = 14,
    Unauthenticated = 16,
}

impl Code {
    /// Its status in the JSON gateway.
    pub fn http_status(self) -> u16 {
        match self {
            Code::InvalidArgument | Code::OutOfRange | Code::FailedPrecondition => 400,
            Code::Unauthenticated => 401,
            Code::PermissionDenied => 403,
            Code::NotFound => 404,
            Code::Canceled => 408,
            Code::ResourceExhausted => 429,
            Code::Unknown => 500,
            Code::Unimplemented => 501,
            Code::Unavailable => 503,
        }
    }
}

/// Why a call has failed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Status {
    pub code: Code,
    pub message: Cow<'static, str>,
}

/// Defines a constant for each error, and the list of all.
macro_rules! statuses {
    ($($name:ident: $code:ident $message:literal,)*) => {
        impl Status {
            $(pub const $name: Status = Status { code: Code::$code, message: Cow::Borrowed($message) };)*
            const ALL: &[Status] = &[$(Status::$name),*];
        }
    };
}

statuses! {
    EMPTY_KEY: InvalidArgument "etcdserver: key is not provided",
    KEY_NOT_FOUND: InvalidArgument "etcdserver: key not found",
    VALUE_PROVIDED: InvalidArgument "etcdserver: value is provided",
    LEASE_PROVIDED: InvalidArgument "etcdserver: lease is provided",
    TOO_MANY_OPERATIONS: InvalidArgument "etcdserver: too many operations in txn request",
    DUPLICATE_KEY: InvalidArgument "etcdserver: duplicate key given in txn request",
    INVALID_SORT: InvalidArgument "etcdserver: invalid sort option",
    TOO_LARGE: InvalidArgument "etcdserver: request is too large",
    COMPACTED: OutOfRange "etcdserver: mvcc: required revision has been compacted",
    FUTURE_REVISION: OutOfRange "etcdserver: mvcc: required revision is a future revision",
    NO_SPACE: ResourceExhausted "etcdserver: mvcc: database space exceeded",
    TOO_MANY_REQUESTS: ResourceExhausted "etcdserver: too many requests",
    LEASE_NOT_FOUND: NotFound "etcdserver: requested lease not found",
    LEASE_EXISTS: FailedPrecondition "etcdserver: lease already exists",
    LEASE_TOO_LONG: OutOfRange "etcdserver: too large lease TTL",
    NO_USER: InvalidArgument "etcdserver: user name is empty",
    LOGIN_FAILED: InvalidArgument "etcdserver: authentication failed, invalid user ID or password",
    INVALID_TOKEN: Unauthenticated "etcdserver: invalid auth token",
    DENIED: PermissionDenied "etcdserver: permission denied",
    NO_LEADER: Unavailable "etcdserver: no leader",
    TIMED_OUT: Unavailable "etcdserver: request timed out",
    CANCELED: Canceled "context canceled",
    MALFORMED: InvalidArgument "raftkv: the request is not a valid message of this call",
    KEY_TOO_LONG: InvalidArgument "raftkv: a key can have at most 65536 bytes",
    RESPONSE_TOO_LARGE: ResourceExhausted "raftkv: the keys that a transaction or a deletion returns exceed 64 MiB; nothing was changed",
}

/// What the error reply of an `ETCD` command starts with.
const PREFIX: &str = "ERR ";

impl Status {
    pub fn new(code: Code, message: impl Into<Cow<'static, str>>) -> Status {
        Status { code, message: message.into() }
    }

    /// The error reply of an `ETCD` command, for one of the constants.
    pub fn reply(&self) -> String {
        format!("{PREFIX}{}", self.message)
    }

    /// The status for any error reply of a node. Only the replies that promise that the command was
    /// not executed get a status that says so.
    pub fn of_reply(error: &str) -> Status {
        let own = error.strip_prefix(PREFIX);
        if let Some(status) = Status::ALL.iter().find(|it| own == Some(&it.message)) {
            return status.clone();
        }
        let (kind, text) = error.split_once(' ').unwrap_or_default();
        let described = |code| Status::new(code, format!("raftkv: {text}"));
        match kind {
            "NOAUTH" => Status::NO_USER,
            "WRONGPASS" if text.contains("certificate") => described(Code::PermissionDenied),
            "WRONGPASS" => Status::INVALID_TOKEN,
            "NOPERM" => Status::DENIED,
            "DENIED" => described(Code::PermissionDenied),
            "CLUSTERDOWN" if text.contains("command set") => described(Code::FailedPrecondition),
            "CLUSTERDOWN" if text.contains("leader") || text.contains("majority") => {
                Status::NO_LEADER
            }
            "INDOUBT" => Status::TIMED_OUT,
            "CLUSTERDOWN" | "LOADING" | "TRYAGAIN" | "BUSY" => described(Code::Unavailable),
            "OOM" | "MISCONF" => Status::NO_SPACE,
            _ if text.starts_with("max number of clients") => described(Code::Unavailable),
            _ => described(Code::Unknown),
        }
    }
}
